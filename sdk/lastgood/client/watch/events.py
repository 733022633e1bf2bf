"""Reads the cluster's server-sent events, and resumes without gaps after a connection fails."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import aiohttp
import msgspec

from lastgood.api.answers import Event, event_of
from lastgood.api.events import NO_LEADER_COMMENT, POSITION_COMMENT
from lastgood.client.watch.outages import OutageLog
from lastgood.connection.endpoints import Endpoints, describe_connection_error
from lastgood.connection.http_client import HttpResponse, describe_proxy_failure, error_from_response
from lastgood.connection.liveness import is_alive
from lastgood.connection.lookups import is_lookup_pending
from lastgood.connection.stream import Timing
from lastgood.connection.trust import TrustStore
from lastgood.errors import Unavailable

_HEADER_TIMEOUT_S: Final = 3.0  # a node sends the response headers immediately, even if it has no events
# A silent stream is abandoned after this time even if probes succeed, since a load balancer may route them elsewhere.
_SILENCE_S_MAX: Final = 10.0  # nodes send a resume position at least every 5 s


class SseParser:
    """Parses the lines of an event stream into the data of each event. Skips comments and other fields."""

    def __init__(self) -> None:
        self._data: list[str] = []

    def feed(self, line: str) -> str | None:
        """Consumes one line without its line ending. Returns an event if the line completes one."""
        if line == "":
            if not self._data:
                return None
            event = "\n".join(self._data)
            self._data = []
            return event
        name, _, value = line.partition(":")
        value = value.removeprefix(" ")
        if name == "data":
            self._data.append(value)
        return None


async def follow_events(
    http: aiohttp.ClientSession,
    endpoints: Endpoints,
    timing: Timing,
    trust: TrustStore,
    *,
    space: str | None,
    types: Sequence[str] | None,
    after: int | None,
) -> AsyncGenerator[Event]:
    """Yields events indefinitely, and resumes on the next node after a failure. See `Store.events`."""
    loop = asyncio.get_running_loop()
    failure_count = 0
    tried_count = 0  # failures since an endpoint was last skipped because its lookup was still running
    failing_since = 0.0
    header_timeout_s = min(_HEADER_TIMEOUT_S, timing.stall_s)
    outages = OutageLog("the reader of events", timing)
    while True:
        url = endpoints.current
        response = None
        was_node_tried = True
        probe = partial(is_alive, http, url, trust, min(_HEADER_TIMEOUT_S, timing.stall_s / 2))
        try:
            params = _query_params(space, types, after)
            async with await _open_event_stream(http, url, timing, trust, params, header_timeout_s) as response:
                async with asyncio.timeout(timing.stall_s):  # the body of an error may never arrive
                    await _check_status(url, response)
                failure_count = 0
                header_timeout_s = min(_HEADER_TIMEOUT_S, timing.stall_s)
                parser = SseParser()
                lines = _LineReader(response.content, probe, timing.stall_s)
                previous_line = ""
                while (line := await lines.read()) is not None:
                    if line.startswith(POSITION_COMMENT):
                        after = int(line.removeprefix(POSITION_COMMENT))
                        if previous_line == NO_LEADER_COMMENT:
                            outages.on_failure(f"{url} knows no leader; it may be cut off or have been removed")
                        else:
                            outages.on_success()
                    previous_line = line
                    event_json = parser.feed(line)
                    if event_json is None:
                        continue
                    event = event_of(msgspec.json.decode(event_json))
                    if event.seq is not None:
                        after = event.seq
                    yield event
            reason = f"{url}: the stream ended"
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            reason = describe_connection_error(url, error)
            was_node_tried = not is_lookup_pending(error)
            headers_timed_out = type(error) is TimeoutError and response is None
            if headers_timed_out and header_timeout_s < timing.timeout_s and await probe():
                # The node is slow rather than unreachable.
                failure_count = 0
                header_timeout_s *= 3
        if http.closed:
            raise RuntimeError("this client is closed")
        endpoints.advance(url)
        if failure_count == 0:  # the outage counts from now, because an idle cluster's last event may be much older
            failing_since = loop.time()
        failure_count += 1
        tried_count = tried_count + 1 if was_node_tried else 0
        silent_s = loop.time() - failing_since
        if min(failure_count, tried_count) >= len(endpoints) and silent_s >= timing.unreachable_s:
            raise Unavailable(f"no node delivered events for {silent_s:.1f} s (last: {reason})")
        await asyncio.sleep(min(0.5, 0.05 * 2 ** min(failure_count, 4)))


class _LineReader:
    """Reads the lines of an event stream, and probes its node while the stream is silent."""

    def __init__(self, content: aiohttp.StreamReader, probe: Callable[[], Awaitable[bool]], stall_s: float) -> None:
        self._content = content
        self._probe = probe
        self._stall_s = stall_s
        self._lines = deque[bytes]()
        self._partial_line = b""

    async def read(self) -> str | None:
        """Returns the next line, or None at the end of the stream. Raises TimeoutError if the node hangs."""
        silent_s = 0.0
        while not self._lines:
            wait_s = min(self._stall_s, _SILENCE_S_MAX - silent_s)
            try:
                async with asyncio.timeout(wait_s):
                    chunk = await self._content.readany()
            except TimeoutError:
                silent_s += wait_s
                if silent_s < _SILENCE_S_MAX and await self._probe():
                    continue
                if not (chunk := self._content.read_nowait()):
                    raise
            if not chunk:
                return None
            *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
            self._lines += lines
            silent_s = 0.0
        return self._lines.popleft().decode().rstrip("\r")


async def _open_event_stream(
    http: aiohttp.ClientSession,
    url: str,
    timing: Timing,
    trust: TrustStore,
    params: dict[str, str],
    header_timeout_s: float,
) -> aiohttp.ClientResponse:
    """Opens a node's event stream. The headers have a timeout, because a hung node still accepts connections."""
    async with asyncio.timeout(header_timeout_s):
        return await http.get(
            f"{url}/v1/events",
            params=params,
            headers={"Accept": "text/event-stream"},
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=timing.connect_s),
            allow_redirects=False,
            ssl=trust.current_ssl(),
        )


async def _check_status(url: str, response: aiohttp.ClientResponse) -> None:
    """Raises ClientError for a failure that is worth retrying on another node, and LastgoodError for any other."""
    if response.status == 200 and response.content_type == "text/event-stream":
        return
    failure = HttpResponse(response.status, response.headers, await response.read())
    if failure.is_proxy_failure:
        raise aiohttp.ClientError(describe_proxy_failure(failure.status))
    if failure.is_retryable:
        raise aiohttp.ClientError(f"status {failure.status}")
    raise error_from_response(url, failure, changing=False)


def _query_params(space: str | None, types: Sequence[str] | None, after: int | None) -> dict[str, str]:
    params: dict[str, str] = {}
    if space is not None:
        params["space"] = space
    if types:
        params["types"] = ",".join(types)
    if after is not None:
        params["index"] = str(after)
    return params
