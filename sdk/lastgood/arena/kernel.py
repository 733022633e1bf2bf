"""Finds the written pages of a mapping, with the kernel's help: userfaultfd in asynchronous write-protect mode, and
PAGEMAP_SCAN.

Needs Linux 6.7 on x86-64, 6.10 on arm64. A scan reports the pages written since the last scan, and protects them again,
in one step for each page. So each write is in this report or in the next. The first write to a page after a scan causes
a fault that the kernel resolves by itself, in about a microsecond. Constants are those of `linux/userfaultfd.h` and
`linux/fs.h`.
"""

from __future__ import annotations

import ctypes
import fcntl
import logging
import mmap
import os
import platform
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from resource import RUSAGE_SELF, getrusage
from threading import get_ident
from typing import Final, Literal, Protocol

import numpy as np
import numpy.typing as npt

from lastgood.arena.errors import TrackingUnavailable
from lastgood.arena.history import Table

Pages = npt.NDArray[np.int64]

KERNEL_PAGE: Final = mmap.PAGESIZE
_SYSCALLS: Final = {"x86_64": 323, "aarch64": 282}  # userfaultfd(2)
_USER_MODE_ONLY: Final = 1  # allowed without privileges; the kernel also resolves faults inside system calls
_API: Final = 0xAA
_FEATURES: Final = (1 << 0) | (1 << 12) | (1 << 13) | (1 << 15)  # PAGEFAULT_FLAG_WP, shmem, WP_UNPOPULATED, WP_ASYNC
_UFFDIO_API: Final = 0xC018AA3F
_UFFDIO_REGISTER: Final = 0xC020AA00
_UFFDIO_WRITEPROTECT: Final = 0xC018AA06
_MODE_WP: Final = 2
_PAGEMAP_SCAN: Final = 0xC0606610
_SCAN: Final = struct.Struct("=12Q")
_WP_MATCHING_CHECK_ASYNC: Final = 3
_WRITTEN: Final = 2
_WALK_END: Final = 4
_RUNS_MAX: Final = 65_536
_FEW: Final = 8


