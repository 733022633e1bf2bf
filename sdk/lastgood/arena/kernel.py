"""Finds the written pages of a mapping with userfaultfd, in asynchronous write-protect mode, and PAGEMAP_SCAN.

This requires Linux 6.7 on x86-64, or 6.10 on arm64. A scan reports the pages written since the last scan and protects
them again, atomically for each page, so no write is missed. The first write to a protected page causes a fault, which
the kernel resolves internally in about a microsecond.

A scan returns *runs* of adjacent pages. Each run has three words: start address, end address and flags. The constants
are from `linux/userfaultfd.h` and `linux/fs.h`.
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
_SCAN_ARGUMENT: Final = struct.Struct("=12Q")
_WP_MATCHING_CHECK_ASYNC: Final = 3
_WRITTEN: Final = 2
_WALK_END: Final = 4
_RUNS_MAX: Final = 65_536
_FEW_RUNS_MAX: Final = 8


class KernelTracker:
    """Reports the written pages of one mapping until it is closed. Not thread-safe."""

    kind = "kernel"

    def __init__(self, address: int, size: int, page_size: int) -> None:
        """Tracks `size` bytes at `address`, both multiples of `page_size`. Raises TrackingUnavailable."""
        if page_size % KERNEL_PAGE:
            raise TrackingUnavailable(
                f"the kernel page size is {KERNEL_PAGE} bytes, but the arena page size is {page_size}"
            )
        self._address = address
        self._page_size = page_size
        self._page_bits = page_size.bit_length() - 1
        runs_max = min(_RUNS_MAX, size // KERNEL_PAGE)
        self._run_buffer = np.zeros(3 * runs_max, dtype=np.uint64)
        self._words = self._run_buffer.data  # faster than the array for a few numbers
        self._full_scan = self._pack_scan_argument(address, address + size)
        self._full_scan_fields = memoryview(self._full_scan).cast("Q")
        self._page_scan = self._pack_scan_argument(address, address + KERNEL_PAGE)
        self._page_scan_fields = memoryview(self._page_scan).cast("Q")
        self._start = address
        self._stop = address + size
        self._fault_fd = _open_userfaultfd()
        self._pagemap_fd = -1
        self._faults: FaultSampler | None = None
        with suppress(TrackingUnavailable):
            self._faults = FaultSampler()
        try:
            fcntl.ioctl(self._fault_fd, _UFFDIO_API, bytearray(struct.pack("=QQQ", _API, _FEATURES, 0)))
            fcntl.ioctl(self._fault_fd, _UFFDIO_REGISTER, bytearray(struct.pack("=QQQQ", address, size, _MODE_WP, 0)))
            fcntl.ioctl(self._fault_fd, _UFFDIO_WRITEPROTECT, bytearray(struct.pack("=QQQ", address, size, 1)))
            self._pagemap_fd = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
            self.take_written()
        except OSError as error:
            self.close()
            raise TrackingUnavailable(f"the kernel does not track writes: {error}") from error

    def _pack_scan_argument(self, start: int, stop: int) -> bytearray:
        runs_max, buffer_address = len(self._run_buffer) // 3, self._run_buffer.ctypes.data
        return bytearray(
            _SCAN_ARGUMENT.pack(
                _SCAN_ARGUMENT.size,
                _WP_MATCHING_CHECK_ASYNC,
                start,
                stop,
                0,
                buffer_address,
                runs_max,
                0,
                0,
                _WRITTEN,
                0,
                _WRITTEN,
            )
        )

    def take_written(self) -> Pages | list[int]:
        """Returns the pages written since the last call in ascending order: as a list if there are few, otherwise as an
        array.
        """
        fault_addresses = self._faults.take_addresses() if self._faults is not None else None
        if fault_addresses is not None:
            return self._scan_faulted_pages(fault_addresses)
        run_count = fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._full_scan)
        if self._full_scan_fields[_WALK_END] == self._stop:
            if run_count == 0:
                return []
            if run_count <= _FEW_RUNS_MAX:
                return self._decode_few_runs(run_count)
        return self._finish_scan(run_count)

    def _scan_faulted_pages(self, faults: list[int]) -> list[int]:
        """Checks only pages that had a fault: no others can have been written."""
        pages: list[int] = []
        ask, start, stop = self._page_scan_fields, self._start, self._stop
        for fault in faults:
            if start <= fault < stop:
                ask[2] = first = fault & -KERNEL_PAGE
                ask[3] = first + KERNEL_PAGE
                if fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._page_scan):
                    pages.append((fault - start) >> self._page_bits)
        return sorted(set(pages)) if len(pages) > 1 else pages

    def _decode_few_runs(self, run_count: int) -> list[int]:
        """Decodes an answer without arrays, which would cost more than a few pages."""
        words, address, page_bits = self._words, self._address, self._page_bits
        pages: list[int] = []
        for word_index in range(0, 3 * run_count, 3):
            first_page = (words[word_index] - address) >> page_bits
            stop_page = ((words[word_index + 1] - address - 1) >> page_bits) + 1
            if pages and pages[-1] == first_page:  # two runs of kernel pages in one page of the arena
                first_page += 1
            pages.extend(range(first_page, stop_page))
        return pages

    def _finish_scan(self, run_count: int) -> Pages:
        """Decodes the result of a scan, and resumes the scan until it has covered the whole mapping."""
        page_batches = [self._decode_runs(run_count)]
        try:
            while (end := self._scan_end(run_count)) != self._stop:
                self._full_scan_fields[2] = end
                run_count = fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._full_scan)
                page_batches.append(self._decode_runs(run_count))
        finally:
            self._full_scan_fields[2] = self._start
        pages = page_batches[0] if len(page_batches) == 1 else np.concatenate(page_batches)
        return pages if self._page_size == KERNEL_PAGE else np.unique(pages)

    def _scan_end(self, run_count: int) -> int:
        """Returns the address at which a scan that found `count` runs has stopped.

        The kernel collects 512 runs at a time, and may name the end of such a batch although it went on. A scan from
        there would report a page again if another thread has written it meanwhile.
        """
        return max(self._full_scan_fields[_WALK_END], self._words[3 * run_count - 2] if run_count else 0)

    def _decode_runs(self, run_count: int) -> Pages:
        """Expands the runs in the buffer into the numbers of arena pages."""
        runs = self._run_buffer[: 3 * run_count].reshape(run_count, 3).astype(np.int64)
        first_pages = (runs[:, 0] - self._address) >> self._page_bits
        lengths = ((runs[:, 1] - self._address - 1) >> self._page_bits) + 1 - first_pages
        page_count = int(lengths.sum())
        # Makes one sequence 0, 1, 2 … for all runs, and shifts each part to where its run begins.
        shifts = np.repeat(first_pages - np.concatenate(([0], np.cumsum(lengths)[:-1])), lengths)
        pages: Pages = np.arange(page_count, dtype=np.int64) + shifts
        return pages

    def close(self) -> None:
        """Stops tracking, without affecting the memory. Idempotent."""
        if self._faults is not None:
            self._faults.close()
        for fd in (self._fault_fd, self._pagemap_fd):
            if fd >= 0:
                os.close(fd)
        self._fault_fd = self._pagemap_fd = -1


def _open_userfaultfd() -> int:
    syscall_number = _SYSCALLS.get(platform.machine())
    if sys.platform != "linux" or syscall_number is None:
        raise TrackingUnavailable(f"no userfaultfd on {sys.platform} {platform.machine()}")
    libc = ctypes.CDLL(None, use_errno=True)
    fd: int = libc.syscall(syscall_number, os.O_CLOEXEC | os.O_NONBLOCK | _USER_MODE_ONLY)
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
_PERF_EVENT_ATTR: Final = struct.Struct(
    "=IIQQQQQIIQ"
)  # type size config period sample_type read_format flags, wakeup, …
_SOFTWARE, _MINOR_FAULTS, _SAMPLE_ADDRESS = 1, 5, 8
_EXCLUDE_KERNEL: Final = 1 << 5  # a process without privileges may ask for no more
_EXCLUDE_HYPERVISOR: Final = 1 << 6
_CLOSE_ON_EXEC: Final = 8
_HEAD, _TAIL = 1024 // 8, 1032 // 8  # of struct perf_event_mmap_page, in words
_RING_BYTES: Final = mmap.PAGESIZE
_SAMPLE, _SAMPLE_BYTES = 9, 16  # kind and length of a report: a word of header, a word of address
_RING_START_WORD: Final = mmap.PAGESIZE // 8
_UNKNOWN_TOTAL: Final = -(1 << 60)


class FaultSampler:
    """Samples the page faults of the thread that created it. Raises TrackingUnavailable if the kernel refuses."""

    def __init__(self) -> None:
        self._thread = get_ident()
        self._fd = _open_perf_event(0)
        if self._fd < 0:
            self._fd = _open_perf_event(_EXCLUDE_KERNEL)
        if self._fd < 0:
            raise TrackingUnavailable(f"perf events are refused: {os.strerror(ctypes.get_errno())}")
        try:
            self._mapping = mmap.mmap(self._fd, mmap.PAGESIZE + _RING_BYTES)
        except OSError as error:
            os.close(self._fd)
            raise TrackingUnavailable(f"cannot allocate the perf event buffer: {error}") from error
        self._words = memoryview(self._mapping).cast("Q")
        self._read_offset = 0
        self._minor_total = self._major_total = _UNKNOWN_TOTAL

    def take_addresses(self) -> list[int] | None:
        """Returns the addresses of all page faults of the process since the last call. None if they are unknown, or too
        many.

        Each fault before this call is in this answer or an earlier one, unless one of them was None: then check all
        pages.
        """
        words, at = self._words, self._read_offset
        head = words[_HEAD]
        counted = getrusage(RUSAGE_SELF)
        self._read_offset = words[_TAIL] = words[_HEAD]
        minor, major = counted.ru_minflt - self._minor_total, counted.ru_majflt - self._major_total
        self._minor_total, self._major_total = counted.ru_minflt, counted.ru_majflt
        if get_ident() != self._thread:
            # The other thread's fault may be counted but not yet reported. It would later be taken for another one.
            self._minor_total = _UNKNOWN_TOTAL
            return None
        # A signal handler or finalizer may cause a fault between report and count, with the same effect.
        if major or minor > _FEW_RUNS_MAX or head != self._read_offset or head - at != minor * _SAMPLE_BYTES:
            return None
        found: list[int] = []
        while at < head:
            place = _RING_START_WORD + (at % _RING_BYTES >> 3)
            # A report of lost samples has another length, and may wrap around the end. What follows can't be decoded
            # then.
            if words[place] & 0xFFFFFFFF != _SAMPLE or place + 1 == len(words):
                return None
            found.append(words[place + 1])
            at += _SAMPLE_BYTES
        return found

    def close(self) -> None:
        """Stops sampling. Idempotent."""
        if self._fd >= 0:
            self._words.release()
            self._mapping.close()
            os.close(self._fd)
            self._fd = -1


def _open_perf_event(flags: int) -> int:
    syscall_number = _PERF_EVENT_OPEN.get(platform.machine())
    if syscall_number is None:
        return -1
    flags |= _EXCLUDE_HYPERVISOR
    attributes = _PERF_EVENT_ATTR.pack(
        _SOFTWARE, _PERF_EVENT_ATTR.size, _MINOR_FAULTS, 1, _SAMPLE_ADDRESS, 0, flags, 1 << 30, 0, 0
    )
    fd: int = ctypes.CDLL(None, use_errno=True).syscall(syscall_number, attributes, 0, -1, -1, _CLOSE_ON_EXEC)
    return fd


# ------------------------------------------------------------------
# Two ways to find the pages written since the last look: the kernel reports them, or all pages are compared.
#
# In both, a write before a look is in its answer or an earlier one, and a write during a look is in its answer or the
# next. Comparing does not report a page that was overwritten with equal bytes.

CHUNK_BYTES: Final = 1 << 18

PageArray = npt.NDArray[np.uint8]


def copy_to_frames(frames: PageArray, frame_numbers: Table, live: PageArray, pages: Pages) -> None:
    """Copies each of `pages` to the corresponding frame in `frame_numbers`."""
    pages_per_chunk = max(1, CHUNK_BYTES // live.shape[1])
    for start in range(0, len(pages), pages_per_chunk):
        stop = start + pages_per_chunk
        frames[frame_numbers[start:stop]] = live[pages[start:stop]]


def copy_from_frames(live: PageArray, frames: PageArray, table: Table, pages: Pages) -> None:
    """Restores `pages` from the frames to which `table` maps them."""
    pages_per_chunk = max(1, CHUNK_BYTES // live.shape[1])
    for start in range(0, len(pages), pages_per_chunk):
        chunk = pages[start : start + pages_per_chunk]
        live[chunk] = frames[table[chunk]]


def differing_pages(live: PageArray, frames: PageArray, table: Table, pages: Pages) -> Pages:
    """Returns those of `pages` whose bytes differ from their frames."""
    page_batches = [np.empty(0, dtype=np.int64)]
    pages_per_chunk = max(1, CHUNK_BYTES // live.shape[1])
    here, kept = live.view(np.uint64), frames.view(np.uint64)
    for start in range(0, len(pages), pages_per_chunk):
        chunk = pages[start : start + pages_per_chunk]
        page_batches.append(chunk[(here[chunk] != kept[table[chunk]]).any(axis=1)])
    return np.concatenate(page_batches)


Tracking = Literal["auto", "kernel", "compare"]

_log = logging.getLogger("lastgood.arena")
_logged_reasons: set[str] = set()


class Tracker(Protocol):
    """Reports written pages. Not thread-safe."""

    kind: str

    def take_written(self) -> Pages | list[int]:
        """Returns the pages written since the last call, in ascending order and without duplicates."""
        ...

    def close(self) -> None:
        """Ends the tracking. Idempotent."""
        ...


class CompareTracker:
    """Compares all pages with the newest snapshot, at about 2 GB/s, however few were written."""

    kind = "compare"

    def __init__(
        self, live: npt.NDArray[np.uint8], frames: npt.NDArray[np.uint8], table: npt.NDArray[np.uint32]
    ) -> None:
        """`live` and `frames` have one row for each page. `table` maps pages to their frames in the newest snapshot."""
        self._live = live
        self._frames = frames
        self._table = table
        self._all_pages = np.arange(len(table), dtype=np.int64)

    def take_written(self) -> Pages:
        return differing_pages(self._live, self._frames, self._table, self._all_pages)

    def close(self) -> None:
        return None


def choose_tracker(
    mode: Tracking,
    create_kernel_tracker: Callable[[], KernelTracker],
    create_compare_tracker: Callable[[], CompareTracker],
) -> Tracker:
    """Creates the tracker for `mode`. The mode `auto` falls back to comparing, and logs each reason for that once.

    Raises TrackingUnavailable if the mode `kernel` is not supported, and ValueError for an unknown mode.
    """
    if mode == "compare":
        return create_compare_tracker()
    if mode not in ("auto", "kernel"):
        raise ValueError(f"tracking must be 'auto', 'kernel' or 'compare', not {mode!r}")
    try:
        return create_kernel_tracker()
    except TrackingUnavailable as error:
        if mode == "kernel":
            raise
        if (reason := str(error)) not in _logged_reasons:
            _logged_reasons.add(reason)
            _log.warning("arena.compares_pages: %s", reason)
        return create_compare_tracker()
