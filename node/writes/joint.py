"""Checks the conditions of a transaction over several spaces. The applier writes its parts only if all of them hold.

Users know such a *joint* transaction as an atomic save. Each of its *parts* is a transaction on one space.
"""

from collections.abc import Sequence

from lastgood_server.node.log.commands import OwnedTx, Tx
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.writes.transact import check_etag, check_owner, check_tx, with_epoch_if_changed


def check_joint(registry: Registry, spaces: Sequence[SpaceState], parts: Sequence[Tx]) -> Refusal | None:
    """Returns the refusal of the whole transaction, or None if every part can be applied."""
    if len({space.uid for space in spaces}) < len(spaces):
        return Refusal("bad_request", "a transaction must not name a space twice")
    refusals = [
        with_space(refusal, space.name)
        for space, part in zip(spaces, parts, strict=True)
        if (refusal := _check_part(registry, space, part)) is not None
    ]
    # Clients retry an ordinary conflict automatically, so it must not hide a rollback of another space.
    epoch_refusal = next((refusal for refusal in refusals if "epoch" in (refusal.extra or ())), None)
    return epoch_refusal or _check_updates(registry, spaces) or next(iter(refusals), None)


def with_space(refusal: Refusal, name: str) -> Refusal:
    """Returns a copy of the refusal that identifies the space that caused it."""
    return Refusal(refusal.code, refusal.detail, {**(refusal.extra or {}), "space": name})


def _check_part(registry: Registry, space: SpaceState, part: Tx) -> Refusal | None:
    # The ETag is the client's condition, so it is checked before `part.lvc`, which a node has added.
    refusal = (
        check_owner(space, part.owner if isinstance(part, OwnedTx) else 0)
        or (check_etag(space, part.etag) if part.etag else None)
        or check_tx(space, part, part.writes, registry.limits)
    )
    return None if refusal is None else with_epoch_if_changed(refusal, space, part.etag)


def _check_updates(registry: Registry, spaces: Sequence[SpaceState]) -> Refusal | None:
    """Refuses the transaction if the rollback of an open update would undo only some of its parts."""
    name_by_update = {_update_that_would_undo(registry, space): space.name for space in spaces}
    if len(name_by_update) <= 1:
        return None
    update_id = max(name_by_update)  # A real update, because 0 stands for none.
    covered_name = name_by_update[update_id]
    other_name = name_by_update[min(name_by_update)]
    detail = (
        f"update {update_id} covers space {covered_name!r} but not {other_name!r}, so its rollback would undo only "
        "part of this transaction; retry after the update has ended"
    )
    return Refusal("update_in_progress", detail, {"update": update_id, "space": covered_name})


def _update_that_would_undo(registry: Registry, space: SpaceState) -> int:
    """Returns the open update whose failure would undo a write to the space, or 0.

    A failed update also deletes the spaces that were created under its prefix in the meantime.
    """
    prefix_update = registry.updates.covering(space.name)
    return registry.update_over(space) or (0 if prefix_update is None else prefix_update.id)
