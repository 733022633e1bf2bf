"""Carries a stream to the leader over the Raft connection, for a node that can't reach the leader's HTTP address.

A name may still lead to the leader's old address, or the address may be wrong. The leader opens the stream at its own
listener, and passes the messages through, so all checks and limits of streams apply.

Each side first sends an empty message: the caller to ask for a stream, the leader once that is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Final

from lastgood_server.cluster.consensus.seams import Message
from lastgood_server.cluster.service.peers.forward import CONNECT_TIMEOUT_S, StreamSocket
from lastgood_server.cluster.telemetry.logs import get_log

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.replica import Replica

PIECE_BYTES: Final = 256 * 1024
UNREAD_BYTES_MAX: Final = 64 * 1024 * 1024  # of one stream; beyond that it ends
STREAMS_MAX: Final = 64

log = get_log("cluster.relay")


class _End:
    """One end of a stream. `put(data, more)` sends a piece to the other end."""

    def __init__(self, put: Callable[[bytes | None, bool], None]) -> None:
        self.put = put
        self._pieces: list[bytes] = []
        self._unread: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._unread_bytes = 0

    def take(self, piece: bytes | None, more: bool = False) -> None:
        self._unread_bytes += len(piece or b"")
        if piece is None or self._unread_bytes > UNREAD_BYTES_MAX:
            self._unread.put_nowait(None)
            return
        self._pieces.append(piece)
        if not more:
            self._unread.put_nowait(b"".join(self._pieces))
            self._pieces = []

    async def send(self, message: bytes) -> None:
        for start in range(0, len(message) or 1, PIECE_BYTES):
            self.put(message[start : start + PIECE_BYTES], start + PIECE_BYTES < len(message))

    async def next(self) -> bytes | None:
        message = await self._unread.get()
        self._unread_bytes -= len(message or b"")
        return message

    async def messages(self) -> AsyncIterator[bytes]:
        while (message := await self.next()) is not None:
            yield message


class Relay:
    """Streams over Raft connections: this node's own, and those that it passes through for others. Loop thread only.

    `dial_self(caller)` opens a stream at this node's listener, in the name of that member.
    """

    def __init__(self, replica: Replica, dial_self: Callable[[str], AbstractAsyncContextManager[StreamSocket]]) -> None:
        self._replica, self._dial_self = replica, dial_self
        self._ends: dict[tuple[str, int, bool], _End] = {}  # by peer, number, and whether this node has opened it
        self._count = 0
        self._tasks: dict[asyncio.Task[None], None] = {}

    def reaches(self, peer: str) -> bool:
        return self._replica.hears(peer) and self._replica.takes_notes(peer)

    @asynccontextmanager
    async def dial(self, peer: str) -> AsyncIterator[StreamSocket]:
        """Opens a stream to `peer`. Raises ConnectionError or TimeoutError."""
        self._count += 1
        key = peer, self._count, True
        end = self._open(*key)
        try:
            await end.send(b"")
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if await end.next() is None:
                    raise ConnectionRefusedError("the stream could not be opened over the Raft connection either")
            yield end
        finally:
            self._close(key, end)

    def on_note(self, peer: str, note: Message) -> None:
        key = peer, note["stream"], not note["caller"]
        if (end := self._ends.get(key)) is not None:
            end.take(note["data"], note["more"])
        elif note["caller"] and note["data"] == b"" and len(self._tasks) < STREAMS_MAX:
            task = asyncio.get_running_loop().create_task(self._pass_through(key, self._open(*key)))
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)

    def on_link(self, peer: str) -> None:
        """Ends the streams of a connection that has ended or was replaced: messages may be lost."""
        for key in [key for key in self._ends if key[0] == peer]:
            self._ends.pop(key).take(None)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _open(self, peer: str, number: int, caller: bool) -> _End:
        def put(data: bytes | None, more: bool) -> None:
            if self._ends.get((peer, number, caller)) is end:
                note = {"type": "relay", "stream": number, "caller": caller, "data": data, "more": more}
                self._replica.send_note(peer, note)

        end = self._ends[peer, number, caller] = _End(put)
        return end

    def _close(self, key: tuple[str, int, bool], end: _End) -> None:
        end.put(None, False)
        if self._ends.get(key) is end:
            del self._ends[key]

    async def _pass_through(self, key: tuple[str, int, bool], end: _End) -> None:
        try:
            async with self._dial_self(key[0]) as socket:
                await end.send(b"")
                copies = [asyncio.ensure_future(_copy(*ends)) for ends in ((end, socket), (socket, end))]
                try:
                    await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for copy in copies:
                        copy.cancel()
                    await asyncio.gather(*copies, return_exceptions=True)
        except Exception as error:  # the caller sees the end, and answers its clients
            log.info("relay.failed", peer=key[0], reason=f"{type(error).__name__}: {error}")
        finally:
            self._close(key, end)


async def _copy(source: StreamSocket, sink: StreamSocket) -> None:
    async for message in source.messages():
        await sink.send(message)
