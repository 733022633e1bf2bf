"""Measures how long the event loop is blocked. A blocked leader sends no heartbeats, which can cause an election."""

from collections.abc import Callable
from math import inf
from typing import Final

from lastgood_server.cluster.telemetry.logs import get_log

STALL_S_MIN: Final = 0.2  # half of the shortest default election timeout
WARNING_INTERVAL_S: Final = 10.0

log = get_log("cluster.node")


class StallMonitor:
    """Derives the lag of the event loop from the times at which a periodic job runs. Times are monotonic seconds.

    The lag is a lower bound of a stall, which may have begun up to one interval before the job was due.
    """

    def __init__(self, observe_lag: Callable[[float], None], now_s: float) -> None:
        self._observe_lag = observe_lag
        self._last_run_s = now_s
        self._warned_s = -inf
        self._unlogged_count = 0
        self._longest_unlogged_s = 0.0

    def record_run(self, interval_s: float, now_s: float) -> None:
        """Records a run that was due `interval_s` after the previous one, and warns of the stalls not yet logged."""
        lag_s = max(0.0, now_s - self._last_run_s - interval_s)
        self._last_run_s = now_s
        self._observe_lag(lag_s)
        if lag_s >= STALL_S_MIN:
            self._unlogged_count += 1
            self._longest_unlogged_s = max(self._longest_unlogged_s, lag_s)
        if self._unlogged_count and now_s - self._warned_s >= WARNING_INTERVAL_S:
            log.warning("loop.stalled", count=self._unlogged_count, longest_ms=round(self._longest_unlogged_s * 1000))
            self._warned_s = now_s
            self._unlogged_count = 0
            self._longest_unlogged_s = 0.0
