"""Decides which backups to retain. The result depends only on the backups and the rules, not on the current time."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple


@dataclass(frozen=True)
class RetentionRules:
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
    def retains_everything(self) -> bool:
        return not (self.last or self.hourly or self.daily or self.weekly or self.monthly)


class DatedBackup(NamedTuple):
    """What retention needs to know of a backup: its ID, the time of its snapshot (UTC), and the ID of its base."""

    id: str
    at: datetime
    base: str | None


_PERIODS: Final[Mapping[str, Callable[[datetime], tuple[int, ...]]]] = {
    "hourly": lambda at: (at.year, at.month, at.day, at.hour),
    "daily": lambda at: (at.year, at.month, at.day),
    "weekly": lambda at: at.isocalendar()[:2],
    "monthly": lambda at: (at.year, at.month),
}


def retained_ids(backups: Sequence[DatedBackup], rules: RetentionRules, new_backup_id: str | None = None) -> set[str]:
    """Returns the IDs of the backups to retain, including their bases.

    `backups` are ordered from oldest to newest, even if their times do not ascend. The newest backup is always
    retained. So are `new_backup_id`, which has just been created, and the newest backup other than that one.
    """
    newest_first = backups[::-1]
    if rules.retains_everything:
        return {backup.id for backup in newest_first}
    selected_ids = {backup.id for backup in newest_first[: max(1, rules.last)]}
    if new_backup_id is not None:
        # A backup that is taken after the data was corrupted must not displace the last good backup.
        other_ids = [backup.id for backup in newest_first if backup.id != new_backup_id]
        selected_ids |= {new_backup_id, *other_ids[:1]}
    for rule_name, period_of in _PERIODS.items():
        covered_periods: set[tuple[int, ...]] = set()
        for backup in newest_first:
            if len(covered_periods) >= getattr(rules, rule_name):
                break
            if period_of(backup.at) not in covered_periods:
                covered_periods.add(period_of(backup.at))
                selected_ids.add(backup.id)
    return with_bases(selected_ids, {backup.id: backup.base for backup in backups})


def with_bases(ids: set[str], base_of: Mapping[str, str | None]) -> set[str]:
    """Returns the IDs of these backups and of all their direct and indirect bases."""
    reachable_ids: set[str] = set()
    for backup_id in ids:
        current_id: str | None = backup_id
        while current_id is not None and current_id not in reachable_ids:
            reachable_ids.add(current_id)
            current_id = base_of.get(current_id)
    return reachable_ids
