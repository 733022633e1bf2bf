"""Interface to the disk. All durable data goes through `Disk`, so that tests can simulate a power failure between any
two operations.

The fake is `chaos.sim.disk.SimDisk`; tests/contract/test_disk.py holds both to the same behaviour. Paths are strings.
Errors are OSError as the kernel gives them (ENOSPC, EIO, FileNotFoundError, FileExistsError).
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Protocol, TypeAlias

from lastgood.files.durable import overwrite_in_place

Buffer: TypeAlias = bytes | bytearray | memoryview

IOV_MAX: Final = 1024  # Linux: buffers that one pwritev takes
_HAS_PWRITEV: Final = hasattr(os, "pwritev")  # depends on the build of Python
_WAIT_BEFORE, _WRITE, _WAIT_AFTER = 1, 2, 4  # SYNC_FILE_RANGE_* of linux/fs.h
_libc: Final = ctypes.CDLL(None, use_errno=True)


class File(Protocol):
    """An open file. Reads and writes name their offset, so that threads can share it."""

    path: str

    def pread(self, nbytes: int, offset: int) -> bytes:
        """Bytes from `offset`; fewer than `nbytes` only at the end of the file."""

    def pwrite(self, buffer: Buffer, offset: int) -> None:
        """Writes all of `buffer`, or raises. Not durable before `fdatasync`."""

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        """Writes all of `buffers` one after the other from `offset`, or raises."""

    def fallocate(self, nbytes: int) -> None:
        """Makes the file at least `nbytes` long with disk space behind the new bytes, which read as zero."""

    def truncate(self, nbytes: int) -> None:
        """Sets the length. Not durable before `fdatasync`."""

    def fdatasync(self) -> None:
        """Makes written bytes and the length durable. If it raises, they may be lost even if a retry succeeds."""

    def write_back(self, offset: int, nbytes: int, *, wait: bool = True) -> None:
        """Starts to write this range to the disk, so that the next `fdatasync` has less to do. With `wait`, blocks
        until it is written.

        Guarantees no durability. If it raises, the bytes may be lost, and the next `fdatasync` may not report that
        again.
        """

    def size(self) -> int:
        """Length in bytes."""

    def map(self, nbytes: int) -> memoryview:
        """Maps the first `nbytes` of the file, shared: `pread` sees what is written there, and `fdatasync` makes it
        durable.

        The file must be at least that long. Earlier mappings stay valid and show the same bytes.
        """

    def close(self) -> None:
        """Closes; does not make anything durable. Closing twice is fine."""

    def fileno(self) -> int:
        """The file descriptor; -1 if the file is closed or simulated."""


def read_or_nothing(file: File, nbytes: int, offset: int) -> bytes:
    """Reads like `pread`, but returns b"" if the disk can't read these bytes (EIO). Their checksum fails then, so the
    caller treats them as damaged."""
    try:
        return file.pread(nbytes, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""


def is_disk_full(error: Exception) -> bool:
    """True if the error means that the disk, or a quota on it, is full. LMDB's errors say so only in their text."""
    codes = (errno.ENOSPC, errno.EDQUOT)
    return getattr(error, "errno", None) in codes or any(os.strerror(code) in str(error) for code in codes)


class Disk(Protocol):
    """A file system. Names (create, rename, unlink) are durable only after `fsync_dir` of their folder."""

    def open(self, path: str, *, create: bool = False, exclusive: bool = False) -> File:
        """Opens for reading and writing. `create` makes a missing file; `exclusive` then refuses an existing one."""

    def makedirs(self, path: str) -> None:
        """Makes the folder and its parents, durably."""

    def exists(self, path: str) -> bool: ...

    def listdir(self, path: str) -> list[str]:
        """Names in the folder, sorted."""

    def rename(self, source: str, target: str) -> None:
        """Renames atomically and replaces `target`."""

    def unlink(self, path: str) -> None: ...

    def fsync_dir(self, path: str) -> None:
        """Makes the names in the folder durable."""

    def free_bytes(self, path: str) -> int:
        """Bytes that may still be allocated on the file system of `path`."""

    def total_bytes(self, path: str) -> int:
        """Size of the file system of `path`."""

    def entropy(self, nbytes: int) -> bytes:
        """Random bytes for salts, so that what is left of an old file is not taken for new data. They come from
        the disk so that a simulated run can be repeated."""