class KernelTracker:
    """Reports the written pages of one mapping. `forget()` ends the tracking. Not thread-safe."""

    kind = "kernel"

    def __init__(self, address: int, size: int, page_size: int) -> None:
        """Tracks `size` bytes at `address`, both multiples of `page_size`. Raises TrackingUnavailable."""
        if page_size % KERNEL_PAGE:
            raise TrackingUnavailable(
                f"the kernel page size is {KERNEL_PAGE} bytes, but the arena page size is {page_size}"
            )
        self._address = address
        self._page_size = page_size
        self._shift = page_size.bit_length() - 1
        runs = min(_RUNS_MAX, size // KERNEL_PAGE)
        self._vector = np.zeros(3 * runs, dtype=np.uint64)
        self._words = self._vector.data  # faster than the array for a few numbers
        self._ask = self._question(address, address + size)
        self._answer = memoryview(self._ask).cast("Q")
        self._ask_one = self._question(address, address + KERNEL_PAGE)
        self._one = memoryview(self._ask_one).cast("Q")
        self._start = address
        self._stop = address + size
        self._fault_fd = _open_userfaultfd()
        self._pagemap_fd = -1
        self._faults: Faults | None = None
        with suppress(TrackingUnavailable):
            self._faults = Faults()
        try:
            fcntl.ioctl(self._fault_fd, _UFFDIO_API, bytearray(struct.pack("=QQQ", _API, _FEATURES, 0)))
            fcntl.ioctl(self._fault_fd, _UFFDIO_REGISTER, bytearray(struct.pack("=QQQQ", address, size, _MODE_WP, 0)))
            fcntl.ioctl(self._fault_fd, _UFFDIO_WRITEPROTECT, bytearray(struct.pack("=QQQ", address, size, 1)))
            self._pagemap_fd = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
            self.written()
        except OSError as error:
            self.forget()
            raise TrackingUnavailable(f"the kernel does not track writes: {error}") from error

    def _question(self, start: int, stop: int) -> bytearray:
        runs, vector = len(self._vector) // 3, self._vector.ctypes.data
        return bytearray(
            _SCAN.pack(_SCAN.size, _WP_MATCHING_CHECK_ASYNC, start, stop, 0, vector, runs, 0, 0, _WRITTEN, 0, _WRITTEN)
        )

    def written(self) -> Pages | list[int]:
        """Returns the pages written since the last call, ascending: a list for a few, else an array."""
        faults = self._faults.since() if self._faults is not None else None
        if faults is not None:
            return self._among(faults)
        count = fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._ask)
        if self._answer[_WALK_END] == self._stop:
            if count == 0:
                return []
            if count <= _FEW:
                return self._few(count)
        return self._many(count)

    def _among(self, faults: list[int]) -> list[int]:
        """Checks only pages that had a fault: no others can have been written."""
        pages: list[int] = []
        ask, start, stop = self._one, self._start, self._stop
        for fault in faults:
            if start <= fault < stop:
                ask[2] = first = fault & -KERNEL_PAGE
                ask[3] = first + KERNEL_PAGE
                if fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._ask_one):
                    pages.append((fault - start) >> self._shift)
        return sorted(set(pages)) if len(pages) > 1 else pages

    def _few(self, count: int) -> list[int]:
        """Decodes an answer without arrays, which would cost more than a few pages."""
        words, address, shift = self._words, self._address, self._shift
        pages: list[int] = []
        for at in range(0, 3 * count, 3):
            first = (words[at] - address) >> shift
            stop = ((words[at + 1] - address - 1) >> shift) + 1
            if pages and pages[-1] == first:  # two runs of kernel pages in one page of the arena
                first += 1
            pages.extend(range(first, stop))
        return pages

    def _many(self, count: int) -> Pages:
        """Decodes an answer, and repeats the scan if not all pages fitted into it."""
        found = [self._runs(count)]
        try:
            while (end := self._scanned_to(count)) != self._stop:
                self._answer[2] = end
                count = fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._ask)
                found.append(self._runs(count))
        finally:
            self._answer[2] = self._start
        pages = found[0] if len(found) == 1 else np.concatenate(found)
        return pages if self._page_size == KERNEL_PAGE else np.unique(pages)

    def _scanned_to(self, count: int) -> int:
        """Returns the address at which a scan that found `count` runs has stopped.

        The kernel collects 512 runs at a time, and may name the end of such a batch although it went on. A scan from
        there would report a page again if another thread has written it meanwhile.
        """
        return max(self._answer[_WALK_END], self._words[3 * count - 2] if count else 0)

    def _runs(self, count: int) -> Pages:
        runs = self._vector[: 3 * count].reshape(count, 3).astype(np.int64)
        first = (runs[:, 0] - self._address) >> self._shift
        lengths = ((runs[:, 1] - self._address - 1) >> self._shift) + 1 - first
        total = int(lengths.sum())
        # Makes one sequence 0, 1, 2 … for all runs, and shifts each part to where its run begins.
        shifts = np.repeat(first - np.concatenate(([0], np.cumsum(lengths)[:-1])), lengths)
        pages: Pages = np.arange(total, dtype=np.int64) + shifts
        return pages

    def forget(self) -> None:
        """Ends the tracking. The memory stays. Idempotent."""
        if self._faults is not None:
            self._faults.close()
        for fd in (self._fault_fd, self._pagemap_fd):
            if fd >= 0:
                os.close(fd)
        self._fault_fd = self._pagemap_fd = -1


def _open_userfaultfd() -> int:
    number = _SYSCALLS.get(platform.machine())
    if sys.platform != "linux" or number is None:
        raise TrackingUnavailable(f"no userfaultfd on {sys.platform} {platform.machine()}")
    libc = ctypes.CDLL(None, use_errno=True)
    fd: int = libc.syscall(number, os.O_CLOEXEC | os.O_NONBLOCK | _USER_MODE_ONLY)
    if fd < 0:
        raise TrackingUnavailable(f"userfaultfd is refused: {os.strerror(ctypes.get_errno())}")
    return fd


