"""Replicas in one process with real sockets and files, for behaviour that the simulation cannot cover."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.consensus.replica import (
    EntryCommitted,
    LeaderUnknown,
    NotLeader,
    Replica,
    ReplicaConfig,
    Unknown,
)
from lastgood_server.cluster.identity import load_or_create
from lastgood_server.tools.localfiles import LocalNode
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.unit.cluster.consensus.little_cluster import ListMachine

JOURNAL = JournalConfig(bytes_max=8 << 20, segment_bytes=1 << 20, cache_bytes=4 << 20)


class Machine(ListMachine):
    async def install(self, base: Any, source: str) -> Any:
        raise AssertionError("nobody lags here")


class Site:
    """Three replicas on ports of the kernel's choice. The greater id dials, so ports are known in time."""

    def __init__(self, folder: Any, **times: Any) -> None:
        self.times = times
        self.folder, self.replicas, self.fatal = folder, {}, []
        self.ports: dict[str, int] = {}
        self.seen_by: dict[str, dict[str, int]] = {}  # node -> where it is told that others are

    async def start(self, node_id: str) -> Replica:
        disk = RealDisk()
        folder = str(self.folder / node_id)
        identity = load_or_create(disk, folder, cluster_id="test", node_id=node_id)
        seen = self.ports | self.seen_by.get(node_id, {})
        peers = {other: ("127.0.0.1", seen.get(other, 1)) for other in ("a", "b", "c") if other != node_id}
        listen = ("127.0.0.1", self.ports.get(node_id, 0))
        config = ReplicaConfig(node_id, "test", identity.incarnation, listen, peers, **self.times)
        replica = Replica(
            config=config,
            journal=RaftJournal.open(disk, folder + "/journal", JOURNAL),
            machine=Machine(),
            now=time.monotonic,
            random=random.Random(node_id).random,
            wall_ms=lambda: 0,
            on_fatal=self.fatal.append,
        )
        await replica.start()
        self.ports[node_id] = replica.port
        self.replicas[node_id] = replica
        return replica

    async def kill(self, node_id: str) -> None:
        """As SIGKILL looks from outside: the sockets close, nobody is asked."""
        replica = self.replicas.pop(node_id)
        replica._stopped = True
        replica._ticks.stop()
        await replica._network.stop()
        replica._syncer.stop()
        replica.journal.close()

    async def leader(self) -> Replica:
        await until(lambda: any(replica.accepting_writes for replica in self.replicas.values()))
        return next(replica for replica in self.replicas.values() if replica.accepting_writes)

    async def close(self) -> None:
        await asyncio.gather(*(replica.stop() for replica in self.replicas.values()))
        for replica in self.replicas.values():
            replica.journal.close()
        assert self.fatal == []


async def until(condition: Callable[[], Any], seconds: float = 60.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.002)


async def propose(replica: Replica, command: bytes) -> Any:
    answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    replica.propose(command, answer.set_result)
    return await asyncio.wait_for(answer, 60)


@pytest.fixture
async def site(tmp_path: Any) -> Any:
    """The three share a loop. On a busy machine one tick of it may take seconds, and the leader must stay."""
    site = Site(tmp_path, election_min_s=5, election_max_s=10, quorum_timeout_s=15)
    for node_id in ("a", "b", "c"):
        await site.start(node_id)
    site.replicas["a"].core.engine.hurry_election(time.monotonic())
    yield site
    await site.close()


