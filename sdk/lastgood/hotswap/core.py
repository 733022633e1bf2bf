"""The public types of a swap: its errors, limits, phases and outcome."""

from __future__ import annotations

import contextvars
import ctypes
import inspect
import queue
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from lastgood.errors import LastgoodError
from lastgood.hotswap.lineage import Lineage
from lastgood.hotswap.loading import Code
from lastgood.hotswap.migrations import SUPPORTED_STATES, check_count, migrations_of, saves_migration_count
from lastgood.hotswap.takeover import IncomingVersion, first_lineage
from lastgood.memento import Codec
from lastgood.memento.anything import unpack_anything
from lastgood.memento.frame import NAME_BYTES_MAX, Memento
from lastgood.memento.plain import pack_plain
from lastgood.states.migration_count import FIELD, count_of
from lastgood.verdicts import is_false

# ------------------------------------------------------------------
# Duration of ticks, judged over many of them: a single slow one may be due to the garbage collector or the machine.

JUDGED_TICKS_MIN: Final = 10
"""Fewer ticks than this are too few to judge."""
RECORDED_TICKS_MAX: Final = 64
BUSY_FRACTION: Final = 0.8
"""If ticks take at least this fraction of the interval between them, they count as running back to back."""
BUDGET_S_MIN: Final = 0.005
"""The smallest budget, which is the time that a thread may have to wait for the GIL."""


class TickTimings:
    """Records the start and end times of the most recent ticks of one version."""

    def __init__(self) -> None:
        self.ticks = 0
        self._spans = deque[tuple[float, float]](maxlen=RECORDED_TICKS_MAX)

    def add(self, start_s: float, end_s: float) -> None:
        self.ticks += 1
        self._spans.append((start_s, end_s))

    @property
    def tick_s(self) -> float | None:
        """The typical duration of a tick, or None if there have been too few ticks."""
        durations_s = [end_s - start_s for start_s, end_s in self._spans]
        return _trimmed_mean(durations_s, len(durations_s)) if len(durations_s) >= JUDGED_TICKS_MIN else None

    @property
    def longest_s(self) -> float:
        return max((end_s - start_s for start_s, end_s in self._spans), default=0.0)

    def budget_s(self) -> float | None:
        """Returns how long ticks may take without slowing down the loop that makes them. None if there were too few
        ticks."""
        took = self.tick_s
        if took is None:
            return None
        start_s = [start_s for start_s, _ in self._spans]
        every = _trimmed_mean([later - earlier for earlier, later in pairwise(start_s)], len(start_s) - 1)
        return max(every if took < BUSY_FRACTION * every else 2 * took, BUDGET_S_MIN)

    def duration_if_too_slow(self, budget_s: float | None, ticks: int) -> float | None:
        """Returns the usual duration of a tick if it is too long: even if the rest of `ticks` took no time, the
        budget would be exceeded. Else None."""
        if budget_s is None or ticks < JUDGED_TICKS_MIN:
            return None
        took = [end_s - start_s for start_s, end_s in self._spans]
        if _trimmed_mean(took, max(len(took), min(ticks, RECORDED_TICKS_MAX))) <= budget_s:
            return None
        return _trimmed_mean(took, len(took))


