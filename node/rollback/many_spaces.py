"""Applies the log operations that roll back all spaces under a prefix, or all spaces of an update, to one moment.

One entry plans the rollback (planning.py) and records it as bulk operations (node/tables/bulk.py), which are applied to
each space later (catch_up.py). A refused rollback changes nothing.

A rollback to a time takes three steps, because apply cannot read the archive:

1. `BulkSnapshotOp` takes a bulk snapshot of the current states.
2. `PrepareSpacesOp` and `RecallSpacesOp` replace the snapshots of changed spaces with their older states.
3. `RollbackSpacesOp` rolls back to that bulk snapshot.

Generators yield None where other work may run, and finally the result of the operation.

`space.taken` pairs the sequence number (seq) of each bulk snapshot with the ID of the space's own snapshot. `seen` is
the seq of the last bulk operation that a space has caught up with. `space.gone` describes the deletion of a space, and
is None while the space exists. `catalogue.moment` holds the log index and time of the entry that is being applied. The
`fence` of a bulk operation is the new epoch of its spaces.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, Final

from lastgood.api.moments import UNDO_LABEL_PREFIX
from lastgood_server.node.log.commands import (
    BulkSnapshotOp,
    PrepareSpacesOp,
    RecallSpacesOp,
    Replacement,
    RequestId,
    RollbackSpacesOp,
    Tx,
    writes_of,
)
from lastgood_server.node.log.levels import (
    DELETION_HISTORY,
    EXACT_BULK_UNDO,
    OWNER_INHERITANCE,
    REFUSAL_FIELDS,
    SELECTIVE_ROLLBACK,
    SNAPSHOT_ORIGINS,
    UNDOABLE_DELETIONS,
)
from lastgood_server.node.log.results import (
    NAME_HASH_LIMIT,
    NoResult,
    Refusal,
    Result,
    SnapshotsDone,
    SpacesRolledBack,
    UpdateInfo,
)
from lastgood_server.node.rollback.catch_up import live_view
from lastgood_server.node.rollback.planning import (
    PREPARATION_OUTDATED,
    BulkRollbackPlan,
    plan_rollback,
)
from lastgood_server.node.rollback.resolve import without_new_fields
from lastgood_server.node.snapshots.retention import expire_snapshot, trim_rings
from lastgood_server.node.snapshots.take import ROLLBACK_PREPARATION_MS_MAX, snapshot_older_state
from lastgood_server.node.state.registry import PREPARED_ROLLBACK_TTL, Registry
from lastgood_server.node.state.space import MOMENT, SpaceState
from lastgood_server.node.tables.bulk import (
    BulkDeletingUndoSnapshot,
    BulkEnd,
    BulkLargeUndoSnapshot,
    BulkOperation,
    BulkSnapshot,
    BulkUndoSnapshot,
)
from lastgood_server.node.undo.window import DiscardingUndoBook
from lastgood_server.node.writes.catalogue import Catalogue, check_reason, update_in_progress_refusal
from lastgood_server.node.writes.keys import KeyChanges
from lastgood_server.node.writes.transact import apply_slices, check_pages

DEFERRED_BYTES_MAX: Final = 64 << 20  # size of all deferred replacements; further ones are applied immediately
REPORTED_NAMES_MAX: Final = 100  # names of deleted spaces in a response
UNDO_LIST_SPACES_MAX: Final = 65_536  # a rollback of more spaces does not list them for its undo


class BulkRollbacks:
    """Takes and ends bulk snapshots, for rollbacks of many spaces and for updates."""

    def __init__(self, registry: Registry, catalogue: Catalogue, keys: KeyChanges) -> None:
        self.registry = registry
        self.catalogue = catalogue
        self.keys = keys

    def take_preparation_snapshot(self, request: BulkSnapshotOp, position: int) -> Result:
        """Takes the temporary bulk snapshot that a later `RollbackSpacesOp` refers to."""
        entry_fields = {**self.catalogue.next_bulk_fields(), "counter": request.counter}
        self.registry.add_bulk_operation(
            BulkSnapshot(prefix=request.prefix, reason=MOMENT, ttl_ms=ROLLBACK_PREPARATION_MS_MAX, **entry_fields)
        )
        return SnapshotsDone(self.catalogue.moment.index, [], spaces=self.registry.count(request.prefix))

    def install_older_states(self, request: RecallSpacesOp | PrepareSpacesOp, position: int) -> Iterator[Result | None]:
        """Replaces the snapshots that belong to a bulk snapshot with older states, for all listed spaces or none.

        If a space has not changed since the bulk snapshot, its `Replacement` can be deferred until the space catches
        up.
        """
        registry = self.registry
        stage = ""
        stage_part_count = 0
        if isinstance(request, RecallSpacesOp):
            stage = request.stage or ""
            stage_part_count = request.stage_parts
        staged_writes = registry.stages.collect(stage, stage_part_count)
        bulk_snapshot = registry.bulk.snapshot_at_index(request.snapshot_index)
        if bulk_snapshot is None or isinstance(staged_writes, Refusal):
            yield staged_writes if isinstance(staged_writes, Refusal) else PREPARATION_OUTDATED
            return

        checked_spaces = []
        deferred_replacements: list[Replacement] = []
        may_defer = registry.bulk.replacement_bytes < DEFERRED_BYTES_MAX
        for older in request.spaces:
            metadata = registry.metadata_of(older.uid)
            if metadata is not None and metadata.gone is None:
                pending = registry.bulk.pending_for(metadata)
                is_at_snapshot = pending == [bulk_snapshot]
                if isinstance(older, Replacement) and may_defer and is_at_snapshot and metadata.lvc == older.base_lvc:
                    deferred_replacements.append(older)
                    yield None
                    continue
                if registry.level < DELETION_HISTORY or not is_at_snapshot:
                    self.catalogue.find(metadata.name)  # applies the pending bulk operations
            space = registry.by_uid.get(older.uid)
            state = None if space is None else copy_at_bulk_snapshot(registry, space, bulk_snapshot.seq)
            if space is None or state is None or state.lvc != older.base_lvc:
                yield PREPARATION_OUTDATED
                return
            if isinstance(older, Replacement):
                writes = writes_of(older, space.page_size)
            else:
                writes = staged_writes + older.writes
            state.lvc = older.lvc - 1  # the written pages get the version `older.lvc`, which no other page can have
            tx = Tx(space.name, [], size=older.size)
            for _ in check_pages(state, tx, writes):  # checks all pages before any effect
                yield None
            checked_spaces.append((space, state, tx, writes))
            yield None

        if deferred_replacements and bulk_snapshot.seq not in registry.bulk.replacement_counts:
            registry.set_timer(
                bulk_snapshot.now_ms + ROLLBACK_PREPARATION_MS_MAX, PREPARED_ROLLBACK_TTL, bulk_snapshot.seq
            )
        registry.bulk.add_replacements(bulk_snapshot, deferred_replacements)
        undo_book = DiscardingUndoBook()
        for space, state, tx, writes in checked_spaces:
            for _ in apply_slices(state, tx, writes, undo_book, self.catalogue.moment, position):
                yield None
            self._replace_snapshot(space, state, bulk_snapshot.seq)
            yield None
        registry.stages.drop(stage)
        yield NoResult()

    def _replace_snapshot(self, space: SpaceState, older_state: SpaceState, bulk_seq: int) -> None:
        """Replaces the space's snapshot for the bulk snapshot `bulk_seq` with `older_state`."""
        registry = self.registry
        entry = self.catalogue.moment
        if space.gone is None:
            if registry.level >= SNAPSHOT_ORIGINS and space.seen < bulk_seq:
                # The IDs that were reserved for pending operations may have been shown to users.
                reserved_count = registry.bulk.id_offset(space.seen, bulk_seq)
                space.snapshot_seq += max(reserved_count, registry.bulk.retired_ids(space.seen))
            space.seen = registry.bulk.seq
        previous_id = dict(space.taken).get(bulk_seq)
        space.taken = tuple((seq, snapshot_id) for seq, snapshot_id in space.taken if seq != bulk_seq)
        if previous_id is None:  # it was deleted before the bulk snapshot
            registry.bulk.record_materialized(bulk_seq, space.uid)
        elif not space.snapshots[previous_id].pins:
            expire_snapshot(space, previous_id, entry, registry.events, "ttl")
        snapshot = snapshot_older_state(space, older_state, entry, registry.events, registry.limits)
        space.record_bulk_snapshot(bulk_seq, snapshot.id, registry.bulk.operations)
        registry.schedule_expiry(space, snapshot)
        registry.changed.add(space.uid)
        # This must come last to match release 0.3.0, in which `space.taken` still lists the evicted snapshots.
        trim_rings(space, entry, registry.events)

    def end_bulk_snapshots(
        self,
        bulk_seqs: list[int],
        *,
        prefix: str | None = None,
        update: int = 0,
        back: bool = True,
        reason: str | None = None,
        only_uids: tuple[int, ...] | None = None,
    ) -> int:
        """Ends bulk snapshots for all of their spaces, for those under `prefix`, or for `only_uids`.

        `update` is the ID of the update that ends with them, or 0. If `back` is true, changed spaces are rolled back
        and the new epoch is returned. Otherwise, the snapshots are only released and the result is 0.
        """
        registry = self.registry
        epoch = 0
        if back:
            registry.epoch_counter += 1
            epoch = registry.epoch_counter
        for seq in bulk_seqs:
            snapshot = registry.bulk.operations[seq]
            if only_uids != () and (scope := self._scope_fields(snapshot, prefix)) is not None:
                scope["uids"] = only_uids or scope["uids"]
                end_fields: dict[str, Any] = {"update": update, "is_rollback": back, "reason": reason, "fence": epoch}
                registry.add_bulk_operation(
                    BulkEnd(to=(snapshot.seq,), **scope, **end_fields, **self.catalogue.next_bulk_fields())
                )
        return epoch

    def _scope_fields(self, snapshot: BulkOperation, prefix: str | None) -> dict[str, Any] | None:
        """Returns the fields with which a new bulk operation covers the spaces of `snapshot` under `prefix`.

        Returns None if `snapshot` lists its spaces and none of them is under the prefix. `low` and `high` delimit a
        range of name hashes.
        """
        scope = {"prefix": snapshot.prefix if prefix is None else prefix, "low": snapshot.low, "high": snapshot.high}
        if not snapshot.uids or prefix is None:
            return {**scope, "uids": snapshot.uids}
        by_uid = self.registry.by_uid
        uids = tuple(uid for uid in snapshot.uids if uid in by_uid and by_uid[uid].name.startswith(prefix))
        return {**scope, "uids": uids} if uids else None

    def roll_back(self, request: RollbackSpacesOp, position: int) -> Iterator[Result | None]:
        """Rolls back all requested spaces, or none of them."""
        registry = self.registry
        if (refusal := check_reason(request.reason)) is not None:
            yield refusal
            return
        plan: BulkRollbackPlan | Refusal | None = None
        for plan in plan_rollback(registry, request):
            if plan is None:
                yield None
        if isinstance(plan, Refusal) and registry.level < REFUSAL_FIELDS:
            plan = without_new_fields(plan)
        if isinstance(plan, BulkRollbackPlan) and request.fence is not None:
            open_update = registry.updates.find_conflicting(request.fence, 0, NAME_HASH_LIMIT, 0)
            if open_update is not None:
                plan = update_in_progress_refusal(open_update.id, f"spaces that begin with {request.fence!r}")
        if not isinstance(plan, BulkRollbackPlan):
            yield plan
            return
        key_outcome: Result | None = None
        if request.steps:  # key-value changes that are committed together with the rollback
            for key_outcome in self.keys.run(request.steps, request.reason):
                if key_outcome is None:
                    yield None
        if isinstance(key_outcome, Refusal):
            yield key_outcome
            return
        yield from self._execute(request, plan)

    def _execute(self, request: RollbackSpacesOp, plan: BulkRollbackPlan) -> Iterator[Result | None]:
        """Executes a plan that has passed all checks."""
        registry = self.registry
        targets = plan.bulk_snapshots
        if not targets:
            for uid in plan.restored_uids:  # restored first, because the combined snapshot must cover them
                registry.bring_back(registry.by_uid[uid])
            combined_snapshot = yield from self._combine_snapshots(request.prefix, plan.per_space_snapshots)
            targets = [combined_snapshot]
        label = undo_label(self.catalogue, request.ident)
        yield from self._take_undo_snapshots(plan, targets, request.prefix, label)
        deleted_names = [registry.by_uid[uid].name for uid in plan.created_uids[:REPORTED_NAMES_MAX]]
        yield from self._delete_and_restore(plan)

        is_undo = any(isinstance(snapshot, BulkUndoSnapshot) for snapshot in plan.bulk_snapshots)
        only_uids = tuple(sorted({*plan.reverted_uids, *plan.restored_uids})) if is_undo else None
        target_seqs = [snapshot.seq for snapshot in targets]
        epoch = self.end_bulk_snapshots(target_seqs, prefix=request.prefix, reason=request.reason, only_uids=only_uids)
        if request.fence is not None:  # all spaces under that prefix also get the new epoch
            registry.add_bulk_operation(
                BulkEnd(
                    to=(), is_rollback=False, prefix=request.fence, fence=epoch, **self.catalogue.next_bulk_fields()
                )
            )
        yield self._report(request, plan, label, epoch, deleted_names)

    def _take_undo_snapshots(
        self, plan: BulkRollbackPlan, targets: list[BulkSnapshot], prefix: str | None, label: str
    ) -> Iterator[None]:
        """Takes the bulk snapshots with which the rollback can be undone, one for each target."""
        registry = self.registry
        make_snapshot: Callable[..., BulkSnapshot] = BulkSnapshot
        deleted_names = []
        if registry.level >= UNDOABLE_DELETIONS:
            for uid in sorted(plan.created_uids)[:UNDO_LIST_SPACES_MAX]:
                deleted_names.append((uid, registry.spaces.name_of(uid)))
                yield None
        # A `BulkUndoSnapshot` also lists the affected spaces, so that the undo leaves all others unchanged.
        affected_count = len(plan.reverted_uids) + len(plan.created_uids) + len(plan.restored_uids)
        if registry.level >= EXACT_BULK_UNDO and affected_count <= UNDO_LIST_SPACES_MAX:
            changed_uids = {*plan.reverted_uids, *plan.created_uids}
            if not plan.bulk_snapshots:
                changed_uids.difference_update(plan.restored_uids)
            make_snapshot = BulkUndoSnapshot
            if deleted_names:
                make_snapshot = partial(BulkDeletingUndoSnapshot, deleted_names=tuple(deleted_names))
            make_snapshot = partial(
                make_snapshot, changed=tuple(sorted(changed_uids)), restored_uids=tuple(plan.restored_uids)
            )
        elif deleted_names:
            make_snapshot = partial(BulkLargeUndoSnapshot, deleted_names=tuple(deleted_names))
        for target in targets:
            if (scope := self._scope_fields(target, prefix)) is not None:
                registry.add_bulk_operation(
                    make_snapshot(reason="rollback", label=label, **scope, **self.catalogue.next_bulk_fields())
                )

    def _delete_and_restore(self, plan: BulkRollbackPlan) -> Iterator[None]:
        """Deletes the spaces that were created after the moment, and restores those that were deleted after it."""
        registry = self.registry
        owner_by_name: dict[str, int] = {}  # a restored space inherits the owner of the space that it replaces
        for uid in plan.created_uids:
            if plan.restored_uids and registry.level >= OWNER_INHERITANCE:
                owner_by_name[registry.by_uid[uid].name] = registry.by_uid[uid].owner
            yield from self.catalogue.delete_restorably(registry.by_uid[uid])
            yield None
        if plan.bulk_snapshots:  # otherwise `_execute` has already restored them
            for uid in plan.restored_uids:
                space = registry.by_uid[uid]
                space.owner = owner_by_name.get(space.name, space.owner)
                registry.bring_back(space)
                yield None
        yield from registry.evict_deleted_spaces()

    def _report(
        self, request: RollbackSpacesOp, plan: BulkRollbackPlan, label: str, epoch: int, deleted_names: list[str]
    ) -> SpacesRolledBack:
        """Emits the event for a completed rollback, and returns its result. `label` is the undo label."""
        entry = self.catalogue.moment
        summary: dict[str, Any] = {
            "prefix": request.prefix,
            "to": request.to,
            "changed": plan.changed,
            "writes": plan.writes,
            "made": len(plan.created_uids),  # the newer spaces that were deleted
            "restored": len(plan.restored_uids),
            "undo": label,
        }
        if deleted_names and self.registry.level >= SELECTIVE_ROLLBACK:
            summary["deleted"] = deleted_names
        event_body = {**summary, "epoch": epoch, "reason": request.reason}
        self.registry.events.add(entry.index, "spaces.rolled_back", "", entry.wall_ms, event_body)
        return SpacesRolledBack(index=entry.index, epoch=epoch, **summary)

    def _combine_snapshots(
        self, prefix: str | None, per_space_snapshots: list[tuple[SpaceState, int]]
    ) -> Generator[None, None, BulkSnapshot]:
        """Combines snapshots that were taken individually into one bulk snapshot.

        `per_space_snapshots` pairs each space with the ID of its snapshot.
        """
        snapshots = []
        for space, snapshot_id in per_space_snapshots:
            self.catalogue.find(space.name)  # applies the pending bulk operations
            snapshots.append((space, space.snapshots[snapshot_id]))
            yield None
        covers_prefix = prefix is not None and self.registry.count(prefix) == len(snapshots)
        uids = () if covers_prefix else tuple(sorted(space.uid for space, _ in snapshots))
        is_lazy = not snapshots  # without any uids, it covers the whole prefix
        return self.catalogue.add_bulk_snapshot(prefix or "", snapshots, is_lazy=is_lazy, reason="rollback", uids=uids)


