"""Host: hot swaps in an asyncio service. Ticks and swaps of a host run on one event loop."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any, Final

from lastgood.hotswap.base import BaseHost, RolledBack
from lastgood.hotswap.core import Outcome, Reason
from lastgood.hotswap.game import Running
from lastgood.hotswap.job_thread import JobResult
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import WayBack
from lastgood.hotswap.swap_machine import StepFailed
from lastgood.process.background import shielded

CLOSE_TIMEOUT_S: Final = 5.0
Guard = AbstractAsyncContextManager[Any]


class _LoopFuture:
    """A result that any thread may set, and that is awaited on the event loop that created it."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._future: asyncio.Future[JobResult] = self._loop.create_future()

    def set(self, result: JobResult) -> None:
        with suppress(RuntimeError):  # the loop is closed, so there is no waiter
            self._loop.call_soon_threadsafe(self._set_on_loop, result)

    def _set_on_loop(self, result: JobResult) -> None:
        if not self._future.done():
            self._future.set_result(result)

    async def wait(self, limit_s: float | None) -> JobResult | None:
        done, _ = await asyncio.wait({self._future}, timeout=limit_s)
        return self._future.result() if done else None


class _TaskGuard:
    """Opens and ends a guard in background tasks, which continue even if the caller stops waiting."""

    def __init__(self, guard: Guard, start_request: Callable[[Callable[[], Awaitable[Any]]], _LoopFuture]) -> None:
        self._guard = guard
        self._start_request = start_request
        self._enter_future: _LoopFuture | None = None

    def enter(self) -> _LoopFuture:
        self._enter_future = self._start_request(self._guard.__aenter__)
        return self._enter_future

    def leave(self, error: RolledBack | None = None) -> _LoopFuture:
        async def exit_guard() -> None:
            enter_result = None if self._enter_future is None else await self._enter_future.wait(None)
            if enter_result is not None and enter_result.ok:
                await self._guard.__aexit__(type(error) if error else None, error, None)

        return self._start_request(exit_guard)


class Host(BaseHost[Guard]):
    """Runs the ticks of a module on a state, and swaps the module for another version between two ticks.

    The module defines `tick(state, …)`, and if needed `VERSION`, `CODEC` (by default the host's `codec`),
    `new_state()`, `MIGRATIONS` (or the older `migrate`), `health_check(state)` and `invariant(state)`. None of the
    functions may be a coroutine.

    With a `room` (a `lastgood.Space`), the state is loaded when the host is entered. It is saved between ticks every
    `save_every_s`, at each switch, and on exit. If a swap fails or its process dies, the room is rolled back to the
    switch. Checks continue after the probation: a tick that raises returns None, and a state that violates the
    invariant is replaced with the last saved one; see `health` and `take_back`. If another client rolls the room back
    or changes its state, the host adopts that state between ticks, and `health` counts the unsaved ticks as lost.

    A `room` may also be a `lastgood.Arena` with a space. The state is then its memory: docs/arena.md.

    Without a room, `guard` is opened at each switch, and ended with the swap.

    >>> async with lastgood.hotswap.Host(rules, {"turn": 1}, room=room) as host:
    ...     swapping = asyncio.create_task(host.swap(plugins / "rules_v2.py"))
    ...     while not swapping.done():
    ...         frame = await host.tick()
    ...     host.way_back.version, host.health.failures, host.version
    ...     (await host.take_back()).version, await room.load() == host.state
    ('v1', 0, 'v2')
    ('v1', True)
    >>> async with lastgood.hotswap.Host(rules, {"turn": 1}, codec=codec) as host:
    ...     await host.tick()
    ...     swapping = asyncio.create_task(host.swap(plugins / "rules_v2.py"))
    ...     while not swapping.done():
    ...         frame = await host.tick()
    ...     outcome = await swapping
    ...     async with host.between_ticks() as (code, state):
    ...         outcome.live, code.version == host.version, frame == f"turn {state['turn']} of v2"
    ...     host.phase.value, host.state is state, await host.call("tick") != frame
    'turn 2'
    (True, True, True)
    ('live', True, True)
    """

    _new_future = _LoopFuture
    _tick_lock: asyncio.Lock
    _save_lock: asyncio.Lock

    def _create_locks(self) -> None:
        self._tick_lock = asyncio.Lock()
        self._save_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Host:
        """Loads the state from the room. Raises the errors of `room.load`, and those of the module if it refuses the
        state."""
        await self._start_state_sync()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def tick(self, *args: Any) -> Any:
        """Runs one tick with the current version: `tick(state, *args)`. See `call`."""
        return await self.call("tick", *args)

    async def call(self, function: str, *args: Any) -> Any:
        """Calls a function of the running version: `function(state, *args)`.

        During probation, the call runs in a separate thread with a timeout while the event loop waits. If it fails, the
        old version and its state are restored, and the call is retried with the same arguments, so it must not modify
        them. An error does not count as a failure if the old version also raises it on a copy of the state.

        After the probation, a `tick` that raises returns None if the host has a room. All other errors are raised here.
        """
        await asyncio.sleep(0)  # lets other tasks run, such as a swap, if a loop calls ticks without a pause
        return await self._call(function, args)

    @asynccontextmanager
    async def between_ticks(self) -> AsyncIterator[Running]:
        """Provides access to the running version and its state while blocking ticks and switches."""
        async with self._tick_lock:
            yield Running(self._game.code, self._game.state)

    async def swap(self, source: Code | str | os.PathLike[str], *, version: str | None = None) -> Outcome:
        """Swaps to the version at a path, or to code loaded before. Returns when it is live or rolled back.

        Other tasks must keep calling `tick` so that the probation can finish. Errors from the new version are returned
        in the outcome. Raises SwapInProgress or HotswapError if the swap cannot start. Cancellation restores the old
        version, except during confirmation, when the call waits for the guard's outcome to decide which version stays
        (see `version`). The host unloads code that it loaded from a path once that code stops running; the caller owns
        any other code.
        """
        return await self._swap(source, version)

    async def close(self) -> None:
        """Ends the host. A running swap is rolled back. The running version stays loaded. Idempotent.

        With a room it saves for the last time, and raises LastgoodError if that fails.
        """
        self._closed = True
        self._report_event(StepFailed("the host was closed", reason=Reason.CANCELLED))
        try:
            await self._stop_state_sync()
        finally:
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=CLOSE_TIMEOUT_S)

    async def take_back(self) -> WayBack:
        """Restores the version before the last swap and its state as of the switch, including in the room.

        Changes since the switch are lost; `way_back` reports how many in advance. If the older version can read the
        current state, use `swap(rules)` instead to keep them. Raises HotswapError if there is no previous version, or
        LastgoodError if the room could not be rolled back. In both cases, nothing is changed.
        """
        return await self._run_shielded(self._room_sync.take_back())

    # ------------------------------------------------------------ background work with asyncio

    def _wrap_guard(self, guard: Guard) -> _TaskGuard:
        return _TaskGuard(guard, self._start_request)

    def _start_request(self, call: Callable[[], Awaitable[Any]]) -> _LoopFuture:
        future = _LoopFuture()

        async def run() -> None:
            try:
                future.set(JobResult(True, await call()))
            except BaseException as error:
                future.set(JobResult(False, error))

        task = asyncio.ensure_future(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return future

    def _start_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._start_request(work)

    async def _run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        task = asyncio.ensure_future(work)
        try:
            return await shielded(task)
        except asyncio.CancelledError:
            while not task.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait({task})
            raise
