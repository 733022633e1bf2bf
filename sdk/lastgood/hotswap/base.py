"""Ticks and swaps of a host, shared by `Host` (asyncio) and `ThreadHost` (threads).

Code that has passed its probation is called directly, new code in a thread of its own. `Host` awaits these coroutines.
`ThreadHost` runs each to its end in the calling thread, where every await blocks.
"""

from __future__ import annotations

import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from time import monotonic, perf_counter
from typing import Any, Final, Generic, Protocol, TypeVar
from weakref import WeakSet

from lastgood.errors import LastgoodError
from lastgood.hotswap.core import (
    Answered,
    BrokenRule,
    Done,
    Event,
    Failed,
    GivenCodec,
    HotswapError,
    InCharge,
    Lane,
    LaneAnswer,
    Limits,
    Machine,
    Outcome,
    Pace,
    Phase,
    PlainCodec,
    Reason,
    Step,
    Swap,
    SwapInProgress,
    Ticked,
    check_code,
    check_invariant,
    new_state,
    trace_of,
    words_of,
)
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import Health, StateSync, WayBack
from lastgood.memento import Codec, Memento

G = TypeVar("G")
T = TypeVar("T")
NOTHING: Final[Any] = object()
STUCK_MAX: Final = 4
GUARD_MORE_S: Final = 15.0
"""Time that a room's guard has beyond the probation, to save and to confirm. If the process dies, the guard ends
sooner."""
GUARD_S_MAX: Final = 604_800.0


class RolledBack(Exception):
    """Ends a guard whose swap was rolled back."""


class Guarding(Protocol):
    """A guard that is opened and ended in the background, even if the caller no longer waits."""

    def enter(self) -> LaneAnswer: ...
    def leave(self, error: RolledBack | None = None) -> LaneAnswer:
        """Confirms the guard, or rolls it back with `error`, once it is open. Does nothing if it did not open.
        Called once."""


