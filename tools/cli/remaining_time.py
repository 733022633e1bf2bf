"""Estimates how long the current phase of a long command will take."""

from collections.abc import Callable
from typing import Final

from lastgood_server.tools.cli.output import duration_text

OBSERVED_S_MIN: Final = 1.0


class RemainingTime:
    """Extrapolates the average rate since the first report of a phase."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._phase: object = None
        self._started_s = 0.0
        self._first_done = 0
        self._last_done = 0

    def update(self, phase: object, done: int, total: int) -> str:
        """Records a report. Returns a suffix such as `, about 3 min left`, or nothing while the rate is unknown."""
        now_s = self._clock_s()
        if (phase, total) != self._phase or done < self._last_done:  # a search restarts on a new leader
            self._phase = phase, total
            self._started_s = now_s
            self._first_done = done
        self._last_done = done
        elapsed_s = now_s - self._started_s
        if elapsed_s < OBSERVED_S_MIN or not self._first_done < done < total:
            return ""
        remaining_s = (total - done) * elapsed_s / (done - self._first_done)
        return f", about {duration_text(max(1, remaining_s))} left"
