"""Baseline for the interpreter, the disk and the loopback: three processes that replicate writes and do nothing else.

They send frames over TCP, run one fdatasync for each batch, wait for a majority, and keep before-images in memory. They
have no elections, recovery, conditions or checks. The difference from `writes` is the cost of lastgood.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from struct import Struct

import uvloop

from benchmarks.harness import PAGE, VALUE_BYTES, Report, scratch

HEAD = Struct("<II")  # bytes that follow, number of the batch
WRITE = Struct("<QI")  # offset, bytes
PAGES = 1024
LOG_BYTES = 64 << 20
OnFrame = Callable[["Link", int, bytes], None]


class Link(asyncio.Protocol):
    """One connection, cut into frames."""

    def __init__(self, on_frame: OnFrame) -> None:
        self._on_frame, self._rest = on_frame, b""
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        data, at = self._rest + data, 0
        while len(data) - at >= HEAD.size:
            length, number = HEAD.unpack_from(data, at)
            if len(data) - at < HEAD.size + length:
                break
            at += HEAD.size + length
            self._on_frame(self, number, data[at - length : at])
        self._rest = data[at:]

    def send(self, number: int, body: bytes) -> None:
        self.transport.write(HEAD.pack(len(body), number) + body)


class Copy:
    """One node's log and memory."""

    def __init__(self, folder: str) -> None:
        self._file = os.open(Path(folder) / f"log-{os.getpid()}", os.O_RDWR | os.O_CREAT)
        os.posix_fallocate(self._file, 0, LOG_BYTES)
        self._at = 0
        self._memory = bytearray(PAGES * PAGE)
        self._before: list[tuple[int, bytes]] = []

    def sync(self, body: bytes) -> None:
        """Durable when it returns. Any thread."""
        if self._at + len(body) > LOG_BYTES:
            self._at = 0
        self._at += os.pwrite(self._file, body, self._at)
        os.fdatasync(self._file)

    def apply(self, body: bytes) -> None:
        at = 0
        while at < len(body):
            offset, length = WRITE.unpack_from(body, at)
            at += WRITE.size + length
            self._before.append((offset, bytes(self._memory[offset : offset + length])))
            self._memory[offset : offset + length] = body[at - length : at]
        if len(self._before) > 100_000:
            del self._before[:50_000]


async def follow(folder: str) -> None:
    """Syncs and applies what the leader sends, and says so."""
    copy, work = Copy(folder), asyncio.Queue[tuple[Link, int, bytes]]()
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: Link(lambda *frame: work.put_nowait(frame)), "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    while True:
        link, number, body = await work.get()
        await loop.run_in_executor(None, copy.sync, body)
        link.send(number, b"")
        copy.apply(body)


async def lead(folder: str, followers: list[int]) -> None:
    """Collects what arrives while a batch is under way, and answers when one more node has it."""
    copy, loop = Copy(folder), asyncio.get_running_loop()
    waiting: list[tuple[Link, int, bytes]] = []
    arrived, majority = asyncio.Event(), asyncio.Event()
    current = 0

    def on_answer(link: Link, number: int, body: bytes) -> None:
        if number == current:
            majority.set()

    def on_request(link: Link, number: int, body: bytes) -> None:
        waiting.append((link, number, body))
        arrived.set()

    links = [(await loop.create_connection(lambda: Link(on_answer), "127.0.0.1", port))[1] for port in followers]
    server = await loop.create_server(lambda: Link(on_request), "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    while await arrived.wait():
        arrived.clear()
        majority.clear()
        batch, waiting = waiting, []
        current += 1
        body = b"".join(request for _, _, request in batch)
        for link in links:
            link.send(current, body)
        await loop.run_in_executor(None, copy.sync, body)
        await majority.wait()
        copy.apply(body)
        for link, number, _ in batch:
            link.send(number, b"")


async def _measure(report: Report, port: int) -> None:
    loop = asyncio.get_running_loop()
    answers: dict[int, list[asyncio.Future[None]]] = {}
    gathered: list[tuple[bytes, asyncio.Future[None]]] = []
    value = os.urandom(VALUE_BYTES)

    def on_answer(link: Link, number: int, body: bytes) -> None:
        for answer in answers.pop(number):
            answer.set_result(None)

    def send() -> None:
        number = next(numbers)
        answers[number] = [answer for _, answer in gathered]
        link.send(number, b"".join([request for request, _ in gathered]))
        gathered.clear()

    def write(worker: int, number: int) -> Awaitable[None]:
        if not gathered:
            loop.call_soon(send)
        answer = loop.create_future()
        gathered.append((WRITE.pack((worker * 31 + number) % PAGES * PAGE, len(value)) + value, answer))
        return answer

    numbers = iter(range(1 << 32))
    _, link = await loop.create_connection(lambda: Link(on_answer), "127.0.0.1", port)
    for in_flight in (1, 16, 64, 256):
        await report.timed(f"bare_writes_{VALUE_BYTES}B_{in_flight}_in_flight", in_flight, write)
    link.transport.close()


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with scratch(folder) as data:
        nodes: list[subprocess.Popen[str]] = []

        def start(*ports: int) -> int:
            command = [sys.executable, "-m", "benchmarks.bare", data, *map(str, ports)]
            nodes.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            assert nodes[-1].stdout is not None
            return int(nodes[-1].stdout.readline())

        try:
            uvloop.run(_measure(report, start(start(), start())))
        finally:
            for node in nodes:
                node.kill()
                node.wait()


if __name__ == "__main__":
    place, *ports = sys.argv[1:]
    uvloop.run(lead(place, list(map(int, ports))) if ports else follow(place))
