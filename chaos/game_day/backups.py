"""Periodic backups with pruning. Each run is restored into an empty cluster shortly before it is pruned.

A *run* is one execution of `lastgood backup run`. A failure raises EventFailed, which ends the scenario.
"""

import asyncio
import re
import shutil
import time
from datetime import UTC, datetime
from typing import Final

import lastgood
from lastgood_server.chaos.drill import RECOVERY_S_MAX, FaultDrill
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.game_day.record import BackupRun, GameRecord, ObservedState
from lastgood_server.chaos.game_day.traffic import PREFIX
from lastgood_server.tools.local import LocalCluster

RUNS_KEPT: Final = 3


class BackupRunner:
    """Takes backups, restores them, and records the restored states for the final checks."""

    def __init__(self, drill: FaultDrill, operator: Operator, game_record: GameRecord) -> None:
        self._drill = drill
        self._operator = operator
        self._runs = game_record.backups
        self._repository = str(drill.cluster.folder / "backups")
        self._retained_ids: list[str] = []

    async def back_up(self) -> None:
        """Takes a backup and checks the pruning. Then restores the run that the next backup will prune, if any."""
        started_at = time.monotonic()
        await self._operator.run("backup", "run", self._repository, "--prefix", PREFIX, "--keep-last", str(RUNS_KEPT))
        ended_at = time.monotonic()
        listing = await self._operator.run("backup", "list", self._repository)
        _, _, run_table = listing.partition("\nRUN ")
        self._retained_ids = re.findall(r"^\d{8}T\d{6}Z-\w+", run_table, re.MULTILINE)
        new_ids = [run_id for run_id in self._retained_ids if run_id not in self._runs]
        self._runs |= {run_id: BackupRun(started_at, ended_at) for run_id in new_ids}
        if not new_ids or len(self._retained_ids) != min(RUNS_KEPT, len(self._runs)):
            raise EventFailed(f"after {len(self._runs)} backup runs, the repository has {self._retained_ids}")
        self._drill.say(f"backup run {new_ids[-1]} took {ended_at - started_at:.1f} s")
        if len(self._retained_ids) == RUNS_KEPT:
            await self._restore(self._retained_ids[0])

    async def restore_retained(self) -> None:
        """Verifies the repository, and restores every run that has not been restored yet."""
        await self._operator.run("backup", "verify", self._repository)
        for run_id in self._retained_ids:
            if self._runs[run_id].restored_states is None:
                await self._restore(run_id)

    async def _restore(self, run_id: str) -> None:
        """Restores a run into a temporary one-node cluster, and records the states of its rooms."""
        ended_at = datetime.strptime(run_id[:15], "%Y%m%dT%H%M%S").replace(tzinfo=UTC)
        target_cluster = LocalCluster.create(self._drill.cluster.folder / "restored", nodes=1)
        try:
            target_cluster.start()
            await asyncio.to_thread(target_cluster.wait_ready)
            arguments = "backup", "restore", self._repository, "--all", "--at", ended_at.isoformat()
            status, output = await self._operator.attempt(*arguments, cluster=target_cluster)
            if status != 0:
                raise EventFailed(f"the restore of run {run_id} exited with {status}:\n{output[-2000:]}")
            async with lastgood.connect(
                target_cluster.endpoints, timeout_s=RECOVERY_S_MAX, unreachable_s=RECOVERY_S_MAX
            ) as store:
                # The start time of these reads is not checked, so it is given as 0.
                states = [ObservedState.from_state(entry.state, 0.0) async for entry in store.states(PREFIX)]
            self._runs[run_id].restored_states = states
        finally:
            target_cluster.kill(target_cluster.ids[0])
        await asyncio.to_thread(shutil.rmtree, target_cluster.folder)
