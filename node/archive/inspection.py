"""Scans the whole archive for unregistered gaps and for corruption.

Each scan is a generator with short steps, so that reads and writes can run between them on the archive's thread.

A *run* holds consecutive changes of one space, and a *block* holds many runs, compressed together. A *gap* is a range
of versions that this node lacks (gaps.py).
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.delta_rows import ID_AND_BODY_SQL
from lastgood_server.node.archive.file import ArchiveFile
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.run import unpack_run_numbers
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.archive.worker import Archive, Loss

KEYS_PER_QUERY: Final = 256


def scan_keys[D: Database](file: ArchiveFile[D], table: str, column: str) -> Iterator[int]:
    """Yields the keys of a table in ascending order, up to the key that was the highest when the scan began."""
    ((last_key,),) = file.do(partial(fetch_rows, query=f"SELECT max({column}) FROM {table}"), [(0,)])
    key = 0
    query = f"SELECT {column} FROM {table} WHERE {column} > ? AND {column} <= ? ORDER BY 1 LIMIT {KEYS_PER_QUERY}"
    while rows := file.do(partial(fetch_rows, query=query, values=(key, last_key)), []):
        for (key,) in rows:
            yield key


def fetch_rows(database: Database, query: str, values: tuple[int, ...] = ()) -> list[tuple[int]]:
    return database.execute(query, values).fetchall()


def register_legacy_gaps(archive: Archive) -> Iterator[None]:
    """Finds and registers the gaps that arose under release 0.6.0, which had no list of gaps."""
    initial_database = archive.changes.opened
    for uid in scan_keys(archive.changes, "space", "uid"):
        gaps: list[Gap] = archive.changes.do(partial(_fetchable_gaps, uid=uid), [])
        archive.changes.do(partial(ChangesDatabase.remove_gap_limits, ends_ms={gap.until_ms for gap in gaps}), None)
        archive.register_gaps(gaps)
        yield None
    if archive.changes.opened is initial_database:  # otherwise an error has rolled some of them back
        archive.changes.do(lambda runs: runs.gaps.mark_complete(), None)
        archive.changes.do(Database.commit, None)


def _fetchable_gaps(runs: ChangesDatabase, uid: int) -> list[Gap]:
    """Returns the ranges of a space's versions that no run covers, except those that are already known to be lost."""
    if (newest := runs.newest(uid)) is None:
        return []
    missing_ranges = (
        missing_range._replace(until_ms=missing_range.until_ms or newest.created_ms)
        for missing_range in runs.missing_ranges(uid, 0, newest.lvc)
    )
    return [missing_range for missing_range in missing_ranges if not runs.gaps.overlaps(GapKind.LOST, missing_range)]


def verify_all_rows(archive: Archive, report: Callable[[str], None]) -> Iterator[None]:
    """Reads and verifies every row, and reports each corruption. Corrupt history becomes a gap."""
    passes = [(archive.changes, "block", "id", _check_block), (archive.changes, "space", "uid", _discard_corrupt_runs)]
    for file, table, column, verify in passes:
        yield from _verify_each(archive, file, scan_keys(file, table, column), partial(verify, archive), report)
    for table in ("step", "piece"):
        keys = scan_keys(archive.samples, table, "rowid")
        yield from _verify_each(archive, archive.samples, keys, partial(_check_deltas, table), report)


def _verify_each[D: Database](
    archive: Archive,
    file: ArchiveFile[D],
    keys: Iterator[int],
    verify: Callable[[int, D], None],
    report: Callable[[str], None],
) -> Iterator[None]:
    """Calls `verify` for each key, and stops if the file fails.

    `file.do` catches all storage errors, including those of `keys`, so they are detected through the counters.
    """
    key: int | None = 0
    while key is not None:
        losses_before = archive.losses
        failures_before = file.failures
        if (key := next(keys, None)) is not None:
            file.do(partial(verify, key), None)
        if file.failures != failures_before or (file.opened is None and file.error):
            report(file.error)
            return
        if archive.losses != losses_before:
            report(f"{file.name}: {archive.last_damage}")
        yield None


def _check_block(archive: Archive, block_id: int, runs: ChangesDatabase) -> None:
    if runs.execute("SELECT 1 FROM block WHERE id = ?", (block_id,)).fetchone():
        runs.verified_block(block_id, bypass_cache=True)


def _discard_corrupt_runs(archive: Archive, uid: int, runs: ChangesDatabase) -> None:
    """Deletes the rows of a space's runs that have a wrong checksum, and registers the resulting gaps."""
    rows = runs.execute("SELECT * FROM run WHERE uid = ?", (uid,))
    corrupt_keys = [row[:2] for row in rows if not unpack_run_numbers(row)]  # (uid, lvc)
    if corrupt_keys:
        runs.execute_with_rows("DELETE FROM run WHERE (uid, lvc) IN (SELECT * FROM (VALUES {}))", corrupt_keys)
        runs.gaps.add(_fetchable_gaps(runs, uid))
        runs.commit()
        archive.last_damage = f"{len(corrupt_keys)} rows of the space with uid {uid} have a wrong checksum"
        archive.lose(Loss("damaged", uid))


def _check_deltas(table: str, row_id: int, samples: SamplesDatabase) -> None:
    for row in samples.execute(f"SELECT {ID_AND_BODY_SQL} FROM {table} WHERE rowid = ?", (row_id,)).fetchall():
        samples.codec.read(*row, table=table)
