"""Measures the duration of ticks, which are the calls of a hosted module's `tick` function.

Speed is judged over many ticks, because a single slow one may be caused by the garbage collector or the machine.
"""

from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from typing import Final

JUDGED_TICKS_MIN: Final = 10
"""Fewer ticks than this are too few to judge."""
RECORDED_TICKS_MAX: Final = 64
BUSY_FRACTION: Final = 0.8
"""If ticks take at least this fraction of the interval between them, they count as running back to back."""
BUDGET_S_MIN: Final = 0.005
"""The smallest budget, which is the time that a thread may have to wait for the GIL."""


class TickTimings:
    """Records the start and end times of the most recent ticks of one version."""

    def __init__(self) -> None:
        self.ticks = 0
        self._spans = deque[tuple[float, float]](maxlen=RECORDED_TICKS_MAX)

    def add(self, start_s: float, end_s: float) -> None:
        self.ticks += 1
        self._spans.append((start_s, end_s))

    @property
    def tick_s(self) -> float | None:
        """The typical duration of a tick, or None if there have been too few ticks."""
        durations_s = [end_s - start_s for start_s, end_s in self._spans]
        return _trimmed_mean(durations_s, len(durations_s)) if len(durations_s) >= JUDGED_TICKS_MIN else None

    @property
    def longest_s(self) -> float:
        return max((end_s - start_s for start_s, end_s in self._spans), default=0.0)

    def budget_s(self) -> float | None:
        """Returns how long a tick may take without slowing the game loop, or None if there have been too few ticks."""
        tick_s = self.tick_s
        if tick_s is None:
            return None
        starts_s = [start_s for start_s, _ in self._spans]
        interval_s = _trimmed_mean([later - earlier for earlier, later in pairwise(starts_s)], len(starts_s) - 1)
        has_pauses = tick_s < BUSY_FRACTION * interval_s
        return max(interval_s if has_pauses else 2 * tick_s, BUDGET_S_MIN)

    def duration_if_too_slow(self, budget_s: float | None, probation_ticks: int) -> float | None:
        """Returns the typical duration of a tick if the budget can no longer be met, and otherwise None."""
        if budget_s is None or probation_ticks < JUDGED_TICKS_MIN:
            return None
        durations_s = [end_s - start_s for start_s, end_s in self._spans]
        final_count = max(len(durations_s), min(probation_ticks, RECORDED_TICKS_MAX))
        best_case_s = _trimmed_mean(durations_s, final_count)  # assumes that the remaining ticks take no time
        if best_case_s <= budget_s:
            return None
        return _trimmed_mean(durations_s, len(durations_s))


def _trimmed_mean(values: Iterable[float], count: int) -> float:
    """Returns the mean of `count` values without the slowest tenth. Missing values count as 0."""
    trimmed_count = max(1, count // 10)
    if count <= trimmed_count:
        return 0.0
    ascending = sorted(values)
    fastest = ascending[: max(0, len(ascending) - trimmed_count)]
    return sum(fastest) / (count - trimmed_count)
