"""A slow lookup fails no call, and delays neither other names nor the end of the program."""

import asyncio
import subprocess
import sys
from dataclasses import replace

import pytest

import lastgood
from lastgood.connection import lookups
from lastgood.connection.lookups import LookupFailed, LookupPending, look_up
from tests.name_server import name_server
from tests.unit.sdk.conftest import PATIENT

IMPATIENT = replace(PATIENT, unreachable_s=0)
LONG_WAIT_S = 60


@pytest.fixture
def names():
    with name_server() as server:
        server.ips = {"slow.test": ["127.0.0.1"], "fast.test": ["127.0.0.1"]}
        server.slow_names = {"slow.test"}
        yield server


async def call_over_websocket(store):
    await store.cluster()


async def call_over_http(store):
    await store._door.request("GET", "/v1/spaces/room/data")


async def read_an_event(store):
    events = store.events(after=0)
    await anext(events)
    await events.aclose()


@pytest.fixture
async def room(room, cluster):
    """A space with data to read and an event to receive."""
    await room.save({"players": 1})
    cluster.events.append({"seq": 1, "index": 1, "at_ms": 0, "type": "space.created", "space": "room"})
    return room


CALLS = [call_over_websocket, call_over_http, read_an_event]


@pytest.mark.parametrize("call", CALLS)
async def test_running_lookup_does_not_make_the_cluster_unreachable(call, names, nodes, room):
    async with lastgood.connect(nodes[0].url.replace("127.0.0.1", "slow.test"), timing=IMPATIENT) as store:
        task = asyncio.create_task(call(store))
        await asyncio.wait([task], timeout=3 * lookups.LOOKUP_WAIT_S)
        assert names.query_counts["slow.test"] <= 1
        names.recovered.set()
        await task


@pytest.mark.parametrize("call", CALLS)
async def test_slow_names_do_not_block_another_endpoint(call, names, nodes, room):
    names.slow_names = {f"n{number}.test" for number in range(40)}  # more than an event loop has threads
    await asyncio.gather(*(look_up(name, 1) for name in names.slow_names), return_exceptions=True)
    urls = [nodes[0].url.replace("127.0.0.1", name) for name in ("n0.test", "fast.test")]
    async with lastgood.connect(urls, timing=IMPATIENT) as store:
        await call(store)


@pytest.mark.parametrize("call", CALLS)
async def test_error_names_the_failed_lookup(call, names):
    async with lastgood.connect("http://missing.test:1", timing=IMPATIENT) as store:
        with pytest.raises(lastgood.Unavailable, match=r"the lookup of missing\.test failed: Name or service"):
            await call(store)


async def test_previous_addresses_stand_in_for_a_slow_lookup_for_a_limited_time(names, monkeypatch):
    addresses = await look_up("fast.test", 80, LONG_WAIT_S)
    names.slow_names.add("fast.test")
    assert await look_up("fast.test", 80, wait_s=0) == addresses
    monkeypatch.setattr(lookups, "OUTCOME_REUSE_S", 0)
    with pytest.raises(LookupPending, match=r"the lookup of fast\.test has not finished"):
        await look_up("fast.test", 80, wait_s=0)


async def test_prompt_lookup_replaces_the_previous_addresses(names):
    await look_up("fast.test", 80, LONG_WAIT_S)
    names.ips["fast.test"] = ["127.0.0.2"]
    assert [info[-1] for info in await look_up("fast.test", 81, LONG_WAIT_S)] == [("127.0.0.2", 81)]


async def test_invalid_name_is_a_failed_lookup():
    with pytest.raises(LookupFailed, match=r"the lookup of a\.\.b failed"):
        await look_up("a..b", 80, LONG_WAIT_S)


PROGRAM = """
import asyncio, socket, threading, lastgood
socket.getaddrinfo = lambda *args, **options: threading.Event().wait()
async def main():
    async with lastgood.connect("https://slow.test:1", timeout_s=1) as store:
        await store.cluster()
asyncio.run(main())
"""


def test_program_exits_during_a_lookup():
    program = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=LONG_WAIT_S)
    assert "Unavailable: no node was available" in program.stderr
