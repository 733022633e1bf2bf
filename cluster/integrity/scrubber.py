"""The scrub rereads all stored data to detect corruption, slowly in the background or at full speed on request.

Each step is prepared and finished on the event loop, and reads its data on a worker thread. Between steps, the scrubber
sleeps as the rate limit requires. Only one pass runs at a time. A requested pass waits for the running pass, which then
continues at full speed.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import Pool, Post, in_thread
from lastgood_server.node.checkpoint.scrub import ScrubReport, Steps

log = get_log("cluster.repair")


RETRY_DELAY_S: Final = 0.01  # applies when a part of the storage cannot be checked at the moment
CLEAN_PASS_LOG_INTERVAL_S: Final = 86_400  # a pass that finds damage is always logged

PassPlanner = Callable[[ScrubReport], list[Steps]]  # returns the steps for each part of the storage


@dataclass
class ScrubCounts:
    nbytes: int = 0
    passes: int = 0
    last_pass_s: float = 0.0


class Scrubber:
    """Runs scrub passes over a node's storage, within a rate limit."""

    def __init__(
        self,
        *,
        plan_pass: PassPlanner,
        pool: Pool,
        post: Post,
        now: Callable[[], float],
        bytes_per_s: int,
        pause_s: float,
        on_pass: Callable[[ScrubReport], None],
    ) -> None:
        """If `bytes_per_s` is 0, passes run only on request. `on_pass` is called after every complete pass."""
        self.counts = ScrubCounts()
        self._plan_pass = plan_pass
        self._pool = pool
        self._post = post
        self._now = now
        self._bytes_per_s = bytes_per_s
        self._pause_s = pause_s
        self._on_pass = on_pass
        self._lock = asyncio.Lock()
        self._full_speed_requested = asyncio.Event()  # set while a requested pass runs or waits
        self._last_logged_s: float | None = None

    async def run(self) -> None:
        if not self._bytes_per_s:
            return
        while True:
            try:
                await self.scrub(self._bytes_per_s)
            except (OSError, MemoryError) as error:  # A step reports media errors itself, so this is no corruption.
                log.warning("scrub.interrupted", error=error)
            await asyncio.sleep(max(self._pause_s, RETRY_DELAY_S))

    async def scrub(self, bytes_per_s: int, report: ScrubReport | None = None) -> ScrubReport:
        """Runs one pass, at full speed if `bytes_per_s` is 0. Fills in and returns `report`, or a new report."""
        report = report if report is not None else ScrubReport()
        if not bytes_per_s:
            self._full_speed_requested.set()
        try:
            async with self._lock:
                started_s = self._now()
                for steps in self._plan_pass(report):
                    await self._run_steps(steps, report, started_s, bytes_per_s)
                self.counts.passes += 1
                self.counts.last_pass_s = self._now() - started_s
        finally:
            if not bytes_per_s:
                self._full_speed_requested.clear()
        self._log_pass(report)
        self._on_pass(report)
        return report

    def _log_pass(self, report: ScrubReport) -> None:
        now_s = self._now()
        has_damage = report.pages_rotten or report.damages
        was_logged_recently = (
            self._last_logged_s is not None and now_s - self._last_logged_s < CLEAN_PASS_LOG_INTERVAL_S
        )
        if not has_damage and was_logged_recently:
            return
        self._last_logged_s = now_s
        log.info(
            "scrub.pass",
            passes=self.counts.passes,
            seconds=round(self.counts.last_pass_s, 3),
            bytes=report.nbytes,
            pages_rotten=report.pages_rotten,
            damages=len(report.damages),
        )

    async def _run_steps(self, steps: Steps, report: ScrubReport, started_s: float, bytes_per_s: int) -> None:
        for step in steps:
            if step is None:
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            bytes_before = report.nbytes
            try:
                findings = await in_thread(self._pool.submit, self._post, step.read_data)
            except BaseException:
                step.cancel()
                raise
            step.finish(findings)
            self.counts.nbytes += report.nbytes - bytes_before
            if bytes_per_s:
                ahead_of_schedule_s = started_s + report.cost_bytes / bytes_per_s - self._now()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._full_speed_requested.wait(), max(ahead_of_schedule_s, 0))
