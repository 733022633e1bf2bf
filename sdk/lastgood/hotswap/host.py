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
    `new_state()`, `migrate(old_state, from_version)`, `health_check(state)` and `invariant(state)`. All are plain
    functions.

    With a `room` (`lastgood.Space`) the state is loaded from there when the host is entered. It is saved between ticks
    every `save_every_s`, at a switch, and at the end. If a swap fails, or its process dies, the room is rolled back to
    the switch. The host continues to check after the probation: a tick that raises returns None, and a state that
    breaks the invariant is replaced by the last saved one; see `health` and `take_back`. If somebody else rolls the
    room back or saves to it, the host takes over that state between two ticks.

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
        """Makes one tick with the running version: `tick(state, *args)`. See `call`."""
        return await self.call("tick", *args)

    async def call(self, function: str, *args: Any) -> Any:
        """Calls a function of the running version: `function(state, *args)`.

        During a probation the call runs in a thread of its own, with a time limit, while the loop waits for it. If it
        fails, the old version and its state are restored, and the old version repeats the call with the same arguments,
        so a call must not change them. An error that the old version raises too, on a copy, is no failure.

        After the probation, a `tick` that raises returns None if the host has a room. All other errors are raised here.
        """
        await asyncio.sleep(0)  # lets other tasks run, such as a swap, if a loop calls ticks without a pause
        return await self._call(function, args)

    @asynccontextmanager
    async def between_ticks(self) -> AsyncIterator[Running]:
        """Gives access to the running version and its state. No tick and no switch happens meanwhile."""
        async with self._ticking:
            yield Running(self._charge.code, self._charge.state)

    async def swap(self, source: Code | str | os.PathLike[str], *, version: str | None = None) -> Outcome:
        """Swaps to the version at a path, or to code loaded before. Returns when it is live or rolled back.

        Ticks must continue from other tasks meanwhile: the probation needs them. Errors of the new version are not
        raised, but in the outcome. Raises SwapInProgress, HotswapError. If cancelled, it restores the old version.
        During the confirmation it first waits for the end of the guard, which decides which version stays (see
        `version`). Code that the host loaded from a path is unloaded when it no longer runs; other code belongs to the
        caller.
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
        """Goes back to the version before the last swap, with its state at the switch, also in the room.

        Play since then is lost; `way_back` says beforehand how much. If the older version can read the present state,
        `swap(rules)` goes back without a loss. Raises HotswapError if there is no such version, LastgoodError if the
        room could not be rolled back; nothing has changed then.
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
