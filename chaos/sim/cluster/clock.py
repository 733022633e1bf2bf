"""Virtual time: one event queue for the whole cluster, and a clock with its own offset and drift for each node."""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

CLOCK_READ_S: Final = 0.00001  # cost of reading a clock; without it, code that spins until a deadline would never end
READS_PER_EVENT_MAX: Final = 200_000  # A node that reads its clock more often is considered hung.
START_UNIX_MS: Final = 1_700_000_000_000  # the true wall time at the start of every run
NO_NODE: Final = "-"


class BusyLoopDetected(Exception):
    """A node has read its clock so often within one event that it must be in an endless loop."""


class Timeline:
    """Runs scheduled events in order of time. Events with equal times run in the order in which they were scheduled."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0  # the number of events that have run
        self.wall_offset_ms = 0  # how far all wall clocks have been set forward
        self.running = NO_NODE  # the name of the node whose code is running
        # Each event is (due time, sequence number, callback, arguments).
        self._heap: list[tuple[float, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._last_seq = 0
        self._stop_s = 0.0  # the end time of the current `run_until`

    def after(self, delay_s: float, callback: Callable[..., Any], *args: Any) -> None:
        """Schedules `callback(*args)` to run after `delay_s` of virtual time."""
        self._last_seq = seq = self._last_seq + 1
        heappush(self._heap, (self.now + delay_s, seq, callback, args))

    def leap(self, delay_s: float) -> bool:
        """Advances the time immediately if no other event is due within `delay_s`, and returns whether it did.

        A callback can then continue instead of rescheduling itself, which gives the same run at a lower cost.
        """
        target_s = self.now + delay_s
        is_event_due = self._heap and self._heap[0][0] <= target_s
        if target_s > self._stop_s or is_event_due:
            return False
        self.now = target_s
        self.events += 1
        return True

    def clear(self) -> None:
        """Discards all scheduled events."""
        self._heap.clear()

    def run_until(self, stop_s: float) -> None:
        heap = self._heap
        self._stop_s = stop_s
        while heap and heap[0][0] <= stop_s:
            self.now, _, callback, args = heappop(heap)
            self.events += 1
            callback(*args)
        self.now = stop_s


class NodeClock:
    """One node's monotonic clock: it has its own origin and runs a little fast or slow, but never backwards."""

    def __init__(self, timeline: Timeline, *, origin_s: float, rate: float, is_set: bool = False) -> None:
        """If `is_set`, the wall clock is correct. Otherwise, it is off by an hour for each second of `origin_s`."""
        self._timeline = timeline
        self._origin_s = origin_s
        self._wall_origin_s = 0.0 if is_set else origin_s * 3600
        self.rate = rate
        self._last_event = -1
        self._reads_in_event = 0
        self._last_s = 0.0

    def monotonic(self) -> float:
        """Returns the seconds since this clock's arbitrary origin."""
        timeline = self._timeline
        if self._last_event != timeline.events:
            self._last_event = timeline.events
            self._reads_in_event = read_count = 1
        else:
            self._reads_in_event = read_count = self._reads_in_event + 1
            if read_count > READS_PER_EVENT_MAX:
                raise BusyLoopDetected(f"the clock was read {read_count} times within one event")
        now_s = self._origin_s + self.rate * timeline.now + read_count * CLOCK_READ_S
        if now_s > self._last_s:
            self._last_s = now_s
        return self._last_s

    def wall_ms(self) -> int:
        """Returns the node's Unix time, which may differ widely from that of other nodes."""
        return int((self._wall_origin_s + self._timeline.now) * 1000) + self._timeline.wall_offset_ms + START_UNIX_MS
