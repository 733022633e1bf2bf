"""Requests that one node passes on to another: the real forwarder and the real stream session, joined without HTTP.

A message of the stream is one piece of the connection, with a byte before it that says what it is.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, Final, NamedTuple

from aiohttp import WSMsgType

from lastgood.api.operation import Role
from lastgood.connection.websocket import Frames
from lastgood_server.chaos.sim.cluster.loop import NodeLoop
from lastgood_server.chaos.sim.cluster.network import Address, End, SimNetwork
from lastgood_server.cluster.answer import Client
from lastgood_server.cluster.api.access import Access, Caller
from lastgood_server.cluster.api.stream import StreamSession
from lastgood_server.cluster.service.pace import ByteBudget, LoopBudget, Outbox
from lastgood_server.cluster.service.peers.forward import CONNECT_TIMEOUT_S, StreamSocket
from lastgood_server.cluster.service.service import NodeService
from lastgood_server.cluster.telemetry.metrics import Metrics

DATA: Final = b"d"
PING: Final = b"p"
PONG: Final = b"q"
ANSWERS_BYTES_MAX: Final = 64 << 20


class Message(NamedTuple):
    """As aiohttp gives it."""

    type: WSMsgType
    data: Any


class SimSocketStream:
    """A WebSocket on one End, for both sides: whole messages, pings answered below."""

    writing_paused = False

    def __init__(self, loop: NodeLoop, end: End) -> None:
        self._loop, self._end = loop, end
        self._messages: deque[bytes] = deque()
        self._wake: asyncio.Future[None] | None = None
        self.heard_s = loop.time()
        self.over = False
        self.frames = Frames(lambda data: None)  # all that comes is given by `receive`
        end.on_change = self._changed
        self._changed()

    def _changed(self) -> None:
        end = self._end
        while end.inbox:
            piece = bytes(end.inbox.popleft())
            self.heard_s = self._loop.time()
            if piece[:1] == DATA:
                self._messages.append(piece[1:])
            elif piece[:1] == PING:
                self._put(PONG)
        if end.finished or end.broken is not None:
            self.over = True
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def _put(self, piece: bytes) -> None:
        try:
            self._end.send(piece)
        except OSError:
            self.over = True

    def ping(self) -> None:
        self._put(PING)

    def exception(self) -> BaseException | None:
        """A simulated stream ends without an error."""
        return None

    def is_uploading(self) -> bool:
        """A simulated message arrives in one piece."""
        return False

    def abort(self) -> None:
        self.over = True
        self._end.abort()
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    async def next(self) -> bytes | None:
        """The next message; None when there will be none."""
        while not self._messages:
            if self.over:
                return None
            self._wake = self._loop.create_future()
            await self._wake
        return self._messages.popleft()

    def write(self, message: bytes) -> None:
        self._end.send(DATA + message)

    async def send(self, message: bytes) -> None:
        self.write(message)

    async def messages(self) -> AsyncIterator[bytes]:
        while (message := await self.next()) is not None:
            yield message
        if self._end.broken is not None:
            raise self._end.broken

    # ---------------------------------------------------------------- interface for StreamSession
    async def receive(self) -> Message:
        message = await self.next()
        return Message(WSMsgType.CLOSED, None) if message is None else Message(WSMsgType.BINARY, message)

    @property
    def closed(self) -> bool:
        return self.over

    @property
    def transport(self) -> SimSocketStream:
        return self

    async def close(self, **about: Any) -> None:
        self._end.close()
        self._changed()


class SimDialler:
    """`cluster.service.peers.forward.DialStream` of one process."""

    def __init__(self, network: SimNetwork, loop: NodeLoop) -> None:
        self._network, self._loop = network, loop

    def __call__(self, url: str, node_id: str, silence_s: float) -> Any:
        return self._dial(url, silence_s)

    @asynccontextmanager
    async def _dial(self, url: str, silence_s: float) -> AsyncIterator[StreamSocket]:
        host, _, port = url.removeprefix("http://").rpartition(":")
        loop = self._loop
        future: asyncio.Future[End] = loop.create_future()

        def made(found: End | OSError) -> None:
            if future.done():
                if isinstance(found, End):
                    found.abort()
            elif isinstance(found, End):
                future.set_result(found)
            else:
                future.set_exception(found)

        self._network.connect(loop.life, (host, int(port)), made)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            end = await future
        stream = SimSocketStream(loop, end)
        pinging = loop.create_task(self._ping(stream, silence_s))
        try:
            yield stream
        finally:
            pinging.cancel()
            if not loop.life.dead:
                end.close()

    async def _ping(self, stream: SimSocketStream, silence_s: float) -> None:
        """A ping when nothing came for a while; the end when that is not answered either."""
        while not stream.over:
            await asyncio.sleep(silence_s / 2)
            silent_s = self._loop.time() - stream.heard_s
            if silent_s > 1.5 * silence_s:
                stream.abort()
            elif silent_s > silence_s / 2:
                stream.ping()


class SimApi:
    """Listener on a node's HTTP address, only for streams of other nodes. Clients use `SimNode.call`."""

    def __init__(
        self,
        network: SimNetwork,
        loop: NodeLoop,
        service: NodeService,
        address: Address,
        metrics: Metrics,
        access: Access,
        outbox: Outbox,
    ) -> None:
        self._network, self._loop, self._service, self._metrics = network, loop, service, metrics
        self._address, self._access, self._outbox = address, access, outbox
        self._ticks, self._answers = LoopBudget(clock_s=loop.life.clock.monotonic), ByteBudget(ANSWERS_BYTES_MAX)
        self._numbers = count(1)  # of streams, in place of ports
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._streams: dict[SimSocketStream, None] = {}
        network.listen(loop.life, address[1], self._accept)

    @property
    def url(self) -> str:
        return f"http://{self._address[0]}:{self._address[1]}"

    def _accept(self, end: End) -> None:
        self._loop.call_soon(self._begin, end)

    def _begin(self, end: End) -> None:
        stream = SimSocketStream(self._loop, end)
        socket: Any = stream
        session = StreamSession(
            self._service,
            self._metrics,
            socket,
            access=self._access,
            caller=Caller(Role.ADMIN, forwarded=True),
            client=Client("simulation", self._address[0], next(self._numbers)),
            connection=socket,
            ticks=self._ticks,
            answers=self._answers,
            outbox=self._outbox,
        )
        task = self._loop.create_task(self._run(session, stream))
        self._tasks[task] = self._streams[stream] = None
        task.add_done_callback(self._tasks.pop)

    async def _run(self, session: StreamSession, stream: SimSocketStream) -> None:
        try:
            await session.run()
        finally:
            self._streams.pop(stream, None)
            if not self._loop.life.dead:
                await stream.close()

    async def stop(self) -> None:
        self._network.unlisten(self._loop.life, self._address[1])
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