def undo_label(catalogue: Catalogue, request_id: RequestId | None) -> str:
    """Returns the label for the snapshots with which the next bulk rollback can be undone."""
    return f"{UNDO_LABEL_PREFIX}{catalogue.fleet_step(request_id) or catalogue.registry.bulk.seq + 1}"


def copy_at_bulk_snapshot(registry: Registry, space: SpaceState, bulk_seq: int) -> SpaceState | None:
    """Returns a modifiable copy of the space as of a bulk snapshot, or None if that state is no longer retained."""
    snapshot_id = dict(space.taken).get(bulk_seq)
    if snapshot_id is None:  # the space has not changed since the bulk snapshot
        current, epoch = live_view(registry, space)
        return space.with_content(current, epoch, current.table.freeze(), current.context())
    snapshot = space.snapshots.get(snapshot_id)
    if snapshot is None:
        return None
    return space.with_content(snapshot.facts, snapshot.facts.epoch, snapshot.leaves, snapshot.after)


def made_under(registry: Registry, update: UpdateInfo) -> Iterator[SpaceState]:
    """Yields the spaces that were created under the prefix of an update while it was open."""
    snapshots = [registry.bulk.operations[seq] for seq in registry.bulk.snapshot_seqs_for_update(update.id)]
    for space in registry.created_since(snapshots):
        if update.covers(space.name) and not any(snapshot.covers(space) for snapshot in snapshots):
            yield space
