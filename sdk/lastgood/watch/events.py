"""Follows the cluster's events, without gaps when a connection breaks, and finds the rollbacks of one space in them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import aiohttp
import msgspec

from lastgood.answers import Event, Rollback, SpaceInfo, event_of, rollback_of
from lastgood.api.events import POSITION_COMMENT
from lastgood.connection.endpoints import Endpoints, Trust, why_not
from lastgood.connection.http_client import Reply, error_of
from lastgood.connection.liveness import is_alive
from lastgood.connection.stream import Timing
from lastgood.errors import Gone, LastgoodError, Unavailable
from lastgood.protocols import Handle

_HEAD_S_MAX: Final = 3.0  # a node sends the header at once, with or without events
# A node that passes probes is left after these times, because a load balancer may send probes to another node.
_SILENCE_S_MAX: Final = 10.0  # nodes report their position at least every 5 s
_OLDER_SILENCE_S_MAX: Final = 40.0  # releases before 0.7.0 send a comment every 15 s


class SseParser:
    """Parses the lines of an event stream into (id, data) pairs. Skips comments and unknown fields."""

    def __init__(self) -> None:
        self._id: str | None = None
        self._data: list[str] = []

    def feed(self, line: str) -> tuple[str | None, str] | None:
        """Takes one line without its end. Returns an event if the line completes one."""
        if line == "":
            if not self._data:
                return None
            event = (self._id, "\n".join(self._data))
            self._data = []
            return event
        name, _, value = line.partition(":")
        value = value.removeprefix(" ")
        if name == "data":
            self._data.append(value)
        elif name == "id":
            self._id = value
        return None


async def follow(
    http: aiohttp.ClientSession,
    endpoints: Endpoints,
    timing: Timing,
    trust: Trust,
    *,
    space: str | None,
    types: Sequence[str] | None,
    after: int | None,
) -> AsyncGenerator[Event, None]:
    """Yields events without end. See `Store.events`."""
    loop = asyncio.get_running_loop()
    failures, failing_since = 0, 0.0
    head_s = min(_HEAD_S_MAX, timing.stall_s)
    while True:
        url, response = endpoints.current, None
        probe = partial(is_alive, http, url, trust, min(_HEAD_S_MAX, timing.stall_s / 2))
        try:
            async with await _ask(http, url, timing, trust, _params(space, types, after), head_s) as response:
                await _check(url, response)
                failures, head_s = 0, min(_HEAD_S_MAX, timing.stall_s)
                parser, lines = SseParser(), _Lines(response.content, probe, timing.stall_s)
                while (line := await lines.read()) is not None:
                    if line.startswith(POSITION_COMMENT):
                        after, lines.silence_s_max = int(line.removeprefix(POSITION_COMMENT)), _SILENCE_S_MAX
                    got = parser.feed(line)
                    if got is None:
                        continue
                    event = event_of(msgspec.json.decode(got[1]))
                    if event.seq is not None:
                        after = event.seq
                    yield event
            reason = f"{url}: the stream ended"
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            reason = why_not(url, error)
            if type(error) is TimeoutError and response is None and head_s < timing.timeout_s and await probe():
                failures, head_s = 0, 3 * head_s  # the node is slow, not unreachable
        if http.closed:
            raise RuntimeError("this client is closed")
        endpoints.advance(url)
        if failures == 0:  # counts from here: a quiet cluster may have sent nothing for long
            failing_since = loop.time()
        failures += 1
        silent_s = loop.time() - failing_since
        if failures >= len(endpoints) and silent_s >= timing.unreachable_s:
            raise Unavailable(f"no node delivered events for {silent_s:.1f} s (last: {reason})")
        await asyncio.sleep(min(0.5, 0.05 * 2 ** min(failures, 4)))


class _Lines:
    """Reads the lines of an event stream, and probes its node while the stream is silent."""

    def __init__(self, content: aiohttp.StreamReader, probe: Callable[[], Awaitable[bool]], stall_s: float) -> None:
        self.silence_s_max = _OLDER_SILENCE_S_MAX
        self._content, self._probe, self._stall_s = content, probe, stall_s
        self._lines = deque[bytes]()
        self._incomplete = b""

    async def read(self) -> str | None:
        """Returns the next line, or None at the end of the stream. Raises TimeoutError if the node hangs."""
        silent_s = 0.0
        while not self._lines:
            wait_s = min(self._stall_s, self.silence_s_max - silent_s)
            try:
                async with asyncio.timeout(wait_s):
                    piece = await self._content.readany()
            except TimeoutError:
                silent_s += wait_s
                if silent_s < self.silence_s_max and await self._probe():
                    continue
                if not (piece := self._content.read_nowait()):
                    raise
            if not piece:
                return None
            *lines, self._incomplete = (self._incomplete + piece).split(b"\n")
            self._lines += lines
            silent_s = 0.0
        return self._lines.popleft().decode().rstrip("\r")


async def _ask(
    http: aiohttp.ClientSession, url: str, timing: Timing, trust: Trust, params: dict[str, str], head_s: float
) -> aiohttp.ClientResponse:
    """Opens the event stream of a node. A hanging node still accepts connections, so the header must come soon."""
    async with asyncio.timeout(head_s):
        return await http.get(
            f"{url}/v1/events",
            params=params,
            headers={"Accept": "text/event-stream"},
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=timing.connect_s),
            allow_redirects=False,
            ssl=trust.now(),
        )


async def _check(url: str, response: aiohttp.ClientResponse) -> None:
    """Raises ClientError if another node may do better, LastgoodError if none would."""
    if response.status in (429, 500, 503, 504):
        raise aiohttp.ClientError(f"status {response.status}")
    if response.status != 200:
        raise error_of(url, Reply(response.status, response.headers, await response.read()), changing=False)


def _params(space: str | None, types: Sequence[str] | None, after: int | None) -> dict[str, str]:
    params: dict[str, str] = {}
    if space is not None:
        params["space"] = space
    if types:
        params["types"] = ",".join(types)
    if after is not None:
        params["index"] = str(after)
    return params


# ------------------------------------------------------------ rollbacks of one space


LOOK_S: Final = 15.0  # how often the epoch is checked while no event comes
SOON_S: Final = 1.0  # an event that is still kept comes within this time


async def follow_rollbacks(space: Handle, seen: int) -> AsyncIterator[Rollback]:
    """Yields the rollbacks of a space after epoch `seen`. See `Space.rollbacks`.

    All spaces share one ring of events, so a rollback may be dropped from it while this reader has no connection. The
    epoch of the space still shows that there was one.
    """
    while True:
        # Begins at the oldest event kept: the server sends only this space's rollbacks, and known ones are skipped.
        feed = space.store.events(space=space.name, types=["rollback.confirmed"], after=0)
        coming: asyncio.Future[Event] | None = None
        ahead: SpaceInfo | None = None  # the space, if its epoch is newer than all events say
        pause_s = 0.0
        try:
            while True:
                coming = coming or asyncio.ensure_future(anext(feed))
                await asyncio.wait({coming}, timeout=pause_s)
                if coming.done():
                    found, coming = rollback_of(coming.result()), None
                elif ahead is not None and ahead.epoch > seen:
                    found = _forgotten(ahead)
                else:
                    ahead = await _ahead(space, seen)
                    pause_s = LOOK_S if ahead is None else SOON_S
                    continue
                if found.uid == space.uid and found.epoch > seen:
                    seen = found.epoch
                    yield found
        except Gone:
            pass  # this reader was too slow: events that are kept come again, the epoch shows the rest
        finally:
            if coming is not None:
                coming.cancel()
                await asyncio.wait({coming})
            await feed.aclose()


async def _ahead(space: Handle, seen: int) -> SpaceInfo | None:
    """Returns the space if its epoch is after `seen`. Returns None also if no node can be asked."""
    try:
        found = await space.info(stale=True)
    except LastgoodError:
        return None
    return found if found.uid == space.uid and found.epoch > seen else None


def _forgotten(now: SpaceInfo) -> Rollback:
    return Rollback(
        space=now.name, uid=now.uid, epoch=now.epoch, lvc=now.lvc, from_lvc=0, to_lvc=0, snapshot=None,
        left_snapshot=None, pages_reverted=0, verified=False, seq=0,
    )  # fmt: skip
