"""Distributes long polls over connections, so that they never use up the capacity that other calls need.

A connection carries a limited number of calls, and a poll counts until its node responds, even if it was cancelled. The
first few polls share the client's main stream, because a node also limits its connections. The others use *overflow
streams*, which carry nothing else and hold no guard or write lease.

The protocol cannot cancel a request, but a node ends the polls of a connection that closes. An overflow stream
therefore replaces its connection once many of its polls have been cancelled.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol

from lastgood.api.operation import STREAM_OPEN_MAX
from lastgood.connection.calls import PendingCalls

MAIN_SHARE: Final = 1 / 8  # the part of the main stream's capacity that polls may use
OVERFLOW_SHARE: Final = 7 / 8  # the rest is for the stream's own requests, such as the lookup of the leader
CANCELLED_POLLS_MAX: Final = 128  # on one overflow stream, whose other polls must be sent again to end them
CLEANUP_DELAY_S: Final = 0.5

StartCall = Callable[[Any], asyncio.Future[Any]]


class _Stream(Protocol):
    """The part of `Stream` that this module uses."""

    _calls: PendingCalls

    def disconnect(self) -> None: ...
    def move_to(self, url: str) -> None: ...
    async def close(self) -> None: ...


class LongPollRouter:
    """Selects the stream for each long poll of one client, and owns the overflow streams."""

    def __init__(self, main_stream: _Stream, new_stream: Callable[[], _Stream], *, timeout_s: float) -> None:
        """`timeout_s` is the time after which a node has certainly ended a poll."""
        self._loop = asyncio.get_running_loop()
        self._main_stream = main_stream
        self._new_stream = new_stream
        self._timeout_s = timeout_s
        self._calls_max = min(main_stream._calls.limits.open_max, STREAM_OPEN_MAX)
        self._main_poll_count = 0
        self._overflow_streams: list[_Stream] = []
        self._cleanup_timer: asyncio.TimerHandle | None = None

    def start(self, start_call: StartCall) -> asyncio.Future[Any]:
        """Calls `start_call` with a stream that has capacity for another poll, and returns its result."""
        if self._main_poll_count + 1 <= self._calls_max * MAIN_SHARE:
            response = start_call(self._main_stream)
            self._main_poll_count += 1
            response.add_done_callback(self._on_main_poll_done)
        else:
            response = start_call(self._overflow_stream_with_capacity())
            response.add_done_callback(self._on_overflow_poll_done)
        return response

    def follow(self, url: str) -> None:
        """Moves all polls to the main stream's new endpoint. A poll alone cannot tell that its node is cut off."""
        for stream in self._overflow_streams:
            stream.move_to(url)

    async def close(self) -> None:
        await asyncio.gather(*(stream.close() for stream in self._overflow_streams))

    def _on_main_poll_done(self, response: asyncio.Future[Any]) -> None:
        if response.cancelled():
            self._loop.call_later(self._timeout_s, self._release_main_poll)
        else:
            self._release_main_poll()

    def _release_main_poll(self) -> None:
        self._main_poll_count -= 1

    def _overflow_stream_with_capacity(self) -> _Stream:
        for stream in self._overflow_streams:
            if stream._calls.pending_count < self._calls_max * OVERFLOW_SHARE:
                return stream
        self._overflow_streams.append(self._new_stream())
        return self._overflow_streams[-1]

    def _on_overflow_poll_done(self, response: asyncio.Future[Any]) -> None:
        # The delay limits the rate of new connections, and gives a watch the time to start its next poll.
        if self._cleanup_timer is None:
            self._cleanup_timer = self._loop.call_later(CLEANUP_DELAY_S, self._clean_up)

    def _clean_up(self) -> None:
        """Closes the connections that are no longer needed, and those with many cancelled polls."""
        self._cleanup_timer = None
        for stream in self._overflow_streams:
            if not stream._calls.has_awaited_call() or stream._calls.count_cancelled() >= CANCELLED_POLLS_MAX:
                stream.disconnect()
