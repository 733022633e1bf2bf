"""Decides which backups to retain. The result depends only on the backups and the rules, not on the current time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple


@dataclass(frozen=True)
class Keep:
    """The retention rules. If all fields are 0, every backup is retained.

    `last` retains the N newest backups. Each other field retains the newest backup in each of the last N hours, days,
    weeks or months that have a backup.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    @property
    def everything(self) -> bool:
        return not (self.last or self.hourly or self.daily or self.weekly or self.monthly)


class DatedBackup(NamedTuple):
    """The properties of a backup that retention needs: its ID, the time of its snapshot (UTC), and the ID of
    its base.
    """

    id: str
    at: datetime
    base: str | None


_PERIODS: Final[Mapping[str, Callable[[datetime], tuple[int, ...]]]] = {
    "hourly": lambda at: (at.year, at.month, at.day, at.hour),
    "daily": lambda at: (at.year, at.month, at.day),
    "weekly": lambda at: at.isocalendar()[:2],
    "monthly": lambda at: (at.year, at.month),
}


def retained_ids(backups: Sequence[DatedBackup], keep: Keep, made: str | None = None) -> set[str]:
    """Returns the ids of the backups to keep, with all that they build on.

    `backups` are in order from oldest to newest, though their times may not ascend. The newest one is always kept, and
    also the one just `made`, with the one before it.
    """
    newest_first = backups[::-1]
    if keep.everything:
        return {one.id for one in newest_first}
    wanted = {one.id for one in newest_first[: max(1, keep.last)]}
    if made is not None:  # with the one before: a backup made after an error must not push out the last good one
        wanted |= {made, *[one.id for one in newest_first if one.id != made][:1]}
    for name, period in _PERIODS.items():
        seen: set[tuple[int, ...]] = set()
        for one in newest_first:
            if len(seen) >= getattr(keep, name):
                break
            if period(one.at) not in seen:
                seen.add(period(one.at))
                wanted.add(one.id)
    return with_bases(wanted, {one.id: one.base for one in backups})


def with_bases(ids: set[str], base_of: Mapping[str, str | None]) -> set[str]:
    """Returns the ids with all backups that they build on."""
    found: set[str] = set()
    for one in ids:
        step: str | None = one
        while step is not None and step not in found:
            found.add(step)
            step = base_of.get(step)
    return found