# ------------------------------------------------------------------
# Addresses of this thread's page faults, if the process had no others.
#
# The first write to a protected page is a fault. The kernel counts faults (getrusage), and reports their addresses (a
# perf event that samples each one). If there are as many reports as were counted, no other page can have been written,
# and only a few pages must be checked. In every doubtful case (a fault of another thread, one that is not reported, a
# full buffer) the numbers differ, and all pages are checked. Constants are those of `linux/perf_event.h`.

_PERF_EVENT_OPEN: Final = {"x86_64": 298, "aarch64": 241}  # perf_event_open(2)
_ATTRIBUTES: Final = struct.Struct("=IIQQQQQIIQ")  # type size config period sample_type read_format flags, wakeup, …
_SOFTWARE, _MINOR_FAULTS, _SAMPLE_ADDRESS = 1, 5, 8
_EXCLUDE_KERNEL: Final = 1 << 5  # a process without privileges may ask for no more
_EXCLUDE_HYPERVISOR: Final = 1 << 6
_CLOSE_ON_EXEC: Final = 8
_HEAD, _TAIL = 1024 // 8, 1032 // 8  # of struct perf_event_mmap_page, in words
_RING_BYTES: Final = mmap.PAGESIZE
_SAMPLE, _SAMPLE_BYTES = 9, 16  # kind and length of a report: a word of header, a word of address
_FIRST_WORD: Final = mmap.PAGESIZE // 8
_NEVER: Final = -(1 << 60)


class Faults:
    """Reads the page faults of the thread that made this object. Raises TrackingUnavailable if the kernel refuses."""

    def __init__(self) -> None:
        self._thread = get_ident()
        self._fd = _open(0)
        if self._fd < 0:
            self._fd = _open(_EXCLUDE_KERNEL)
        if self._fd < 0:
            raise TrackingUnavailable(f"perf events are refused: {os.strerror(ctypes.get_errno())}")
        try:
            self._mapping = mmap.mmap(self._fd, mmap.PAGESIZE + _RING_BYTES)
        except OSError as error:
            os.close(self._fd)
            raise TrackingUnavailable(f"cannot allocate the perf event buffer: {error}") from error
        self._words = memoryview(self._mapping).cast("Q")
        self._seen = 0
        self._minor = self._major = _NEVER

    def since(self) -> list[int] | None:
        """Returns the addresses of all page faults of the process since the last call. None if they are unknown, or too
        many.

        Each fault before this call is in this answer or an earlier one, unless one of them was None: then check all
        pages.
        """
        words, at = self._words, self._seen
        head = words[_HEAD]
        counted = getrusage(RUSAGE_SELF)
        self._seen = words[_TAIL] = words[_HEAD]
        minor, major = counted.ru_minflt - self._minor, counted.ru_majflt - self._major
        self._minor, self._major = counted.ru_minflt, counted.ru_majflt
        if get_ident() != self._thread:
            # The other thread's fault may be counted but not yet reported. It would later be taken for another one.
            self._minor = _NEVER
            return None
        # A signal handler or finalizer may cause a fault between report and count, with the same effect.
        if major or minor > _FEW or head != self._seen or head - at != minor * _SAMPLE_BYTES:
            return None
        found: list[int] = []
        while at < head:
            place = _FIRST_WORD + (at % _RING_BYTES >> 3)
            # A report of lost samples has another length, and may wrap around the end. What follows can't be decoded
            # then.
            if words[place] & 0xFFFFFFFF != _SAMPLE or place + 1 == len(words):
                return None
            found.append(words[place + 1])
            at += _SAMPLE_BYTES
        return found

    def close(self) -> None:
        """Ends the reports. Idempotent."""
        if self._fd >= 0:
            self._words.release()
            self._mapping.close()
            os.close(self._fd)
            self._fd = -1


