"""Runs the scheduled backups of `lastgood apply --watch`, each in its own `lastgood backup run` process."""

import asyncio
import time
from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import asdict

from lastgood_server.tools.cli.argument_types import INTERVAL_TYPE
from lastgood_server.tools.cli.client import Client
from lastgood_server.tools.cli.extensions.apply.apply_subprocess import LASTGOOD_COMMAND, subprocess_options
from lastgood_server.tools.desired import (
    Schedule,
)

RETRY_DELAY_S: Final = 60


class ScheduledRun(NamedTuple):
    """A backup process, and the schedule as it was when the process started."""

    schedule: Schedule
    process: asyncio.subprocess.Process
    started_s: float


class BackupScheduler:
    """Starts the backups that are due. Each schedule has at most one running process.

    The first run starts immediately, because it resumes any interrupted run and stores nothing if nothing has changed.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._last_runs: dict[str, ScheduledRun] = {}

    async def start_due(self, schedules: Mapping[str, Schedule]) -> None:
        now_s = time.monotonic()
        for name, schedule in schedules.items():
            last_run = self._last_runs.get(name)
            if last_run is None or _is_due(last_run, schedule, now_s):
                arguments = self._backup_arguments(schedule)
                process = await asyncio.create_subprocess_exec(*LASTGOOD_COMMAND, "backup", "run", *arguments)
                self._last_runs[name] = ScheduledRun(schedule, process, now_s)

    def _backup_arguments(self, schedule: Schedule) -> list[str]:
        options = {name: value for name, value in asdict(schedule).items() if name not in ("to", "every", "spaces")}
        return [*subprocess_options(self._client, options), schedule.to, *schedule.spaces]

    async def stop(self) -> None:
        """Terminates the running backups. The next runs resume them."""
        processes = [run.process for run in self._last_runs.values() if run.process.returncode is None]
        for process in processes:
            process.terminate()
        await asyncio.gather(*(process.wait() for process in processes))


def _is_due(last_run: ScheduledRun, schedule: Schedule, now_s: float) -> bool:
    if last_run.process.returncode is None:
        return False
    interval_s = INTERVAL_TYPE.convert(schedule.every, None, None)
    wait_s = interval_s if last_run.process.returncode == 0 else min(interval_s, RETRY_DELAY_S)
    return schedule != last_run.schedule or now_s >= last_run.started_s + wait_s
