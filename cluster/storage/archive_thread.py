"""The archive's thread as the event loop uses it, and the spaces that have changed since the archive last looked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

from lastgood_server.cluster.threads import Post, Threads, drained, in_thread
from lastgood_server.node.machine import StateMachine

BUSY_S: Final = 0.002
# After its work the thread pauses for this many times as long, because the event loop needs the GIL.
REST: Final = 20
REST_SHORT: Final = 3  # if it would fall behind otherwise
REST_S_MAX: Final = 1.0
STEPS_S: Final = 0.01

T = TypeVar("T")


def log_ms(machine: StateMachine) -> int:
    """Returns the time of the newest entry, 0 if it is unknown. An idle cluster writes no entry after a transfer."""
    return machine.wall_ms or machine.registry.clock.newest_ms


class ArchiveThread:
    """Loop thread only. `work_s`: processor time of the calling thread."""

    def __init__(
        self, machine: StateMachine, threads: Threads, post: Post, now: Callable[[], float], work_s: Callable[[], float]
    ) -> None:
        self._machine, self._post, self._now, self._work_s = machine, post, now, work_s
        self._pool = threads.pool(1, name="archive")

    async def do(self, work: Callable[[], T]) -> T:
        return await in_thread(self._pool.submit, self._post, work)

    async def do_gently(self, work: Callable[[], T], rest: int = REST_SHORT) -> T:
        """Runs work in the thread, and then pauses. For background work."""

        def timed() -> tuple[T, float]:
            started = self._work_s()
            return work(), self._work_s() - started

        found, took_s = await self.do(timed)
        await asyncio.sleep(min(rest * took_s, REST_S_MAX))
        return found

    async def do_steps(self, steps: Iterator[None], rest: int = REST_SHORT) -> None:
        """Runs the steps of a long pass in the thread, for a few milliseconds at a time."""

        def some() -> bool:
            until_s = self._work_s() + STEPS_S
            return any(self._work_s() > until_s for _ in steps)

        while await self.do_gently(some, rest):
            pass

    async def quiet(self) -> None:
        """Waits until no entry is half applied."""
        while self._machine.busy:
            await asyncio.sleep(BUSY_S)

    async def drained(self, begin: Callable[[], Iterator[Any]]) -> Any:
        """Runs a long read of the node's state on the loop, in slices."""
        await self.quiet()
        return await drained(begin(), self._now, self.quiet)

    def end(self, work: Callable[[], object]) -> None:
        """Runs a last work, and blocks until the thread has ended."""
        self._pool.submit(work)
        self._pool.shutdown()


class Changed:
    """Uids of the spaces that apply has changed since each part of the archive has last asked. Loop thread only."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._unsampled: set[int] = set()
        self._went_on_ms = 0
        self.unwritten: set[int] = set()  # in no period yet, as of the last `collect`; the recorder empties it
        machine.take_changes()  # counts changes from here on

    def collect(self) -> None:
        self._went_on_ms = self.went_on_ms
        changes = self._machine.take_changes()
        self._unsampled |= changes
        self.unwritten |= changes

    @property
    def went_on_ms(self) -> int:
        """Time of the first entry since `take_unsampled`, 0 if there was none."""
        return self._went_on_ms or self._machine.went_on_ms

    def take_unsampled(self) -> set[int]:
        self.collect()
        found, self._unsampled, self._went_on_ms = self._unsampled, set(), 0
        return found
