"""Events that affect the nodes: a partition, kills, a full disk, the replacement of members, and a forced recovery."""

import asyncio
import dataclasses
import math
import re
import shutil
import signal
import sqlite3
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final, cast

from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.full_disk import MARKER_FILE
from lastgood_server.chaos.game_day.healthy_deploy import deploy_during_node_loss
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.game_day.record import GameRecord
from lastgood_server.chaos.game_day.traffic import RETRYING_ROOM
from lastgood_server.chaos.network.links import SharedAddresses
from lastgood_server.cluster.config import load_config
from lastgood_server.node.archive.worker import CHANGES_FILE
from lastgood_server.tools.local import NODES_MAX
from lastgood_server.tools.local_config import write_config
from lastgood_server.tools.probe import ready_checks

WAIT_S_MAX: Final = 900.0  # only detects a hang; late in a long run, copying the history takes minutes
TRANSFER_BYTES_PER_S: Final = 200_000  # slow enough to cut the transfer in the middle
REPEATED_KILLS: Final = 3
FULL_DISK_S: Final = 4.0
RECOVERIES: Final = 2  # during the first, the archive is locked
PLAY_S: Final = 3.0  # between two kills or recoveries


async def wait_until[T](condition: Callable[[], Awaitable[T | None]], subject: str) -> T:
    """Polls `condition` and returns its first true result. Raises EventFailed after `WAIT_S_MAX`."""
    deadline = time.monotonic() + WAIT_S_MAX
    while not (result := await condition()):
        if time.monotonic() > deadline:
            raise EventFailed(f"waited {WAIT_S_MAX:g} s for {subject}")
        await asyncio.sleep(0.2)
    return result


