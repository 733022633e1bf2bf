"""Lets the event loop run work on the archive's thread, and tracks the spaces whose changes are not archived yet.

The *recorder* archives every change (recorder.py), and the *sampler* archives large states (sampler.py).
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final

from lastgood_server.cluster.threads import Post, Threads, drain_slices, in_thread
from lastgood_server.node.machine import StateMachine

BUSY_POLL_S: Final = 0.002
# Background work is throttled, because the event loop needs the GIL: each task is followed by a pause of this multiple
# of its CPU time.
BACKGROUND_PAUSE_FACTOR: Final = 20
SHORT_PAUSE_FACTOR: Final = 3  # for work that would otherwise fall behind
PAUSE_S_MAX: Final = 1.0
SLICE_S: Final = 0.01  # the CPU time that a long scan may use between pauses
ERROR_CHARS_MAX: Final = 200


def log_time_ms(machine: StateMachine) -> int:
    """Returns the time of the newest log entry, or 0 if it is unknown.

    It falls back to the clock in the state, because an idle cluster writes no entry after a snapshot transfer.
    """
    return machine.wall_ms or machine.registry.clock.newest_ms


def describe_error(error: Exception) -> str:
    """Describes an unexpected error for the status, which members exchange."""
    return f"{type(error).__name__}: {error}"[:ERROR_CHARS_MAX]


class ArchiveThread:
    """Runs tasks on the single thread that owns the archive's files.

    Used only on the event loop. `cpu_time_s` returns the CPU time of the calling thread.
    """

    def __init__(
        self,
        machine: StateMachine,
        threads: Threads,
        call_on_loop: Post,
        now: Callable[[], float],
        cpu_time_s: Callable[[], float],
    ) -> None:
        self._machine = machine
        self._call_on_loop = call_on_loop
        self.now = now
        self._cpu_time_s = cpu_time_s
        self._pool = threads.pool(1, name="archive")

    async def do[T](self, work: Callable[[], T]) -> T:
        return await in_thread(self._pool.submit, self._call_on_loop, work)

    async def run_throttled[T](self, work: Callable[[], T], pause_factor: int = SHORT_PAUSE_FACTOR) -> T:
        """Runs background work on the thread, and then pauses for `pause_factor` times its CPU time."""

        def run_timed() -> tuple[T, float]:
            started_s = self._cpu_time_s()
            return work(), self._cpu_time_s() - started_s

        outcome, cpu_s = await self.do(run_timed)
        await asyncio.sleep(min(pause_factor * cpu_s, PAUSE_S_MAX))
        return outcome

    async def run_slices_on_thread(self, steps: Iterator[None], pause_factor: int = SHORT_PAUSE_FACTOR) -> None:
        """Runs the steps of a long pass in the thread, for a few milliseconds at a time."""

        def run_slice() -> bool:
            """Returns True if the time ran out, and False if the steps are exhausted."""
            until_s = self._cpu_time_s() + SLICE_S
            return any(self._cpu_time_s() > until_s for _ in steps)

        while await self.run_throttled(run_slice, pause_factor):
            pass

    async def wait_until_readable(self) -> None:
        """Waits until no log entry is partly applied. Any other `await` ends that guarantee."""
        while self._machine.busy:
            await asyncio.sleep(BUSY_POLL_S)

    async def read_slices_on_loop(self, start_read: Callable[[], Iterator[Any]]) -> Any:
        """Runs a long read of the node's state on the event loop, pausing regularly for other tasks."""
        await self.wait_until_readable()
        return await drain_slices(start_read(), self.now, self.wait_until_readable)

    def shutdown(self, work: Callable[[], object]) -> None:
        """Runs a final task, and blocks until the thread has exited."""
        self._pool.submit(work)
        self._pool.shutdown()


class ChangeTracker:
    """Tracks the spaces that apply has changed, separately for the sampler and the recorder.

    Used only on the event loop.
    """

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._unsampled: set[int] = set()
        self._first_unsampled_ms = 0
        self.unarchived_uids: set[int] = set()  # as of the last `collect`; the recorder empties the set
        machine.take_changes()  # starts the tracking of changes

    def collect(self) -> None:
        self._first_unsampled_ms = self.first_unsampled_ms
        changes = self._machine.take_changes()
        self._unsampled |= changes
        self.unarchived_uids |= changes

    @property
    def first_unsampled_ms(self) -> int:
        """The time of the first log entry since `take_unsampled`, or 0 if there was none."""
        return self._first_unsampled_ms or self._machine.first_new_entry_ms

    def take_unsampled(self) -> set[int]:
        self.collect()
        uids = self._unsampled
        self._unsampled = set()
        self._first_unsampled_ms = 0
        return uids
