"""Creates TLS and plain listeners. Unlike asyncio's listener, the TLS listener limits concurrent handshakes.

The rest of the node learns of a connection only after its handshake. Without this limit, a client could open silent
connections until the node had no descriptors left for its files and exited.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final

HANDSHAKE_GRACE_S: Final = 1.0  # A younger handshake is never evicted.
ACCEPT_RETRY_S: Final = 0.1
ACCEPTS_PER_TICK: Final = 16


class TlsListener:
    """Accepts TLS connections like `asyncio.Server`, but limits the number of concurrent handshakes.

    At the limit, it closes the oldest handshake, or the new connection if all handshakes are recent.
    """

    def __init__(
        self,
        server: asyncio.Server,
        make_protocol: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext,
        *,
        handshake_s: float,
        handshakes_max: int,
        backlog: int,
    ) -> None:
        """`server` must be bound, but must not be accepting connections itself."""
        self._server = server
        self.sockets = server.sockets
        self._make_protocol = make_protocol
        self._tls = tls
        self._handshake_s = handshake_s
        self._handshakes_max = handshakes_max
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[asyncio.Task[None], float] = {}  # the start time of each, oldest first
        self._accept_tasks = [self._start_accepting(bound_socket.fileno(), backlog) for bound_socket in self.sockets]

    def close(self) -> None:
        """Stops accepting connections and cancels all handshakes. Established connections stay open."""
        for task in [*self._accept_tasks, *self._handshakes]:
            task.cancel()
        self._server.close()

    async def wait_closed(self) -> None:
        await asyncio.gather(*self._accept_tasks, *self._handshakes, return_exceptions=True)

    def _start_accepting(self, descriptor: int, backlog: int) -> asyncio.Task[None]:
        server_socket = socket.socket(fileno=os.dup(descriptor))
        server_socket.setblocking(False)
        server_socket.listen(backlog)
        task = self._loop.create_task(self._accept(server_socket))
        task.add_done_callback(lambda _: server_socket.close())
        return task

    async def _accept(self, server_socket: socket.socket) -> None:
        while True:
            try:
                for _ in range(ACCEPTS_PER_TICK):
                    await self._accept_next(server_socket)
                await asyncio.sleep(0)
            except OSError:  # No descriptor is free, or the client has already disconnected.
                await asyncio.sleep(ACCEPT_RETRY_S)

    async def _accept_next(self, server_socket: socket.socket) -> None:
        """Accepts one connection and starts its handshake, or closes it if the limit is reached."""
        client_socket, _address = await self._loop.sock_accept(server_socket)
        if len(self._handshakes) >= self._handshakes_max and not self._evict_oldest_handshake():
            client_socket.close()
            return
        task = self._loop.create_task(self._run_handshake(client_socket))
        self._handshakes[task] = self._loop.time()
        task.add_done_callback(lambda task: self._handshakes.pop(task, None))

    def _evict_oldest_handshake(self) -> bool:
        oldest, started_s = next(iter(self._handshakes.items()))
        if self._loop.time() - started_s < HANDSHAKE_GRACE_S:
            return False
        del self._handshakes[oldest]
        oldest.cancel()
        return True

    async def _run_handshake(self, client_socket: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(
                self._make_protocol, client_socket, ssl=self._tls, ssl_handshake_timeout=self._handshake_s
            )
        except OSError:  # This includes TLS errors, which `NodeTls.on_handshake_failed` has already reported.
            client_socket.close()


Listener = asyncio.Server | TlsListener


def create_listening_socket(address: tuple[str, int], *, backlog: int) -> socket.socket:
    """Creates a listening socket. `::` means all addresses, including IPv4. Raises OSError."""
    host, port = address
    if host == "::":
        is_dual_stack = socket.has_dualstack_ipv6()  # False if the kernel has no IPv6
        family, host = (socket.AF_INET6, host) if is_dual_stack else (socket.AF_INET, "0.0.0.0")
        return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=is_dual_stack)
    family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0][0]
    return socket.create_server((host, port), family=family, backlog=backlog)


async def listen_on(
    make_protocol: Callable[[], asyncio.Protocol],
    host: str | None,
    port: int,
    *,
    tls: ssl.SSLContext | None,
    handshake_s: float,
    handshakes_max: int,
    backlog: int = 100,
) -> Listener:
    """Starts a listener, with TLS unless `tls` is None. Raises OSError if the address cannot be bound.

    `handshakes_max` limits the number of concurrent TLS handshakes, and `handshake_s` the duration of each.
    """
    loop = asyncio.get_running_loop()
    if host == "::":
        bind_options: dict[str, Any] = {"sock": create_listening_socket((host, port), backlog=backlog)}
    else:
        bind_options = {"host": host, "port": port, "reuse_address": True}
    if tls is None:
        return await loop.create_server(make_protocol, backlog=backlog, **bind_options)
    server = await loop.create_server(make_protocol, start_serving=False, **bind_options)
    return TlsListener(
        server, make_protocol, tls, handshake_s=handshake_s, handshakes_max=handshakes_max, backlog=backlog
    )
