"""A replaceable source of threads, locks and queues, and helpers that keep long work from blocking the event loop.

All code in `cluster` that blocks outside the event loop, such as transfers, journal syncs and hashing, creates its
threads, locks and queues through a `Threads` object. `chaos.sim.cluster.threads.SimThreads` implements the same methods
with greenlets, so that a blocked thread costs no real time and the threads of a killed process never resume.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from lastgood_server.wal.checks import ThreadShortage

SLICE_S: Final = 0.004  # the time that long reads share in each iteration of the event loop
INLINE_JOIN_BYTES_MAX: Final = 2 << 20  # exceeds every state in the simulation, which must not use real threads
Post = Callable[[Callable[[], object]], object]  # schedules a function on the event loop's thread or in a pool


class Executor(ThreadPoolExecutor):
    """Starts its first thread immediately, so that work only waits longer while no further thread can be started."""

    def __init__(self, workers: int | None, name: str) -> None:
        super().__init__(workers, thread_name_prefix=name)
        super()._adjust_thread_count()

    def _adjust_thread_count(self) -> None:
        with suppress(RuntimeError):  # `submit` has already queued the work
            super()._adjust_thread_count()


class Pool:
    """A thread pool that ignores work after `shutdown`, which the event loop's last callbacks may still submit."""

    def __init__(self, workers: int, name: str) -> None:
        self._executor = Executor(workers, name)
        self._is_shut_down = False

    def submit(self, work: Callable[[], object], /) -> object:
        return None if self._is_shut_down else self._executor.submit(work)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_shut_down = True
        self._executor.shutdown(wait, cancel_futures=cancel_futures)


class Threads:
    """Creates operating system threads, and the locks and queues that they share."""

    def spawn(self, work: Callable[[], None], *, name: str) -> threading.Thread:
        """Starts a thread that does not keep the process alive. Raises ThreadShortage."""
        thread = threading.Thread(target=work, name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            raise ThreadShortage(f"cannot start the thread {name!r}: too many tasks or too little memory") from error
        return thread

    def here(self) -> object:
        """Returns an identifier of the calling thread."""
        return threading.get_ident()

    def lock(self) -> threading.Lock:
        return threading.Lock()

    def condition(self) -> threading.Condition:
        """Creates a condition variable with a reentrant lock."""
        return threading.Condition()

    def event(self) -> threading.Event:
        return threading.Event()

    def queue(self) -> SimpleQueue[Any]:
        return SimpleQueue()

    def answer(self) -> Future[Any]:
        """Creates a future through which one thread passes a result to another."""
        return Future()

    def pool(self, workers: int, *, name: str) -> Pool:
        return Pool(workers, name)


REAL_THREADS = Threads()


def _run_into_future[T](future: Future[T], work: Callable[[], T]) -> None:
    try:
        future.set_result(work())
    except BaseException as error:
        future.set_exception(error)


def run_and_wait(
    threads: Threads, submit: Post, work: Callable[[], Any], interval_s: float, while_waiting: Callable[[], object]
) -> Any:
    """Runs `work` on another thread through `submit`, blocks until it finishes, and returns or raises its outcome.

    It calls `while_waiting` every `interval_s`.
    """
    future = threads.answer()
    submit(partial(_run_into_future, future, work))
    while True:
        try:
            return future.result(interval_s)
        except TimeoutError:
            if future.done():
                raise
            while_waiting()


async def await_callback[T](start: Callable[[Callable[[T], None]], object]) -> T:
    """Calls `start` with a callback, and returns the first value that the callback receives.

    Later values are ignored, as is any value that arrives after a cancellation.
    """
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    start(lambda value: None if future.done() else future.set_result(value))
    return await future


async def in_thread[T](submit: Post, post: Post, work: Callable[[], T]) -> T:
    """Runs `work` in a thread through `submit`, and returns or raises its outcome.

    `post` passes the outcome back to the event loop. Cancelling the caller does not stop the thread.
    """

    def run(on_done: Callable[[Future[T]], None]) -> None:
        outcome: Future[T] = Future()
        _run_into_future(outcome, work)
        with suppress(RuntimeError):  # The event loop has closed, so no task is waiting any more.
            post(partial(on_done, outcome))

    outcome: Future[T] = await await_callback(lambda on_done: submit(partial(run, on_done)))
    return outcome.result()


async def join_without_blocking(pieces: list[bytes]) -> bytes:
    """Concatenates byte strings. Large results are built in a thread, where `bytes.join` releases the GIL."""
    is_short = sum(map(len, pieces)) <= INLINE_JOIN_BYTES_MAX
    return b"".join(pieces) if is_short else await asyncio.to_thread(b"".join, pieces)


async def drain_slices(
    slices: Iterator[Any],
    now: Callable[[], float],
    wait_until_readable: Callable[[], Awaitable[None]],
    count_readers: Callable[[], int] = lambda: 1,
) -> Any:
    """Runs a long read for a few milliseconds per iteration of the event loop, and returns its result.

    `slices` yields None after each small portion of work, and finally the result (node/reads/long_reads.py). `now`
    returns monotonic seconds. `wait_until_readable` is awaited before each round, and returns once the state may be
    read. `count_readers` returns the number of reads that share `SLICE_S`.
    """
    while True:
        await wait_until_readable()
        round_end_s = now() + SLICE_S / count_readers()
        for result in slices:
            if result is not None:
                return result
            if now() >= round_end_s:
                break
        await asyncio.sleep(0)
