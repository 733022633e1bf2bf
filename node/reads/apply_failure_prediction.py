"""Predicts which operations may trigger a known bug in apply, so that the leader can refuse them.

Below feature level SAFE_BULK_PRUNING, apply drops old bulk operations in the middle of an entry when their table is
full. It fails if it drops the target of a rollback, or a bulk snapshot that the entry has just added. The leader does
not know the state to which an entry will be applied, so it uses upper bounds for what earlier entries may add.

A bulk operation is recorded once for many spaces, and occupies one row of that table (node/tables/bulk.py). A *fence*
is a bulk operation that only gives its spaces a new epoch.
"""

from typing import Final

from msgspec import UNSET

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import UPDATE_TARGET_PREFIX
from lastgood_server.node.log.levels import SAFE_BULK_PRUNING, SCOPED_UPDATE_LABELS
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkSnapshot
from lastgood_server.node.writes.routes import ROUTE_KEY_PREFIX

DUE_SOON_MS: Final = 10_000  # an update that is due within this time may expire before a new entry is applied
# These succeed however full the table is. The rows that they add still count against later operations.
ALWAYS_SAFE_OPERATIONS: Final = (ops.ConfirmUpdateOp, ops.AbortUpdateOp, ops.RollbackKvOp, ops.UndoKvOp)


def predict_apply_failure(
    registry: Registry, operation: ops.LogOperation, now_ms: int, in_flight: int = 0
) -> str | None:
    """Predicts whether apply may fail on the operation after unapplied entries have added `in_flight` bulk operations.

    Returns None if the operation is safe. Otherwise, it returns a noun phrase for the unsafe action, which the leader
    inserts into its error message.
    """
    if registry.level >= SAFE_BULK_PRUNING or isinstance(operation, ALWAYS_SAFE_OPERATIONS):
        return None
    bulk = registry.bulk
    open_updates = registry.updates.open
    expiring_updates = (update for update in open_updates.values() if update.due_ms <= now_ms + DUE_SOON_MS)
    rows_for_expiry = sum(len(bulk.snapshot_seqs_for_update(update.id)) for update in expiring_updates)
    needed_rows = bulk_rows_needed(registry, operation) + in_flight + rows_for_expiry
    if needed_rows > bulk.remaining_capacity(open_updates):
        return "keeping more open updates, pinned snapshots and rolled-back prefixes"
    targets = _target_snapshots(registry, operation) if isinstance(operation, ops.RollbackSpacesOp) else []
    if any(
        snapshot.pin is None and needed_rows > bulk.remaining_capacity(open_updates, before=snapshot.seq)
        for snapshot in targets
    ):
        return "a rollback to one of the oldest snapshots of many spaces"
    return None


def bulk_rows_needed(registry: Registry, operation: ops.LogOperation) -> int:
    """Returns an upper bound for the bulk operations that an operation adds or prevents from being dropped.

    A snapshot for an update counts twice, because the end of the update adds another bulk operation.
    """
    match operation:
        case ops.TakeSnapshotsOp():
            space_count = (
                len(operation.spaces) if operation.spaces is not None else registry.count(operation.prefix or "")
            )
            is_labelled_prefix = operation.prefix is not None and operation.label is not None
            return int(is_labelled_prefix or space_count > registry.limits.update_spaces_max)
        case ops.BulkSnapshotOp():
            return 1
        case ops.OpenUpdateOp() | ops.OpenHeldUpdateOp():
            return 2 if operation.prefix is not None else 0
        case ops.ExtendUpdateOp():
            update = registry.updates.open.get(operation.update)
            return 2 if operation.spaces and update is not None and update.prefix is not UNSET else 0
        case ops.GrowUpdateOp():
            return 4  # one snapshot for the named spaces and one for the added range of name hashes, each counted twice
        case ops.ConfirmUpdateOp() | ops.AbortUpdateOp():
            return len(registry.bulk.snapshot_seqs_for_update(operation.update))
        case ops.RollbackSpacesOp():  # each target, its undo snapshot and the rollback to it, plus one fence
            return 3 * max(1, len(_target_snapshots(registry, operation))) + 1
        case ops.ReplaceSpacesOp():  # the undo snapshot and the replacement
            return 2
        case ops.RollbackKvOp() | ops.UndoKvOp():  # a fence for the old and the new spaces of each route
            route_rows = registry.kv.below(ROUTE_KEY_PREFIX)
            return 2 * sum(key.endswith("/spaces") for key, _ in route_rows)
    return 0


def _target_snapshots(registry: Registry, request: ops.RollbackSpacesOp) -> list[BulkSnapshot]:
    """Returns the bulk snapshots that a rollback restores."""
    bulk = registry.bulk
    if request.then is not None:  # a rollback to a time
        snapshot = bulk.snapshot_at_index(request.then.snapshot_index)
        return [] if snapshot is None else [snapshot]
    if not request.to.startswith(UPDATE_TARGET_PREFIX):
        return bulk.labelled(request.to[1:], request.prefix)
    update = registry.updates.find_by_id_or_label(
        request.to.removeprefix(UPDATE_TARGET_PREFIX),
        request.prefix if registry.level >= SCOPED_UPDATE_LABELS else None,
    )
    return [] if update is None else bulk.covering_snapshots(bulk.snapshot_seqs_for_update(update.id), None)
