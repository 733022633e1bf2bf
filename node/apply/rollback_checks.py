"""Checks the conditions of a rollback or an adoption of one space, and finds its target.

An *adoption* (`AdoptOp`) replaces the content of a space with a snapshot of another space. It completes either an
import or, as a `RecallOp`, a rollback to an archived state. `snapshot.facts` is the metadata of a snapshot.
"""

from collections.abc import Callable

from lastgood.api.moments import UPDATE_TARGET_PREFIX
from lastgood_server.node.log.commands import AdoptOp, OwnedAdoptOp, RecallOp, RollbackOp
from lastgood_server.node.log.levels import (
    BULK_OPERATIONS,
)
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.rollback.revert import check_in_undo_window
from lastgood_server.node.snapshots.labels import find_update_snapshot, unknown_snapshot
from lastgood_server.node.state.registry import (
    Registry,
)
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.writes.catalogue import check_label, check_reason, unknown_space, update_in_progress_refusal
from lastgood_server.node.writes.transact import (
    check_owner,
    stale_epoch,
)

type FindSpace = Callable[[str], SpaceState | None]  # Apply and readers each have their own lookup by name.


def _find_and_check_space(
    registry: Registry, operation: RollbackOp | AdoptOp, find_space: FindSpace
) -> SpaceState | Refusal:
    """Checks the conditions that `RollbackOp` and `AdoptOp` have in common, and returns the space."""
    space = find_space(operation.space)
    if space is None:
        return unknown_space(operation.space)
    if operation.epoch is not None and operation.epoch != space.epoch:
        return stale_epoch(space, operation.epoch)
    # An import counts as a write: only the owner may make it, and an open update rolls it back like any other write.
    is_import = isinstance(operation, AdoptOp) and not isinstance(operation, RecallOp)
    if is_import:
        refusal = check_owner(space, operation.owner if isinstance(operation, OwnedAdoptOp) else 0)
        if refusal is not None:
            return refusal
    is_allowed_during_update = is_import and registry.level >= BULK_OPERATIONS
    if not is_allowed_during_update and (update_id := registry.update_over(space)):
        return update_in_progress_refusal(update_id, f"space {space.name!r}")
    if operation.if_lvc is not None and operation.if_lvc != space.lvc:
        return Refusal("conflict", f"if.lvc is {operation.if_lvc}, the space stands at {space.lvc}")
    return check_reason(operation.reason) or space


def check_adopt(
    registry: Registry, adopt: AdoptOp, find_space: FindSpace
) -> tuple[SpaceState, SnapshotState] | Refusal:
    """Checks the conditions of an `AdoptOp`, and finds the snapshot of the other space."""
    space = _find_and_check_space(registry, adopt, find_space)
    if isinstance(space, Refusal):
        return space
    if adopt.label is not None and (refusal := check_label(adopt.label)) is not None:
        return refusal
    source_space = find_space(adopt.from_space)
    if source_space is None:
        return unknown_space(adopt.from_space)
    target = source_space.find(adopt.from_snapshot, registry.level)
    if target is None:
        return unknown_snapshot(source_space, adopt.from_snapshot)
    if source_space is space:
        return Refusal("bad_request", f"{space.name!r} goes back to its own snapshots by a rollback")
    if source_space.page_size != space.page_size:
        detail = (
            f"page_size of {source_space.name!r} is {source_space.page_size}, that of {space.name!r} {space.page_size}"
        )
        return Refusal("conflict", detail)
    size_max = space.max_pages * space.page_size
    if target.facts.size > size_max:
        return Refusal("too_large", f"the snapshot has {target.facts.size} bytes, {space.name!r} ends at {size_max}")
    return space, target


def check_rollback(
    registry: Registry, rollback: RollbackOp, find_space: FindSpace
) -> tuple[SpaceState, SnapshotState | None] | Refusal:
    """Checks the conditions of a rollback. Returns the space and the target snapshot, which is None for an LVC."""
    space = _find_and_check_space(registry, rollback, find_space)
    if isinstance(space, Refusal):
        return space
    if (rollback.snapshot is None) == (rollback.to_lvc is None):
        return Refusal("bad_request", "exactly one of a snapshot and an lvc is needed")
    if rollback.snapshot is not None and rollback.snapshot.startswith(UPDATE_TARGET_PREFIX):
        update_snapshot = find_update_snapshot(registry, space, rollback.snapshot.removeprefix(UPDATE_TARGET_PREFIX))
        return update_snapshot if isinstance(update_snapshot, Refusal) else (space, update_snapshot)
    if rollback.snapshot is not None:
        target = space.find(rollback.snapshot, registry.level)
        return (space, target) if target is not None else unknown_snapshot(space, rollback.snapshot)
    refusal = check_in_undo_window(space, rollback.to_lvc or 0)
    return refusal if refusal is not None else (space, None)
