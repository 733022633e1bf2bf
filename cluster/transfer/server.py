"""The listener on the bulk port, which sends checkpoints to lagging nodes and single pages to nodes that repair theirs.

Each connection has a thread with a blocking socket. A connection first completes the TLS handshake, then sends its
hello, and is then served by a `ServingSession`. The numbers of handshakes and of connections are limited. At either
limit, clients that are slow to identify themselves are disconnected, so that they cannot lock out the members.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import numpy as np

from lastgood_server.cluster.tcp import prefer_bbr
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.frames import InvalidTransferData, RefusedBody
from lastgood_server.cluster.transfer.pins import CheckpointPins
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.session import ServingSession
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, StateSource
from lastgood_server.cluster.transfer.wire import REAL_SOCKETS, Sockets, TransferSocket
from lastgood_server.wal.checks import invariant

log = get_log("cluster.transfer")

SWEEP_INTERVAL_S: Final = 1.0
# A receiver is disconnected after this much silence. An idle one sends PING every five seconds.
IDLE_TIMEOUT_MS: Final = 30_000
HANDSHAKE_MS: Final = 5_000
CONNECTIONS_MAX: Final = 32
HANDSHAKES_MAX: Final = 64  # concurrent TLS handshakes
ACCEPT_RETRY_S: Final = 0.1
HELLO_GRACE_S: Final = 1.0  # the time allowed for a handshake or a hello once a limit is reached


FindPages = Callable[[int, np.ndarray], list[bytes | None]]  # see `PageFinder.find`
RespondToQuery = Callable[[str, bytes], bytes | RefusedBody]  # see `SaveServer.respond`


class TransferServer:
    """Accepts connections on the address `listen`, and sends checkpoints from `source`. Port 0 selects a free port."""

    def __init__(
        self,
        listen: tuple[str, int],
        source: StateSource,
        *,
        cluster_id: str,
        node: str,
        registry: TransferRegistry,
        now: Callable[[], float],
        tls: ssl.SSLContext | None = None,
        threads: Threads = REAL_THREADS,
        sockets: Sockets = REAL_SOCKETS,
        find_pages: FindPages = lambda page_size, requests: [None] * len(requests),
        on_handshake_failed: Callable[[ssl.SSLError], None] = lambda error: None,
        occupies_needed_space: Callable[[PinnedCheckpoint], bool] = lambda checkpoint: False,
    ) -> None:
        """`now` returns monotonic seconds, and `find_pages` serves repairs. `CheckpointPins` describes
        `occupies_needed_space`. The callbacks may be called on any thread.
        """
        self._listen_address = listen
        self._on_handshake_failed = on_handshake_failed
        self.source = source
        self.find_pages = find_pages
        self.respond_to_query: RespondToQuery = lambda node, query: RefusedBody("not_yet", "it serves no queries")
        self.cluster_id = cluster_id
        self.node = node
        self.registry = registry
        self._now = now
        self._tls = tls
        self.threads = threads
        self._sockets = sockets
        self._lock = threads.lock()
        self.pins = CheckpointPins(source, registry, now, threads, occupies_needed_space)
        self._stopped = threads.event()
        # For each connection, the time when it was established, or None once it has sent its hello.
        self._connections: dict[TransferSocket, float | None] = {}
        self._handshakes: dict[Any, float] = {}  # for each socket in the TLS handshake, the start time
        self._closed = False
        self._listener: Any = None
        self.address: tuple[str, int] = listen

    def start(self) -> None:
        self._listener = self._sockets.listen(self._listen_address)
        self.address = self._listener.getsockname()[:2]
        self.threads.spawn(self._accept_loop, name="transfer-accept")
        self.threads.spawn(self._sweep_loop, name="transfer-sweep")

    def stop(self) -> None:
        """Closes the listener and all connections, which ends their threads."""
        with self._lock:
            self._closed = True
            connections = list(self._connections)
        self.pins.clear("this node stops")
        self._stopped.set()
        if self._listener is not None:
            try:
                self._listener.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            self._listener.close()
        for connection in connections:
            connection.close()

    def drop_all(self) -> None:
        """Ends all outgoing transfers, because this node's state is invalid. Receivers that reconnect are refused."""
        with self._lock:
            connections = list(self._connections)
        self.pins.clear("this node has no valid state any more")
        for connection in connections:
            connection.close()

    def _accept_loop(self) -> None:
        listener = self._listener
        invariant(listener is not None, "the listener must be bound before it accepts connections")
        while not self._closed and listener is not None:
            try:
                sock, address = listener.accept()
            except OSError:
                if self._closed:
                    return
                # The process may be out of file descriptors. Retrying immediately would occupy a whole CPU core.
                self._stopped.wait(ACCEPT_RETRY_S)
                continue
            if not self._admit(sock):
                sock.close()
                continue
            try:
                self.threads.spawn(partial(self._serve, sock, address), name="transfer-send")
            except RuntimeError as error:  # No thread can be started now. The listener must survive that.
                log.warning("transfer.refused", reason=str(error))
                with self._lock:
                    self._handshakes.pop(sock, None)
                sock.close()

    def _admit(self, sock: socket.socket) -> bool:
        """Registers a new socket. Returns False if a limit is reached and no slow client can be disconnected."""
        is_full = len(self._connections) >= CONNECTIONS_MAX and not self._close_silent_connections()
        with self._lock:
            if is_full:
                return False
            if len(self._handshakes) >= HANDSHAKES_MAX and not self._abort_slow_handshakes():
                return False
            self._handshakes[sock] = self._now()
            return True

    def _close_silent_connections(self) -> bool:
        """Closes the connections whose hello is overdue. Returns whether there were any."""
        now = self._now()
        with self._lock:
            silent_connections = [
                connection
                for connection, started_at in self._connections.items()
                if started_at is not None and now - started_at > HELLO_GRACE_S
            ]
        for connection in silent_connections:
            connection.close()
        return bool(silent_connections)

    def _abort_slow_handshakes(self) -> bool:
        """Aborts the TLS handshakes that are overdue, and returns whether there were any. The caller holds the lock."""
        now = self._now()
        slow_sockets = [
            sock
            for sock, started_at in self._handshakes.items()
            if now - started_at > HELLO_GRACE_S and isinstance(sock, ssl.SSLSocket)
        ]
        for sock in slow_sockets:
            del self._handshakes[sock]
            with suppress(OSError):
                # `SSLSocket.shutdown` is unsafe while another thread is in the handshake.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
        return bool(slow_sockets)

    def record_hello(self, connection: TransferSocket) -> None:
        """Records that a connection has sent its hello."""
        with self._lock:
            if connection in self._connections:
                self._connections[connection] = None

    def _handshake(self, sock: socket.socket) -> TransferSocket | None:
        """Sets up a connection, including its TLS handshake. Returns None if that fails or times out."""
        try:
            prefer_bbr(sock)
            if self._tls is not None:
                sock.settimeout(HANDSHAKE_MS / 1000)
                plain_sock = sock
                sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                with self._lock:
                    self._handshakes[sock] = self._handshakes.pop(plain_sock, self._now())
                sock.do_handshake()
            return TransferSocket(sock, silence_ms=IDLE_TIMEOUT_MS, send_ms=IDLE_TIMEOUT_MS)
        except (OSError, ValueError) as error:
            if isinstance(error, ssl.SSLError):
                self._on_handshake_failed(error)
            # This is a debug message, because an unauthenticated client can cause any number of them.
            log.debug("transfer.refused", reason=str(error))
            sock.close()
            return None
        finally:
            with self._lock:
                self._handshakes.pop(sock, None)

    def _serve(self, sock: socket.socket, address: tuple[str, int]) -> None:
        connection = self._handshake(sock)
        if connection is None:
            return
        with self._lock:
            self._connections[connection] = self._now()
            is_stopped = self._closed
        session = ServingSession(self, connection)
        reason = "closed"
        try:
            if not is_stopped:
                session.run()
        except (OSError, InvalidTransferData) as error:
            reason = str(error)
            # A connection without a hello was only another node probing this address.
            if self._connections.get(connection) is None:
                log.info("transfer.connection_ended", address=str(address), reason=reason)
        except Exception as error:
            # An error while sending must not stop this node. The receiver will continue with another peer.
            reason = repr(error)
            log.error("transfer.serving_failed", address=str(address), error=error)
        finally:
            with self._lock:
                self._connections.pop(connection, None)
            session.disconnect(reason)
            connection.release()

    def _sweep_loop(self) -> None:
        """Releases expired checkpoints. Freeing a large one would block the event loop, so this has a thread."""
        while not self._stopped.wait(SWEEP_INTERVAL_S):
            self.pins.sweep()
