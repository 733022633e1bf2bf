"""The LMDB file that stores the checkpoint as rows in named tables.

Each checkpoint is one transaction. LMDB switches to a new root page only after everything below it is synced, so a
crash leaves either the old or the new checkpoint. The memory map grows as needed. The `fault` callback receives the
name of each step, so that tests can inject failures.
"""

from __future__ import annotations

import os
import shutil
import signal
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Protocol

import lmdb

from lastgood_server.wal.checks import Corrupt, FailStop
from lastgood_server.wal.disk import Disk, RealDisk, extend, is_disk_full

MAP_BYTES: Final = 64 << 20
MAP_GROWTH: Final = 2
TABLES_MAX: Final = 32
# These estimate the disk space for a commit. Values are counted twice, because pages may be half empty.
TREE_PAGES: Final = 16  # per table: new branch pages of the B-tree, and new pages of the free list
ROW_OVERHEAD_BYTES: Final = 256  # per row: the node header and the key

Row = tuple[bytes, bytes | None]  # key, value; None deletes the key


class NoRoom(Exception):
    """The disk is full. The previous checkpoint remains valid."""


class Writer(Protocol):
    """Yields the changes of a checkpoint as (table, rows). If `rows` is None, the table is cleared.

    It is called again if the transaction is retried after growing the memory map.
    """

    def __call__(self) -> Iterable[tuple[str, Iterable[Row] | None]]: ...


class CheckpointTarget(Protocol):
    """The interface shared by `CheckpointStore` and its replacement in simulations."""

    path: str

    @property
    def used_bytes(self) -> int: ...

    def write(self, writer: Writer) -> None: ...

    def get(self, table: str, key: bytes) -> bytes | None: ...

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]: ...

    def rows_after(self, table: str, key: bytes | None, bytes_max: int) -> list[tuple[bytes, bytes]]: ...

    def write_anew(self, writer: Writer) -> None: ...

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
        map_bytes: int = MAP_BYTES,
        readonly: bool = False,
        optional_tables: frozenset[str] = frozenset(),
        fault: Callable[[str], None] = no_fault,
    ) -> None:
        """Opens or creates the file in `directory`. Raises Corrupt if it is not an LMDB file.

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

        This node will reuse slots that only an older checkpoint needs, so that one must not reappear after a power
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
            raise Corrupt(self.path, 0, "an LMDB file", str(error)) from error

    def _has_table(self, table: str) -> bool:
        with self._env.begin() as txn:
            return txn.get(table.encode()) is not None

    @property
    def map_bytes(self) -> int:
        return int(self._env.info()["map_size"])

    @property
    def _page_bytes(self) -> int:
        """Page size of LMDB: that of the kernel on the machine that made the file."""
        return int(self._env.stat()["psize"])

    @property
    def used_bytes(self) -> int:
        """Bytes from the start of the file to its last used page."""
        return int(self._env.info()["last_pgno"] + 1) * self._page_bytes

    def write(self, writer: Writer) -> None:
        """Commits the changes from `writer` atomically and durably. Raises NoRoom or FailStop."""
        while True:
            try:
                with _Transaction(self._env) as txn:
                    new_bytes = 0
                    touched_pages = 0
                    for table, rows in writer():
                        table_bytes, table_pages = self._write_rows(txn, table, rows)
                        new_bytes += table_bytes
                        touched_pages += table_pages
                        self._fault(f"written {table}")
                    copied_bytes = min(touched_pages * self._page_bytes, self.used_bytes)  # LMDB copies on write
                    self._reserve(new_bytes + copied_bytes)
                    self._fault("before commit")
            except lmdb.MapFullError:
                self._env.set_mapsize(self.map_bytes * MAP_GROWTH)
            except (lmdb.DiskError, lmdb.Error, OSError) as error:
                if is_disk_full(error):
                    raise NoRoom(str(error)) from error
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
                new_bytes += 2 * len(value)
        return new_bytes, touched_pages

    def _reserve(self, nbytes: int) -> None:
        """Allocates the space that the commit may need, because LMDB reports a full disk as EIO, like a broken one."""
        fd = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
        try:
            original_size = os.fstat(fd).st_size
            try:
                extend(fd, self.used_bytes + nbytes)
            except OSError:
                os.ftruncate(fd, original_size)
                raise
        finally:
            os.close(fd)

    @contextmanager
    def _read_transaction(self, table: str) -> Iterator[Any]:
        """Opens a read transaction, and converts LMDB's errors to Corrupt."""
        try:
            with self._env.begin() as txn:
                yield txn
        except lmdb.Error as error:
            raise Corrupt(self.path, 0, f"rows of table {table}", str(error)) from error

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
        """Returns the rows after `key`, or from the start if it is None, until they reach `bytes_max`. Raises
        Corrupt.
        """
        rows: list[tuple[bytes, bytes]] = []
        nbytes = 0
        with self._read_transaction(table) as txn:
            cursor = txn.cursor(db=self._tables[table])
            has_row = cursor.first() if key is None else cursor.set_range(key + b"\0")
            while has_row and nbytes < bytes_max:
                row_key = bytes(cursor.key())
                value = bytes(cursor.value())
                rows.append((row_key, value))
                nbytes += len(row_key) + len(value)
                has_row = cursor.next()
        return rows

    def write_anew(self, writer: Writer) -> None:
        """Writes the rows from `writer` to a new file, which atomically replaces the old one.

        No rows are read from the old file, so it may be corrupt. Raises NoRoom or FailStop.
        """
        directory = os.path.dirname(self.path)
        temp_directory = directory + ".new"
        shutil.rmtree(temp_directory, ignore_errors=True)
        tables = list(self._tables)
        map_bytes = self.map_bytes
        new_store = CheckpointStore(temp_directory, tables, map_bytes=map_bytes)
        try:
            new_store.write(writer)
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

    def __init__(self, env: Any) -> None:
        self._txn = env.begin(write=True)

    def __enter__(self) -> Any:
        return self._txn

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error_type is None:
            self._txn.commit()
        else:
            self._txn.abort()


