"""File operations that `os` lacks: complete writes, synced folders, and files that btrfs overwrites in place."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from typing import Final

from lastgood import linux

_GET_FLAGS: Final = 0x80086601  # FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_NOCOW_FL of linux/fs.h
_SET_FLAGS: Final = 0x40086602
_NO_COPY_ON_WRITE: Final = 0x0080_0000


def write_at(fd: int, content: bytes, offset: int) -> int:
    """Writes all of `content`, which one call of `pwrite` need not do. Returns the offset behind it."""
    view = memoryview(content)
    while view:
        written = os.pwrite(fd, view, offset)
        view, offset = view[written:], offset + written
    return offset


def write_through(fd: int, content: bytes, offset: int) -> None:
    """Writes all of `content`, and on Linux starts to write it to the disk. The sync at a file's end is short then."""
    write_at(fd, content, offset)
    linux.start_write_back(fd, offset, len(content))


def sync_folder(path: str | os.PathLike[str]) -> None:
    """Syncs a folder, so that the names in it survive a power cut."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def overwrite_in_place(fd: int) -> None:
    """Tells btrfs to overwrite a new file, or all files that will be made in a folder, in place.

    Otherwise btrfs needs new space for each change. On a full disk a write to a mapped page would then kill the
    process. Other file systems refuse the call, which is ignored.
    """
    import fcntl  # not available on Windows

    flags = bytearray(4)
    with suppress(OSError):
        fcntl.ioctl(fd, _GET_FLAGS, flags)
        fcntl.ioctl(fd, _SET_FLAGS, struct.pack("=I", struct.unpack("=I", flags)[0] | _NO_COPY_ON_WRITE))
