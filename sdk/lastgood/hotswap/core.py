"""A swap of code: its limits, its state machine, and its outcome."""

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
from lastgood.hotswap.migrations import SUPPORTED_STATES, check_count, migrations_of, saves_field
from lastgood.hotswap.takeover import Newcomer, first_lineage
from lastgood.memento import Codec
from lastgood.memento.anything import unpack_anything
from lastgood.memento.frame import NAME_BYTES_MAX, Memento
from lastgood.memento.plain import pack_plain
from lastgood.states.migration_count import FIELD, count_of
from lastgood.verdicts import is_false

# ------------------------------------------------------------------
# Duration of ticks, judged over many of them: a single slow one may be due to the garbage collector or the machine.

MANY: Final = 10
TICKS_KEPT: Final = 64
BUSY: Final = 0.8
"""Share of a loop's time above which its ticks count as coming without a pause."""
FLOOR_S: Final = 0.005
"""Time that a thread may have to wait for the interpreter."""


class Pace:
    """Durations of the last ticks of one version."""

    def __init__(self) -> None:
        self.ticks = 0
        self._kept = deque[tuple[float, float]](maxlen=TICKS_KEPT)

    def add(self, begun: float, ended: float) -> None:
        self.ticks += 1
        self._kept.append((begun, ended))

    @property
    def tick_s(self) -> float | None:
        """Usual duration of a tick, None if there were fewer than 10."""
        took = [ended - begun for begun, ended in self._kept]
        return _usual(took, len(took)) if len(took) >= MANY else None

    @property
    def longest_s(self) -> float:
        return max((ended - begun for begun, ended in self._kept), default=0.0)

    def budget_s(self) -> float | None:
        """Returns how long ticks may take without slowing down the loop that makes them. None if there were too few
        ticks."""
        took = self.tick_s
        if took is None:
            return None
        begun = [begun for begun, _ in self._kept]
        every = _usual([later - earlier for earlier, later in pairwise(begun)], len(begun) - 1)
        return max(every if took < BUSY * every else 2 * took, FLOOR_S)

    def too_slow(self, budget_s: float | None, ticks: int) -> float | None:
        """Returns the usual duration of a tick if it is too long: even if the rest of `ticks` took no time, the
        budget would be exceeded. Else None."""
        if budget_s is None or ticks < MANY:
            return None
        took = [ended - begun for begun, ended in self._kept]
        if _usual(took, max(len(took), min(ticks, TICKS_KEPT))) <= budget_s:
            return None
        return _usual(took, len(took))


