"""Lock of a node's data folder, and files that tell how the node's last run ended.

The process that holds the lock runs the node; a pid in a file would prove nothing. A new process takes the lock after a
second or so; until then it is found by its command line. It is a POSIX record lock: the kernel drops it with the
process, and tells any process the holder's pid. The danger of such locks is that closing *any* descriptor of the file
drops them. So the process that holds the lock must not open `LOCK_NAME` again, and `holder` does not open it for the
process's own folder.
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
_held: Final[set[str]] = set()


class FolderBusy(Exception):
    def __init__(self, folder: Path, pid: int) -> None:
        super().__init__(f"{folder} is in use by process {pid}")
        self.folder = folder
        self.pid = pid


class DataLock:
    """Lock of a data folder, held from `take` until `release` or the end of the process."""

    def __init__(self, folder: Path, fd: int) -> None:
        self._folder = folder
        self._fd = fd

    @classmethod
    def take(cls, folder: str | os.PathLike[str]) -> DataLock:
        """Locks the folder, which must exist. Raises FolderBusy, and OSError if the file can't be made."""
        path = Path(folder).resolve()
        if str(path) in _held:
            raise FolderBusy(path, os.getpid())
        fd = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            pid = _ask(fd)
            os.close(fd)
            if error.errno not in (errno.EACCES, errno.EAGAIN):
                raise
            raise FolderBusy(path, pid or 0) from None
        _held.add(str(path))
        return cls(path, fd)

    def release(self) -> None:
        """Releases the folder. The file stays: if it were deleted, two processes could lock two files."""
        if self._fd >= 0:
            _held.discard(str(self._folder))
            os.close(self._fd)
            self._fd = -1


def holder(folder: str | os.PathLike[str]) -> int | None:
    """Returns the pid of the process that runs on this data folder, or None. Takes no lock, so it never disturbs."""
    path = Path(folder).resolve()
    if str(path) in _held:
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
        return _ask(fd)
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


def _ask(fd: int) -> int | None:
    answer = fcntl.fcntl(fd, fcntl.F_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    kind, _whence, _start, _length, pid = FLOCK.unpack(answer)
    return None if kind == fcntl.F_UNLCK else int(pid)


# ------------------------------------------------------------------
# Records how a node's run ended, for the log line at the next start.

LAST_RUN: Final = "last-run"
STOPPED: Final = b"stopped\n"
RUNNING: Final = b"running\n"


def begin_run(disk: Disk, folder: str) -> str | None:
    """Records that a node runs on this folder. Returns how the previous run ended: `stopped` as planned, or `cut_off`
    (killed, halted, or without power); None if that is not known."""
    path = f"{folder}/{LAST_RUN}"
    ended = None
    if disk.exists(path):
        file = disk.open(path)
        try:
            ended = "stopped" if file.pread(file.size(), 0) == STOPPED else "cut_off"
        finally:
            file.close()
    _write(disk, path, RUNNING)
    return ended


def end_run(disk: Disk, folder: str) -> None:
    _write(disk, f"{folder}/{LAST_RUN}", STOPPED)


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
WRITE_S: Final = 1.0  # limit for writing the file, because a disk that hangs must not keep the process alive


class StaysHalted(Exception):
    """Raised at start if the node has halted itself before, and the file is still there."""


def note_halt(folder: str, reason: str) -> None:
    """Leaves the reason for the next start. The file is not synced, since syncs may be the cause: if it is lost, the
    node starts as after a kill."""

    def write() -> None:
        with suppress(OSError):
            Path(folder, HALTED).write_text(reason, encoding="utf-8")

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    writer.join(WRITE_S)


def with_remedy(reason: str) -> str:
    """Adds to the reason of a halt what to do, if it is an entry that can't be applied."""
    found = UNAPPLIABLE.search(reason)
    return reason if found is None else f"{reason}. Start the node again, then run `lastgood skip {found[1]}`"


def require_not_halted(folder: str) -> None:
    """Raises StaysHalted, with the reason and the remedy, if the node has halted itself and must not start."""
    path = Path(folder, HALTED)
    if path.exists():
        reason = path.read_text(encoding="utf-8") or "its log says why"
        if UNAPPLIABLE.search(reason) is None:
            raise StaysHalted(
                f"this node halted itself: {reason}. Find the cause, then delete {path} and start it again"
            )
