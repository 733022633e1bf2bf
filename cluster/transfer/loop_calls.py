"""Lets the threads of a snapshot transfer run functions on the event loop, which owns the state machine."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from lastgood_server.cluster.threads import REAL_THREADS, Threads, run_and_wait

CLOSED_CHECK_INTERVAL_S: Final = 0.5


OnLoop = Callable[[Callable[[], Any]], Any]  # runs a function on the event loop, and returns its result


class LoopClosed(Exception):
    """Raised if the event loop is closed because the node is stopping."""


class LoopCalls:
    """Implements `OnLoop` for an asyncio loop: it runs a function there, and waits for the result."""

    def __init__(self, loop: asyncio.AbstractEventLoop, threads: Threads = REAL_THREADS) -> None:
        """Must be called on the loop's own thread."""
        self._loop = loop
        self._threads = threads
        self._loop_thread = threads.here()
        self._closed = threads.event()

    def __call__(self, work: Callable[[], Any]) -> Any:
        """Returns the result of `work`, or raises its exception. Raises LoopClosed if the loop is closed first."""
        if self._threads.here() == self._loop_thread:
            return work()
        return run_and_wait(self._threads, self._post, work, CLOSED_CHECK_INTERVAL_S, self._raise_if_closed)

    def _post(self, work: Callable[[], object]) -> None:
        try:
            self._loop.call_soon_threadsafe(work)
        except RuntimeError as error:
            raise LoopClosed from error

    def _raise_if_closed(self) -> None:
        if self._closed.is_set():
            raise LoopClosed

    def close(self) -> None:
        """Makes waiting threads raise LoopClosed, because the loop is about to stop."""
        self._closed.set()
