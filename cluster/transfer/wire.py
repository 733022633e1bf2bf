"""Blocking sockets of state transfers: send whole frames, receive exact byte counts, and treat silence as an error.

Calls are large on purpose: one `sendmsg` or `recvmsg_into` moves up to 256 KiB without the GIL, so that the event loop
of the same process keeps sending heartbeats.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct as Layout
from time import monotonic
from typing import Any, Final

import msgspec

from lastgood import linux
from lastgood_server.cluster.consensus.network import Address
from lastgood_server.cluster.security.tls import listening, node_names
from lastgood_server.cluster.threads import REAL_THREADS, Threads, done_elsewhere
from lastgood_server.cluster.transfer.frames import HEADER, PAGES_BYTES_MAX, Header, check_body, decode_header

# ------------------------------------------------------------------
# Reads and sets what the kernel knows of a TCP connection. The callers also work where the kernel offers none of this.

# Offsets in `struct tcp_info` of linux/tcp.h, which only grows at its end.
TCP_INFO_BYTES: Final = 232
ACKNOWLEDGED_BYTES: Final = Layout("=120xQ")
LEAST_RTT_US: Final = Layout("=148xI")
NO_RTT: Final = 0xFFFFFFFF  # value before the first measurement


def is_loopback(sock: Any) -> bool:
    """True if the other end is known to be on this machine."""
    try:
        host = str(sock.getpeername()[0])
    except (OSError, AttributeError, IndexError):
        return False
    return host == "::1" or host.startswith(("127.", "::ffff:127."))


def _tcp_info(sock: Any, place: Layout) -> int | None:
    """Reads one field of `tcp_info`. Returns None if the system does not have it, or the connection is closed."""
    try:
        found: int = place.unpack_from(sock.getsockopt(socket.IPPROTO_TCP, linux.TCP_INFO, TCP_INFO_BYTES))[0]
    except (OSError, struct.error):
        return None
    return found


def acknowledged_bytes(sock: Any) -> int | None:
    """Bytes that the peer's kernel has acknowledged on this connection. None if the system does not know, as gVisor,
    which always has 0."""
    return _tcp_info(sock, ACKNOWLEDGED_BYTES) or None


def delay_ms(sock: Any) -> float:
    """Shortest round trip that the kernel has measured. 0 if unknown, and on loopback, where packets wait only for the
    processor."""
    least_us = None if is_loopback(sock) else _tcp_info(sock, LEAST_RTT_US)
    return 0.0 if least_us in (None, NO_RTT) else least_us / 1000


def spare_the_link(sock: Any) -> None:
    """Selects BBR as congestion control, if the kernel has it and permits it.

    The usual CUBIC sends until a queue in the network is full, which delays heartbeats too. It also takes every lost
    packet for congestion: on a link that loses 5 % it carries a tenth of what BBR does. On loopback CUBIC is faster, so
    it stays.
    """
    if not is_loopback(sock):
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, linux.TCP_CONGESTION, b"bbr")


# ------------------------------------------------------------------
# TCP sockets of state transfers as an interface, so that the simulation can use its own network.


class Sockets:
    def connect(self, address: Address, *, timeout_s: float) -> socket.socket:
        """Connects within `timeout_s`. Raises OSError.

        Neither side sets the size of a buffer: that would switch off the kernel's tuning, which fills long links."""
        places = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)  # may take longer than a connection
        until_s, failure = monotonic() + timeout_s, OSError(f"no address is known for {address[0]}")
        for family, kind, protocol, _, place in places:
            sock = socket.socket(family, kind, protocol)
            try:
                sock.settimeout(max(0.001, until_s - monotonic()))
                sock.connect(place)
            except OSError as error:
                sock.close()
                failure = error
            else:
                return sock
        raise failure

    def listen(self, address: Address) -> socket.socket:
        return listening(address, backlog=16)


REAL_SOCKETS = Sockets()


TIMEVAL: Final = Layout("@ll")
IOV_MAX: Final = 512
SILENT_ROUND_TRIPS: Final = 4  # one for an answer, three for a lost packet
TLS_SEND_BYTES: Final = 64 * 1024  # in one call, so that the reading thread gets the lock in between


class Silent(OSError):
    """Raised if no byte came for as long as silence is allowed."""