class Incidents:
    """Injects node faults and performs maintenance. It calls `update_endpoints` whenever the members change."""

    def __init__(
        self, drill: FaultDrill, operator: Operator, record: GameRecord, update_endpoints: Callable[[], None]
    ) -> None:
        self._fault_times = record.fault_times
        self._drill = drill
        self._operator = operator
        self._update_endpoints = update_endpoints
        self._cluster = drill.cluster
        self._fabric = cast("SharedAddresses", drill.fabric)
        self._process_lock = asyncio.Lock()

    async def kill(self, *, all_nodes: bool) -> None:
        """Kills the leader or all nodes, restarts them, and waits until the cluster has a leader again."""
        async with self._exclusive_process_control():
            await self._kill_and_restart(self._drill.ids if all_nodes else [await self._drill.leader()])

    async def kill_repeatedly(self) -> None:
        """Kills a random node several times, each time shortly after it has started."""
        async with self._exclusive_process_control():
            victim = self._drill.rng.choice(self._drill.ids)
            for _ in range(REPEATED_KILLS):
                await self._kill_and_restart([victim])
                await asyncio.sleep(self._drill.rng.uniform(0, PLAY_S))

    async def _kill_and_restart(self, victims: list[str]) -> None:
        await self._kill(victims)
        await asyncio.sleep(2.0)
        await self._restart(victims)
        self._operator.outage_ended_at = time.monotonic()

    async def _kill(self, victims: list[str]) -> None:
        drill = self._drill
        self._operator.outage_ended_at = math.inf
        drill.say(f"kill -9 of {', '.join(victims)}")
        self._fault_times.append(time.monotonic())
        if victims == drill.ids:
            await drill.signal_all(signal.SIGKILL)
        await asyncio.gather(*map(drill.kill, victims))

    async def _restart(self, node_ids: list[str]) -> None:
        await asyncio.gather(*map(self._drill.restart, node_ids))
        await wait_until(lambda: self._are_responding(node_ids), "the killed nodes to start")
        await self._drill.leader()

    async def fill_disk(self) -> None:
        """Makes the disk of a random node appear full for a few seconds."""
        drill = self._drill
        victim = drill.rng.choice(drill.ids)
        marker = self._cluster.folder / victim / MARKER_FILE

        async def is_full() -> bool:
            return await self._read_metric(victim, "disk_full") == 1

        async with self._exclusive_process_control():
            self._operator.outage_ended_at = math.inf  # a leader refuses writes until it has handed over
            drill.say(f"filling the disk of {victim}")
            drill.timeline.begin("disk-full", [victim])
            self._fault_times.append(time.monotonic())
            marker.touch()
            await wait_until(is_full, f"{victim} to report its full disk")
            await asyncio.sleep(FULL_DISK_S)
            marker.unlink()
            drill.timeline.end("disk-full", [victim])
            await wait_until(lambda: drill.get_json(victim, "/readyz"), f"{victim} to be ready")
            self._operator.outage_ended_at = time.monotonic()

    async def force_recovery(self) -> None:
        """Kills all nodes, and follows "A majority is lost" in docs/recovery.md while the clients keep saving."""
        drill = self._drill
        await self.wait_for_history()
        async with self._exclusive_process_control():
            await self._kill(drill.ids)
            log_ends = await asyncio.gather(*map(self._log_end, drill.ids))
            _, survivor = max(zip(log_ends, drill.ids, strict=True))  # it has every acknowledged save
            for number in range(1, RECOVERIES + 1):
                if number > 1:
                    await self._kill([survivor])
                cluster_id = f"recovered-{number}"
                drill.say(f"recovering {survivor} as the cluster {cluster_id}")
                await self._operator.run("recover", self._cluster.node(survivor).data, "--as", cluster_id, "--yes")
                self._configure_to_join(survivor, cluster_id)
                # The lock ensures that new saves arrive before the node has archived its replayed journal.
                with self._locked_archive(survivor) if number == 1 else nullcontext():
                    await self._restart([survivor])
                    self._operator.outage_ended_at = time.monotonic()
                    await self._wait_for_save(survivor)
                await asyncio.sleep(PLAY_S)
            lost_ids = [node_id for node_id in drill.ids if node_id != survivor]
            for node_id in lost_ids:
                await self._stop_and_erase(node_id)
                self._configure_to_join(node_id, cluster_id)
                await drill.restart(node_id)
        for node_id in lost_ids:
            await self._add_member(node_id)

    @contextmanager
    def _locked_archive(self, node_id: str) -> Iterator[None]:
        """Opens the archive of a stopped node as another program might, so that the node cannot open it."""
        with closing(sqlite3.connect(Path(self._cluster.node(node_id).data, CHANGES_FILE))) as connection:
            connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
            yield

    async def _wait_for_save(self, node_id: str) -> None:
        get_room = partial(self._drill.get_json, node_id, f"/v1/spaces/{RETRYING_ROOM}")
        first_lvc = (await wait_until(get_room, f"{node_id} to serve reads"))["lvc"]

        async def is_saved() -> bool:
            room = await get_room()
            return room is not None and room["lvc"] > first_lvc

        await wait_until(is_saved, f"a save of {RETRYING_ROOM}")

    async def _log_end(self, node_id: str) -> tuple[int, int]:
        """Returns the last term and index of a stopped node, which `recover` shows before it asks for confirmation."""
        _, output = await self._operator.attempt("recover", self._cluster.node(node_id).data)
        if (log_end := re.search(r"term (\d+), entry (\d+)", output)) is None:
            raise EventFailed(f"`lastgood recover` did not report where the log of {node_id} ends:\n{output}")
        return int(log_end[1]), int(log_end[2])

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
        await self._operator.run("leader", "move", victim, retry_message="did not take over within")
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
            self._configure_to_join(new_id, cluster.cluster_id)
            await drill.restart(new_id)
        await self._add_member(new_id)
        self._update_endpoints()
        if not reuse_id:
            await self._remove_member(old_id)
            async with self._exclusive_process_control():
                await self._stop_and_erase(old_id)
                cluster.forget(old_id)
            self._update_endpoints()
        drill.timeline.end("replacement", [old_id])
        drill.say(f"the replacement of {old_id} is a member with the ID {new_id}")

    def _configure_to_join(self, node_id: str, cluster_id: str) -> None:
        cluster = self._cluster
        self._fabric.address_of(cluster.node(node_id))  # creates the proxies of a new node
        config = load_config(str(cluster.folder / node_id / "node.toml"), {})
        peers = tuple(self._fabric.peers_of(node_id, cluster.nodes))
        write_config(cluster.folder, dataclasses.replace(config, cluster_id=cluster_id, join=True, peers=peers))

    async def _add_member(self, node_id: str) -> None:
        address = self._fabric.address_of(self._cluster.node(node_id))
        options = "--raft", address.raft, "--bulk", address.bulk, "--http", address.http, "--wait", "120"
        await self._operator.run("members", "add", node_id, *options)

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
    async def without_kills(self) -> AsyncIterator[None]:
        """Waits until the current kill has ended, and delays the next one until the block ends."""
        async with self._process_lock:
            yield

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
