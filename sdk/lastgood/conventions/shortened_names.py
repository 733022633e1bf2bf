"""Detects that a prefix may miss spaces whose names `space_name` has shortened.

A shortened name keeps only the beginning of its key, so a longer prefix cannot select it. Whether its key has that
prefix is unknown, so a deletion, rollback or repair is refused, a listing fails at its end, and other requests get a
warning. Nodes and the SDK both use this check.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from lastgood.api import requests
from lastgood.api.names import SHORTENED_KEPT_CHARS, SHORTENED_MARK
from lastgood.conventions.moments import RequestSender
from lastgood.errors import Conflict, Forbidden, LastgoodError, NotFound

PREFIX_REQUESTS: Final = frozenset(
    {
        requests.CreateSnapshots,
        requests.ExtendUpdate,
        requests.GetChangedFields,
        requests.GetChanges,
        requests.ListAllSnapshots,
        requests.ListDeletedSpaces,
        requests.ListLocks,
        requests.ListSpaces,
        requests.ListStates,
        requests.OpenUpdates,
        requests.PostRollbacks,
        requests.WatchSpaces,
    }
)
SHORTENED_NAMES_WARNING: Final = (
    f"This prefix may miss spaces whose names were shortened by space_name, because such names keep only their first "
    f"{SHORTENED_KEPT_CHARS} characters. Use a shorter prefix, or select the spaces by name."
)
NAMES_TO_CHECK: Final = 2  # the prefix itself may be one of the shortened names
LISTED_NAMES_MAX: Final = 20
REPORTED_PREFIXES_MAX: Final = 1_024

_log: Final = logging.getLogger("lastgood.names")


def shortened_prefix(prefix: str | None) -> str | None:
    """Returns how the shortened names that `prefix` may miss begin, or None if it cannot miss any."""
    if prefix is None or len(prefix) <= SHORTENED_KEPT_CHARS:
        return None
    start = prefix[:SHORTENED_KEPT_CHARS] + SHORTENED_MARK
    return None if start.startswith(prefix) else start


def long_prefix_of(request: Any) -> str | None:
    """Returns the prefix by which a request selects spaces, if it is long enough to miss shortened names."""
    prefix = request.prefix if type(request) in PREFIX_REQUESTS else None
    return prefix if prefix and shortened_prefix(prefix) else None


def misses_shortened_names(prefix: str | None, first_names: Callable[[str, int], Iterable[str]]) -> bool:
    """`first_names` receives a prefix and a limit, and returns the names of the first spaces under that prefix."""
    start = shortened_prefix(prefix)
    return start is not None and any(not name.startswith(prefix or "") for name in first_names(start, NAMES_TO_CHECK))


def shortened_names_refusal(prefix: str, names: Iterable[str]) -> str | None:
    """Explains why a deletion or rollback by this prefix is refused, or returns None if it misses no name.

    `names` are the first `LISTED_NAMES_MAX` + 1 that begin with `shortened_prefix(prefix)`.
    """
    missed = [name for name in names if not name.startswith(prefix)]
    if not missed:
        return None
    listed = ", ".join(missed[:LISTED_NAMES_MAX]) + (" and others" if len(missed) > LISTED_NAMES_MAX else "")
    return (
        f"the prefix cannot select names that space_name has shortened, and these may belong to it: {listed}. Select "
        f"the spaces by name; `lastgood space list --prefix {prefix[:SHORTENED_KEPT_CHARS]}` shows all candidates"
    )


async def find_missed_names(cluster: RequestSender, prefix: str) -> list[str]:
    """Returns the first few shortened names that may belong to the prefix, although it does not select them."""
    if (start := shortened_prefix(prefix)) is not None:
        with suppress(Forbidden):  # the token has no access to such spaces
            spaces = await cluster.ask(requests.ListSpaces(prefix=start, limit=LISTED_NAMES_MAX + 1))
            return [space.name for space in spaces if not space.name.startswith(prefix)]
    return []


async def refuse_shortened_names(cluster: RequestSender, prefix: str) -> None:
    """Raises Conflict if the prefix may miss shortened names."""
    if refusal := shortened_names_refusal(prefix, await find_missed_names(cluster, prefix)):
        raise Conflict(refusal)


class ShortenedNameCheck:
    """Runs the check for a client, which also covers all clusters of a fleet."""

    def __init__(self) -> None:
        self._reported_prefixes: set[str] = set()

    async def warn(self, cluster: RequestSender, prefix: str) -> bool:
        """Returns whether the prefix may miss shortened names, and logs that once for each prefix."""
        if (start := shortened_prefix(prefix)) is None:
            return False
        with suppress(LastgoodError):  # a failed lookup does not show that there are no such names
            spaces = await cluster.ask(requests.ListSpaces(prefix=start, limit=NAMES_TO_CHECK))
            if not misses_shortened_names(prefix, lambda *_: [space.name for space in spaces]):
                return False
        if prefix not in self._reported_prefixes:
            if len(self._reported_prefixes) == REPORTED_PREFIXES_MAX:
                self._reported_prefixes.clear()
            self._reported_prefixes.add(prefix)
            _log.warning("%s The prefix is %r.", SHORTENED_NAMES_WARNING, prefix)
        return True

    async def warn_with_response[T](self, cluster: RequestSender, prefix: str, response: Awaitable[T]) -> T:
        """Waits for a request that has already been sent, so that the check does not reorder requests."""
        try:
            result = await response
        except NotFound:  # possibly because all names under the prefix are shortened
            await self.warn(cluster, prefix)
            raise
        await self.warn(cluster, prefix)
        return result
