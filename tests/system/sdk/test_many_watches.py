"""Thousands of watches in one client.

The clients here poll for longer than a test may take, so a call that has to wait for a poll fails the test.
"""

import asyncio
import os
from contextlib import closing
from functools import partial

import aiohttp
import apsw
import pytest
from click.testing import CliRunner

import lastgood
import lastgood.sqlite
from lastgood.connection.calls import is_long_poll
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.cluster.service.reading.waits import WAITS_MAX
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of
from tests.waiting import PATIENT_QUEUE, eventually

pytestmark = pytest.mark.cluster
connect = partial(lastgood.connect, timeout_s=900)
HANG_S = 60


def polls_in_flight(store: lastgood.Store) -> list[int]:
    """Returns the number of long polls in flight on each connection that has any, including cancelled ones."""
    router = store.stream._long_polls
    streams = [store.stream, *(router._overflow_streams if router else ())]
    # A watch begins with an ordinary read, which must not be mistaken for its poll.
    counts = [sum(is_long_poll(call.args) for call in stream._calls._in_flight.values()) for stream in streams]
    return [count for count in counts if count]


async def wait_for_polls(store: lastgood.Store, count: int) -> None:
    async def are_all_sent() -> bool:
        return sum(polls_in_flight(store)) >= count

    await eventually(are_all_sent, "the polls were not sent")


