"""The interface through which a scenario injects faults into a cluster and observes it.

Scenarios call these methods from the event loop. Blocking work (signals, the proxy's control pipe, starting processes)
runs in a thread, so that it never stalls the clients.
"""

import asyncio
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.machines.namespaces import NamespaceError
from lastgood_server.chaos.machines.setup import Machines
from lastgood_server.chaos.network.links import LISTENERS, BaseFabric
from lastgood_server.chaos.timeline import FaultTimeline
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.judge import HistoryPiece
from lastgood_server.cluster.storage.halt_file import HALT_FILE
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import cluster_view, fetch_json

# The timeout for an election, a write, or a node that catches up. It is long enough to distinguish a cluster that does
# not recover from a busy machine. A run reports the actual durations.
RECOVERY_S_MAX = 60.0
PARTITION_FAULTS = ("cut-off", "cut", "deaf", "mute", "chain", "ring", "flapping")  # timeline faults that `heal` ends
# `sys.argv[0]` is set because it is recorded as the author of a command's changes.
CLI_COMMAND = (sys.executable, "-Pc", "import sys, lastgood_server; sys.argv[0] = 'lastgood'; lastgood_server.main()")
FILL_SPACE = "chaos-fill"
FILL_CHUNK_BYTES = 256 * 1024
FILL_SPAN_BYTES = 96 * FILL_CHUNK_BYTES


class NobodyLeads(Exception):
    """The cluster had no leader for longer than any scenario may wait."""


