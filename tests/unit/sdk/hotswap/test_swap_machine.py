"""The decisions of a swap, without threads, clocks or modules."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood.hotswap.core import Phase, Reason
from lastgood.hotswap.swap_machine import (
    TRANSITIONS,
    Event,
    Step,
    StepFailed,
    StepSucceeded,
    SwapMachine,
    TickSucceeded,
)

BOOM = StepFailed("boom", "trace")
HUNG = StepFailed("slow", reason=Reason.HANG)


def at(phase: Phase, ticks: int = 3) -> SwapMachine:
    """A machine that got to the phase without trouble."""
    machine = SwapMachine(ticks)
    while machine.phase is not phase:
        machine.handle(TickSucceeded() if machine.phase is Phase.PROBATION else StepSucceeded())
    return machine


def test_successful_swap_passes_through_all_phases() -> None:
    machine = SwapMachine(2)
    assert [machine.handle(StepSucceeded()) for _ in range(4)] == [Step.MIGRATE, Step.CHECK, Step.SWITCH, Step.INSTALL]
    assert machine.phase is Phase.PROBATION and machine.handle(StepSucceeded()) is None
    assert [machine.handle(TickSucceeded()) for _ in range(3)] == [None, Step.CONFIRM, None] and machine.ticks == 2
    assert machine.handle(StepSucceeded()) is None and machine.phase is Phase.LIVE and machine.reason is None


@pytest.mark.parametrize(
    ("phase", "reason", "step"),
    [
        (Phase.LOADING, Reason.IMPORT, None),
        (Phase.MIGRATING, Reason.MIGRATION, None),
        (Phase.CHECKING, Reason.HEALTH, None),
        (Phase.SWITCHING, Reason.SWITCH, None),
        (Phase.CONFIRMING, Reason.CONFIRM, Step.RESTORE),
    ],
)
def test_failed_step_rolls_back_with_the_reason_of_its_phase(phase: Phase, reason: Reason, step: Step | None) -> None:
    machine = at(phase)
    assert machine.handle(BOOM) is step
    assert (machine.phase, machine.ended_in, machine.reason, machine.message) == (
        Phase.ROLLED_BACK,
        phase,
        reason,
        "boom",
    )


@pytest.mark.parametrize("phase", [*TRANSITIONS, Phase.PROBATION])
def test_hang_rolls_back_in_every_phase(phase: Phase) -> None:
    machine = at(phase)
    new = phase in (Phase.PROBATION, Phase.CONFIRMING)
    assert machine.handle(HUNG) is (Step.RESTORE if new else None)
    assert machine.reason is Reason.HANG and machine.phase is Phase.ROLLED_BACK


@pytest.mark.parametrize("reason", [Reason.TICK, Reason.INVARIANT])
def test_failed_tick_restores_the_old_version(reason: Reason) -> None:
    machine = at(Phase.PROBATION)
    machine.handle(TickSucceeded())
    assert machine.handle(StepFailed("boom", "trace", reason)) is Step.RESTORE
    assert (machine.reason, machine.ticks, machine.trace) == (reason, 1, "trace")


def test_cancellation_is_ignored_only_during_confirmation() -> None:
    stop = StepFailed("closed", reason=Reason.CANCELLED)
    assert at(Phase.CHECKING).handle(stop) is None
    assert at(Phase.PROBATION).handle(stop) is Step.RESTORE
    confirming = at(Phase.CONFIRMING)
    assert confirming.handle(stop) is None and confirming.phase is Phase.CONFIRMING


EVENTS = st.sampled_from(
    [
        StepSucceeded(),
        TickSucceeded(),
        BOOM,
        HUNG,
        StepFailed("t", reason=Reason.TICK),
        StepFailed("late", reason=Reason.UNUSED),
    ]
)


@settings(derandomize=True, max_examples=300)
@given(st.lists(EVENTS, max_size=30), st.integers(1, 4))
def test_new_version_runs_only_between_install_and_restore(events: list[Event], ticks: int) -> None:
    """New code is in charge exactly between Install and PutBack; nothing happens after the end."""
    machine = SwapMachine(ticks)
    new = False
    for event in events:
        ended = machine.ended
        step = machine.handle(event)
        assert step is None or not ended
        if step in (Step.INSTALL, Step.RESTORE):
            assert new == (step is Step.RESTORE)
            new = not new
        assert new == (machine.phase in (Phase.PROBATION, Phase.CONFIRMING, Phase.LIVE))
        assert (machine.reason is not None) == (machine.phase is Phase.ROLLED_BACK)
    if machine.phase is Phase.LIVE:
        assert machine.ticks == ticks
