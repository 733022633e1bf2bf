"""The LMDB file that stores the checkpoint as rows in named tables.

Each checkpoint is one transaction. LMDB switches to a new root page only after everything below it is synced, so a
crash leaves either the old or the new checkpoint. The memory map grows as needed. The `fault` callback receives the
name of each step, so that tests can inject failures.
"""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Protocol

import lmdb

from lastgood_server.node.checkpoint.lmdb_errors import translate_lmdb_error
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import RealDisk, extend_file, is_disk_full
from lastgood_server.wal.running_syncs import syncing

INITIAL_MAP_BYTES: Final = 64 << 20
MAP_GROWTH_FACTOR: Final = 2
TABLES_MAX: Final = 32
# These estimate the disk space for a commit.
VALUE_SIZE_FACTOR: Final = 2  # pages may be half empty
TREE_PAGES: Final = 16  # per table: new branch pages of the B-tree, and new pages of the free list
ROW_OVERHEAD_BYTES: Final = 256  # per row: LMDB's header and the key

Row = tuple[bytes, bytes | None]  # key, value; None deletes the key


class CheckpointDiskFull(Exception):
    """The disk is full. The previous checkpoint remains valid."""


class ChangeSource(Protocol):
    """Yields the changes of a checkpoint as (table, rows). If `rows` is None, the table is cleared.

    It is called again if the transaction is retried after growing the memory map.
    """

    def __call__(self) -> Iterable[tuple[str, Iterable[Row] | None]]: ...


class CheckpointBackend(Protocol):
    """The interface shared by `CheckpointStore` and its replacement in simulations."""

    path: str

    @property
    def used_bytes(self) -> int: ...

    def write(self, get_changes: ChangeSource) -> None: ...

    def get(self, table: str, key: bytes) -> bytes | None: ...

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]: ...

    def rows_after(self, table: str, key: bytes | None, bytes_max: int) -> list[tuple[bytes, bytes]]: ...

    def rewrite_file(self, get_changes: ChangeSource) -> None: ...

    def close(self) -> None: ...


def no_fault(step: str) -> None:
    """The default `fault` callback, which injects no failure."""


