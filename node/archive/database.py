"""Base of both SQLite files of the archive, which give disk space back and survive a power cut."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

PAGE_BYTES: Final = 4096
PAGES_MAX: Final = (1 << 30) - 1  # the default limit of SQLite
WAL_BYTES: Final = 4 << 20
VALUES_AT_ONCE: Final = 32  # each number of them makes a statement that SQLite keeps
VACUUM_PAGES: Final = 1_024  # returned to the disk at a time


class UnknownFormat(ValueError):
    """The file has a version that this release does not know."""


class Database:
    """One file. All calls on one thread. Each may raise sqlite3.Error, ZstdError, ValueError or struct.error, which
    node/archive/file.py handles."""

    def __init__(self, connection: sqlite3.Connection, tables: str, version: int) -> None:
        """Makes the tables if the file is new. Raises sqlite3.Error or UnknownFormat."""
        self._sql = connection  # a change begins a transaction
        ask = self.ask = connection.execute
        ask("PRAGMA busy_timeout=0")  # a locked file is tried again later, so that reads do not queue behind it
        ask("PRAGMA locking_mode=EXCLUSIVE")  # so that there is no shared memory beside it
        ask(f"PRAGMA page_size={PAGE_BYTES}")
        ask("PRAGMA auto_vacuum=INCREMENTAL")
        ask("PRAGMA journal_mode=WAL")
        ask("PRAGMA synchronous=NORMAL")
        ask("PRAGMA temp_store=MEMORY")  # for the journal of a statement with several rows
        ask(f"PRAGMA journal_size_limit={WAL_BYTES}")
        (found,) = ask("PRAGMA user_version").fetchone()
        if found not in (0, version):
            raise UnknownFormat(f"the file is of format {found}, known is {version}")
        self.is_new = not found
        if not found:
            connection.executescript(f"BEGIN;{tables}PRAGMA user_version={version};COMMIT")

    def among(self, asked: str, values: Iterable[int]) -> Iterator[Any]:
        """Yields the rows of a query that ends with a column, where that has one of these values."""
        left = iter(values)
        while some := [*islice(left, VALUES_AT_ONCE)]:
            yield from self.ask(f"{asked} IN ({','.join('?' * len(some))})", some).fetchall()

    def with_rows(self, statement: str, rows: Iterable[Sequence[Any]]) -> list[Any]:
        """Executes a statement with these rows in the place of `{}`, and returns its results. `executemany` would hand
        the GIL to the event loop and back for each row."""
        left, found = iter(rows), list[Any]()
        while some := [*islice(left, VALUES_AT_ONCE)]:
            while some:
                many = 1 << (len(some).bit_length() - 1)  # so that there are few statements to compile
                values = ",".join([f"({','.join('?' * len(some[0]))})"] * many)
                found += self.ask(statement.format(values), [*chain(*some[:many])])
                del some[:many]
        return found

    def commit(self) -> None:
        """Commits all writes, so that they survive a crash. Called seldom, because each commit writes whole pages."""
        self._sql.commit()

    def close(self) -> None:
        try:
            self._sql.commit()
        finally:
            self._sql.close()

    def erase_log(self) -> None:
        """Commits and empties the write-ahead log, which still holds the pages of deleted rows."""
        self._sql.commit()
        self.ask("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def limit_growth(self, nbytes: int) -> None:
        """Makes writes fail with SQLITE_FULL if they would enlarge the file by more than that."""
        self.ask(f"PRAGMA max_page_count={min((self.sizes()[1] + nbytes) // PAGE_BYTES, PAGES_MAX)}").fetchall()

    def sizes(self) -> tuple[int, int]:
        """Returns the bytes in use, and those of the file. `give_back` can free the difference."""
        pages, free = self.ask("SELECT * FROM pragma_page_count, pragma_freelist_count").fetchone()
        return int(pages - free) * PAGE_BYTES, int(pages) * PAGE_BYTES

    def give_back(self) -> None:
        """Returns some of the file's free space to the disk."""
        self._sql.executescript(f"PRAGMA incremental_vacuum({VACUUM_PAGES})")  # `execute` would free only one page

    def uids(self, after_uid: int, limit: int) -> list[int]:
        """Returns the next spaces that the file knows."""
        return [
            uid for (uid,) in self.ask("SELECT uid FROM space WHERE uid > ? ORDER BY uid LIMIT ?", (after_uid, limit))
        ]
