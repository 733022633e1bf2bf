"""Ticks and swaps of a host, shared by `Host` (asyncio) and `ThreadHost` (threads).

Code that has passed its probation is called directly, new code in a thread of its own. `Host` awaits these coroutines.
`ThreadHost` runs each to its end in the calling thread, where every await blocks.
"""

from __future__ import annotations

import asyncio
import os
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path
from time import monotonic, perf_counter
from typing import Any, Final, Generic, Protocol, TypeVar
from weakref import WeakSet

from lastgood.errors import LastgoodError, StaleEpoch, UpdateRolledBack
from lastgood.hotswap.core import (
    Answer,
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
    Outcome,
    Pace,
    Phase,
    PlainCodec,
    Reason,
    Step,
    SwapInProgress,
    Ticked,
    TimeIsUp,
    check_code,
    check_invariant,
    first_charge,
    given_state,
    new_state,
    trace_of,
    words_of,
)
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import Health, StateSync, WayBack, is_passing, log_warning
from lastgood.hotswap.swap import Captured, Prepared, Swap
from lastgood.memento import Codec

G = TypeVar("G")
T = TypeVar("T")
NOTHING: Final[Any] = object()
STUCK_MAX: Final = 4
GUARD_MORE_S: Final = 15.0
"""Time that a room's guard has beyond the probation, to save and to confirm. If the process dies, the guard ends
sooner."""
GUARD_S_MAX: Final = 604_800.0
HOLD_S: Final = 0.2
"""Time that the event loop stands still for a call on probation, as it does for any other call."""
CALLS_COUNT_S: Final = 5.0
"""Time of a probation after which a game that has never ticked is taken to have no ticks."""
PROBATIONS_MAX: Final = 10
"""A probation lasts so many times `probation_s` if it has no tick, and going back would lose calls."""
AGAIN_S: Final = 0.1
"""Pause between two tries to confirm a swap."""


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
        """Takes `code` from `hotswap.load` and an initial `state`, which defaults to the module's `new_state()`.

        Raises HotswapError if the code has no `tick`, or there is neither a codec nor a `room`.
        """
        if room is not None and guard is not None:
            raise TypeError("pass either room or guard, because a host with a room opens the room's guard")
        if not isinstance(code, Code):
            raise TypeError(f"{code!r} is not loaded code; pass the result of hotswap.load")
        if isinstance(room, str):
            raise TypeError(f"{room!r} is a room name; pass the handle that store.space returns")
        self._limits = limits or Limits()
        arena = room if hasattr(room, "memory") else None
        if arena is not None:
            from lastgood.hotswap.memory import MemoryCodec, MemorySync  # needs NumPy

            codec, room = MemoryCodec(arena.size), arena.space
            if room is None:
                raise TypeError("this arena is not linked to a space, which a host needs to store its state")
        self._codec: GivenCodec = codec or (None if room is None else PlainCodec)
        check_code(code, self._codec)
        self._first: Callable[[], Any] = (
            partial(new_state, code) if state is NOTHING else partial(given_state, code, state)
        )
        self._charge = first_charge(code, self._first() if room is None else None)
        self._room = room
        self._state_sync: StateSync | None = None
        if arena is not None:
            self._state_sync = MemorySync(self, arena, arena._link, save_every_s)
        elif room is not None:
            self._state_sync = StateSync(self, getattr(room, "_twin", room), save_every_s)
        self._clock = clock
        self._pace = Pace()
        self._has_ticked = False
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
        """Health of the running version since its probation. Raises HotswapError if the host has no room."""
        return self._kept.health

    @property
    def way_back(self) -> WayBack | None:
        """What `take_back` would restore and discard, or None if this host has not swapped versions."""
        return self._kept.way_back

    @property
    def _kept(self) -> StateSync:
        if self._state_sync is None:
            raise HotswapError("this host has no room; pass one, as in Host(rules, room=room)")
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
            self._has_ticked |= function == "tick"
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
            raise HotswapError("the state is not loaded yet; enter the host with `async with` (or `with`) first")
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
        swap, limits, loop = self._swapping, self._limits, asyncio._get_running_loop()
        if swap is None:
            return None

        def turn() -> Any:
            asyncio._set_running_loop(loop)  # its thread waits for this one
            begun = perf_counter()
            try:
                result = True, charge.code.get(function)(charge.state, *args)
            except Exception as error:
                if function == "tick":
                    raise
                result = False, error
            finally:
                ended = perf_counter()
                asyncio._set_running_loop(None)
            check_invariant(charge)
            return result, begun, ended

        found = None if function == "tick" else swap.found_by_call()
        hold_s = 0.0 if loop is None else min(limits.tick_s / 2, max(HOLD_S, 2 * swap.pace.longest_s))
        try:
            answer = await self._held_in_lane(turn, limits.tick_s, hold_s, swap)
        except BaseException:
            self._abandon()
            self._feed(Failed("a tick was cancelled", reason=Reason.CANCELLED))
            raise
        if self._charge is not charge:
            return None  # the old version is back, so the effects of this call are gone
        if answer is not None and answer[0]:
            answer, begun, ended = answer[1]
            if not answer[0]:
                if (fault := swap.fault_in(function, args, answer[1], found)) is None:
                    raise answer[1]
                answer = False, fault
        if answer is None or not answer[0]:
            broken = answer is not None and isinstance(answer[1], BrokenRule)
            self._accept(answer, function, limits.tick_s, Reason.INVARIANT if broken else Reason.TICK)
        elif function != "tick":
            swap.calls += 1
            self._feed(Done())  # wakes the probation, which decides whether calls count
            return answer
        elif self._keeps_pace(swap, begun, ended):
            self._feed(Ticked())
            return answer
        await self._close_guard(limits.guard_s)
        return None

    def _keeps_pace(self, swap: Swap, begun: float, ended: float) -> bool:
        """Checks whether the new version can still keep its time budget. If not, it has failed."""
        self._pace.add(begun, ended)
        took = self._pace.too_slow(swap.budget_s, self._limits.probation_ticks)
        if took is None:
            return True
        words = f"ticks take {took * 1000:.1f} ms, but their budget is {(swap.budget_s or 0) * 1000:.1f} ms"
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
        return await self._from_lane(self._to_lane(job), limit_s)

    def _to_lane(self, job: Callable[[], Any], also: Answer | None = None) -> LaneAnswer:
        self._lane = lane = self._lane or Lane("lastgood-hotswap")
        answer = self._answer()

        def tell(ok: bool, result: Any) -> None:
            answer(ok, result)
            if also is not None:
                also(ok, result)

        lane.start(job, tell)
        return answer

    async def _from_lane(self, answer: LaneAnswer, limit_s: float) -> Answered:
        said = await answer.wait(limit_s)
        if said is None:
            self._abandon()
        return said

    async def _held_in_lane(self, job: Callable[[], Any], limit_s: float, hold_s: float, swap: Swap) -> Answered:
        """Like `_in_lane`, but no other task runs for the first `hold_s`. So the job may use the loop, and its
        arguments don't change before the caller has the answer."""
        if not hold_s:
            return await self._in_lane(job, limit_s)
        loop, done = asyncio.get_running_loop(), queue.SimpleQueue[Answered]()
        if debug := loop.get_debug():
            loop.set_debug(False)  # it would refuse calls of another thread
        try:
            answer = self._to_lane(job, lambda *said: done.put(said))
            with suppress(queue.Empty):
                return done.get(timeout=hold_s)
        finally:
            if debug:
                loop.set_debug(True)
        said = await self._from_lane(answer, limit_s - hold_s)
        words = f"a call took more than {hold_s:g} s, so other tasks ran concurrently with it"
        swap.warnings += [words] if said is not None and words not in swap.warnings else []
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
            self._feed(Failed(f"{what} did not finish within {limit_s:g} s", reason=Reason.HANG))
            return
        ok, result = answer
        if not ok:
            self._feed(Failed(words_of(result), trace_of(result), reason))
            return
        swap = self._swapping
        if swap is not None and isinstance(result, Prepared):
            swap.prepared = result
            if result.charge.code is not swap.source:
                self._loaded.add(result.charge.code)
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
                raise SwapInProgress(f"another swap is {self.phase}; wait for it to finish")
            self._stuck = [lane for lane in self._stuck if lane.alive]
            if len(self._stuck) >= STUCK_MAX:
                raise HotswapError(f"{len(self._stuck)} threads of earlier versions hang and cannot be stopped")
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
                    await self._probation(swap)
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
            while not await self._whole(self._confirm(swap)):
                await self._answer().wait(AGAIN_S)
        elif step is Step.MIGRATE:
            async with self._ticking:
                swap.before = self._charge
                answer = await self._in_lane(swap.capture, limits.migrate_s)
            if answer is not None and answer[0]:
                captured = answer[1]
                answer = await self._in_lane(lambda: swap.migrate(captured), limits.migrate_s)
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
                    captured = answer[1]
                    migrating = self._to_lane(lambda: swap.migrate(captured))  # while the cluster is waited for
                    if await self._save_at_switch(swap, captured):
                        await self._open_guard(swap.label)
                    answer = await self._from_lane(migrating, limit_s)
                self._accept(answer, Step.SWITCH, limit_s)
            finally:
                swap.interruption_s = self._clock() - begun

    async def _save_at_switch(self, swap: Swap, captured: Captured) -> bool:
        if self._state_sync is not None:
            try:
                swap.lvc = await self._state_sync.mark(swap, captured.memento, self._limits.guard_s)
            except LastgoodError as error:
                self._accept((False, error), Step.SWITCH, 0)
                return False
        return True

    async def _probation(self, swap: Swap) -> None:
        """Waits until the probation has ended, and ends it when its time is up."""
        machine, limit_s, begun = swap.machine, self._limits.probation_s, monotonic()
        calls_count_s = min(CALLS_COUNT_S, limit_s)
        while True:
            self._news = news = self._answer()  # before the phase is read, or an event in between would be missed
            if machine.phase is not Phase.PROBATION:
                return
            spent_s = monotonic() - begun
            calls_count = not self._has_ticked and spent_s >= calls_count_s
            if (calls_count and swap.calls) or spent_s >= limit_s:
                async with self._ticking:  # not in the middle of a tick
                    self._judge(swap, spent_s)
            due_s = next((one for one in (calls_count_s, limit_s) if one > spent_s), PROBATIONS_MAX * limit_s)
            await news.wait(max(0.0, begun + due_s - monotonic()))

    def _judge(self, swap: Swap, spent_s: float) -> None:
        """Counts the calls of a game without ticks, and ends a probation whose time is up."""
        machine, limit_s = swap.machine, self._limits.probation_s
        while not self._has_ticked and swap.calls:
            swap.calls -= 1
            self._feed(Ticked())
        if spent_s < limit_s or machine.phase is not Phase.PROBATION:
            return
        if machine.ticks:
            self._feed(TimeIsUp())
            return
        if swap.calls:
            # A guard of the program's own rolls back what these calls have written elsewhere.
            can_keep = not swap.migrated and (self._guard is None or self._state_sync is not None)
            if can_keep and (old := swap.for_the_old(swap.candidate)) is not None:
                swap.before = old if self._state_sync is None else self._state_sync.adopted(old)
            elif spent_s < (limit_s := PROBATIONS_MAX * limit_s):
                return
            else:
                swap.warnings.append(f"the effects of {swap.calls} calls are lost")
        self._feed(Failed(f"0 ticks were made in {limit_s:g} s", reason=Reason.UNUSED))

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
        elif self._state_sync is None:
            log_warning(swap.label, swap.candidate)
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
            warnings=swap.all_warnings(),
        )

    # ------------------------------------------------------------ the guard

    async def _open_guard(self, label: str) -> None:
        if self._guard is None:
            return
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
        if self._open is not guard:
            self._accept(said, "opening the guard", limit_s)

    async def _confirm(self, swap: Swap) -> bool:
        """Confirms the guard, which decides which version stays, and with a room which state. Returns False if the
        cluster is away: the new version goes on meanwhile."""
        state_sync, memento = self._state_sync, None
        said: Answered = True, None
        async with self._saving:
            try:
                if state_sync is None:
                    await self._confirm_guard()
                else:
                    memento = await self._confirm_room(swap, state_sync)
            except Exception as error:  # the new version's invariant or codec may raise anything
                said = False, error
            async with self._ticking:
                if state_sync is not None and memento is None:
                    state_sync.not_confirmed()
                    if said is not None and is_passing(said[1]) and not self._closed:
                        state_sync.tell_save(said[1])
                        return False
                self._accept(said, Step.CONFIRM, 0)
                if state_sync is not None and memento is not None:
                    state_sync.confirmed(swap, memento, self._given.update)
                    self._budget_s = swap.budget_s
        return True

    async def _confirm_guard(self) -> None:
        guard, self._open = self._open, None
        if guard is not None and (said := await guard.leave().wait(None)) is not None and not said[0]:
            raise said[1]

    async def _confirm_room(self, swap: Swap, state_sync: StateSync) -> Any:
        """Saves the new version's state and confirms it. Returns its memento."""
        window = self._given.window
        if not state_sync.has_lapsed(window.known):
            try:
                memento = await state_sync.save_new()
                await (state_sync.ask(window.confirm) if self._open is None else self._confirm_guard())
                return memento
            except (StaleEpoch, UpdateRolledBack) as error:
                if not state_sync.has_lapsed(await state_sync.ask(partial(window.abort, words_of(error)))):
                    raise
        # The cluster has gone back only because it did not hear of this process. One save then decides as well.
        state_sync.went_back(window.known)
        memento = await state_sync.save_new()
        swap.lvc = window.known.rollback.lvc
        swap.warnings.append(
            f"update {window.known.id} was rolled back while the cluster was unreachable; nothing is lost"
        )
        await self._close_guard(None)
        return memento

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
