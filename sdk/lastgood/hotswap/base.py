"""Runs the ticks and swaps of a host. This code is shared by `Host` (asyncio) and `ThreadHost` (threads).

A host runs one *game*: a version of the rules with its state. At most one swap is in progress, and it moves through the
phases in `swap_machine.py`. The old version runs until the switch. The new one is then on *probation*, during which any
failure restores the old version with its state as of the switch.

The *rules* are the user's module, and a *tick* is one call of its `tick` function. The *room* is the space or arena
that stores the state. The *switch* is the moment between two ticks at which the new version takes over.

Invariants:

- Calls on the running game never overlap, because each holds `_tick_lock`. A call that hangs keeps only a discarded
  state.
- Until new code has passed its probation, it runs in a `JobThread`, so that the host can stop waiting for it.
- Code that needs both `_save_lock` and `_tick_lock` takes them in that order.
- The guard that is opened at the switch ends with the swap, so the host and the cluster agree on the version.

`Host` awaits these coroutines. `ThreadHost` runs each to completion in the calling thread, where every `await` blocks.
"""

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
from typing import Any, Final, Protocol
from weakref import WeakSet

from lastgood.errors import LastgoodError, StaleEpoch, UpdateRolledBack
from lastgood.hotswap.core import (
    BrokenRule,
    HotswapError,
    Limits,
    Outcome,
    Phase,
    Reason,
    SwapInProgress,
    format_error,
    format_traceback,
)
from lastgood.hotswap.game import (
    DefaultCodec,
    HostedGame,
    PlainCodec,
    check_code,
    check_invariant,
    initial_game,
    new_state,
    prepare_initial_state,
)
from lastgood.hotswap.job_thread import DONE, JobResult, JobThread, ResultCallback, ResultFuture
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import Health, StateSync, WayBack, is_transient, log_warning
from lastgood.hotswap.swap import CapturedState, PreparedGame, Swap
from lastgood.hotswap.swap_machine import Event, ProbationExpired, Step, StepFailed, StepSucceeded, TickSucceeded
from lastgood.hotswap.tick_timings import TickTimings
from lastgood.memento import Codec

NO_STATE: Final[Any] = object()
HUNG_THREADS_MAX: Final = 4
GUARD_MARGIN_S: Final = 15.0
"""Time that is added to the deadline of a room's guard for saving and confirming. The guard ends sooner if the process
dies."""
GUARD_S_MAX: Final = 604_800.0  # one week
BLOCK_LOOP_S: Final = 0.2
"""How long a call on probation may block the event loop, as a direct call would, before other tasks run again."""
TICKLESS_AFTER_S: Final = 5.0
"""If a game has never ticked after this much of a probation, its other calls count as ticks."""
PROBATION_FACTOR_MAX: Final = 10
"""A probation without ticks is extended to this multiple of `probation_s` if a rollback would lose other calls."""
CONFIRM_RETRY_S: Final = 0.1
"""The delay between two attempts to confirm a swap."""


class RolledBack(Exception):
    """Is passed to the `__exit__` of a guard to make it roll back after a failed swap."""


class BackgroundGuard(Protocol):
    """A guard that is opened and ended in the background, even if the caller no longer waits."""

    def enter(self) -> ResultFuture: ...
    def leave(self, error: RolledBack | None = None) -> ResultFuture:
        """Waits until the guard is open, then confirms it, or rolls it back if `error` is given.

        Does nothing if the guard failed to open. It must be called only once.
        """


