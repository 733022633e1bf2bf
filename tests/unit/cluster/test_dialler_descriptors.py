"""A connection that is reset immediately must not close a descriptor that another file has reused."""

import asyncio
import gc
import os
import socket
import ssl
import struct
from contextlib import suppress

import aiohappyeyeballs
import aiohttp
import pytest
import uvloop

from lastgood_server.cluster import dialler


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(b"hello")


async def dial_raft(address, tls):
    return await dialler.connect(Greeter(), address, tls=tls, timeout_s=30)


async def dial_http(address, tls):
    async with dialler.create_http_session(tls=tls, timeout_s=30) as session:
        return await session.get(f"{'https' if tls else 'http'}://{address[0]}:{address[1]}/")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
@pytest.mark.parametrize("dial", [dial_raft, dial_http])
def test_reset_connection_closes_its_descriptor_exactly_once(monkeypatch, run, has_tls, dial):
    sockets = []

    async def connect_and_reset(*arguments, original=aiohappyeyeballs.start_connection, **options):
        sock = await original(*arguments, **options)
        sockets.append((sock, sock.fileno()))
        accepted, _ = listener.accept()
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        accepted.close()
        return sock

    async def dial_and_reuse_descriptor():
        with suppress(OSError, aiohttp.ClientError):
            await dial(listener.getsockname(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if has_tls else None)
        for _ in range(10):  # The event loop closes a transport in a later iteration.
            await asyncio.sleep(0)
        descriptor = sockets[-1][1]
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)
        os.dup2(listener.fileno(), descriptor)
        sockets.clear()
        gc.collect()
        os.close(descriptor)  # fails if the socket's finalizer has closed it

    monkeypatch.setattr(aiohappyeyeballs, "start_connection", connect_and_reset)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(dial_and_reuse_descriptor())
