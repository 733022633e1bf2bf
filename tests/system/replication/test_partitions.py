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
SPACE_PATH = "/v1/spaces/room"
unique_values = itertools.count(1)


@pytest.fixture(scope="module")
def proxied_cluster(tmp_path_factory):
    with Fabric() as fabric, fabric.cluster(tmp_path_factory.mktemp("cluster")).up() as cluster:
        yield cluster, fabric


async def retry_until_final(send_request):
    """Returns the first response that is not retryable. A node that has just found its leader may request a retry."""
    async with asyncio.timeout(60):
        while (reply := await send_request()).retryable:
            await asyncio.sleep(0.02)
    return reply


@asynccontextmanager
async def connect(cluster, fabric):
    async with SingleAttemptClient({node.id: node.http for node in cluster.nodes}, timeout_s=3) as client:
        assert (await retry_until_final(lambda: client.put("n1", SPACE_PATH, {}))).outcome == "ok"
        yield ClusterHarness(cluster, fabric, client)


@pytest_asyncio.fixture
async def harness(proxied_cluster):
    """Provides a connected cluster, and repairs all faults after the test so that the next one can reuse it."""
    cluster, fabric = proxied_cluster
    async with connect(cluster, fabric) as new_harness:
        try:
            yield new_harness
        finally:
            fabric.clear()
            for node_id in cluster.ids:
                cluster.resume(node_id)
            cluster.start()
            cluster.wait_ready()


