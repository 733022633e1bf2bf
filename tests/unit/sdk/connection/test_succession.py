"""A client stays with its cluster, or moves permanently to the successor that `lastgood recover` created."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine

import pytest

import lastgood
from tests.unit.sdk.conftest import QUICK
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.fake_node import FakeNode

pytestmark = pytest.mark.usefixtures("steady_clock")

OLD, NEW, FOREIGN, SILENT = ["aa 0 aa games"], ["bb 1 aa games-2", "aa"], ["cc 0 cc games"], list[str]()
Start = Callable[[list[str]], Coroutine[None, None, FakeNode]]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    """Starts a node of a cluster of its own, with the identity that is given. All have a space `room`."""
    nodes: list[FakeNode] = []

    async def start_one(identity: list[str]) -> FakeNode:
        cluster = FakeCluster()
        node = FakeNode(cluster, 0)
        await node.start()
        nodes.append(node)
        async with lastgood.connect(node.url, timing=QUICK) as store:
            await (await store.space("room", create=True)).write(0, b"good")
        cluster.identity, cluster.urls = identity, [node.url]
        return node

    yield start_one
    for node in nodes:
        await node.stop()


async def test_client_moves_to_the_successor_and_never_returns(start: Start) -> None:
    old, new = await start(OLD), await start(NEW)
    async with lastgood.connect([old.url, new.url], timing=QUICK) as store:
        await store.space("room")
        port = int(old.url.rpartition(":")[2])
        await old.stop()
        room = await store.space("room")
        await room.write(0, b"more")
        assert new.cluster.spaces["room"].content == b"more"
        await old.start(port)
        await new.stop()
        with pytest.raises(lastgood.Unavailable, match=r"games \(aa\), but this client works with games-2 \(bb\)"):
            await room.read()
    assert old.cluster.spaces["room"].content == b"good"


@pytest.mark.parametrize(("first", "later"), [(OLD, FOREIGN), (NEW, OLD)])
async def test_client_rejects_unrelated_and_superseded_clusters(
    start: Start, first: list[str], later: list[str]
) -> None:
    node, other = await start(first), await start(later)
    async with lastgood.connect(node.url, timing=QUICK) as store:
        room = await store.space("room")
        port = int(node.url.rpartition(":")[2])
        await node.stop()
        await other.stop()
        await other.start(port)
        with pytest.raises(lastgood.WrongCluster, match="this client works with games"):
            await room.write(0, b"lost")
    assert other.cluster.spaces["room"].content == b"good"


async def test_new_member_without_an_identity_does_not_reset_the_check(start: Start) -> None:
    node, joining, foreign = await start(OLD), await start(["?", "aa"]), await start(FOREIGN)
    async with lastgood.connect([node.url, joining.url, foreign.url], timing=QUICK) as store:
        for one in (node, joining):
            await store.space("room")
            await one.stop()
        with pytest.raises(lastgood.Unavailable, match="this client works with games"):
            await store.space("room")


async def test_nodes_of_older_releases_are_accepted_during_an_upgrade(start: Start) -> None:
    for first, later in ((OLD, SILENT), (SILENT, OLD)):
        node, other = await start(first), await start(later)
        async with lastgood.connect([node.url, other.url], timing=QUICK) as store:
            await store.space("room")
            await node.stop()
            assert await (await store.space("room")).read() == b"good"


async def test_write_sent_to_the_old_cluster_is_not_retried_on_its_successor(start: Start) -> None:
    """The successor may have it already, and knows neither session nor key."""
    old, new = await start(OLD), await start(NEW)
    async with lastgood.connect([old.url, new.url], timing=QUICK) as store:
        room = await store.space("room")
        await room.write(0, b"more")
        old.cluster.mute = {0}
        sent = asyncio.ensure_future(room.write(0, b"sent"))
        await asyncio.sleep(0.05)
        await old.stop()
        with pytest.raises(lastgood.UnknownOutcome, match="recovered as a new cluster"):
            await sent
        await room.resync()
        await room.write(0, b"next")
    assert [op for op, _ in new.cluster.applied].count("putData") == 2, "the fixture's and the last one"
