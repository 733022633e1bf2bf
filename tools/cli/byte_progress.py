"""Shows the progress of a long data transfer: as a bar on a terminal, or as periodic lines of text or JSON."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TextIO

import click

from lastgood_server.tools.cli.output import Output, Progress, json_text, progress_bar, rate_text, size_text

PROGRESS_LINE_INTERVAL_S: Final = 5.0  # the interval between lines of text
JSON_INTERVAL_S: Final = 1.0
MIN_SAMPLE_INTERVAL_S: Final = 0.2
RATE_SMOOTHING: Final = 0.3  # the weight of the newest sample in the moving average


class RateEstimator:
    """Estimates the transfer rate and the remaining time from progress reports, using a monotonic clock.

    The bytes in the first report do not count towards the rate, because they may have been transferred earlier.
    """

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._last_sample: tuple[float, int] | None = None
        self.rate_bytes_per_s: float | None = None
        self.done_bytes = 0
        self.total_bytes = 0

    def update(self, done_bytes: int, total_bytes: int) -> None:
        """Records a progress report. `done_bytes` is cumulative."""
        self.done_bytes = max(done_bytes, self.done_bytes)
        self.total_bytes = total_bytes
        now_s = self._clock_s()
        if self._last_sample is None:
            self._last_sample = (now_s, done_bytes)
            return
        previous_s, previous_bytes = self._last_sample
        elapsed_s = now_s - previous_s
        if elapsed_s < MIN_SAMPLE_INTERVAL_S:
            return
        sample_rate = (done_bytes - previous_bytes) / elapsed_s
        if self.rate_bytes_per_s is None:
            self.rate_bytes_per_s = sample_rate
        else:
            self.rate_bytes_per_s = RATE_SMOOTHING * sample_rate + (1 - RATE_SMOOTHING) * self.rate_bytes_per_s
        self._last_sample = (now_s, done_bytes)

    @property
    def eta_s(self) -> float | None:
        """The estimated time remaining, or None while the rate is unknown."""
        if not self.rate_bytes_per_s or self.rate_bytes_per_s <= 0 or self.total_bytes < self.done_bytes:
            return None
        return (self.total_bytes - self.done_bytes) / self.rate_bytes_per_s

    def text(self) -> str:
        is_total_known = self.total_bytes >= self.done_bytes
        parts = [f"{size_text(self.done_bytes)}" + (f" of {size_text(self.total_bytes)}" if is_total_known else "")]
        if self.total_bytes:
            parts.append(f"{100 * self.done_bytes / self.total_bytes:.0f} %")
        if self.rate_bytes_per_s is not None:
            parts.append(f"{rate_text(self.rate_bytes_per_s)}")
        if self.eta_s is not None and self.done_bytes < self.total_bytes:
            parts.append(f"{self.eta_s:.0f} s left")
        return ", ".join(parts)

    def to_dict(self, description: str) -> dict[str, Any]:
        return {
            "progress": description,
            "done_bytes": self.done_bytes,
            "total_bytes": self.total_bytes,
            "rate_bytes_per_s": self.rate_bytes_per_s,
            "eta_s": self.eta_s,
        }


@contextmanager
def show_byte_progress(out: Output, description: str, *, json_to: TextIO | None = None) -> Iterator[Progress]:
    """Shows progress during the block. Yields a function that takes the completed and total bytes (0 if unknown).

    With --json, the lines are written to `json_to`, which defaults to stdout.
    """
    estimator = RateEstimator(time.monotonic)
    if out.as_json:
        yield _throttled_reporter(
            estimator, JSON_INTERVAL_S, lambda: click.echo(json_text(estimator.to_dict(description)), file=json_to)
        )
    elif sys.stderr.isatty():
        with progress_bar(description) as report:
            yield report
    else:
        yield _throttled_reporter(
            estimator, PROGRESS_LINE_INTERVAL_S, lambda: click.echo(f"{description}: {estimator.text()}", err=True)
        )


def _throttled_reporter(estimator: RateEstimator, interval_s: float, print_progress: Callable[[], None]) -> Progress:
    """Returns a progress callback that prints at most once per interval."""
    last_printed_s = time.monotonic()

    def report(done_bytes: int, total_bytes: int) -> None:
        nonlocal last_printed_s
        estimator.update(done_bytes, total_bytes)
        if time.monotonic() - last_printed_s >= interval_s:
            last_printed_s = time.monotonic()
            print_progress()

    return report
