"""Checks of a version that is being released: a URL must answer well, or a query to Prometheus must have a result."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from inspect import isawaitable
from typing import Any, Final

import aiohttp
import msgspec

from lastgood.errors import LastgoodError
from lastgood.verdicts import is_false

Check = Callable[[], object]
"""Checks a version. Its result may be awaitable."""
CHECK_S: Final = 10.0  # a check that takes longer has failed
LOOKS: Final = 10  # so many per step of a release, or per time that a check may fail
SOON_S: Final = 0.05
_BYTES_MAX: Final = 1 << 20


class CheckFailed(LastgoodError):
    """The check of a new version failed.

    >>> raise lastgood.CheckFailed("http://10.0.0.7:8080/health answered 500")
    Traceback (most recent call last):
    lastgood.routes.checks.CheckFailed: http://10.0.0.7:8080/health answered 500
    """


@dataclass(frozen=True)
class EarlyCheck:
    """Check that can also run before any user gets the version: `look(met)`, where `met` says whether users have it."""

    look: Callable[[bool], Awaitable[object]]

    async def __call__(self) -> object:
        return await self.look(True)


def url_check(url: str) -> Check:
    """Creates a check that passes if the URL returns a status below 400.

    >>> await lastgood.url_check(f"{endpoints[0]}/readyz")()
    """

    async def look(met: bool) -> None:
        await _get(url, {})

    return EarlyCheck(look)


def metric_check(prometheus: str, expression: str) -> Check:
    """Creates a check that passes if a PromQL query, such as `error_ratio < 0.01`, has only nonzero results.

    `prometheus` is the server's URL. A query that returns no data fails the check.

    >>> good = lastgood.metric_check("http://127.0.0.1:9090", 'rate(errors_total{version="v2"}[1m]) < 0.1')
    """

    async def look(met: bool) -> None:
        body = await _get(f"{prometheus.rstrip('/')}/api/v1/query", {"query": expression})
        try:
            data = msgspec.json.decode(body)["data"]
            rows = [data] if data["resultType"] == "scalar" else data["result"]
            values = [float((row["result"] if row is data else row["value"])[1]) for row in rows]
        except (msgspec.DecodeError, LookupError, TypeError, ValueError) as error:
            raise CheckFailed(f"{prometheus} did not return a query result") from error
        if not all(values) or (met and not values):  # a version without users may have no figures
            raise CheckFailed(f"{expression} {'is 0' if values else 'has no result'}")

    return EarlyCheck(look)


async def _get(url: str, query: dict[str, str]) -> bytes:
    timeout = aiohttp.ClientTimeout(total=CHECK_S)
    try:
        async with aiohttp.ClientSession(timeout=timeout) as http, http.get(url, params=query) as answer:
            if answer.status >= 400:
                raise CheckFailed(f"{url} returned status {answer.status}")
            return await answer.content.read(_BYTES_MAX)
    except (aiohttp.ClientError, OSError, ValueError) as error:  # a TimeoutError is an OSError
        raise CheckFailed(f"{url}: {str(error) or type(error).__name__}") from error


async def passes(check: Check) -> Any:
    """Runs a check. Raises any exception of the check, and CheckFailed if it returns False."""
    found = check()
    while isawaitable(found):  # a function may return an awaitable
        found = await found
    if is_false(found):
        raise CheckFailed("the check returned False")


class Health:
    """Repeats the check of a version, and lets short failures pass.

    A release fails when the check has failed for `patience_s` in all. Time in which it passes is subtracted.
    """

    def __init__(self, check: Check | None, patience_s: float) -> None:
        self._check = check
        self._patience_s = patience_s
        self._failed_s = 0.0
        self._looked_at: float | None = None

    async def begins(self) -> None:
        """Runs the check before any user gets the version, if it can. Raises its exception once it has failed for
        too long."""
        if isinstance(self._check, EarlyCheck):
            early = self._check
            while not await self._well(lambda: early.look(False)):
                await asyncio.sleep(self.pause_s)

    async def goes_on(self) -> bool:
        """Returns whether the check passes now. Raises its exception once it has failed for too long."""
        return self._check is None or await self._well(self._check)

    @property
    def pause_s(self) -> float:
        """Seconds until a failed check is repeated."""
        return max(self._patience_s / LOOKS, SOON_S)

    async def _well(self, check: Check) -> bool:
        loop = asyncio.get_running_loop()
        began = loop.time()
        failed: Exception | None = None
        try:
            async with asyncio.timeout(CHECK_S):
                await passes(check)
        except Exception as error:
            failed = error
        since, self._looked_at = self._looked_at or began, loop.time()
        if failed is None:
            self._failed_s = max(0.0, self._failed_s - (self._looked_at - since))
            return True
        self._failed_s += max(self._looked_at - (since if self._failed_s else began), 1e-9)  # uvloop's clock counts ms
        if self._failed_s >= self._patience_s:
            raise failed
        return False
