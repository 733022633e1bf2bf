"""Threads of a simulated process: greenlets that switch to the hub where a thread would block.

Same words as `cluster.threads.Threads` (tests/contract/test_threads.py). A thread that waits is woken through the
timeline, so the order is a matter of the seed; one of a dead process never is: it is ended with Killed.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from greenlet import greenlet

from lastgood_server.chaos.sim.cluster.life import Killed, Life
from lastgood_server.chaos.sim.disk import PowerCut

WAKE_S: Final = 0.00005  # from being woken to running, at most
HURRIED_MAX: Final = 1000


class Waiter:
    """One blocked thread. Woken once: by who sets what it waits for, or by the time."""

    __slots__ = ("fiber", "timed_out", "woken")

    def __init__(self, fiber: greenlet) -> None:
        self.fiber = fiber
        self.woken = False
        self.timed_out = False


class SimThreads:
    """Threads of one life. `failed` gets their uncaught exceptions."""

    def __init__(
        self, life: Life, rng: random.Random, start_s: tuple[float, float], failed: Callable[[BaseException], None]
    ) -> None:
        self.life = life
        self._rng = rng
        self._start_s = start_s
        self._failed = failed
        self._hub = greenlet.getcurrent()
        self._fibers: dict[greenlet, None] = {}
        self._blocked: dict[greenlet, Waiter] = {}

    # ---------------------------------------------------------------- blocking
    @property
    def inside(self) -> bool:
        """Is the caller in one of these threads, so that it may block?"""
        return greenlet.getcurrent() in self._fibers

    def here(self) -> object:
        return greenlet.getcurrent()

    def block(self, waiters: deque[Waiter] | None, timeout_s: float | None) -> bool:
        """Waits until woken; False when the time was over first. The hub's own thread can't wait."""
        self.life.check()
        fiber = greenlet.getcurrent()
        if fiber not in self._fibers:
            raise RuntimeError("the event loop's thread would block")
        waiter = Waiter(fiber)
        if waiters is not None:
            waiters.append(waiter)
        if timeout_s is not None:
            self.life.after(max(0.0, timeout_s) / self.life.clock.rate, self._time_out, waiter)
        self._blocked[fiber] = waiter
        self._hub.switch()
        self._blocked.pop(fiber, None)
        self.life.check()
        return not waiter.timed_out

    def sleep(self, seconds: float) -> None:
        self.block(None, seconds)

    def wake(self, waiters: deque[Waiter], count: int | None = None) -> None:
        """The first `count` of the waiters, or all."""
        woken = 0
        while waiters and (count is None or woken < count):
            waiter = waiters.popleft()
            if not waiter.woken:
                waiter.woken = True
                woken += 1
                self.life.after(WAKE_S * self._rng.random(), self._switch, waiter.fiber)

    def _time_out(self, waiter: Waiter) -> None:
        if not waiter.woken:
            waiter.woken = waiter.timed_out = True
            self._switch(waiter.fiber)

    def _switch(self, fiber: greenlet) -> None:
        if not fiber.dead:
            fiber.switch()

    def hurry(self, thread: SimThread) -> None:
        """The loop's thread waits for this one, so nothing else happens: it runs to its end now."""
        fiber = thread.fiber
        for _ in range(HURRIED_MAX):
            if fiber is None or thread.done:
                return
            waiter = self._blocked.get(fiber)
            if waiter is not None:
                waiter.woken = True
            fiber.switch()
        raise RuntimeError("a thread that is joined does not end")

    # ---------------------------------------------------------------- making
    def spawn(self, work: Callable[[], None], *, name: str) -> SimThread:
        self.life.check()
        return self.begin(work, self._start_s[1] * 0.1 * self._rng.random())

    def begin(self, work: Callable[[], None], delay_s: float) -> SimThread:
        """A thread that runs `work` in so long."""
        thread = SimThread(self)

        def run() -> None:
            try:
                work()
            except PowerCut:
                return
            except Exception as error:
                self._failed(error)
            finally:
                self._fibers.pop(fiber, None)
                thread.done = True
                if not self.life.dead:
                    self.wake(thread.joining)

        fiber = thread.fiber = greenlet(run, parent=self._hub)
        self._fibers[fiber] = None
        self.life.after(delay_s, self._switch, fiber)
        return thread

    def end(self) -> None:
        """The process is dead: its threads unwind and are gone."""
        for fiber in list(self._fibers):
            if fiber:  # it has begun
                fiber.throw(Killed("the process is gone"))
        self._fibers.clear()

    def lock(self) -> SimLock:
        return SimLock(self)

    def condition(self) -> SimCondition:
        return SimCondition(self)

    def event(self) -> SimEvent:
        return SimEvent(self)

    def queue(self) -> SimQueue:
        return SimQueue(self)

    def answer(self) -> SimAnswer:
        return SimAnswer(self)

    def pool(self, workers: int, *, name: str) -> SimPool:
        return SimPool(self, workers, self._rng, self._start_s)


