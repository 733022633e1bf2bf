"""Opens all TCP connections between nodes: for Raft, snapshot transfers, forwarding and reachability probes.

A timeout starts after the lookup of the host name, and each step of a connection has its own, so that a distant member
needs no longer timeout than a near one. If an address of a name is silent, the next one is tried concurrently.

Every function raises OSError, in particular TimeoutError and the errors of `lastgood.connection.lookups`.
"""

import asyncio
import os
import socket
import ssl
from typing import Final, Protocol

import aiohappyeyeballs
import aiohttp

from lastgood.connection.lookups import Resolver, look_up

NEXT_ADDRESS_DELAY_S: Final = 0.25  # the value that RFC 8305 recommends

Address = tuple[str, int]


class Connect(Protocol):
    """The signature of `connect`, which the simulation replaces."""

    async def __call__(
        self, protocol: asyncio.Protocol, address: Address, *, tls: ssl.SSLContext | None, timeout_s: float
    ) -> asyncio.BaseTransport: ...


class _LoopOwnedSocket(socket.socket):
    """A socket that an event loop closes, and that the garbage collector must therefore not close.

    If the first write to a new connection fails, uvloop closes the descriptor without updating the socket object. By
    the time that object is collected, the same number can belong to the journal.
    """

    def __del__(self) -> None:
        self.detach()


def _create_loop_owned_socket(address_info: aiohappyeyeballs.AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = address_info
    return _LoopOwnedSocket(family, kind, protocol)


async def connect(
    protocol: asyncio.Protocol, address: Address, *, tls: ssl.SSLContext | None, timeout_s: float
) -> asyncio.BaseTransport:
    """Connects `protocol` to an address. The TCP handshake and the TLS handshake may each take `timeout_s`."""
    sock = await _open_socket(address, timeout_s, _create_loop_owned_socket)
    host, _ = address
    transport, _ = await asyncio.get_running_loop().create_connection(
        lambda: protocol,
        sock=sock,
        ssl=tls,
        server_hostname=None if tls is None else host,
        ssl_handshake_timeout=None if tls is None else timeout_s,
    )
    return transport


def connect_blocking(address: Address, *, timeout_s: float) -> socket.socket:
    """Returns a connected, blocking socket. The calling thread must not be running an event loop."""
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        sock = runner.run(_open_socket(address, timeout_s))
    sock.settimeout(timeout_s)
    return sock


def create_http_session(*, tls: ssl.SSLContext | None, timeout_s: float) -> aiohttp.ClientSession:
    """Creates a session in which the TCP and TLS handshakes together may take `timeout_s`, and so may a response."""
    connector = aiohttp.TCPConnector(
        ssl=tls if tls is not None else True,
        resolver=Resolver(),
        happy_eyeballs_delay=NEXT_ADDRESS_DELAY_S,
        socket_factory=_create_loop_owned_socket,
    )
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=timeout_s, sock_read=timeout_s)
    return aiohttp.ClientSession(connector=connector, timeout=timeout)


async def _open_socket(
    address: Address, timeout_s: float, socket_factory: aiohappyeyeballs.SocketFactoryType | None = None
) -> socket.socket:
    candidates = await look_up(*address)
    last_start_s = NEXT_ADDRESS_DELAY_S * (len(candidates) - 1)
    try:
        async with asyncio.timeout(last_start_s + timeout_s):
            return await aiohappyeyeballs.start_connection(
                candidates, happy_eyeballs_delay=NEXT_ADDRESS_DELAY_S, socket_factory=socket_factory
            )
    except TimeoutError:
        raise TimeoutError(f"timed out after {timeout_s:g} s") from None
    except OSError as error:
        if error.errno is None:
            raise
        # asyncio reports "Connect call failed" instead of the reason.
        raise OSError(error.errno, os.strerror(error.errno)) from None
