"""The liveness check of a holder's connection distinguishes a busy process from one that was just killed."""

import asyncio
import ssl
import subprocess
import sys
import time

import aiohttp
import pytest
import uvloop
from aiohttp import web

from lastgood_server.cluster.service.writing.holder_connections import TCP_ACK_TIMEOUT_S, HolderConnection
from lastgood_server.tools import certs

CLIENT = """
import asyncio, sys, time, aiohttp
async def main():
    async with aiohttp.ClientSession() as http, http.ws_connect(sys.argv[1]) as socket:
        await socket.send_bytes(b"here")
        time.sleep(100)  # too busy to answer anything
asyncio.run(main())
"""


async def ask_before_and_after_a_kill(stall_s: float) -> tuple[bool, bool]:
    came: asyncio.Future[HolderConnection] = asyncio.get_running_loop().create_future()

    async def stream(request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse(autoping=False)
        await socket.prepare(request)
        await socket.receive()
        came.set_result(HolderConnection(socket, request.transport))
        await socket.receive()
        return socket

    app = web.Application()
    app.router.add_get("/", stream)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    child = subprocess.Popen([sys.executable, "-c", CLIENT, f"http://127.0.0.1:{runner.addresses[0][1]}/"])
    try:
        line = await came
        asyncio.get_running_loop().call_soon(time.sleep, stall_s)  # the node stands still right after its ping
        before = await line.is_alive(0)
        child.kill()
        child.wait()  # this loop has not heard of it when it asks
        return before, await line.is_alive(0)
    finally:
        child.kill()
        child.wait()
        await runner.cleanup()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("stall_s", [0, 2 * TCP_ACK_TIMEOUT_S])
def test_busy_holder_is_alive_and_killed_holder_is_not(run, stall_s) -> None:
    assert run(ask_before_and_after_a_kill(stall_s)) == (True, False)


async def ask_after_a_tls_connection_has_closed(directory) -> bool:
    connections = []

    async def stream(request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        connections.append((HolderConnection(socket, request.transport), request))
        await socket.receive()
        return socket

    certs.create_certificates(directory, {"n1": ["127.0.0.1"]}, now=certs.utc_now())
    server_tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server_tls.load_cert_chain(directory / "n1.pem", directory / "n1.key")
    client_tls = ssl.create_default_context(cafile=directory / certs.CA_CERT)
    app = web.Application()
    app.router.add_get("/", stream)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=server_tls).start()
    try:
        url = f"https://127.0.0.1:{runner.addresses[0][1]}/"
        async with aiohttp.ClientSession() as http, http.ws_connect(url, ssl=client_tls):
            ((connection, request),) = connections
            assert await connection.is_alive(0)
        while request.transport is not None:
            await asyncio.sleep(0.01)
        return await connection.is_alive(0)
    finally:
        await runner.cleanup()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_holder_whose_tls_connection_has_closed_is_not_alive(run, tmp_path) -> None:
    assert run(ask_after_a_tls_connection_has_closed(tmp_path)) is False
