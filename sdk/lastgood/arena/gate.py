"""The lock that keeps an arena's snapshots and rollbacks out of the `steady()` blocks of its threads."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType

from lastgood.arena.errors import ArenaBusy, ArenaError


class SnapshotGate:
    """A shared-exclusive lock: any number of threads may be in `steady()`, but `with gate:` is exclusive.

    While a thread waits for exclusive access, no other thread newly enters `steady()`. A wait that exceeds `wait_s`
    raises ArenaBusy.
    """

    def __init__(self, wait_s: float) -> None:
        self.wait_s = wait_s
        self.lock = threading.Lock()
        """Held during exclusive access. On its own it is enough for work that does not touch the memory."""
        self._condition = threading.Condition(self.lock)
        self._steady_threads: list[int] = []
        self._exclusive_waiters = 0

    def __enter__(self) -> None:
        self.lock.acquire()
        try:
            if self._steady_threads:
                self._wait_for_exclusive_access()
        except BaseException:  # including KeyboardInterrupt, because `__exit__` will not be called
            self.lock.release()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.lock.release()

    def _wait_for_exclusive_access(self) -> None:
        """Waits until no thread is in `steady()`. The caller holds the lock before and after."""
        if threading.get_ident() in self._steady_threads:
            raise ArenaError("this thread is inside steady(), so a snapshot or rollback would deadlock")
        self._exclusive_waiters += 1
        try:
            if not self._condition.wait_for(lambda: not self._steady_threads, self.wait_s):
                raise ArenaBusy(f"a steady() block ran for more than {self.wait_s} s")
        finally:
            self._exclusive_waiters -= 1
            self._condition.notify_all()

    @contextmanager
    def steady(self) -> Iterator[None]:
        """Prevents snapshots and rollbacks while the block runs. Reentrant."""
        thread_id = threading.get_ident()
        with self.lock:
            if self._exclusive_waiters and thread_id not in self._steady_threads:
                may_enter = self._condition.wait_for(lambda: not self._exclusive_waiters, self.wait_s)
                if not may_enter:
                    raise ArenaBusy(f"a snapshot or rollback waited for more than {self.wait_s} s")
            self._steady_threads.append(thread_id)
        try:
            yield
        finally:
            with self.lock:
                self._steady_threads.remove(thread_id)
                if self._exclusive_waiters:
                    self._condition.notify_all()
