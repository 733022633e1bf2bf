"""The time budget of ticks follows from the duration and the interval of many ticks."""

import pytest

from lastgood.hotswap.tick_timings import BUDGET_S_MIN, JUDGED_TICKS_MIN, RECORDED_TICKS_MAX, TickTimings


def paced(took_s: list[float], every_s: float = 0.0) -> TickTimings:
    """A tick begins `every_s` after the one before, or when that has ended."""
    pace, now = TickTimings(), 0.0
    for took in took_s:
        pace.add(now, now + took)
        now += max(took, every_s)
    return pace


def test_budget_of_a_loop_with_pauses_is_its_interval() -> None:
    assert paced([0.01] * 20, 0.033).budget_s() == pytest.approx(0.033)


def test_budget_of_a_busy_loop_is_twice_the_tick_duration() -> None:
    assert paced([0.02] * 20).budget_s() == pytest.approx(0.04)
    assert paced([0.00001] * 20).budget_s() == BUDGET_S_MIN


def test_too_few_ticks_are_not_judged() -> None:
    few = paced([9.0] * (JUDGED_TICKS_MIN - 1))
    assert few.budget_s() is few.tick_s is None
    assert (
        few.duration_if_too_slow(0.01, JUDGED_TICKS_MIN - 1) is None
        and paced([9.0] * 20).duration_if_too_slow(None, 20) is None
    )


def test_one_slow_tick_is_not_a_slow_version() -> None:
    assert paced([0.001] * 9 + [2.0]).duration_if_too_slow(0.01, 10) is None
    assert paced([0.001] * 18 + [2.0, 3.0]).duration_if_too_slow(0.01, 20) is None


def test_frequent_slow_ticks_exceed_the_budget() -> None:
    assert paced([0.001, 0.001, 0.2] * 7).duration_if_too_slow(0.033, 21) is not None


def test_slowness_is_reported_as_soon_as_it_is_certain() -> None:
    slow = [paced([0.07] * ticks).duration_if_too_slow(0.033, 20) for ticks in range(21)]
    assert slow[:11] == [None] * 11 and slow[11:] == pytest.approx([0.07] * 10)
    late = paced([0.2] * 3 + [0.001] * 7)
    assert late.duration_if_too_slow(0.033, 20) is None, "the first ticks load what the others need"


def test_only_recent_ticks_count() -> None:
    assert paced([5.0] * 30 + [0.01] * RECORDED_TICKS_MAX).tick_s == pytest.approx(0.01)
