"""The list of ranges that this node's archive lacks and should fetch from its peers (format.md, "archive").

The list records the progress of fetching: it shrinks in the same transaction that stores the fetched runs. Reads do not
depend on it to notice missing history; see `ChangesDatabase.missing_ranges`.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.retention_tiers import MINUTE_MS
from lastgood_server.node.archive.run import is_same_state

SAMPLE_INTERVAL_MS_MAX: Final = 2_000  # if two consecutive samples are further apart, some second has no sample
# For each resolution (every change, second and minute), the longest gap that does not count as an interruption.
GAP_TOLERANCES_MS: Final = (-1, SAMPLE_INTERVAL_MS_MAX, MINUTE_MS + SAMPLE_INTERVAL_MS_MAX)
# Release 0.6.0 ignores these tables. The table `listed` holds a copy of the checksum in the table `recorded`, so a
# mismatch shows that 0.6.0 has written to the file.
TABLES: Final = (
    """CREATE TABLE IF NOT EXISTS gap(kind INTEGER NOT NULL, uid INTEGER NOT NULL, low INTEGER NOT NULL,
    high INTEGER NOT NULL, since_ms INTEGER NOT NULL, until_ms INTEGER NOT NULL, PRIMARY KEY(kind, uid, low))
    WITHOUT ROWID""",
    "CREATE TABLE IF NOT EXISTS listed(id INTEGER PRIMARY KEY, crc INTEGER)",
)


class GapKind(IntEnum):
    CHANGES = 0  # changes that remain to be fetched
    SAMPLES = 1  # samples that remain to be fetched
    LOST = 2  # changes that no member could supply


class Gap(NamedTuple):
    """The missing changes of a space after the version `low`, up to `high`, made between `since_ms` and `until_ms`."""

    uid: int
    low: int
    high: int
    since_ms: int = 0
    until_ms: int = 0


class GapSummary(NamedTuple):
    """An overview of the listed gaps."""

    open: int = 0  # gaps that remain to be fetched
    lost: int = 0
    # For each resolution (every change, second and minute), the end of the newest gap that interrupts it.
    until_ms: Sequence[int] = (0,) * len(GAP_TOLERANCES_MS)


class GapList:
    """Maintains the table `gap` in the changes file. Runs on the archive's thread; others may read the attributes.

    `progress_crc` is the checksum of the file's `ArchiveProgress`, or None if the file has none yet.
    """

    def __init__(self, file: Database, progress_crc: int | None) -> None:
        self._file = file
        self._progress_crc = progress_crc
        self._is_summary_current = False
        for table in TABLES:
            file.execute(table)
        # False if an older release may have left gaps without a row.
        self.is_complete = file.is_new or file.execute("SELECT crc FROM listed").fetchone() == (progress_crc,)
        self.additions = 0  # how often gaps were added since the file was opened
        self.summary = GapSummary()
        self.refresh_summary()

    def store_progress_crc(self, progress_crc: int | None) -> None:
        """Stores the new checksum of the table `recorded`, to certify that the list is still complete."""
        self._progress_crc = progress_crc
        if self.is_complete:
            self._file.execute("INSERT OR REPLACE INTO listed VALUES(1, ?)", (progress_crc,))

    def mark_complete(self) -> None:
        """Records that the whole file has been searched for gaps."""
        self.is_complete = True
        self.store_progress_crc(self._progress_crc)

    def add(self, gaps: Sequence[Gap], kinds: Iterable[GapKind] = (GapKind.CHANGES,)) -> None:
        """Registers newly discovered gaps, and updates the summary without scanning the table."""
        gaps = [gap for gap in gaps if not is_same_state(gap.low, gap.high)]
        if not gaps:
            return
        self.additions += 1
        ends_ms = []
        for end_ms, tolerance_ms in zip(self.summary.until_ms, GAP_TOLERANCES_MS, strict=True):
            new_ends_ms = (gap.until_ms if gap.until_ms - gap.since_ms > tolerance_ms else 0 for gap in gaps)
            ends_ms.append(max(end_ms, *new_ends_ms))
        self.summary = GapSummary(self.summary.open + len(gaps), self.summary.lost, ends_ms)
        for kind in kinds:
            self.put(kind, gaps)

    def put(self, kind: GapKind, gaps: Iterable[Gap]) -> None:
        """Writes the rows of gaps. A listed gap that begins at the same version is extended."""
        self._is_summary_current = False
        self._file.execute_with_rows(
            "INSERT INTO gap VALUES {} ON CONFLICT(kind, uid, low) DO UPDATE SET "
            "(high, until_ms) = (max(high, excluded.high), max(until_ms, excluded.until_ms))",
            [(kind, *gap) for gap in gaps],
        )

    def remove(self, kind: GapKind, gaps: Iterable[Gap]) -> None:
        self._is_summary_current = False
        keys = [(kind, gap.uid, gap.low, gap.high) for gap in gaps]
        self._file.execute_with_rows(
            "DELETE FROM gap WHERE (kind, uid, low, high) IN (SELECT * FROM (VALUES {}))", keys
        )

    def purge(self, uids: Iterable[int]) -> None:
        self._is_summary_current = False
        keys = [(kind, uid) for uid in uids for kind in GapKind]
        self._file.execute_with_rows("DELETE FROM gap WHERE (kind, uid) IN (SELECT * FROM (VALUES {}))", keys)

    def page(self, kind: GapKind, after: Gap | None, limit: int) -> list[Gap]:
        """Returns up to `limit` gaps that follow `after`, ordered by uid and version."""
        query = "SELECT * FROM gap WHERE kind = ? AND (uid, low) > (?, ?) ORDER BY uid, low LIMIT ?"
        after_key = (0, 0) if after is None else (after.uid, after.low)
        return [Gap(*columns) for _, *columns in self._file.execute(query, (kind, *after_key, limit))]

    def overlaps(self, kind: GapKind, gap: Gap) -> bool:
        """Returns whether a listed gap has versions in common with this one."""
        query = "SELECT 1 FROM gap WHERE kind = ? AND uid = ? AND low < ? AND high > ?"
        return self._file.execute(query, (kind, gap.uid, gap.high, gap.low)).fetchone() is not None

    def expire(self, before_ms: int) -> None:
        """Deletes the lost ranges that ended before `before_ms`, whose history would have expired anyway."""
        if self._file.execute("DELETE FROM gap WHERE kind = ? AND until_ms < ?", (GapKind.LOST, before_ms)).rowcount:
            self._is_summary_current = False

    def refresh_summary(self) -> None:
        """Updates `summary`, if the table has changed."""
        if not self._is_summary_current:
            is_longer_than = "max(0, until_ms - since_ms) >"
            end_columns = ", ".join(
                f"ifnull(max(until_ms * ({is_longer_than} {tolerance_ms})), 0)" for tolerance_ms in GAP_TOLERANCES_MS
            )
            gap_count, lost_count, *until_ms = self._file.execute(
                f"SELECT count(*), total(kind = ?), {end_columns} FROM gap", (GapKind.LOST,)
            ).fetchone()
            self.summary = GapSummary(gap_count - int(lost_count), int(lost_count), until_ms)
            self._is_summary_current = True
