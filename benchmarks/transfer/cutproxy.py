"""A TCP proxy for the peers: counts bytes, and breaks all connections after so many, dark for a while."""

import contextlib
import socket
import threading
import time
from types import TracebackType
from typing import Final, Self

CHUNK_BYTES: Final = 1 << 18
HOST: Final = "127.0.0.1"
DARK_S: Final = 2.0


class CutProxy:
    """Listens on a free port for `target` (a port). `carried`: bytes of both directions since the start."""

    def __init__(self, target: int) -> None:
        self._target = target
        self.carried = 0
        self.cuts = 0
        self._cut_at: int | None = None
        self._dark_until = 0.0
        self._sockets: set[socket.socket] = set()
        self._lock = threading.Lock()
        self._listener = socket.create_server((HOST, 0))
        self.port = int(self._listener.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def cut_after(self, count: int) -> None:
        """Cuts once, when `count` more bytes have gone through."""
        self._cut_at = self.carried + count

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
            except OSError:
                return
            try:
                if time.monotonic() < self._dark_until:
                    raise ConnectionRefusedError("dark")
                far = socket.create_connection((HOST, self._target), 2)
            except OSError:
                near.close()
                continue
            far.settimeout(None)
            with self._lock:
                self._sockets |= {near, far}
            threading.Thread(target=self._carry, args=(near, far), daemon=True).start()

    def _carry(self, near: socket.socket, far: socket.socket) -> None:
        back = threading.Thread(target=self._pump, args=(far, near), daemon=True)
        back.start()
        self._pump(near, far)
        back.join()
        with self._lock:
            self._sockets -= {near, far}
        near.close()
        far.close()

    def _pump(self, source: socket.socket, sink: socket.socket) -> None:
        chunk = memoryview(bytearray(CHUNK_BYTES))
        with contextlib.suppress(OSError):
            while count := source.recv_into(chunk):
                sink.sendall(chunk[:count])
                with self._lock:
                    self.carried += count
                    trips = self._cut_at is not None and self.carried >= self._cut_at
                    if trips:
                        self._cut_at = None
                if trips:
                    self._cut()
        for sock in (source, sink):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def _cut(self) -> None:
        self._dark_until = time.monotonic() + DARK_S
        self.cuts += 1
        with self._lock:
            sockets = list(self._sockets)
        for sock in sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._cut()
