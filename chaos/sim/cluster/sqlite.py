"""SQLite on a simulated disk: a real database in memory, whose file is replaced at each commit.

So committed rows survive a crash and others don't. They survive a power cut for certain only with `synchronous=FULL`.
"""

from __future__ import annotations

import posixpath
import sqlite3
from contextlib import closing
from typing import Final

from lastgood_server.wal.disk import Disk

FULL: Final = 2  # of `PRAGMA synchronous`


class SimConnection(sqlite3.Connection):
    """A full or failing disk raises sqlite3.OperationalError at the commit."""

    def __init__(self, disk: Disk, path: str) -> None:
        super().__init__(":memory:")
        self._disk, self._path = disk, path
        with closing(disk.open(path, create=True)) as file:
            self._stored = file.pread(file.size(), 0)
        if self._stored:
            with closing(sqlite3.connect(":memory:")) as loaded:  # which would keep commits in a WAL, not in its image
                loaded.deserialize(self._stored)
                loaded.backup(self)

    def commit(self) -> None:
        super().commit()
        self._store()

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        cursor = super().executescript(script)  # which commits
        self._store()
        return cursor

    def _store(self) -> None:
        image, staged = self.serialize(), f"{self._path}-wal"
        if image == self._stored:
            return
        try:
            with closing(self._disk.open(staged, create=True)) as file:
                file.truncate(0)
                file.pwrite(image, 0)
                file.fdatasync()
            self._disk.rename(staged, self._path)
            if self.execute("PRAGMA synchronous").fetchone() == (FULL,):
                self._disk.fsync_dir(posixpath.dirname(self._path))
        except OSError as error:
            raise sqlite3.OperationalError(str(error)) from error
        self._stored = image
