"""Locks a node's data directory, and finds the process that is using one.

The process that holds the lock runs the node; a pid in a file would prove nothing. A new process takes about a second
to acquire the lock, and can be found by its command line until then.

The lock is a POSIX record lock: the kernel releases it when the process exits, and reports the holder's pid to any
process. However, closing *any* descriptor of the file also releases it. The process that holds the lock must therefore
never open `LOCK_NAME` again, and remembers its own locks in `_locked_directories` instead.
"""

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

LOCK_NAME: Final = "lock"
FLOCK: Final = Struct("hhqqi")  # struct flock of 64-bit Linux: l_type, l_whence, l_start, l_len, l_pid
_locked_directories: Final[set[str]] = set()


class FolderBusy(Exception):
    """Raised if the data directory is already locked."""

    def __init__(self, directory: Path, pid: int) -> None:
        super().__init__(f"{directory} is in use by process {pid}")
        self.directory = directory
        self.pid = pid


class DirectoryLock:
    """A lock on a data directory, held from `take` until `release` or the end of the process."""

    def __init__(self, directory: Path, fd: int) -> None:
        self._directory = directory
        self._fd = fd

    @classmethod
    def take(cls, directory: str | os.PathLike[str], *, shared: bool = False) -> DirectoryLock:
        """Locks an existing directory. Raises FolderBusy, or OSError if the lock file cannot be created.

        A `shared` lock excludes only writers, and needs no write access. It raises FileNotFoundError instead of
        creating the lock file.
        """
        path = Path(directory).resolve()
        if str(path) in _locked_directories:
            raise FolderBusy(path, os.getpid())
        access = os.O_RDONLY if shared else os.O_RDWR | os.O_CREAT
        fd = os.open(path / LOCK_NAME, access | os.O_CLOEXEC, 0o600)
        try:
            fcntl.lockf(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except OSError as error:
            pid = _query_holder_pid(fd)
            os.close(fd)
            if error.errno not in (errno.EACCES, errno.EAGAIN):
                raise
            raise FolderBusy(path, pid or 0) from None
        _locked_directories.add(str(path))
        return cls(path, fd)

    def release(self) -> None:
        """Releases the lock. The file is kept, because two processes could otherwise lock two different files."""
        if self._fd >= 0:
            _locked_directories.discard(str(self._directory))
            os.close(self._fd)
            self._fd = -1


def lock_holder_pid(directory: str | os.PathLike[str]) -> int | None:
    """Returns the pid of the process that has locked a data directory, or None. It does not acquire the lock."""
    path = Path(directory).resolve()
    if str(path) in _locked_directories:
        return os.getpid()
    try:
        # The query needs no write access, so it also works on a disk that has become read-only.
        fd = os.open(path / LOCK_NAME, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno == errno.EIO:  # the disk has failed, so no process can run on it
            return None
        raise
    try:
        return _query_holder_pid(fd)
    finally:
        os.close(fd)


def find_pid_by_config(config: Path) -> int | None:
    """Finds the process whose last arguments are `--config` and that file. Returns its pid, or None."""
    for pid in process_ids():
        with suppress(OSError):  # the process has ended meanwhile, or names another file
            arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[:-1]  # each ends with a NUL byte
            ends_with_config = arguments[-2:-1] == [b"--config"]
            if ends_with_config and os.path.isabs(arguments[-1]) and os.path.samefile(arguments[-1], config):
                return pid
    return None


def process_ids() -> list[int]:
    """Returns the pids of all processes. A glob below /proc would raise if one of them ended at the wrong moment."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _query_holder_pid(fd: int) -> int | None:
    lock_info = fcntl.fcntl(fd, fcntl.F_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    lock_type, _whence, _start, _length, pid = FLOCK.unpack(lock_info)
    return None if lock_type == fcntl.F_UNLCK else int(pid)
