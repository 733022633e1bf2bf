"""Locks in both Python clients, on one cluster and on a fleet."""

import asyncio
import os
import threading
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import pytest

import lastgood
from lastgood.api import requests

pytestmark = pytest.mark.cluster


@pytest.fixture(params=["cluster", pytest.param("fleet", marks=pytest.mark.slow)])
def urls(request, running):
    return running.endpoints if request.param == "cluster" else request.getfixturevalue("fleet_urls")


@pytest.fixture
def name() -> str:
    return f"match-{os.urandom(6).hex()}"


def count_up(state):
    state["count"] += 1


async def until(condition):
    async with asyncio.timeout(60):
        while not await condition():
            await asyncio.sleep(0.02)


async def is_free(store, name):
    return not await store.locks(name)


async def test_lock_passes_to_a_waiter_with_a_higher_token(urls, name):
    async with lastgood.connect(urls, program="worker 1") as first, lastgood.connect(urls) as second:

        async def wait_for_token():
            async with second.lock(name) as lock:
                return lock.token

        await first.put(name, {"count": 0})
        async with first.lock(name) as lock:
            waiter = asyncio.create_task(wait_for_token())
            for client, timeout in ((second, 0), (second, 0.05), (first, None)):
                with pytest.raises(lastgood.Locked):
                    await client.lock(name, timeout=timeout).__aenter__()
            assert [(row.token, row.program) for row in await second.locks(name)] == [(lock.token, "worker 1")]
            assert await second.states(name, unlocked=True) == []
            assert await second.change(name, count_up) == {"count": 1}
        assert await waiter > lock.token
        assert not lock.lost
        assert [row.space for row in await second.states(name, unlocked=True)] == [name]


async def test_first_calls_of_a_client_share_the_request_that_detects_a_fleet(urls, name):
    async with lastgood.connect(urls) as store:
        probe = store.stream.call_unless_fleet = Mock(wraps=store.stream.call_unless_fleet)
        cancelled, *others = (asyncio.create_task(store.home(name)) for _ in range(10))
        await asyncio.sleep(0)
        cancelled.cancel()
        assert set(await asyncio.gather(*others)) == {await store.home(name)}
        assert probe.call_count == 1


async def test_late_call_does_not_inherit_the_timeout_of_the_request_that_detects_a_fleet(urls):
    async with lastgood.connect(urls) as store:
        probes = [asyncio.Future(), asyncio.Future()]
        store.stream.call_unless_fleet = Mock(side_effect=probes)
        early = asyncio.create_task(store.fleet())
        await asyncio.sleep(0.3)
        late = asyncio.create_task(store.fleet())
        await asyncio.sleep(0)
        probes[0].set_exception(TimeoutError())
        with pytest.raises(TimeoutError):
            await early
        await asyncio.sleep(0.01)
        assert not late.done()
        late.cancel()


