"""Periodic backups with pruning. Each run is restored into an empty cluster shortly before it is pruned."""

from __future__ import annotations

import asyncio
import re
import shutil
import time
from datetime import UTC, datetime
from typing import Final

import lastgood
from lastgood_server.chaos.drill import RECOVERY_S_MAX, ArenaDrill
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.game_day.record import BackupRun, Record, Sighting
from lastgood_server.chaos.game_day.traffic import PREFIX
from lastgood_server.tools.local import LocalCluster

RUNS_KEPT: Final = 3


class Backups:
    def __init__(self, arena: ArenaDrill, operator: Operator, record: Record) -> None:
        self._arena, self._operator, self._runs = arena, operator, record.backups
        self._repository = str(arena.cluster.folder / "backups")
        self._retained: list[str] = []

    async def back_up(self) -> None:
        began = time.monotonic()
        await self._operator.run("backup", "run", self._repository, "--prefix", PREFIX, "--keep-last", str(RUNS_KEPT))
        ended = time.monotonic()
        listing = await self._operator.run("backup", "list", self._repository)
        self._retained = re.findall(r"^\d{8}T\d{6}Z-\w+", listing.partition("\nRUN ")[2], re.MULTILINE)
        new_ids = [run_id for run_id in self._retained if run_id not in self._runs]
        self._runs |= {run_id: BackupRun(began, ended) for run_id in new_ids}
        if not new_ids or len(self._retained) != min(RUNS_KEPT, len(self._runs)):
            raise EventFailed(f"after {len(self._runs)} backup runs, the repository has {self._retained}")
        self._arena.say(f"backup run {new_ids[-1]} took {ended - began:.1f} s")
        if len(self._retained) == RUNS_KEPT:
            await self._restore(self._retained[0])

    async def restore_retained(self) -> None:
        await self._operator.run("backup", "verify", self._repository)
        for run_id in self._retained:
            if self._runs[run_id].restored is None:
                await self._restore(run_id)

    async def _restore(self, run_id: str) -> None:
        ended = datetime.strptime(run_id[:15], "%Y%m%dT%H%M%S").replace(tzinfo=UTC)
        empty = LocalCluster.create(self._arena.cluster.folder / "restored", nodes=1)
        try:
            empty.start()
            await asyncio.to_thread(empty.wait_ready)
            arguments = "backup", "restore", self._repository, "--all", "--at", ended.isoformat()
            status, output = await self._operator.attempt(*arguments, cluster=empty)
            if status != 0:
                raise EventFailed(f"the restore of run {run_id} exited with {status}:\n{output[-2000:]}")
            async with lastgood.connect(
                empty.endpoints, timeout_s=RECOVERY_S_MAX, unreachable_s=RECOVERY_S_MAX
            ) as store:
                states = [Sighting.of(listed.state, 0.0) async for listed in store.states(PREFIX)]
            self._runs[run_id].restored = states
        finally:
            empty.kill(empty.ids[0])
        await asyncio.to_thread(shutil.rmtree, empty.folder)
