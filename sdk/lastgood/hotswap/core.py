"""The public types of a swap: its errors, limits, phases and outcome."""

import traceback
from dataclasses import dataclass
from enum import StrEnum

from lastgood.errors import LastgoodError
from lastgood.hotswap.imports import clear_aliased_names
from lastgood.hotswap.tick_timings import JUDGED_TICKS_MIN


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


def format_error(error: BaseException) -> str:
    """Formats an error as one line. Keeping the exception itself would keep the failed code in memory."""
    if isinstance(error, BrokenRule):
        return str(error)
    clear_aliased_names(error)
    return "".join(traceback.format_exception_only(error)).strip()


def format_traceback(error: BaseException) -> str:
    clear_aliased_names(error)
    return "".join(traceback.format_exception(error))