def _trimmed_mean(values: Iterable[float], count: int) -> float:
    """Returns the mean of `count` values without the slowest tenth. Missing values count as 0."""
    slow = max(1, count // 10)
    ordered = sorted(values)
    return sum(ordered[: max(0, len(ordered) - slow)]) / (count - slow) if count > slow else 0.0


# ------------------------------------------------------------------
# Codec for states of plain values, for modules that define no codec.

SCHEMA_PREFIX: Final = "state of "


class PlainCodec:
    """Encodes plain values, such as dicts, lists, strings and numbers, for rules that define no codec.

    The name of the schema includes the version that saved the state.
    """

    def __init__(self, version: str) -> None:
        self._name = f"{SCHEMA_PREFIX}{version}".encode()[:NAME_BYTES_MAX].decode(errors="ignore")

    def pack(self, state: Any) -> Memento:
        """Encodes a state. Raises Unsavable, with the path of the value, if a value would not be restored exactly."""
        return pack_plain(state, self._name, exact=True)

    def unpack(self, memento: Memento) -> Any:
        """Decodes a state saved by any version, or by another program. Raises Incompatible, DamagedMemento."""
        return unpack_anything(memento)

    @staticmethod
    def saved_by(memento: Memento) -> str | None:
        """Returns the version of the rules that saved the memento, or None if it was not saved with this codec."""
        return memento.schema.removeprefix(SCHEMA_PREFIX) if memento.schema.startswith(SCHEMA_PREFIX) else None


# ------------------------------------------------------------------
# A thread for code that is not trusted yet: a caller can stop waiting for it.

ResultCallback = Callable[[bool, Any], None]
"""Called in the thread of the job with (True, result) or (False, exception)."""


Answered = tuple[bool, Any] | None
"""(True, result), (False, exception), or None if there was no answer in time."""


class ResultFuture(Protocol):
    """Receives the outcome of work that runs elsewhere, and lets a caller wait for it."""

    def __call__(self, ok: bool, result: Any, /) -> None: ...
    async def wait(self, limit_s: float | None) -> Answered: ...


class Abandoned(BaseException):
    """Raised inside a hanging job, to end it if it runs Python code."""


class JobThread:
    """Runs jobs in one thread, in order. After `abandon`, it starts no more jobs and reports no more results."""

    def __init__(self, name: str) -> None:
        # The class is looked up now, because gevent may patch it after this module is imported.
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Any], ResultCallback] | None] = queue.SimpleQueue()
        self.abandoned = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def start(self, job: Callable[[], Any], on_result: ResultCallback) -> None:
        """Queues a job, which runs with the caller's context variables."""
        context = contextvars.copy_context()
        self._jobs.put((lambda: context.run(job), on_result))

    def _run(self) -> None:
        try:
            while (item := self._jobs.get()) is not None:
                job, on_result = item
                try:
                    result = True, job()
                except BaseException as error:  # SystemExit too: it ends the job, not the program
                    result = False, error
                if self.abandoned:
                    return
                on_result(*result)
                del item, job, on_result, result  # frees them before the next job comes
        except Abandoned:
            pass

    @property
    def alive(self) -> bool:
        """Whether the thread still runs."""
        return self._thread.is_alive()

    def close(self) -> None:
        """Ends the thread after the queued jobs."""
        self._jobs.put(None)

    def abandon(self) -> None:
        """Discards the result of the current job and interrupts it. A call into C code cannot be interrupted."""
        self.abandoned = True
        self._jobs.put(None)
        if self._thread.ident is not None and self._thread.is_alive():
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread.ident), ctypes.py_object(Abandoned))


# ------------------------------------------------------------------
# Errors, limits and outcome of a swap, and what it asks of a version.


class HotswapError(LastgoodError):
    """A swap could not begin. Nothing has changed.

    >>> async with lastgood.hotswap.Host(rules, {"turn": 1}, codec=codec) as host:
    ...     await host.close()
    ...     await host.swap(plugins / "rules.py")
    Traceback (most recent call last):
    lastgood.hotswap.core.HotswapError: this host is closed
    """


class SwapInProgress(HotswapError):
    """Another swap is not finished yet.

    >>> raise lastgood.hotswap.SwapInProgress("rules v2 is in probation")
    Traceback (most recent call last):
    lastgood.hotswap.core.SwapInProgress: rules v2 is in probation
    """


class BrokenRule(Exception):
    """The module's `invariant` or `health_check` does not accept the state.

    A module may raise this itself, to say what is wrong:

    >>> def invariant(state):
    ...     if state["gold"] > 100:
    ...         raise lastgood.hotswap.BrokenRule(f"{state['gold']} gold")
    >>> invariant({"gold": 101})
    Traceback (most recent call last):
    lastgood.hotswap.core.BrokenRule: 101 gold
    """


