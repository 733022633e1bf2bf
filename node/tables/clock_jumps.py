"""Converts a relative time such as "10m ago" to a wall time, allowing for jumps of the leader's clock.

The wall time in the log jumps when an operator sets the clock, or when a node with a different clock becomes the
leader. Replicated time advances steadily under any leader, so a change in the offset between the two reveals a jump.
However, replicated time stops while no node is running.

Only reads use this information, and it is not preserved across restarts.
"""

from collections import deque
from typing import Final, NamedTuple

JUMP_THRESHOLD_MS: Final = 1_000  # smaller jumps are ignored, because moments have a precision of one second
CLOCK_CORRECTION_MS_MAX: Final = 60_000  # a larger forward jump means that the machines were suspended
JUMPS_MAX: Final = 1_000
FAR_FUTURE_MS: Final = 1 << 62


class ClockPeriod(NamedTuple):
    """The range of wall times between two jumps of the clock.

    `follows_downtime` means that the time skipped by the preceding jump really elapsed, while no node was running.
    """

    from_ms: int = 0
    until_ms: int = FAR_FUTURE_MS
    follows_downtime: bool = False


class ClockJumps:
    """Tracks the jumps of the wall time in the log. Only apply modifies it."""

    def __init__(self) -> None:
        self._periods = deque([ClockPeriod()], maxlen=JUMPS_MAX)
        self._wall_offset_ms: int | None = None  # wall time minus replicated time, at the newest entry
        self.is_live = False  # whether entries are applied as they are committed, rather than replayed from the journal
        self._was_live = False  # the value of `is_live` when the newest entry was applied

    def record_entry(self, now_ms: int, wall_ms: int) -> None:
        """Records the replicated time and the wall time of a new log entry."""
        if periods := self._periods_around_jump(now_ms, wall_ms):
            self._periods.pop()
            self._periods.extend(periods)
        self._wall_offset_ms = wall_ms - now_ms
        self._was_live = self.is_live

    def _periods_around_jump(self, now_ms: int, wall_ms: int) -> list[ClockPeriod]:
        """Returns the periods before and after a jump since the newest entry, or an empty list if there was no jump."""
        jump_ms = 0 if self._wall_offset_ms is None else wall_ms - now_ms - self._wall_offset_ms
        if -JUMP_THRESHOLD_MS <= jump_ms <= JUMP_THRESHOLD_MS:
            return []
        # During a replay of the journal, every forward jump counts as downtime.
        follows_downtime = jump_ms > (CLOCK_CORRECTION_MS_MAX if self._was_live else 0)
        return [
            self._periods[-1]._replace(until_ms=wall_ms - jump_ms),
            ClockPeriod(wall_ms, follows_downtime=follows_downtime),
        ]

    def wall_time_ago(self, ms: int, now_ms: int, wall_ms: int) -> int | None:
        """Returns the wall time that the clock showed `ms` ago, given the current replicated time and wall time.

        Returns None if that time is ambiguous, because the clock has since been set back and has shown it again.
        """
        periods = [*self._periods]
        periods[-1:] = self._periods_around_jump(now_ms, wall_ms) or periods[-1:]
        at_ms = wall_ms - ms
        later_periods = list[ClockPeriod]()
        # Walk back through the periods, and cancel out each jump during which no time elapsed.
        while len(periods) > 1 and at_ms < periods[-1].from_ms:
            later_periods.append(periods.pop())
            if not later_periods[-1].follows_downtime:
                at_ms += periods[-1].until_ms - later_periods[-1].from_ms
            elif at_ms > periods[-1].until_ms:  # The time falls within the downtime.
                break
        is_ambiguous = any(period.from_ms <= at_ms <= period.until_ms for period in later_periods)
        return None if is_ambiguous else at_ms
