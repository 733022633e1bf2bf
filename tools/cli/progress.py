"""Prints the progress of a long command on stderr, with an estimate of the remaining time."""

import time
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import click

from lastgood import RollbackProgress
from lastgood_server.tools.cli.output import STATUS_DELAY_S, duration_text

FIRST_LINE_DELAY_S: Final = 2 * STATUS_DELAY_S  # after the status message of `Client.run`
LINE_INTERVAL_S: Final = 5.0
SAMPLE_INTERVAL_S: Final = 0.5
RATE_WINDOW_S: Final = 30.0
ROLLBACK_PHASE_LABELS: Final = {"searching": "searching", "catching_up": "catching up", "committing": "writes paused"}


class _Sample(NamedTuple):
    at_s: float
    done: int


class Estimate:
    """Extrapolates the recent rate of the current phase. The attributes are None while they are unknown.

    The first report does not count towards the rate, because an earlier run may have done that work.
    """

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._phase: object = None
        self._samples = deque[_Sample]()
        self.rate_per_s: float | None = None
        self.remaining_s: float | None = None

    def update(self, done: int, total: int, phase: object = None) -> None:
        """Records a report. `done` is cumulative, and `total` is 0 if it is unknown."""
        now_s = self._clock_s()
        samples = self._samples
        if phase != self._phase or (samples and done < samples[-1].done):  # a search restarts on a new leader
            self._phase = phase
            samples.clear()
        if not samples or now_s - samples[-1].at_s >= SAMPLE_INTERVAL_S:
            samples.append(_Sample(now_s, done))
        while len(samples) > 1 and now_s - samples[1].at_s >= RATE_WINDOW_S:
            samples.popleft()
        oldest = samples[0]
        self.rate_per_s = (done - oldest.done) / (now_s - oldest.at_s) if len(samples) > 1 else None
        self.remaining_s = (total - done) / self.rate_per_s if self.rate_per_s and done <= total else None

    @property
    def suffix(self) -> str:
        """Text such as `, about 3 min left`, or nothing."""
        return f", about {duration_text(max(1, self.remaining_s))} left" if self.remaining_s else ""


class ProgressLines:
    """Limits the progress reports of one command to a line per interval."""

    def __init__(
        self,
        clock_s: Callable[[], float] = time.monotonic,
        *,
        first_delay_s: float = FIRST_LINE_DELAY_S,
        interval_s: float = LINE_INTERVAL_S,
    ) -> None:
        self._clock_s = clock_s
        self._due_s = clock_s() + first_delay_s
        self._interval_s = interval_s
        self._rollback_group = 0
        self.estimate = Estimate(clock_s)

    def take_turn(self) -> bool:
        """Returns whether a line is due, and if so, begins the next interval."""
        now_s = self._clock_s()
        is_due = now_s >= self._due_s
        if is_due:
            self._due_s = now_s + self._interval_s
        return is_due

    def print_if_due(self, text: str) -> None:
        if self.take_turn():
            click.echo(text, err=True)

    def report_spaces(self, phase: str, done: int, total: int | None) -> None:
        """The callback for a repair or a deletion of many spaces."""
        self.estimate.update(done, total or 0, (phase, total))
        if self.take_turn():
            count = f"{done:,}" if total is None else f"{done:,} of {total:,}"
            click.echo(f"{count} spaces {phase}{self.estimate.suffix} …", err=True)

    def report_rollback(self, progress: RollbackProgress) -> None:
        """The callback for a rollback or `changed --fields`. The beginning of a group is always reported."""
        self.estimate.update(progress.done, progress.total, (progress.group, progress.phase, progress.total))
        if progress.group and progress.group != self._rollback_group:
            self._rollback_group = progress.group
            self._due_s = self._clock_s() + self._interval_s
            click.echo(f"group {progress.group} of {progress.groups}", err=True)
        else:
            self.print_if_due(f"{'  ' if progress.group else ''}{_describe_rollback(progress)}{self.estimate.suffix}")


def _describe_rollback(progress: RollbackProgress) -> str:
    if progress.phase == "waiting":
        return "waiting for other rollbacks"
    if progress.phase == "sampling":
        return f"comparing a sample of the saves: {100 * progress.done // max(1, progress.total)} %"
    versions = f", {progress.versions:,} versions examined" if progress.versions else ""
    return f"{ROLLBACK_PHASE_LABELS[progress.phase]}: {progress.done:,} of {progress.total:,} spaces{versions}"
