"""Counts the archived changes of the last day by author and interval, so that listing the authors reads no runs.

Older counts are merged into one total for each interval and retained for a week, so their size does not depend on the
number of authors. The counts are only an overview. No rollback and no read of a state depends on them.

A *run* holds consecutive changes of one space (run.py). `metadata` is a table with one row of numbers for each
change (node/archive/records.py).
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

import numpy as np

from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import I64
from lastgood_server.node.archive.records import AT_MS, AUTHOR, LVC, UID
from lastgood_server.node.archive.run import NewestVersion, Run
from lastgood_server.node.archive.step import (
    ACTIVITY_INTERVAL_MS,
    ACTIVITY_ROWS_MAX,
    INTERVALS_PER_DAY,
    INTERVALS_PER_WEEK,
    Activity,
)

TABLE: Final = """
CREATE TABLE IF NOT EXISTS activity(interval INTEGER NOT NULL, author INTEGER NOT NULL, changes INTEGER NOT NULL,
    first_ms INTEGER NOT NULL, last_ms INTEGER NOT NULL, PRIMARY KEY(interval, author)) WITHOUT ROWID
"""
TOTALS_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS activity_total(interval INTEGER PRIMARY KEY, changes INTEGER NOT NULL)"
)


def count_runs(file: Database, runs: Iterable[Run]) -> None:
    """Counts runs that are new to the file, and merges the counts that precede them by more than a day."""
    rows = [
        (summary.last_ms // ACTIVITY_INTERVAL_MS, author, summary.changes, summary.first_ms, summary.last_ms)
        for run in runs
        for author, summary in run.authors.items()
    ]
    if not rows:
        return
    file.execute_with_rows(
        "INSERT INTO activity VALUES {} ON CONFLICT(interval, author) DO UPDATE SET (changes, first_ms, last_ms) = "
        "(changes + excluded.changes, min(first_ms, excluded.first_ms), max(last_ms, excluded.last_ms))",
        rows,
    )
    newest_interval = max(interval for interval, *_ in rows)
    day_start = newest_interval - INTERVALS_PER_DAY
    file.execute(
        "INSERT INTO activity_total SELECT interval, changes FROM activity WHERE interval < ? "
        "ON CONFLICT(interval) DO UPDATE SET changes = changes + excluded.changes",
        (day_start,),
    )
    file.execute("DELETE FROM activity WHERE interval < ?", (day_start,))
    file.execute("DELETE FROM activity_total WHERE interval < ?", (newest_interval - INTERVALS_PER_WEEK,))


def archived_counts(file: Database, since_ms: int) -> list[Activity]:
    """Returns the counts of the intervals that begin after `since_ms`, newest first."""
    query = "SELECT author, changes, first_ms, last_ms FROM activity WHERE interval > ? ORDER BY interval DESC LIMIT ?"
    return [*map(Activity._make, file.execute(query, (since_ms // ACTIVITY_INTERVAL_MS, ACTIVITY_ROWS_MAX)))]


def archived_totals(file: Database) -> Counter[int]:
    """Returns the number of changes in each retained interval."""
    totals = Counter(dict(file.execute("SELECT interval, changes FROM activity_total")))
    totals.update(dict(file.execute("SELECT interval, sum(changes) FROM activity GROUP BY interval")))
    return totals


def unarchived_counts(metadata: I64, newest: Mapping[int, NewestVersion]) -> list[Activity]:
    """Counts the changes from the undo log that follow the `newest` archived version of their space."""
    uids, positions = np.unique(metadata[:, UID], return_inverse=True)
    archived_lvcs = np.array([newest[uid].lvc if uid in newest else 0 for uid in uids.tolist()], np.int64)
    is_unarchived = metadata[:, LVC] > archived_lvcs[positions]
    changes = metadata[:, [AUTHOR, AT_MS]][is_unarchived]
    by_author_and_time = np.lexsort((changes[:, 1], changes[:, 0]))
    authors, times_ms = changes[by_author_and_time].T
    distinct_authors, starts, counts = np.unique(authors, return_index=True, return_counts=True)
    rows = np.column_stack((distinct_authors, counts, times_ms[starts], times_ms[starts + counts - 1]))
    return [*map(Activity._make, rows.tolist())]