def _open(flags: int) -> int:
    number = _PERF_EVENT_OPEN.get(platform.machine())
    if number is None:
        return -1
    flags |= _EXCLUDE_HYPERVISOR
    ask = _ATTRIBUTES.pack(_SOFTWARE, _ATTRIBUTES.size, _MINOR_FAULTS, 1, _SAMPLE_ADDRESS, 0, flags, 1 << 30, 0, 0)
    fd: int = ctypes.CDLL(None, use_errno=True).syscall(number, ask, 0, -1, -1, _CLOSE_ON_EXEC)
    return fd


# ------------------------------------------------------------------
# Two ways to find the pages written since the last look: the kernel reports them, or all pages are compared.
#
# In both, a write before a look is in its answer or an earlier one, and a write during a look is in its answer or the
# next. Comparing does not report a page that was overwritten with equal bytes.

PIECE_BYTES: Final = 1 << 18

Bytes = npt.NDArray[np.uint8]


def save(frames: Bytes, numbers: Table, live: Bytes, pages: Pages) -> None:
    """Copies `pages` to the frames `numbers`."""
    step = max(1, PIECE_BYTES // live.shape[1])
    for start in range(0, len(pages), step):
        stop = start + step
        frames[numbers[start:stop]] = live[pages[start:stop]]


def put_back(live: Bytes, frames: Bytes, table: Table, pages: Pages) -> None:
    """Copies `pages` back from the frames that `table` names."""
    step = max(1, PIECE_BYTES // live.shape[1])
    for start in range(0, len(pages), step):
        some = pages[start : start + step]
        live[some] = frames[table[some]]


def differing(live: Bytes, frames: Bytes, table: Table, pages: Pages) -> Pages:
    """Returns those of `pages` whose bytes differ from their frames."""
    found = [np.empty(0, dtype=np.int64)]
    step = max(1, PIECE_BYTES // live.shape[1])
    here, kept = live.view(np.uint64), frames.view(np.uint64)
    for start in range(0, len(pages), step):
        some = pages[start : start + step]
        found.append(some[(here[some] != kept[table[some]]).any(axis=1)])
    return np.concatenate(found)


Tracking = Literal["auto", "kernel", "compare"]

_log = logging.getLogger("lastgood.arena")
_said: set[str] = set()


class Tracker(Protocol):
    """Reports written pages. Not thread-safe."""

    kind: str

    def written(self) -> Pages | list[int]:
        """Returns the pages written since the last call, ascending, each once."""
        ...

    def forget(self) -> None:
        """Ends the tracking. Idempotent."""
        ...


class CompareTracker:
    """Compares all pages with the newest snapshot, at about 2 GB/s, however few were written."""

    kind = "compare"

    def __init__(
        self, live: npt.NDArray[np.uint8], frames: npt.NDArray[np.uint8], table: npt.NDArray[np.uint32]
    ) -> None:
        """`live` and `frames` are pages × bytes. `table` names the frame of each page in the newest snapshot."""
        self._live = live
        self._frames = frames
        self._table = table
        self._all = np.arange(len(table), dtype=np.int64)

    def written(self) -> Pages:
        return differing(self._live, self._frames, self._table, self._all)

    def forget(self) -> None:
        return None


def choose(wanted: Tracking, kernel: Callable[[], KernelTracker], compare: Callable[[], CompareTracker]) -> Tracker:
    """Returns the tracker that `wanted` names. `auto`: the kernel's if possible; otherwise compares, and logs that
    once.

    Raises TrackingUnavailable for `kernel` if the kernel refuses, ValueError for another word.
    """
    if wanted == "compare":
        return compare()
    if wanted not in ("auto", "kernel"):
        raise ValueError(f"tracking must be 'auto', 'kernel' or 'compare', not {wanted!r}")
    try:
        return kernel()
    except TrackingUnavailable as error:
        if wanted == "kernel":
            raise
        if (why := str(error)) not in _said:
            _said.add(why)
            _log.warning("arena.compares_pages: %s", why)
        return compare()
