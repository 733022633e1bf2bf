"""The rate limit that all incoming transfers of a node share.

It is a token bucket that saves up no credit. A caller waits until `wait_s` is 0 and then spends a whole request, so it
incurs at most one request of debt.
"""

from collections.abc import Callable

from lastgood_server.cluster.threads import REAL_THREADS, Threads


class TokenBucket:
    """Limits throughput to `rate_bytes_per_s`, where 0 means no limit. It is thread-safe.

    `now` returns the seconds of a monotonic clock.
    """

    def __init__(self, rate_bytes_per_s: int, now: Callable[[], float], threads: Threads = REAL_THREADS) -> None:
        self.rate_bytes_per_s = rate_bytes_per_s
        self._now = now
        self._lock = threads.lock()
        self._available_at = now()  # the time at which the debt is repaid

    @property
    def is_limited(self) -> bool:
        return self.rate_bytes_per_s > 0

    def spend(self, nbytes: int) -> None:
        if self.is_limited:
            with self._lock:
                self._available_at = max(self._available_at, self._now()) + nbytes / self.rate_bytes_per_s

    def correct(self, estimated_bytes: int, actual_bytes: int) -> None:
        """Replaces the estimate that was spent on a request with the actual size of its response."""
        if self.is_limited:
            with self._lock:
                self._available_at += (actual_bytes - estimated_bytes) / self.rate_bytes_per_s

    def wait_s(self) -> float:
        """Returns the seconds until the next request may be sent, or 0 if it may be sent now."""
        if not self.is_limited:
            return 0.0
        with self._lock:
            return max(0.0, self._available_at - self._now())
