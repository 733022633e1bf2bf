"""The responses of partitioned or paused nodes, tested with real processes that are connected through proxies."""

import asyncio
import itertools
import time
from contextlib import asynccontextmanager
from functools import partial

import pytest
import pytest_asyncio

from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.probe import cluster_view, leader_of
from tests.waiting import PATIENT, eventually

pytestmark = [pytest.mark.elections, pytest.mark.cluster]
SPACE = "/v1/spaces/room"
numbers = itertools.count(1)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with Fabric() as fabric, fabric.cluster(tmp_path_factory.mktemp("cluster")).up() as cluster:
        yield cluster, fabric


async def settled(ask):
    """The first answer that does not say to ask again, as a node's may that has only just found its leader."""
    async with asyncio.timeout(60):
        while (reply := await ask()).retryable:
            await asyncio.sleep(0.02)
    return reply


@asynccontextmanager
async def reached(cluster, fabric):
    async with SingleAttemptClient({node.id: node.http for node in cluster.nodes}, timeout_s=3) as door:
        assert (await settled(lambda: door.put("n1", SPACE, {}))).outcome == "ok"
        yield Net(cluster, fabric, door)


@pytest_asyncio.fixture
async def net(world):
    """A whole cluster before and after each test, and a door to it."""
    cluster, fabric = world
    async with reached(cluster, fabric) as made:
        try:
            yield made
        finally:
            fabric.clear()
            for node_id in cluster.ids:
                cluster.resume(node_id)
            cluster.start()
            cluster.wait_ready()


class Net:
    def __init__(self, cluster, fabric, door):
        self.cluster, self.fabric, self.door = cluster, fabric, door

    def leader(self, besides=(), within_s=60):
        urls = [node.http for node in self.cluster.nodes if node.id not in besides]
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            found = leader_of(urls, timeout_s=0.5)
            if found is not None and found not in besides:
                return found
        raise TimeoutError(f"no leader besides {besides}")

    def others(self, *ids):
        return [node_id for node_id in self.cluster.ids if node_id not in ids]

    def view(self, node_id):
        return cluster_view(self.cluster.node(node_id).http, timeout_s=60)

    def term(self, node_id):
        return self.view(node_id)["term"]

    async def write(self, node, timeout_s=3, **more):
        """(value, reply) of a write of a number that nobody else writes."""
        value = next(numbers)
        body = {"writes": [{"offset": 0, "data": b"%08d" % value}], **more}
        return value, await self.door.post(node, f"{SPACE}/tx", body, timeout_s=timeout_s)

    async def write_through(self, node, within_s=60):
        """Writes until one is acknowledged."""
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            value, reply = await self.write(node)
            if reply.outcome == "ok":
                return value
        raise TimeoutError(f"{node} acknowledged nothing: {reply.status} {reply.code}")

    async def read(self, node, timeout_s=3, **params):
        first = {"offset": "0", "length": "8", **params}
        reply = await self.door.get(node, f"{SPACE}/data", params=first, timeout_s=timeout_s)
        return int(reply.raw.strip(b"\0") or 0) if reply.outcome == "ok" else None

    async def read_through(self, node, within_s=60):
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            if (value := await self.read(node)) is not None:
                return value
        raise TimeoutError(f"{node} answers no read")


@pytest.mark.promise(of="durability")
async def test_isolated_leader_serves_no_writes_or_linearizable_reads(net):
    old = net.leader()
    before = await net.write_through(old)
    await net.read_through(old)  # after an unplanned election it has only passed the write on
    net.fabric.isolate(old)
    value, reply = await net.write(old, timeout_s=1.5)
    assert reply.outcome != "ok"
    new = net.leader(besides=(old,))
    newest = await net.write_through(new)
    assert await net.read(old, timeout_s=1) is None, "a deposed leader served a linearizable read"
    assert await net.read(old, consistency="stale") in (before, value)
    net.fabric.heal()
    assert await net.read_through(old) == newest, "what a lost leader had alone must go"


