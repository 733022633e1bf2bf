"""Virtual time: one heap of events for the whole cluster, and each node's own view of it."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

LOOK_S: Final = 0.00001  # cost of reading a clock; without it, code that spins until a deadline would never end
LOOKS_MAX: Final = 200_000  # looks within one event after which the node is called hung


class StoppedClock(Exception):
    """A node looked at its clock so often within one event that it will never stop."""


class Timeline:
    """All that will happen, in order of time, then of scheduling. The same seed gives the same order."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        self.leapt_ms = 0  # by which all wall clocks were set forward
        self.running = "-"  # whose code runs now, for the trace
        self._heap: list[tuple[float, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._count = 0
        self._stop_s = 0.0  # of the present `run_until`

    def after(self, delay_s: float, act: Callable[..., Any], *args: Any) -> None:
        """Calls `act(*args)` in `delay_s` of virtual time; equal times keep the order in which they were asked for."""
        self._count = count = self._count + 1
        heappush(self._heap, (self.now + delay_s, count, act, args))

    def leap(self, delay_s: float) -> bool:
        """Time goes on by `delay_s` at once, if nothing else would happen meanwhile. For an act that would end with
        `after(delay_s, ...)` and can as well go on itself: the run is the same, for less."""
        then_s, heap = self.now + delay_s, self._heap
        if then_s > self._stop_s or (heap and heap[0][0] <= then_s):
            return False
        self.now = then_s
        self.events += 1
        return True

    def clear(self) -> None:
        """Forgets what would have happened."""
        self._heap.clear()

    def run_until(self, stop_s: float) -> None:
        heap, self._stop_s = self._heap, stop_s
        while heap and heap[0][0] <= stop_s:
            self.now, _, act, args = heappop(heap)
            self.events += 1
            act(*args)
        self.now = stop_s


class NodeClock:
    """One node's monotonic clock: it has its own origin and runs a little fast or slow, but never backwards."""

    def __init__(self, timeline: Timeline, *, origin_s: float, rate: float, is_set: bool = False) -> None:
        """`is_set`: its wall clock is right."""
        self._timeline = timeline
        self._origin_s = origin_s
        self._wall_origin_s = 0.0 if is_set else origin_s * 3600
        self.rate = rate
        self._event = -1
        self._looks = 0
        self._last_s = 0.0

    def monotonic(self) -> float:
        """Seconds since some origin of this node's own."""
        timeline = self._timeline
        if self._event != timeline.events:
            self._event = timeline.events
            self._looks = looks = 1
        else:
            self._looks = looks = self._looks + 1
            if looks > LOOKS_MAX:
                raise StoppedClock(f"{looks} looks at the clock within one event")
        now_s = self._origin_s + self.rate * timeline.now + looks * LOOK_S
        if now_s > self._last_s:
            self._last_s = now_s
        return self._last_s

    def wall_ms(self) -> int:
        """For display and downtime; an hour off on some nodes."""
        return int((self._wall_origin_s + self._timeline.now) * 1000) + self._timeline.leapt_ms + 1_700_000_000_000
