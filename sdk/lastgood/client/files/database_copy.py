"""A helper script that opens database files in a separate process.

When a process closes any descriptor of a file, it loses all of its POSIX locks on that file. A program that has a
SQLite database open must therefore not open the same file again, even with another copy of SQLite.

The script is run by its path, and imports nothing from lastgood. It imports `sqlite3` only when necessary. A *sidecar*
is one of the files that SQLite creates next to a database.
"""

import errno
import os
import signal
import sys
from contextlib import closing, suppress
from shutil import copyfileobj
from typing import Final
from urllib.parse import quote

SQLITE_MAGIC: Final = b"SQLite format 3\0"
WAL_MODE_VERSIONS: Final = b"\x02\x02"  # bytes 18 and 19 of the header of a database with a write-ahead log
F_SETLEASE: Final = 1024  # a Linux constant that some builds of Python lack
LOG_SUFFIXES: Final = ("-wal", "-journal")
SIDECAR_SUFFIXES: Final = (*LOG_SUFFIXES, "-shm")
BUSY_TIMEOUT_S: Final = 5.0  # how long to wait for a writer's lock
CHUNK_BYTES: Final = 1 << 20


def read(path: str) -> None:
    """Writes the file to stdout."""
    with open(path, "rb", buffering=0) as file:
        header = os.pread(file.fileno(), 20, 0)
        is_wal_database = header.startswith(SQLITE_MAGIC) and header.endswith(WAL_MODE_VERSIONS)
        if is_wal_database and os.fstat(file.fileno()).st_nlink > 1:  # the log may be next to another hard link
            has_sidecars = any(os.path.exists(os.path.realpath(path) + suffix) for suffix in SIDECAR_SUFFIXES)
            if not has_sidecars and is_open_for_writing(file.fileno()):
                raise OSError(
                    f"a program has {path} open under another name; use that path so that the write-ahead log is "
                    "included"
                )
        copyfileobj(file, sys.stdout.buffer, CHUNK_BYTES)


def is_open_for_writing(fd: int) -> bool:
    """Returns whether any process has the file open for writing, or False if the system cannot determine that."""
    if sys.platform == "linux":
        import fcntl  # not available on Windows

        signal.signal(signal.SIGIO, signal.SIG_IGN)  # it is sent if a process opens the file while we hold the lease
        try:
            fcntl.fcntl(fd, F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(fd, F_SETLEASE, fcntl.F_UNLCK)
        except OSError as error:
            return error.errno == errno.EAGAIN
    return False


def copy(path: str, target_path: str) -> None:
    """Writes a consistent copy of the database, which may be in use, to `target_path`."""
    import sqlite3

    uri_path = quote(os.fsencode(os.path.realpath(path)))
    try:
        with (
            closing(
                sqlite3.connect(f"file:{uri_path}?mode=rw", uri=True, timeout=BUSY_TIMEOUT_S, isolation_level=None)
            ) as source,
            closing(sqlite3.connect(target_path)) as target,
        ):
            source.execute("begin")  # acquires the read lock with a timeout, whereas `backup` would wait forever
            source.execute("select count(*) from sqlite_master").fetchone()
            target.execute("pragma synchronous = off")
            source.backup(target)
    except sqlite3.Error as error:
        directory = os.path.dirname(target_path)
        raise OSError(
            f"{path} can't be copied to {directory} (set TMPDIR to use another directory): {error}"
        ) from error


def remove_sidecars(path: str, *, replacement_is_database: bool) -> None:
    """Merges the log or journal into the database at `path`, and removes the sidecars.

    The file that replaces the database must not be read with an old log. Merging first leaves the old database intact
    if the process is killed before the replacement. If neither file is a database, any files with such names belong to
    the user and are preserved.
    """
    is_database = False
    if os.path.exists(path):
        with open(path, "rb", buffering=0) as file:
            is_database = file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC
            if is_database and is_open_for_writing(file.fileno()):
                raise OSError(_in_use_message(path))
    involves_database = is_database or replacement_is_database
    if not involves_database or not any(os.path.exists(path + suffix) for suffix in SIDECAR_SUFFIXES):
        return
    if os.path.exists(path):
        import sqlite3

        try:
            with closing(sqlite3.connect(path, timeout=BUSY_TIMEOUT_S, isolation_level=None)) as db:
                db.execute("pragma journal_mode = delete")  # fails while another connection has the log open
                db.execute("begin exclusive")
        except sqlite3.Error as error:
            if error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise OSError(_in_use_message(path)) from error
            # The file is corrupt or is not a database, so its sidecars are useless too.
    for suffix in SIDECAR_SUFFIXES:
        with suppress(FileNotFoundError):
            os.unlink(path + suffix)


def _in_use_message(path: str) -> str:
    return f"a program has {path} open: stop it first, or choose another path"


if __name__ == "__main__":
    try:
        match sys.argv[1:]:
            case "read", path:
                read(path)
            case "copy", path, target_path:
                copy(path, target_path)
            case "clear", path, replacement_kind:
                remove_sidecars(path, replacement_is_database=replacement_kind == "database")
    except BrokenPipeError:  # the parent has stopped reading
        os._exit(0)
    except OSError as error:
        sys.stderr.write(f"{error.errno or 0} {error.strerror or error}")
        sys.exit(1)
