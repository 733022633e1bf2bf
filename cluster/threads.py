"""Threads, locks and queues as an interface, with real threads here and with greenlets in the simulation.

All code in `cluster` that blocks beside the event loop (transfers, syncs of the journal, hashing) gets a `Threads` and
makes its threads, locks and queues with it. `chaos.sim.cluster.threads.SimThreads` has the same methods. There a
blocked thread costs no time, and a killed process never continues.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeVar

T = TypeVar("T")
SLICE_S: Final = 0.004
JOINED_BYTES_MAX: Final = 2 << 20  # on the event loop; more than a state of the simulation has
Post = Callable[[Callable[[], object]], object]  # runs a function elsewhere: on the loop's thread, or in a pool


class Pool:
    """Pool of threads. After `shutdown` it ignores further work instead of raising, because the loop's last callbacks
    still submit some."""

    def __init__(self, workers: int, name: str) -> None:
        self._executor = ThreadPoolExecutor(workers, thread_name_prefix=name)
        self._ended = False

    def submit(self, work: Callable[[], object], /) -> object:
        return None if self._ended else self._executor.submit(work)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._ended = True
        self._executor.shutdown(wait, cancel_futures=cancel_futures)


class Threads:
    """Makes threads of the operating system, and the locks and queues that they share."""

    def spawn(self, work: Callable[[], None], *, name: str) -> threading.Thread:
        """Starts a thread that does not keep the process alive."""
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread

    def here(self) -> object:
        """Identifies the calling thread."""
        return threading.get_ident()

    def lock(self) -> threading.Lock:
        return threading.Lock()

    def condition(self) -> threading.Condition:
        """Makes a condition with a reentrant lock."""
        return threading.Condition()

    def event(self) -> threading.Event:
        return threading.Event()

    def queue(self) -> SimpleQueue[Any]:
        return SimpleQueue()

    def answer(self) -> Future[Any]:
        return Future()

    def pool(self, workers: int, *, name: str) -> Pool:
        return Pool(workers, name)


REAL_THREADS = Threads()


def _settle(answer: Future[T], work: Callable[[], T]) -> None:
    try:
        answer.set_result(work())
    except BaseException as error:
        answer.set_exception(error)


def done_elsewhere(
    threads: Threads, submit: Post, work: Callable[[], Any], every_s: float, meanwhile: Callable[[], object]
) -> Any:
    """Has `submit` run `work` elsewhere, and returns or raises its result. Blocks, and calls `meanwhile` every
    `every_s`."""
    answer = threads.answer()
    submit(partial(_settle, answer, work))
    while True:
        try:
            return answer.result(every_s)
        except TimeoutError:
            if answer.done():
                raise
            meanwhile()


# ------------------------------------------------------------------
# Runs threads and callbacks as coroutines of the loop.


async def called_back(ask: Callable[[Callable[[T], None]], object]) -> T:
    """Calls `ask` with a callback, and returns the first value that it gets. Later values are ignored, and so are all
    after a cancellation."""
    told: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    ask(lambda found: None if told.done() else told.set_result(found))
    return await told


async def in_thread(submit: Post, post: Post, work: Callable[[], T]) -> T:
    """Runs `work` in a thread through `submit`, and returns or raises its result. Cancelling does not stop the
    thread."""

    def run(end: Callable[[Future[T]], None]) -> None:
        done: Future[T] = Future()
        _settle(done, work)
        with suppress(RuntimeError):  # the loop has ended, and its waiting tasks with it
            post(partial(end, done))

    done: Future[T] = await called_back(lambda end: submit(partial(run, end)))
    return done.result()


async def joined(pieces: list[bytes]) -> bytes:
    """Joins pieces. Many megabytes are joined in a thread, which releases the GIL for that."""
    is_short = sum(map(len, pieces)) <= JOINED_BYTES_MAX
    return b"".join(pieces) if is_short else await asyncio.to_thread(b"".join, pieces)


async def drained(
    slices: Iterator[Any],
    now: Callable[[], float],
    quiet: Callable[[], Awaitable[None]],
    running: Callable[[], int] = lambda: 1,
) -> Any:
    """Runs slices to their result, for a few milliseconds in each tick of the loop (node/reads/long_reads.py).

    `now`: monotonic seconds. `quiet` returns when the state may be read; it is awaited before each tick.
    `running`: counts the reads that share these milliseconds.
    """
    while True:
        await quiet()
        until_s = now() + SLICE_S / running()
        for found in slices:
            if found is not None:
                return found
            if now() >= until_s:
                break
        await asyncio.sleep(0)
