"""Finds the snapshots of updates, and explains to users why a snapshot no longer exists.

Users do not expect a snapshot to vanish, so an eviction is reported in the response that caused it, in an event, and
whenever the snapshot is requested soon afterwards. Apply stores these messages with its results, so the text for a
removal below level SNAPSHOT_ORIGINS must not change.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

import msgspec

from lastgood_server.node.log.levels import SNAPSHOT_ORIGINS, TENANT_SHARES
from lastgood_server.node.log.results import FORGOTTEN_UPDATE_HINT, LABELLED_DEFAULT, Refusal, SnapshotInfo
from lastgood_server.node.snapshots.context import ApplyContext, EvictedSnapshot
from lastgood_server.node.state.image import Removal, StoredRemoval
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import TEMPORARY, SnapshotState, SpaceState
from lastgood_server.node.tables.log_clock import format_wall_time

REMOVED_LABELS_MAX: Final = 16  # The number of removed labels that a space remembers.
REMOVED_NUMBERS_MAX: Final = 8  # The number of other removed snapshots that it remembers.
NOTICE_SNAPSHOTS_MAX: Final = 3  # A notice lists at most this many snapshots.
SPACES_PER_SLICE: Final = 64
CLUSTER_LIMIT: Final = "cluster"  # The cause of a removal by a bound on bulk operations.
CLUSTER_LIMIT_EXPLANATION: Final = "the cluster retains a limited number of snapshots of many spaces"


def explain_eviction(space: SpaceState, setting: str = "labelled") -> str:
    """Returns a message that tells users why the policy's setting `labelled` or `ring` has evicted a snapshot."""
    if setting == "ring":
        limit_text = f"{space.policy.ring} unlabelled snapshots of each origin"
    else:
        limit_text = f"{space.policy.labelled or space.policy.ring} labelled snapshots"
    hint = f"pin what must stay longer (--pin), or raise the policy's `{setting}`"
    return f"space {space.name!r} keeps its newest {limit_text}; {hint}"


