"""Applies the operations on locks, and checks the tokens with which other operations are fenced."""

from collections.abc import Iterator

from lastgood_server.node.log.commands import AcquireLockOp, ReleaseLockOp
from lastgood_server.node.log.results import LockDone, NoResult, Refusal, Result
from lastgood_server.node.state.locks import LEASES_MAX, LOCKS_MAX
from lastgood_server.node.state.registry import Registry


def acquire_lock(registry: Registry, operation: AcquireLockOp, wall_ms: int) -> Iterator[Result | None]:
    locks = registry.locks
    yield from locks.end_lease(operation.lost_lease)
    name = operation.name
    if token := registry.lock_token(name):
        detail = f"the lock {name!r} is held" if name in locks.table.rows else f"space {name!r} has an owner"
        row = locks.table.rows.get(name)
        is_own = row is not None and row.lease == locks.lease_by_holder.get(operation.holder)
        yield Refusal("locked", detail, {"token": token} | ({"lease": row.lease} if row and is_own else {}))
    elif len(locks.table.rows) >= LOCKS_MAX:
        yield Refusal("rate_limited", f"{LOCKS_MAX:,} locks are held, which is the limit of a cluster")
    elif operation.holder not in locks.lease_by_holder and len(locks.lease_by_holder) >= LEASES_MAX:
        yield Refusal("rate_limited", f"{LEASES_MAX:,} holders have locks, which is the limit of a cluster")
    else:
        author = registry.authors.get(registry.undo_index.author)
        row = locks.acquire(name, operation.holder, author, epoch_counter=registry.epoch_counter, wall_ms=wall_ms)
        yield LockDone(row.token, row.lease)


def release_lock(registry: Registry, operation: ReleaseLockOp) -> Result:
    name = operation.name
    row = registry.locks.table.rows.get(name)
    # By `name`, clients distinguish these refusals from the 404 of a node that lacks the route.
    if operation.token is not None and (row is None or row.token != operation.token):
        return Refusal("not_found", f"token {operation.token} does not hold the lock {name!r}", {"name": name})
    if row is None and registry.owner_of(name):
        return Refusal("conflict", f"space {name!r} has an owner, not a lock; it is free once the owner has left")
    if row is None:
        return Refusal("not_found", f"the lock {name!r} is not held", {"name": name})
    registry.locks.release(name, is_broken=operation.token is None)
    return NoResult()


def check_fence(registry: Registry, position: int) -> Refusal | None:
    """Refuses the operation at this position of the current entry unless all of its tokens are current."""
    for name, token in registry.locks.entry_fences.get(position, {}).items():
        if registry.lock_token(name) != token:
            detail = f"token {token} does not hold the lock {name!r}; acquire the lock again"
            return Refusal(
                "stale_epoch", detail, {"space": name, "owner": registry.owner_of(name), "lost_token": token}
            )
    return None
