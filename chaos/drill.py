"""A cluster under faults for one run: its nodes, proxies, clock, random generator and output.

Scenarios call these methods from the event loop. Blocking work (signals, the proxy's control pipe, starting processes)
runs in a thread, so that it never stalls the clients.
"""

from __future__ import annotations

import asyncio
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.machines.namespaces import NamespaceError
from lastgood_server.chaos.machines.setup import Machines
from lastgood_server.chaos.network.links import LISTENERS, BaseFabric
from lastgood_server.chaos.timeline import FaultTimeline
from lastgood_server.chaos.verdict.judge import Finding, HistoryPiece
from lastgood_server.cluster.storage.halt_file import HALTED
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import ask, cluster_view

# For a leader, a write, or a node that catches up. It tells a cluster that does not recover from a busy machine.
# A run reports how long each took.
RECOVERY_S_MAX = 60.0
CUTS = ("cut-off", "cut", "deaf", "mute", "chain", "ring", "flapping")  # faults that a heal ends
# The first argument is recorded as the author of a command's changes.
CLI_COMMAND = (sys.executable, "-Pc", "import sys, lastgood_server; sys.argv[0] = 'lastgood'; lastgood_server.main()")
FILL_SPACE = "chaos-fill"
FILL_CHUNK = 256 * 1024
FILL_SPAN = 96 * FILL_CHUNK


class NobodyLeads(Exception):
    """The cluster had no leader for longer than any scenario may wait."""


