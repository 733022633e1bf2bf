"""An open loop of writes: they come at their rate whatever is answered, as those of many independent users do.

A closed loop (each client waits for its answer) slows down with the server and hides what an overload does; this one
does not. Answers are counted by status, and the latency of each is kept from the moment its request was sent.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from time import perf_counter

import aiohttp
import msgspec

VALUE = bytes(range(64))
TICK_S = 0.01
MESSAGE_OPS_MAX = 128
OPEN_MAX = 1024  # the limit of a stream; further requests are not sent, and count as `late`
DRAIN_S = 60.0

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[int, int, msgspec.Raw]]).decode


@dataclass
class Load:
    """Results of one run. Latencies in seconds, by status. `late`: requests that were due but not sent."""

    sent: int = 0
    late: int = 0
    seconds: float = 0.0
    statuses: Counter[int] = field(default_factory=Counter)
    latencies: dict[int, list[float]] = field(default_factory=dict)

    def quantile(self, status: int, share: float) -> float:
        """Latency that `share` of the answers with that status stay below; 0 when there are none."""
        found = sorted(self.latencies.get(status, []))
        return found[min(len(found) - 1, int(share * len(found)))] if found else 0.0

    @property
    def unanswered(self) -> int:
        return self.sent - sum(self.statuses.values())

    def rate(self, status: int) -> float:
        """Answers of that status a second, over the time in which requests were sent."""
        return self.statuses[status] / self.seconds if self.seconds else 0.0


class _Stream:
    """One WebSocket: a task that sends on time, a task that reads."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, space: str, load: Load) -> None:
        self._socket, self._space, self._load = socket, space, load
        self._sent_at: dict[int, float] = {}
        self._number = 0

    @property
    def open(self) -> int:
        return len(self._sent_at)

    async def send_at(self, rate: float, over: asyncio.Future[None], catch_up_s: float) -> None:
        """`rate` requests a second until it is over, but never more than OPEN_MAX open."""
        last = perf_counter()
        due = 0.0
        while not over.done():
            now = perf_counter()
            due += rate * min(now - last, catch_up_s)
            last = now
            while due >= 1:
                count = min(int(due), MESSAGE_OPS_MAX)
                due -= count
                if self.open + count > OPEN_MAX:
                    self._load.late += count
                else:
                    await self._send(count)
            await asyncio.sleep(TICK_S)

    async def _send(self, count: int) -> None:
        rows = []
        now = perf_counter()
        for _ in range(count):
            self._number += 1
            self._sent_at[self._number] = now
            offset = self._number % 4096 * 64
            rows.append((self._number, "putData", {"space": self._space, "offset": offset, "data": VALUE}))
        self._load.sent += count
        await self._socket.send_bytes(_encode(rows))

    async def closed_loop(self, depth: int, over: asyncio.Future[None]) -> None:
        """Measures the server's capacity: sends `depth` requests, and the next ones when all are answered."""
        while not over.done():
            await self._send(depth)
            while self._sent_at:
                await asyncio.sleep(0.001)

    async def read(self) -> None:
        load = self._load
        async for message in self._socket:
            now = perf_counter()
            for number, status, _ in _decode(message.data):
                load.statuses[status] += 1
                load.latencies.setdefault(status, []).append(now - self._sent_at.pop(number))


async def run(
    url: str,
    *,
    streams: int,
    seconds: float,
    rate: float | None,
    depth: int = 64,
    catch_up_s: float = inf,
    until: Callable[[Load], Awaitable[object]] | None = None,
) -> Load:
    """`rate` writes a second in all, in an open loop; None: as many as a closed loop of `depth` a stream gets.

    Each stream writes into a space of its own, `load-<number>`, which must be there. After this process has stood still
    it sends at once what became due meanwhile, but of `catch_up_s` at most. With `until`, the load goes on after
    `seconds` until that returns.
    """
    load = Load()

    async def lasts() -> None:
        await asyncio.sleep(seconds)
        if until is not None:
            await until(load)

    async with aiohttp.ClientSession() as session:
        sockets = [await session.ws_connect(f"{url}/v1/stream", max_msg_size=0) for _ in range(streams)]
        made = [_Stream(socket, f"load-{number}", load) for number, socket in enumerate(sockets)]
        readers = [asyncio.create_task(stream.read()) for stream in made]
        started, over = perf_counter(), asyncio.ensure_future(lasts())
        if rate is None:
            await asyncio.gather(*(stream.closed_loop(depth, over) for stream in made))
        else:
            await asyncio.gather(*(stream.send_at(rate / streams, over, catch_up_s) for stream in made))
        load.seconds = perf_counter() - started
        ends = perf_counter() + DRAIN_S
        while any(stream.open for stream in made) and perf_counter() < ends:
            await asyncio.sleep(0.01)
        await asyncio.gather(*(socket.close() for socket in sockets))
        await asyncio.gather(*readers, over)
    return load
