"""Simulates the blocking sockets of snapshot transfers. Only the methods that the product uses are implemented.

A `Life` is one simulated process (life.py), and an `End` is one end of a connection (network.py).
"""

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
        self._threads = threads
        self._end = end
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
            was_woken = self._threads.block(self._readers, self._receive_timeout_s)
            if not was_woken and not self._end.inbox:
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
        inbox = self._end.inbox
        copied_bytes = 0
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
        self._threads = threads
        self._network = network
        self._life = life
        self._address = address
        self._backlog: deque[End] = deque()
        self._waiters: deque[Waiter] = deque()
        self._closed = False
        _, self._port = address
        network.listen(life, self._port, self._on_connection)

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
            self._network.unlisten(self._life, self._port)
            self._threads.wake(self._waiters)


class SimSockets:
    """Creates the sockets of one simulated process."""

    def __init__(self, threads: SimThreads, network: SimNetwork, life: Life) -> None:
        self._threads = threads
        self._network = network
        self._life = life

    def connect(self, address: Address, *, timeout_s: float) -> SimSocket:
        waiters: deque[Waiter] = deque()
        outcomes: list[End | OSError] = []
        has_timed_out = False

        def on_result(outcome: End | OSError) -> None:
            if has_timed_out and isinstance(outcome, End):
                outcome.abort()
                return
            outcomes.append(outcome)
            self._threads.wake(waiters)

        self._network.connect(self._life, address, on_result)
        if not outcomes:
            was_woken = self._threads.block(waiters, timeout_s)
            if not was_woken and not outcomes:
                has_timed_out = True
                raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        outcome = outcomes[0]
        if isinstance(outcome, OSError):
            raise outcome
        return SimSocket(self._threads, outcome)

    def listen(self, address: Address) -> SimListener:
        return SimListener(self._threads, self._network, self._life, address)
