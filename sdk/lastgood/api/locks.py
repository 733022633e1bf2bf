"""Requests and responses for locks, which elect the one worker that runs a space.

`operation.py` defines the base classes (`Question` is a read, `Seated` is a change) and `reach`, the access of
restricted tokens.
"""

from typing import Final

from msgspec import UNSET, Struct, UnsetType

from lastgood.api.operation import (
    Holder,
    Limit,
    LostS,
    Natural,
    Positive,
    Question,
    Request,
    Role,
    Seated,
    SpaceName,
    SpacePrefix,
    operation,
)

LOCK: Final = "/v1/locks/{name}"  # the URL path of a lock
# Tokens and the IDs of leases exceed this number, so they never equal the number of an owner or the ID of an update.
LOCK_TOKEN_BASE: Final = 1 << 52


def is_lock_token(owner: int | UnsetType | None) -> bool:
    """Returns whether the `owner` of a request is the token of a lock."""
    return isinstance(owner, int) and owner > LOCK_TOKEN_BASE


class LockHolder(Struct, frozen=True, forbid_unknown_fields=True):
    """The process that holds a lock. It must send heartbeats with `POST …/hold`.

    id: Name of the process. Use a new random one at each start.
    lost_s: Seconds without a heartbeat after which the lock is free.
    """

    id: Holder
    lost_s: LostS = 10.0


class LockAcquired(Struct, frozen=True):
    """A lock that was acquired.

    token: Send it as `owner`, so that a change of the space is refused once the lock is lost. Tokens only increase.
    lease: Identifies all locks that have the same `holder`, for heartbeats.
    """

    token: int
    lease: int


class LockInfo(Struct, frozen=True):
    """A lock and its holder.

    name: Name of the lock.
    token: The token of its holder, the number of its space's owner, or 0 if it is free.
    since: When it was acquired (RFC 3339). This field and the next three are null if it has no holder.
    program: Name of the holder's program.
    address: Address of that program.
    by: Name of the access token that it used, or null if there was none.

    >>> async with store.lock(room.name) as lock:
    ...     (await room.info()).lock.token == lock.token
    True
    """

    name: str
    token: int
    since: str | None = None
    program: str | None = None
    address: str | None = None
    by: str | None = None


class LeaseState(Struct, frozen=True):
    """The locks of a lease.

    count: Number of its locks.
    broken: Number of its locks that were broken.
    locks: The tokens by name. Present only if the request's `broken` differs or is absent.
    """

    count: int
    broken: int
    locks: dict[str, int] | UnsetType = UNSET


@operation("POST", LOCK, Role.WRITE, LockAcquired, "locked", "conflict", "rate_limited", reach="named")
class AcquireLock(Seated, kw_only=True):
    """Tries once to acquire a lock. The error `locked` has the current `token`, with which you can wait for the lock.

    If this `holder` already has the lock, as after an unknown outcome, the error also has its `lease`.

    name: Name of the lock, and of the space whose changes it can fence. The space need not exist.
    holder: The process that holds the lock.
    """

    name: SpaceName
    holder: LockHolder


@operation("GET", LOCK, Role.READ, LockInfo, "rate_limited", reach="named")
class GetLock(Question, kw_only=True):
    """Returns the token and the holder of a lock. With `index`, waits for another token.

    name: Name of the lock.
    index: Wait until the token differs from this one.
    wait: Maximum time to wait, such as `500ms`, `10s` or `5m`.
    """

    name: SpaceName
    index: Natural | None = None
    wait: str = "5m"


@operation("GET", "/v1/locks", Role.READ, list[LockInfo], reach="named")
class ListLocks(Question, kw_only=True):
    """Lists the locks that are held, sorted by name. Spaces that have an owner are not listed.

    prefix: Return only locks with this name prefix.
    after: Return only locks whose names come after this one.
    """

    prefix: SpacePrefix = ""
    after: str | None = None
    limit: Limit = 100


@operation("DELETE", LOCK, Role.WRITE, None, "not_found", "conflict", status=204, reach="named")
class ReleaseLock(Seated, kw_only=True):
    """Releases or breaks a lock.

    name: Name of the lock.
    token: Release the lock only if it has this token. Without a token, the lock is broken, whoever holds it.
    """

    name: SpaceName
    token: Positive | None = None


@operation("POST", f"{LOCK}/hold", Role.WRITE, LeaseState, "not_found", "no_leader", "unknown_outcome", reach="named")
class HoldLock(Request, kw_only=True):
    """Sends a heartbeat for all locks of a lease. Fails with `not_found` once they are lost.

    name: Name of any lock that the lease has or had. It only selects the cluster of a fleet.
    lease: The lease from the acquisition.
    holder: ID of its holder.
    broken: The `broken` of the previous response, at first 0.
    """

    name: SpaceName
    lease: Positive
    holder: Holder
    broken: Natural | None = None