class ClusterHarness:
    """A cluster, the proxies between its nodes, and an HTTP client that does not retry."""

    def __init__(self, cluster, fabric, client):
        self.cluster, self.fabric, self.client = cluster, fabric, client

    def leader(self, excluding=(), timeout_s=60):
        urls = [node.http for node in self.cluster.nodes if node.id not in excluding]
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            leader_id = leader_of(urls, timeout_s=0.5)
            if leader_id is not None and leader_id not in excluding:
                return leader_id
        raise TimeoutError(f"no leader was elected other than {excluding}")

    def others(self, *ids):
        return [node_id for node_id in self.cluster.ids if node_id not in ids]

    def view(self, node_id):
        return cluster_view(self.cluster.node(node_id).http, timeout_s=60)

    def term(self, node_id):
        return self.view(node_id)["term"]

    async def write(self, node, timeout_s=3, **fields):
        """Writes a unique number once. Returns the number and the response."""
        value = next(unique_values)
        body = {"writes": [{"offset": 0, "data": b"%08d" % value}], **fields}
        return value, await self.client.post(node, f"{SPACE_PATH}/tx", body, timeout_s=timeout_s)

    async def write_until_acknowledged(self, node, timeout_s=60):
        """Writes unique numbers until a write is acknowledged, and returns that number."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            value, reply = await self.write(node)
            if reply.outcome == "ok":
                return value
        raise TimeoutError(f"{node} did not acknowledge any write: {reply.status} {reply.code}")

    async def read(self, node, timeout_s=3, **params):
        query = {"offset": "0", "length": "8", **params}
        reply = await self.client.get(node, f"{SPACE_PATH}/data", params=query, timeout_s=timeout_s)
        return int(reply.raw.strip(b"\0") or 0) if reply.outcome == "ok" else None

    async def read_until_served(self, node, timeout_s=60):
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if (value := await self.read(node)) is not None:
                return value
        raise TimeoutError(f"{node} did not serve any read")


@pytest.mark.promise(of="durability")
async def test_isolated_leader_serves_no_writes_or_linearizable_reads(harness):
    old_leader = harness.leader()
    initial_value = await harness.write_until_acknowledged(old_leader)
    await harness.read_until_served(old_leader)  # After an unplanned election, it has only forwarded the write.
    harness.fabric.isolate(old_leader)
    value, reply = await harness.write(old_leader, timeout_s=1.5)
    assert reply.outcome != "ok"
    new_leader = harness.leader(excluding=(old_leader,))
    newest_value = await harness.write_until_acknowledged(new_leader)
    assert await harness.read(old_leader, timeout_s=1) is None, "a deposed leader served a linearizable read"
    assert await harness.read(old_leader, consistency="stale") in (initial_value, value)
    harness.fabric.heal()
    assert await harness.read_until_served(old_leader) == newest_value, (
        "the deposed leader did not discard its uncommitted write"
    )


async def test_returning_follower_does_not_depose_the_leader(tmp_path):
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster", settings=PATIENT).up() as cluster:
        async with connect(cluster, fabric) as harness:
            leader = harness.leader()
            victim, term = harness.others(leader)[0], harness.term(leader)
            await harness.read_until_served(victim)
            fabric.isolate(victim)
            await harness.write_until_acknowledged(leader)
            assert await harness.read(victim, timeout_s=1) is None
            await eventually(
                lambda: harness.view(victim)["leader"] is None,
                "the isolated follower did not notice the loss of its leader",
            )
            newest_value = await harness.write_until_acknowledged(leader)
            fabric.heal()
            assert await harness.read_until_served(victim) == newest_value
            assert (harness.leader(), harness.term(victim)) == (leader, term)


@pytest.mark.parametrize("is_inbound", [True, False], ids=["inbound blocked", "outbound blocked"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_one_way_partition_allows_writes_and_causes_no_stale_reads(harness, is_inbound, role):
    leader = harness.leader()
    victim = leader if role == "leader" else harness.others(leader)[0]
    for other in harness.others(victim):
        harness.fabric.cut(*((other, victim) if is_inbound else (victim, other)))
    newest_value = await harness.write_until_acknowledged(harness.others(victim)[0], timeout_s=60)
    value = await harness.read(victim, timeout_s=1)
    assert value in (None, newest_value)
    harness.fabric.heal()
    assert await harness.read_until_served(victim) == newest_value


async def test_partial_partition_keeps_a_stable_leader(harness):
    """Only n2 can reach both n1 and n3, which must not keep deposing each other."""
    outer_nodes = harness.others("n2")
    harness.fabric.partition(outer_nodes[:1], outer_nodes[1:])
    await harness.write_until_acknowledged("n2", timeout_s=60)
    terms = {harness.term("n2")}  # Terms follow the clock, so their difference is not a count of elections.
    for _ in range(20):
        await harness.write_until_acknowledged("n2", timeout_s=60)
        terms.add(harness.term("n2"))
    assert len(terms) <= 4


async def test_only_stale_reads_succeed_without_a_quorum(harness):
    leader = harness.leader()
    for node in harness.cluster.ids:
        harness.fabric.isolate(node)
    for node in harness.cluster.ids:
        _, reply = await harness.write(node, timeout_s=1.5)
        assert reply.outcome in ("refused", "unknown")
        assert await harness.read(node, timeout_s=1.5) is None
        assert await harness.read(node, consistency="stale") is not None
    harness.fabric.heal()
    await harness.write_until_acknowledged(leader)


async def test_writes_continue_after_connection_resets(harness):
    leader = harness.leader()
    for _ in range(5):
        for other in harness.others(leader):
            harness.fabric.reset(leader, other)
        await harness.write_until_acknowledged(leader)
    assert harness.leader() in harness.cluster.ids


@pytest.mark.promise(of="durability")
async def test_resumed_leader_serves_no_stale_reads(harness):
    old_leader = harness.leader()
    await harness.write_until_acknowledged(old_leader)
    harness.cluster.pause(old_leader)
    # These reads wait in the paused leader's socket, so they are the first requests that it handles on resuming.
    pending_reads = [asyncio.ensure_future(harness.read(old_leader, timeout_s=10)) for _ in range(5)]
    newest_value = await harness.write_until_acknowledged(harness.leader(excluding=(old_leader,)))
    harness.cluster.resume(old_leader)
    assert set(await asyncio.gather(*pending_reads)) <= {newest_value, None}
    assert await harness.read_until_served(old_leader) == newest_value


@pytest.mark.promise(of="durability")
async def test_idempotency_key_applies_a_write_of_unknown_outcome_exactly_once(harness):
    """The client times out on an isolated leader, and retries with the same key both during and after the partition."""
    old_leader = harness.leader()
    harness.fabric.isolate(old_leader)
    body = {"writes": [{"offset": 64, "data": b"once"}]}
    post = partial(harness.client.post, path=f"{SPACE_PATH}/tx", body=body, key="settle-1")
    await post(old_leader, timeout_s=0.5)
    new_leader = harness.leader(excluding=(old_leader,))
    replies = [await retry_until_final(partial(post, new_leader))]
    harness.fabric.heal()
    await harness.read_until_served(old_leader)
    replies += [await retry_until_final(partial(post, node)) for node in harness.cluster.ids]
    assert [reply.outcome for reply in replies] == ["ok"] * 4, replies
    assert len({reply.body["lvc"] for reply in replies}) == 1
    assert replies[-1].headers["Idempotency-Replayed"] == "true"