class CheckpointStore:
    """Reads and atomically updates the tables of the checkpoint. Only one thread may use it at a time."""

    def __init__(
        self,
        directory: str,
        tables: Iterable[str],
        *,
        map_bytes: int = INITIAL_MAP_BYTES,
        readonly: bool = False,
        optional_tables: frozenset[str] = frozenset(),
        fault: Callable[[str], None] = no_fault,
    ) -> None:
        """Opens or creates the file in `directory`. Raises Corrupt if it is not an LMDB file, or OSError.

        In read-only mode, a missing table also raises Corrupt, unless it is in `optional_tables` and thus counts as
        empty.
        """
        self.path = str(Path(directory) / "data.mdb")
        self._fault = fault
        if not readonly:
            RealDisk().makedirs(directory)
        self._optional_tables = optional_tables
        self._open(directory, tables, map_bytes, readonly=readonly)
        if not readonly:
            RealDisk().fsync_dir(directory)
            self._make_durable()

    def _make_durable(self) -> None:
        """Syncs the existing checkpoint, which may be only in the page cache if the previous process was killed.

        This node will reuse slots that only an older checkpoint needs, so that checkpoint must not return after a power
        failure.
        """
        try:
            self._env.sync(True)
        except lmdb.Error as error:
            self._env.close()
            raise FailStop("the checkpoint cannot be made durable", path=self.path, error=str(error)) from error

    def _open(self, directory: str, tables: Iterable[str], map_bytes: int, *, readonly: bool) -> None:
        file_bytes = Path(self.path).stat().st_size if Path(self.path).exists() else 0
        map_size = max(map_bytes, 2 * file_bytes)
        try:
            self._env = lmdb.open(
                directory,
                map_size=map_size,
                max_dbs=TABLES_MAX,
                readonly=readonly,
                create=not readonly,
                readahead=False,
                mode=0o600,
                lock=not readonly,
            )
            self._tables = {
                name: self._env.open_db(name.encode(), create=not readonly)
                for name in tables
                if not readonly or name not in self._optional_tables or self._has_table(name)
            }
        except lmdb.Error as error:
            if hasattr(self, "_env"):
                self._env.close()  # LMDB does not allow a process to open the same file twice
            raise translate_lmdb_error(error, self.path, "an LMDB file") from error

    def _has_table(self, table: str) -> bool:
        with self._env.begin() as txn:
            return txn.get(table.encode()) is not None

    @property
    def map_bytes(self) -> int:
        return int(self._env.info()["map_size"])

    @property
    def _page_bytes(self) -> int:
        """LMDB's page size, which is the kernel's page size on the machine that created the file."""
        return int(self._env.stat()["psize"])

    @property
    def used_bytes(self) -> int:
        """Bytes from the start of the file to its last used page."""
        return int(self._env.info()["last_pgno"] + 1) * self._page_bytes

    def write(self, get_changes: ChangeSource) -> None:
        """Commits the changes from `get_changes` atomically and durably. Raises CheckpointDiskFull or FailStop."""
        while True:
            try:
                with _Transaction(self._env, self.path) as txn:
                    new_bytes = 0
                    touched_pages = 0
                    for table, rows in get_changes():
                        table_bytes, table_pages = self._write_rows(txn, table, rows)
                        new_bytes += table_bytes
                        touched_pages += table_pages
                        self._fault(f"written {table}")
                    copied_bytes = min(touched_pages * self._page_bytes, self.used_bytes)  # LMDB copies on write
                    self._preallocate(new_bytes + copied_bytes)
                    self._fault("before commit")
            except lmdb.MapFullError:
                self._env.set_mapsize(self.map_bytes * MAP_GROWTH_FACTOR)
            except (lmdb.DiskError, lmdb.Error, OSError) as error:
                if is_disk_full(error):
                    raise CheckpointDiskFull(str(error)) from error
                raise FailStop("the checkpoint cannot be committed", path=self.path, error=str(error)) from error
            else:
                self._fault("committed")
                return

    def _write_rows(self, txn: Any, table: str, rows: Iterable[Row] | None) -> tuple[int, int]:
        """Writes rows to a table. Returns upper bounds for the new bytes and the number of existing pages touched."""
        handle = self._tables[table]
        new_bytes = TREE_PAGES * self._page_bytes
        touched_pages = 0
        if rows is None:
            txn.drop(handle, delete=False)
            return new_bytes, touched_pages
        for key, value in rows:
            new_bytes += ROW_OVERHEAD_BYTES
            touched_pages += 1
            if value is None:
                txn.delete(key, db=handle)
            else:
                txn.put(key, value, db=handle)
                new_bytes += VALUE_SIZE_FACTOR * len(value)
        return new_bytes, touched_pages

    def _preallocate(self, nbytes: int) -> None:
        """Preallocates disk space for the commit, because LMDB reports both a full and a failing disk as EIO."""
        fd = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
        try:
            original_size = os.fstat(fd).st_size
            try:
                extend_file(fd, self.used_bytes + nbytes)
            except OSError:
                os.ftruncate(fd, original_size)
                raise
        finally:
            os.close(fd)

    @contextmanager
    def _read_transaction(self, table: str) -> Iterator[Any]:
        """Opens a read transaction, and converts LMDB's errors to Corrupt or OSError."""
        try:
            with self._env.begin() as txn:
                yield txn
        except lmdb.Error as error:
            raise translate_lmdb_error(error, self.path, f"rows of table {table}") from error

    def get(self, table: str, key: bytes) -> bytes | None:
        with self._read_transaction(table) as txn:
            value = txn.get(key, db=self._tables[table])
        return bytes(value) if value is not None else None

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """Yields all rows of a table in key order. Raises Corrupt if LMDB cannot read them."""
        if table not in self._tables and table in self._optional_tables:
            return
        with self._read_transaction(table) as txn:
            yield from txn.cursor(db=self._tables[table])

    def rows_after(self, table: str, key: bytes | None, bytes_max: int) -> list[tuple[bytes, bytes]]:
        """Returns about `bytes_max` of rows after `key`, or from the start if it is None. Raises Corrupt."""
        rows: list[tuple[bytes, bytes]] = []
        nbytes = 0
        with self._read_transaction(table) as txn:
            cursor = txn.cursor(db=self._tables[table])
            # Appending a zero byte gives the smallest key that sorts after `key`.
            has_row = cursor.first() if key is None else cursor.set_range(key + b"\0")
            while has_row and nbytes < bytes_max:
                row_key = bytes(cursor.key())
                value = bytes(cursor.value())
                rows.append((row_key, value))
                nbytes += len(row_key) + len(value)
                has_row = cursor.next()
        return rows

    def rewrite_file(self, get_changes: ChangeSource) -> None:
        """Writes the rows from `get_changes` to a new file, which atomically replaces the old one.

        No rows are read from the old file, so it may be corrupt. Raises CheckpointDiskFull or FailStop.
        """
        directory = os.path.dirname(self.path)
        temp_directory = directory + ".new"
        shutil.rmtree(temp_directory, ignore_errors=True)
        tables = list(self._tables)
        map_bytes = self.map_bytes
        new_store = CheckpointStore(temp_directory, tables, map_bytes=map_bytes)
        try:
            new_store.write(get_changes)
        finally:
            new_store.close()
        self._fault("written anew")
        try:
            os.rename(new_store.path, self.path)
            RealDisk().fsync_dir(directory)
        except OSError as error:
            raise FailStop(
                "the new checkpoint file cannot be put in place", path=self.path, error=str(error)
            ) from error
        shutil.rmtree(temp_directory, ignore_errors=True)
        self._env.close()
        self._open(directory, tables, map_bytes, readonly=False)

    def close(self) -> None:
        self._env.close()


class _Transaction:
    """A write transaction that commits unless its block raises."""

    def __init__(self, env: Any, path: str) -> None:
        self._txn = env.begin(write=True)
        self._path = path

    def __enter__(self) -> Any:
        return self._txn

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error_type is None:
            with syncing(self._path):
                self._txn.commit()
        else:
            self._txn.abort()
