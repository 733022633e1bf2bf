"""TLS connections that stall during the handshake or shutdown are limited and do not block other clients."""

import asyncio
import socket
from contextlib import ExitStack

import pytest
import uvloop
from aiohttp import web

from lastgood_server.cluster.api import connections
from lastgood_server.cluster.api.connections import ConnectionLimits, ConnectionServer
from lastgood_server.cluster.api.http import ApiOptions
from lastgood_server.cluster.security import listeners
from lastgood_server.cluster.security.tls import create_peer_contexts
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.tools import certs
from tests.contract.api.scripted import running

MOST = 16


@pytest.fixture
def tls(tmp_path):
    certs.create_certificates(tmp_path / "pki", {"n1": ()}, now=certs.utc_now())
    at = tmp_path / "pki"
    return create_peer_contexts(cert=f"{at}/n1.pem", key=f"{at}/n1.key", ca=f"{at}/ca.pem")


def options():
    return ApiOptions(connections=ConnectionLimits(connections_max=MOST), handshake_s=60)


async def until(check):
    async with asyncio.timeout(10):
        while not check():
            await asyncio.sleep(0.01)


def closed(sock):
    try:
        return sock.recv(1) == b""
    except BlockingIOError:
        return False
    except OSError:
        return True


async def test_stalled_handshakes_are_evicted_for_new_clients(tls, monkeypatch):
    """1,500 of them took all descriptors of a node that may have 1,024, and it ended at the next checkpoint."""
    monkeypatch.setattr(listeners, "HANDSHAKE_GRACE_S", 0.05)
    server, client = tls
    async with running(options(), tls=server) as door:
        with ExitStack() as held:
            silent = []
            for _ in range(4 * MOST):
                sock = held.enter_context(socket.create_connection((door.runner.host, door.runner.port)))
                sock.setblocking(False)
                silent.append(sock)
            await until(lambda: sum(map(closed, silent)) >= 3 * MOST)
            await asyncio.sleep(0.05)
            assert (await door.ask("GET", "/livez", ssl=client))[0] == 200


async def test_client_that_ignores_tls_shutdown_is_disconnected(tls, monkeypatch):
    monkeypatch.setattr(connections, "EVICTION_IDLE_S_MIN", 0.0)
    monkeypatch.setattr(connections, "CLOSE_GRACE_S", 0.001)  # before their kernels acknowledge the last bytes
    server, client = tls
    async with running(options(), tls=server) as door:

        def dial():
            return client.wrap_socket(socket.create_connection((door.runner.host, door.runner.port)))

        with ExitStack() as held:
            for _ in range(2 * MOST):
                held.enter_context(await asyncio.to_thread(dial))
            async with asyncio.timeout(10):  # asyncio itself waits for 30 s
                while len(door.runner._server.connections) > MOST:
                    await asyncio.sleep(0.01)


async def test_drain_after_refused_connection_raises_no_error(tls, monkeypatch):
    """His connection is closed twice then, and left a traceback in the log."""
    monkeypatch.setattr(connections, "CLOSE_GRACE_S", 0.05)
    monkeypatch.setattr(connections, "EVICTION_IDLE_S_MIN", 60.0)  # nobody makes room
    server, client = tls
    failures = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: failures.append(context))
    async with running(options(), tls=server) as door:
        address = door.runner.host, door.runner.port
        with ExitStack() as held:
            for _ in range(MOST + 1):
                plain = await asyncio.to_thread(socket.create_connection, address)
                refused = held.enter_context(await asyncio.to_thread(client.wrap_socket, plain))
            assert b" 429 " in await asyncio.to_thread(refused.recv, 100)
            door.runner._server.close_idle()
            await asyncio.sleep(0.2)
    assert failures == []


@pytest.mark.parametrize(("uses_tls", "connections_max"), [(False, 200), (True, 100)])
async def test_tls_reserves_half_of_descriptors_for_handshakes(monkeypatch, uses_tls, connections_max):
    monkeypatch.setattr(
        connections.resource, "getrlimit", lambda what: (connections.RESERVED_DESCRIPTORS + 200, 10_000)
    )
    served = ConnectionServer(None, Metrics(), ConnectionLimits(), uses_tls=uses_tls)
    assert served.connections_max == connections_max
    await served.close(0.1)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_slow_client_receives_complete_response_during_drain(tls, monkeypatch, new_loop):
    """What was encrypted and did not fit into the socket yet was thrown away a second after the goodbye."""
    monkeypatch.setattr(connections, "CLOSE_GRACE_S", 0.05)
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(drain_beside_a_slow_client(*tls))


async def drain_beside_a_slow_client(server, client):
    room, answered = 1 << 30, asyncio.Queue()

    async def answer(request):
        """Writes an answer that just fits into the buffers. If a write gets stuck, the next answer is shorter."""
        nonlocal room
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 15)
        response = web.StreamResponse()
        await response.prepare(request)
        written = 0
        try:
            while written + 24_000 < room:  # high water is at 64 KiB
                async with asyncio.timeout(0.3):
                    await response.write(bytes(4_000))
                written += 4_000
            async with asyncio.timeout(0.3):
                await response.write_eof()
        except TimeoutError:
            room = written
            answered.put_nowait(False)
        else:
            answered.put_nowait(True)
        return response

    served = ConnectionServer(answer, Metrics(), ConnectionLimits(), uses_tls=True)
    listener = await listeners.listen_on(served, "127.0.0.1", 0, tls=server, handshake_s=5, handshakes_max=16)

    def ask():
        plain = socket.socket()
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 15)
        plain.connect(listener.sockets[0].getsockname())
        sock = client.wrap_socket(plain)
        sock.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        return sock

    def read(sock):
        got = b""
        while not got.endswith(b"\r\n0\r\n\r\n") and (part := sock.recv(1 << 20)):
            got = got[-8:] + part
        return got

    sock = await asyncio.to_thread(ask)
    while not await answered.get():  # the kernel does not take the same amount each time
        sock.close()
        sock = await asyncio.to_thread(ask)
    with sock:
        await asyncio.sleep(0.01)
        served.close_idle()
        await asyncio.sleep(0.2)
        assert (await asyncio.to_thread(read, sock)).endswith(b"\r\n0\r\n\r\n")
    listener.close()
    await listener.wait_closed()
    await served.close(0.1)
