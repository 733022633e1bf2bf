"""Script that opens database files in a process of its own.

When a process closes any descriptor of a file, it loses all locks that it has on that file (POSIX). So a program that
has a SQLite database open must not open the same file again, not even with another copy of SQLite.

It is started by its path and imports nothing of lastgood. It imports `sqlite3` only when a database needs it.
"""

import errno
import os
import signal
import sys
from contextlib import closing, suppress
from shutil import copyfileobj
from typing import Final
from urllib.parse import quote

MAGIC: Final = b"SQLite format 3\0"
LOGGED: Final = b"\x02\x02"  # behind the magic and the page size: there is a write-ahead log
F_SETLEASE: Final = 1024  # of Linux. A build of Python may lack it, and this script imports nothing of lastgood
ENDS: Final = ("-wal", "-journal", "-shm")
LOCKED_S: Final = 5.0  # of waiting for a program that writes
PIECE_BYTES: Final = 1 << 20


def read(path: str) -> None:
    """Writes the file to stdout."""
    with open(path, "rb", buffering=0) as file:
        head = os.pread(file.fileno(), 20, 0)
        if head.startswith(MAGIC) and head.endswith(LOGGED) and os.fstat(file.fileno()).st_nlink > 1:
            beside = any(os.path.exists(os.path.realpath(path) + end) for end in ENDS)
            if not beside and is_written(file.fileno()):
                raise OSError(
                    f"a program has {path} open under another name; use that path so that the write-ahead log is "
                    "included"
                )
        copyfileobj(file, sys.stdout.buffer, PIECE_BYTES)


def is_written(fd: int) -> bool:
    """Tells whether any process has the file open for writing. Returns False on file systems that can't tell."""
    if sys.platform == "linux":
        import fcntl  # not available on Windows

        signal.signal(signal.SIGIO, signal.SIG_IGN)  # sent if a process opens the file right now
        try:
            fcntl.fcntl(fd, F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(fd, F_SETLEASE, fcntl.F_UNLCK)
        except OSError as error:
            return error.errno == errno.EAGAIN
    return False


def copy(path: str, to: str) -> None:
    """Copies the database as it is at one moment to `to`, even while programs use it."""
    import sqlite3

    real = quote(os.fsencode(os.path.realpath(path)))
    try:
        with (
            closing(
                sqlite3.connect(f"file:{real}?mode=rw", uri=True, timeout=LOCKED_S, isolation_level=None)
            ) as source,
            closing(sqlite3.connect(to)) as target,
        ):
            source.execute("begin")  # `backup` itself would wait for ever for a program that keeps the file locked
            source.execute("select count(*) from sqlite_master").fetchone()
            target.execute("pragma synchronous = off")
            source.backup(target)
    except sqlite3.Error as error:
        folder = os.path.dirname(to)
        raise OSError(f"{path} can't be copied to {folder} (set TMPDIR to use another directory): {error}") from error


def clear(path: str, *, for_database: bool) -> None:
    """Merges the files beside the database at `path` (log, journal) into it, and removes them.

    Another file will replace the database, and must not be read with an old log. If this process is killed in between,
    the old database is still whole. If neither file is a database, files with such names are the user's, and stay.
    """
    is_database = False
    if os.path.exists(path):
        with open(path, "rb", buffering=0) as file:
            is_database = file.read(len(MAGIC)) == MAGIC
            if is_database and is_written(file.fileno()):
                raise OSError(_has_open(path))
    if not (is_database or for_database) or not any(os.path.exists(path + end) for end in ENDS):
        return
    if os.path.exists(path):
        import sqlite3

        try:
            with closing(sqlite3.connect(path, timeout=LOCKED_S, isolation_level=None)) as db:
                db.execute("pragma journal_mode = delete")  # refused while somebody else has its log open
                db.execute("begin exclusive")
        except sqlite3.Error as error:
            if error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise OSError(_has_open(path)) from error
            # The file is damaged, or no database, so the files beside it are of no use either.
    for end in ENDS:
        with suppress(FileNotFoundError):
            os.unlink(path + end)


def _has_open(path: str) -> str:
    return f"a program has {path} open: stop it first, or choose another path"


if __name__ == "__main__":
    try:
        match sys.argv[1:]:
            case "read", path:
                read(path)
            case "copy", path, to:
                copy(path, to)
            case "clear", path, coming:
                clear(path, for_database=coming == "database")
    except BrokenPipeError:  # the reader has enough
        os._exit(0)
    except OSError as error:
        sys.stderr.write(f"{error.errno or 0} {error.strerror or error}")
        sys.exit(1)
