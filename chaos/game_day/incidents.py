"""Events that affect the nodes: a partition, kills, and the replacement of members."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import re
import shutil
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeVar, cast

from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.game_day.healthy_deploy import deploy_during_node_loss
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.network.proxied import SharedFabric
from lastgood_server.cluster.config import load_config
from lastgood_server.tools.local import NODES_MAX
from lastgood_server.tools.local_config import write_config
from lastgood_server.tools.probe import ready_checks

T = TypeVar("T")
WAIT_S_MAX: Final = 900.0  # only detects a hang; late in a long run, copying the history takes minutes
TRANSFER_BYTES_PER_S: Final = 200_000  # slow enough to cut the transfer in the middle


async def wait_until(condition: Callable[[], Awaitable[T | None]], subject: str) -> T:
    """Polls `condition` and returns its first true result. Raises EventFailed after `WAIT_S_MAX`."""
    deadline = time.monotonic() + WAIT_S_MAX
    while not (result := await condition()):
        if time.monotonic() > deadline:
            raise EventFailed(f"waited {WAIT_S_MAX:g} s for {subject}")
        await asyncio.sleep(0.2)
    return result


class Incidents:
    """Injects node faults and performs maintenance. It calls `update_endpoints` whenever the members change."""

    def __init__(self, drill: FaultDrill, operator: Operator, update_endpoints: Callable[[], None]) -> None:
        self._drill = drill
        self._operator = operator
        self._update_endpoints = update_endpoints
        self._cluster = drill.cluster
        self._fabric = cast("SharedFabric", drill.fabric)  # the proxies between the nodes
        self._process_lock = asyncio.Lock()

    async def kill(self, *, all_nodes: bool) -> None:
        """Kills the leader or all nodes, restarts them, and waits until the cluster has a leader again."""
        drill = self._drill
        async with self._exclusive_process_control():
            victims = drill.ids if all_nodes else [await drill.leader()]
            self._operator.outage_ended_at = math.inf
            drill.say(f"kill -9 of {', '.join(victims)}")
            if all_nodes:
                await drill.signal_all(signal.SIGKILL)
            await asyncio.gather(*map(drill.kill, victims))
            await asyncio.sleep(2.0)
            await asyncio.gather(*map(drill.restart, victims))
            await wait_until(lambda: self._are_responding(victims), "the killed nodes to start")
            await drill.leader()
            self._operator.outage_ended_at = time.monotonic()

    async def partition(self) -> None:
        """Isolates a follower until it needs a snapshot transfer, cuts that transfer, and makes the node the leader.

        The isolation begins during a healthy deploy, whose client holds a guard through that follower.
        """
        drill = self._drill
        async with self._process_lock:  # a kill would move the guard's client to another node, or cost the quorum
            victim = (await drill.followers())[0]
            await wait_until(lambda: drill.get_json(victim, "/readyz"), f"{victim} to be ready")
            drill.say(f"isolating {victim} during a guard, until it needs a snapshot transfer")
            finding = await deploy_during_node_loss(self._operator.urls, self._cluster.trust(), victim, drill.isolate)
            drill.findings.append(finding)
            drill.say(f"the guard has ended: {finding.detail}")
        await self._force_and_cut_transfer(victim)
        await self._operator.run("leader", "move", victim)
        drill.say(f"{victim} has become the leader")

    async def _force_and_cut_transfer(self, victim: str) -> None:
        """Reconnects the isolated victim once it needs a snapshot transfer, and interrupts that transfer once."""
        drill = self._drill
        others = [node_id for node_id in drill.ids if node_id != victim]
        earlier_transfer_ids = {row["id"] for row in await drill.transfers(victim)}
        last_index = max([await self._read_metric(node_id, "commit_index") for node_id in drill.ids])

        async def needs_transfer() -> bool:
            # The margin allows for entries that the victim has received beyond the commit index.
            needed_index = max(last_index, await self._read_metric(victim, "commit_index")) + 100
            return all([await self._read_metric(node_id, "journal_first_index") > needed_index for node_id in others])

        async def received_bytes() -> int:
            rows = [
                row
                for row in await drill.transfers(victim)
                if row["direction"] == "in" and row["id"] not in earlier_transfer_ids
            ]
            return sum(row["done_bytes"] for row in rows if 0 < row["done_bytes"] < row["total_bytes"])

        await wait_until(needs_transfer, "the journals to be truncated")
        for other in others:
            await drill.shape(other, victim, rate=TRANSFER_BYTES_PER_S)
        await drill.heal()
        bytes_before_cut = await wait_until(received_bytes, "a transfer")
        drill.say(f"cutting the transfer to {victim} after {bytes_before_cut:,} bytes")
        await drill.isolate(victim)
        await asyncio.sleep(3.0)
        for other in others:
            await drill.shape(other, victim)  # removes the rate limit
        await drill.heal()
        await wait_until(lambda: drill.get_json(victim, "/readyz"), f"{victim} to complete its transfer")

    async def replace(self, old_id: str, *, reuse_id: bool) -> None:
        """Replaces a member by following "Replacing a node" in docs/operations.md."""
        drill = self._drill
        cluster = self._cluster
        drill.say(f"replacing {old_id}")
        drill.timeline.begin("replacement", [old_id])
        reuse_id |= len(drill.ids) == NODES_MAX
        if reuse_id:
            await self._remove_member(old_id)
        async with self._exclusive_process_control():
            if reuse_id:
                await self._stop_and_erase(old_id)
            new_id = old_id if reuse_id else cluster.add_node()
            address = self._fabric.address_of(cluster.node(new_id))
            config = load_config(str(cluster.folder / new_id / "node.toml"), {})
            peers = tuple(self._fabric.peers_of(new_id, cluster.nodes))
            write_config(cluster.folder, dataclasses.replace(config, join=True, peers=peers))
            await drill.restart(new_id)
        options = "--raft", address.raft, "--bulk", address.bulk, "--http", address.http, "--wait", "120"
        await self._operator.run("members", "add", new_id, *options)
        self._update_endpoints()
        if not reuse_id:
            await self._remove_member(old_id)
            async with self._exclusive_process_control():
                await self._stop_and_erase(old_id)
                cluster.forget(old_id)
            self._update_endpoints()
        drill.timeline.end("replacement", [old_id])
        drill.say(f"the replacement of {old_id} is a member with the ID {new_id}")

    async def _remove_member(self, node_id: str) -> None:
        await self.wait_for_history()
        await self._operator.run("members", "remove", node_id, already_done_message="there is no member")

    async def _stop_and_erase(self, node_id: str) -> None:
        await asyncio.to_thread(self._cluster.stop, [node_id])
        await asyncio.to_thread(shutil.rmtree, self._cluster.node(node_id).data)

    async def wait_for_history(self) -> None:
        async def is_complete() -> bool:
            status = await self._drill.view(await self._drill.leader())
            return status is not None and all(
                (row["history"] or {}).get("state") == "complete" for row in status["nodes"]
            )

        await wait_until(is_complete, "every member to have the complete history")

    @asynccontextmanager
    async def _exclusive_process_control(self) -> AsyncIterator[None]:
        """Lets one event at a time stop or start nodes. First checks for crashes, which a start would hide."""
        async with self._process_lock:
            for node_id in self._drill.unexpected_exits():
                raise EventFailed(f"{node_id} exited unexpectedly:\n{self._cluster.log_tail(node_id)}")
            self._drill.allowed_exits.update(self._drill.ids)
            yield
            self._drill.allowed_exits.clear()

    async def _are_responding(self, node_ids: list[str]) -> bool:
        urls = [self._cluster.node(node_id).http for node_id in node_ids]
        credentials = self._cluster.trust()
        return all([await asyncio.to_thread(ready_checks, url, trust=credentials) for url in urls])

    async def _read_metric(self, node_id: str, name: str) -> float:
        """Returns the value of a node's metric, or 0 if the node does not respond."""
        response = await self._drill.http_client.get(node_id, "/metrics")
        match = re.search(rf"^lastgood_{name} (\S+)$", response.raw.decode(), re.MULTILINE)
        return float(match[1]) if match else 0.0
