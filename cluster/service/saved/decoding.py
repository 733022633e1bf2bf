"""Decodes saved states in sandboxed processes, within a memory budget. Short tasks never wait for long ones."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import msgspec

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox.budget import SMALL_TASK_BYTES_MAX, Workload
from lastgood_server.cluster.sandbox.process import UNAVAILABLE, Sandbox, SandboxResponse, SandboxTaskError
from lastgood_server.cluster.sandbox.states import Task, TaskBatch
from lastgood_server.cluster.service.admission import current_admission

SHORT_TASK_BYTES_MAX: Final = 256 << 10  # a task is short if its states total at most this size
# Each share limits the total size of the states that are loaded concurrently. While a state is sent to a process and
# back, it occupies about four times its size.
SHORT_SHARE_BYTES: Final = 16 << 20
LONG_SHARE_BYTES: Final = 32 << 20
SEARCH_SHARE_BYTES: Final = 8 << 20  # per search, so that a slow search delays neither loads nor other searches
WAITING_MAX: Final = 1_024  # requests that may wait for each share
WAIT_S_MAX: Final = 20.0
BATCH_BYTES_MAX: Final = 512 << 10

_decode_results: Final = msgspec.msgpack.Decoder(list[SandboxResponse]).decode


class ByteSemaphore:
    """A semaphore that counts bytes and admits requests in order. A request that exceeds the limit runs alone."""

    def __init__(self, bytes_max: int, wait_s_max: float | None = None) -> None:
        self.reserved_bytes = 0
        self._bytes_max = bytes_max
        self._wait_s_max = wait_s_max
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    @asynccontextmanager
    async def hold(self, nbytes: int) -> AsyncIterator[None]:
        """Waits until `nbytes` are available, and reserves them during the block. Blocks must not be nested.

        Raises ProblemError (rate_limited) if the wait times out, or if too many requests are waiting and this one has
        not been admitted before (admission.py).
        """
        await self.acquire_bytes(nbytes)
        try:
            yield
        finally:
            self.release_bytes(nbytes)

    async def acquire_bytes(self, nbytes: int) -> None:
        if not current_admission().try_enter(self, is_full=len(self._waiting) >= WAITING_MAX):
            raise ProblemError("rate_limited", f"too many requests are waiting for memory (the limit is {WAITING_MAX})")
        if not self._waiting and self._fits(nbytes):
            self.reserved_bytes += nbytes
            return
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
            self.release_bytes(nbytes if admitted.done() else 0)
            raise

    def release_bytes(self, nbytes: int) -> None:
        self.reserved_bytes -= nbytes
        while self._waiting:
            requested_bytes, admitted = self._waiting[0]
            if not self._fits(requested_bytes):
                break
            self._waiting.popleft()
            self.reserved_bytes += requested_bytes
            admitted.set_result(None)

    def _fits(self, nbytes: int) -> bool:
        return not self.reserved_bytes or self.reserved_bytes + nbytes <= self._bytes_max


class MemoryBudget:
    """Limits the memory for the states that requests decode, with separate shares for short and long tasks."""

    def __init__(self, *, wait_s_max: float = WAIT_S_MAX) -> None:
        self._short_share = ByteSemaphore(SHORT_SHARE_BYTES, wait_s_max)
        self._long_share = ByteSemaphore(LONG_SHARE_BYTES, wait_s_max)

    def hold(self, nbytes: int) -> AbstractAsyncContextManager[None]:
        """Reserves `nbytes` during an `async with` block, which must not be nested. Raises ProblemError."""
        share = self._short_share if nbytes <= SHORT_TASK_BYTES_MAX else self._long_share
        return share.hold(nbytes)


class Decoders:
    """Runs decoding tasks in one process for long tasks and two processes for short tasks.

    Short tasks are sent in batches. Individually they would take three times as long, and the resulting writes would
    not share a log entry. The second process for short tasks is used only when a full batch is waiting.
    """

    def __init__(self) -> None:
        self._long_task_process = Sandbox(workload=Workload.LONG)
        self._short_task_processes = Sandbox(workload=Workload.SHORT), Sandbox(workload=Workload.SHORT)
        self._sender_tasks: dict[Sandbox, asyncio.Task[None]] = {}
        self._waiting: deque[tuple[Task, int, asyncio.Future[SandboxResponse]]] = deque()
        self._waiting_bytes = 0

    def close(self) -> None:
        for sender in self._sender_tasks.values():
            sender.cancel()
        for process in (*self._short_task_processes, self._long_task_process):
            process.close()

    async def do(self, task: Task, nbytes: int) -> bytes:
        """Executes a task whose states total `nbytes`. Raises SandboxTaskError."""
        if nbytes > SHORT_TASK_BYTES_MAX:
            return await self._long_task_process.do(task, is_small=nbytes <= SMALL_TASK_BYTES_MAX)
        future: asyncio.Future[SandboxResponse] = asyncio.get_running_loop().create_future()
        self._waiting.append((task, nbytes, future))
        self._waiting_bytes += nbytes
        processes_needed = 1 + self._waiting_bytes // BATCH_BYTES_MAX
        for process in self._short_task_processes[:processes_needed]:
            if process not in self._sender_tasks or self._sender_tasks[process].done():
                self._sender_tasks[process] = asyncio.create_task(self._send_all(process))
        return (await future).result()

    async def _send_all(self, process: Sandbox) -> None:
        while self._waiting:
            tasks = []
            futures = []
            batch_bytes = 0
            while self._waiting and batch_bytes < BATCH_BYTES_MAX:
                task, nbytes, future = self._waiting.popleft()
                tasks.append(task)
                futures.append(future)
                batch_bytes += nbytes
            self._waiting_bytes -= batch_bytes
            for future, task_result in zip(futures, await _send_batch(process, tasks), strict=True):
                if not future.cancelled():
                    future.set_result(task_result)


async def _send_batch(process: Sandbox, tasks: list[Task]) -> list[SandboxResponse]:
    try:
        return _decode_results(await process.do(TaskBatch(tasks), is_small=True))
    except SandboxTaskError as refusal:
        if len(tasks) == 1 or refusal.code in (UNAVAILABLE, "rate_limited"):
            return [SandboxResponse(refusal.code, str(refusal).encode())] * len(tasks)
    # One task terminated the process. Each is retried alone, so that the others do not fail with it.
    return [(await _send_batch(process, [task]))[0] for task in tasks]