def _timeval(milliseconds: int) -> bytes:
    return TIMEVAL.pack(milliseconds // 1000, milliseconds % 1000 * 1000)


class TransferSocket:
    """One connection. One thread reads, and one thread at a time sends. Every failure is an OSError."""

    def __init__(self, sock: socket.socket, *, silence_ms: int, send_ms: int) -> None:
        """`silence_ms`: longest wait for a further byte. `send_ms`: longest wait for space to send a further byte."""
        self.sock = sock
        self._tls = sock if isinstance(sock, ssl.SSLSocket) else None
        self._silence_ms, self._send_ms = silence_ms, send_ms
        self.closed = False
        self.sent_bytes = 0
        self.received_bytes = 0
        if self._tls is not None:
            # OpenSSL does not allow two threads in one connection: calls are short and under a lock, and waiting is
            # outside of it.
            self._lock = threading.Lock()
            sock.setblocking(False)
        else:
            # Timeouts of the kernel, not of Python: with these MSG_WAITALL works, so that a frame is one call.
            sock.settimeout(None)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(silence_ms))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(send_ms))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def certificate_names(self) -> frozenset[str] | None:
        """Node ids in the peer's certificate; None without TLS."""
        return None if self._tls is None else node_names(self._tls.getpeercert() or {})

    def send(self, *parts: bytes | memoryview) -> None:
        """Sends all bytes of all parts. Raises OSError."""
        waiting = [memoryview(part).cast("B") for part in parts if len(part)]
        while waiting:
            try:
                if self._tls is None:
                    sent = self.sock.sendmsg(waiting[:IOV_MAX])
                else:
                    piece = waiting[0][:TLS_SEND_BYTES]
                    sent = self._patiently(self._tls.send, piece, select.POLLOUT, self._send_ms)
            except BlockingIOError as error:
                raise Silent("the peer is not accepting data") from error
            self.sent_bytes += sent
            waiting = _advance(waiting, sent)

    def receive_into(self, views: Sequence[memoryview]) -> None:
        """Fills all of `views`. Raises OSError; Silent if nothing came in time."""
        waiting = [view for view in views if len(view)]
        while waiting:
            try:
                got = self._receive_some(waiting)
            except BlockingIOError as error:
                raise Silent("the peer is silent") from error
            if got == 0:
                raise ConnectionResetError("the peer has closed the connection")
            self.received_bytes += got
            waiting = _advance(waiting, got)

    def _receive_some(self, waiting: list[memoryview]) -> int:
        if self._tls is not None:
            return self._patiently(self._tls.recv_into, waiting[0], select.POLLIN, self._silence_ms)
        if len(waiting) == 1:
            return self.sock.recv_into(waiting[0], 0, socket.MSG_WAITALL)
        return self.sock.recvmsg_into(waiting[:IOV_MAX], 0, socket.MSG_WAITALL)[0]

    def _patiently(self, call: Callable[[memoryview], int], view: memoryview, wanted: int, wait_ms: int) -> int:
        """Calls `call(view)` on the TLS socket, as soon as it is ready. Raises BlockingIOError after `wait_ms`."""
        poll = select.poll()
        while True:
            need = wanted
            with self._lock:
                if self.closed:
                    raise ConnectionAbortedError("closed")
                try:
                    return call(view)
                except ssl.SSLWantReadError:
                    need = select.POLLIN
                except ssl.SSLWantWriteError:
                    need = select.POLLOUT
            try:
                poll.register(self.sock, need)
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
        """Receives the body after `header` and verifies it. Raises OSError or Damaged."""
        body = self.receive(header.body_bytes)
        check_body(header, body)
        return body

    def close(self) -> None:
        """Ends both directions. A thread that waits in a call gets an OSError. Any thread, also twice."""
        self.closed = True
        try:
            if self._tls is None:
                self.sock.shutdown(socket.SHUT_RDWR)
            else:
                # SSLSocket.shutdown would make it a plain socket, and the reading thread would go on without
                # decrypting.
                socket.socket.shutdown(self._tls, socket.SHUT_RDWR)
        except OSError:
            pass

    def release(self) -> None:
        """Closes the file descriptor. Called by the thread that reads."""
        self.close()
        self.sock.close()


def _advance(waiting: list[memoryview], nbytes: int) -> list[memoryview]:
    """Returns the rest of the views after `nbytes` of them are done."""
    for at, view in enumerate(waiting):
        if nbytes < len(view):
            return [view[nbytes:], *waiting[at + 1 :]]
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
    """Connects to the transfer listener of node `peer` within `connect_ms`. `silence_ms`: longest wait for a byte,
    besides the time that the link itself needs.

    Raises OSError; Silent if the peer was reached but said nothing; ConnectionRefusedError if its TLS certificate does
    not name that node.
    """
    sock = sockets.connect((host, port), timeout_s=connect_ms / 1000)
    try:
        silence_ms += int(SILENT_ROUND_TRIPS * delay_ms(sock))
        if tls is not None:
            sock = _greeted(sock, tls, silence_ms)
        wire = TransferSocket(sock, silence_ms=silence_ms, send_ms=silence_ms)
        names = wire.certificate_names()
        if names is not None and peer not in names:
            shown = ", ".join(sorted(names)) or "nobody"
            raise ConnectionRefusedError(f"the certificate names {shown}, not {peer}")
    except OSError:
        sock.close()
        raise
    return wire


