"""Limits the share of the event loop and of memory that many requests take at once.

Without limits, one tick of the loop would decode all that thousands of connections have sent, and heartbeats would come
too late. Then the followers would replace an overloaded leader, which does not help.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from lastgood_server.cluster.answer import ProblemError

TICK_S: Final = 0.005  # time for new requests in each tick of the loop; one request or message may exceed it


class LoopBudget:
    """Admits requests while the present tick of the loop has time for them. One for each listener; loop thread only."""

    def __init__(
        self,
        *,
        tick_s: float = TICK_S,
        clock_s: Callable[[], float] = time.perf_counter,
        processor_s: Callable[[], float] | None = None,
    ) -> None:
        """`processor_s` measures the second half of a tick in processor time; on a busy machine, the tick could
        otherwise be over before it has begun. Reading that clock takes longer than a typical request, so short ticks
        don't use it."""
        self._tick_s = tick_s if processor_s is None else tick_s / 2
        self._clock_s = clock_s
        self._processor_s = processor_s
        self._loop = asyncio.get_running_loop()
        self._open = False
        self._until_s = 0.0  # the tick is not over before this
        self._processor_until_s: float | None = None

    def spent(self) -> bool:
        """True if this tick has no time left. The caller tries again in the next one."""
        now_s = self._clock_s()
        if not self._open:
            self._open = True
            self._until_s = now_s + self._tick_s
            self._processor_until_s = None
            self._loop.call_soon(self._end)
        if now_s < self._until_s:
            return False
        if self._processor_s is None:
            return True
        used_s = self._processor_s()
        if self._processor_until_s is None:
            self._processor_until_s = used_s + self._tick_s
        self._until_s = now_s + self._processor_until_s - used_s
        return used_s >= self._processor_until_s

    def _end(self) -> None:
        self._open = False

    async def wait(self) -> float:
        """Waits until a tick has time, first come first served. Returns the seconds that it took."""
        if not self.spent():
            return 0.0
        started_s = self._loop.time()
        await asyncio.sleep(0)
        while self.spent():
            await asyncio.sleep(0)
        return self._loop.time() - started_s


class Outbox:
    """Connections with answers to send. All send in the loop's next tick; or, after `defer`, as soon as `empty` is
    called."""

    def __init__(self) -> None:
        self._waiting: list[Callable[[], None]] = []
        self._deferred = False

    def defer(self) -> None:
        """Delays sending, because more answers will come in this tick. The caller calls `empty` after the last one."""
        self._deferred = True

    def add(self, send: Callable[[], None]) -> None:
        if not self._waiting and not self._deferred:
            asyncio.get_running_loop().call_soon(self.empty)
        self._waiting.append(send)

    def empty(self) -> None:
        waiting, self._waiting, self._deferred = self._waiting, [], False
        for send in waiting:
            send()


class ByteBudget:
    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.held = 0

    def take(self, count: int) -> bool:
        """Takes `count` bytes of the budget. Returns False, and takes nothing, if that is too much."""
        if self.held + count > self.bytes_max:
            return False
        self.held += count
        return True

    def give_back(self, count: int) -> None:
        self.held -= count


class Places:
    """Limits how many requests run at once: `with places:` raises ProblemError rate_limited if there are too many."""

    def __init__(self, most: int, taken_by: str) -> None:
        """`taken_by`: rest of the error message, after the number."""
        self.taken = 0
        self._most, self._taken_by = most, taken_by

    def __enter__(self) -> None:
        if self.taken >= self._most:
            raise ProblemError("rate_limited", f"{self.taken} {self._taken_by}")
        self.taken += 1

    def __exit__(self, *raised: object) -> None:
        self.taken -= 1


class ListingQueue:
    """Bounds the listings of a node. Each running listing holds a page in memory and takes time from every tick."""

    def __init__(self, accepted_max: int = 128, running_max: int = 16) -> None:
        self._accepted = Places(accepted_max, "listings are in progress, which is this node's limit")
        self._running = asyncio.Semaphore(running_max)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Waits until a listing may run. Raises ProblemError if the queue is full."""
        with self._accepted:
            async with self._running:
                yield
