"""Finds entries that apply is known to fail on.

Below level SAFE_BULK_PRUNING apply drops old bulk operations in the middle of an entry, once their table is full. It
fails if it drops the bulk snapshot that a rollback goes back to, or one that the entry has just added. The leader does
not know the state that an entry will meet, so it counts upper bounds of what the entries before it may add.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import UPDATE
from lastgood_server.node.log.levels import SAFE_BULK_PRUNING, SCOPED_UPDATE_LABELS
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkSnapshot
from lastgood_server.node.writes.keys import ROUTES

DUE_SOON_MS: Final = 10_000  # an update may expire before an entry that is submitted so long before its deadline
# These succeed however full the table is, so they are only counted.
NEVER_FAIL: Final = (ops.ConfirmUpdateOp, ops.AbortUpdateOp, ops.RollbackKvOp, ops.UndoKvOp)


def failure_of(registry: Registry, operation: ops.LogOperation, now_ms: int, under_way: int = 0) -> str | None:
    """Names the request if apply may fail on it after `under_way` further bulk operations; None if it can't."""
    if registry.level >= SAFE_BULK_PRUNING or isinstance(operation, NEVER_FAIL):
        return None
    bulk, opened = registry.bulk, registry.updates.open
    expiring = sum(len(bulk.of_update(one.id)) for one in opened.values() if one.due_ms <= now_ms + DUE_SOON_MS)
    wanted = places_of(registry, operation) + under_way + expiring
    if wanted > bulk.room(opened):
        return "keeping more open updates, pinned snapshots and rolled-back prefixes"
    takes = _targets(registry, operation) if isinstance(operation, ops.RollbackSpacesOp) else []
    if any(take.pin is None and wanted > bulk.room(opened, before=take.seq) for take in takes):
        return "a rollback to one of the oldest snapshots of many spaces"
    return None


def places_of(registry: Registry, operation: ops.LogOperation) -> int:
    """Returns the most bulk operations that the operation adds, or keeps from being dropped. A snapshot for an update
    counts twice, because the update's end adds another."""
    match operation:
        case ops.TakeSnapshotsOp():
            many = len(operation.spaces) if operation.spaces is not None else registry.count(operation.prefix or "")
            labelled = operation.prefix is not None and operation.label is not None
            return int(labelled or many > registry.limits.update_spaces_max)
        case ops.BulkSnapshotOp():
            return 1
        case ops.OpenUpdateOp() | ops.OpenHeldUpdateOp():
            return 2 if operation.prefix is not None else 0
        case ops.ExtendUpdateOp():
            info = registry.updates.open.get(operation.update)
            return 2 if operation.spaces and info is not None and info.prefix is not UNSET else 0
        case ops.GrowUpdateOp():
            return 4
        case ops.ConfirmUpdateOp() | ops.AbortUpdateOp():
            return len(registry.bulk.of_update(operation.update))
        case ops.RollbackSpacesOp():  # for each target the way back, its end, and the target itself; then a fence
            return 3 * max(1, len(_targets(registry, operation))) + 1
        case ops.ReplaceSpacesOp():
            return 2
        case ops.RollbackKvOp() | ops.UndoKvOp():  # a fence for the old and the new spaces of each route
            return 2 * sum(key.endswith("/spaces") for key, _ in registry.kv.below(ROUTES))
    return 0


def _targets(registry: Registry, asked: ops.RollbackSpacesOp) -> list[BulkSnapshot]:
    """Returns the bulk snapshots that a rollback goes back to."""
    bulk = registry.bulk
    if asked.then is not None:
        take = bulk.at(asked.then.snapshot_index)
        return [] if take is None else [take]
    if not asked.to.startswith(UPDATE):
        return bulk.labelled(asked.to[1:], asked.prefix)
    info = registry.updates.named(
        asked.to.removeprefix(UPDATE), asked.prefix if registry.level >= SCOPED_UPDATE_LABELS else None
    )
    return [] if info is None else bulk.takes(bulk.of_update(info.id), None)
