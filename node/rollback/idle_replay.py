"""Applies a long series of bulk snapshots to a space whose content stays the same, several times faster.

An idle space can have a thousand pending operations (catch_up.py). Their snapshots all have the same content, and most
of them are evicted by later ones. `IdleReplay` therefore tracks only their metadata, and creates the remaining
snapshots at the end. It handles the common operations, and stops before any other, which `CatchUp` then applies.

Its result and its events must equal those of `CatchUp`, which tests/unit/node/rollback/test_idle_replay.py checks.
"""

from bisect import insort
from collections.abc import Iterable
from typing import Final

from msgspec import UNSET

from lastgood_server.node.log.levels import SNAPSHOT_ORIGINS
from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.snapshots.labels import add_removals, explain_eviction
from lastgood_server.node.snapshots.retention import expiry_event_body, trimmed_from_ms
from lastgood_server.node.snapshots.take import (
    base_of,
    creation_event_body,
    dirty_state_after,
    resolve_kind,
    snapshot_due_reason,
)
from lastgood_server.node.state.image import StoredRemoval
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.tables.bulk import BulkEnd, BulkOperation, BulkSnapshot
from lastgood_server.node.undo.record import INTERVAL_MAX, Context

# The ring of each kind of snapshot that is handled here, by its reason and by whether it has a label.
_RING_BY_ORIGIN: Final = {
    ("requested", False): "requested",
    ("requested", True): "labelled",
    ("update", False): "update",
    ("update", True): "update",
    ("rollback", True): "undo",
}

type _Counters = tuple[int, int, int, int, int, int, int, int]  # the fields of `Context`


class PendingEnds:
    """Indexes every `BulkEnd` among the pending operations of a space."""

    def __init__(self, pending: list[BulkOperation]) -> None:
        ends = [operation for operation in pending if isinstance(operation, BulkEnd)]
        self.update_ids = {end.update for end in ends}
        self.snapshot_seqs = {seq for end in ends for seq in end.to}
        self.by_log_index: dict[int, list[BulkEnd]] = {}
        for end in ends:
            self.by_log_index.setdefault(end.index, []).append(end)


def can_replay_idle(registry: Registry, space: SpaceState, first: BulkOperation) -> bool:
    """Returns whether an `IdleReplay` may begin with the operation `first`."""
    return (
        isinstance(first, BulkSnapshot)
        and _ring_of(first) is not None
        and registry.level >= SNAPSHOT_ORIGINS
        and first.seq >= registry.bulk.ledger.first_seq
        and space.policy.ttl_s is None
        and space.policy.labelled is not UNSET
        and space.previous_settings is None
        and space.uid not in registry.bulk.replacements
        and bool(space.baseline and space.last_snapshot and not space.dirty_pages)
        and snapshot_due_reason(space, registry.limits) in (None, "chain")
    )


def _ring_of(operation: BulkSnapshot) -> str | None:
    """Returns the ring of the operation's snapshot, or None if that snapshot needs the general code."""
    if operation.ttl_ms is not None or operation.pin is not None:
        return None
    return _RING_BY_ORIGIN.get((operation.reason, operation.label is not None))


