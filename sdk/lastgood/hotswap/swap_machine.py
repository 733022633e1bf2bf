"""The state machine of a swap. It uses no threads and no clock: it receives an event and returns the next step.

    loading → migrating → checking → switching → probation → confirming → live

A failure in any phase before `live` leads to `rolled_back`. Those two phases are final.

The new version runs exactly in the phases `probation`, `confirming` and `live`. The machine returns `Step.INSTALL` when
it enters `probation`, and `Step.RESTORE` if the swap fails after that.

During the *probation*, the first ticks of the new version are monitored, and any failure restores the old version.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from lastgood.hotswap.core import Phase, Reason


class Step(StrEnum):
    """The next action for the host.

    It executes INSTALL and RESTORE immediately. After any other step, it reports `StepSucceeded` or `StepFailed`.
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
class StepSucceeded:
    """The current step has succeeded."""


@dataclass(frozen=True)
class TickSucceeded:
    """The new version has made a tick, and its invariant holds."""


@dataclass(frozen=True)
class ProbationExpired:
    """The probation has reached its time limit with at least one successful tick."""


@dataclass(frozen=True)
class StepFailed:
    """The current step or tick has failed. Without a `reason`, the reason follows from the phase."""

    message: str
    trace: str | None = None
    reason: Reason | None = None


Event = StepSucceeded | TickSucceeded | ProbationExpired | StepFailed

TRANSITIONS: Final[dict[Phase, tuple[Phase, Step | None]]] = {
    Phase.LOADING: (Phase.MIGRATING, Step.MIGRATE),
    Phase.MIGRATING: (Phase.CHECKING, Step.CHECK),
    Phase.CHECKING: (Phase.SWITCHING, Step.SWITCH),
    Phase.SWITCHING: (Phase.PROBATION, Step.INSTALL),
    Phase.CONFIRMING: (Phase.LIVE, None),
}
"""The phase and the step that follow `StepSucceeded` in each phase."""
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
        if isinstance(event, StepFailed):
            return self._handle_failure(event)
        step = None
        if isinstance(event, StepSucceeded) and self.phase in TRANSITIONS:
            self.phase, step = TRANSITIONS[self.phase]
        elif isinstance(event, TickSucceeded | ProbationExpired) and self.phase is Phase.PROBATION:
            if isinstance(event, TickSucceeded):
                self.ticks += 1
            if self.ticks == self._probation_ticks or isinstance(event, ProbationExpired):
                self.phase = Phase.CONFIRMING
                step = Step.CONFIRM
        self.ended_in = self.phase
        return step

    def _handle_failure(self, event: StepFailed) -> Step | None:
        reason = event.reason or FAILURE_REASONS.get(self.phase)
        if reason is None:
            return None
        is_tick_failure = event.reason in (Reason.TICK, Reason.INVARIANT, Reason.SLOW)
        if is_tick_failure and self.phase is not Phase.PROBATION:
            return None
        is_stop_request = event.reason in (Reason.CANCELLED, Reason.UNUSED)
        if is_stop_request and self.phase is Phase.CONFIRMING:
            return None  # only the outcome of the confirmation may decide now
        self.reason = reason
        self.message = event.message
        self.trace = event.trace
        self.ended_in = self.phase
        self.phase = Phase.ROLLED_BACK
        return Step.RESTORE if self.ended_in in (Phase.PROBATION, Phase.CONFIRMING) else None
