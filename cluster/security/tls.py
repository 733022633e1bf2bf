"""TLS of one node. Between nodes, both sides show a certificate of the cluster's own CA, and use TLS 1.3.

A certificate names a node, not a host, because nodes move: by `urn:lastgood:node:<id>` among its URIs, or without any
such, by its DNS names. Certificates can be replaced: connections made after `reload` use the new files, and open ones
continue.

This file also has the listeners for TLS and plain connections.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NoReturn

NODE_URI: Final = "urn:lastgood:node:"


class TlsError(Exception):
    """Raised if certificate, key or CA can't be used. The text names setting and file, but none of the content."""


@dataclass(frozen=True)
class TlsFiles:
    """PEM files: this node's certificate (with its chain), its key, and the accepted CA certificates."""

    cert: str
    key: str
    ca: str


class RotatingContext(ssl.SSLContext):
    """Context that passes every new connection to `current`, so that listeners and clients can keep one object.

    Each rotation needs a new context, because a CA can't be removed from one, and its session tickets would stay valid.
    """

    current: ssl.SSLContext

    def __new__(cls, current: ssl.SSLContext) -> RotatingContext:
        made = super().__new__(cls, current.protocol)
        made.current = current
        return made

    def __init__(self, current: ssl.SSLContext) -> None:
        pass

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self.current.wrap_socket(*args, **options)


class NodeTls:
    """TLS contexts of one node. They stay the same objects; `reload` replaces what is behind them. The constructor
    raises TlsError.

    `between_*`: mutual, TLS 1.3. `http_server`: from TLS 1.2, requests no certificate. `http_client`: for the HTTP API
    of other nodes.
    """

    def __init__(self, files: TlsFiles, node_id: str) -> None:
        self.files = files
        self._node_id = node_id
        self.on_handshake_failed: Callable[[ssl.SSLError], None] = lambda error: None  # called for asyncio's listeners
        self._accepted = _watched(lambda error: self.on_handshake_failed(error))
        self._all = [RotatingContext(made) for made in self._load()]
        self.between_server, self.between_client, self.http_server, self.http_client = self._all

    def reload(self) -> None:
        """Uses the present files for new connections. Raises TlsError, and keeps the old ones."""
        for context, made in zip(self._all, self._load(), strict=True):
            context.current = made

    def _load(self) -> list[ssl.SSLContext]:
        """Loads all contexts, and tests them by a handshake with each other: chain, dates, purposes, key and name."""
        files = self.files
        server, client = contexts(cert=files.cert, key=files.key, ca=files.ca)
        http_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        http_server.minimum_version = ssl.TLSVersion.TLSv1_2
        http_server.options |= ssl.OP_NO_RENEGOTIATION
        _load_own(http_server, files)
        http_client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        http_client.check_hostname = False  # the caller compares the node in the certificate after connecting
        http_client.minimum_version = ssl.TLSVersion.TLSv1_3
        _load_ca(http_client, files)
        own = _handshake(server, client, files)
        names = node_names(own)
        if self._node_id not in names:
            named = ", ".join(sorted(names)) or "no node"
            raise TlsError(f"tls_cert {files.cert}: it was issued for {named}, but this node is {self._node_id}")
        server.sslobject_class = http_server.sslobject_class = self._accepted
        self.expires = str(own.get("notAfter", ""))  # in OpenSSL's format
        self.expires_s = ssl.cert_time_to_seconds(self.expires)  # seconds since 1970
        return [server, client, http_server, http_client]


def _watched(failed: Callable[[ssl.SSLError], None]) -> type[ssl.SSLObject]:
    class Watched(ssl.SSLObject):
        """Reports failed handshakes, which asyncio ignores."""

        def do_handshake(self) -> None:
            try:
                super().do_handshake()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                raise
            except ssl.SSLError as error:
                failed(error)
                raise

    return Watched


