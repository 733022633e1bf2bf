"""One SQLite file of the archive, and the handling of its errors. No error may stop the node or delete history.

| error | consequence |
| --- | --- |
| a corrupt block | only that block is deleted, and its runs become gaps |
| a corrupt file | the file is moved to DAMAGED_DIRECTORY, and an empty one takes its place |
| a lack of memory | the transaction is rolled back, and the caller gets MemoryError |
| any other, such as a lock or a full disk | the transaction is rolled back, and the file is opened again |
"""

import sqlite3
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import zstandard

from lastgood_server.node.archive.blocks import DamagedBlock, is_out_of_memory
from lastgood_server.node.archive.database import Database, UnknownFormat
from lastgood_server.node.archive.deltas import CorruptDelta
from lastgood_server.wal.disk import Disk

DAMAGED_DIRECTORY: Final = "archive-damaged"
CORRUPT_COPIES_MAX: Final = 2  # corrupt copies that are retained of each file; the oldest is deleted first
SQLITE_FILE_SUFFIXES: Final = ("-journal", "-wal", "")
PRIMARY_CODE_MASK: Final = 0xFF  # reduces an extended result code of SQLite to its primary code
# SQLITE_ERROR reports a missing table or column, and thus a corrupt schema.
CORRUPT_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
DECODING_ERRORS: Final = (zstandard.ZstdError, struct.error, UnicodeDecodeError, UnknownFormat)
STORAGE_ERRORS: Final = (sqlite3.Error, OSError, MemoryError, *DECODING_ERRORS)

Connect = Callable[[str], sqlite3.Connection]


class ArchiveFile[D: Database]:
    """Opens one file of the archive, and runs tasks on it without letting their storage errors escape.

    `opened` is None while the file is closed, and is a new object each time the file is reopened. `on_damage` is called
    with each error through which history was lost.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        name: str,
        connect: Connect,
        create_database: Callable[[sqlite3.Connection], D],
        on_damage: Callable[[Exception], None],
    ) -> None:
        self.name = name
        self.opened: D | None = None
        self.nbytes = 0
        self.resets = 0  # how often a corrupt file was replaced by an empty one
        self.failures = 0  # errors that rolled a transaction back or prevented opening
        self.error = ""  # the message of the most recent failure
        self.growth_bytes_max = 0  # how much the file may grow until the archive next updates its disk budget
        self.secure_delete = False  # whether deleted rows are overwritten with zeros
        self.now_ms = 0  # wall time, for the names of files that are set aside
        self.is_withheld = False  # the file must not be opened yet
        self.must_be_replaced = False  # the file is set aside when it is opened next
        self._disk = disk
        self._connect = connect
        self._create_database = create_database
        self._on_damage = on_damage
        self._directory = directory
        self._path = f"{directory}/{name}"
        self._damaged_directory = f"{directory}/{DAMAGED_DIRECTORY}"
        self._connection: sqlite3.Connection | None = None
        self._earlier_recorded_bytes = 0  # before the file was last opened

    @property
    def recorded_bytes(self) -> int:
        """The size of the new history that this process has written to the file."""
        opened = self.opened
        return self._earlier_recorded_bytes + (0 if opened is None else opened.recorded_bytes)

    def open(self) -> None:
        if self.opened is None and not self.is_withheld:
            try:
                if self.must_be_replaced:
                    self._set_aside()
                    self.must_be_replaced = False
                self._disk.open(self._path, create=True).close()  # private to the node's user, like all its files
                self._connection = self._connect(self._path)
                self.opened = self._create_database(self._connection)
                self.opened.limit_growth(self.growth_bytes_max)
                if self.secure_delete:
                    self.opened.execute("PRAGMA secure_delete=ON")
            except STORAGE_ERRORS as error:
                self._handle_error(error)

    def do[T](self, work: Callable[[D], T], default: Any) -> T:
        """Runs a task on the database. Returns `default` if the file is closed or fails. Raises MemoryError."""
        fallback: T = default
        try:
            return fallback if self.opened is None else work(self.opened)
        except (DamagedBlock, CorruptDelta) as error:
            self._on_damage(error)
        except STORAGE_ERRORS as error:
            self._handle_error(error)
            self.open()  # immediately, because reads still work on a full disk
            if is_out_of_memory(error):  # A reader would take the default for missing history.
                raise MemoryError from error
        return fallback

    def close(self) -> None:
        if self.opened is not None:
            with suppress(sqlite3.Error):
                self.opened.commit()
        self._disconnect()

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        self._earlier_recorded_bytes = self.recorded_bytes
        self.opened = None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()

    def _handle_error(self, error: Exception) -> None:
        self.failures += 1
        self.error = f"{self.name}: {str(error) or 'not enough memory'}"
        error.__traceback__ = None  # its frames hold cursors, which would keep the closed file locked
        self._disconnect()
        if is_out_of_memory(error):
            return
        primary_code = getattr(error, "sqlite_errorcode", 0) & PRIMARY_CODE_MASK
        if isinstance(error, DECODING_ERRORS) or primary_code in CORRUPT_CODES:
            with suppress(OSError):  # the file stays, and the next error moves it
                self._set_aside()
                retained_times_ms = self._set_aside_times_ms()[-CORRUPT_COPIES_MAX:]
                self.delete_corrupt_copies(before_ms=min(retained_times_ms, default=0))
                self._on_damage(error)

    def _set_aside(self) -> None:
        """Moves the file to DAMAGED_DIRECTORY, with a unique timestamp as the prefix of its name."""
        disk = self._disk
        disk.makedirs(self._damaged_directory)
        times_ms = self._set_aside_times_ms()
        at_ms = max([self.now_ms, *(earlier_ms + 1 for earlier_ms in times_ms)])
        for suffix in SQLITE_FILE_SUFFIXES:
            if disk.exists(self._path + suffix):
                disk.rename(self._path + suffix, f"{self._damaged_directory}/{at_ms}-{self.name}{suffix}")
        self.resets += 1
        self.nbytes = 0
        for directory in (self._damaged_directory, self._directory):
            disk.fsync_dir(directory)

    def _set_aside_times_ms(self) -> list[int]:
        names = self._disk.listdir(self._damaged_directory) if self._disk.exists(self._damaged_directory) else []
        parts = (name.partition("-") for name in names)
        return sorted({int(at_ms) for at_ms, _, name in parts if at_ms.isdecimal() and name.startswith(self.name)})

    def delete_corrupt_copies(self, before_ms: int) -> None:
        """Deletes the corrupt copies that were set aside before that time. Raises OSError."""
        for at_ms in self._set_aside_times_ms():
            for path in (f"{self._damaged_directory}/{at_ms}-{self.name}{suffix}" for suffix in SQLITE_FILE_SUFFIXES):
                if at_ms < before_ms and self._disk.exists(path):
                    self._disk.unlink(path)
