"""Gives a restored, received or imported space the deadline of its copy.

A copy stores its deadline as a wall-clock time. Requests take a TTL, which is computed with the destination's clock.
"""

from datetime import datetime, timedelta
from typing import Final, NamedTuple

import lastgood
from lastgood.api.requests import GetTime
from lastgood.api.ttls import NEVER, TTL_MS_MAX
from lastgood_server.node.log.levels import SPACE_DEADLINES

# A restored deadline is later than that of the copy by the latency of the restore's requests.
SAME_DEADLINE_TOLERANCE: Final = timedelta(seconds=3)


class CopyExpired(Exception):
    """The deadline of a space has passed since it was copied."""

    def __init__(self, expires: str) -> None:
        super().__init__(f"the copy expired at {expires}")
        self.expires = expires


class CopyDeadline(NamedTuple):
    """The deadline in a copy, and the value of `--ttl`, which takes precedence."""

    expires: str | None
    ttl_option: str | None = None

    @property
    def is_permanent(self) -> bool:
        return self.expires is None if self.ttl_option is None else self.ttl_option == NEVER

    def matches(self, expires: str | None) -> bool:
        """Returns whether a space with this deadline already has that of the copy."""
        if self.is_permanent:
            return expires is None
        if self.ttl_option is not None or self.expires is None or expires is None:
            return False
        delay = datetime.fromisoformat(expires) - datetime.fromisoformat(self.expires)
        return timedelta() <= delay <= SAME_DEADLINE_TOLERANCE

    async def ttl(self, cluster: lastgood.Store) -> str:
        """Returns the TTL for a request that is sent now, or `never`. Raises CopyExpired."""
        if self.ttl_option is not None or self.expires is None:
            return self.ttl_option or NEVER
        ttl = remaining_ttl(datetime.fromisoformat(self.expires), await cluster_time(cluster))
        if ttl is None:
            raise CopyExpired(self.expires)
        return ttl


async def cluster_time(cluster: lastgood.Store) -> datetime:
    return datetime.fromisoformat((await cluster.ask(GetTime())).at)


def remaining_ttl(expires: datetime, now: datetime) -> str | None:
    """Returns None if the deadline has passed."""
    ttl_ms = (expires - now) // timedelta(milliseconds=1)
    return f"{min(ttl_ms, TTL_MS_MAX)}ms" if ttl_ms > 0 else None


async def replace_deadline(
    cluster: lastgood.Store, name: str, deadline: CopyDeadline, *, is_content_replaced: bool = False
) -> None:
    """Gives an existing space the deadline of its copy. Raises CopyExpired or NotFound."""
    try:
        ttl = await deadline.ttl(cluster)
    except CopyExpired:
        if is_content_replaced:  # otherwise the expired content would stay
            await cluster.expire(name, "1ms")
        raise
    if not await cluster.expire(name, ttl):
        raise lastgood.NotFound(f"space {name!r} was deleted during the restore; run the command again")


async def require_deadline_support(store: lastgood.Store, subject: str) -> None:
    """Raises Conflict if a cluster cannot store deadlines, so that a command fails before it changes anything."""
    fleet = await store.fleet()
    statuses = (await fleet.query_all(lambda member: member.cluster())).values() if fleet else [await store.cluster()]
    for status in statuses:
        if status.cluster_version < SPACE_DEADLINES:
            raise lastgood.Conflict(
                f"the deadline of {subject} needs feature level {SPACE_DEADLINES}, and cluster {status.cluster_id} is "
                f"at {status.cluster_version}; upgrade all its nodes, or use `--ttl never` to make the copies permanent"
            )
