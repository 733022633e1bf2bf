"""Converts a relative time such as "10m ago" to a wall time, although leaders have different clocks and operators set
them.

Replicated time passes evenly under any leader, so it shows how far the wall clock in the log has jumped. It stands
still while no node runs. Only reads use this, and it knows nothing from before the node's start.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

JUMP_MS: Final = 1_000  # moments are meant to the second
SET_MS: Final = 60_000  # a larger jump forward means that the machines were suspended
JUMPS_MAX: Final = 1_000
EVER: Final = 1 << 62


class Stretch(NamedTuple):
    """Wall times between two jumps of the clock. `stood`: the time that the jump before it skipped has really passed,
    while no node ran."""

    from_ms: int = 0
    until_ms: int = EVER
    stood: bool = False


class ClockJumps:
    """Changed by apply only."""

    def __init__(self) -> None:
        self._stretches = deque([Stretch()], JUMPS_MAX)
        self._ahead_ms: int | None = None  # of replicated time
        self.live = False  # entries are applied as they are made, not from the journal
        self._was_live = False  # when the newest entry was applied

    def see(self, now_ms: int, wall_ms: int) -> None:
        """Notes the times of a new entry of the log."""
        if jumped := self._jumped(now_ms, wall_ms):
            self._stretches.pop()
            self._stretches.extend(jumped)
        self._ahead_ms, self._was_live = wall_ms - now_ms, self.live

    def _jumped(self, now_ms: int, wall_ms: int) -> list[Stretch]:
        """Returns the stretch that has ended and the new one if the clock has jumped since the newest entry; else an
        empty list."""
        jump_ms = 0 if self._ahead_ms is None else wall_ms - now_ms - self._ahead_ms
        if -JUMP_MS <= jump_ms <= JUMP_MS:
            return []
        stood = jump_ms > (SET_MS if self._was_live else 0)
        return [self._stretches[-1]._replace(until_ms=wall_ms - jump_ms), Stretch(wall_ms, stood=stood)]

    def ago(self, ms: int, now_ms: int, wall_ms: int) -> int | None:
        """Returns the wall time that the clock showed `ms` ago. `wall_ms` and `now_ms`: present wall time and
        replicated time. None if the clock was set back since and has shown that time twice."""
        known = [*self._stretches]
        known[-1:] = self._jumped(now_ms, wall_ms) or known[-1:]
        at_ms, later = wall_ms - ms, list[Stretch]()
        while len(known) > 1 and at_ms < known[-1].from_ms:
            later.append(known.pop())
            if not later[-1].stood:
                at_ms += known[-1].until_ms - later[-1].from_ms
            elif at_ms > known[-1].until_ms:
                break
        return None if any(one.from_ms <= at_ms <= one.until_ms for one in later) else at_ms
