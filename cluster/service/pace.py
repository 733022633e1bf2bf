"""Limits how much event loop time and memory concurrent requests can use.

A *tick* is one iteration of the event loop. Without limits, a single tick would decode everything that thousands of
connections have sent, and delay the Raft heartbeats. The followers would then replace the overloaded leader, which
would not help.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.service.admission import current_admission
from lastgood_server.cluster.service.replies import call_isolated

TICK_S: Final = 0.005  # time for new requests in each tick of the loop; one request or message may exceed it


class LoopBudget:
    """Admits requests for as long as the current tick has time left. Each listener has its own. Event loop only."""

    def __init__(
        self,
        *,
        tick_s: float = TICK_S,
        clock_s: Callable[[], float] = time.perf_counter,
        cpu_time_s: Callable[[], float] | None = None,
    ) -> None:
        """If the CPU clock `cpu_time_s` is given, the second half of each tick is measured with it.

        On a busy machine, the tick could otherwise expire before any work is done. Reading the CPU clock takes longer
        than a typical request, so the first half avoids it.
        """
        self._tick_s = tick_s if cpu_time_s is None else tick_s / 2
        self._clock_s = clock_s
        self._cpu_time_s = cpu_time_s
        self._loop = asyncio.get_running_loop()
        self._is_tick_started = False
        self._deadline_s = 0.0  # the earliest time at which the tick can expire
        self._cpu_deadline_s: float | None = None
        self._turn = asyncio.Lock()  # held by the next task in `take_turn`

    def is_exhausted(self) -> bool:
        """Returns whether the current tick has no time left, in which case the caller retries in the next one."""
        now_s = self._clock_s()
        if not self._is_tick_started:
            self._is_tick_started = True
            self._deadline_s = now_s + self._tick_s
            self._cpu_deadline_s = None
            self._loop.call_soon(self._end_tick)
        if now_s < self._deadline_s:
            return False
        if self._cpu_time_s is None:
            return True
        cpu_time_s = self._cpu_time_s()
        if self._cpu_deadline_s is None:
            self._cpu_deadline_s = cpu_time_s + self._tick_s
        self._deadline_s = now_s + self._cpu_deadline_s - cpu_time_s
        return cpu_time_s >= self._cpu_deadline_s

    def _end_tick(self) -> None:
        self._is_tick_started = False

    async def wait(self) -> float:
        """Waits, in order of arrival, for a tick that has time left. Returns the waiting time in seconds."""
        if not self.is_exhausted():
            return 0.0
        started_s = self._loop.time()
        await asyncio.sleep(0)
        while self.is_exhausted():
            await asyncio.sleep(0)
        return self._loop.time() - started_s

    async def take_turn(self) -> bool:
        """Like `wait`, for each iteration of a long loop. Returns whether it has yielded to the event loop.

        Loops that share the budget take turns. With `wait`, the oldest one would use up every tick until it ends.
        """
        if not self._turn.locked() and not self.is_exhausted():
            return False
        async with self._turn:
            await asyncio.sleep(0)
            await self.wait()
        return True


class Outbox:
    """Collects the connections that have responses to send, so that they all send together.

    They normally send in the next tick. After `defer`, they send only when the caller flushes the outbox.
    """

    def __init__(self) -> None:
        self._pending_sends: list[Callable[[], None]] = []
        self._deferred = False

    def defer(self) -> None:
        """Delays sending, because more responses will follow in this tick. The caller must flush after the last one."""
        self._deferred = True

    def add(self, send: Callable[[], None]) -> None:
        if not self._pending_sends and not self._deferred:
            asyncio.get_running_loop().call_soon(self.flush_sends)
        self._pending_sends.append(send)

    def flush_sends(self) -> None:
        sends = self._pending_sends
        self._pending_sends = []
        self._deferred = False
        for send in sends:
            call_isolated(send)


class ByteBudget:
    """Limits the total number of bytes that concurrent requests reserve. It never waits."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.reserved_bytes = 0

    def try_reserve(self, nbytes: int) -> bool:
        """Reserves `nbytes`. Returns False, and reserves nothing, if that would exceed the limit."""
        if self.reserved_bytes + nbytes > self.bytes_max:
            return False
        self.reserved_bytes += nbytes
        return True

    def release_bytes(self, nbytes: int) -> None:
        self.reserved_bytes -= nbytes


class ConcurrencyLimit:
    """A context manager that limits concurrent requests. At the limit, it raises ProblemError (rate_limited)."""

    def __init__(self, limit: int, error_suffix: str) -> None:
        """The error message consists of the number of running requests, followed by `error_suffix`."""
        self.active_count = 0
        self._limit = limit
        self._error_suffix = error_suffix

    def __enter__(self) -> None:
        if self.active_count >= self._limit:
            raise ProblemError("rate_limited", f"{self.active_count} {self._error_suffix}")
        self.active_count += 1

    def __exit__(self, *exc_info: object) -> None:
        self.active_count -= 1


@asynccontextmanager
async def hold_slot(slots: asyncio.Semaphore, wait_s_max: float | None, users: str) -> AsyncIterator[None]:
    """Holds a slot during the block. Raises ProblemError if `users`, the other holders, free none in time."""
    try:
        async with asyncio.timeout(wait_s_max):
            await slots.acquire()
    except TimeoutError:
        detail = f"this node was busy with other {users} for {wait_s_max:g} s; retry later"
        raise ProblemError("rate_limited", detail) from None
    try:
        yield
    finally:
        slots.release()


class ListingQueue:
    """Bounds the listings of a node. Each running listing holds a page in memory and takes time from every tick."""

    def __init__(self, accepted_max: int = 128, running_max: int = 16) -> None:
        self._accepted = ConcurrencyLimit(accepted_max, "listings are in progress, which is this node's limit")
        self._running = asyncio.Semaphore(running_max)

    @asynccontextmanager
    async def running_slot(self) -> AsyncIterator[None]:
        """Waits until a listing may run. Raises ProblemError if the queue is full."""
        with self._accepted:
            current_admission().admit_everywhere()
            async with self._running:
                yield
