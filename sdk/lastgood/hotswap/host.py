"""Host: hot swaps in an asyncio service. Ticks and swaps of a host run on one event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from types import TracebackType
from typing import Any, Final, TypeVar

from lastgood.hotswap.base import BaseHost, RolledBack
from lastgood.hotswap.core import Answered, Failed, Outcome, Reason, Running
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import WayBack

T = TypeVar("T")
CLOSE_S: Final = 5.0
Guard = AbstractAsyncContextManager[Any]


class _Answer:
    """Outcome that any thread may set, and that is awaited on the loop on which it was made."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._said: asyncio.Future[Answered] = self._loop.create_future()

    def __call__(self, ok: bool, result: Any) -> None:
        with suppress(RuntimeError):  # the loop is closed, nobody waits
            self._loop.call_soon_threadsafe(self._settle, (ok, result))

    def _settle(self, outcome: Answered) -> None:
        if not self._said.done():
            self._said.set_result(outcome)

    async def wait(self, limit_s: float | None) -> Answered:
        done, _ = await asyncio.wait({self._said}, timeout=limit_s)
        return self._said.result() if done else None


class _Guarding:
    """A guard that is opened and ended in background tasks, started by `away`."""

    def __init__(self, guard: Guard, away: Callable[[Callable[[], Awaitable[Any]]], _Answer]) -> None:
        self._guard = guard
        self._away = away
        self._opened: _Answer | None = None

    def enter(self) -> _Answer:
        self._opened = self._away(self._guard.__aenter__)
        return self._opened

    def leave(self, error: RolledBack | None = None) -> _Answer:
        async def end() -> None:
            said = None if self._opened is None else await self._opened.wait(None)
            if said is not None and said[0]:
                await self._guard.__aexit__(type(error) if error else None, error, None)

        return self._away(end)


class Host(BaseHost[Guard]):
    """Runs the ticks of a module on a state, and swaps the module for another version between two ticks.

    The module defines `tick(state, …)`, and if needed `VERSION`, `CODEC` (by default the host's `codec`),
    `new_state()`, `MIGRATIONS` (or the older `migrate`), `health_check(state)` and `invariant(state)`. None of the
    functions may be a coroutine.

    With a `room` (a `lastgood.Space`), the state is loaded when the host is entered. It is saved between ticks every
    `save_every_s`, at each switch, and on exit. If a swap fails or its process dies, the room is rolled back to the
    switch. Checks continue after the probation: a tick that raises returns None, and a state that violates the
    invariant is replaced with the last saved one; see `health` and `take_back`. If another client rolls back or saves
    to the room, the host adopts that state between ticks.

    A `room` may also be a `lastgood.Arena` with a space. The state is then its memory: docs/arena.md.

    Without a room, `guard` is opened at each switch, and ended with the swap.

    >>> async with lastgood.hotswap.Host(rules, {"turn": 1}, room=room) as host:
    ...     swapping = asyncio.create_task(host.swap(plugins / "rules_v2.py"))
    ...     while not swapping.done():
    ...         said = await host.tick()
    ...     host.way_back.version, host.health.failures, host.version
    ...     (await host.take_back()).version, await room.load() == host.state
    ('v1', 0, 'v2')
    ('v1', True)
    >>> async with lastgood.hotswap.Host(rules, {"turn": 1}, codec=codec) as host:
    ...     await host.tick()
    ...     swapping = asyncio.create_task(host.swap(plugins / "rules_v2.py"))
    ...     while not swapping.done():
    ...         said = await host.tick()
    ...     outcome = await swapping
    ...     async with host.between_ticks() as (code, state):
    ...         outcome.live, code.version == host.version, said == f"turn {state['turn']} of v2"
    ...     host.phase.value, host.state is state, await host.call("tick") != said
    'turn 2'
    (True, True, True)
    ('live', True, True)
    """

    _answer = _Answer
    _ticking: asyncio.Lock
    _saving: asyncio.Lock

    def _prepare(self) -> None:
        self._ticking, self._saving = asyncio.Lock(), asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Host:
        """Loads the state from the room. Raises the errors of `room.load`, and those of the module if it refuses the
        state."""
        await self._begin_keeping()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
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
        async with self._ticking:
            yield Running(self._charge.code, self._charge.state)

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
        self._feed(Failed("the host was closed", reason=Reason.CANCELLED))
        try:
            await self._end_keeping()
        finally:
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=CLOSE_S)

    async def take_back(self) -> WayBack:
        """Restores the version before the last swap and its state as of the switch, including in the room.

        Changes since the switch are lost; `way_back` reports how many in advance. If the older version can read the
        current state, use `swap(rules)` instead to keep them. Raises HotswapError if there is no previous version, or
        LastgoodError if the room could not be rolled back. In both cases, nothing is changed.
        """
        return await self._whole(self._kept.take_back())

    # ------------------------------------------------------------ how it waits

    def _guarding(self, guard: Guard) -> _Guarding:
        return _Guarding(guard, self._away)

    def _away(self, call: Callable[[], Awaitable[Any]]) -> _Answer:
        answer = _Answer()

        async def tell() -> None:
            try:
                answer(True, await call())
            except BaseException as error:
                answer(False, error)

        task = asyncio.ensure_future(tell())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return answer

    def _beside(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._away(work)

    async def _whole(self, work: Coroutine[Any, Any, T]) -> T:
        task = asyncio.ensure_future(work)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            while not task.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait({task})
            raise