class BaseHost[G](ABC):
    """Runs a game and swaps its code. `Host` and `ThreadHost` supply the locks and the means of waiting."""

    _new_future: Callable[[], ResultFuture]
    _tick_lock: AbstractAsyncContextManager[Any]
    """Held during every call of the rules, and by code that must run between two ticks."""
    _save_lock: AbstractAsyncContextManager[Any]
    """Held during every write to the room."""

    def __init__(
        self,
        code: Code,
        state: Any = NO_STATE,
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
        arena = room if hasattr(room, "memory") else None  # avoids importing the arena classes, which need NumPy
        if arena is not None:
            from lastgood.hotswap.memory import MemoryCodec, MemorySync  # needs NumPy

            codec = MemoryCodec(arena.size)
            room = arena.space
            if room is None:
                raise TypeError("this arena is not linked to a space, which a host needs to store its state")
        self._codec: DefaultCodec = codec or (None if room is None else PlainCodec)
        check_code(code, self._codec)
        self._initial_state: Callable[[], Any] = (
            partial(new_state, code) if state is NO_STATE else partial(prepare_initial_state, code, state)
        )
        self._game = initial_game(code, self._initial_state() if room is None else None)
        self._room = room
        self._state_sync: StateSync | None = None
        if arena is not None:
            self._state_sync = MemorySync(self, arena, arena._link, save_every_s)
        elif room is not None:
            # A blocking handle wraps the asynchronous one that `StateSync` needs.
            self._state_sync = StateSync(self, getattr(room, "_wrapped", room), save_every_s)
        self._clock = clock
        self._timings = TickTimings()
        self._has_ticked = False
        self._budget_s = self._limits.budget_s
        self._current_swap: Swap | None = None
        self._closed = False
        self._job_thread: JobThread | None = None
        self._hung_threads: list[JobThread] = []
        self._owned_code: WeakSet[Code] = WeakSet()
        """The versions that this host has loaded from a path, and must therefore unload."""
        self._probation_wakeup: ResultFuture | None = None
        self._next_step: Step | None = None
        self._swap_lock = threading.Lock()
        """Protects the state machine of the swap. It is never held across an `await`."""
        self._guard_factory = guard if room is None else self._room_guard
        self._active_guard: BackgroundGuard | None = None
        """The open guard, until its confirmation or rollback is requested."""
        self._guard_rollback: ResultFuture | None = None
        self._guard_context: Any = None
        """The context manager of the most recently opened guard, as `_guard_factory` returned it."""
        self._create_locks()

    @abstractmethod
    def _create_locks(self) -> None:
        """Creates `_tick_lock` and `_save_lock`, which must serve their waiters in order of arrival."""

    @abstractmethod
    def _wrap_guard(self, guard: G) -> BackgroundGuard: ...
    @abstractmethod
    def _start_request(self, call: Callable[[], Awaitable[Any]]) -> ResultFuture:
        """Starts a call to the cluster in the background."""

    @abstractmethod
    def _start_background(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Runs `work` in the background, concurrently with the ticks."""

    @abstractmethod
    async def _run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Finishes the work even if the caller is cancelled or interrupted. Raises the cancellation afterwards."""

    @property
    def state(self) -> Any:
        """State of the running version. Read it only between ticks; see `between_ticks`."""
        return self._game.state

    @property
    def version(self) -> str:
        """Name of the running version."""
        return self._game.code.version

    @property
    def health(self) -> Health:
        """Health of the running version since its probation. Raises HotswapError if the host has no room."""
        return self._room_sync.health

    @property
    def way_back(self) -> WayBack | None:
        """What `take_back` would restore and discard, or None if this host has not swapped versions."""
        return self._room_sync.way_back

    @property
    def _room_sync(self) -> StateSync:
        """`_state_sync`, for the operations that require a room."""
        if self._state_sync is None:
            raise HotswapError("this host has no room; pass one, as in Host(rules, room=room)")
        return self._state_sync

    @property
    def phase(self) -> Phase:
        """Phase of the current swap; LIVE if there is none."""
        swap = self._current_swap
        return Phase.LIVE if swap is None else swap.machine.phase

    async def _start_state_sync(self) -> None:
        if self._state_sync is None:
            return
        if self._closed:
            raise HotswapError("this host is closed")
        if not self._state_sync.is_started:
            await self._state_sync.begin(self._initial_state)

    async def _stop_state_sync(self) -> None:
        if self._state_sync is not None:
            await self._state_sync.end()

    # ------------------------------------------------------------ ticks

    async def _call(self, function: str, args: tuple[Any, ...]) -> Any:
        async with self._tick_lock:
            self._has_ticked |= function == "tick"
            if self.phase is Phase.PROBATION:
                result = await self._call_on_probation(self._game, function, args)
                if result is not None:
                    return result.value
            return self._call_directly(self._game, function, args)

    def _call_directly(self, game: HostedGame, function: str, args: tuple[Any, ...]) -> Any:
        """Calls a function of a version that has passed its probation.

        If the host has a room, a tick that raises is counted as a failure and returns None.
        """
        state_sync = self._state_sync
        if state_sync is not None and not state_sync.is_started:
            raise HotswapError("the state is not loaded yet; enter the host with `async with` (or `with`) first")
        rule = game.code.get(function)
        start_s = perf_counter()
        try:
            result = rule(game.state, *args)
        except Exception as error:
            if state_sync is None or rule is None:
                raise
            if function != "tick":  # the exception may be a deliberate refusal, which the caller must see
                state_sync.enforce_invariant(game)
                raise
            state_sync.on_tick_error(game, error)
            return None
        end_s = perf_counter()
        if function == "tick":
            self._timings.add(start_s, end_s)
        if state_sync is not None:
            state_sync.unsaved_ticks += 1
            if end_s >= state_sync.next_check_at and not state_sync.enforce_invariant(game):
                return None
            if state_sync.tick_waiter is not None:
                state_sync.tick_waiter.set(DONE)
                state_sync.tick_waiter = None
        return result

    async def _call_on_probation(self, game: HostedGame, function: str, args: tuple[Any, ...]) -> JobResult | None:
        """Calls a function of a version on probation. Returns None if the old version must retry the call."""
        swap = self._current_swap
        limits = self._limits
        loop = asyncio._get_running_loop()
        if swap is None:
            return None

        def timed_call() -> tuple[JobResult, float, float]:
            asyncio._set_running_loop(loop)  # the rules may use the loop, because its thread waits for this one
            start_s = perf_counter()
            try:
                call_result = JobResult(True, game.code.get(function)(game.state, *args))
            except Exception as error:
                if function == "tick":
                    raise
                call_result = JobResult(False, error)  # it may be a deliberate refusal
            finally:
                end_s = perf_counter()
                asyncio._set_running_loop(None)
            check_invariant(game)
            return call_result, start_s, end_s

        state_before = None if function == "tick" else swap.pack_before_call()
        block_s = 0.0 if loop is None else min(limits.tick_s / 2, max(BLOCK_LOOP_S, 2 * swap.old_timings.longest_s))
        try:
            result = await self._run_job_blocking_loop(timed_call, limits.tick_s, block_s, swap)
        except BaseException:
            self._abandon_job_thread()
            self._report_event(StepFailed("a tick was cancelled", reason=Reason.CANCELLED))
            raise
        if self._game is not game:
            return None  # the old version was restored meanwhile, which discarded the effects of this call

        if result is not None and result.ok:
            call_result, start_s, end_s = result.value
            if call_result.ok:
                result = call_result
            elif (fault := swap.diagnose_error(function, args, call_result.value, state_before)) is None:
                raise call_result.value
            else:
                result = JobResult(False, fault)

        if result is None or not result.ok:
            violates_invariant = result is not None and isinstance(result.value, BrokenRule)
            reason = Reason.INVARIANT if violates_invariant else Reason.TICK
            self._report_result(result, function, limits.tick_s, reason)
        elif function != "tick":
            swap.uncounted_calls += 1
            self._report_event(StepSucceeded())  # wakes `_wait_for_probation`, which decides whether such calls count
            return result
        elif self._enforce_tick_budget(swap, start_s, end_s):
            self._report_event(TickSucceeded())
            return result
        await self._roll_back_guard(limits.guard_s)
        return None

    def _enforce_tick_budget(self, swap: Swap, start_s: float, end_s: float) -> bool:
        """Records a tick. If the new version can no longer meet its time budget, fails the swap and returns False."""
        self._timings.add(start_s, end_s)
        tick_s = self._timings.duration_if_too_slow(swap.tick_budget_s, self._limits.probation_ticks)
        if tick_s is None:
            return True
        message = f"ticks take {tick_s * 1000:.1f} ms, but their budget is {(swap.tick_budget_s or 0) * 1000:.1f} ms"
        self._report_event(StepFailed(message, reason=Reason.SLOW))
        return False

    def _unload(self, code: Code | None) -> None:
        """Unloads code that no longer runs, if this host loaded it. The program may still use any other code."""
        if code is not None and code in self._owned_code and code is not self._game.code:
            code.unload()

    # ------------------------------------------------------------ the thread for new code

    async def _run_job(self, job: Callable[[], Any], limit_s: float) -> JobResult | None:
        """Runs a job in the thread for new code. After a timeout, abandons the thread and returns None."""
        return await self._wait_for_job(self._start_job(job), limit_s)

    def _start_job(self, job: Callable[[], Any], on_result: ResultCallback | None = None) -> ResultFuture:
        self._job_thread = thread = self._job_thread or JobThread("lastgood-hotswap")
        future = self._new_future()

        def deliver(result: JobResult) -> None:
            future.set(result)
            if on_result is not None:
                on_result(result)

        thread.start(job, deliver)
        return future

    async def _wait_for_job(self, future: ResultFuture, limit_s: float) -> JobResult | None:
        result = await future.wait(limit_s)
        if result is None:
            self._abandon_job_thread()
        return result

    async def _run_job_blocking_loop(
        self, job: Callable[[], Any], limit_s: float, block_s: float, swap: Swap
    ) -> JobResult | None:
        """Runs a job as `_run_job` does, but blocks the event loop for up to `block_s`.

        During that time the job may use the loop, and no other task can modify its arguments.
        """
        if not block_s:
            return await self._run_job(job, limit_s)
        loop = asyncio.get_running_loop()
        results = queue.SimpleQueue[JobResult]()
        if was_debug := loop.get_debug():
            loop.set_debug(False)  # in debug mode, the loop rejects calls from other threads
        try:
            future = self._start_job(job, results.put)
            with suppress(queue.Empty):
                return results.get(timeout=block_s)
        finally:
            if was_debug:
                loop.set_debug(True)
        result = await self._wait_for_job(future, limit_s - block_s)
        warning = f"a call took more than {block_s:g} s, so other tasks ran concurrently with it"
        if result is not None and warning not in swap.warnings:
            swap.warnings.append(warning)
        return result

    def _abandon_job_thread(self) -> None:
        """Abandons the thread for new code after a timeout or a cancellation. The next job gets a new thread."""
        thread = self._job_thread
        self._job_thread = None
        if thread is not None:
            thread.abandon()
            self._hung_threads.append(thread)

    def _report_result(
        self, result: JobResult | None, step_name: str, limit_s: float, reason: Reason | None = None
    ) -> None:
        """Reports the result of a step to the state machine of the swap. None means that the step timed out."""
        if result is None:
            self._report_event(StepFailed(f"{step_name} did not finish within {limit_s:g} s", reason=Reason.HANG))
            return
        if not result.ok:
            self._report_event(StepFailed(format_error(result.value), format_traceback(result.value), reason))
            return
        swap = self._current_swap
        if swap is not None and isinstance(result.value, PreparedGame):
            swap.prepared = result.value
            new_code = result.value.game.code
            if new_code is not swap.source:
                self._owned_code.add(new_code)
        self._report_event(StepSucceeded())

    def _report_event(self, event: Event) -> None:
        """Passes an event to the state machine of the swap.

        A step that changes the running version is executed immediately. Any other step is left for `_swap`.
        """
        with self._swap_lock:
            swap = self._current_swap
            if swap is None:
                return
            step = swap.machine.handle(event)
            if step is Step.INSTALL:
                new_timings = TickTimings()
                self._game = swap.candidate
                swap.old_timings = self._timings
                self._timings = new_timings
            elif step is Step.RESTORE:
                self._game = swap.old_game
                self._timings = swap.old_timings
            else:
                self._next_step = step or self._next_step
            if self._probation_wakeup is not None:
                self._probation_wakeup.set(DONE)

    # ------------------------------------------------------------ swapping

    def _begin_swap(self, source: Code | str | os.PathLike[str], version: str | None) -> Swap:
        """Reserves the host for one swap. Raises SwapInProgress, HotswapError."""
        with self._swap_lock:
            if self._closed:
                raise HotswapError("this host is closed")
            if self._current_swap is not None:
                raise SwapInProgress(f"another swap is {self.phase}; wait for it to finish")
            self._hung_threads = [thread for thread in self._hung_threads if thread.alive]
            if len(self._hung_threads) >= HUNG_THREADS_MAX:
                raise HotswapError(f"{len(self._hung_threads)} threads of earlier versions hang and cannot be stopped")
            code_or_path = source if isinstance(source, Code) else Path(source)
            probation_ticks = self._limits.probation_ticks
            self._current_swap = Swap(
                code_or_path, version, self._game, self._codec, probation_ticks, self._new_future()
            )
            self._active_guard = self._guard_rollback = None
            self._next_step = Step.LOAD
            return self._current_swap

    async def _swap(self, source: Code | str | os.PathLike[str], version: str | None) -> Outcome:
        swap = self._begin_swap(source, version)
        machine = swap.machine
        try:
            while not machine.ended:
                with self._swap_lock:
                    step = self._next_step
                    self._next_step = None
                if step is not None:
                    await self._run_step(swap, step)
                else:
                    await self._wait_for_probation(swap)
        except BaseException:
            is_own_job = machine.phase is not Phase.PROBATION  # during probation, a running job belongs to a tick
            self._report_event(StepFailed("the swap was cancelled", reason=Reason.CANCELLED))
            # The phase CONFIRMING ignores cancellations. No confirmation is in flight here, so it is safe to fail it.
            self._report_event(StepFailed("the swap was cancelled before it was confirmed"))
            if is_own_job:
                self._abandon_job_thread()
            raise
        finally:
            outcome = await self._run_shielded(self._end_swap(swap))
        return outcome

    async def _run_step(self, swap: Swap, step: Step) -> None:
        limits = self._limits
        if step is Step.SWITCH:
            await self._switch(swap)
        elif step is Step.CONFIRM:
            # A cancellation must not interrupt this, or the host and the cluster could disagree on the version.
            while not await self._run_shielded(self._confirm(swap)):
                await self._new_future().wait(CONFIRM_RETRY_S)
        elif step is Step.MIGRATE:
            async with self._tick_lock:
                swap.old_game = self._game
                result = await self._run_job(swap.capture, limits.migrate_s)
            if result is not None and result.ok:
                captured = result.value
                result = await self._run_job(lambda: swap.migrate(captured), limits.migrate_s)
            self._report_result(result, step, limits.migrate_s)
        elif step is Step.LOAD:
            self._report_result(await self._run_job(swap.load, limits.load_s), step, limits.load_s)
        else:
            self._report_result(await self._run_job(swap.check, limits.check_s), step, limits.check_s)

    async def _switch(self, swap: Swap) -> None:
        """Saves, guards and migrates the current state between two ticks, and then installs the new version."""
        limit_s = self._limits.migrate_s
        async with self._save_lock, self._tick_lock:
            start_s = self._clock()
            swap.old_game = self._game
            swap.has_switch_begun = True
            swap.switched_at = start_s
            swap.tick_budget_s = self._limits.budget_s or self._timings.budget_s()
            try:
                result = await self._run_job(swap.capture, limit_s)
                if result is not None and result.ok:
                    captured = result.value
                    migration = self._start_job(lambda: swap.migrate(captured))  # overlaps with the requests below
                    if await self._save_at_switch(swap, captured):
                        await self._open_guard(swap.label)
                    result = await self._wait_for_job(migration, limit_s)
                self._report_result(result, Step.SWITCH, limit_s)
            finally:
                swap.tick_pause_s = self._clock() - start_s

    async def _save_at_switch(self, swap: Swap, captured: CapturedState) -> bool:
        """Saves the old version's state to the room. After an error, fails the swap and returns False."""
        if self._state_sync is not None:
            try:
                swap.switch_lvc = await self._state_sync.save_at_switch(swap, captured.memento, self._limits.guard_s)
            except LastgoodError as error:
                self._report_result(JobResult(False, error), Step.SWITCH, limit_s=0)
                return False
        return True

    async def _wait_for_probation(self, swap: Swap) -> None:
        """Waits until the probation has ended, and ends it when its time is up."""
        machine = swap.machine
        limit_s = self._limits.probation_s
        start_s = monotonic()
        tickless_after_s = min(TICKLESS_AFTER_S, limit_s)
        while True:
            # This is set before the phase is read, so that no event is missed in between.
            self._probation_wakeup = wakeup = self._new_future()
            if machine.phase is not Phase.PROBATION:
                return
            elapsed_s = monotonic() - start_s
            is_tickless = not self._has_ticked and elapsed_s >= tickless_after_s
            if (is_tickless and swap.uncounted_calls) or elapsed_s >= limit_s:
                async with self._tick_lock:  # not in the middle of a tick
                    self._evaluate_probation(swap, elapsed_s)
            future_deadlines_s = (deadline_s for deadline_s in (tickless_after_s, limit_s) if deadline_s > elapsed_s)
            due_s = next(future_deadlines_s, PROBATION_FACTOR_MAX * limit_s)
            await wakeup.wait(max(0.0, start_s + due_s - monotonic()))

    def _evaluate_probation(self, swap: Swap, elapsed_s: float) -> None:
        """Counts the calls of a game without ticks, and ends a probation whose time is up."""
        machine = swap.machine
        limit_s = self._limits.probation_s
        while not self._has_ticked and swap.uncounted_calls:
            swap.uncounted_calls -= 1
            self._report_event(TickSucceeded())
        if elapsed_s < limit_s or machine.phase is not Phase.PROBATION:
            return
        if machine.ticks:
            self._report_event(ProbationExpired())
            return
        if swap.uncounted_calls:
            # The swap fails as unused, but the old version should keep the effects of the other calls. That is
            # impossible under a guard that the program supplied, which rolls back what they have written elsewhere.
            has_custom_guard = self._guard_factory is not None and self._state_sync is None
            can_keep_effects = not swap.migrated and not has_custom_guard
            if can_keep_effects and (old_game := swap.copy_to_old_version(swap.candidate)) is not None:
                swap.old_game = old_game if self._state_sync is None else self._state_sync.prepare_to_resume(old_game)
            else:
                limit_s = PROBATION_FACTOR_MAX * limit_s
                if elapsed_s < limit_s:
                    return
                swap.warnings.append(f"the effects of {swap.uncounted_calls} calls are lost")
        self._report_event(StepFailed(f"the new version ran no ticks in {limit_s:g} s", reason=Reason.UNUSED))

    async def _end_swap(self, swap: Swap) -> Outcome:
        """Rolls back the guard after a failure, unloads the unused version, and frees the host for the next swap."""
        machine = swap.machine
        old_code = swap.old_game.code
        new_code = swap.loaded_game and swap.loaded_game.code
        is_live = machine.phase is Phase.LIVE
        if not is_live:
            # Ticks wait for the rollback for at most `guard_s`. The swap itself waits without a limit.
            async with self._tick_lock:
                await self._roll_back_guard(self._limits.guard_s)
            await self._roll_back_guard(limit_s=None)
            if self._state_sync is not None and self._guard_context is not None:
                self._state_sync.on_swap_rolled_back(self._guard_context.update)
        elif self._state_sync is None:
            log_warning(swap.label, swap.candidate)
        threads = () if is_live or new_code is None else tuple(new_code.threads())
        self._unload(old_code if is_live else new_code)
        if self._job_thread is not None:
            self._job_thread.close()
        self._job_thread = self._current_swap = None
        swap.ended.set(DONE)
        return Outcome(
            version=swap.label,
            previous=old_code.version,
            live=is_live,
            phase=machine.ended_in,
            reason=machine.reason,
            error=machine.message,
            trace=machine.trace,
            ticks=machine.ticks,
            interruption_s=swap.tick_pause_s,
            guard_error=swap.guard_error,
            threads=threads,
            warnings=swap.all_warnings(),
        )

    # ------------------------------------------------------------ the guard

    async def _open_guard(self, label: str) -> None:
        if self._guard_factory is None:
            return
        limit_s = self._limits.guard_s
        context = self._guard_factory(label)
        guard = self._wrap_guard(context)
        result: JobResult | None = None
        try:
            result = await guard.enter().wait(limit_s)
        finally:
            if result is not None and result.ok:
                self._active_guard = guard
                self._guard_context = context
                if self._state_sync is not None:
                    self._state_sync.update_id = self._guard_context.id
            else:  # The guard may still open. Nothing was changed under it, so it is then confirmed, not rolled back.
                guard.leave()
        if self._active_guard is not guard:
            self._report_result(result, "opening the guard", limit_s)

    async def _confirm(self, swap: Swap) -> bool:
        """Confirms the guard. Its outcome decides which version stays and, with a room, which state.

        Returns False if the cluster is unavailable. The new version then keeps running, and the caller must retry.
        """
        state_sync = self._state_sync
        confirmed_memento = None
        result = DONE
        async with self._save_lock:
            try:
                if state_sync is None:
                    await self._confirm_guard()
                else:
                    confirmed_memento = await self._confirm_room(swap, state_sync)
            except Exception as error:  # the new version's invariant or codec may raise anything
                result = JobResult(False, error)
            async with self._tick_lock:
                if state_sync is not None and confirmed_memento is None:
                    state_sync.on_confirm_failed()
                    if is_transient(result.value) and not self._closed:
                        state_sync.record_save_error(result.value)
                        return False
                self._report_result(result, Step.CONFIRM, limit_s=0)
                if state_sync is not None and confirmed_memento is not None:
                    state_sync.on_confirmed(swap, confirmed_memento, self._guard_context.update)
                    self._budget_s = swap.tick_budget_s
        return True

    async def _confirm_guard(self) -> None:
        guard = self._active_guard
        self._active_guard = None
        if guard is None:
            return
        result = await guard.leave().wait(None)
        if result is not None and not result.ok:
            raise result.value

    async def _confirm_room(self, swap: Swap, state_sync: StateSync) -> Any:
        """Saves the new version's state and confirms it. Returns its memento."""
        update_handle = self._guard_context.window  # its `known` is the last known state of the update
        if not state_sync.has_timed_out(update_handle.known):
            try:
                memento = await state_sync.save_candidate()
                if self._active_guard is None:  # an earlier attempt has already left the guard
                    await state_sync.call_cluster(update_handle.confirm)
                else:
                    await self._confirm_guard()
                return memento
            except (StaleEpoch, UpdateRolledBack) as error:
                ended_update = await state_sync.call_cluster(partial(update_handle.abort, format_error(error)))
                if not state_sync.has_timed_out(ended_update):
                    raise
        # The cluster rolled back only because it did not hear from this process in time. The new version is good, so a
        # save of its state takes the place of the confirmation.
        state_sync.on_swap_rolled_back(update_handle.known)
        memento = await state_sync.save_candidate()
        swap.switch_lvc = update_handle.known.rollback.lvc
        swap.warnings.append(
            f"update {update_handle.known.id} was rolled back while the cluster was unreachable; nothing is lost"
        )
        await self._roll_back_guard(limit_s=None)
        return memento

    async def _roll_back_guard(self, limit_s: float | None) -> None:
        """Starts the rollback of the guard if it is still open, and waits up to `limit_s` for that rollback."""
        with self._swap_lock:
            guard = self._active_guard
            self._active_guard = None
            swap = self._current_swap
            if guard is not None:
                self._guard_rollback = guard.leave(RolledBack((swap and swap.machine.message) or ""))
        result = None if self._guard_rollback is None else await self._guard_rollback.wait(limit_s)
        if swap is None or result is None or result.ok:
            return
        if not isinstance(result.value, RolledBack):
            swap.guard_error = format_error(result.value)

    def _room_guard(self, version: str) -> Any:
        limits = self._limits
        deadline_s = limits.migrate_s + limits.probation_s + GUARD_MARGIN_S
        return self._room.guard(version, deadline_s=min(deadline_s, GUARD_S_MAX))