class Ballast:
    """A file of up to `nbytes` that reserves disk space, and shrinks to make that space available."""

    def __init__(self, disk: Disk, path: str, nbytes: int) -> None:
        self.path = path
        self.nbytes = nbytes
        self._disk = disk
        self._lock = threading.Lock()  # the apply, journal and checkpoint threads all use the ballast

    @property
    def held_bytes(self) -> int:
        """Bytes that `release` would free."""
        try:
            file = self._disk.open(self.path)
        except FileNotFoundError:
            return 0
        try:
            return file.size()
        finally:
            file.close()

    def hold(self) -> bool:
        """Grows the file to its full size. Returns False if there is not enough disk space."""
        with self._lock:
            return self._hold()

    def _hold(self) -> bool:
        reserved_bytes = self.held_bytes
        if reserved_bytes >= self.nbytes or self.nbytes == 0:
            return True
        file = self._disk.open(self.path, create=True)
        try:
            file.fallocate(self.nbytes)
        except OSError as error:
            file.truncate(reserved_bytes)
            if not is_disk_full(error):
                raise
            return False
        finally:
            file.close()
        return True

    def give(self, nbytes: int) -> bool:
        """Frees `nbytes` for an accepted entry, and keeps the rest for the checkpoint.

        Returns False, without freeing anything, if less than `nbytes` is reserved.
        """
        with self._lock:
            reserved_bytes = self.held_bytes
            if reserved_bytes < nbytes:
                return False
            file = self._disk.open(self.path)
            try:
                file.truncate(reserved_bytes - nbytes)
            finally:
                file.close()
        return True

    def release(self) -> None:
        """Frees all of the space."""
        if self.held_bytes:
            file = self._disk.open(self.path)
            try:
                file.truncate(0)
            finally:
                file.close()


READ_BYTES_PER_S: Final = 20 << 20  # a slower child process is assumed to be stuck in a cycle of corrupt pages
TIMEOUT_BASE_S: Final = 20
ERROR_BYTES_MAX: Final = 500
EXIT_UNREADABLE: Final = 3


def probe_checkpoint(directory: str) -> None:
    """Reads `data.mdb` in a forked child process and waits for it. Raises Corrupt if the child fails or is killed."""
    path = Path(directory) / "data.mdb"
    if not path.exists() or path.stat().st_size == 0:
        return
    read_fd, write_fd = os.pipe()
    with warnings.catch_warnings():
        # Python warns about forking a process that has threads, but the child does not depend on any of them.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        _read_all(directory, path.stat().st_size, write_fd)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        child_error = pipe.read(ERROR_BYTES_MAX).decode(errors="replace")
    _, status = os.waitpid(pid, 0)
    exit_code = os.waitstatus_to_exitcode(status)
    if exit_code == 0:
        return
    if child_error:
        reason = child_error
    elif exit_code < 0:
        reason = f"signal {signal.Signals(-exit_code).name} while it was read"
    else:
        reason = f"status {exit_code}"
    raise Corrupt(str(path), 0, "an LMDB file that can be read", reason)


def _read_all(directory: str, file_bytes: int, write_fd: int) -> NoReturn:
    """Visits every page by copying the database to /dev/null, writes any error to `write_fd`, and exits the child."""
    status = EXIT_UNREADABLE
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(TIMEOUT_BASE_S + file_bytes // READ_BYTES_PER_S)
        env = lmdb.open(directory, readonly=True, lock=False, create=False, max_dbs=32)
        devnull_fd = os.open(os.devnull, os.O_WRONLY)
        env.copyfd(devnull_fd, compact=True)
        status = 0
    except BaseException as error:
        os.write(write_fd, str(error).encode()[:ERROR_BYTES_MAX])
    finally:
        os._exit(status)


def open_probed(directory: str, tables: Iterable[str], **options: Any) -> CheckpointStore:
    """Probes and then opens the checkpoint, or raises Corrupt. The caller must hold the data directory's lock."""
    lock = Path(directory) / "lock.mdb"
    lock.unlink(missing_ok=True)  # a killed process may have left anything in LMDB's lock file
    probe_checkpoint(directory)
    return CheckpointStore(directory, tables, **options)
