"""Sends the server-sent events of `GET /v1/events`. Each `data:` line contains one JSON object."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from aiohttp import web

from lastgood_server.cluster.answer import FallenBehind
from lastgood_server.cluster.api.render import COMMON_HEADERS

EVENTS_TYPE: Final = "text/event-stream"
KEEPALIVE_COMMENT: Final = b": still here\n\n"
STOPPING_COMMENT: Final = b": this node is stopping; reconnect to another node with Last-Event-ID\n\n"
TOO_SLOW_COMMENT: Final = b": too slow: events that were not sent are no longer kept; read the state anew\n\n"


def wants_events(request: web.BaseRequest) -> bool:
    """Returns whether the Accept header requests server-sent events."""
    return any(
        part.split(";")[0].strip().lower() == EVENTS_TYPE
        for value in request.headers.getall("Accept", [])
        for part in value.split(",")
    )


class _EventWriter:
    """Writes the body of an event stream, and tracks how long it has been silent."""

    def __init__(self, response: web.StreamResponse) -> None:
        self._response = response
        self._time = asyncio.get_running_loop().time
        self._last_write_s = self._time()

    @property
    def silent_s(self) -> float:
        return self._time() - self._last_write_s

    async def write(self, piece: bytes) -> None:
        self._last_write_s = self._time()
        await self._response.write(piece)

    async def write_feed(self, feed: AsyncIterator[bytes]) -> None:
        async for events in feed:
            await self.write(events)


async def send_events(
    request: web.BaseRequest,
    feed: AsyncIterator[bytes],
    headers: dict[str, str],
    *,
    comment_s: float,
    stopping: asyncio.Future[None],
) -> web.StreamResponse:
    """Streams events until the feed ends or `stopping` completes, and then closes the feed.

    Sends a keep-alive comment after `comment_s` of silence. Raises ConnectionError if the client disconnects.
    """
    response = web.StreamResponse(
        headers={
            **COMMON_HEADERS,
            **headers,
            "Content-Type": f"{EVENTS_TYPE}; charset=utf-8",
            "X-Accel-Buffering": "no",
        }
    )
    feed_task: asyncio.Task[None] | None = None
    try:
        await response.prepare(request)
        writer = _EventWriter(response)
        await writer.write(KEEPALIVE_COMMENT)
        # A separate task writes the events, to avoid one `asyncio.wait` per event. Each wait scans the callbacks of
        # `stopping`, which many streams share.
        feed_task = asyncio.create_task(writer.write_feed(feed))
        end_conditions: set[asyncio.Future[None]] = {feed_task, stopping}
        while True:
            timeout_s = comment_s - writer.silent_s
            done, _ = await asyncio.wait(end_conditions, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if done:
                break
            if writer.silent_s >= comment_s:
                await writer.write(KEEPALIVE_COMMENT)
        final_comment = STOPPING_COMMENT
        try:
            if feed_task.done():
                feed_task.result()
        except FallenBehind:
            final_comment = TOO_SLOW_COMMENT
        await writer.write(final_comment)
    finally:
        if feed_task is not None:
            feed_task.cancel()
            await asyncio.gather(feed_task, return_exceptions=True)
        close = getattr(feed, "aclose", None)
        if close is not None:
            await close()
    return response
