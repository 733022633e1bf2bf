"""Requests over plain HTTP/1.1, just enough to load a node: one at a time on each connection.

Like `grpc_load.py` for etcd, because a client library would measure itself. Only answers with status 200 count.
"""

import asyncio
import re
import time
from collections.abc import Callable
from typing import cast

_LENGTH = re.compile(rb"\r\nContent-Length: (\d+)\r\n").search


def request(method: bytes, target: bytes, body: bytes = b"", more: bytes = b"") -> bytes:
    """`more`: further header lines."""
    about = b"Content-Type: application/json\r\nContent-Length: %d\r\n" % len(body) if body else b""
    return b"%b %b HTTP/1.1\r\nHost: localhost\r\n%b%b\r\n%b" % (method, target, about, more, body)


class Connection(asyncio.Protocol):
    """Sends the next request when the last one is answered, until `end`."""

    def __init__(self, make: Callable[[], bytes], end: float) -> None:
        self.times: list[float] = []
        self.errors = 0
        self.ended = asyncio.get_running_loop().create_future()
        self._make, self._end = make, end
        self._left = 0  # bytes of the present answer
        self._head = b""
        self._is_good = False
        self._asked = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        self._send(time.perf_counter())

    def connection_lost(self, error: Exception | None) -> None:
        self.errors += time.perf_counter() < self._end
        self.ended.set_result(None)

    def _send(self, now: float) -> None:
        if now >= self._end:
            self._transport.close()
        else:
            self._asked = now
            self._transport.write(self._make())

    def data_received(self, chunk: bytes) -> None:
        if self._left:
            self._left -= len(chunk)
        else:
            chunk = self._head + chunk
            stop = chunk.find(b"\r\n\r\n")
            if stop < 0 or (length := _LENGTH(chunk)) is None:
                self._head = chunk
                return
            self._head, self._is_good = b"", chunk.startswith(b"HTTP/1.1 200")
            self._left = stop + 4 + int(length[1]) - len(chunk)
        if not self._left:
            now = time.perf_counter()
            if self._is_good:
                self.times.append(now - self._asked)
            else:
                self.errors += 1
            self._send(now)


async def load(port: int, clients: int, seconds: float, make: Callable[[], bytes]) -> tuple[float, list[float], int]:
    """`clients` connections with one request in flight each: rate a second, every request's seconds, errors."""
    loop, begun = asyncio.get_running_loop(), time.perf_counter()
    made = [
        (await loop.create_connection(lambda: Connection(make, begun + seconds), "127.0.0.1", port))[1]
        for _ in range(clients)
    ]
    await asyncio.wait_for(asyncio.gather(*(connection.ended for connection in made)), seconds + 30)
    times = [one for connection in made for one in connection.times]
    return len(times) / (time.perf_counter() - begun), times, sum(connection.errors for connection in made)
