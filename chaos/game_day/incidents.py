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

from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.game_day.healthy_deploy import deploy_during_loss
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.network.proxied import SharedFabric
from lastgood_server.cluster.config import load_config
from lastgood_server.tools.local import NODES_MAX
from lastgood_server.tools.local_config import write_config
from lastgood_server.tools.probe import ready_checks

T = TypeVar("T")
WAIT_S_MAX: Final = 900.0  # only detects a hang; late in a long run, copying the history takes minutes
TRANSFER_BYTES_PER_S: Final = 200_000  # slow enough to cut the transfer in the middle


async def until(condition: Callable[[], Awaitable[T | None]], subject: str) -> T:
    deadline = time.monotonic() + WAIT_S_MAX
    while not (result := await condition()):
        if time.monotonic() > deadline:
            raise EventFailed(f"waited {WAIT_S_MAX:g} s for {subject}")
        await asyncio.sleep(0.2)
    return result


class Incidents:
    def __init__(self, arena: ArenaDrill, operator: Operator, update_endpoints: Callable[[], None]) -> None:
        self._arena, self._operator, self._update_endpoints = arena, operator, update_endpoints
        self._cluster, self._fabric = arena.cluster, cast("SharedFabric", arena.fabric)
        self._processes = asyncio.Lock()

    async def kill(self, *, everyone: bool) -> None:
        arena = self._arena
        async with self._changing_processes():
            victims = arena.ids if everyone else [await arena.leader()]
            self._operator.outage_ended = math.inf
            arena.say(f"kill -9 of {', '.join(victims)}")
            if everyone:
                await arena.signal_all(signal.SIGKILL)
            await asyncio.gather(*map(arena.kill, victims))
            await asyncio.sleep(2.0)
            await asyncio.gather(*map(arena.restart, victims))
            await until(lambda: self._respond(victims), "the killed nodes to start")
            await arena.leader()
            self._operator.outage_ended = time.monotonic()

    async def partition(self) -> None:
        """Isolates a follower until it needs a snapshot transfer, cuts that transfer, and makes the node the leader."""
        arena = self._arena
        async with self._processes:  # a kill would move the guard's client to another node, or cost the quorum
            victim = (await arena.followers())[0]
            await until(lambda: arena.ask(victim, "/readyz"), f"{victim} to be ready")
            arena.say(f"isolating {victim} during a guard, until it needs a snapshot transfer")
            finding = await deploy_during_loss(self._operator.urls, self._cluster.trust(), victim, arena.isolate)
            arena.findings.append(finding)
            arena.say(f"the guard has ended: {finding.detail}")
        others = [node_id for node_id in arena.ids if node_id != victim]
        known = {row["id"] for row in await arena.transfers(victim)}
        last_index = max([await self._metric(node_id, "commit_index") for node_id in arena.ids])

        async def is_left_behind() -> bool:
            needed = max(last_index, await self._metric(victim, "commit_index")) + 100
            return all([await self._metric(node_id, "journal_first_index") > needed for node_id in others])

        async def received_bytes() -> int:
            rows = [row for row in await arena.transfers(victim) if row["direction"] == "in" and row["id"] not in known]
            return sum(row["done_bytes"] for row in rows if 0 < row["done_bytes"] < row["total_bytes"])

        await until(is_left_behind, "the journals to be truncated")
        for other in others:
            await arena.shape(other, victim, rate=TRANSFER_BYTES_PER_S)
        await arena.heal()
        arena.say(f"cutting the transfer to {victim} after {await until(received_bytes, 'a transfer'):,} bytes")
        await arena.isolate(victim)
        await asyncio.sleep(3.0)
        for other in others:
            await arena.shape(other, victim)
        await arena.heal()
        await until(lambda: arena.ask(victim, "/readyz"), f"{victim} to complete its transfer")
        await self._operator.run("leader", "move", victim)
        arena.say(f"{victim} has become the leader")

    async def replace(self, old_id: str, *, reuse_id: bool) -> None:
        """Follows "Replacing a node" in docs/operations.md."""
        arena, cluster = self._arena, self._cluster
        arena.say(f"replacing {old_id}")
        arena.timeline.begin("replacement", [old_id])
        reuse_id |= len(arena.ids) == NODES_MAX
        if reuse_id:
            await self._remove_member(old_id)
        async with self._changing_processes():
            if reuse_id:
                await self._erase(old_id)
            new_id = old_id if reuse_id else cluster.add_node()
            address = self._fabric.address_of(cluster.node(new_id))
            config = load_config(str(cluster.folder / new_id / "node.toml"), {})
            peers = tuple(self._fabric.peers_of(new_id, cluster.nodes))
            write_config(cluster.folder, dataclasses.replace(config, join=True, peers=peers))
            await arena.restart(new_id)
        options = "--raft", address.raft, "--bulk", address.bulk, "--http", address.http, "--wait", "120"
        await self._operator.run("members", "add", new_id, *options)
        self._update_endpoints()
        if not reuse_id:
            await self._remove_member(old_id)
            async with self._changing_processes():
                await self._erase(old_id)
                cluster.forget(old_id)
            self._update_endpoints()
        arena.timeline.end("replacement", [old_id])
        arena.say(f"the replacement of {old_id} is a member with the ID {new_id}")

    async def _remove_member(self, node_id: str) -> None:
        await self.wait_for_history()
        await self._operator.run("members", "remove", node_id, done_if="there is no member")

    async def _erase(self, node_id: str) -> None:
        await asyncio.to_thread(self._cluster.stop, [node_id])
        await asyncio.to_thread(shutil.rmtree, self._cluster.node(node_id).data)

    async def wait_for_history(self) -> None:
        async def is_complete() -> bool:
            view = await self._arena.view(await self._arena.leader())
            return view is not None and all((row["history"] or {}).get("state") == "complete" for row in view["nodes"])

        await until(is_complete, "every member to have the complete history")

    @asynccontextmanager
    async def _changing_processes(self) -> AsyncIterator[None]:
        """Lets one event at a time stop or start nodes. First checks for crashes, which a start would hide."""
        async with self._processes:
            for node_id in self._arena.ended():
                raise EventFailed(f"{node_id} exited unexpectedly:\n{self._cluster.log_tail(node_id)}")
            self._arena.may_end.update(self._arena.ids)
            yield
            self._arena.may_end.clear()

    async def _respond(self, node_ids: list[str]) -> bool:
        urls, trust = [self._cluster.node(node_id).http for node_id in node_ids], self._cluster.trust()
        return all([await asyncio.to_thread(ready_checks, url, trust=trust) for url in urls])

    async def _metric(self, node_id: str, name: str) -> float:
        """Returns 0 if the node does not respond."""
        reply = await self._arena.door.get(node_id, "/metrics")
        match = re.search(rf"^lastgood_{name} (\S+)$", reply.raw.decode(), re.MULTILINE)
        return float(match[1]) if match else 0.0
