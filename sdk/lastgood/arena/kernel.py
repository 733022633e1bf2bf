"""Finds the written pages of a mapping with userfaultfd, in asynchronous write-protect mode, and PAGEMAP_SCAN.

The mapping is the memory of an *arena*, which saves only the pages that have changed (see `local.py`).

This requires Linux 6.7 on x86-64, or 6.10 on arm64. A scan reports the pages written since the last scan and protects
them again, atomically for each page, so no write is missed. The first write to a protected page causes a fault, which
the kernel resolves internally in about a microsecond.

A scan returns *runs* of adjacent pages. Each run has three words: start address, end address and flags. The constants
are from `linux/userfaultfd.h` and `linux/fs.h`.
"""

import ctypes
import fcntl
import mmap
import os
import platform
import struct
import sys
from contextlib import suppress
from typing import Final

import numpy as np
import numpy.typing as npt

from lastgood.arena.errors import TrackingUnavailable
from lastgood.arena.faults import FaultSampler

Pages = npt.NDArray[np.int64]

KERNEL_PAGE_BYTES: Final = mmap.PAGESIZE
_SYSCALLS: Final = {"x86_64": 323, "aarch64": 282}  # userfaultfd(2)
# This flag needs no privileges. It restricts only the faults that are delivered to a handler. Asynchronous mode has no
# handler, so writes by system calls are still tracked.
_USER_MODE_ONLY: Final = 1
_API: Final = 0xAA
_FEATURES: Final = (1 << 0) | (1 << 12) | (1 << 13) | (1 << 15)  # PAGEFAULT_FLAG_WP, shmem, WP_UNPOPULATED, WP_ASYNC
_UFFDIO_API: Final = 0xC018AA3F
_UFFDIO_REGISTER: Final = 0xC020AA00
_UFFDIO_WRITEPROTECT: Final = 0xC018AA06
_MODE_WP: Final = 2
_PAGEMAP_SCAN: Final = 0xC0606610
_SCAN_ARGUMENT: Final = struct.Struct("=12Q")  # struct pm_scan_arg
# The indexes of its fields.
_SCAN_START: Final = 2
_SCAN_END: Final = 3
_WALK_END: Final = 4  # set by the kernel to the address at which the scan stopped
_WP_MATCHING_CHECK_ASYNC: Final = 3  # PM_SCAN_WP_MATCHING | PM_SCAN_CHECK_WPASYNC
_WRITTEN: Final = 2  # PAGE_IS_WRITTEN
_RUNS_MAX: Final = 65_536
_FEW_RUNS_MAX: Final = 8  # up to this number, runs are decoded without NumPy


