"""An open-loop load generator, which sends writes at a fixed rate regardless of responses, like many independent users.

In a closed loop, each client waits for its response, so the load slows down with the server and hides the effects of an
overload. Responses are counted by status, and each latency is measured from the time when the request was sent.
"""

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
IN_FLIGHT_MAX = 1024  # the limit of a stream; further requests are not sent, and count as `late`
DRAIN_S = 60.0

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[int, int, msgspec.Raw]]).decode


@dataclass
class Load:
    """The results of one run. Latencies are in seconds, by status. `late` counts due requests that were not sent."""

    sent: int = 0
    late: int = 0
    seconds: float = 0.0
    statuses: Counter[int] = field(default_factory=Counter)
    latencies: dict[int, list[float]] = field(default_factory=dict)

    def quantile(self, status: int, fraction: float) -> float:
        """Returns a latency quantile of the responses with this status, or 0 if there are none."""
        latencies = sorted(self.latencies.get(status, []))
        return latencies[min(len(latencies) - 1, int(fraction * len(latencies)))] if latencies else 0.0

    @property
    def unanswered(self) -> int:
        return self.sent - sum(self.statuses.values())

    def rate(self, status: int) -> float:
        """Returns the responses with this status per second of sending."""
        return self.statuses[status] / self.seconds if self.seconds else 0.0


class _Stream:
    """Sends writes over one WebSocket and records the responses. Sending and reading run in separate tasks."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, space: str, load: Load) -> None:
        self._socket = socket
        self._space = space
        self._load = load
        self._sent_at: dict[int, float] = {}
        self._last_request_id = 0

    @property
    def in_flight(self) -> int:
        return len(self._sent_at)

    async def run_open_loop(self, rate: float, finished: asyncio.Future[None], catch_up_s: float) -> None:
        """Sends `rate` requests per second until `finished`, with at most `IN_FLIGHT_MAX` in flight."""
        last_tick_at = perf_counter()
        due_requests = 0.0
        while not finished.done():
            now = perf_counter()
            due_requests += rate * min(now - last_tick_at, catch_up_s)
            last_tick_at = now
            while due_requests >= 1:
                count = min(int(due_requests), MESSAGE_OPS_MAX)
                due_requests -= count
                if self.in_flight + count > IN_FLIGHT_MAX:
                    self._load.late += count
                else:
                    await self._send(count)
            await asyncio.sleep(TICK_S)

    async def _send(self, count: int) -> None:
        requests = []
        now = perf_counter()
        for _ in range(count):
            self._last_request_id += 1
            self._sent_at[self._last_request_id] = now
            offset = self._last_request_id % 4096 * 64
            requests.append((self._last_request_id, "putData", {"space": self._space, "offset": offset, "data": VALUE}))
        self._load.sent += count
        await self._socket.send_bytes(_encode(requests))

    async def run_closed_loop(self, depth: int, finished: asyncio.Future[None]) -> None:
        """Measures the server's capacity by sending batches of `depth` requests, one batch at a time."""
        while not finished.done():
            await self._send(depth)
            while self._sent_at:
                await asyncio.sleep(0.001)

    async def read_responses(self) -> None:
        load = self._load
        async for message in self._socket:
            now = perf_counter()
            for request_id, status, _ in _decode(message.data):
                load.statuses[status] += 1
                load.latencies.setdefault(status, []).append(now - self._sent_at.pop(request_id))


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
    """Sends a total of `rate` writes per second. If `rate` is None, runs a closed loop of `depth` writes per stream.

    Each stream writes to its own space, `load-<number>`, which must exist. If this process stalls, it then immediately
    sends the overdue requests of up to `catch_up_s` seconds. If `until` is given, it is called after `seconds`, and the
    load continues until it returns.
    """
    load = Load()

    async def wait_for_end() -> None:
        await asyncio.sleep(seconds)
        if until is not None:
            await until(load)

    async with aiohttp.ClientSession() as session:
        sockets = [await session.ws_connect(f"{url}/v1/stream", max_msg_size=0) for _ in range(streams)]
        load_streams = [_Stream(socket, f"load-{number}", load) for number, socket in enumerate(sockets)]
        readers = [asyncio.create_task(stream.read_responses()) for stream in load_streams]
        started_at = perf_counter()
        finished = asyncio.ensure_future(wait_for_end())
        if rate is None:
            await asyncio.gather(*(stream.run_closed_loop(depth, finished) for stream in load_streams))
        else:
            await asyncio.gather(
                *(stream.run_open_loop(rate / streams, finished, catch_up_s) for stream in load_streams)
            )
        load.seconds = perf_counter() - started_at
        drain_deadline = perf_counter() + DRAIN_S
        while any(stream.in_flight for stream in load_streams) and perf_counter() < drain_deadline:
            await asyncio.sleep(0.01)
        await asyncio.gather(*(socket.close() for socket in sockets))
        await asyncio.gather(*readers, finished)
    return load
