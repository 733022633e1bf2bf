"""Finds the snapshots of updates, and explains to users why a labelled snapshot no longer exists.

Labelled snapshots and those of updates have their own limit, `policy.labelled`. Users do not expect a label to vanish,
so an eviction is reported in the response that caused it, in an event, and whenever the label is requested later.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, TypeVar

import msgspec

from lastgood_server.node.log.results import LABELLED_DEFAULT, Refusal, SnapshotInfo
from lastgood_server.node.state.image import RemovedLabel
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState, SpaceState

REMOVED_LABELS_MAX: Final = 16  # The number of removed labels that a space remembers.
NOTICE_SNAPSHOTS_MAX: Final = 3  # A notice lists at most this many snapshots.
SPACES_PER_SLICE: Final = 64
RETENTION_HINT: Final = "pin what must stay longer (--pin), or raise the policy's `labelled`"

EvictedSnapshot = tuple[SnapshotInfo, str]  # The snapshot, and an explanation for users.
ResultT = TypeVar("ResultT", bound=msgspec.Struct)


def explain_eviction(space: SpaceState) -> str:
    """Returns a message that tells users why a labelled snapshot was evicted."""
    limit = space.policy.labelled or space.policy.ring
    return f"space {space.name!r} keeps its newest {limit} labelled snapshots; {RETENTION_HINT}"


def rollback_to_time_hint(wall_ms: int) -> str:
    """Returns a hint to roll back to the time of a deleted snapshot, because the archive retains history for longer."""
    timestamp = datetime.fromtimestamp(wall_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return f"To go back all the same, name its time: {timestamp.replace('+00:00', 'Z')}"


def remember_label(space: SpaceState, info: SnapshotInfo, at_ms: int) -> None:
    """Records the removal of a snapshot's label, unless another snapshot still has that label."""
    if info.label is not None and info.label not in space.labels:
        other_labels = [removal for removal in space.removed_labels if removal.label != info.label]
        space.removed_labels = (*other_labels, RemovedLabel(info.label, info.id, at_ms))[-REMOVED_LABELS_MAX:]


def unknown_snapshot(space: SpaceState, ref: str) -> Refusal:
    """Returns the refusal for a missing snapshot ID or `@label`, with the time of its removal if known."""
    detail = f"space {space.name!r} has no snapshot {ref!r}"
    for removal in space.removed_labels:
        if ref == f"@{removal.label}":
            timestamp = f"{datetime.fromtimestamp(removal.at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
            detail += (
                f": snapshot {removal.snapshot} of that label was removed at {timestamp}; {explain_eviction(space)}"
            )
    return Refusal("not_found", detail)


def with_eviction_notice(result: ResultT, evictions: list[EvictedSnapshot]) -> ResultT:
    """Reports the snapshots that an operation has evicted in its result, if the result has a `notice` field."""
    if not evictions or "notice" not in result.__struct_fields__:
        return result
    names = []
    for info, _ in evictions[:NOTICE_SNAPSHOTS_MAX]:
        label = "of an update" if info.label is None else f"@{info.label}"
        names.append(f"{info.id} ({label}) of {info.space!r}")
    listing = ", ".join(names)
    unlisted_count = len(evictions) - len(names)
    if unlisted_count:
        listing += f" and {unlisted_count} more"
    _, explanation = evictions[0]
    return msgspec.structs.replace(result, notice=f"removed: snapshot {listing}; {explanation}")


def find_update_snapshot(registry: Registry, space: SpaceState, update: str) -> SnapshotState | Refusal:
    """Returns the snapshot that an update took of the space. `update` is an ID, or a label for its newest update."""
    for update_id in reversed(registry.updates.ids_covering(space.name, space.uid)):
        info = registry.updates.find(update_id)
        if info is None or update not in (info.label, str(update_id)):
            continue
        snapshot_id_by_bulk_seq = dict(space.taken)
        snapshot_ids = [part.snapshot for part in info.parts if part.uid == space.uid]
        snapshot_ids += [
            snapshot_id_by_bulk_seq[seq]
            for seq in registry.bulk.snapshot_seqs_for_update(update_id)
            if seq in snapshot_id_by_bulk_seq
        ]
        if snapshot_ids and snapshot_ids[0] in space.snapshots:
            return space.snapshots[snapshot_ids[0]]
        update_name = f"update {update_id} ({info.label!r})"
        # An update of a prefix also matches the names of spaces that were created later.
        if not snapshot_ids and space.created_ms >= info.opened_ms:
            return Refusal("not_found", f"space {space.name!r} was made after {update_name} began")
        snapshot_id = snapshot_ids[0] if snapshot_ids else None
        detail = f"snapshot {snapshot_id} of {update_name} is gone; {explain_eviction(space)}"
        return Refusal("not_found", f"{detail}. {rollback_to_time_hint(info.opened_ms)}")
    return Refusal("not_found", f"there is no update {update!r} over space {space.name!r}, or it ended long ago")


def add_label_limits(registry: Registry) -> Iterator[None]:
    """Gives each space a separate limit for labelled snapshots, when the cluster reaches level UPDATE_HOLDERS.

    The limit is at least the current number of such snapshots, so that an upgrade removes nothing. Yields periodically,
    so that other tasks can run.
    """

    for number, space in enumerate(registry.by_uid.values()):
        space.create_labelled_ring(LABELLED_DEFAULT)
        registry.changed.add(space.uid)
        if number % SPACES_PER_SLICE == SPACES_PER_SLICE - 1:
            yield
