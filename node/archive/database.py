"""The base class of the archive's two SQLite files, which survive power failures and shrink when rows are deleted."""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, islice
from typing import Any, Final

from lastgood_server.node.archive.run import crc_of
from lastgood_server.node.tables.log_clock import Stamp

PAGE_BYTES: Final = 4096
PAGES_MAX: Final = (1 << 30) - 1  # the default limit of SQLite
WAL_BYTES: Final = 4 << 20
VALUES_PER_STATEMENT: Final = 32  # SQLite caches a separate statement for each count up to this
VACUUM_PAGES: Final = 1_024  # pages that one call returns to the file system
NEWEST_CHANGE_TABLE: Final = """
CREATE TABLE IF NOT EXISTS newest_change(id INTEGER PRIMARY KEY, log_index INTEGER NOT NULL, at_ms INTEGER NOT NULL,
    crc INTEGER NOT NULL)
"""


class UnknownFormat(ValueError):
    """The file has a version that this release does not know."""


class Database:
    """An open SQLite file of the archive. All calls must be made on one thread.

    Any method may raise sqlite3.Error, ZstdError, ValueError or struct.error, which node/archive/file.py handles.
    """

    def __init__(self, connection: sqlite3.Connection, tables: str, version: int) -> None:
        """Runs the SQL script `tables` if the file is new. Raises sqlite3.Error.

        Raises UnknownFormat if an existing file has a format other than `version`.
        """
        self._sql = connection  # the first write implicitly begins a transaction
        execute = self.execute = connection.execute
        execute("PRAGMA busy_timeout=0")  # a locked file is tried again later, so that reads do not queue behind it
        execute("PRAGMA locking_mode=EXCLUSIVE")  # avoids the shared-memory index file
        execute(f"PRAGMA page_size={PAGE_BYTES}")
        execute("PRAGMA auto_vacuum=INCREMENTAL")
        execute("PRAGMA journal_mode=WAL")
        execute("PRAGMA synchronous=NORMAL")
        execute("PRAGMA temp_store=MEMORY")  # for the journal of a statement with several rows
        execute(f"PRAGMA journal_size_limit={WAL_BYTES}")
        (stored_version,) = execute("PRAGMA user_version").fetchone()
        if stored_version not in (0, version):
            raise UnknownFormat(f"unsupported file format {stored_version}, expected {version}")
        self.is_new = not stored_version
        self.recorded_bytes = 0  # the growth through new history since the file was opened; see `counting_growth`
        if not stored_version:
            connection.executescript(f"BEGIN;{tables}PRAGMA user_version={version};COMMIT")

    def note_change(self, change: Stamp) -> None:
        """Records the log entry of a change that the file receives, unless it already has a later one."""
        self.execute(NEWEST_CHANGE_TABLE)  # Opening an older file must not write, because the disk may be full.
        self.execute(
            "INSERT INTO newest_change VALUES(1, ?, ?, ?) ON CONFLICT(id) DO UPDATE SET (log_index, at_ms, crc) = "
            "(excluded.log_index, excluded.at_ms, excluded.crc) WHERE excluded.log_index > log_index",
            (*change, crc_of(change)),
        )

    def select_in(self, query: str, values: Iterable[int]) -> Iterator[Any]:
        """Appends `IN (values)` to a query that ends with a column name, and yields the matching rows."""
        remaining = iter(values)
        while batch := [*islice(remaining, VALUES_PER_STATEMENT)]:
            yield from self.execute(f"{query} IN ({','.join('?' * len(batch))})", batch).fetchall()

    def execute_with_rows(self, statement: str, rows: Iterable[Sequence[Any]]) -> list[Any]:
        """Executes a statement with `rows` substituted for `{}`, and returns its results.

        `executemany` would release the GIL to the event loop and wait for it again for every row.
        """
        remaining = iter(rows)
        result_rows: list[Any] = []
        while batch := [*islice(remaining, VALUES_PER_STATEMENT)]:
            while batch:
                row_count = 1 << (len(batch).bit_length() - 1)  # powers of two need few distinct statements
                placeholders = ",".join([f"({','.join('?' * len(batch[0]))})"] * row_count)
                result_rows += self.execute(statement.format(placeholders), [*chain(*batch[:row_count])])
                del batch[:row_count]
        return result_rows

    def commit(self) -> None:
        """Commits all writes, so that they survive a crash. Call it rarely, because each commit writes whole pages."""
        self._sql.commit()

    def close(self) -> None:
        try:
            self._sql.commit()
        finally:
            self._sql.close()

    def truncate_wal(self) -> None:
        """Commits and empties the write-ahead log, which still holds the pages of deleted rows."""
        self._sql.commit()
        self.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def limit_growth(self, nbytes: int) -> None:
        """Makes writes fail with SQLITE_FULL if they would enlarge the file by more than `nbytes`."""
        _, file_bytes = self.sizes()
        self.execute(f"PRAGMA max_page_count={min((file_bytes + nbytes) // PAGE_BYTES, PAGES_MAX)}").fetchall()

    def sizes(self) -> tuple[int, int]:
        """Returns the bytes in use and the size of the file. `release_free_pages` can free the difference."""
        pages, free_pages = self.execute("SELECT * FROM pragma_page_count, pragma_freelist_count").fetchone()
        return int(pages - free_pages) * PAGE_BYTES, int(pages) * PAGE_BYTES

    @contextmanager
    def counting_growth(self) -> Iterator[None]:
        """Encloses a write of new history, as opposed to thinning or copying, and adds its size to `recorded_bytes`."""
        bytes_before, _ = self.sizes()
        yield
        bytes_after, _ = self.sizes()
        self.recorded_bytes += bytes_after - bytes_before

    def release_free_pages(self) -> None:
        """Shrinks the file by some of its unused pages."""
        self._sql.executescript(f"PRAGMA incremental_vacuum({VACUUM_PAGES})")  # `execute` would free only one page

    def uids(self, after_uid: int, limit: int) -> list[int]:
        """Returns up to `limit` uids of the spaces in the file that follow `after_uid`, in ascending order."""
        return [
            uid
            for (uid,) in self.execute("SELECT uid FROM space WHERE uid > ? ORDER BY uid LIMIT ?", (after_uid, limit))
        ]