def _greeted(sock: Any, tls: ssl.SSLContext, silence_ms: int) -> ssl.SSLSocket:
    sock.settimeout(silence_ms / 1000)
    try:
        return tls.wrap_socket(sock)
    except TimeoutError as error:
        raise Silent("no TLS handshake") from error


# ------------------------------------------------------------------
# Rate limit for all incoming transfers of a node: a token bucket whose debt is at most one request.


class TokenBucket:
    """Rate limit of `rate_bytes_per_s`; 0 = none. `now` returns seconds of a monotonic clock. Any thread."""

    def __init__(self, rate_bytes_per_s: int, now: Callable[[], float], threads: Threads = REAL_THREADS) -> None:
        self.rate_bytes_per_s = rate_bytes_per_s
        self._now = now
        self._lock = threads.lock()
        self._paid_until = now()

    @property
    def limited(self) -> bool:
        return self.rate_bytes_per_s > 0

    def spend(self, nbytes: int) -> None:
        if self.limited:
            with self._lock:
                self._paid_until = max(self._paid_until, self._now()) + nbytes / self.rate_bytes_per_s

    def correct(self, spent_bytes: int, came_bytes: int) -> None:
        """Replaces the estimate that was spent for a request by the size of its answer."""
        if self.limited:
            with self._lock:
                self._paid_until += (came_bytes - spent_bytes) / self.rate_bytes_per_s

    def wait_s(self) -> float:
        """Seconds until more may be requested; 0 = now."""
        if not self.limited:
            return 0.0
        with self._lock:
            return max(0.0, self._paid_until - self._now())


# ------------------------------------------------------------------
# Calls from transfer threads to the thread that applies the log.

CHECK_S: Final = 0.5


OnLoop = Callable[[Callable[[], Any]], Any]  # runs a function on the thread that applies the log, returns its result


class LoopGone(Exception):
    """Raised if the event loop was closed because the node stops."""


class LoopCalls:
    """Implements `on_loop` with an asyncio loop: runs a function there and waits for its result."""

    def __init__(self, loop: asyncio.AbstractEventLoop, threads: Threads = REAL_THREADS) -> None:
        """Must be called on the loop's own thread."""
        self._loop = loop
        self._threads = threads
        self._thread = threads.here()
        self._closed = threads.event()

    def __call__(self, work: Callable[[], Any]) -> Any:
        """Returns or raises what `work` does. Raises LoopGone if the loop ends first."""
        if self._threads.here() == self._thread:
            return work()
        return done_elsewhere(self._threads, self._post, work, CHECK_S, self._check)

    def _post(self, work: Callable[[], object]) -> None:
        try:
            self._loop.call_soon_threadsafe(work)
        except RuntimeError as error:
            raise LoopGone from error

    def _check(self) -> None:
        if self._closed.is_set():
            raise LoopGone

    def close(self) -> None:
        """Tells waiting threads to give up, because the loop ends soon."""
        self._closed.set()


# ------------------------------------------------------------------
# Settings of incoming transfers: times, sizes, peers.

WINDOW_BYTES: Final = 1024 * 1024  # most bytes requested but not verified: the cost of one interruption


class TransferSettings(msgspec.Struct, frozen=True):
    """Limits of an incoming transfer. Times in milliseconds, sizes in bytes."""

    # Silence after which it drops the connection and dials again; also the first attempt to connect.
    silence_ms: int = 500
    window_bytes: int = WINDOW_BYTES
    frame_bytes: int = PAGES_BYTES_MAX  # most page bytes per request
    write_back_ms: int = 30  # verified pages begin to be written to disk after so long …
    sync_bytes: int = 64 << 20  # … and are made durable when they are so many …
    sync_ms: int = 250  # … or so old. This limits the data that is requested again after a power cut.


class PeerAddress(msgspec.Struct, frozen=True):
    id: str
    host: str
    port: int


class TransferContext(msgspec.Struct, frozen=True):
    """Parts that all incoming transfers of a node share. `now`: monotonic seconds."""

    cluster_id: str
    node: str
    bucket: TokenBucket
    now: Callable[[], float]
    settings: TransferSettings = TransferSettings()
    tls: ssl.SSLContext | None = None
    threads: Threads = REAL_THREADS
    sockets: Sockets = REAL_SOCKETS
