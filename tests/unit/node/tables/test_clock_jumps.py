"""Relative times resolve to the correct wall time even if the leader's clock has jumped."""

import pytest

from lastgood_server.node.tables.clock_jumps import ClockJumps

NOON = 12 * 3_600_000


class Leaders:
    """Entries once a second, by replicated time (ms), which goes on whoever leads."""

    def __init__(self) -> None:
        self.clock, self.now_ms = ClockJumps(), 0
        self.clock.is_live = True

    def lead(self, seconds: int, *, ahead_ms: int) -> None:
        """For so long the clock is that far ahead of noon and what has passed since."""
        for _ in range(seconds):
            self.now_ms += 1_000
            self.clock.record_entry(self.now_ms, NOON + ahead_ms + self.now_ms)
        self.clock_ahead_ms = ahead_ms

    def ago(self, seconds: int, ahead_ms: int | None = None) -> int | None:
        """In seconds after noon. `ahead_ms`: of the present leader, where it has written nothing yet."""
        wall_ms = NOON + self.now_ms + (self.clock_ahead_ms if ahead_ms is None else ahead_ms)
        found = self.clock.wall_time_ago(seconds * 1_000, self.now_ms, wall_ms)
        return None if found is None else (found - NOON) // 1_000


@pytest.mark.parametrize("written", [True, False])
def test_forward_clock_jump_does_not_count_as_elapsed_time(written: bool) -> None:
    """It is not as if more time had passed."""
    log = Leaders()
    log.lead(100, ahead_ms=0)
    log.lead(10 if written else 0, ahead_ms=8_000)
    now = 110 if written else 100
    assert [log.ago(ago, 8_000) for ago in (0, 20, 50)] == [now + 8, now - 20, now - 50]


def test_ambiguous_time_after_a_backward_jump_is_refused() -> None:
    """What was shown twice means the later time, so a length of time that leads to the earlier one is refused."""
    log = Leaders()
    log.lead(100, ahead_ms=8_000)
    log.lead(10, ahead_ms=0)
    assert [log.ago(ago) for ago in (0, 9, 15, 50)] == [110, 101, None, 68]


def test_downtime_counts_as_elapsed_time() -> None:
    log = Leaders()
    log.lead(100, ahead_ms=0)
    log.clock._was_live = False  # all this was read from the journal
    log.lead(10, ahead_ms=30_000)
    assert [log.ago(ago) for ago in (5, 20, 39, 45)] == [135, 120, 101, 95]
    log.lead(10, ahead_ms=3_630_000)  # a laptop was closed for an hour
    assert [log.ago(ago) for ago in (5, 600, 3_620)] == [3_745, 3_150, 130]