class BaseHost(ABC, Generic[G]):
    """Base of `Host` and `ThreadHost`, which define how to wait."""

    _answer: Callable[[], LaneAnswer]
    _ticking: AbstractAsyncContextManager[Any]
    _saving: AbstractAsyncContextManager[Any]
    """Held during every write to the room."""

    def __init__(
        self,
        code: Code,
        state: Any = NOTHING,
        *,
        codec: Codec[Any] | None = None,
        limits: Limits | None = None,
        guard: Callable[[str], G] | None = None,
        clock: Callable[[], float] = monotonic,
        room: Any = None,
        save_every_s: float = 1.0,
    ) -> None:
        """`code`: from `hotswap.load`. `state`: the first state, by default what the module's `new_state()` returns.

        Raises HotswapError if the code has no `tick`, or there is neither a codec nor a `room`.
        """
        if room is not None and guard is not None:
            raise TypeError("a host with a room opens the room's guard: give it either room or guard")
        if not isinstance(code, Code):
            raise TypeError(f"{code!r} is no loaded code: give what hotswap.load returns")
        if isinstance(room, str):
            raise TypeError(f"{room!r} is the name of a room: give what store.space returns")
        self._limits = limits or Limits()
        arena = room if hasattr(room, "memory") else None
        if arena is not None:
            from lastgood.hotswap.memory import MemoryCodec, MemorySync  # needs NumPy

            codec, room = MemoryCodec(arena.size), arena.space
            if room is None:
                raise TypeError("this arena has no space: a host keeps its state in one")
        self._codec: GivenCodec = codec or (None if room is None else PlainCodec)
        check_code(code, self._codec)
        self._first: Callable[[], Any] = (lambda: new_state(code)) if state is NOTHING else (lambda: state)
        self._charge = InCharge(code, self._first() if room is None else None)
        self._room = room
        self._state_sync: StateSync | None = None
        if arena is not None:
            self._state_sync = MemorySync(self, arena, arena._link, save_every_s)
        elif room is not None:
            self._state_sync = StateSync(self, getattr(room, "_twin", room), save_every_s)
        self._clock = clock
        self._pace = Pace()
        self._budget_s = self._limits.budget_s
        self._swapping: Swap | None = None
        self._closed = False
        self._lane: Lane | None = None
        self._stuck: list[Lane] = []
        self._loaded: WeakSet[Code] = WeakSet()
        """Versions that this host has loaded from a path, and will unload."""
        self._news: LaneAnswer | None = None
        self._step: Step | None = None
        self._books = threading.Lock()
        self._guard = guard if room is None else self._room_guard
        self._open: Guarding | None = None
        self._closing: LaneAnswer | None = None
        self._given: Any = None
        """The guard itself, while it is open."""
        self._prepare()

    @abstractmethod
    def _prepare(self) -> None:
        """Makes the locks `_ticking` and `_saving`, which serve waiting tasks in their order."""

    @abstractmethod
    def _guarding(self, guard: G) -> Guarding: ...
    @abstractmethod
    def _away(self, call: Callable[[], Awaitable[Any]]) -> LaneAnswer:
        """Starts a call to the cluster in the background."""

    @abstractmethod
    def _beside(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Runs `work` in the background, beside the ticks."""

    @abstractmethod
    async def _whole(self, work: Coroutine[Any, Any, T]) -> T:
        """Finishes the work even if the caller is cancelled or interrupted. Raises the cancellation afterwards."""

    @property
    def state(self) -> Any:
        """State of the running version. Read it only between ticks; see `between_ticks`."""
        return self._charge.state

    @property
    def version(self) -> str:
        """Name of the running version."""
        return self._charge.code.version

    @property
    def health(self) -> Health:
        """Health of the running version since its probation. HotswapError without a room."""
        return self._kept.health

    @property
    def way_back(self) -> WayBack | None:
        """Where `take_back` leads, and what it costs. None if no version was swapped in since the host began."""
        return self._kept.way_back

    @property
    def _kept(self) -> StateSync:
        if self._state_sync is None:
            raise HotswapError("this host has no room: give it one, as in Host(rules, room=room)")
        return self._state_sync

    @property
    def phase(self) -> Phase:
        """Phase of the current swap; LIVE if there is none."""
        swap = self._swapping
        return Phase.LIVE if swap is None else swap.machine.phase

    async def _begin_keeping(self) -> None:
        if self._state_sync is None:
            return
        if self._closed:
            raise HotswapError("this host is closed")
        if not self._state_sync.begun:
            await self._state_sync.begin(self._first)

    async def _end_keeping(self) -> None:
        if self._state_sync is not None:
            await self._state_sync.end()

    # ------------------------------------------------------------ ticks

    async def _call(self, function: str, args: tuple[Any, ...]) -> Any:
        async with self._ticking:
            if self.phase is Phase.PROBATION:
                made = await self._watched(self._charge, function, args)
                if made is not None:
                    return made[1]
            return self._made(self._charge, function, args)

    def _made(self, charge: InCharge, function: str, args: tuple[Any, ...]) -> Any:
        """Calls a function of a version past its probation. With a room, a tick that raises is recorded and returns
        None."""
        state_sync = self._state_sync
        if state_sync is not None and not state_sync.begun:
            raise HotswapError("the state is still in the room: `async with` (or `with`) the host loads it")
        call = charge.code.get(function)
        begun = perf_counter()
        try:
            result = call(charge.state, *args)
        except Exception as error:
            if state_sync is None or call is None:
                raise
            if function != "tick":  # callers of other functions need the answer, which may be a refusal
                state_sync.holds(charge)
                raise
            state_sync.tick_raised(charge, error)
            return None
        ended = perf_counter()
        if function == "tick":
            self._pace.add(begun, ended)
        if state_sync is not None:
            if ended >= state_sync.watch_at and not state_sync.holds(charge):
                return None
            if state_sync.ticked is not None:
                state_sync.ticked(True, None)
                state_sync.ticked = None
        return result

    async def _watched(self, charge: InCharge, function: str, args: tuple[Any, ...]) -> Answered:
        """Calls a function of a version on probation. Returns None if the old version must repeat the call."""

        def turn() -> Any:
            begun = perf_counter()
            result = charge.code.get(function)(charge.state, *args)
            ended = perf_counter()
            check_invariant(charge)
            return result, begun, ended

        limits = self._limits
        try:
            answer = await self._in_lane(turn, limits.tick_s)
        except BaseException:
            self._abandon()
            self._feed(Failed("a tick was cancelled", reason=Reason.CANCELLED))
            raise
        if self._charge is not charge:
            return None  # the old version is back, so the effects of this call are gone
        if answer is not None and answer[0]:
            result, begun, ended = answer[1]
            if self._keeps_pace(function, begun, ended):
                self._feed(Ticked())
                return True, result
            await self._close_guard(limits.guard_s)
            return None
        broken = answer is not None and isinstance(answer[1], BrokenRule)
        self._accept(answer, function, limits.tick_s, Reason.INVARIANT if broken else Reason.TICK)
        await self._close_guard(limits.guard_s)
        return None

    def _keeps_pace(self, function: str, begun: float, ended: float) -> bool:
        """Checks whether the new version can still keep its time budget. If not, it has failed."""
        swap = self._swapping
        if function != "tick" or swap is None:
            return True
        self._pace.add(begun, ended)
        took = self._pace.too_slow(swap.budget_s, self._limits.probation_ticks)
        if took is None:
            return True
        words = f"ticks take {took * 1000:.1f} ms, their budget is {(swap.budget_s or 0) * 1000:.1f} ms"
        self._feed(Failed(words, reason=Reason.SLOW))
        return False

    def _unload(self, code: Code | None) -> None:
        """Unloads code that has made its last tick, if this host loaded it. Other code belongs to the caller, who
        may still use it."""
        if code is not None and code in self._loaded and code is not self._charge.code:
            code.unload()

    # ------------------------------------------------------------ new code runs in a thread

    async def _in_lane(self, job: Callable[[], Any], limit_s: float) -> Answered:
        """Runs a job in the thread for new code, and returns its outcome. Gives up the thread if the job hangs."""
        self._lane = lane = self._lane or Lane("lastgood-hotswap")
        answer = self._answer()
        lane.start(job, answer)
        said = await answer.wait(limit_s)
        if said is None:
            self._abandon()
        return said

    def _abandon(self) -> None:
        """Gives up the thread for new code, because its job hangs."""
        lane, self._lane = self._lane, None
        if lane is not None:
            lane.abandon()
            self._stuck.append(lane)

    def _accept(self, answer: Answered, what: str, limit_s: float, reason: Reason | None = None) -> None:
        """Takes the outcome of a step, and reports it to the state machine of the swap."""
        if answer is None:
            self._feed(Failed(f"{what} was not done after {limit_s:g} s", reason=Reason.HANG))
            return
        ok, result = answer
        if not ok:
            self._feed(Failed(words_of(result), trace_of(result), reason))
            return
        swap = self._swapping
        if swap is not None and isinstance(result, InCharge):
            swap.next = result
            if result.code is not swap.source:
                self._loaded.add(result.code)
        self._feed(Done())

    def _feed(self, event: Event) -> None:
        """Reports an event to the state machine. Changes the running version at once if it says so, and wakes the
        swap for other steps."""
        with self._books:
            swap = self._swapping
            if swap is None:
                return
            step = swap.machine.on(event)
            if step is Step.INSTALL:
                self._charge, self._pace, swap.pace = swap.candidate, Pace(), self._pace
            elif step is Step.PUT_BACK:
                self._charge, self._pace = swap.before, swap.pace
            else:
                self._step = step or self._step
            if self._news is not None:
                self._news(True, None)

    # ------------------------------------------------------------ swapping

    def _begin(self, source: Code | str | os.PathLike[str], version: str | None) -> Swap:
        """Reserves the host for one swap. Raises SwapInProgress, HotswapError."""
        with self._books:
            if self._closed:
                raise HotswapError("this host is closed")
            if self._swapping is not None:
                raise SwapInProgress(f"another swap is {self.phase}: one after the other")
            self._stuck = [lane for lane in self._stuck if lane.alive]
            if len(self._stuck) >= STUCK_MAX:
                raise HotswapError(f"{len(self._stuck)} threads of earlier versions hang and can't be ended")
            given = source if isinstance(source, Code) else Path(source)
            ticks = self._limits.probation_ticks
            self._swapping = Swap(given, version, self._charge, self._codec, ticks, self._answer())
            self._open = self._closing = None
            self._step = Step.LOAD
            return self._swapping

    async def _swap(self, source: Code | str | os.PathLike[str], version: str | None) -> Outcome:
        swap = self._begin(source, version)
        machine = swap.machine
        try:
            while not machine.ended:
                with self._books:
                    step, self._step = self._step, None
                if step is not None:
                    await self._do(swap, step)
                else:
                    await self._probation(machine)
        except BaseException:
            in_lane = machine.phase is not Phase.PROBATION  # in the probation a tick waits for the thread itself
            self._feed(Failed("the swap was cancelled", reason=Reason.CANCELLED))
            self._feed(Failed("the swap was cancelled before it was confirmed"))
            if in_lane:
                self._abandon()
            raise
        finally:
            outcome = await self._whole(self._end(swap))
        return outcome

    async def _do(self, swap: Swap, step: Step) -> None:
        limits = self._limits
        if step is Step.SWITCH:
            await self._switch(swap)
        elif step is Step.CONFIRM:
            # Code and cluster must agree on the version:
            # tests/unit/sdk/hotswap/test_guard.py::test_cancelled_while_it_is_confirmed
            await self._whole(self._confirm())
        elif step is Step.MIGRATE:
            async with self._ticking:
                swap.before = self._charge
                answer = await self._in_lane(swap.capture, limits.migrate_s)
            if answer is not None and answer[0]:
                memento = answer[1]
                answer = await self._in_lane(lambda: swap.migrate(memento), limits.migrate_s)
            self._accept(answer, step, limits.migrate_s)
        elif step is Step.LOAD:
            self._accept(await self._in_lane(swap.load, limits.load_s), step, limits.load_s)
        else:
            self._accept(await self._in_lane(swap.check, limits.check_s), step, limits.check_s)

    async def _switch(self, swap: Swap) -> None:
        """Saves, guards and migrates the present state between two ticks. Then the new version takes over."""
        limit_s = self._limits.migrate_s
        async with self._saving, self._ticking:
            begun = self._clock()
            swap.before, swap.switching, swap.switched_at = self._charge, True, begun
            swap.budget_s = self._limits.budget_s or self._pace.budget_s()
            try:
                answer = await self._in_lane(swap.capture, limit_s)
                if answer is not None and answer[0]:
                    memento = answer[1]
                    if not await self._save_at_switch(swap, memento) or not await self._open_guard(swap.label):
                        return
                    answer = await self._in_lane(lambda: swap.migrate(memento), limit_s)
                self._accept(answer, Step.SWITCH, limit_s)
            finally:
                swap.interruption_s = self._clock() - begun

    async def _save_at_switch(self, swap: Swap, memento: Memento) -> bool:
        if self._state_sync is not None:
            try:
                swap.lvc = await self._state_sync.mark(swap, memento, self._limits.guard_s)
            except LastgoodError as error:
                self._accept((False, error), Step.SWITCH, 0)
                return False
        return True

    async def _probation(self, machine: Machine) -> None:
        """Waits until the probation has ended. Its ticks must come in time."""
        limit_s = self._limits.probation_s
        until = monotonic() + limit_s
        while True:
            self._news = news = self._answer()  # before the phase is read, or an event in between would be missed
            if machine.phase is not Phase.PROBATION:
                return
            if await news.wait(max(0.0, until - monotonic())) is None:
                async with self._ticking:  # not in the middle of a tick
                    self._feed(Failed(f"{machine.ticks} ticks were made in {limit_s:g} s", reason=Reason.UNUSED))

    async def _end(self, swap: Swap) -> Outcome:
        """Ends the swap: closes the guard, unloads the version that lost, and frees the host for the next swap."""
        machine, old, new = swap.machine, swap.before.code, swap.next and swap.next.code
        live = machine.phase is Phase.LIVE
        if not live:
            async with self._ticking:
                await self._close_guard(self._limits.guard_s)
            await self._close_guard(None)
            if self._state_sync is not None and self._given is not None:
                self._state_sync.went_back(self._given.update)
        threads = () if live or new is None else tuple(new.threads())
        self._unload(old if live else new)
        if self._lane is not None:
            self._lane.close()
        self._lane = self._swapping = None
        swap.ended(True, None)
        return Outcome(
            version=swap.label,
            previous=old.version,
            live=live,
            phase=machine.ended_in,
            reason=machine.reason,
            error=machine.words,
            trace=machine.trace,
            ticks=machine.ticks,
            interruption_s=swap.interruption_s,
            guard_error=swap.guard_error,
            threads=threads,
        )

    # ------------------------------------------------------------ the guard

    async def _open_guard(self, label: str) -> bool:
        if self._guard is None:
            return True
        limit_s = self._limits.guard_s
        given = self._guard(label)
        guard = self._guarding(given)
        said: Answered = None
        try:
            said = await guard.enter().wait(limit_s)
        finally:
            if said is not None and said[0]:
                self._open, self._given = guard, given
                if self._state_sync is not None:
                    self._state_sync.update = self._given.id
            else:  # The guard may still open. Nothing was changed under it, so it is then confirmed, not rolled back.
                guard.leave()
        if self._open is guard:
            return True
        self._accept(said, "opening the guard", limit_s)
        return False

    async def _confirm(self) -> None:
        """Confirms the guard, which decides which version stays, and with a room which state."""
        swap, state_sync, memento = self._swapping, self._state_sync, None
        said: Answered = True, None
        async with self._saving:
            try:
                if state_sync is not None:
                    memento = await state_sync.save_new()
            except Exception as error:  # the new version's invariant or codec may raise anything
                said = False, error
            else:
                guard, self._open = self._open, None
                if guard is not None:
                    said = await guard.leave().wait(None)
            async with self._ticking:
                self._accept(said, Step.CONFIRM, 0)
                if swap is not None and state_sync is not None and memento is not None and said is not None and said[0]:
                    state_sync.confirmed(swap, memento, self._given.update)
                    self._budget_s = swap.budget_s
                elif state_sync is not None:
                    state_sync.not_confirmed()

    async def _close_guard(self, limit_s: float | None) -> None:
        """Rolls back the guard after a failed swap. Ticks wait for that, but not longer than `guard_s`."""
        with self._books:
            guard, self._open, swap = self._open, None, self._swapping
            if guard is not None:
                self._closing = guard.leave(RolledBack((swap and swap.machine.words) or ""))
        said = None if self._closing is None else await self._closing.wait(limit_s)
        if swap is not None and said is not None and not said[0] and not isinstance(said[1], RolledBack):
            swap.guard_error = words_of(said[1])

    def _room_guard(self, version: str) -> Any:
        limits = self._limits
        more_s = limits.migrate_s + limits.probation_s + GUARD_MORE_S
        return self._room.guard(version, deadline_s=min(more_s, GUARD_S_MAX))
