"""The blocking sockets of snapshot transfers, which send and receive whole frames, and time out on silence.

System calls are deliberately large. Without TLS, one call can move a whole frame without holding the GIL, so the
process's event loop can keep sending heartbeats.
"""

import select
import socket
import ssl
import threading
from collections.abc import Callable, Sequence
from struct import Struct as Layout
from typing import Any, Final

from lastgood_server.cluster.dialler import Address, connect_blocking
from lastgood_server.cluster.security.listeners import create_listening_socket
from lastgood_server.cluster.security.tls import node_ids_in_certificate
from lastgood_server.cluster.tcp import rtt_ms
from lastgood_server.cluster.transfer.frames import HEADER, Header, check_body, decode_header


class Sockets:
    """Creates the TCP sockets of snapshot transfers. The simulation replaces it with its own network."""

    def connect(self, address: Address, *, timeout_s: float) -> socket.socket:
        """Connects within `timeout_s`. Raises OSError.

        Neither side sets a buffer size, because that would disable the kernel's autotuning, which high-latency links
        need.
        """
        return connect_blocking(address, timeout_s=timeout_s)

    def listen(self, address: Address) -> socket.socket:
        return create_listening_socket(address, backlog=16)


REAL_SOCKETS = Sockets()


TIMEVAL: Final = Layout("@ll")
IOV_MAX: Final = 512
SILENT_ROUND_TRIPS: Final = 4  # added to the silence timeout: one for the response, and three for a lost packet
TLS_SEND_BYTES: Final = 64 * 1024  # Each send is limited, so that the reading thread gets the lock in between.


class PeerSilent(OSError):
    """Raised if the peer has not sent or accepted any data within the timeout."""


def _timeval(milliseconds: int) -> bytes:
    return TIMEVAL.pack(milliseconds // 1000, milliseconds % 1000 * 1000)


class TransferSocket:
    """Sends and receives frames on one connection. Every network failure raises an OSError.

    One thread may read while one other thread sends.
    """

    def __init__(self, sock: socket.socket, *, silence_ms: int, send_ms: int) -> None:
        """`silence_ms` is the timeout for receiving the next byte, and `send_ms` for sending it."""
        self.sock = sock
        self._tls = sock if isinstance(sock, ssl.SSLSocket) else None
        self._silence_ms = silence_ms
        self._send_ms = send_ms
        self.closed = False
        self.sent_bytes = 0
        self.received_bytes = 0
        if self._tls is not None:
            # OpenSSL does not allow concurrent calls on one connection. Calls are therefore nonblocking and hold a
            # lock, which is released while waiting.
            self._lock = threading.Lock()
            sock.setblocking(False)
        else:
            # Unlike Python's timeouts, kernel timeouts work with MSG_WAITALL, which receives a frame in one call.
            sock.settimeout(None)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(silence_ms))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(send_ms))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def certificate_names(self) -> frozenset[str] | None:
        """Returns the node IDs in the peer's certificate, or None without TLS."""
        return None if self._tls is None else node_ids_in_certificate(self._tls.getpeercert() or {})

    def send(self, *parts: bytes | memoryview) -> None:
        """Sends all bytes of all parts. Raises OSError."""
        remaining_views = [memoryview(part).cast("B") for part in parts if len(part)]
        while remaining_views:
            try:
                if self._tls is None:
                    nbytes = self.sock.sendmsg(remaining_views[:IOV_MAX])
                else:
                    piece = remaining_views[0][:TLS_SEND_BYTES]
                    nbytes = self._call_when_ready(self._tls.send, piece, select.POLLOUT, self._send_ms)
            except BlockingIOError as error:
                raise PeerSilent("the peer is not accepting data") from error
            self.sent_bytes += nbytes
            remaining_views = _skip_bytes(remaining_views, nbytes)

    def receive_into(self, views: Sequence[memoryview]) -> None:
        """Fills all of `views`. Raises PeerSilent on a timeout, or another OSError."""
        remaining_views = [view for view in views if len(view)]
        while remaining_views:
            try:
                nbytes = self._receive_some(remaining_views)
            except BlockingIOError as error:
                raise PeerSilent("the peer is silent") from error
            if nbytes == 0:
                raise ConnectionResetError("the peer has closed the connection")
            self.received_bytes += nbytes
            remaining_views = _skip_bytes(remaining_views, nbytes)

    def _receive_some(self, remaining_views: list[memoryview]) -> int:
        if self._tls is not None:
            return self._call_when_ready(self._tls.recv_into, remaining_views[0], select.POLLIN, self._silence_ms)
        if len(remaining_views) == 1:
            return self.sock.recv_into(remaining_views[0], 0, socket.MSG_WAITALL)
        return self.sock.recvmsg_into(remaining_views[:IOV_MAX], 0, socket.MSG_WAITALL)[0]

    def _call_when_ready(
        self, call: Callable[[memoryview], int], view: memoryview, default_event: int, wait_ms: int
    ) -> int:
        """Calls `call(view)` on the TLS socket, as soon as it is ready. Raises BlockingIOError after `wait_ms`."""
        poll = select.poll()
        while True:
            event = default_event
            with self._lock:
                if self.closed:
                    raise ConnectionAbortedError("closed")
                try:
                    return call(view)
                except ssl.SSLWantReadError:
                    event = select.POLLIN
                except ssl.SSLWantWriteError:
                    event = select.POLLOUT
            try:
                poll.register(self.sock, event)
            except ValueError:
                raise ConnectionAbortedError("closed") from None
            if not poll.poll(wait_ms):
                raise BlockingIOError(f"no data received for {wait_ms} ms")

    def receive(self, nbytes: int) -> bytearray:
        buffer = bytearray(nbytes)
        self.receive_into([memoryview(buffer)])
        return buffer

    def receive_header(self) -> Header:
        return decode_header(self.receive(HEADER.size))

    def receive_body(self, header: Header) -> bytearray:
        """Receives the body after `header` and verifies it. Raises OSError or InvalidTransferData."""
        body = self.receive(header.body_bytes)
        check_body(header, body)
        return body

    def close(self) -> None:
        """Shuts down the connection, so that a blocked call raises OSError. It is thread-safe and idempotent."""
        self.closed = True
        try:
            if self._tls is None:
                self.sock.shutdown(socket.SHUT_RDWR)
            else:
                # `SSLSocket.shutdown` would remove TLS, and the reading thread would continue without decrypting.
                socket.socket.shutdown(self._tls, socket.SHUT_RDWR)
        except OSError:
            pass

    def release(self) -> None:
        """Closes the file descriptor. Only the reading thread may call this."""
        self.close()
        self.sock.close()


