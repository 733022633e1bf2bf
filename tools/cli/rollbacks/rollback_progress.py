"""Prints the progress of a long rollback or of `changed --fields` on stderr."""

import time
from collections.abc import Callable
from typing import Final

import click

from lastgood import RollbackProgress
from lastgood_server.tools.cli.remaining_time import RemainingTime

FIRST_LINE_DELAY_S: Final = 3.0
INTERVAL_S: Final = 5.0
PHASE_LABELS: Final = {"searching": "searching", "catching_up": "catching up", "committing": "writes paused"}


class ProgressLines:
    """Prints a line when a group begins, and then at intervals."""

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._due_s = clock_s() + FIRST_LINE_DELAY_S
        self._group = 0
        self._remaining_time = RemainingTime(clock_s)

    def __call__(self, progress: RollbackProgress) -> None:
        remaining = self._remaining_time.update((progress.group, progress.phase), progress.done, progress.total)
        if progress.group and progress.group != self._group:
            self._group = progress.group
            line = f"group {progress.group} of {progress.groups}"
        elif self._clock_s() >= self._due_s:
            line = f"{'  ' if progress.group else ''}{_describe(progress)}{remaining}"
        else:
            return
        self._due_s = self._clock_s() + INTERVAL_S
        click.echo(line, err=True)


def _describe(progress: RollbackProgress) -> str:
    if progress.phase == "waiting":
        return "waiting for other rollbacks"
    if progress.phase == "sampling":
        return f"comparing a sample of the saves: {100 * progress.done // max(1, progress.total)} %"
    versions = f", {progress.versions:,} versions examined" if progress.versions else ""
    return f"{PHASE_LABELS[progress.phase]}: {progress.done:,} of {progress.total:,} spaces{versions}"