def contexts(*, cert: str, key: str, ca: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Makes the contexts (server, client) for connections between nodes, from PEM files. Raises TlsError."""
    files = TlsFiles(cert, key, ca)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        _load_ca(context, files)
        _load_own(context, files)
    server.num_tickets = 0  # a resumed session would skip the check of the certificate
    return server, client


def node_names(certificate: Mapping[str, Any]) -> frozenset[str]:
    """Node ids in a certificate, as `getpeercert` returns it."""
    alternatives = certificate.get("subjectAltName", ())
    uris = {value for kind, value in alternatives if kind == "URI" and value.startswith(NODE_URI)}
    if uris:
        return frozenset(uri.removeprefix(NODE_URI) for uri in uris)
    # Host names count only if there is no URI of a node, because a host may be named like another node.
    return frozenset(value for kind, value in alternatives if kind == "DNS")


def _load_own(context: ssl.SSLContext, files: TlsFiles) -> None:
    def no_password() -> NoReturn:
        raise TlsError(f"tls_key {files.key}: the key is encrypted; provide one without a password")

    try:
        context.load_cert_chain(files.cert, files.key, password=no_password)
    except ssl.SSLError as error:
        why = "the key does not match the certificate" if "MISMATCH" in str(error) else (error.reason or "no PEM")
        raise TlsError(f"tls_cert {files.cert}, tls_key {files.key}: {why}") from None
    except OSError as error:
        raise TlsError(f"tls_cert {files.cert}, tls_key {files.key}: {error.strerror}") from None


def _load_ca(context: ssl.SSLContext, files: TlsFiles) -> None:
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError as error:
        raise TlsError(f"tls_ca {files.ca}: {error.reason or 'no PEM'}") from None
    except OSError as error:
        raise TlsError(f"tls_ca {files.ca}: {error.strerror}") from None
    if not context.get_ca_certs():
        raise TlsError(f"tls_ca {files.ca}: the file contains no CA certificate")


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, files: TlsFiles) -> Mapping[str, Any]:
    """Returns this node's certificate as other nodes see it, checked from both sides. Raises TlsError with their
    error."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    here = server.wrap_bio(to_server, to_client, server_side=True)
    there = client.wrap_bio(to_client, to_server)
    left = [there, here]
    for _ in range(10):
        for side in list(left):
            try:
                side.do_handshake()
                left.remove(side)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError as error:
                hint = "; `lastgood certs renew` makes a new one" if "expired" in error.verify_message else ""
                raise TlsError(f"tls_cert {files.cert} by tls_ca {files.ca}: {error.verify_message}{hint}") from None
            except ssl.SSLError as error:
                raise TlsError(f"tls_cert {files.cert}: {error.reason}") from None
        if not left:
            return here.getpeercert() or {}
    raise TlsError(f"tls_cert {files.cert}: the self-test handshake did not complete")


# ------------------------------------------------------------------
# Listens for TLS, with a limit for connections in the handshake, which asyncio's own listeners lack.
#
# No other part knows of a connection before its handshake is over. Without a limit, any client could open many and send
# nothing, until the node has no descriptors for its files and exits.

GREETING_LEAST_S: Final = 1.0  # minimum that every connection has for its handshake, however many there are
AGAIN_S: Final = 0.1  # pause after a connection that could not be accepted
ACCEPTED_A_TICK: Final = 16  # in one tick of the loop


class TlsListener:
    """TLS listener with those parts of `asyncio.Server` that are used. If too many connections are in the handshake,
    the oldest is closed."""

    def __init__(
        self,
        bound: asyncio.Server,
        make_protocol: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext,
        *,
        handshake_s: float,
        greeting_max: int,
        backlog: int,
    ) -> None:
        """`bound` has sockets, but does not accept connections."""
        self._bound, self.sockets = bound, bound.sockets
        self._make_protocol, self._tls = make_protocol, tls
        self._handshake_s, self._greeting_max = handshake_s, greeting_max
        self._loop = asyncio.get_running_loop()
        self._greeting: dict[asyncio.Task[None], float] = {}  # connections in the handshake, and since when
        self._accepting = [self._start(each.fileno(), backlog) for each in self.sockets]

    def close(self) -> None:
        """Accepts no more connections. Open ones stay; those in the handshake are closed."""
        for task in [*self._accepting, *self._greeting]:
            task.cancel()
        self._bound.close()

    async def wait_closed(self) -> None:
        await asyncio.gather(*self._accepting, *self._greeting, return_exceptions=True)

    def _start(self, descriptor: int, backlog: int) -> asyncio.Task[None]:
        listening = socket.socket(fileno=os.dup(descriptor))
        listening.setblocking(False)
        listening.listen(backlog)
        task = self._loop.create_task(self._accept(listening))
        task.add_done_callback(lambda _: listening.close())
        return task

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                for _ in range(ACCEPTED_A_TICK):
                    self._take((await self._loop.sock_accept(listening))[0])
                await asyncio.sleep(0)
            except OSError:  # no descriptor is free, or the client has disconnected again
                await asyncio.sleep(AGAIN_S)

    def _take(self, accepted: socket.socket) -> None:
        if len(self._greeting) >= self._greeting_max and not self._make_room():
            accepted.close()
            return
        task = self._loop.create_task(self._greet(accepted))
        self._greeting[task] = self._loop.time()
        task.add_done_callback(lambda task: self._greeting.pop(task, None))

    def _make_room(self) -> bool:
        oldest, since = next(iter(self._greeting.items()))
        if self._loop.time() - since < GREETING_LEAST_S:
            return False
        del self._greeting[oldest]
        oldest.cancel()
        return True

    async def _greet(self, accepted: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(
                self._make_protocol, accepted, ssl=self._tls, ssl_handshake_timeout=self._handshake_s
            )
        except OSError:  # also for errors of TLS, which `on_handshake_failed` has reported
            accepted.close()


Listener = asyncio.Server | TlsListener


def listening(address: tuple[str, int], *, backlog: int) -> socket.socket:
    """Makes a listening socket. `::` means all addresses, including IPv4. Raises OSError."""
    host, port = address
    if host == "::":
        both = socket.has_dualstack_ipv6()  # False if the kernel has no IPv6
        family, host = (socket.AF_INET6, host) if both else (socket.AF_INET, "0.0.0.0")
        return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=both)
    family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0][0]
    return socket.create_server((host, port), family=family, backlog=backlog)


async def listen_on(
    make_protocol: Callable[[], asyncio.Protocol],
    host: str | None,
    port: int,
    *,
    tls: ssl.SSLContext | None,
    handshake_s: float,
    greeting_max: int,
    backlog: int = 100,
) -> Listener:
    """Listens from then on, with or without `tls`. Raises OSError if the address can't be bound."""
    loop = asyncio.get_running_loop()
    if host == "::":
        where: dict[str, Any] = {"sock": listening((host, port), backlog=backlog)}
    else:
        where = {"host": host, "port": port, "reuse_address": True}
    if tls is None:
        return await loop.create_server(make_protocol, backlog=backlog, **where)
    server = await loop.create_server(make_protocol, start_serving=False, **where)
    return TlsListener(server, make_protocol, tls, handshake_s=handshake_s, greeting_max=greeting_max, backlog=backlog)