class FaultDrill:
    """Controls the nodes and the network of one fault run, and collects the results of its scenario.

    A node may exit only while it is in `allowed_exits`, for example because a failed sync must stop it. Any other exit
    fails the run. `machines` is available only in scenarios that run in namespaces.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        fabric: BaseFabric,
        workload: Workload,
        *,
        client: SingleAttemptClient,
        seconds: float,
        seed: int,
        out: Callable[[str], None],
        machines: Machines | None = None,
        timeline: FaultTimeline | None = None,
        missing: Iterable[str] = (),
        check_history: Callable[[], Awaitable[HistoryPiece]] | None = None,
        result: Path | None = None,
    ) -> None:
        self.cluster = cluster
        self.fabric = fabric  # the network between the nodes
        self.workload = workload
        self.machines_or_none = machines
        self.missing_capabilities = frozenset(missing)
        self.timeline = timeline or FaultTimeline()
        self.check_history = check_history  # pauses the clients and checks their operations since the last call
        self.allowed_exits: set[str] = set()
        self.corrupted_nodes: set[str] = set()  # only these may have to repair their data
        self.http_client = client
        self.seconds = seconds  # the planned duration of the faults
        self.result_directory = result
        self.cli_command: Sequence[str] = CLI_COMMAND
        self.rng = random.Random(f"nemesis/{seed}")
        self.notes: dict[str, str] = {}  # measurements for the end of the report
        self.failures: list[str] = []
        self.findings: list[Finding] = []  # results of the checks that are specific to the scenario
        self.fault_count = 0
        self.leadership_transfers = 0  # only those that a node reported as successful
        self._print_line = out
        self._started_at = self.timeline.started
        self._deadline = time.monotonic() + seconds

    # ------------------------------------------------------------------ time and output

    def say(self, text: str) -> None:
        """Prints a line with the time since the start of the run, and adds it to the timeline."""
        self._print_line(f"{time.monotonic() - self._started_at:7.2f} s  {text}")
        self.timeline.add("note", text=text)

    def fail(self, text: str) -> None:
        """Records a failed check. The run continues, but cannot pass."""
        self.failures.append(text)
        self.say(f"FAILED: {text}")

    def time_left(self) -> float:
        return self._deadline - time.monotonic()

    def should_inject_fault(self) -> bool:
        """Returns whether time remains or no fault has been injected yet, as can happen on a busy machine."""
        return self.time_left() > 0 or not self.fault_count

    async def pause_between(self, low_s: float, high_s: float) -> float:
        """Sleeps for a random time, but not beyond the end of the run. Returns the duration in seconds."""
        duration_s = max(0.0, min(self.rng.uniform(low_s, high_s), self.time_left()))
        await asyncio.sleep(duration_s)
        return duration_s

    # ------------------------------------------------------------------ nodes

    @property
    def ids(self) -> list[str]:
        return self.cluster.ids

    async def leader(self) -> str:
        """Returns the leader with the highest term. Raises NobodyLeads after `RECOVERY_S_MAX`."""
        leader = await self.new_leader(excluding=())
        if leader is None:
            raise NobodyLeads(f"no leader for {RECOVERY_S_MAX:g} s")
        return leader

    async def new_leader(self, *, excluding: tuple[str, ...]) -> str | None:
        """Waits for a leader that is not excluded, and queries only nodes that are not. Returns None on timeout."""
        urls = [self.cluster.node(node_id).http for node_id in self.ids if node_id not in excluding]
        fetch_view = partial(cluster_view, trust=self.cluster.trust(), timeout_s=0.5)
        deadline = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline:
            views = await asyncio.gather(*(asyncio.to_thread(fetch_view, url) for url in urls))
            views_with_leader = [
                view for view in views if view and view.get("leader") and view["leader"] not in excluding
            ]
            if views_with_leader:
                return str(max(views_with_leader, key=lambda view: view.get("term") or 0)["leader"])
            await asyncio.sleep(0.02)
        return None

    async def followers(self) -> list[str]:
        leader = await self.leader()
        return [node_id for node_id in self.ids if node_id != leader]

    @property
    def machines(self) -> Machines:
        """The machines of the nodes. Raises NamespaceError if the scenario does not run in namespaces."""
        if self.machines_or_none is None:
            raise NamespaceError("this scenario does not run in namespaces")
        return self.machines_or_none

    async def kill(self, node_id: str) -> None:
        """Sends SIGKILL and waits until the process has exited.

        A frozen process, or one on a frozen disk, dies only after it is thawed, so a thaw follows the signal.
        """
        self.timeline.begin("killed", [node_id])
        await asyncio.to_thread(self.cluster.signal, node_id, signal.SIGKILL)
        if self.machines_or_none is not None:
            await asyncio.to_thread(self.machines_or_none.thaw, node_id)
        await asyncio.to_thread(self.cluster.kill, node_id)

    async def restart(self, node_id: str) -> None:
        """Starts the node unless it is running. If its disk has failed, kills the node and remounts the disk first."""
        if node_id in self.broken_disks():
            await self.kill(node_id)
            await asyncio.to_thread(self.machines.repair_disk, node_id)
        await asyncio.to_thread(self._remove_halt_markers, [node_id])
        await asyncio.to_thread(self.cluster.restart, node_id)
        for name in ("killed", "power-cut", "read-only"):
            self.timeline.end(name, [node_id])

    def _remove_halt_markers(self, node_ids: Sequence[str]) -> None:
        """Allows halted nodes to start again, as an operator would after finding the cause."""
        for node_id in node_ids:
            Path(self.cluster.node(node_id).data, HALT_FILE).unlink(missing_ok=True)

    async def pause(self, node_id: str) -> None:
        self.timeline.begin("stopped", [node_id])
        await asyncio.to_thread(self.cluster.pause, node_id)

    async def resume(self, node_id: str) -> None:
        await asyncio.to_thread(self.cluster.resume, node_id)
        self.timeline.end("stopped", [node_id])

    def broken_disks(self) -> list[str]:
        """Returns the nodes whose disks must be remounted."""
        return self.machines_or_none.broken_disks() if self.machines_or_none is not None else []

    def unexpected_exits(self) -> list[str]:
        """Returns the nodes that have exited unexpectedly."""
        return [
            node_id
            for node_id in self.ids
            if self.cluster.pid_of(node_id) is None and node_id not in self.allowed_exits
        ]

    def pid(self, node_id: str) -> int | None:
        return self.cluster.pid_of(node_id)

    async def view(self, node_id: str) -> dict[str, Any] | None:
        """Returns the cluster's status as this node reports it, or None if it does not respond."""
        url = self.cluster.node(node_id).http
        return await asyncio.to_thread(cluster_view, url, trust=self.cluster.trust(), timeout_s=1.0)

    async def transfers(self, node_id: str) -> list[dict[str, Any]]:
        """Returns the snapshot transfers that this node reports, or an empty list if it does not respond."""
        rows = await self.get_json(node_id, "/v1/transfers")
        return list(rows) if isinstance(rows, list) else []

    async def get_json(self, node_id: str, path: str) -> Any:
        """Sends a GET request to this node. Returns the decoded JSON body, or None unless the status is 200."""
        url = self.cluster.node(node_id).http
        response = await asyncio.to_thread(fetch_json, url, path, trust=self.cluster.trust(), timeout_s=2.0)
        if response is None:
            return None
        status, body = response
        return body if status == 200 else None

    # ------------------------------------------------------------------ network

    async def isolate(self, node_id: str) -> None:
        self.timeline.begin("cut-off", [node_id])
        await asyncio.to_thread(self.fabric.isolate, node_id)

    async def cut(self, src: str, dst: str) -> None:
        await self.cut_pairs([(src, dst)])

    async def cut_pairs(
        self, pairs: list[tuple[str, str]], name: str = "cut", *, listeners: Sequence[str] = LISTENERS
    ) -> None:
        """Cuts all of these directed links simultaneously. `name` is the name of the fault in the timeline."""
        detail = "" if listeners is LISTENERS else ", ".join(listeners)
        self.timeline.begin(name, [f"{src}>{dst}" for src, dst in pairs], detail)
        await asyncio.to_thread(lambda: self.fabric.cut_pairs(pairs, listeners=listeners))

    async def heal(self) -> None:
        await asyncio.to_thread(self.fabric.heal)
        for name in PARTITION_FAULTS:
            self.timeline.end(name)

    async def shape(self, src: str, dst: str, *, listener: str = "bulk", **rule: Any) -> None:
        """Applies traffic shaping (see `BaseFabric.shape`) to a directed link. An empty rule removes it."""
        listeners = LISTENERS if listener == "all" else (listener,)
        if rule:
            description = ", ".join(f"{name} {value:.6g}" for name, value in rule.items())
            self.timeline.begin("shaped", [f"{src}>{dst}"], description)
        await asyncio.to_thread(lambda: self.fabric.shape(src, dst, listeners=listeners, **rule))
        if not rule:
            self.timeline.end("shaped", [f"{src}>{dst}"])

    async def transfer_bytes_to(self, node_id: str) -> int:
        """Returns the network's counter of the bytes that a node has received on its transfer links."""
        return await asyncio.to_thread(self.fabric.transfer_bytes_to, node_id)

    # ------------------------------------------------------------------ progress

    async def next_write(self) -> float | None:
        """Waits for the next acknowledged write. Returns the wait in seconds, or None after `RECOVERY_S_MAX`."""
        started = time.monotonic()
        while time.monotonic() - started < RECOVERY_S_MAX:
            if self.workload.acknowledged_at > started:
                return self.workload.acknowledged_at - started
            await asyncio.sleep(0.01)
        return None

    async def fill(self, count_bytes: int, *, span_bytes: int = FILL_SPAN_BYTES) -> None:
        """Writes random bytes to a space that no client uses, so that the logs grow and are compacted.

        The offset wraps around after `span_bytes`.
        """
        await self._request_until_success("PUT", f"/v1/spaces/{FILL_SPACE}", {})
        chunk_count = -(-count_bytes // FILL_CHUNK_BYTES)
        for number in range(chunk_count):
            chunk = self.rng.randbytes(FILL_CHUNK_BYTES)
            body = {"writes": [{"offset": number * FILL_CHUNK_BYTES % span_bytes, "data": chunk}]}
            await self._request_until_success("POST", f"/v1/spaces/{FILL_SPACE}/tx", body)

    async def make_follower_lag(
        self, victim: str, write: Callable[[], Awaitable[object]], *, rate: int = 0
    ) -> set[str]:
        """Isolates a follower while `write` runs, so that it needs a snapshot transfer once the caller heals it.

        `rate` limits its incoming transfer links to that many bytes per second in total; 0 means no limit. Returns the
        IDs of its earlier transfers.
        """
        earlier_transfer_ids = {row["id"] for row in await self.transfers(victim)}
        self.say(f"isolating follower {victim} until it needs a snapshot transfer")
        await self.isolate(victim)
        await write()
        if rate:
            senders = [node_id for node_id in self.ids if node_id != victim]
            for sender in senders:
                await self.shape(sender, victim, rate=rate // len(senders), listener="bulk")
        return earlier_transfer_ids

    async def move_leader(self, node_id: str) -> bool:
        """Requests a leadership transfer to `node_id` through a random node. Returns whether it succeeded."""
        contact_node = self.rng.choice(self.ids)
        response = await self.http_client.post(contact_node, "/v1/cluster/leader", {"id": node_id}, timeout_s=3)
        return response.outcome == "ok"

    async def _request_until_success(self, method: str, path: str, body: Any) -> None:
        """Sends the request to each node in turn until it succeeds. Raises NobodyLeads after `RECOVERY_S_MAX`."""
        key = f"fill-{self.rng.getrandbits(64):x}"
        deadline = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline:
            for node_id in self.ids:
                if method == "POST":
                    response = await self.http_client.post(node_id, path, body, key=key, timeout_s=5)
                else:
                    response = await self.http_client.put(node_id, path, body)
                if response.outcome == "ok":
                    return
        raise NobodyLeads(
            f"{method} {path} did not succeed within {RECOVERY_S_MAX:g} s: {response.status} {response.code}"
        )

    async def end_all_faults(self) -> None:
        """Resumes paused nodes, remounts failed disks, heals the network and starts the nodes that are down."""
        for node_id in self.ids:
            await self.resume(node_id)
        if self.machines_or_none is not None:
            await asyncio.to_thread(self.machines.end_live_faults)
            for node_id in self.broken_disks():
                await self.restart(node_id)
        await asyncio.to_thread(self.fabric.clear)
        await asyncio.to_thread(self._remove_halt_markers, self.ids)
        await asyncio.to_thread(self.cluster.start)
        self.allowed_exits.clear()
        self.timeline.end()

    async def signal_all(self, signal_number: signal.Signals) -> None:
        """Sends a signal to all nodes, as close to simultaneously as possible."""
        await asyncio.gather(*(asyncio.to_thread(self.cluster.signal, node_id, signal_number) for node_id in self.ids))