def rollback_to_time_hint(wall_ms: int) -> str:
    """Returns a hint to roll back to the time of a deleted snapshot, because the archive retains history for longer."""
    timestamp = datetime.fromtimestamp(wall_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return f"To go back all the same, name its time: {timestamp.replace('+00:00', 'Z')}"


def remember_removal(space: SpaceState, info: SnapshotInfo, entry: ApplyContext, cause: str) -> None:
    """Records the removal of a snapshot. `cause` is `deleted`, `ttl`, `ring` or `labelled`."""
    if entry.level < SNAPSHOT_ORIGINS:
        if info.label is not None and info.label not in space.labels:
            add_removal(space, info.label, info.id, entry.wall_ms)
    elif info.reason != TEMPORARY:
        add_removal(space, space.label_lost_with(info), info.id, entry.wall_ms, cause)


def add_removal(space: SpaceState, label: str, *other_fields: int | str) -> None:
    """Appends the fields of a `Removal`. Labels have their own limit, so that frequent removals do not hide them."""
    removals = [stored for stored in space.removed_labels if not label or stored[0] != label]
    of_same_kind = [stored for stored in removals if bool(stored[0]) == bool(label)]
    if len(of_same_kind) >= (REMOVED_LABELS_MAX if label else REMOVED_NUMBERS_MAX):
        removals.remove(of_same_kind[0])
    space.removed_labels = (*removals, (label, *other_fields))


def add_removals(space: SpaceState, removals: list[StoredRemoval]) -> None:
    """Like `add_removal` for each of `removals`, but skips those that the later ones would displace."""
    newest_first = []
    labels: set[str] = set()
    number_count = 0
    for removal in reversed(removals):
        label = removal[0]
        if not label and number_count < REMOVED_NUMBERS_MAX:
            number_count += 1
            newest_first.append(removal)
        elif label and label not in labels and len(labels) < REMOVED_LABELS_MAX:
            labels.add(label)
            newest_first.append(removal)
    for removal in reversed(newest_first):
        add_removal(space, *removal)


def _find_removal(space: SpaceState, ref: str) -> Removal | None:
    """Returns the remembered removal of a snapshot ID or `@label`. Older levels can be found only by label."""
    for removal in (Removal(*stored) for stored in space.removed_labels):
        if (removal.label and ref == f"@{removal.label}") or (removal.cause and ref == str(removal.snapshot)):
            return removal
    return None


def explain_removal(space: SpaceState, ref: str, taken_ms: int = 0) -> str | None:
    """Returns when and why the snapshot with this ID or `@label` was removed, or None if the cause is unknown.

    `taken_ms` is the time of the snapshot, if known. An earlier removal concerned another snapshot with that label.
    """
    removal = _find_removal(space, ref)
    if removal is None or not removal.cause or removal.at_ms < taken_ms:
        return None
    subject = f"snapshot {removal.snapshot}" + (" of that label" if ref.startswith("@") else "")
    timestamp = format_wall_time(removal.at_ms)
    if removal.cause == "deleted":
        return f"{subject} was deleted at {timestamp}"
    if removal.cause == "ttl":
        return f"{subject} expired at {timestamp}, when its TTL ended"
    return f"{subject} was displaced by newer ones at {timestamp}; {_explain_limit(space, removal.cause)}"


def _explain_limit(space: SpaceState, cause: str) -> str:
    return CLUSTER_LIMIT_EXPLANATION if cause == CLUSTER_LIMIT else explain_eviction(space, cause)


def unknown_snapshot(space: SpaceState, ref: str) -> Refusal:
    """Returns the refusal for a missing snapshot ID or `@label`, with the time and cause of its removal if known."""
    detail = f"space {space.name!r} has no snapshot {ref!r}"
    if (explanation := explain_removal(space, ref)) is not None:
        detail += f": {explanation}"
    elif (removal := _find_removal(space, ref)) is not None:
        timestamp = format_wall_time(removal.at_ms)
        detail += f": snapshot {removal.snapshot} of that label was removed at {timestamp}; {explain_eviction(space)}"
    return Refusal("not_found", detail)


def with_eviction_notice[ResultT: msgspec.Struct](result: ResultT, evictions: list[EvictedSnapshot]) -> ResultT:
    """Reports the snapshots that an operation has evicted in its result, if the result has a `notice` field."""
    if not evictions or "notice" not in result.__struct_fields__:
        return result
    names = []
    for info, _ in evictions[:NOTICE_SNAPSHOTS_MAX]:
        label = " (of an update)" if info.reason == "update" else "" if info.label is None else f" (@{info.label})"
        names.append(f"{info.id}{label} of {info.space!r}")
    listing = ", ".join(names)
    unlisted_count = len(evictions) - len(names)
    if unlisted_count:
        listing += f" and {unlisted_count} more"
    _, explanation = evictions[0]
    return msgspec.structs.replace(result, notice=f"removed: snapshot {listing}; {explanation}")


def displacement_notice(space: SpaceState, at_ms: int) -> str | msgspec.UnsetType:
    """Reports the snapshot that a bulk snapshot at that wall time has evicted from one of its spaces, if any."""
    for removal in (Removal(*stored) for stored in reversed(space.removed_labels)):
        if removal.at_ms == at_ms and removal.cause in ("labelled", "ring", CLUSTER_LIMIT):
            label = f" (@{removal.label})" if removal.label else ""
            subject = f"snapshot {removal.snapshot}{label} of {space.name!r}"
            return f"removed: {subject}, and likewise in other spaces; {_explain_limit(space, removal.cause)}"
    return msgspec.UNSET


def find_update_snapshot(registry: Registry, space: SpaceState, update: str) -> SnapshotState | Refusal:
    """Returns the snapshot that an update took of the space. `update` is an ID, or a label for its newest update."""
    for info in registry.updates.by_precedence(registry.updates.ids_covering(space.name, space.uid)):
        update_id = info.id
        if update not in (info.label, str(update_id)):
            continue
        if update == info.label and registry.updates.overflow.is_superseded(info):
            break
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
        explanation = explain_removal(space, str(snapshot_id)) or explain_eviction(space)
        detail = f"snapshot {snapshot_id} of {update_name} is gone; {explanation}"
        return Refusal("not_found", f"{detail}. {rollback_to_time_hint(info.opened_ms)}")
    detail = f"there is no update {update!r} over space {space.name!r}, or it ended long ago"
    return Refusal("not_found", detail + forgotten_update_hint(registry))


def forgotten_update_hint(registry: Registry) -> str:
    """Returns the text to append to the refusal for an unknown update. It is empty if none has been forgotten."""
    return FORGOTTEN_UPDATE_HINT if registry.level >= TENANT_SHARES and registry.updates.may_have_forgotten(0) else ""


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