def _usual(values: Iterable[float], count: int) -> float:
    """Returns the mean of `count` values without the slowest tenth. Missing values count as 0."""
    slow = max(1, count // 10)
    ordered = sorted(values)
    return sum(ordered[: max(0, len(ordered) - slow)]) / (count - slow) if count > slow else 0.0


# ------------------------------------------------------------------
# Codec for states of plain values, for modules that define no codec.

SAVED_BY: Final = "state of "


class PlainCodec:
    """Saves dicts, lists, texts and numbers. The schema's name includes the version of the code that saved."""

    def __init__(self, version: str) -> None:
        self._name = f"{SAVED_BY}{version}".encode()[:NAME_BYTES_MAX].decode(errors="ignore")

    def pack(self, state: Any) -> Memento:
        """Raises Unsavable with the path of a value that would not come back as it was."""
        return pack_plain(state, self._name, exact=True)

    def unpack(self, memento: Memento) -> Any:
        """Decodes a state saved by any version, or by another program. Raises Incompatible, DamagedMemento."""
        return unpack_anything(memento)

    @staticmethod
    def saved_by(memento: Memento) -> str | None:
        """Returns the version of the code that saved the memento, None if it was not saved by a host."""
        return memento.schema.removeprefix(SAVED_BY) if memento.schema.startswith(SAVED_BY) else None


# ------------------------------------------------------------------
# A thread for code that is not trusted yet: a caller can stop waiting for it.

Answer = Callable[[bool, Any], None]
"""Called in the thread of the job with (True, result) or (False, exception)."""


Answered = tuple[bool, Any] | None
"""(True, result), (False, exception), or None if there was no answer in time."""


class LaneAnswer(Protocol):
    """Receives the outcome of work that runs elsewhere, and lets a caller wait for it."""

    def __call__(self, ok: bool, result: Any, /) -> None: ...
    async def wait(self, limit_s: float | None) -> Answered: ...


class Abandoned(BaseException):
    """Raised inside a hanging job, to end it if it runs Python code."""


class Lane:
    """Runs jobs in a thread, one after the other. After `abandon` it starts no more jobs and reports no more
    outcomes."""

    def __init__(self, name: str) -> None:
        # The class is looked up now, because gevent may patch it after this module is imported.
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Any], Answer] | None] = queue.SimpleQueue()
        self.abandoned = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def start(self, job: Callable[[], Any], answer: Answer) -> None:
        """Queues a job, which runs with the caller's context variables."""
        context = contextvars.copy_context()
        self._jobs.put((lambda: context.run(job), answer))

    def _run(self) -> None:
        try:
            while (item := self._jobs.get()) is not None:
                job, answer = item
                try:
                    outcome = True, job()
                except BaseException as error:  # SystemExit too: it ends the job, not the program
                    outcome = False, error
                if self.abandoned:
                    return
                answer(*outcome)
                del item, job, answer, outcome  # frees them before the next job comes
        except Abandoned:
            pass

    @property
    def alive(self) -> bool:
        """Whether the thread still runs."""
        return self._thread.is_alive()

    def close(self) -> None:
        """Ends the thread after the present job."""
        self._jobs.put(None)

    def abandon(self) -> None:
        """Ignores the present job from now on, and ends it if it runs Python code. A call of C can't be ended."""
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
        if self.budget_s is not None and self.probation_ticks < MANY:
            raise ValueError(
                f"budget_s needs a probation of {MANY} ticks, but probation_ticks is {self.probation_ticks}"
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


class InCharge(NamedTuple):
    """The running version, its state, and the versions that have had that before. `warning`: set if `migrate`
    may have repeated or missed a migration."""

    code: Code
    state: Any
    lineage: Lineage = Lineage()
    warning: str | None = None


class Running(NamedTuple):
    """The running version and its state, as a program gets them."""

    code: Code
    state: Any


GivenCodec = Codec[Any] | type[PlainCodec] | None
"""Codec of a host for modules without a CODEC. If it is a class, each version gets its own."""


def codec_of(code: Code, given: GivenCodec) -> Codec[Any]:
    """Returns the module's own codec, or the one given to the host. Raises HotswapError."""
    codec: GivenCodec = code.get("CODEC") or given
    if codec is None:
        raise HotswapError(f"{code.name} {code.version} defines no CODEC, and the host was given none")
    return codec(code.version) if isinstance(codec, type) and issubclass(codec, PlainCodec) else codec


def new_state(code: Code) -> Any:
    """Returns the first state of a version. Raises HotswapError."""
    make = code.get("new_state")
    if make is None:
        raise HotswapError(f"{code.name} {code.version} defines no new_state, and the host was given no state")
    migrations = migrations_of(code)
    return given_state(code, make()) if migrations is None else migrations.new(make())


def given_state(code: Code, state: Any) -> Any:
    """Prepares the state that was passed to a host. It is new unless it has a number. Raises Incompatible."""
    migrations, count = migrations_of(code), count_of(state)
    check_count(count, migrations, code.version, had_count=False)
    if migrations is None:
        return state
    is_new = count is None if isinstance(state, dict) else not count  # in a class, 0 is the default
    return migrations.new(state) if is_new else migrations.apply(state)


def first_charge(code: Code, state: Any) -> InCharge:
    """Returns a version with a state that was made for it."""
    lineage = first_lineage(newcomer_of(code))
    return InCharge(code, state, replace(lineage, had_count=migrations_of(code) is not None))


def newcomer_of(code: Code) -> Newcomer:
    return Newcomer(code.version, code._migration, has_migrate=code.get("migrate") is not None)


def check_code(code: Code, codec: GivenCodec) -> None:
    """Raises HotswapError if a host can't run the code."""
    used = codec_of(code, codec)
    if migrations_of(code) is not None and not isinstance(used, PlainCodec) and not saves_field(used):
        raise HotswapError(
            f"{code.name} {code.version} defines MIGRATIONS, but its state ({type(used).__name__}) cannot hold the "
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


def check_invariant(charge: InCharge) -> None:
    """Checks that a state may be saved. Raises BrokenRule."""
    migrations = migrations_of(charge.code)
    if migrations is not None and (count := count_of(charge.state)) != len(migrations):
        raise BrokenRule(
            f"the rules changed {FIELD} from {len(migrations)} to {count!r:.80}; "
            "call MIGRATIONS.new(state) after resetting a state"
        )
    check_own_invariant(charge)


def check_own_invariant(charge: InCharge) -> None:
    """Checks a state with the module's `invariant`. Raises BrokenRule."""
    rule = charge.code.get("invariant")
    if rule is None:
        return
    try:
        held = rule(charge.state)
    except Exception as error:
        raise BrokenRule(f"{type(error).__name__}: {error}") from error
    if is_false(held):
        raise BrokenRule("invariant returned False")


def words_of(error: BaseException) -> str:
    """Formats an error as one line. Keeping the exception itself would keep the failed code in memory."""
    if isinstance(error, BrokenRule):
        return str(error)
    return "".join(traceback.format_exception_only(error)).strip()


def trace_of(error: BaseException) -> str:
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
    """Step that the host is to do. It reports Done or Failed, except for the last two, which it does at once."""

    LOAD = "load"
    MIGRATE = "migrate"
    CHECK = "check"
    SWITCH = "switch"
    CONFIRM = "confirm"
    INSTALL = "install"
    """The new version and its state take over, between two ticks."""
    PUT_BACK = "put back"
    """The old version and its state take over again."""


@dataclass(frozen=True)
class Done:
    """The last step is done."""


@dataclass(frozen=True)
class Ticked:
    """The new version has made a tick, and its invariant holds."""


@dataclass(frozen=True)
class TimeIsUp:
    """The probation has lasted long enough, and the new version was used in it."""


@dataclass(frozen=True)
class Failed:
    """The last step raised an exception. `reason` is given if something else went wrong."""

    words: str
    trace: str | None = None
    reason: Reason | None = None


Event = Done | Ticked | TimeIsUp | Failed

AFTER: Final[dict[Phase, tuple[Phase, Step | None]]] = {
    Phase.LOADING: (Phase.MIGRATING, Step.MIGRATE),
    Phase.MIGRATING: (Phase.CHECKING, Step.CHECK),
    Phase.CHECKING: (Phase.SWITCHING, Step.SWITCH),
    Phase.SWITCHING: (Phase.PROBATION, Step.INSTALL),
    Phase.CONFIRMING: (Phase.LIVE, None),
}
WHY: Final = {
    Phase.LOADING: Reason.IMPORT,
    Phase.MIGRATING: Reason.MIGRATION,
    Phase.CHECKING: Reason.HEALTH,
    Phase.SWITCHING: Reason.SWITCH,
    Phase.CONFIRMING: Reason.CONFIRM,
}


class Machine:
    """State machine of one swap, which begins with `Step.LOAD`. Ignores events that have no meaning in the present
    phase."""

    def __init__(self, probation_ticks: int) -> None:
        self.phase = Phase.LOADING
        self.ticks = 0
        self.reason: Reason | None = None
        self.words: str | None = None
        self.trace: str | None = None
        self.ended_in = Phase.LOADING
        """Phase in which the swap failed, or LIVE."""
        self._probation_ticks = probation_ticks

    @property
    def ended(self) -> bool:
        return self.phase in (Phase.LIVE, Phase.ROLLED_BACK)

    def on(self, event: Event) -> Step | None:
        """Takes an event, and returns the next step, if any."""
        if self.ended:
            return None
        if isinstance(event, Failed):
            return self._failed(event)
        step = None
        if isinstance(event, Done) and self.phase in AFTER:
            self.phase, step = AFTER[self.phase]
        elif isinstance(event, Ticked | TimeIsUp) and self.phase is Phase.PROBATION:
            self.ticks += isinstance(event, Ticked)
            if self.ticks == self._probation_ticks or isinstance(event, TimeIsUp):
                self.phase, step = Phase.CONFIRMING, Step.CONFIRM
        self.ended_in = self.phase
        return step

    def _failed(self, event: Failed) -> Step | None:
        reason = event.reason or WHY.get(self.phase)
        a_tick = event.reason in (Reason.TICK, Reason.INVARIANT, Reason.SLOW)
        # During confirmation only its own outcome counts.
        stopped = event.reason in (Reason.CANCELLED, Reason.UNUSED)
        if (
            reason is None
            or (a_tick and self.phase is not Phase.PROBATION)
            or (stopped and self.phase is Phase.CONFIRMING)
        ):
            return None
        self.reason, self.words, self.trace = reason, event.words, event.trace
        self.ended_in, self.phase = self.phase, Phase.ROLLED_BACK
        return Step.PUT_BACK if self.ended_in in (Phase.PROBATION, Phase.CONFIRMING) else None
