"""ThreadHost: hot swaps in a service with threads. Any thread may tick or swap; calls are made one at a time."""

import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from lastgood.hotswap.base import BaseHost, RolledBack
from lastgood.hotswap.core import Outcome, Reason
from lastgood.hotswap.game import Running
from lastgood.hotswap.job_thread import JobResult, JobThread
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import WayBack
from lastgood.hotswap.swap_machine import StepFailed

Guard = AbstractContextManager[Any]


class _FairLock:
    """Serves waiting threads in order of arrival, so that a loop of ticks cannot starve a swap."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_locked = False
        self._waiting: deque[threading.Event] = deque()

    def __enter__(self) -> None:
        with self._lock:
            if not self._is_locked:
                self._is_locked = True
                return
            granted = threading.Event()
            self._waiting.append(granted)
        try:
            granted.wait()
        except BaseException:
            with self._lock:
                owns_lock = granted.is_set()
                if not owns_lock:
                    self._waiting.remove(granted)
            if owns_lock:
                self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        with self._lock:
            if self._waiting:
                self._waiting.popleft().set()  # the lock passes directly to that thread
            else:
                self._is_locked = False

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


class _ThreadFuture:
    """A result that another thread sets. Waiting for it blocks the calling thread."""

    def __init__(self) -> None:
        self._ready = threading.Event()
        self.result: JobResult | None = None

    def set(self, result: JobResult) -> None:
        self.result = result
        self._ready.set()

    async def wait(self, limit_s: float | None) -> JobResult | None:
        self._ready.wait(limit_s)
        return self.result


class _ThreadGuard:
    """Opens and ends a guard in a separate thread, because the cluster may not respond."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._job_thread = JobThread("lastgood-guard")
        self._enter_future = _ThreadFuture()

    def enter(self) -> _ThreadFuture:
        self._job_thread.start(self._guard.__enter__, self._enter_future.set)
        return self._enter_future

    def leave(self, error: RolledBack | None = None) -> _ThreadFuture:
        def exit_guard() -> None:
            enter_result = self._enter_future.result  # jobs run in order, so `enter` has finished
            if enter_result is not None and enter_result.ok:
                self._guard.__exit__(type(error) if error else None, error, None)

        exit_future = _ThreadFuture()
        self._job_thread.start(exit_guard, exit_future.set)
        self._job_thread.close()
        return exit_future


class ThreadHost(BaseHost[Guard]):
    """Blocking version of `Host`. `guard` must return a plain context manager, as `lastgood.sync.Space.guard` does.

    >>> with lastgood.hotswap.ThreadHost(rules, {"turn": 1}, codec=codec) as host:
    ...     with ThreadPoolExecutor() as pool:
    ...         swapping = pool.submit(host.swap, plugins / "rules_v2.py")
    ...         while not swapping.done():
    ...             frame = host.tick()
    ...     with host.between_ticks() as (code, state):
    ...         swapping.result().live, code.version == host.version, frame == f"turn {state['turn']} of v2"
    (True, True, True)
    """

    _new_future = _ThreadFuture
    _wrap_guard = _ThreadGuard
    _tick_lock: _FairLock
    _save_lock: _FairLock

    def _create_locks(self) -> None:
        self._tick_lock = _FairLock()
        self._save_lock = _FairLock()

    def __enter__(self) -> ThreadHost:
        """Loads the state from the room. See `Host.__aenter__`."""
        _run_blocking(self._start_state_sync())
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def tick(self, *args: Any) -> Any:
        """Runs one tick with the current version: `tick(state, *args)`. See `Host.call`."""
        return self.call("tick", *args)

    def call(self, function: str, *args: Any) -> Any:
        """Calls a function of the running version: `function(state, *args)`. See `Host.call`."""
        return _run_blocking(self._call(function, args))

    @contextmanager
    def between_ticks(self) -> Iterator[Running]:
        """Provides access to the running version and its state while blocking ticks and switches."""
        with self._tick_lock:
            yield Running(self._game.code, self._game.state)

    def swap(self, source: Code | str | os.PathLike[str], *, version: str | None = None) -> Outcome:
        """Swaps to another version, and returns when it is live or rolled back. Other threads tick meanwhile. See
        `Host.swap`.

        A KeyboardInterrupt has the same effect as cancelling `Host.swap`.
        """
        return _run_blocking(self._swap(source, version))

    def close(self) -> None:
        """Ends the host. A running swap is rolled back. The running version stays loaded. Idempotent.

        With a room it saves for the last time, and raises LastgoodError if that fails.
        """
        self._closed = True
        self._report_event(StepFailed("the host was closed", reason=Reason.CANCELLED))
        _run_blocking(self._stop_state_sync())

    def take_back(self) -> WayBack:
        """Restores the version before the last swap and its state as of the switch. See `Host.take_back`."""
        return _run_blocking(self._run_shielded(self._room_sync.take_back()))

    # ------------------------------------------------------------ background work with threads

    def _start_request(self, call: Callable[[], Awaitable[Any]]) -> _ThreadFuture:
        future = _ThreadFuture()

        def deliver(request: Future[Any]) -> None:
            error = request.exception()
            future.set(JobResult(True, request.result()) if error is None else JobResult(False, error))

        self._room._worker.start(call).add_done_callback(deliver)
        return future

    def _start_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        thread = JobThread("lastgood-saving")
        thread.start(lambda: _run_blocking(work()), _ThreadFuture().set)
        thread.close()

    async def _run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        thread = JobThread("lastgood-swap")
        future = _ThreadFuture()
        thread.start(lambda: _run_blocking(work), future.set)
        thread.close()
        try:
            await future.wait(None)
        except BaseException:
            while future.result is None:
                with suppress(BaseException):
                    await future.wait(None)
            raise
        result: Any = future.result
        if not result.ok:
            raise result.value
        value: T = result.value
        return value


def _run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to completion in this thread. The coroutine may block, but must never suspend."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("a threaded host cannot wait for an event loop")
