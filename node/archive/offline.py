"""Inspects an archive that is not open. `Archive` cannot do that, because it migrates and repairs what it opens."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final

import zstandard

from lastgood_server.node.archive import runs, store
from lastgood_server.node.archive.blocks import Block, DamagedBlock, EncodedBlock, is_out_of_memory
from lastgood_server.node.archive.delta_rows import ID_AND_BODY_SQL, RowCodec
from lastgood_server.node.archive.deltas import CorruptDelta
from lastgood_server.node.archive.file import CORRUPT_CODES, DECODING_ERRORS, PRIMARY_CODE_MASK
from lastgood_server.node.archive.run import Run, crc_of, unpack_run_numbers
from lastgood_server.node.archive.worker import CHANGES_FILE, SAMPLES_FILE
from lastgood_server.node.tables.log_clock import Stamp
from lastgood_server.wal.checks import Corrupt

REPORTED_FAULTS_MAX: Final = 100  # reported for each file

OpenReadOnly = Callable[[Path], AbstractContextManager[sqlite3.Connection]]


def verify_archive(directory: Path) -> tuple[int, list[Corrupt]]:
    """Returns the total size of the archive's files, and any corruption in them.

    Raises OSError if a file is unreadable, or MemoryError.
    """
    nbytes = 0
    corruptions: list[Corrupt] = []
    for path in filter(Path.exists, (directory / CHANGES_FILE, directory / SAMPLES_FILE)):
        nbytes += path.stat().st_size
        try:
            with open_read_only(path) as connection:
                faults = [*islice(_check_file(path.name, connection), REPORTED_FAULTS_MAX)]
        except (sqlite3.Error, UnicodeDecodeError) as error:
            primary_code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & PRIMARY_CODE_MASK
            if primary_code not in CORRUPT_CODES:
                raise OSError(f"{path.name}: {error}") from error
            faults = [f"a corrupt file: {error}"]
        corruptions += [Corrupt(str(path), 0, "an intact archive", fault) for fault in faults]
    return nbytes, corruptions


@contextmanager
def open_read_only(path: Path) -> Iterator[sqlite3.Connection]:
    """Opens a file without writing to it or to its directory. The caller must hold the directory's lock.

    After a crash, the newest commits are in the write-ahead log. In exclusive mode, SQLite keeps the index of that log
    in memory instead of a file. The VFS `unix-none` omits the file lock, which would need write access.
    """
    path = path.resolve()
    has_log = Path(f"{path}-wal").exists() and path.stat().st_size > 0
    uri = f"{path.as_uri()}?mode=ro&vfs=unix-none&immutable={int(not has_log)}"
    with closing(sqlite3.connect(uri, uri=True)) as connection:
        connection.execute("PRAGMA locking_mode=EXCLUSIVE")
        yield connection


def read_newest_changes(directory: Path, open_file: OpenReadOnly = open_read_only) -> dict[str, Stamp]:
    """Returns the log entry of the newest change in each file, by name. Omits files that are unreadable or empty."""
    changes = {}
    schema_errors = (ValueError, TypeError, IndexError)  # A corrupt schema changes the number or types of columns.
    unreadable_errors = (sqlite3.Error, OSError, *DECODING_ERRORS, *schema_errors)
    for name in (CHANGES_FILE, SAMPLES_FILE):
        with suppress(*unreadable_errors), open_file(directory / name) as connection:
            if (change := _noted_change(connection)) is not None:
                changes[name] = change
            if name == CHANGES_FILE and (change := _last_change_of_newest_space(connection)) is not None:
                changes[name] = max(change, changes.get(name, change))
    return changes


def _noted_change(connection: sqlite3.Connection) -> Stamp | None:
    if connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'newest_change'").fetchone() is None:
        return None
    rows = connection.execute("SELECT log_index, at_ms, crc FROM newest_change").fetchall()
    return next(((index, at_ms) for index, at_ms, crc in rows if crc == crc_of((index, at_ms))), None)


def _last_change_of_newest_space(connection: sqlite3.Connection) -> Stamp | None:
    """Finds the newest change of a release before 0.12.0, which notes none, even if it runs after a downgrade."""
    newest_uid = "SELECT uid FROM space WHERE streak > 0 ORDER BY made_ms DESC LIMIT 1"
    row = connection.execute(f"SELECT * FROM run WHERE uid = ({newest_uid}) ORDER BY lvc DESC LIMIT 1").fetchone()
    run = None if row is None else Run.read(row)
    return (run.last_index, run.last_ms) if run is not None and run.has_individual_changes else None


def _check_file(name: str, connection: sqlite3.Connection) -> Iterator[str]:
    """Yields a description of each fault in a file."""
    supported_version = runs.FORMAT if name == CHANGES_FILE else store.FORMAT
    check = _check_changes if name == CHANGES_FILE else _check_samples
    faults = connection.execute("PRAGMA integrity_check").fetchall()
    yield from (f"a corrupt file: {fault}" for (fault,) in faults if fault != "ok")
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version == supported_version:
        yield from check(connection)
    elif version or connection.execute("SELECT 1 FROM sqlite_master").fetchone():
        yield f"format {version} instead of {supported_version}"


def _check_changes(connection: sqlite3.Connection) -> Iterator[str]:
    decompressor = zstandard.ZstdDecompressor()
    for block_id, *parts in connection.execute("SELECT id, heads, ids, ranges, images FROM block"):
        try:
            Block(EncodedBlock(*parts), decompressor, block_id).check()
        except (DamagedBlock, *DECODING_ERRORS) as error:
            yield f"corrupt block {block_id}: {error}"
    for row in connection.execute("SELECT * FROM run"):
        if not unpack_run_numbers(row):
            yield f"a wrong checksum in a row of the space with uid {row[0]}"
    for (block_id,) in connection.execute("SELECT block FROM run WHERE block > 0 EXCEPT SELECT id FROM block"):
        yield f"a reference to the missing block {block_id}"


def _check_samples(connection: sqlite3.Connection) -> Iterator[str]:
    codec = RowCodec(connection)
    # Files from older releases may not have both tables.
    for (table,) in connection.execute("SELECT name FROM sqlite_master WHERE name IN ('step', 'piece')").fetchall():
        for uid, row_id, body in connection.execute(f"SELECT uid, {ID_AND_BODY_SQL} FROM {table}"):
            try:
                codec.read(row_id, body, table=table)
            except (CorruptDelta, TypeError, *DECODING_ERRORS) as error:
                if is_out_of_memory(error):
                    raise MemoryError from error
                yield f"a corrupt sample of the space with uid {uid}: {error}"