class IdleReplay:
    """Applies consecutive operations to one space, for which `can_replay_idle` must be true.

    `previous_seq` and `previous_id` are the values of `space.seen` and `space.snapshot_seq` before the catch-up.
    """

    def __init__(
        self, registry: Registry, space: SpaceState, pending_ends: PendingEnds, previous_seq: int, previous_id: int
    ) -> None:
        self._registry = registry
        self._space = space
        self._pending_ends = pending_ends
        self._previous_seq = previous_seq
        self._previous_id = previous_id
        self._counters: _Counters = space.context()
        self._id_by_seq = dict(space.taken)
        # The new snapshots that have not been evicted. They are already in the rings and labels of the space.
        self._retained: dict[int, tuple[SnapshotInfo, _Counters]] = {}
        self._covered_ids: set[int] = set()
        self._removals: list[StoredRemoval] = []
        # Each creation and eviction, with its operation. Only an eviction has a cause.
        self._steps: list[tuple[BulkOperation, SnapshotInfo, str | None]] = []

    def run(self, operations: Iterable[BulkOperation], until_ms: int) -> int:
        """Applies as many of the operations as it can, and returns their number.

        `until_ms` is the replicated time at which a snapshot of the space expires.
        """
        space = self._space
        # Below, only the ring that has just grown is trimmed.
        wall_ms_min = trimmed_from_ms(space)
        applied_count = 0
        for operation in operations:
            if operation.now_ms >= until_ms or operation.wall_ms < wall_ms_min:
                break
            if isinstance(operation, BulkSnapshot):
                was_applied = self._try_snapshot(operation)
            else:
                was_applied = isinstance(operation, BulkEnd) and self._try_end(operation)
            if not was_applied:
                break
            if operation.fence > space.epoch:
                space.epoch = operation.fence
            applied_count += 1
        if applied_count:
            self._store()
        return applied_count

    def _try_snapshot(self, operation: BulkSnapshot) -> bool:
        ring_name = _ring_of(operation)
        if ring_name is None:
            return False
        space = self._space
        ring = space.snapshot_ids_by_ring.setdefault(ring_name, [])
        for end in self._pending_ends.by_log_index.get(operation.index, ()):
            if any(self._id_by_seq.get(seq) in ring for seq in end.to):
                return False  # the new snapshot must not evict the target of this rollback
        is_covered = False
        if update_id := operation.update:
            if not self._id_by_seq.keys().isdisjoint(self._registry.bulk.snapshot_seqs_for_update(update_id)):
                return False  # the update has already covered the space
            is_covered = update_id in self._pending_ends.update_ids or update_id in self._registry.updates.open

        info = self._describe_next_snapshot(operation)
        self._retained[info.id] = info, self._counters
        self._id_by_seq[operation.seq] = info.id
        self._steps.append((operation, info, None))
        if info.label is not None:
            space.labels.setdefault(info.label, []).append(info.id)
        if is_covered:
            self._covered_ids.add(info.id)
        else:
            ring.append(info.id)
            self._trim(ring_name, ring, operation)
        return True

    def _describe_next_snapshot(self, operation: BulkSnapshot) -> SnapshotInfo:
        """Returns the metadata of the operation's snapshot, and advances the ID and the counters."""
        space = self._space
        limits = self._registry.limits
        reserved_id = self._previous_id + self._registry.bulk.id_offset(self._previous_seq, operation.seq)
        snapshot_id = space.snapshot_seq = max(space.snapshot_seq + 1, reserved_id)
        base_id: int | None
        interval, baseline_interval, base_id, baseline, dirty_pages, baseline_dirty_pages, transactions, chain = (
            self._counters
        )
        if operation.kind == "auto" and chain <= limits.chain_max and interval < INTERVAL_MAX:
            kind = "incremental"
            self._counters = (
                interval + 1, baseline_interval, snapshot_id, baseline, 0, baseline_dirty_pages, transactions, chain + 1
            )  # fmt: skip
        else:
            space.set_context(Context(*self._counters))
            kind = resolve_kind(space, operation.kind, limits)
            base_id, dirty_pages = base_of(space, kind)
            self._counters = dirty_state_after(space, snapshot_id, kind)
        has_prefix = operation.label is not None and operation.reason != "rollback" and operation.covers_entire_prefix
        # Keyword arguments would double the cost of this method.
        return SnapshotInfo(
            snapshot_id, operation.label, space.name, space.uid, kind, operation.reason, base_id, space.lvc,
            space.epoch, space.size, space.pages, dirty_pages, dirty_pages * space.page_size, operation.index,
            operation.wall_ms, None, [], prefix=operation.prefix if has_prefix else UNSET,
        )  # fmt: skip

    def _try_end(self, end: BulkEnd) -> bool:
        if len(end.to) != 1:
            return False
        space = self._space
        target_id = self._id_by_seq.get(end.to[0], 0)
        if (older_target := space.snapshots.get(target_id)) is not None:
            return not older_target.covered and not (end.is_rollback and older_target.facts.lvc != space.lvc)
        # Any other target has been evicted, or has the current content.
        if target_id in self._covered_ids:
            self._covered_ids.remove(target_id)
            ring = space.snapshot_ids_by_ring["update"]
            insort(ring, target_id)
            self._trim("update", ring, end)
        return True

    def _trim(self, ring_name: str, ring: list[int], operation: BulkOperation) -> None:
        """Evicts the oldest snapshot of a ring that has grown by one, if it now exceeds its limit."""
        space = self._space
        is_labelled_ring = ring_name != "requested"
        if len(ring) <= (space.policy.labelled or 0 if is_labelled_ring else space.policy.ring):
            return
        snapshot_id = ring[0]
        if snapshot_id in self._retained:
            info, _ = self._retained.pop(snapshot_id)
            del ring[0]
            space.drop_label(info)
        else:
            info = space.snapshots[snapshot_id].facts
            space.drop_snapshot(space.snapshots[snapshot_id])
        cause = "labelled" if is_labelled_ring else "ring"
        self._removals.append((space.label_lost_with(info), snapshot_id, operation.wall_ms, cause))
        self._steps.append((operation, info, cause))

    def _store(self) -> None:
        space = self._space
        for snapshot_id, (info, counters) in self._retained.items():
            is_covered = snapshot_id in self._covered_ids
            space.snapshots[snapshot_id] = SnapshotState(
                info, space.table.freeze(), Context(*counters), None, is_covered
            )
        space.set_context(Context(*self._counters))
        space.snapshot_lvc = space.lvc
        space.taken = tuple(self._id_by_seq.items())
        add_removals(space, self._removals)

    def publish(self) -> None:
        """Emits the events, and records the snapshots in the table of bulk operations. Reads omit this step."""
        registry = self._registry
        events = registry.events
        space = self._space
        explanation = explain_eviction(space)
        for operation, info, cause in self._steps:
            if operation.by != events.by:
                registry.set_author(operation.by)
            if cause is None:
                events.add(
                    operation.index, "snapshot.created", space.name, operation.wall_ms, creation_event_body(info)
                )
                registry.bulk.record_materialized(operation.seq, space.uid)
                continue
            body = expiry_event_body(space, info, cause)
            if cause == "labelled":
                body["detail"] = explanation
            events.add(operation.index, "snapshot.expired", space.name, operation.wall_ms, body)
