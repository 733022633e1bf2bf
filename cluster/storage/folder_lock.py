"""Locks a node's data directory, and finds the process that is using one.

The process that holds the lock runs the node; a pid in a file would prove nothing. A new process takes about a second
to acquire the lock, and can be found by its command line until then.

The lock is a POSIX record lock: the kernel releases it when the process exits, and reports the holder's pid to any
process. However, closing *any* descriptor of the file also releases it. The process that holds the lock must therefore
never open `LOCK_NAME` again, and remembers its own locks in `_locked_directories` instead.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import threading
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from lastgood_server.wal.disk import Disk, install_file

LOCK_NAME: Final = "lock"
FLOCK: Final = Struct("hhqqi")  # struct flock of 64-bit Linux: l_type, l_whence, l_start, l_len, l_pid
_locked_directories: Final[set[str]] = set()


class FolderBusy(Exception):
    def __init__(self, directory: Path, pid: int) -> None:
        super().__init__(f"{directory} is in use by process {pid}")
        self.directory = directory
        self.pid = pid


class DataLock:
    """An exclusive lock on a data directory, held from `take` until `release` or the end of the process."""

    def __init__(self, directory: Path, fd: int) -> None:
        self._directory = directory
        self._fd = fd

    @classmethod
    def take(cls, directory: str | os.PathLike[str]) -> DataLock:
        """Locks an existing directory. Raises FolderBusy, or OSError if the lock file cannot be created."""
        path = Path(directory).resolve()
        if str(path) in _locked_directories:
            raise FolderBusy(path, os.getpid())
        fd = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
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


def holder(directory: str | os.PathLike[str]) -> int | None:
    """Returns the pid of the process that has locked a data directory, or None. It does not acquire the lock."""
    path = Path(directory).resolve()
    if str(path) in _locked_directories:
        return os.getpid()
    try:
        # Asking needs no write access: the folder may be on a disk that has become read-only.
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


def started_with(config: Path) -> int | None:
    """Finds the process whose last arguments are `--config` and that file. Returns its pid, or None."""
    for pid in process_ids():
        with suppress(OSError):  # the process has ended meanwhile, or names another file
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            if words[-3:-2] == [b"--config"] and os.path.isabs(words[-2]) and os.path.samefile(words[-2], config):
                return pid
    return None


def process_ids() -> list[int]:
    """Returns the pids of all processes. A glob below /proc would raise if one of them ended at the wrong moment."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _query_holder_pid(fd: int) -> int | None:
    lock_info = fcntl.fcntl(fd, fcntl.F_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    lock_type, _whence, _start, _length, pid = FLOCK.unpack(lock_info)
    return None if lock_type == fcntl.F_UNLCK else int(pid)


# ------------------------------------------------------------------
# Records how a node's run ended, for the log line at the next start.

LAST_RUN: Final = "last-run"
STOPPED: Final = b"stopped\n"
RUNNING: Final = b"running\n"


def begin_run(disk: Disk, directory: str) -> str | None:
    """Records that a node is running in this directory, and returns how the previous run ended.

    The result is `stopped` after a clean shutdown, `cut_off` after a kill, halt or power failure, and None if unknown.
    """
    path = f"{directory}/{LAST_RUN}"
    previous_outcome = None
    if disk.exists(path):
        file = disk.open(path)
        try:
            previous_outcome = "stopped" if file.pread(file.size(), 0) == STOPPED else "cut_off"
        finally:
            file.close()
    _write(disk, path, RUNNING)
    return previous_outcome


def end_run(disk: Disk, directory: str) -> None:
    _write(disk, f"{directory}/{LAST_RUN}", STOPPED)


def _write(disk: Disk, path: str, content: bytes) -> None:
    """Writes the record, or deletes it if that fails: a full disk must not keep a node from running."""
    try:
        install_file(disk, path, content)
    except OSError:
        with suppress(OSError):
            disk.unlink(path)


# ------------------------------------------------------------------
# Keeps a halted node from starting again until its operator has found the cause.
#
# Docker, Kubernetes and a reboot would start it again. Then it might break its promises, or halt again and again. So it
# leaves the file `halted` in its data folder, and refuses to start while the file is there. After an entry that
# can't be applied it starts, but applies nothing from that entry on: see cluster/service/peers/skips.py.

HALTED: Final = "halted"
UNAPPLIABLE: Final = re.compile(r"\bentry (\d+) can't be applied(?: \(rollback of update (\d+)\))?")
WRITE_TIMEOUT_S: Final = 1.0  # limit for writing the file, because a disk that hangs must not keep the process alive


class StaysHalted(Exception):
    """Raised at start if the node has halted itself before, and the file is still there."""


def note_halt(directory: str, reason: str) -> None:
    """Records the reason for a halt, for the next start.

    The file is not synced, because a failing sync may be the cause. If it is lost, the node starts as after a kill.
    """

    def write() -> None:
        with suppress(OSError):
            Path(directory, HALTED).write_text(reason, encoding="utf-8")

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    writer.join(WRITE_TIMEOUT_S)


def with_remedy(reason: str) -> str:
    """Appends instructions to the reason for a halt, if the cause is an entry that cannot be applied."""
    match = UNAPPLIABLE.search(reason)
    return reason if match is None else f"{reason}. Start the node again, then run `lastgood skip {match[1]}`"


def require_not_halted(directory: str) -> None:
    """Raises StaysHalted, with the reason and the remedy, if the node has halted itself and must not start."""
    path = Path(directory, HALTED)
    if path.exists():
        reason = path.read_text(encoding="utf-8") or "its log says why"
        if UNAPPLIABLE.search(reason) is None:
            raise StaysHalted(
                f"this node halted itself: {reason}. Find the cause, then delete {path} and start it again"
            )
