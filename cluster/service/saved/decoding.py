"""Decodes saved states in sandboxed processes, within one budget of memory. Short tasks never wait for long ones."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import msgspec

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox.process import UNAVAILABLE, Answered, Sandbox, StateRefusal
from lastgood_server.cluster.sandbox.states import Many, Task

SHORT_BYTES_MAX: Final = 256 << 10  # of the states of one short task
# Bytes of states that are loaded at once. On the way to a process and back, a state takes about four times its size.
SHORT_SHARE_BYTES: Final = 16 << 20
LONG_SHARE_BYTES: Final = 32 << 20
SEARCH_SHARE_BYTES: Final = 8 << 20  # for each search. A slow one must not hold up loads, or another search
WAITING_MAX: Final = 1_024  # for each share
WAIT_S_MAX: Final = 20.0
BATCH_BYTES_MAX: Final = 512 << 10

_answers: Final = msgspec.msgpack.Decoder(list[Answered]).decode


class Share:
    """Admits requests by their bytes, first come first served. One that is larger than the share runs alone."""

    def __init__(self, bytes_max: int, wait_s_max: float | None = None) -> None:
        self.held = 0
        self._bytes_max, self._wait_s_max = bytes_max, wait_s_max
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    @asynccontextmanager
    async def hold(self, nbytes: int) -> AsyncIterator[None]:
        """Waits until states of `nbytes` may be loaded, and keeps the room during the block. Blocks must not be nested.
        Raises ProblemError rate_limited if too many requests wait, or for too long."""
        await self.take(nbytes)
        try:
            yield
        finally:
            self.give_back(nbytes)

    async def take(self, nbytes: int) -> None:
        if not self._waiting and self._fits(nbytes):
            self.held += nbytes
            return
        if len(self._waiting) >= WAITING_MAX:
            raise ProblemError("rate_limited", f"too many requests are waiting for memory (the limit is {WAITING_MAX})")
        admitted = asyncio.get_running_loop().create_future()
        self._waiting.append((nbytes, admitted))
        try:
            await asyncio.wait([admitted], timeout=self._wait_s_max)
            if not admitted.done():
                detail = f"the node was busy decoding other states for {self._wait_s_max:g} s; retry later"
                raise ProblemError("rate_limited", detail)
        except BaseException:
            if not admitted.done():
                self._waiting.remove((nbytes, admitted))
            self.give_back(nbytes if admitted.done() else 0)
            raise

    def give_back(self, nbytes: int) -> None:
        self.held -= nbytes
        while self._waiting and self._fits(self._waiting[0][0]):
            nbytes, admitted = self._waiting.popleft()
            self.held += nbytes
            admitted.set_result(None)

    def _fits(self, nbytes: int) -> bool:
        return not self.held or self.held + nbytes <= self._bytes_max


class MemoryBudget:
    """Memory for the states that requests decode. Short tasks have a share of their own."""

    def __init__(self, *, wait_s_max: float = WAIT_S_MAX) -> None:
        self._short, self._long = Share(SHORT_SHARE_BYTES, wait_s_max), Share(LONG_SHARE_BYTES, wait_s_max)

    def hold(self, nbytes: int) -> AbstractAsyncContextManager[None]:
        """See `Share.hold`."""
        return (self._short if nbytes <= SHORT_BYTES_MAX else self._long).hold(nbytes)


class Decoders:
    """One process for long tasks, and two for short ones. These get many waiting tasks in one message: one by one they
    would take three times as long, and their writes would share no log entry. The second one joins only when a full
    batch waits."""

    def __init__(self) -> None:
        self._long = Sandbox()
        self._short = Sandbox(), Sandbox()
        self._senders: dict[Sandbox, asyncio.Task[None]] = {}
        self._waiting: deque[tuple[Task, int, asyncio.Future[Answered]]] = deque()
        self._waiting_bytes = 0

    def close(self) -> None:
        for sender in self._senders.values():
            sender.cancel()
        for process in (*self._short, self._long):
            process.close()

    async def do(self, task: Task, nbytes: int) -> bytes:
        """Executes a task on states of `nbytes`. Raises StateRefusal."""
        if nbytes > SHORT_BYTES_MAX:
            return await self._long.do(task)
        done: asyncio.Future[Answered] = asyncio.get_running_loop().create_future()
        self._waiting.append((task, nbytes, done))
        self._waiting_bytes += nbytes
        for process in self._short[: 1 + self._waiting_bytes // BATCH_BYTES_MAX]:
            if process not in self._senders or self._senders[process].done():
                self._senders[process] = asyncio.create_task(self._send_all(process))
        return (await done).result()

    async def _send_all(self, process: Sandbox) -> None:
        while self._waiting:
            tasks, futures, total = [], [], 0
            while self._waiting and total < BATCH_BYTES_MAX:
                task, nbytes, done = self._waiting.popleft()
                tasks.append(task)
                futures.append(done)
                total += nbytes
            self._waiting_bytes -= total
            for done, answered in zip(futures, await _send(process, tasks), strict=True):
                if not done.cancelled():
                    done.set_result(answered)


async def _send(process: Sandbox, tasks: list[Task]) -> list[Answered]:
    try:
        return _answers(await process.do(Many(tasks)))
    except StateRefusal as refusal:
        if len(tasks) == 1 or refusal.code == UNAVAILABLE:
            return [Answered(refusal.code, str(refusal).encode())] * len(tasks)
    # One task has ended the process, and the others must not be refused with it.
    return [(await _send(process, [task]))[0] for task in tasks]