class ArenaDrill:
    """`say` prints a line with the time since the start; `notes` are measurements for the end of the report.

    `machines` is there only in scenarios that need one. `may_end` names nodes that may end by themselves just now: a
    failed sync has to stop a node. Any other that ends is a finding.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        fabric: BaseFabric,
        workload: Workload,
        *,
        door: JudgeClient,
        seconds: float,
        seed: int,
        out: Callable[[str], None],
        machines: Machines | None = None,
        timeline: FaultTimeline | None = None,
        missing: Iterable[str] = (),
        cut_history: Callable[[], Awaitable[HistoryPiece]] | None = None,
        result: Path | None = None,
    ) -> None:
        self.cluster, self.fabric, self.workload = cluster, fabric, workload
        self.machines_or_none = machines
        self.missing = frozenset(missing)
        self.timeline = timeline or FaultTimeline()
        self.cut_history = cut_history
        self.may_end: set[str] = set()
        self.door = door
        self.seconds = seconds
        self.result = result
        self.cli_command: Sequence[str] = CLI_COMMAND
        self.rng = random.Random(f"nemesis/{seed}")
        self.notes: dict[str, str] = {}
        self.failures: list[str] = []
        self.findings: list[Finding] = []  # the scenario's own, with figures
        self.faults = 0
        self.moves = 0  # of leadership that a node said to have made
        self._out = out
        self._started = self.timeline.started
        self._deadline = time.monotonic() + seconds

    # ------------------------------------------------------------------ time and voice

    def say(self, text: str) -> None:
        self._out(f"{time.monotonic() - self._started:7.2f} s  {text}")
        self.timeline.add("note", text=text)

    def fail(self, text: str) -> None:
        """Something that had to hold did not; the run will not pass."""
        self.failures.append(text)
        self.say(f"FAILED: {text}")

    def time_left(self) -> float:
        return self._deadline - time.monotonic()

    def wants_a_fault(self) -> bool:
        """Until the time is over, but at least one: on a busy machine the time may be over before the first."""
        return self.time_left() > 0 or not self.faults

    async def pause_between(self, low_s: float, high_s: float) -> float:
        """Sleeps a random while, less when the run is over. Returns the seconds."""
        wanted = max(0.0, min(self.rng.uniform(low_s, high_s), self.time_left()))
        await asyncio.sleep(wanted)
        return wanted

    # ------------------------------------------------------------------ nodes

    @property
    def ids(self) -> list[str]:
        return self.cluster.ids

    async def leader(self) -> str:
        """The leader of the highest term. Raises NoLeader after `RECOVERY_S_MAX`."""
        found = await self.new_leader(besides=())
        if found is None:
            raise NobodyLeads(f"no leader for {RECOVERY_S_MAX:g} s")
        return found

    async def new_leader(self, *, besides: tuple[str, ...]) -> str | None:
        """Waits for a leader other than those, asking only nodes other than those."""
        asked = [self.cluster.node(node_id).http for node_id in self.ids if node_id not in besides]
        view_of = partial(cluster_view, trust=self.cluster.trust(), timeout_s=0.5)
        deadline = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline:
            views = await asyncio.gather(*(asyncio.to_thread(view_of, url) for url in asked))
            known = [view for view in views if view and view.get("leader") and view["leader"] not in besides]
            if known:
                return str(max(known, key=lambda view: view.get("term") or 0)["leader"])
            await asyncio.sleep(0.02)
        return None

    async def followers(self) -> list[str]:
        leader = await self.leader()
        return [node_id for node_id in self.ids if node_id != leader]

    @property
    def machines(self) -> Machines:
        """Raises NamespaceError in a run that has none."""
        if self.machines_or_none is None:
            raise NamespaceError("this scenario does not run in namespaces")
        return self.machines_or_none

    async def kill(self, node_id: str) -> None:
        """Sends SIGKILL and returns when the process is gone. A frozen process, or one on a frozen disk, dies only
        after a thaw, so a thaw follows the signal."""
        self.timeline.begin("killed", [node_id])
        await asyncio.to_thread(self.cluster.signal, node_id, signal.SIGKILL)
        if self.machines_or_none is not None:
            await asyncio.to_thread(self.machines_or_none.thaw, node_id)
        await asyncio.to_thread(self.cluster.kill, node_id)

    async def restart(self, node_id: str) -> None:
        """Starts it if it does not run, on a disk that is mounted again if that was broken."""
        if node_id in self.broken_disks():
            await self.kill(node_id)
            await asyncio.to_thread(self.machines.repair_disk, node_id)
        await asyncio.to_thread(self._allow, [node_id])
        await asyncio.to_thread(self.cluster.restart, node_id)
        for name in ("killed", "power-cut", "read-only"):
            self.timeline.end(name, [node_id])

    def _allow(self, node_ids: Sequence[str]) -> None:
        """As an operator does who has found out why they halted."""
        for node_id in node_ids:
            Path(self.cluster.node(node_id).data, HALTED).unlink(missing_ok=True)

    async def pause(self, node_id: str) -> None:
        self.timeline.begin("stopped", [node_id])
        await asyncio.to_thread(self.cluster.pause, node_id)

    async def resume(self, node_id: str) -> None:
        await asyncio.to_thread(self.cluster.resume, node_id)
        self.timeline.end("stopped", [node_id])

    def broken_disks(self) -> list[str]:
        """Nodes whose disk must be mounted again."""
        return self.machines_or_none.broken() if self.machines_or_none is not None else []

    def ended(self) -> list[str]:
        """Returns the nodes that have exited unexpectedly."""
        return [node_id for node_id in self.ids if self.cluster.pid_of(node_id) is None and node_id not in self.may_end]

    def pid(self, node_id: str) -> int | None:
        return self.cluster.pid_of(node_id)

    async def view(self, node_id: str) -> dict[str, Any] | None:
        url = self.cluster.node(node_id).http
        return await asyncio.to_thread(cluster_view, url, trust=self.cluster.trust(), timeout_s=1.0)

    async def transfers(self, node_id: str) -> list[dict[str, Any]]:
        """`GET /v1/transfers` of this node; empty when it does not answer."""
        rows = await self.ask(node_id, "/v1/transfers")
        return list(rows) if isinstance(rows, list) else []

    async def ask(self, node_id: str, path: str) -> Any:
        """The JSON that exactly this node answers to a GET, None when it answers none."""
        url = self.cluster.node(node_id).http
        answer = await asyncio.to_thread(ask, url, path, trust=self.cluster.trust(), timeout_s=2.0)
        return answer[1] if answer is not None and answer[0] == 200 else None

    # ------------------------------------------------------------------ network

    async def isolate(self, node_id: str) -> None:
        self.timeline.begin("cut-off", [node_id])
        await asyncio.to_thread(self.fabric.isolate, node_id)

    async def cut(self, src: str, dst: str) -> None:
        await self.cut_pairs([(src, dst)])

    async def cut_pairs(
        self, pairs: list[tuple[str, str]], name: str = "cut", *, listeners: Sequence[str] = LISTENERS
    ) -> None:
        """Silence on all of these directed links at once."""
        detail = "" if listeners is LISTENERS else ", ".join(listeners)
        self.timeline.begin(name, [f"{src}>{dst}" for src, dst in pairs], detail)
        await asyncio.to_thread(lambda: self.fabric.cut_pairs(pairs, listeners=listeners))

    async def heal(self) -> None:
        await asyncio.to_thread(self.fabric.heal)
        for name in CUTS:
            self.timeline.end(name)

    async def shape(self, src: str, dst: str, *, listener: str = "bulk", **rule: Any) -> None:
        """Rule as for `BaseFabric.shape`; none ends it."""
        kinds = LISTENERS if listener == "all" else (listener,)
        if rule:
            told = ", ".join(f"{name} {value:.6g}" for name, value in rule.items())
            self.timeline.begin("shaped", [f"{src}>{dst}"], told)
        await asyncio.to_thread(lambda: self.fabric.shape(src, dst, listeners=kinds, **rule))
        if not rule:
            self.timeline.end("shaped", [f"{src}>{dst}"])

    # ------------------------------------------------------------------ progress

    async def next_write(self) -> float | None:
        """Waits for the next acknowledged write. Returns the seconds, None if there is none in `RECOVERY_S_MAX`."""
        started = time.monotonic()
        while time.monotonic() - started < RECOVERY_S_MAX:
            if self.workload.acknowledged_at > started:
                return self.workload.acknowledged_at - started
            await asyncio.sleep(0.01)
        return None

    async def fill(self, count_bytes: int, *, span_bytes: int = FILL_SPAN) -> None:
        """Writes this many random bytes to a space that no client uses, so that logs grow and are cut; after
        `span_bytes` from the start again."""
        await self._settled("PUT", f"/v1/spaces/{FILL_SPACE}", {})
        for number in range(-(-count_bytes // FILL_CHUNK)):
            chunk = self.rng.randbytes(FILL_CHUNK)
            body = {"writes": [{"offset": number * FILL_CHUNK % span_bytes, "data": chunk}]}
            await self._settled("POST", f"/v1/spaces/{FILL_SPACE}/tx", body)

    async def leave_behind(self, victim: str, write: Callable[[], Awaitable[object]], *, rate: int = 0) -> set[str]:
        """The follower is away while `write` replaces the log that it needs: once healed, it must install, over links
        that carry `rate` bytes per second together (0: as fast as it goes). Returns the ids of its older transfers."""
        known = {row["id"] for row in await self.transfers(victim)}
        self.say(f"isolating follower {victim} until it needs a snapshot transfer")
        await self.isolate(victim)
        await write()
        others = [node_id for node_id in self.ids if node_id != victim]
        for other in others if rate else ():
            await self.shape(other, victim, rate=rate // len(others), listener="bulk")
        return known

    async def move_leader(self, node_id: str) -> bool:
        """Asks a node to have leadership moved there; whether it says that this was done."""
        asked = self.rng.choice(self.ids)
        reply = await self.door.post(asked, "/v1/cluster/leader", {"id": node_id}, timeout_s=3)
        return reply.outcome == "ok"

    async def _settled(self, method: str, path: str, body: Any) -> None:
        """Asks one node after the other until one says that it is done. Raises NoLeader."""
        key = f"fill-{self.rng.getrandbits(64):x}"
        deadline = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline:
            for node_id in self.ids:
                if method == "POST":
                    reply = await self.door.post(node_id, path, body, key=key, timeout_s=5)
                else:
                    reply = await self.door.put(node_id, path, body)
                if reply.outcome == "ok":
                    return
        raise NobodyLeads(f"{method} {path} did not succeed within {RECOVERY_S_MAX:g} s: {reply.status} {reply.code}")

    async def make_whole(self) -> None:
        """Ends every fault: heals, wakes, mounts, starts what was killed."""
        for node_id in self.ids:
            await self.resume(node_id)
        if self.machines_or_none is not None:
            await asyncio.to_thread(self.machines.ease)
            for node_id in self.broken_disks():
                await self.restart(node_id)
        await asyncio.to_thread(self.fabric.clear)
        await asyncio.to_thread(self._allow, self.ids)
        await asyncio.to_thread(self.cluster.start)
        self.may_end.clear()
        self.timeline.end()

    async def signal_all(self, number: signal.Signals) -> None:
        """To all nodes, as near to one instant as it goes."""
        await asyncio.gather(*(asyncio.to_thread(self.cluster.signal, node_id, number) for node_id in self.ids))
