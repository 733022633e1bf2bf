"""Tells an operator how to correct a wrong TTL, in the same words in every client."""

import shlex
from collections.abc import Iterable, Iterator

from msgspec import UNSET, UnsetType

from lastgood.api.answers import Deadlines


def deadline_advice(rows: Iterable[Deadlines]) -> Iterator[tuple[str, str]]:
    """Yields each remark with the command that it introduces, which is empty if there is no remedy."""
    for row in rows:
        prefix = f"--prefix {shlex.quote(row.prefix)}"
        scope = f" under {row.prefix!r}" if row.prefix else ""
        if row.existing:
            subject = f"1 space{scope} has" if row.existing == 1 else f"{row.existing:,} spaces{scope} have"
            # This is only a preview, because the command also changes the permanent spaces under the prefix.
            yield (
                f"{subject} a deadline, which a rollback does not change. If it is wrong, preview another, as in",
                f"lastgood expire {prefix if row.prefix else '--all'} 1d --dry-run",
            )
        if row.expired:
            subject = f"1 space{scope} has" if row.expired == 1 else f"{row.expired:,} spaces{scope} have"
            yield (
                f"{subject} expired, which a rollback does not undo. If the TTL was too short, choose another, as in",
                f"lastgood space restore --expired {prefix} --since {row.since} --ttl 1d",
            )
        if row.overdue:
            subject = f"1 deleted space{scope} is" if row.overdue == 1 else f"{row.overdue:,} deleted spaces{scope} are"
            period = f"--since {row.first_deleted} --until {row.last_deleted}"
            # This is only a preview, because the command also selects the other deletions of the period.
            yield (
                f"{subject} past a deadline that was set later, and a rollback restores no such space. If the deadline "
                "was wrong, preview a restore, as in",
                f"lastgood space restore {prefix} {period} --ttl never --dry-run",
            )
        if row.purged:
            yield purge_remark(row), ""


def purge_remark(row: Deadlines) -> str:
    scope = f" under {row.prefix!r}" if row.prefix else ""
    return (
        f"Purged spaces{scope} may have expired up to {row.purged}, and can no longer be counted or restored, "
        "except from a backup"
    )


def deadline_warnings(rows: Iterable[Deadlines]) -> list[str]:
    return [f"{remark} `{command}`." if command else f"{remark}." for remark, command in deadline_advice(rows)]


def sum_deadlines(lists: Iterable[Iterable[Deadlines]]) -> list[Deadlines] | UnsetType:
    """Adds up the rows that several clusters or groups have reported for the same prefix."""
    totals: dict[str, Deadlines] = {}
    for rows in lists:
        for row in rows:
            total = totals.get(row.prefix, Deadlines(row.prefix, 0, 0))
            totals[row.prefix] = Deadlines(
                row.prefix,
                total.existing + row.existing,
                total.expired + row.expired,
                since=min(filter(None, (total.since, row.since)), default=None),
                overdue=total.overdue + row.overdue,
                first_deleted=min(filter(None, (total.first_deleted, row.first_deleted)), default=None),
                last_deleted=max(filter(None, (total.last_deleted, row.last_deleted)), default=None),
                purged=max(filter(None, (total.purged, row.purged)), default=None),
            )
    return [totals[prefix] for prefix in sorted(totals)] or UNSET