async def test_returning_follower_does_not_depose_the_leader(tmp_path):
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster", settings=PATIENT).up() as cluster:
        async with reached(cluster, fabric) as net:
            leader = net.leader()
            victim, term = net.others(leader)[0], net.term(leader)
            await net.read_through(victim)
            fabric.isolate(victim)
            await net.write_through(leader)
            assert await net.read(victim, timeout_s=1) is None
            await eventually(lambda: net.view(victim)["leader"] is None, "it never missed the leader")
            newest = await net.write_through(leader)
            fabric.heal()
            assert await net.read_through(victim) == newest
            assert (net.leader(), net.term(victim)) == (leader, term)


@pytest.mark.parametrize("deaf", [True, False], ids=["hears nobody", "is heard by nobody"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_one_way_partition_allows_writes_and_no_stale_reads(net, deaf, role):
    leader = net.leader()
    victim = leader if role == "leader" else net.others(leader)[0]
    for other in net.others(victim):
        net.fabric.cut(*((other, victim) if deaf else (victim, other)))
    newest = await net.write_through(net.others(victim)[0], within_s=60)
    seen = await net.read(victim, timeout_s=1)
    assert seen in (None, newest)
    net.fabric.heal()
    assert await net.read_through(victim) == newest


async def test_partial_partition_keeps_a_stable_leader(net):
    """Only n2 can reach both n1 and n3, which must not keep deposing each other."""
    ends = net.others("n2")
    net.fabric.partition(ends[:1], ends[1:])
    await net.write_through("n2", within_s=60)
    terms = {net.term("n2")}  # they follow the clock, so their difference does not count elections
    for _ in range(20):
        await net.write_through("n2", within_s=60)
        terms.add(net.term("n2"))
    assert len(terms) <= 4


async def test_only_stale_reads_succeed_without_a_quorum(net):
    leader = net.leader()
    for node in net.cluster.ids:
        net.fabric.isolate(node)
    for node in net.cluster.ids:
        _, reply = await net.write(node, timeout_s=1.5)
        assert reply.outcome in ("refused", "unknown")
        assert await net.read(node, timeout_s=1.5) is None
        assert await net.read(node, consistency="stale") is not None
    net.fabric.heal()
    await net.write_through(leader)


async def test_writes_continue_after_connection_resets(net):
    leader = net.leader()
    for _ in range(5):
        for other in net.others(leader):
            net.fabric.reset(leader, other)
        await net.write_through(leader)
    assert net.leader() in net.cluster.ids


@pytest.mark.promise(of="durability")
async def test_resumed_leader_serves_no_stale_reads(net):
    old = net.leader()
    await net.write_through(old)
    net.cluster.pause(old)
    # These wait in its socket, and are the first that it sees when it wakes up.
    waiting = [asyncio.ensure_future(net.read(old, timeout_s=10)) for _ in range(5)]
    newest = await net.write_through(net.leader(besides=(old,)))
    net.cluster.resume(old)
    assert set(await asyncio.gather(*waiting)) <= {newest, None}
    assert await net.read_through(old) == newest


@pytest.mark.promise(of="durability")
async def test_idempotency_key_applies_a_write_of_unknown_outcome_exactly_once(net):
    """The client times out on an isolated leader, and retries with the same key both during and after the partition."""
    old = net.leader()
    net.fabric.isolate(old)
    body = {"writes": [{"offset": 64, "data": b"once"}]}
    post = partial(net.door.post, path=f"{SPACE}/tx", body=body, key="settle-1")
    await post(old, timeout_s=0.5)
    new = net.leader(besides=(old,))
    answers = [await settled(partial(post, new))]
    net.fabric.heal()
    await net.read_through(old)
    answers += [await settled(partial(post, node)) for node in net.cluster.ids]
    assert [reply.outcome for reply in answers] == ["ok"] * 4, answers
    assert len({reply.body["lvc"] for reply in answers}) == 1
    assert answers[-1].headers["Idempotency-Replayed"] == "true"
