"""Fills the gaps of this node's archive from the other members in the background, and reports how far that has come."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from lastgood.answers import HistoryStatus
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.history.peers import PeerHistory
from lastgood_server.cluster.history.sample_sweep import SampleSweep
from lastgood_server.cluster.history.sweep import Interrupted, Sweep
from lastgood_server.cluster.storage.archivist import Archivist
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.cluster.transfer.wire import TokenBucket
from lastgood_server.node.archive.deltas import StateRef
from lastgood_server.node.archive.gaps import Kind, Summary
from lastgood_server.node.machine import StateMachine
from lastgood_server.wal.checks import FailStop

log = get_log("cluster.history")

LOOK_S: Final = 0.25
RETRY_S: Final = (0.25, 0.5, 1.0, 2.0, 5.0, 15.0)  # after each further sweep that has left gaps, unless a link changes
PATIENT_SWEEPS: Final = 2  # a member may lag for a moment, so only a further fruitless sweep is reported as waiting


class Filler:
    """Loop thread only. `bucket`: the rate limit that the copy shares with snapshot transfers."""

    def __init__(
        self,
        *,
        archivist: Archivist | None,
        bucket: TokenBucket,
        machine: StateMachine,
        peers: PeerHistory,
        is_caught_up: Callable[[], bool],
        replica: Replica,
        wall_ms: Callable[[], int],
    ) -> None:
        self._archivist, self._bucket, self._machine, self._peers = archivist, bucket, machine, peers
        self._is_caught_up, self._replica, self._wall_ms = is_caught_up, replica, wall_ms
        self._conditions: object = None  # of the last sweep
        self._index = 0  # applied when these were first seen
        self._fruitless = 0  # sweeps that have left gaps since anything was stored
        self._waiting_for: list[str] = []
        self._due_s = 0.0
        self._sweep: Sweep | None = None
        self._partial_states: dict[int, StateRef] = {}

    @property
    def _is_current(self) -> bool:
        return self._is_caught_up() and not self._replica.installing and not self._replica.state_invalid

    def status(self) -> HistoryStatus:
        archivist = self._archivist
        if archivist is None or not archivist.is_enabled:
            return HistoryStatus("disabled")
        runs, error = archivist.archive.changes.opened, archivist.error
        summary = Summary() if runs is None else runs.gaps.summary
        knows_gaps = self._is_current and archivist.recorder.knows_gaps and runs is not None and runs.gaps.is_complete
        if error:
            state = "unavailable"
        elif not summary.open:
            state = "complete" if knows_gaps else "checking"
        elif archivist.archive.room.free_bytes <= 0:
            state = "full"
        else:
            is_stuck = self._fruitless > PATIENT_SWEEPS and not (self._sweep and self._sweep.has_stored)
            state = "waiting" if is_stuck else "copying"
        waiting_for = self._waiting_for if state == "waiting" else []
        return HistoryStatus(state, summary.open, summary.lost, self._peers.copied_bytes, waiting_for, error or None)

    def sample(self, metrics: Metrics) -> None:
        status = self.status()
        metrics.set("history_incomplete", status.state not in ("complete", "disabled"))
        metrics.set("history_gaps", status.gaps)
        metrics.set("history_lost_gaps", status.lost_gaps)
        metrics.counters["history_received_bytes"] = status.copied_bytes

    async def run(self) -> None:
        while self._archivist is not None:
            try:
                await self.tick()
            except FailStop:
                raise
            except Exception as error:  # no error of the archive may stop the node
                log.error("history.failed", error=error)
                self._fruitless, self._due_s = PATIENT_SWEEPS + 1, self._replica.now() + RETRY_S[-1]
            await asyncio.sleep(LOOK_S)

    async def tick(self) -> None:
        """Runs a sweep, if there are gaps and it may find something."""
        archivist = self._archivist
        if archivist is None or (runs := archivist.archive.changes.opened) is None:
            return
        if archivist.error or not self._is_current:
            return
        conditions = runs, runs.gaps.additions, self._replica.linked, sorted(self._peers.members)
        if is_new := conditions != self._conditions:
            self._conditions, self._index, self._fruitless, self._due_s = conditions, self._machine.applied_index, 0, 0
        # Lost ranges are tried once more whenever a member connects: an operator may have put an archive back.
        kinds = [Kind.CHANGES] + [Kind.LOST] * (is_new and runs.gaps.summary.lost > 0)
        if self._replica.now() < self._due_s or not (runs.gaps.summary.open or Kind.LOST in kinds):
            return
        is_patient = self._fruitless < PATIENT_SWEEPS
        sweep = Sweep(archivist, self._peers, self._bucket, self._index, self._wall_ms(), is_patient=is_patient)
        self._sweep = sweep
        samples = SampleSweep(sweep, self._partial_states)
        try:
            with suppress(Interrupted):
                for kind in kinds:
                    await sweep.fill_changes(kind)
                await samples.run()
        finally:
            self._sweep = None
        await sweep.of_runs(lambda runs: runs.gaps.sum_up())
        self._fruitless = 0 if sweep.has_stored or samples.waits_for_sampler else self._fruitless + 1
        self._waiting_for = sorted(sweep.waiting_for)
        self._due_s = self._replica.now() + RETRY_S[min(self._fruitless, len(RETRY_S) - 1)]
        if not runs.gaps.summary.open:
            self._partial_states.clear()
            log.info("history.complete", copied_bytes=self._peers.copied_bytes, lost_gaps=runs.gaps.summary.lost)