async def cancel(tasks: list[asyncio.Future]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def node_refuses_polls(url: str, index: int) -> bool:
    async with aiohttp.request("GET", f"{url}/v1/watch?space=other&index={index}&wait=1ms") as response:
        return response.status == 429


@pytest.mark.slow
@pytest.mark.parametrize("release", ["current", LAST])
async def test_10_000_watches_delay_no_call_and_end_when_cancelled(tmp_path, release) -> None:
    environ = None if release == "current" else environ_of(release)
    with LocalCluster.create(tmp_path / "cluster", nodes=1, settings=PATIENT_QUEUE, env=environ).up() as cluster:
        url = cluster.endpoints[0]
        async with connect(url) as store:
            rooms = [await store.space(f"room-{number}", create=True) for number in range(100)]
            index = (await store.watched("other")).index

            async def next_version(room: lastgood.Space) -> int:
                return await anext(version.lvc async for version in room.watch() if version.lvc)

            watches = [asyncio.create_task(next_version(rooms[number % 100])) for number in range(WAITS_MAX)]
            await eventually(partial(node_refuses_polls, url, index), "not all watches reached the node")
            async with asyncio.timeout(HANG_S):
                await rooms[0].save("changed")
                assert await asyncio.gather(*watches[::100]) == [1] * 100

            # Some watches remain on every connection. A second client needs the places of all the others.
            await cancel([watch for number, watch in enumerate(watches) if number % 100 != 1])
            async with connect(url) as other_store:
                await other_store.cluster()
                polls = [asyncio.ensure_future(other_store.watched("other", index=index)) for _ in range(9_000)]
                await wait_for_polls(other_store, 9_000)

                async def has_capacity() -> bool:
                    return not await node_refuses_polls(url, index)

                await eventually(has_capacity, "the node still has the cancelled polls")
                await cancel(polls)
            async with asyncio.timeout(HANG_S):
                await rooms[1].save("changed")
                assert await asyncio.gather(*watches[1::100]) == [1] * 100


async def test_polls_of_spaces_and_keys_as_the_first_calls_delay_no_save(running) -> None:
    async with connect(running.endpoints) as store:
        await store.put("lobby", 0)
        await store.kv.put("motd", b"old")
        space_index = (await store.watched("lobby")).index
        key_index = (await store.kv.list("motd")).index
    async with connect(running.endpoints) as store, asyncio.timeout(HANG_S):
        space_polls = asyncio.gather(*(store.watched("lobby", index=space_index) for _ in range(1_100)))
        key_polls = asyncio.gather(*(store.kv.list("motd", index=key_index) for _ in range(1_100)))
        await wait_for_polls(store, 1_024)
        await store.put("lobby", 1)
        await store.kv.put("motd", b"new")
        assert {response.spaces[0].lvc for response in await space_polls} == {2}
        assert {response.entries[0].value for response in await key_polls} == {b"new"}


async def test_cancelled_polls_leave_guards_locks_and_other_polls_intact(running) -> None:
    with lastgood.sync.connect(running.endpoints, timeout_s=900) as blocking_store:
        store = blocking_store._wrapped
        room = blocking_store.space("guarded", create=True)
        index = blocking_store._worker.run(lambda: store.watched("quiet")).index

        async def poll_and_cancel() -> None:
            main_link = store.stream._link
            descriptor_count = len(os.listdir("/proc/self/fd"))
            cancelled_polls = [asyncio.ensure_future(store.watched("quiet", index=index)) for _ in range(1_500)]
            short_poll = asyncio.ensure_future(store.watched("quiet", index=index, wait=2))
            await wait_for_polls(store, 1_500)
            # As after a leader change, the polls remain on a connection that has been replaced.
            await store.stream._long_polls._overflow_streams[0]._switch_to(running.endpoints[0])
            await cancel(cancelled_polls)
            assert (await short_poll).spaces == []

            async def are_connections_closed() -> bool:
                return len(os.listdir("/proc/self/fd")) <= descriptor_count

            await eventually(are_connections_closed, "the connections of the polls are still open")
            assert polls_in_flight(store) == [128] and store.stream._link is main_link

        with closing(lastgood.sqlite.connect(blocking_store, "shop.db")) as db:
            with room.guard("v2", deadline_s=300, holder_s=10) as update:
                db.execute("begin immediate; create table items(id)")
                blocking_store._worker.run(poll_and_cancel)
                room.save("kept")
            other = lastgood.sqlite.connect(blocking_store, "shop.db", timeout=0.05)
            with closing(other), pytest.raises(apsw.BusyError, match="database is locked"):
                await asyncio.to_thread(other.execute, "begin immediate")
            db.execute("commit")
        assert (update.state, room.load()) == ("confirmed", "kept")


@pytest.mark.slow
async def test_watches_in_a_fleet_delay_no_call(started) -> None:
    clusters = {name: started() for name in "ab"}
    arguments = ["fleet", "create", *(f"{name}={cluster.endpoints[0]}" for name, cluster in clusters.items())]
    assert (await asyncio.to_thread(CliRunner().invoke, cli, arguments)).exit_code == 0
    async with connect(clusters["a"].endpoints) as store, asyncio.timeout(HANG_S):
        rooms = [await store.space(f"room-{number}", create=True) for number in range(10)]
        members = (await store.fleet()).members.values()
        assert {room.store for room in rooms} == set(members)
        index = (await store.watched(prefix="room-")).index

        async def next_version(versions) -> int:
            return await anext(version.lvc async for version in versions if version.lvc)

        watches = [next_version(room.watch()) for room in rooms for _ in range(300)]
        watches += [next_version(store.watch("room-")) for _ in range(100)]
        all_watches = asyncio.gather(*watches)
        prefix_polls = asyncio.gather(*(store.watched(prefix="room-", index=index) for _ in range(1_100)))
        for member in members:
            await wait_for_polls(member, 1_024)
        for room in rooms:
            await room.save("changed")
        assert set(await all_watches) == {1}
        assert all(response.spaces != [] for response in await prefix_polls)


@pytest.mark.slow
async def test_all_watches_leave_a_leader_that_is_cut_off(tmp_path) -> None:
    with Fabric() as fabric, fabric.cluster(tmp_path).up() as cluster:
        async with connect(cluster.endpoints) as store:
            room = await store.space("room", create=True)
            leader = (await store.cluster()).leader

            async def is_at_leader() -> bool:
                await room.info()
                return store.stream._link.node == leader

            async def wait_for_change() -> int:
                return await anext(version.lvc async for version in room.watch() if version.lvc)

            await eventually(is_at_leader, "the client has not moved to the leader")
            watches = [asyncio.ensure_future(wait_for_change()) for _ in range(300)]
            await wait_for_polls(store, len(watches))
            fabric.partition([leader], [node.id for node in cluster.nodes if node.id != leader])
            await room.save(1)
            assert await asyncio.wait_for(asyncio.gather(*watches), HANG_S) == [1] * len(watches)


async def test_all_watches_follow_a_new_connection_to_a_sole_endpoint(tmp_path) -> None:
    """The endpoint may be a load balancer, which leads the new connection to another node."""
    with LocalCluster.create(tmp_path / "c", nodes=1).up() as cluster:
        async with connect(cluster.endpoints) as store:
            room = await store.space("room", create=True)

            async def wait_for_change() -> int:
                return await anext(version.lvc async for version in room.watch() if version.lvc)

            watches = [asyncio.ensure_future(wait_for_change()) for _ in range(300)]
            await wait_for_polls(store, len(watches))
            (overflow_stream,) = store.stream._long_polls._overflow_streams
            old_link = overflow_stream._link
            store.stream.disconnect()
            await room.save(1)
            assert await asyncio.wait_for(asyncio.gather(*watches), HANG_S) == [1] * len(watches)
            assert overflow_stream._link is not old_link


async def test_closing_a_client_is_not_logged_as_an_outage_of_its_watch(running, caplog):
    async with connect(running.endpoints) as store:
        versions = store.watch(prefix="closed-")
        next_version = asyncio.ensure_future(anext(versions))
        await wait_for_polls(store, 1)
    with pytest.raises(RuntimeError, match="closed"):
        await next_version
    assert [record for record in caplog.records if record.name == "lastgood.watch"] == []
