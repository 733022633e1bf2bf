"""Decides how many spaces a repair handles at a time.

A few spaces keep a nearby cluster busy, and more would only take CPU time from the service. A distant client needs
more, because most of its spaces are waiting for the network. Their number is estimated from the number of spaces that
were completed during the last few round trips. It therefore stays small if the nodes, the link or the script are slow,
and a space waits in their queues for at most about 18 round trips longer.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from math import inf
from typing import Final

SPACES_MIN: Final = 8
SPACES_MAX: Final = 64
RECENT_ROUND_TRIPS: Final = 6  # about as many as one space needs in a phase
SPACES_PER_COMPLETION: Final = 3  # above 1, so that the limit grows quickly while distance is the only obstacle
SMALL_SPACE_BYTES_MAX: Final = 256 << 10


class Concurrency:
    """Admits spaces in the order of their arrival. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._round_trip_s = inf
        self._completion_times_s = deque[float](maxlen=SPACES_MAX)
        self._active_count = 0
        self._admission_lock = asyncio.Lock()
        self._completed = asyncio.Event()
        self._large_spaces = asyncio.Semaphore(SPACES_MIN)

    def record_round_trip(self, duration_s: float) -> None:
        """Records the duration of a cheap request. The shortest one has spent the least time in queues."""
        self._round_trip_s = min(self._round_trip_s, duration_s)

    @property
    def limit(self) -> int:
        if self._round_trip_s == inf:
            return SPACES_MIN
        since_s = self._clock() - RECENT_ROUND_TRIPS * self._round_trip_s
        recent_count = sum(completed_s > since_s for completed_s in self._completion_times_s)
        return min(SPACES_MAX, SPACES_MIN + SPACES_PER_COMPLETION * recent_count)

    @asynccontextmanager
    async def admit(self) -> AsyncIterator[None]:
        async with self._admission_lock:
            while self._active_count >= self.limit:
                self._completed.clear()
                await self._completed.wait()
            self._active_count += 1
        try:
            yield
        finally:
            self._active_count -= 1
            self._completion_times_s.append(self._clock())
            self._completed.set()

    def memory_for(self, size_bytes: int) -> AbstractAsyncContextManager[None]:
        """Limits the number of large states in memory, even if small ones have just raised the limit."""
        return self._large_spaces if size_bytes > SMALL_SPACE_BYTES_MAX else nullcontext()
