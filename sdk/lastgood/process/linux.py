"""Linux constants and functions that a build of Python may lack.

Python exposes only the names that were in the C headers when it was built, and portable builds, such as conda-forge's,
use old headers. All other code therefore takes only POSIX and BSD names from `socket`, `os`, `mmap` and `fcntl`, which
tests/tidy/test_portable.py enforces. The values are those of x86-64 and aarch64.
"""

import ctypes
import errno
import mmap
import os
import socket
import sys
from contextlib import suppress
from functools import cache
from typing import Final

TCP_KEEPIDLE: Final = 4
TCP_KEEPINTVL: Final = 5
TCP_KEEPCNT: Final = 6
TCP_INFO: Final = 11
TCP_CONGESTION: Final = 13
TCP_USER_TIMEOUT: Final = 18
TCP_NOTSENT_LOWAT: Final = 25
MSG_CMSG_CLOEXEC: Final = 0x4000_0000

MFD_CLOEXEC: Final = 1
MFD_ALLOW_SEALING: Final = 2
MFD_NOEXEC_SEAL: Final = 8  # since Linux 6.3

F_SETPIPE_SZ: Final = 1031
F_ADD_SEALS: Final = 1033
F_SEAL_SEAL: Final = 1
F_SEAL_SHRINK: Final = 2
F_SEAL_GROW: Final = 4
F_SEAL_WRITE: Final = 8

POSIX_FADV_DONTNEED: Final = 4
MADV_NOHUGEPAGE: Final = 15
M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3

# These two differ on some other architectures, so Python's value takes precedence.
SO_PEERCRED: Final[int] = getattr(socket, "SO_PEERCRED", 17)
MAP_NORESERVE: Final[int] = getattr(mmap, "MAP_NORESERVE", 0x4000)


def memfd_create(name: str, flags: int) -> int:
    """Creates a file in memory, and returns its descriptor. Raises OSError."""
    return _call_libc("memfd_create", os.fsencode(name), flags)


def eventfd() -> int:
    """Creates a non-blocking event counter, and returns its descriptor. Raises OSError."""
    return _call_libc("eventfd", 0, os.O_NONBLOCK | os.O_CLOEXEC)


def _call_libc(name: str, *arguments: bytes | int) -> int:
    function = getattr(_libc(), name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    result: int = function(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def widen_pipe(descriptor: int) -> None:
    """Enlarges a pipe's buffer to 1 MiB, if the system allows it.

    With the default of 64 KiB, the writer and the reader of a long message wait for each other dozens of times.
    """
    with suppress(OSError):
        if sys.platform == "linux":
            import fcntl  # not available on Windows

            fcntl.fcntl(descriptor, F_SETPIPE_SZ, 1 << 20)


def start_write_back(descriptor: int, offset: int, nbytes: int) -> None:
    """Starts flushing a range of a file to disk, if the system allows it. Dirty pages remain in the page cache."""
    with suppress(OSError):
        if sys.platform == "linux":
            os.posix_fadvise(descriptor, offset, nbytes, POSIX_FADV_DONTNEED)


def reuse_buffers() -> None:
    """Makes glibc retain up to 16 MiB of freed memory.

    By default it immediately returns large buffers to the system, so each new one costs a page fault per page. The
    setting affects the whole process, so only command-line tools may use it.
    """
    with suppress(OSError):
        _call_libc("mallopt", M_MMAP_THRESHOLD, 4 << 20)
        _call_libc("mallopt", M_TRIM_THRESHOLD, 16 << 20)
