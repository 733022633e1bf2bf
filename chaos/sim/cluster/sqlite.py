"""Runs SQLite on a simulated disk, as a real in-memory database whose file is replaced at each commit.

Exactly the committed rows survive a crash. They are certain to survive a power cut only with `synchronous=FULL`.
"""

import posixpath
import sqlite3
from contextlib import closing
from typing import Final

from lastgood_server.wal.disk import Disk

SYNCHRONOUS_FULL: Final = 2  # the value that `PRAGMA synchronous` returns for FULL


class SimConnection(sqlite3.Connection):
    """A connection that persists to a simulated disk. A commit raises sqlite3.OperationalError if the disk fails."""

    def __init__(self, disk: Disk, path: str) -> None:
        super().__init__(":memory:", check_same_thread=False)  # the garbage collector may run in any thread
        self._disk = disk
        self._path = path
        with closing(disk.open(path, create=True)) as file:
            self._stored_image = file.pread(file.size(), 0)
        if self._stored_image:
            # The image is loaded indirectly, because a deserialized database would keep its commits in a WAL instead of
            # in its image.
            with closing(sqlite3.connect(":memory:")) as temporary_database:
                temporary_database.deserialize(self._stored_image)
                temporary_database.backup(self)

    def __del__(self) -> None:
        """A killed node does not close its databases, and Python 3.13 warns about those that are still open."""
        self.close()

    def commit(self) -> None:
        super().commit()
        self._write_image()

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        cursor = super().executescript(script)  # This commits implicitly.
        self._write_image()
        return cursor

    def _write_image(self) -> None:
        image = self.serialize()
        temporary_path = f"{self._path}-wal"
        if image == self._stored_image:
            return
        try:
            with closing(self._disk.open(temporary_path, create=True)) as file:
                file.truncate(0)
                file.pwrite(image, 0)
                file.fdatasync()
            self._disk.rename(temporary_path, self._path)
            if self.execute("PRAGMA synchronous").fetchone() == (SYNCHRONOUS_FULL,):
                self._disk.fsync_dir(posixpath.dirname(self._path))
        except OSError as error:
            raise sqlite3.OperationalError(str(error)) from error
        self._stored_image = image
