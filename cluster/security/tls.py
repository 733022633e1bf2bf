"""Loads and validates the TLS contexts of a node. Nodes use mutual TLS 1.3, with certificates from the cluster's CA.

A certificate identifies a node rather than a host, because nodes can move. The ID comes from the URI
`urn:lastgood:node:<id>`, or from the DNS names if there is no such URI. After `NodeTls.reload`, new connections use the
new files, and open connections are unaffected.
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
    """Raised if a certificate, key or CA is unusable. The message names the setting and file, but quotes no content."""


@dataclass(frozen=True)
class TlsFiles:
    """PEM files: this node's certificate (with its chain), its key, and the accepted CA certificates."""

    cert: str
    key: str
    ca: str


class RotatingContext(ssl.SSLContext):
    """Delegates each new connection to `current`, so that listeners and clients keep one object across reloads.

    Each reload needs a new context, because a CA cannot be removed from a context, and its session tickets would stay
    valid.
    """

    current: ssl.SSLContext

    def __new__(cls, current: ssl.SSLContext) -> RotatingContext:
        context = super().__new__(cls, current.protocol)
        context.current = current
        return context

    def __init__(self, current: ssl.SSLContext) -> None:
        pass

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self.current.wrap_socket(*args, **options)


class NodeTls:
    """Provides the TLS contexts of one node, which remain the same objects across reloads.

    - `between_server` and `between_client` are for mutual TLS 1.3 between nodes.
    - `http_server` accepts TLS 1.2 or later, and requests no client certificate.
    - `http_client` connects to the HTTP API of other nodes.

    The constructor raises TlsError if the files are unusable.
    """

    def __init__(self, files: TlsFiles, node_id: str) -> None:
        self.files = files
        self._node_id = node_id
        self.on_handshake_failed: Callable[[ssl.SSLError], None] = lambda error: None  # called for asyncio's listeners
        self._ssl_object_class = _reporting_ssl_object(lambda error: self.on_handshake_failed(error))
        self._contexts = [RotatingContext(context) for context in self._load()]
        self.between_server, self.between_client, self.http_server, self.http_client = self._contexts

    def reload(self) -> None:
        """Reloads the files for new connections. If it raises TlsError, the previous contexts stay in effect."""
        for context, replacement in zip(self._contexts, self._load(), strict=True):
            context.current = replacement

    def _load(self) -> list[ssl.SSLContext]:
        """Creates all contexts. A test handshake validates the certificate's chain, dates, purposes, key and
        node ID.
        """
        files = self.files
        server, client = create_peer_contexts(cert=files.cert, key=files.key, ca=files.ca)
        http_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        http_server.minimum_version = ssl.TLSVersion.TLSv1_2
        http_server.options |= ssl.OP_NO_RENEGOTIATION
        _load_certificate(http_server, files)
        http_client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        http_client.check_hostname = False  # the caller compares the node in the certificate after connecting
        http_client.minimum_version = ssl.TLSVersion.TLSv1_3
        _load_ca(http_client, files)
        certificate = _self_test(server, client, files)
        names = node_names(certificate)
        if self._node_id not in names:
            subjects = ", ".join(sorted(names)) or "no node"
            raise TlsError(f"tls_cert {files.cert}: it was issued for {subjects}, but this node is {self._node_id}")
        server.sslobject_class = http_server.sslobject_class = self._ssl_object_class
        self.expires = str(certificate.get("notAfter", ""))  # in OpenSSL's format
        self.expires_s = ssl.cert_time_to_seconds(self.expires)  # seconds since 1970
        return [server, client, http_server, http_client]


def _reporting_ssl_object(on_failure: Callable[[ssl.SSLError], None]) -> type[ssl.SSLObject]:
    class ReportingSSLObject(ssl.SSLObject):
        """Reports failed handshakes, which asyncio ignores."""

        def do_handshake(self) -> None:
            try:
                super().do_handshake()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                raise
            except ssl.SSLError as error:
                on_failure(error)
                raise

    return ReportingSSLObject


