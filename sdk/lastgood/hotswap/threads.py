"""ThreadHost: hot swaps in a service with threads. Any thread may tick or swap; calls are made one at a time."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from types import TracebackType
from typing import Any, TypeVar

from lastgood.hotswap.base import BaseHost, RolledBack
from lastgood.hotswap.core import Answered, Failed, Lane, Outcome, Reason, Running
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import WayBack

T = TypeVar("T")
Guard = AbstractContextManager[Any]


class _Lock:
    """Lock that serves waiting threads in their order, so that a loop of ticks does not keep a swap waiting."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held = False
        self._waiting: deque[threading.Event] = deque()

    def __enter__(self) -> None:
        with self._lock:
            if not self._held:
                self._held = True
                return
            mine = threading.Event()
            self._waiting.append(mine)
        try:
            mine.wait()
        except BaseException:
            with self._lock:
                got_it = mine.is_set()
                if not got_it:
                    self._waiting.remove(mine)
            if got_it:
                self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        with self._lock:
            if self._waiting:
                self._waiting.popleft().set()
            else:
                self._held = False

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


class _Answer:
    """Outcome that another thread will set."""

    def __init__(self) -> None:
        self._said = threading.Event()
        self.outcome: Answered = None

    def __call__(self, ok: bool, result: Any) -> None:
        self.outcome = ok, result
        self._said.set()

    async def wait(self, limit_s: float | None) -> Answered:
        self._said.wait(limit_s)
        return self.outcome


class _Guarding:
    """A guard that is opened and ended in a thread of its own, because the cluster may not answer."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._lane = Lane("lastgood-guard")
        self._opened = _Answer()

    def enter(self) -> _Answer:
        self._lane.start(self._guard.__enter__, self._opened)
        return self._opened

    def leave(self, error: RolledBack | None = None) -> _Answer:
        def end() -> None:  # runs after `enter`
            if self._opened.outcome is not None and self._opened.outcome[0]:
                self._guard.__exit__(type(error) if error else None, error, None)

        ended = _Answer()
        self._lane.start(end, ended)
        self._lane.close()
        return ended


class ThreadHost(BaseHost[Guard]):
    """Blocking version of `Host`. `guard` must return a plain context manager, as `lastgood.sync.Space.guard` does.

    >>> with lastgood.hotswap.ThreadHost(rules, {"turn": 1}, codec=codec) as host:
    ...     with ThreadPoolExecutor() as pool:
    ...         swapping = pool.submit(host.swap, plugins / "rules_v2.py")
    ...         while not swapping.done():
    ...             said = host.tick()
    ...     with host.between_ticks() as (code, state):
    ...         swapping.result().live, code.version == host.version, said == f"turn {state['turn']} of v2"
    (True, True, True)
    """

    _answer = _Answer
    _guarding = _Guarding
    _ticking: _Lock
    _saving: _Lock

    def _prepare(self) -> None:
        self._ticking, self._saving = _Lock(), _Lock()

    def __enter__(self) -> ThreadHost:
        """Loads the state from the room. See `Host.__aenter__`."""
        _run(self._begin_keeping())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def tick(self, *args: Any) -> Any:
        """Runs one tick with the current version: `tick(state, *args)`. See `Host.call`."""
        return self.call("tick", *args)

    def call(self, function: str, *args: Any) -> Any:
        """Calls a function of the running version: `function(state, *args)`. See `Host.call`."""
        return _run(self._call(function, args))

    @contextmanager
    def between_ticks(self) -> Iterator[Running]:
        """Provides access to the running version and its state while blocking ticks and switches."""
        with self._ticking:
            yield Running(self._charge.code, self._charge.state)

    def swap(self, source: Code | str | os.PathLike[str], *, version: str | None = None) -> Outcome:
        """Swaps to another version, and returns when it is live or rolled back. Other threads tick meanwhile. See
        `Host.swap`.

        A KeyboardInterrupt has the same effect as cancelling `Host.swap`.
        """
        return _run(self._swap(source, version))

    def close(self) -> None:
        """Ends the host. A running swap is rolled back. The running version stays loaded. Idempotent.

        With a room it saves for the last time, and raises LastgoodError if that fails.
        """
        self._closed = True
        self._feed(Failed("the host was closed", reason=Reason.CANCELLED))
        _run(self._end_keeping())

    def take_back(self) -> WayBack:
        """Restores the version before the last swap and its state as of the switch. See `Host.take_back`."""
        return _run(self._whole(self._kept.take_back()))

    # ------------------------------------------------------------ how it waits

    def _away(self, call: Callable[[], Awaitable[Any]]) -> _Answer:
        answer = _Answer()

        def tell(done: Future[Any]) -> None:
            error = done.exception()
            answer(error is None, done.result() if error is None else error)

        self._room._worker.start(call).add_done_callback(tell)
        return answer

    def _beside(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        lane = Lane("lastgood-saving")
        lane.start(lambda: _run(work()), _Answer())
        lane.close()

    async def _whole(self, work: Coroutine[Any, Any, T]) -> T:
        lane, answer = Lane("lastgood-swap"), _Answer()
        lane.start(lambda: _run(work), answer)
        lane.close()
        try:
            await answer.wait(None)
        except BaseException:
            while answer.outcome is None:
                with suppress(BaseException):
                    await answer.wait(None)
            raise
        said: Any = answer.outcome
        if not said[0]:
            raise said[1]
        result: T = said[1]
        return result


def _run(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to its end in this thread. It may only wait by blocking."""
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise RuntimeError("a threaded host cannot wait for an event loop")
