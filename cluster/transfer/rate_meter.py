"""Measures the rate at which a byte count grows, over a sliding window."""

from collections import deque
from collections.abc import Callable
from typing import Final

WINDOW_S: Final = 2.0  # the length of the sliding window
SHORTEST_WINDOW_S: Final = 0.5  # A lower bound on the measured time prevents spikes just after the start.
SAMPLE_INTERVAL_S: Final = 0.05


class RateMeter:
    """Measures bytes per second over the last two seconds. It is not thread-safe."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._samples: deque[tuple[float, int]] = deque()  # (time, total bytes); the first may precede the window

    def restart(self, total_bytes: int) -> None:
        """Restarts the measurement from a total that does not count towards the rate."""
        self._samples.clear()
        self.record_total(total_bytes)

    def record_total(self, total_bytes: int) -> None:
        """Records the current total. At most 20 samples per second are kept."""
        now = self._now()
        if self._samples:
            last_time, _ = self._samples[-1]
            if now - last_time < SAMPLE_INTERVAL_S:
                self._samples[-1] = last_time, total_bytes
                return
        self._samples.append((now, total_bytes))

    def rate(self, total_bytes: int) -> int:
        """Returns the current rate, for which the total at the start of the window is interpolated.

        After a pause, the rate therefore rises gradually from 0 instead of spiking.
        """
        now = self._now()
        samples = self._samples
        window_start = now - WINDOW_S
        while len(samples) > 1:
            second_time, _ = samples[1]
            if second_time > window_start:
                break
            samples.popleft()
        if not samples:
            return 0
        first_time, start_bytes = samples[0]
        if first_time < window_start and len(samples) > 1:
            second_time, second_bytes = samples[1]
            start_bytes += int((second_bytes - start_bytes) * (window_start - first_time) / (second_time - first_time))
        return int((total_bytes - start_bytes) / min(WINDOW_S, max(now - first_time, SHORTEST_WINDOW_S)))