@dataclass(frozen=True)
class Limits:
    """Limits of a swap. All times are seconds; a step that takes longer counts as hanging.

    The first `probation_ticks` ticks of new code are monitored, and each may take up to `tick_s`. After `probation_s`,
    one successful tick is enough. `load_s`, `migrate_s`, `check_s` and `guard_s` limit the import, the migration, the
    health check and opening the guard.

    `budget_s` limits the mean tick duration, excluding the slowest tenth. It defaults to the old version's tick
    interval, or to twice its tick duration if ticks ran back to back, with a minimum of 5 ms. The budget is not checked
    if the probation has fewer than 10 ticks.

    >>> lastgood.hotswap.Limits(probation_ticks=100, tick_s=0.25, budget_s=0.033).probation_s
    30.0
    """

    probation_ticks: int = 20
    tick_s: float = 1.0
    load_s: float = 10.0
    migrate_s: float = 10.0
    check_s: float = 5.0
    guard_s: float = 2.0
    probation_s: float = 30.0
    budget_s: float | None = None

    def __post_init__(self) -> None:
        if self.probation_ticks < 1:
            raise ValueError(f"probation_ticks is {self.probation_ticks}, but must be at least 1")
        if self.budget_s is not None and self.probation_ticks < JUDGED_TICKS_MIN:
            raise ValueError(
                f"budget_s needs a probation of {JUDGED_TICKS_MIN} ticks, but probation_ticks is {self.probation_ticks}"
            )
        for name in ("tick_s", "load_s", "migrate_s", "check_s", "guard_s", "probation_s", "budget_s"):
            value = getattr(self, name)
            if value is not None and not 0 < value < 1e6:
                raise ValueError(f"{name} is {value}, but must be more than 0 and less than 1,000,000 seconds")


@dataclass(frozen=True)
class Outcome:
    """Result of a swap. If `live` is false, the old version is running with its state as of the switch.

    `phase` is where the swap failed, and `error` and `trace` describe the exception. `ticks` counts the new version's
    ticks. `interruption_s` is how long the switch blocked ticks. `guard_error` is any error from ending the guard; if
    it is set, check the state in the cluster. `threads` lists threads started by the new version, which Python cannot
    stop. `warnings` reports unexpected conditions, such as a changed module that was not reloaded.

    >>> outcome = await host.swap(plugins / "broken.py")
    >>> outcome.live, outcome.phase, outcome.reason, outcome.error
    (False, <Phase.LOADING: 'loading'>, <Reason.IMPORT: 'import'>, 'ZeroDivisionError: division by zero')
    """

    version: str
    previous: str
    live: bool
    phase: Phase
    reason: Reason | None
    error: str | None
    trace: str | None
    ticks: int
    interruption_s: float
    guard_error: str | None
    threads: tuple[str, ...]
    warnings: tuple[str, ...] = ()


class HostedGame(NamedTuple):
    """A version of the rules together with its state."""

    code: Code
    state: Any
    lineage: Lineage = Lineage()
    """The versions that have run this state."""
    warning: str | None = None
    """Is set if `migrate` may have repeated or missed a migration."""


class Running(NamedTuple):
    """The running version and its state, as `between_ticks` provides them to the program."""

    code: Code
    state: Any


DefaultCodec = Codec[Any] | type[PlainCodec] | None
"""The codec that a host uses for rules without a `CODEC`. If it is a class, each version gets its own instance."""


def codec_of(code: Code, default_codec: DefaultCodec) -> Codec[Any]:
    """Returns the module's own codec, or the one given to the host. Raises HotswapError."""
    codec: DefaultCodec = code.get("CODEC") or default_codec
    if codec is None:
        raise HotswapError(f"{code.name} {code.version} defines no CODEC, and the host was given none")
    return codec(code.version) if isinstance(codec, type) and issubclass(codec, PlainCodec) else codec


def new_state(code: Code) -> Any:
    """Creates an initial state with the `new_state` function of the rules. Raises HotswapError."""
    create_state = code.get("new_state")
    if create_state is None:
        raise HotswapError(f"{code.name} {code.version} defines no new_state, and the host was given no state")
    migrations = migrations_of(code)
    return prepare_initial_state(code, create_state()) if migrations is None else migrations.new(create_state())


