"""Simulates the blocking sockets of snapshot transfers. Only the methods that the product uses are implemented."""

from __future__ import annotations

import errno
import os
import socket
from collections import deque
from collections.abc import Sequence
from struct import Struct
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.network import Address, End, SimNetwork
from lastgood_server.chaos.sim.cluster.threads import SimThreads, Waiter

TIMEVAL: Final = Struct("@ll")
SEND_BYTES_MAX: Final = 256 * 1024  # A sender blocks while more bytes than this are in flight.


def _timeout_error() -> BlockingIOError:
    return BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))


class SimSocket:
    """One connected socket."""

    def __init__(self, threads: SimThreads, end: End) -> None:
        self._threads, self._end = threads, end
        self._receive_timeout_s: float | None = None
        self._send_timeout_s: float | None = None
        self._readers: deque[Waiter] = deque()
        self._writers: deque[Waiter] = deque()
        end.on_change = self._wake_waiters
        end.on_drain = self._wake_waiters

    def _wake_waiters(self) -> None:
        self._threads.wake(self._readers)
        self._threads.wake(self._writers)

    def settimeout(self, seconds: float | None) -> None:
        self._receive_timeout_s = self._send_timeout_s = seconds

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        if level == socket.SOL_SOCKET and option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            seconds, micros = TIMEVAL.unpack(value)
            timeout_s = seconds + micros / 1_000_000
            if option == socket.SO_RCVTIMEO:
                self._receive_timeout_s = timeout_s
            else:
                self._send_timeout_s = timeout_s

    def getsockopt(self, level: int, option: int, nbytes: int = 0) -> bytes:
        """Always fails, because there is no kernel that could provide TCP statistics."""
        raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))

    # ---------------------------------------------------------------- sending and receiving
    def sendmsg(self, parts: Sequence[memoryview]) -> int:
        return self.send(b"".join(parts))

    def send(self, data: bytes | memoryview) -> int:
        end = self._end
        while end.in_flight_bytes > SEND_BYTES_MAX and end.broken is None and not end.closed:
            if not self._threads.block(self._writers, self._send_timeout_s):
                raise _timeout_error()
        end.send(bytes(data))
        return len(data)

    def recv_into(self, view: memoryview, nbytes: int = 0, flags: int = 0) -> int:
        """Waits for data and reads it. With MSG_WAITALL, fills `view` unless the connection ends or times out."""
        received_bytes = 0
        while received_bytes < len(view):
            received_bytes += self._copy_from_inbox(view[received_bytes:])
            if received_bytes == len(view) or (received_bytes and not flags & socket.MSG_WAITALL):
                break
            end = self._end
            if end.broken is not None and not received_bytes:
                raise end.broken
            if end.finished or end.closed or end.broken is not None:
                break
            if not self._threads.block(self._readers, self._receive_timeout_s) and not self._end.inbox:
                if received_bytes:
                    break
                raise _timeout_error()
        return received_bytes

    def recvmsg_into(self, views: Sequence[memoryview], ancillary: int = 0, flags: int = 0) -> tuple[int, list[Any]]:
        total_bytes = 0
        for view in views:
            received_bytes = self.recv_into(view, 0, flags) if total_bytes == 0 or self._end.inbox else 0
            total_bytes += received_bytes
            if received_bytes < len(view):
                break
        return total_bytes, []

    def _copy_from_inbox(self, view: memoryview) -> int:
        inbox, copied_bytes = self._end.inbox, 0
        while inbox and copied_bytes < len(view):
            chunk = inbox[0]
            count = min(len(chunk), len(view) - copied_bytes)
            view[copied_bytes : copied_bytes + count] = chunk[:count]
            copied_bytes += count
            if count == len(chunk):
                inbox.popleft()
            else:
                inbox[0] = chunk[count:]
        return copied_bytes

    # ---------------------------------------------------------------- closing
    def shutdown(self, how: int) -> None:
        self._end.close()
        self._wake_waiters()

    def close(self) -> None:
        self._end.close()
        self._wake_waiters()


class SimListener:
    """A listening socket."""

    def __init__(self, threads: SimThreads, network: SimNetwork, life: Life, address: Address) -> None:
        self._threads, self._network, self._life, self._address = threads, network, life, address
        self._backlog: deque[End] = deque()
        self._waiters: deque[Waiter] = deque()
        self._closed = False
        network.listen(life, address[1], self._on_connection)

    def _on_connection(self, end: End) -> None:
        self._backlog.append(end)
        self._threads.wake(self._waiters, 1)

    def accept(self) -> tuple[SimSocket, Address]:
        while not self._backlog:
            if self._closed:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            self._threads.block(self._waiters, None)
        end = self._backlog.popleft()
        return SimSocket(self._threads, end), (end.peer, 0)

    def getsockname(self) -> Address:
        return self._address

    def shutdown(self, how: int) -> None:
        self.close()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._network.unlisten(self._life, self._address[1])
            self._threads.wake(self._waiters)


class SimSockets:
    """Creates the sockets of one simulated process."""

    def __init__(self, threads: SimThreads, network: SimNetwork, life: Life) -> None:
        self._threads, self._network, self._life = threads, network, life

    def connect(self, address: Address, *, timeout_s: float) -> SimSocket:
        waiters: deque[Waiter] = deque()
        found: list[End | OSError] = []
        gone: list[bool] = []

        def made(end: End | OSError) -> None:
            if gone and isinstance(end, End):
                end.abort()
                return
            found.append(end)
            self._threads.wake(waiters)

        self._network.connect(self._life, address, made)
        if not found and not self._threads.block(waiters, timeout_s) and not found:
            gone.append(True)
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        if isinstance(found[0], OSError):
            raise found[0]
        return SimSocket(self._threads, found[0])

    def listen(self, address: Address) -> SimListener:
        return SimListener(self._threads, self._network, self._life, address)