class KernelTracker:
    """Reports the written pages of one mapping until it is closed. Not thread-safe."""

    kind = "kernel"

    def __init__(self, address: int, size: int, page_size: int) -> None:
        """Tracks `size` bytes at `address`, both multiples of `page_size`. Raises TrackingUnavailable."""
        if page_size % KERNEL_PAGE_BYTES:
            raise TrackingUnavailable(
                f"the kernel page size is {KERNEL_PAGE_BYTES} bytes, but the arena page size is {page_size}"
            )
        self._address = address  # the address of page 0
        self._page_size = page_size
        self._page_bits = page_size.bit_length() - 1
        runs_max = min(_RUNS_MAX, size // KERNEL_PAGE_BYTES)
        self._run_buffer = np.zeros(3 * runs_max, dtype=np.uint64)
        self._run_words = self._run_buffer.data  # a memoryview reads single elements faster than NumPy does
        self._full_scan_argument = self._pack_scan_argument(address, address + size)
        self._full_scan_fields = memoryview(self._full_scan_argument).cast("Q")
        self._page_scan_argument = self._pack_scan_argument(address, address + KERNEL_PAGE_BYTES)
        self._page_scan_fields = memoryview(self._page_scan_argument).cast("Q")
        # The bounds of a full scan.
        self._scan_start = address
        self._scan_stop = address + size
        self._fault_fd = _open_userfaultfd()
        self._pagemap_fd = -1
        self._fault_sampler: FaultSampler | None = None
        with suppress(TrackingUnavailable):
            self._fault_sampler = FaultSampler()
        try:
            # The kernel fills in the last field of the first two arguments. The 1 is UFFDIO_WRITEPROTECT_MODE_WP.
            fcntl.ioctl(self._fault_fd, _UFFDIO_API, bytearray(struct.pack("=QQQ", _API, _FEATURES, 0)))
            fcntl.ioctl(self._fault_fd, _UFFDIO_REGISTER, bytearray(struct.pack("=QQQQ", address, size, _MODE_WP, 0)))
            fcntl.ioctl(self._fault_fd, _UFFDIO_WRITEPROTECT, bytearray(struct.pack("=QQQ", address, size, 1)))
            self._pagemap_fd = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
            self.take_written()
        except OSError as error:
            self.close()
            raise TrackingUnavailable(f"the kernel does not track writes: {error}") from error

    def _pack_scan_argument(self, start: int, stop: int) -> bytearray:
        runs_max = len(self._run_buffer) // 3
        buffer_address = self._run_buffer.ctypes.data
        return bytearray(
            _SCAN_ARGUMENT.pack(
                _SCAN_ARGUMENT.size,
                _WP_MATCHING_CHECK_ASYNC,
                start,
                stop,
                0,  # walk_end
                buffer_address,
                runs_max,
                0,  # max_pages: no limit
                0,  # category_inverted
                _WRITTEN,  # category_mask
                0,  # category_anyof_mask
                _WRITTEN,  # return_mask
            )
        )

    def take_written(self) -> Pages | list[int]:
        """Returns the pages written since the last call in ascending order: as a list if there are few, otherwise as an
        array.
        """
        fault_addresses = self._fault_sampler.take_addresses() if self._fault_sampler is not None else None
        if fault_addresses is not None:
            return self._scan_faulted_pages(fault_addresses)
        run_count = fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._full_scan_argument)
        if self._full_scan_fields[_WALK_END] == self._scan_stop:
            if run_count == 0:
                return []
            if run_count <= _FEW_RUNS_MAX:
                return self._decode_few_runs(run_count)
        return self._finish_scan(run_count)

    def _scan_faulted_pages(self, fault_addresses: list[int]) -> list[int]:
        """Scans only the pages that had a fault, because no others can have been written."""
        pages: list[int] = []
        scan_fields = self._page_scan_fields
        start = self._scan_start
        stop = self._scan_stop
        for address in fault_addresses:
            if start <= address < stop:
                page_address = address & -KERNEL_PAGE_BYTES
                scan_fields[_SCAN_START] = page_address
                scan_fields[_SCAN_END] = page_address + KERNEL_PAGE_BYTES
                if fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._page_scan_argument):
                    pages.append((address - start) >> self._page_bits)
        return sorted(set(pages)) if len(pages) > 1 else pages

    def _decode_few_runs(self, run_count: int) -> list[int]:
        """Like `_decode_runs`, but without NumPy, whose overhead would dominate for a few runs."""
        words = self._run_words
        address = self._address
        page_bits = self._page_bits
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
            while (end := self._resume_address(run_count)) != self._scan_stop:
                self._full_scan_fields[_SCAN_START] = end
                run_count = fcntl.ioctl(self._pagemap_fd, _PAGEMAP_SCAN, self._full_scan_argument)
                page_batches.append(self._decode_runs(run_count))
        finally:
            self._full_scan_fields[_SCAN_START] = self._scan_start
        pages = page_batches[0] if len(page_batches) == 1 else np.concatenate(page_batches)
        return pages if self._page_size == KERNEL_PAGE_BYTES else np.unique(pages)

    def _resume_address(self, run_count: int) -> int:
        """Returns the address at which a scan that found `run_count` runs has stopped.

        The kernel collects 512 runs at a time, and may report the end of such a batch although it scanned further.
        Resuming there would report a page twice if another thread has written it in the meantime.
        """
        last_run_end = self._run_words[3 * run_count - 2] if run_count else 0
        return max(self._full_scan_fields[_WALK_END], last_run_end)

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
        if self._fault_sampler is not None:
            self._fault_sampler.close()
        for fd in (self._fault_fd, self._pagemap_fd):
            if fd >= 0:
                os.close(fd)
        self._fault_fd = self._pagemap_fd = -1


def _open_userfaultfd() -> int:
    syscall_number = _SYSCALLS.get(platform.machine())
    if sys.platform != "linux" or syscall_number is None:
        raise TrackingUnavailable(f"userfaultfd is not available on {sys.platform} {platform.machine()}")
    libc = ctypes.CDLL(None, use_errno=True)
    fd: int = libc.syscall(syscall_number, os.O_CLOEXEC | os.O_NONBLOCK | _USER_MODE_ONLY)
    if fd < 0:
        raise TrackingUnavailable(f"the kernel refused userfaultfd: {os.strerror(ctypes.get_errno())}")
    return fd
