"""Derives what a client needs to decide whether a space may expire: since when it is idle, and what its snapshots mark.

None of this is stored separately. Packed spaces stay packed, and pending bulk snapshots are not replayed, because a
listing may cover millions of idle spaces.
"""

from collections.abc import Collection, Sequence
from typing import Final

from lastgood_server.node.log.commands import BACKUP_HOLDER, BACKUP_LABEL
from lastgood_server.node.log.levels import DELETE_DURING_BACKUP
from lastgood_server.node.reads.space_lists import SpaceUsage
from lastgood_server.node.rollback.catch_up import find_metadata
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState
from lastgood_server.node.state.space_cache import SpaceMetadata
from lastgood_server.node.tables.bulk import BulkSnapshot, restore_time_ms

USER_REASONS: Final = ("requested", "import")  # Updates and rollbacks label their snapshots automatically.


def changed_ms_of(space: SpaceMetadata) -> int | None:
    """Returns the wall time of the last change, creation or restore, or None if it was not recorded."""
    if space.last_change_stamp is not None:
        _, changed_ms = space.last_change_stamp
    elif space.log_seq:  # It last changed below level LAST_CHANGE_TIMES.
        return None
    else:  # It has never changed, although a fork or a space from a backup has content.
        changed_ms = space.created_ms
    if not space.deleted_periods:
        return changed_ms
    restored_ms = restore_time_ms(space.deleted_periods)
    return None if restored_ms is None else max(changed_ms, restored_ms)


def describe_usage(registry: Registry, uids: Sequence[int]) -> list[SpaceUsage]:
    """Describes existing spaces, including the effects of their pending bulk operations."""
    spaces = [find_metadata(registry, uid, snapshots=False) or registry.by_uid[uid] for uid in uids]
    oldest_seq = min((space.seen for space in spaces), default=registry.bulk.seq)
    pinning: list[BulkSnapshot] = []
    labelling: list[BulkSnapshot] = []
    for operation in registry.bulk.candidates_since(oldest_seq, [(space.uid, space.name) for space in spaces]):
        if isinstance(operation, BulkSnapshot) and not operation.has_expired(registry.now_ms):
            if operation.pin is not None and _prevents_deletion(registry, operation.label, [operation.pin]):
                pinning.append(operation)
            if _is_user_label(operation.label, operation.reason):
                labelling.append(operation)
    return [
        SpaceUsage(
            changed_ms_of(space),
            has_pins=_has_stored_pins(registry, space) or _is_any_pending(pinning, space),
            has_labels=_has_stored_labels(space) or _is_any_pending(labelling, space),
        )
        for space in spaces
    ]


def _has_stored_pins(registry: Registry, space: SpaceMetadata) -> bool:
    for snapshot in space.snapshots.values():
        holders = snapshot.pins if isinstance(snapshot, SnapshotState) else snapshot.facts.pins
        if holders and _prevents_deletion(registry, snapshot.facts.label, holders):
            return True
    return False


def _has_stored_labels(space: SpaceMetadata) -> bool:
    return any(_is_user_label(snapshot.facts.label, snapshot.facts.reason) for snapshot in space.snapshots.values())


def _is_any_pending(operations: list[BulkSnapshot], space: SpaceMetadata) -> bool:
    for operation in reversed(operations):
        if operation.seq <= space.seen:
            break
        if operation.covers(space):
            return True
    return False


def _prevents_deletion(registry: Registry, label: str | None, holders: Collection[str]) -> bool:
    """Predicts the decision of `Catalogue.delete_space`, which removes the pins of backups."""
    is_backup = label == BACKUP_LABEL and all(map(BACKUP_HOLDER.fullmatch, holders))
    return not is_backup or registry.level < DELETE_DURING_BACKUP


def _is_user_label(label: str | None, reason: str) -> bool:
    return label not in (None, BACKUP_LABEL) and reason in USER_REASONS
