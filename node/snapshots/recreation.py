"""Handles a space that is deleted and created again while an update covers it.

The recreated space gets a new policy and new snapshots. The old ones are preserved until the update ends, because its
rollback would restore them.

`space.previous_settings` holds the old settings in the meantime.
"""

from lastgood_server.node.snapshots.context import ApplyContext
from lastgood_server.node.snapshots.retention import apply_snapshot_retention
from lastgood_server.node.state.image import PreviousSettings
from lastgood_server.node.state.packed_policy import decode_policy, encode_policy, kept_policy
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.tables.events import EventBook


def begin_recreation(space: SpaceState) -> None:
    """Preserves the settings and snapshots of a deleted space that is being recreated, until its update ends.

    Only the first call during an update has an effect.
    """
    if space.previous_settings is None:
        # The stored form of a policy can carry other attributes of the space, which are left empty here.
        policy = encode_policy(kept_policy(space.policy, (), 0, (), None, ()))
        space.previous_settings = PreviousSettings(policy, space.max_pages, space.forked_from, space.snapshot_seq)
        space.protect_previous_snapshots()


def end_recreation(
    space: SpaceState, entry: ApplyContext, events: EventBook, *, is_rollback: bool, keep: SnapshotState | None = None
) -> None:
    """Ends the update for a space that may have been recreated during it.

    `is_rollback` means that the update is being rolled back, which restores the original settings. The preserved
    snapshots become subject to normal retention again, except for `keep`, which the caller still needs.
    """
    original = space.previous_settings
    space.previous_settings = None
    if original is None:
        return
    if is_rollback:
        policy = decode_policy(original.policy)
        if policy.interval_s != space.policy.interval_s:
            space.interval_due_ms = None
        space.policy = policy
        space.max_pages = original.max_pages
        space.forked_from = original.forked_from
    last_preserved_id = original.last_snapshot_id
    released_snapshots = [
        snapshot for snapshot in space.snapshots.values() if snapshot.id <= last_preserved_id and snapshot is not keep
    ]
    for snapshot in released_snapshots:
        space.set_covered(snapshot, covered=False)
    for snapshot in released_snapshots:
        if not snapshot.pins and not snapshot.is_removed:
            apply_snapshot_retention(space, snapshot, entry, events)
