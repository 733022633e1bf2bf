"""Tests which backups the retention rules retain."""

import random
from datetime import UTC, datetime, timedelta

from lastgood_server.tools.backups.retention import DatedBackup, RetentionRules, retained_ids, with_bases

START = datetime(2026, 1, 1, tzinfo=UTC)


def hourly(count: int, full_every: int = 1) -> list[DatedBackup]:
    made: list[DatedBackup] = []
    for number in range(count):
        base = None if number % full_every == 0 else made[-1].id
        made.append(DatedBackup(f"b{number:04d}", START + timedelta(hours=number), base))
    return made


def test_empty_rules_retain_every_backup() -> None:
    assert len(retained_ids(hourly(50), RetentionRules())) == 50


def test_last_backups_and_newest_of_each_period_are_retained() -> None:
    backups = hourly(24 * 60)
    stay = sorted(retained_ids(backups, RetentionRules(last=3, daily=4, weekly=2, monthly=3)))
    at = {one.id: one.at for one in backups}
    days = [at[one] for one in stay]
    assert days[-3:] == [START + timedelta(hours=24 * 60 - back) for back in (3, 2, 1)]
    assert {day.date() for day in days} == {
        datetime(2026, 1, 31).date(), datetime(2026, 2, 22).date(), datetime(2026, 2, 26).date(),
        datetime(2026, 2, 27).date(), datetime(2026, 2, 28).date(), datetime(2026, 3, 1).date(),
    }  # fmt: skip


def test_newest_backup_is_always_retained() -> None:
    assert retained_ids(hourly(5), RetentionRules(monthly=1)) == {"b0004"}
    assert retained_ids([], RetentionRules(last=1)) == set()


def test_new_backup_does_not_displace_its_predecessor() -> None:
    """Who notices an error and makes a backup first still has the last good one."""
    backups = hourly(5)
    assert retained_ids(backups, RetentionRules(last=1), new_backup_id=backups[-1].id) == {"b0003", "b0004"}
    assert retained_ids(backups, RetentionRules(last=3), new_backup_id=backups[-1].id) == {"b0002", "b0003", "b0004"}


def test_backup_order_takes_precedence_over_timestamps() -> None:
    one, two, three = hourly(3)
    assert retained_ids([three, two, one], RetentionRules(last=1)) == {one.id}
    assert retained_ids([three, two, one], RetentionRules(daily=1)) == {one.id}
    assert retained_ids([three, two, one], RetentionRules(last=1), new_backup_id=two.id) == {one.id, two.id}


def test_bases_of_retained_backups_are_retained() -> None:
    chance = random.Random(1)
    for _ in range(200):
        backups = hourly(chance.randrange(1, 200), chance.randrange(1, 9))
        keep = RetentionRules(*(chance.randrange(0, 4) for _ in range(5)))
        stay = retained_ids(backups, keep)
        base_of = {one.id: one.base for one in backups}
        assert with_bases(stay, base_of) == stay
        assert backups[-1].id in stay