def create_peer_contexts(*, cert: str, key: str, ca: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Creates the server and client contexts for connections between nodes from PEM files. Raises TlsError."""
    files = TlsFiles(cert, key, ca)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        _load_ca(context, files)
        _load_certificate(context, files)
    server.num_tickets = 0  # a resumed session would skip the check of the certificate
    return server, client


def node_names(certificate: Mapping[str, Any]) -> frozenset[str]:
    """Returns the node IDs in a certificate, which has the format of `getpeercert`."""
    alt_names = certificate.get("subjectAltName", ())
    uris = {value for kind, value in alt_names if kind == "URI" and value.startswith(NODE_URI)}
    if uris:
        return frozenset(uri.removeprefix(NODE_URI) for uri in uris)
    # DNS names are only a fallback, because a host may have the same name as another node.
    return frozenset(value for kind, value in alt_names if kind == "DNS")


def _load_certificate(context: ssl.SSLContext, files: TlsFiles) -> None:
    def reject_encrypted_key() -> NoReturn:
        raise TlsError(f"tls_key {files.key}: the key is encrypted; provide one without a password")

    try:
        context.load_cert_chain(files.cert, files.key, password=reject_encrypted_key)
    except ssl.SSLError as error:
        reason = "the key does not match the certificate" if "MISMATCH" in str(error) else (error.reason or "no PEM")
        raise TlsError(f"tls_cert {files.cert}, tls_key {files.key}: {reason}") from None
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


def _self_test(server: ssl.SSLContext, client: ssl.SSLContext, files: TlsFiles) -> Mapping[str, Any]:
    """Runs a handshake in memory, and returns this node's certificate as its peers would see it. Raises TlsError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    client_side = client.wrap_bio(to_client, to_server)
    unfinished_sides = [client_side, server_side]
    for _ in range(10):
        for side in list(unfinished_sides):
            try:
                side.do_handshake()
                unfinished_sides.remove(side)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError as error:
                hint = "; `lastgood certs renew` makes a new one" if "expired" in error.verify_message else ""
                raise TlsError(f"tls_cert {files.cert} by tls_ca {files.ca}: {error.verify_message}{hint}") from None
            except ssl.SSLError as error:
                raise TlsError(f"tls_cert {files.cert}: {error.reason}") from None
        if not unfinished_sides:
            return server_side.getpeercert() or {}
    raise TlsError(f"tls_cert {files.cert}: the self-test handshake did not complete")


# ------------------------------------------------------------------
# Listens for TLS, with a limit for connections in the handshake, which asyncio's own listeners lack.
#
# No other part knows of a connection before its handshake is over. Without a limit, any client could open many and send
# nothing, until the node has no descriptors for its files and exits.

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
        self._server, self.sockets = server, server.sockets
        self._make_protocol, self._tls = make_protocol, tls
        self._handshake_s, self._handshakes_max = handshake_s, handshakes_max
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
                    self._start_handshake((await self._loop.sock_accept(server_socket))[0])
                await asyncio.sleep(0)
            except OSError:  # No descriptor is free, or the client has already disconnected.
                await asyncio.sleep(ACCEPT_RETRY_S)

    def _start_handshake(self, client_socket: socket.socket) -> None:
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


def listening(address: tuple[str, int], *, backlog: int) -> socket.socket:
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
    greeting_max: int,
    backlog: int = 100,
) -> Listener:
    """Starts a listener, with TLS unless `tls` is None. Raises OSError if the address cannot be bound.

    `greeting_max` limits the number of concurrent TLS handshakes, and `handshake_s` the duration of each.
    """
    loop = asyncio.get_running_loop()
    if host == "::":
        bind_options: dict[str, Any] = {"sock": listening((host, port), backlog=backlog)}
    else:
        bind_options = {"host": host, "port": port, "reuse_address": True}
    if tls is None:
        return await loop.create_server(make_protocol, backlog=backlog, **bind_options)
    server = await loop.create_server(make_protocol, start_serving=False, **bind_options)
    return TlsListener(
        server, make_protocol, tls, handshake_s=handshake_s, handshakes_max=greeting_max, backlog=backlog
    )
