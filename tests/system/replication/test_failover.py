"""Clients and followers switch to a new leader promptly, but stay with a leader that is merely slow.

Every other recovery path takes at least a minute here, which is longer than the tests wait. Therefore no test has to
measure time.
"""

import asyncio
import itertools
from contextlib import suppress

import aiohttp
import pytest

import lastgood
from lastgood_server.chaos.network.proxied import Fabric
from tests.waiting import PATIENT, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.elections]
TIMING = lastgood.Timing(timeout_s=600, heartbeat_s=120, connect_s=120, stall_s=120, unreachable_s=120)
SETTINGS = {"election_ms_max": 1500, "leader_fallback_ms": 60_000, "request_timeout_ms": 60_000}
SOON_S = 30
names = (f"room-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with Fabric() as fabric, fabric.cluster(tmp_path_factory.mktemp("cluster"), settings=SETTINGS).up() as cluster:
        yield cluster, fabric


@pytest.fixture
async def net(world):
    """The cluster, its network, its leader, and the URLs with the leader's first."""
    cluster, fabric = world
    async with lastgood.connect(cluster.endpoints) as store, asyncio.timeout(60):
        status = await store.cluster()
        while not all(node.safe_to_restart for node in status.nodes):
            await asyncio.sleep(0.05)
            status = await store.cluster()
    leader = cluster.node(status.leader)
    yield cluster, fabric, leader.id, [leader.http, *(url for url in cluster.endpoints if url != leader.http)]
    fabric.clear()
    cluster.resume(leader.id)


@pytest.mark.parametrize("frozen", [False, True], ids=["cut off", "frozen"])
async def test_calls_fail_over_from_a_silent_leader_and_are_applied_once(net, frozen):
    cluster, fabric, leader, urls = net
    async with lastgood.connect(urls, timing=TIMING) as store, lastgood.connect(urls[1], timing=TIMING) as beside:
        room = await store.space(next(names), create=True)
        same_room = await beside.space(room.name)
        await asyncio.gather(room.write(0, b"x"), same_room.write(0, b"x"))
        (cluster.pause if frozen else fabric.isolate)(leader)
        async with asyncio.timeout(SOON_S), lastgood.connect(urls, timing=TIMING) as newcomer:
            writes = room.write(0, b"y"), same_room.write(0, b"y"), room.write(0, bytes(5 << 20))  # the last by HTTP
            *done, _ = await asyncio.gather(*writes, newcomer.space(room.name))
        assert sorted(one.lvc for one in done) == [3, 4, 5]
        assert (await room.info()).lvc == 5


async def test_client_stays_with_a_slow_leader(net):
    _, fabric, leader, urls = net
    async with lastgood.connect(urls, timing=TIMING) as store:
        room = await store.space(next(names), create=True)
        term, link = (await store.cluster()).term, store.stream._link
        for src, dst in fabric.pairs():
            if dst == leader:
                fabric.shape(src, dst, delay_ms=600)  # followers hear it as ever, and their answers are late
        writing = room.write(0, b"x")
        await eventually(lambda: store.stream._discovery.polls)
        assert (await writing).lvc == 1
        assert store.stream._link is link or (await store.cluster()).term > term  # a busy machine may cause an election


async def test_leadership_transfer_fails_no_http_request(started):
    cluster = started(nodes=3, settings=SETTINGS | PATIENT)  # it would notice an election
    urls = cluster.endpoints
    async with lastgood.connect(urls) as store, aiohttp.ClientSession() as http:
        room = await store.space(next(names), create=True)
        statuses: list[int] = []

        async def write(url: str) -> None:
            while not moving.done():
                async with http.put(f"{url}/v1/spaces/{room.name}/data?offset=0", data=b"x") as answer:
                    statuses.append(answer.status)

        async def move() -> None:
            for node_id in cluster.ids:
                count = len(statuses)
                await eventually(lambda count=count: len(statuses) > count + 6)
                with suppress(lastgood.Conflict):  # it was too slow to take over
                    await store.move_leader(node_id)

        moving = asyncio.create_task(move())
        await asyncio.gather(moving, *map(write, urls))
        assert set(statuses) == {200}
        assert (await room.info()).lvc == len(statuses)
