"""Every kind of connection between nodes tries all addresses of a name, and reports a failed or slow lookup."""

import asyncio
import socket
import time
from types import SimpleNamespace

import pytest
from aiohttp import web

from lastgood_server.cluster.consensus.network import RaftNetwork
from lastgood_server.cluster.consensus.replica import ReplicaConfig
from lastgood_server.cluster.service.peers.forward import dial_stream
from lastgood_server.cluster.service.peers.reachability import probe_address
from lastgood_server.cluster.transfer.wire import REAL_SOCKETS
from tests.name_server import name_server
from tests.waiting import eventually

SILENT_IP = "127.0.0.2"


@pytest.fixture
def names():
    with name_server() as server:
        yield server


@pytest.fixture
async def port():
    """A port that serves WebSockets on 127.0.0.1, and ignores connection attempts on SILENT_IP."""

    async def serve(request):
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        await websocket.receive()
        return websocket

    runner = web.ServerRunner(web.Server(serve))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    _, number = runner.addresses[0]
    # The kernel drops connection attempts while the backlog is full.
    with socket.create_server((SILENT_IP, number), backlog=0), socket.create_connection((SILENT_IP, number)):
        yield number
    await runner.cleanup()


async def dial_raft(host, port):
    config = ReplicaConfig("n2", "c", "bb", ("127.0.0.1", 0), {})
    members = SimpleNamespace(configuration_for_hello=lambda peer: None)
    network = RaftNetwork(config, None, now=time.monotonic, random=lambda: 0.0, members=members)
    link = await network._connect("n1", (host, port))
    link.close("done")


async def dial_transfer(host, port):
    sock = await asyncio.to_thread(REAL_SOCKETS.connect, (host, port), timeout_s=5)
    sock.close()


async def dial_leader(host, port):
    async with dial_stream(f"http://{host}:{port}", 60, leader="n1", auth_headers={}, tls=None, connect_timeout_s=5):
        pass


async def probe(host, port):
    if reason := await probe_address("n1", host, port, None):
        raise OSError(reason)


async def outcome_of(dial, host, port):
    """Dials until the lookup has ended, as the callers do. Returns the error message, or "connected"."""

    async def attempt():
        try:
            await dial(host, port)
        except OSError as error:
            return None if "has not finished" in str(error) else str(error)
        return "connected"

    return await eventually(attempt)


every_dial = pytest.mark.parametrize("dial", [dial_raft, dial_transfer, dial_leader, probe])


@every_dial
async def test_silent_first_address_does_not_hide_the_second(dial, names, port):
    names.ips["n1.test"] = [SILENT_IP, "127.0.0.1"]
    assert await outcome_of(dial, "n1.test", port) == "connected"


@every_dial
async def test_error_names_the_failed_lookup(dial, names):
    assert await outcome_of(dial, "n1.test", 1) == "the lookup of n1.test failed: Name or service not known"


@every_dial
async def test_slow_lookup_blocks_neither_its_caller_nor_another_name(dial, names, port):
    names.ips = {"n1.test": ["127.0.0.1"], "n3.test": ["127.0.0.1"]}
    names.slow_names = {"n1.test"}
    for _ in range(3):
        with pytest.raises(OSError, match=r"^the lookup of n1\.test has not finished$"):
            async with asyncio.timeout(20):
                await dial("n1.test", port)
    assert await outcome_of(dial, "n3.test", port) == "connected"
    assert names.query_counts["n1.test"] == 1
    names.recovered.set()
    assert await outcome_of(dial, "n1.test", port) == "connected"