WRITES = {
    "put": lambda store, name, handle: store.put(name, {"count": -1}),
    "delete": lambda store, name, handle: store.delete(name),
    "expire": lambda store, name, handle: store.expire(name, "1h"),
    "change": lambda store, name, handle: store.change(name, count_up),
    "atomic": lambda store, name, handle: store.change([name, f"{name}-2"], lambda states: count_up(states[0])),
    "handle put": lambda store, name, handle: handle.put({"count": -1}),
    "handle delete": lambda store, name, handle: handle.delete(),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_nodes_refuse_the_writes_of_a_holder_that_has_not_been_told(running, name, write):
    with lastgood.sync.connect(running.endpoints) as store:
        store.put(name, {"count": 0})
        store.put(f"{name}-2", {"count": 0})
        handle = store.space(name)
        with pytest.raises(lastgood.LockLost) as raised, store.lock(name) as lock:
            store._worker.loop.call_soon_threadsafe(stop_heartbeats, store._wrapped)
            assert store.unlock(name)
            write(store, name, handle)
        assert raised.value.__cause__.extra["lost_token"] == lock.token
        assert (store.get(name), store.space_info(name).expires) == ({"count": 0}, None)
        with store.lock(name):
            write(store, name, handle)
        assert store.get(name) != {"count": 0} or store.space_info(name).expires


def stop_heartbeats(store):
    for lease in store._lock_keeper._leases.values():
        for task in lease.tasks:
            task.cancel()


async def test_only_the_tasks_and_handles_of_an_ended_block_are_refused(urls, name):
    async with lastgood.connect(urls) as store:
        has_ended = asyncio.Event()

        async def put_later():
            await has_ended.wait()
            return await store.put(name, {"count": 5})

        outsider = asyncio.create_task(put_later())
        async with store.lock(name) as lock:
            assert await store.put(name, {"count": 0})
            straggler = asyncio.create_task(put_later())
            fenced, ordinary = await lock.space(), await store.space(name)
        has_ended.set()
        assert await outsider
        for refused in (straggler, fenced.change(count_up)):
            with pytest.raises(lastgood.LockLost, match="has ended"):
                await refused
        assert await ordinary.change(count_up) == {"count": 6}


async def test_breaking_a_lock_cancels_only_its_block(urls, name):
    async with lastgood.connect(urls) as store, store.lock(f"{name}-other") as other:
        with pytest.raises(lastgood.LockLost):
            async with store.lock(name) as lock:
                await store.unlock(name)
                await asyncio.Event().wait()
        assert (lock.lost, other.lost, await store.unlock(name)) == (True, False, False)


async def test_cancelled_acquisition_leaves_no_lock(running, name):
    async with lastgood.connect(running.endpoints) as store:
        await store.put(name, {})
        for steps in range(1, 8):
            entering = asyncio.create_task(store.lock(name).__aenter__())
            for _ in range(steps):
                await asyncio.sleep(0)
            if not entering.cancel():
                break
            await asyncio.wait([entering])
            async with store.lock(name, timeout=20):
                pass


@pytest.mark.parametrize("has_lease", [False, True])
async def test_acquisition_with_an_unknown_outcome_leaves_no_lock(running, name, has_lease):
    async with lastgood.connect(running.endpoints) as store:
        ask = store.ask

        async def lose_response(request):
            store.ask = ask
            await ask(request)
            raise lastgood.UnknownOutcome("the response was lost")

        async with store.lock(f"other-{name}", holder_s=600 if has_lease else 10):
            store.ask = lose_response
            with pytest.raises(lastgood.UnknownOutcome):
                await store.lock(name, holder_s=600).__aenter__()
            await until(partial(is_free, store, name))


async def test_closing_the_client_ends_blocks_and_releases_their_locks(urls, name):
    async def hold():
        async with store.lock(name, holder_s=600):
            has_entered.set()
            await asyncio.Event().wait()

    has_entered = asyncio.Event()
    async with lastgood.connect(urls) as store:
        holder = asyncio.create_task(hold())
        await has_entered.wait()
    with pytest.raises(lastgood.LockLost, match="closed"):
        await holder
    async with lastgood.connect(urls) as store:
        assert await is_free(store, name)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_that_leaves_the_block_does_not_release_the_lock(running, name):
    with lastgood.sync.connect(running.endpoints) as store, store.lock(name) as lock:
        if (pid := os.fork()) == 0:
            try:
                lock.__exit__(None, None, None)
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        assert [row.token for row in store.locks(name)] == [lock.token]


def test_handle_of_a_blocking_lock_is_fenced_in_other_threads(running, name):
    errors = []

    def write():
        try:
            handle.put({})
        except (lastgood.LockLost, lastgood.StaleEpoch) as error:
            errors.append(error)

    with lastgood.sync.connect(running.endpoints) as store:
        with pytest.raises(lastgood.LockLost), store.lock(name) as lock:
            handle = lock.space(create=True)
            store.unlock(name)
            thread = threading.Thread(target=write)
            thread.start()
            thread.join()
        assert (len(errors), store.get(name)) == (1, None)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_connections", [False, True], ids=["partition", "proxy"])
async def test_holder_that_is_cut_off_stops_before_its_successor_starts(running, name, keeps_connections):
    """The relay delays each direction by 250 ms. Once it is cut, it forwards nothing."""
    is_cut, events, writers = False, [], []
    host, port = running.endpoints[0].removeprefix("http://").split(":")

    async def forward(reader, writer):
        with suppress(OSError):
            while chunk := await reader.read(1 << 16):
                if not is_cut:
                    asyncio.get_running_loop().call_later(0.25, writer.write, chunk)

    async def relay(reader, writer):
        writers.append(writer)
        if not is_cut:
            node_reader, node_writer = await asyncio.open_connection(host, port)
            writers.append(node_writer)
            await asyncio.gather(forward(reader, node_writer), forward(node_reader, writer))

    async def succeed():
        async with lastgood.connect(running.endpoints) as store, store.lock(name, timeout=90):
            events.append("successor starts")

    server = await asyncio.start_server(relay, "127.0.0.1")
    async with lastgood.connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as store:
        with pytest.raises(lastgood.LockLost, match="has not responded"):
            async with store.lock(name):
                successor = asyncio.create_task(succeed())
                await asyncio.sleep(8)  # longer than the holder would last without heartbeats
                is_cut = True
                for writer in [] if keeps_connections else writers:
                    writer.close()
                try:
                    await asyncio.Event().wait()
                finally:
                    events.append("holder stops")
        await successor
    server.close()
    for writer in writers:
        writer.close()
    assert events == ["holder stops", "successor starts"]


async def test_lock_that_the_client_does_not_know_is_released(running, name):
    async with lastgood.connect(running.endpoints) as store, store.lock(f"other-{name}"):
        await store.ask(requests.AcquireLock(name=name, holder=requests.LockHolder(store.holder)))
        await until(partial(is_free, store, name))