class SimThread:
    def __init__(self, threads: SimThreads) -> None:
        self._threads = threads
        self.fiber: greenlet | None = None
        self.joining: deque[Waiter] = deque()
        self.done = False

    def join(self) -> None:
        """From the loop's thread: all that the thread still waits for comes at once."""
        if self._threads.inside:
            while not self.done:
                self._threads.block(self.joining, None)
        else:
            self._threads.hurry(self)


class SimLock:
    """May be taken again by its holder: `threading.Lock` would hang there, which is for the real tests to find."""

    def __init__(self, threads: SimThreads) -> None:
        self._threads = threads
        self._holder: object = None
        self._depth = 0
        self._waiters: deque[Waiter] = deque()

    def __enter__(self) -> SimLock:
        here = self._threads.here()
        while self._holder is not None and self._holder is not here:
            self._threads.block(self._waiters, None)
        self._holder = here
        self._depth += 1
        return self

    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None:
        self._depth -= 1
        if self._depth == 0:
            self._holder = None
            if self._waiters and not self._threads.life.dead:
                self._threads.wake(self._waiters, 1)


class SimCondition(SimLock):
    def __init__(self, threads: SimThreads) -> None:
        super().__init__(threads)
        self._sleepers: deque[Waiter] = deque()

    def wait(self, timeout: float | None = None) -> bool:
        depth, self._depth = self._depth, 1
        self.__exit__(None, None, None)
        try:
            return self._threads.block(self._sleepers, timeout)
        finally:
            if not self._threads.life.dead:
                self.__enter__()
                self._depth = depth

    def notify_all(self) -> None:
        self._threads.wake(self._sleepers)


class SimEvent:
    def __init__(self, threads: SimThreads) -> None:
        self._threads = threads
        self._set = False
        self._waiters: deque[Waiter] = deque()

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        self._threads.wake(self._waiters)

    def clear(self) -> None:
        self._set = False

    def wait(self, timeout: float | None = None) -> bool:
        if not self._set:
            self._threads.block(self._waiters, timeout)
        return self._set


class SimQueue:
    def __init__(self, threads: SimThreads) -> None:
        self._threads = threads
        self._items: deque[Any] = deque()
        self._waiters: deque[Waiter] = deque()

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._threads.wake(self._waiters, 1)

    def get(self) -> Any:
        while not self._items:
            self._threads.block(self._waiters, None)
        return self._items.popleft()


class SimAnswer:
    def __init__(self, threads: SimThreads) -> None:
        self._event = SimEvent(threads)
        self._result: Any = None
        self._error: BaseException | None = None

    def set_result(self, result: Any) -> None:
        self._result = result
        self._event.set()

    def set_exception(self, exception: BaseException | None) -> None:
        self._error = exception
        self._event.set()

    def done(self) -> bool:
        return self._event.is_set()

    def result(self, timeout: float | None = None) -> Any:
        if not self._event.wait(timeout):
            raise TimeoutError
        if self._error is not None:
            raise self._error
        return self._result


class SimPool:
    """At most `workers` jobs at a time, in the order in which they were submitted."""

    def __init__(self, threads: SimThreads, workers: int, rng: random.Random, start_s: tuple[float, float]) -> None:
        self._threads = threads
        self._free = workers
        self._rng = rng
        self._start_s = start_s
        self._jobs: deque[Callable[[], object]] = deque()
        self._running: dict[SimThread, None] = {}
        self._ended = False

    def submit(self, work: Callable[[], object], /) -> object:
        self._threads.life.check()
        if not self._ended:
            self._jobs.append(work)
            self._next()
        return None

    def _next(self) -> None:
        if self._jobs and self._free:
            self._free -= 1
            job = self._jobs.popleft()
            mine: list[SimThread] = []
            thread = self._threads.begin(lambda: self._work(job, mine), self._rng.uniform(*self._start_s))
            mine.append(thread)
            self._running[thread] = None

    def _work(self, job: Callable[[], object], mine: list[SimThread]) -> None:
        try:
            job()
        finally:
            self._free += 1
            self._running.pop(mine[0], None)
            if not self._threads.life.dead:
                self._next()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._ended = True
        self._jobs.clear()
        if wait:
            for thread in list(self._running):
                thread.join()