async def retried(call: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.timeout(60):
        while True:
            with suppress(LeaderUnknown):
                return await call()
            await asyncio.sleep(0.01)


async def test_committed_command_is_readable_on_every_member(site: Site) -> None:
    leader = await site.leader()
    outcome = await propose(leader, b"hello" * 50_000)
    assert isinstance(outcome, EntryCommitted)
    for replica in site.replicas.values():
        assert await retried(replica.read_index) >= outcome.index
        assert replica.machine.commands()[-1] == b"hello" * 50_000
    follower = next(replica for replica in site.replicas.values() if replica.role == "follower")
    assert await propose(follower, b"no") == NotLeader(leader.config.node_id)
    await until(lambda: all(status.reachable and status.match_index for status in leader.peers()))


@pytest.mark.slow
async def test_many_commands_keep_their_order(site: Site) -> None:
    leader = await site.leader()
    commands = [b"%06d" % number * 200 for number in range(2000)]
    proposed = []
    for command in commands:
        proposed.append(asyncio.create_task(propose(leader, command)))
        if len(proposed) % 100 == 0:
            await asyncio.sleep(
                0
            )  # all in one tick of the loop that three nodes share would leave no time for heartbeats
    assert all(isinstance(outcome, EntryCommitted) for outcome in await asyncio.gather(*proposed))
    for replica in site.replicas.values():
        await retried(replica.read_index)
        assert replica.machine.commands()[-2000:] == commands
    assert leader.sync_count < 2000


@pytest.mark.slow
async def test_leader_that_cannot_apply_transfers_leadership(site: Site) -> None:
    """A committed entry waits for a page repair, so the leader cannot wait for its response. The successor has the
    entry."""
    leader = await site.leader()
    for replica in site.replicas.values():
        replica.machine.jobs_may_end = replica is not leader
    waits = asyncio.ensure_future(propose(leader, b"job"))
    others = [replica for replica in site.replicas.values() if replica is not leader]
    await until(lambda: all(b"job" in replica.machine.commands() for replica in others))
    assert not await leader.move_leadership(0.2) and not waits.done()
    assert await leader.move_leadership(answered=False)
    assert isinstance(await waits, Unknown) and b"job" not in leader.machine.commands()
    other = await site.leader()
    assert other is not leader and isinstance(await propose(other, b"after"), EntryCommitted)
    leader.machine.jobs_may_end = True
    await until(lambda: leader.machine.commands()[-2:] == [b"job", b"after"])


async def test_node_of_another_cluster_is_rejected(site: Site, tmp_path: Any) -> None:
    await site.leader()
    disk = RealDisk()
    stranger = ReplicaConfig("d", "elsewhere", "x", ("127.0.0.1", 0), {"a": ("127.0.0.1", site.ports["a"])})
    replica = Replica(
        config=stranger,
        journal=RaftJournal.open(disk, str(tmp_path / "d"), JOURNAL),
        machine=Machine(),
        now=time.monotonic,
        random=random.Random(4).random,
        wall_ms=lambda: 0,
        on_fatal=site.fatal.append,
    )
    await replica.start()
    await until(lambda: "this is cluster test, not elsewhere" in (replica.peers()[0].problem or ""))
    await replica.stop()
    replica.journal.close()


async def test_large_command_on_a_slow_link_causes_no_election(tmp_path: Any) -> None:
    site = Site(tmp_path, election_min_s=1.2, election_max_s=2.0, quorum_timeout_s=2.8)  # a command takes 2.7 s
    await site.start("a")
    first = LocalNode("a", None, "http://127.0.0.1:1", f"127.0.0.1:{site.ports['a']}", "127.0.0.1:1", "")
    with Fabric() as fabric:
        (seen,) = fabric.peers_of("b", [first])
        fabric.start()
        for way in ("ab", "ba"):
            fabric.shape(*way, rate=750_000)
        site.seen_by["b"] = {"a": int(seen.raft.rpartition(":")[2])}
        for node_id in ("b", "c"):
            await site.start(node_id)
        await site.leader()
        await site.kill("c")
        leader = await site.leader()
        term = leader.term
        outcomes = await asyncio.gather(*(propose(leader, bytes([number]) * 2_000_000) for number in range(3)))
        assert all(isinstance(outcome, EntryCommitted) for outcome in outcomes)
        assert leader.role == "leader" and leader.term == term
        await site.close()


async def test_failed_fsync_halts_the_node_and_acknowledges_nothing() -> None:
    disk, fatal, outcomes = SimDisk(seed=5), [], []
    replica = Replica(
        config=ReplicaConfig("a", "test", "a-1", ("127.0.0.1", 0), {}),
        journal=RaftJournal.open(disk, "/journal", JOURNAL),
        machine=Machine(),
        now=time.monotonic,
        random=random.Random(1).random,
        wall_ms=lambda: 0,
        on_fatal=fatal.append,
    )
    await replica.start()
    await until(lambda: replica.accepting_writes)
    disk.fail_sync = lambda path: True
    replica.propose(b"lost", outcomes.append)
    await until(lambda: fatal)
    replica.propose(b"late", outcomes.append)
    with pytest.raises(LeaderUnknown):
        await replica.read_index()
    await replica.stop()
    assert isinstance(fatal[0], FailStop) and len(fatal) == 1
    assert not any(isinstance(outcome, EntryCommitted) for outcome in outcomes) and len(outcomes) == 2
