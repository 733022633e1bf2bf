"""Measures the rate at which new history fills the archive, and estimates the retention that results from it."""

from collections import deque
from typing import Final

from lastgood_server.node.archive.retention_tiers import MINUTE_MS

WINDOW_MS: Final = 32 * MINUTE_MS  # the rate is averaged over this time
SPAN_MS_MIN: Final = 20_000  # a shorter measurement yields no rate


class GrowthRate:
    """The average growth of a counter of bytes.

    The archive grows in steps, one for each period. The counter should therefore be observed when a period has ended.
    """

    def __init__(self) -> None:
        self._observations: deque[tuple[int, int]] = deque()  # (time, total bytes), oldest first

    def observe(self, now_ms: int, total_bytes: int) -> None:
        observations = self._observations
        if observations and now_ms < observations[-1][0]:  # the clock was set back
            observations.clear()
        observations.append((now_ms, total_bytes))
        while len(observations) > 1 and observations[1][0] <= now_ms - WINDOW_MS:
            observations.popleft()

    def fill_time_ms(self, nbytes: int, ms_max: int) -> int | None:
        """Returns how long it takes to add `nbytes`, but at most `ms_max`. Returns None if the rate is unknown."""
        if not self._observations:
            return None
        first_ms, first_bytes = self._observations[0]
        last_ms, last_bytes = self._observations[-1]
        if last_ms - first_ms < SPAN_MS_MIN:
            return None
        if last_bytes <= first_bytes:
            return ms_max
        return min(ms_max, nbytes * (last_ms - first_ms) // (last_bytes - first_bytes))
