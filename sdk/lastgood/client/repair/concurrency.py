"""Decides how many spaces a repair handles at a time.

A few spaces keep a nearby cluster busy, and more would only take CPU time from the service. A distant client needs
more, because most of its spaces are waiting for the network. Their number is estimated from the number of spaces that
were completed during the last few round trips. It therefore stays small if the nodes, the link or the script are slow,
and a space waits in their queues for at most about 18 round trips longer.

Quick spaces say nothing about the ones that follow them, which could fill a thin link until requests time out. Only the
SPACES_MIN oldest spaces therefore transfer any amount. The others proceed while the total in flight is small,
or while the link has just carried a comparable amount in the same direction.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import islice
from math import inf
from typing import Final, Literal

Direction = Literal["download", "upload"]

SPACES_MIN: Final = 8
SPACES_MAX: Final = 64
RECENT_ROUND_TRIPS: Final = 6  # about as many as one space needs in a phase
SPACES_PER_COMPLETION: Final = 3  # above 1, so that the limit grows quickly while distance is the only obstacle
BUDGET_BYTES_MIN: Final = 256 << 10  # takes 8 s at 256 kbit/s
BUDGET_BYTES_MAX: Final = 16 << 20
BUDGET_PER_RECENT_BYTE: Final = 2  # the link then needs at most 12 round trips for the whole budget


class Concurrency:
    """Admits spaces in the order of their arrival. `clock` returns seconds.

    `history_reads` must be held to read history of unknown size, such as steps or a list of snapshots.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._round_trip_s = inf
        self._completion_times_s = deque[float](maxlen=SPACES_MAX)
        self._transfers = deque[tuple[Direction, int, float]](maxlen=4 * SPACES_MAX)
        self._reserved_bytes: dict[str, Counter[Direction]] = {}  # by the name of each active space, oldest first
        self._admission_lock = asyncio.Lock()
        self._completed = asyncio.Event()
        self.history_reads = asyncio.Semaphore(SPACES_MIN)

    def record_round_trip(self, duration_s: float) -> None:
        """Records the duration of a cheap request. The shortest one has spent the least time in queues."""
        self._round_trip_s = min(self._round_trip_s, duration_s)

    def record_transfer(self, direction: Direction, size_bytes: int, started_at_s: float) -> None:
        """Records a completed transfer. Only its start counts, because many slow transfers can end at the same time."""
        self._transfers.append((direction, size_bytes, started_at_s))

    def _budget_bytes(self, direction: Direction) -> int:
        since_s = self.clock() - RECENT_ROUND_TRIPS * self._round_trip_s
        recent_bytes = sum(size for way, size, start_s in self._transfers if way == direction and start_s > since_s)
        return min(BUDGET_BYTES_MAX, max(BUDGET_BYTES_MIN, BUDGET_PER_RECENT_BYTE * recent_bytes))

    @property
    def limit(self) -> int:
        if self._round_trip_s == inf:
            return SPACES_MIN
        since_s = self.clock() - RECENT_ROUND_TRIPS * self._round_trip_s
        recent_count = sum(completed_s > since_s for completed_s in self._completion_times_s)
        return min(SPACES_MAX, SPACES_MIN + SPACES_PER_COMPLETION * recent_count)

    @asynccontextmanager
    async def admit(self, name: str) -> AsyncIterator[None]:
        async with self._admission_lock:
            while len(self._reserved_bytes) >= self.limit:
                self._completed.clear()
                await self._completed.wait()
            self._reserved_bytes[name] = Counter()
        try:
            yield
        finally:
            del self._reserved_bytes[name]
            self._completion_times_s.append(self.clock())
            self._completed.set()

    async def reserve(self, name: str, size_bytes: int, direction: Direction = "download") -> None:
        """Waits until an admitted space may transfer this much in one request. This also limits the states in memory.

        The caller must hold no lock, because it may have to wait for older spaces to complete.
        """
        while name not in islice(self._reserved_bytes, SPACES_MIN):
            added_bytes = size_bytes - self._reserved_bytes[name][direction]
            total_bytes = sum(reserved[direction] for reserved in self._reserved_bytes.values())
            if added_bytes <= 0 or total_bytes + added_bytes <= self._budget_bytes(direction):
                break
            self._completed.clear()
            await self._completed.wait()
        self._reserved_bytes[name][direction] = max(self._reserved_bytes[name][direction], size_bytes)