def extend(fd: int, nbytes: int) -> None:
    """Makes a file at least `nbytes` long, and allocates the new range. Only that: XFS and ZFS want free space for the
    whole range that they are given, even where it is allocated already."""
    size = os.fstat(fd).st_size
    if nbytes > size:
        os.posix_fallocate(fd, size, nbytes - size)


class RealFile:
    """A file of the operating system."""

    def __init__(self, path: str, fd: int) -> None:
        self.path = path
        self._fd = fd

    def pread(self, nbytes: int, offset: int) -> bytes:
        got = os.pread(self._fd, nbytes, offset)
        if len(got) == nbytes or not got:
            return got
        parts = [got]
        have = len(got)
        while have < nbytes:
            more = os.pread(self._fd, nbytes - have, offset + have)
            if not more:
                break
            parts.append(more)
            have += len(more)
        return b"".join(parts)

    def pwrite(self, buffer: Buffer, offset: int) -> None:
        wrote = os.pwrite(self._fd, buffer, offset)
        if wrote != len(buffer):
            rest = memoryview(buffer)[wrote:]
            while rest:
                offset += wrote
                wrote = os.pwrite(self._fd, rest, offset)
                rest = rest[wrote:]

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        for start in range(0, len(buffers), IOV_MAX):
            part = buffers[start : start + IOV_MAX]
            want = sum(map(len, part))
            wrote = os.pwritev(self._fd, part, offset) if _HAS_PWRITEV else 0
            if wrote != want:
                self.pwrite(memoryview(b"".join(part))[wrote:], offset + wrote)
            offset += want

    def fallocate(self, nbytes: int) -> None:
        extend(self._fd, nbytes)

    def truncate(self, nbytes: int) -> None:
        os.ftruncate(self._fd, nbytes)

    def fdatasync(self) -> None:
        os.fdatasync(self._fd)

    def write_back(self, offset: int, nbytes: int, *, wait: bool = True) -> None:
        # Writes mapped pages too. msync would also commit the journal of the file system each time.
        how = _WAIT_BEFORE | _WRITE | _WAIT_AFTER if wait else _WRITE
        if _libc.sync_file_range(self._fd, ctypes.c_int64(offset), ctypes.c_int64(nbytes), how):
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code), self.path)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def map(self, nbytes: int) -> memoryview:
        return memoryview(mmap.mmap(self._fd, nbytes))

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)

    def fileno(self) -> int:
        return self._fd

    def __del__(self) -> None:
        with suppress(OSError):
            self.close()


@contextmanager
def _opened(folder: str) -> Iterator[int]:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


def _statvfs(path: str) -> os.statvfs_result:
    """Calls `statvfs` and repeats it after a signal, which can interrupt it on network file systems. Python repeats the
    other calls of this file by itself."""
    while True:
        try:
            return os.statvfs(path)
        except InterruptedError:
            continue


class RealDisk:
    """The operating system's file system."""

    def open(self, path: str, *, create: bool = False, exclusive: bool = False) -> RealFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0) | (os.O_EXCL if exclusive else 0)
        return RealFile(path, os.open(path, flags, 0o600))

    def makedirs(self, path: str) -> None:
        missing = []
        while path and not os.path.isdir(path):
            missing.append(path)
            path = os.path.dirname(path)
        for folder in reversed(missing):
            with suppress(FileExistsError):
                os.mkdir(folder, mode=0o700)
            with _opened(folder) as fd:
                overwrite_in_place(fd)  # no copy-on-write for new files in it
            self.fsync_dir(os.path.dirname(folder) or ".")

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def fsync_dir(self, path: str) -> None:
        with _opened(path) as fd:
            os.fsync(fd)

    def free_bytes(self, path: str) -> int:
        found = _statvfs(path)  # called for each log entry, so it must be fast
        return found.f_bavail * found.f_frsize

    def total_bytes(self, path: str) -> int:
        found = _statvfs(path)
        return found.f_blocks * found.f_frsize

    def entropy(self, nbytes: int) -> bytes:
        return os.urandom(nbytes)


def install_file(disk: Disk, path: str, content: Buffer) -> None:
    """Puts `content` at `path`; a power cut leaves the old file or the new one: sync, rename, sync the folder."""
    staged = disk.open(path + ".new", create=True)
    try:
        staged.truncate(0)
        staged.pwrite(content, 0)
        staged.fdatasync()
    finally:
        staged.close()
    disk.rename(path + ".new", path)
    # A rename alone can vanish on power loss: tests/unit/wal/test_disk.py::test_install_file_survives_a_cut_anywhere
    disk.fsync_dir(os.path.dirname(path))