def _skip_bytes(views: list[memoryview], nbytes: int) -> list[memoryview]:
    """Returns what remains of the views after their first `nbytes`."""
    for index, view in enumerate(views):
        if nbytes < len(view):
            return [view[nbytes:], *views[index + 1 :]]
        nbytes -= len(view)
    return []


def dial(
    host: str,
    port: int,
    *,
    peer: str,
    connect_ms: int,
    silence_ms: int,
    tls: ssl.SSLContext | None,
    sockets: Sockets = REAL_SOCKETS,
) -> TransferSocket:
    """Connects to the bulk port of `peer` within `connect_ms`. A few round trips are added to `silence_ms`.

    Raises OSError, in particular PeerSilent if the TLS handshake times out, and ConnectionRefusedError if the
    certificate is not that of `peer`.
    """
    sock = sockets.connect((host, port), timeout_s=connect_ms / 1000)
    try:
        silence_ms += int(SILENT_ROUND_TRIPS * rtt_ms(sock))
        if tls is not None:
            sock = _start_tls(sock, tls, silence_ms)
        connection = TransferSocket(sock, silence_ms=silence_ms, send_ms=silence_ms)
        certificate_names = connection.certificate_names()
        if certificate_names is not None and peer not in certificate_names:
            name_list = ", ".join(sorted(certificate_names)) or "nobody"
            raise ConnectionRefusedError(f"the certificate names {name_list}, not {peer}")
    except OSError:
        sock.close()
        raise
    return connection


def _start_tls(sock: Any, tls: ssl.SSLContext, silence_ms: int) -> ssl.SSLSocket:
    sock.settimeout(silence_ms / 1000)
    try:
        return tls.wrap_socket(sock)
    except TimeoutError as error:
        raise PeerSilent("no TLS handshake") from error