def prepare_initial_state(code: Code, state: Any) -> Any:
    """Marks an initial state as new, or migrates it if it already has a migration count. Raises Incompatible."""
    migrations, count = migrations_of(code), count_of(state)
    check_count(count, migrations, code.version, had_count=False)
    if migrations is None:
        return state
    is_new = count is None if isinstance(state, dict) else not count  # in a class, 0 is the default
    return migrations.new(state) if is_new else migrations.apply(state)


def initial_game(code: Code, state: Any) -> HostedGame:
    """Pairs a version with a newly created state, and starts the lineage of that state."""
    lineage = first_lineage(describe_incoming(code))
    return HostedGame(code, state, replace(lineage, had_count=migrations_of(code) is not None))


def describe_incoming(code: Code) -> IncomingVersion:
    return IncomingVersion(code.version, code._identity, has_migrate=code.get("migrate") is not None)


def check_code(code: Code, default_codec: DefaultCodec) -> None:
    """Raises HotswapError if a host can't run the code."""
    codec = codec_of(code, default_codec)
    if migrations_of(code) is not None and not isinstance(codec, PlainCodec) and not saves_migration_count(codec):
        raise HotswapError(
            f"{code.name} {code.version} defines MIGRATIONS, but its state ({type(codec).__name__}) cannot hold the "
            f"field {FIELD}; {SUPPORTED_STATES}. Arenas and codecs other than StructCodec and JsonCodec need `migrate`"
        )
    for name in ("tick", "new_state", "migrate", "health_check", "invariant"):
        function = code.get(name)
        if function is None and name != "tick":
            continue
        if not callable(function):
            raise HotswapError(f"{code.name} {code.version} has no function {name}")
        if inspect.iscoroutinefunction(function):
            raise HotswapError(f"{name} of {code.name} {code.version} is a coroutine: it has to be a plain function")


def check_invariant(game: HostedGame) -> None:
    """Checks that a state may be saved. Raises BrokenRule."""
    migrations = migrations_of(game.code)
    if migrations is not None and (count := count_of(game.state)) != len(migrations):
        raise BrokenRule(
            f"the rules changed {FIELD} from {len(migrations)} to {count!r:.80}; "
            "call MIGRATIONS.new(state) after resetting a state"
        )
    check_own_invariant(game)


def check_own_invariant(game: HostedGame) -> None:
    """Checks a state with the module's `invariant`. Raises BrokenRule."""
    invariant = game.code.get("invariant")
    if invariant is None:
        return
    try:
        verdict = invariant(game.state)
    except Exception as error:
        raise BrokenRule(f"{type(error).__name__}: {error}") from error
    if is_false(verdict):
        raise BrokenRule("invariant returned False")


def format_error(error: BaseException) -> str:
    """Formats an error as one line. Keeping the exception itself would keep the failed code in memory."""
    if isinstance(error, BrokenRule):
        return str(error)
    return "".join(traceback.format_exception_only(error)).strip()


