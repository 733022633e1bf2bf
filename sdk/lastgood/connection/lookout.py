"""Asks other nodes whether there is a new leader, while calls are late.

A leader that was cut off or frozen says nothing, and so does a slow one. Only the other nodes can tell the two apart.
Each of them holds the question back until it knows a leader of a later term, so a slow leader costs one waiting request
on each node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

import aiohttp
import msgspec

from lastgood.answers import Leadership
from lastgood.api.operation import NODE
from lastgood.connection.endpoints import Trust
from lastgood.requests import GetLeader

LATE_S: Final = 0.2  # a call is late after this time: half of the shortest election
WAIT_S: Final = 10
FAILED_PAUSE_S: Final = 0.5
REFUSED_PAUSE_S: Final = 10.0  # the node is of an older release, or has too many such requests

_decode: Final = msgspec.json.Decoder(Leadership).decode


class Sighting(NamedTuple):
    """A leader, as the node `told_by` at `url` knows it."""

    leader: str
    term: int
    told_by: str
    url: str


def node_of(response: aiohttp.ClientResponse) -> tuple[str, int] | None:
    """Returns the id of the node that answers, and the last term in which it may have known a leader. None for nodes of
    older releases."""
    name, _, term = response.headers.get(NODE, "").partition(" ")
    return (name, int(term)) if term.isdecimal() else None


class Lookout:
    """Questions of one client, at most one for each endpoint. `heed` gets each leader of a later term."""

    def __init__(
        self, http: aiohttp.ClientSession, trust: Trust, connect_s: float, heed: Callable[[Sighting], Awaitable[None]]
    ) -> None:
        self._http, self._trust, self._heed = http, trust, heed
        self._timeout = aiohttp.ClientTimeout(total=WAIT_S + connect_s, sock_connect=connect_s)
        self.asking: dict[str, asyncio.Task[None]] = {}

    def ask(self, urls: Iterable[str], after_term: int) -> None:
        """Asks each of these nodes that has no open question for a leader of a later term."""
        for url in urls:
            if url not in self.asking:
                self.asking[url] = asyncio.create_task(self._ask(url, after_term), name="lastgood-lookout")

    async def _ask(self, url: str, after_term: int) -> None:
        try:
            await asyncio.sleep(await self._look(url, after_term))
        finally:
            del self.asking[url]

    async def _look(self, url: str, after_term: int) -> float:
        """Asks once. Returns the pause before that node may be asked again."""
        if self._http.closed:  # in a forked child
            return REFUSED_PAUSE_S
        try:
            async with self._http.get(
                url + GetLeader.operation.path,
                params={"after_term": after_term, "wait": f"{WAIT_S}s"},
                allow_redirects=False,
                timeout=self._timeout,
                ssl=self._trust.now(),
            ) as response:
                body, node = await response.read(), node_of(response)
            if response.status != 200 or node is None:
                return FAILED_PAUSE_S if response.status >= 500 else REFUSED_PAUSE_S
            found = _decode(body)
        except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError):
            return FAILED_PAUSE_S
        if found.term > after_term:
            await self._heed(Sighting(found.leader, found.term, node[0], url))
        return LATE_S / 2