def format_traceback(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


# ------------------------------------------------------------------
# State machine of a swap: loading → migrating → checking → switching → probation → confirming → live, or rolled back.
#
# It has no threads and no clock: it takes an event and returns a step. Every failure ends in `ROLLED_BACK`. If the new
# version was already running, the returned step puts the old version and its state back.


class Phase(StrEnum):
    """Phase of a swap. The old version runs the ticks until `switching`, and the new one from `probation` on.

    >>> lastgood.hotswap.Phase.PROBATION.value
    'probation'
    """

    LOADING = "loading"
    MIGRATING = "migrating"
    CHECKING = "checking"
    SWITCHING = "switching"
    PROBATION = "probation"
    CONFIRMING = "confirming"
    LIVE = "live"
    ROLLED_BACK = "rolled_back"


class Reason(StrEnum):
    """Reason why a swap was rolled back.

    >>> lastgood.hotswap.Reason.HANG.value
    'hang'
    """

    IMPORT = "import"
    MIGRATION = "migration"
    HEALTH = "health"
    SWITCH = "switch"
    TICK = "tick"
    INVARIANT = "invariant"
    HANG = "hang"
    SLOW = "slow"
    UNUSED = "unused"
    CONFIRM = "confirm"
    CANCELLED = "cancelled"


class Step(StrEnum):
    """The next action for the host.

    It executes INSTALL and RESTORE immediately. After any other step, it reports `Done` or `Failed`.
    """

    LOAD = "load"
    MIGRATE = "migrate"
    CHECK = "check"
    SWITCH = "switch"
    CONFIRM = "confirm"
    INSTALL = "install"
    """The new version and its state take over, between two ticks."""
    RESTORE = "put back"
    """The old version and its state take over again."""


@dataclass(frozen=True)
class Done:
    """The current step has succeeded."""


@dataclass(frozen=True)
class Ticked:
    """The new version has made a tick, and its invariant holds."""


@dataclass(frozen=True)
class TimeIsUp:
    """The probation has reached its time limit with at least one successful tick."""


@dataclass(frozen=True)
class Failed:
    """The current step or tick has failed. Without a `reason`, the reason follows from the phase."""

    message: str
    trace: str | None = None
    reason: Reason | None = None


Event = Done | Ticked | TimeIsUp | Failed

TRANSITIONS: Final[dict[Phase, tuple[Phase, Step | None]]] = {
    Phase.LOADING: (Phase.MIGRATING, Step.MIGRATE),
    Phase.MIGRATING: (Phase.CHECKING, Step.CHECK),
    Phase.CHECKING: (Phase.SWITCHING, Step.SWITCH),
    Phase.SWITCHING: (Phase.PROBATION, Step.INSTALL),
    Phase.CONFIRMING: (Phase.LIVE, None),
}
"""The phase and the step that follow `Done` in each phase."""
FAILURE_REASONS: Final = {
    Phase.LOADING: Reason.IMPORT,
    Phase.MIGRATING: Reason.MIGRATION,
    Phase.CHECKING: Reason.HEALTH,
    Phase.SWITCHING: Reason.SWITCH,
    Phase.CONFIRMING: Reason.CONFIRM,
}


class SwapMachine:
    """Tracks the phase of one swap, whose first step is `Step.LOAD`. It ignores events that do not fit the phase."""

    def __init__(self, probation_ticks: int) -> None:
        self.phase = Phase.LOADING
        self.ticks = 0
        self.reason: Reason | None = None
        self.message: str | None = None
        self.trace: str | None = None
        self.ended_in = Phase.LOADING
        """Phase in which the swap failed, or LIVE."""
        self._probation_ticks = probation_ticks

    @property
    def ended(self) -> bool:
        return self.phase in (Phase.LIVE, Phase.ROLLED_BACK)

    def handle(self, event: Event) -> Step | None:
        """Takes an event, and returns the next step, if any."""
        if self.ended:
            return None
        if isinstance(event, Failed):
            return self._handle_failure(event)
        step = None
        if isinstance(event, Done) and self.phase in TRANSITIONS:
            self.phase, step = TRANSITIONS[self.phase]
        elif isinstance(event, Ticked | TimeIsUp) and self.phase is Phase.PROBATION:
            self.ticks += isinstance(event, Ticked)
            if self.ticks == self._probation_ticks or isinstance(event, TimeIsUp):
                self.phase, step = Phase.CONFIRMING, Step.CONFIRM
        self.ended_in = self.phase
        return step

    def _handle_failure(self, event: Failed) -> Step | None:
        reason = event.reason or FAILURE_REASONS.get(self.phase)
        a_tick = event.reason in (Reason.TICK, Reason.INVARIANT, Reason.SLOW)
        # During confirmation only its own outcome counts.
        stopped = event.reason in (Reason.CANCELLED, Reason.UNUSED)
        if (
            reason is None
            or (a_tick and self.phase is not Phase.PROBATION)
            or (stopped and self.phase is Phase.CONFIRMING)
        ):
            return None
        self.reason, self.message, self.trace = reason, event.message, event.trace
        self.ended_in, self.phase = self.phase, Phase.ROLLED_BACK
        return Step.RESTORE if self.ended_in in (Phase.PROBATION, Phase.CONFIRMING) else None
