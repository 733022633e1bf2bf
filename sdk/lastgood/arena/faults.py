"""Reports the addresses of recent page faults, so that the kernel tracker can avoid scanning the whole arena.

The first write to a protected page causes a fault. `getrusage` counts the faults of the process, and a perf event
samples the address of each fault of one thread. If the number of samples equals the count, no other page can have been
written. In every uncertain case (a fault in another thread, an unsampled fault, a full buffer), the numbers differ and
the caller must scan all pages. The constants are from `linux/perf_event.h`.
"""

import ctypes
import mmap
import os
import platform
import struct
from resource import RUSAGE_SELF, getrusage
from threading import get_ident
from typing import Final

from lastgood.arena.errors import TrackingUnavailable

_PERF_EVENT_OPEN: Final = {"x86_64": 298, "aarch64": 241}  # perf_event_open(2)
# type size config sample_period sample_type read_format flags wakeup_events bp_type bp_addr
_PERF_EVENT_ATTR: Final = struct.Struct("=IIQQQQQIIQ")
_SOFTWARE: Final = 1  # PERF_TYPE_SOFTWARE
_MINOR_FAULTS: Final = 5  # PERF_COUNT_SW_PAGE_FAULTS_MIN
_SAMPLE_ADDRESS: Final = 8  # PERF_SAMPLE_ADDR
_EXCLUDE_KERNEL: Final = 1 << 5  # required for an unprivileged process
_EXCLUDE_HYPERVISOR: Final = 1 << 6
_CLOSE_ON_EXEC: Final = 8
# The word indexes of data_head and data_tail in struct perf_event_mmap_page.
_HEAD: Final = 1024 // 8
_TAIL: Final = 1032 // 8
_RING_BYTES: Final = mmap.PAGESIZE
_RING_START_WORD: Final = mmap.PAGESIZE // 8
_SAMPLE: Final = 9  # PERF_RECORD_SAMPLE
_SAMPLE_BYTES: Final = 16  # a header word and an address
_FAULTS_MAX: Final = 8  # with more faults, the caller scans all pages instead
_UNKNOWN_TOTAL: Final = -(1 << 60)  # makes the next count of new faults exceed the limit


class FaultSampler:
    """Records each page fault of the thread that created it. Raises TrackingUnavailable if the kernel refuses."""

    def __init__(self) -> None:
        self._thread = get_ident()
        self._fd = _open_perf_event(0)
        if self._fd < 0:
            self._fd = _open_perf_event(_EXCLUDE_KERNEL)
        if self._fd < 0:
            raise TrackingUnavailable(f"the kernel refused perf events: {os.strerror(ctypes.get_errno())}")
        try:
            self._mapping = mmap.mmap(self._fd, mmap.PAGESIZE + _RING_BYTES)
        except OSError as error:
            os.close(self._fd)
            raise TrackingUnavailable(f"cannot allocate the perf event buffer: {error}") from error
        self._words = memoryview(self._mapping).cast("Q")
        self._read_offset = 0
        self._minor_total = self._major_total = _UNKNOWN_TOTAL

    def take_addresses(self) -> list[int] | None:
        """Returns the addresses of all page faults of the process since the last call.

        Returns None if they are unknown or too numerous, in which case the caller must scan all pages.
        """
        words = self._words
        offset = self._read_offset
        head = words[_HEAD]
        usage = getrusage(RUSAGE_SELF)
        self._read_offset = words[_TAIL] = words[_HEAD]
        minor_faults = usage.ru_minflt - self._minor_total
        major_faults = usage.ru_majflt - self._major_total
        self._minor_total = usage.ru_minflt
        self._major_total = usage.ru_majflt
        if get_ident() != self._thread:
            # A fault of the sampled thread may be counted but not yet sampled. The next call would mistake its sample
            # for that of another fault.
            self._minor_total = _UNKNOWN_TOTAL
            return None
        # A signal handler or a finalizer can cause a fault between the two reads of the head, with the same effect.
        has_head_moved = head != self._read_offset
        are_all_sampled = head - offset == minor_faults * _SAMPLE_BYTES
        if major_faults or minor_faults > _FAULTS_MAX or has_head_moved or not are_all_sampled:
            return None
        addresses: list[int] = []
        while offset < head:
            header_index = _RING_START_WORD + (offset % _RING_BYTES >> 3)
            # A record of lost samples has a different length, so later samples may wrap around the end of the ring.
            record_type = words[header_index] & 0xFFFFFFFF
            if record_type != _SAMPLE or header_index + 1 == len(words):
                return None
            addresses.append(words[header_index + 1])
            offset += _SAMPLE_BYTES
        return addresses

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
    # A sample period of 1 records every fault. The wakeup threshold is high because nothing polls the descriptor.
    attributes = _PERF_EVENT_ATTR.pack(
        _SOFTWARE, _PERF_EVENT_ATTR.size, _MINOR_FAULTS, 1, _SAMPLE_ADDRESS, 0, flags, 1 << 30, 0, 0
    )
    # The arguments 0, -1 and -1 select this thread, any CPU and no event group.
    fd: int = ctypes.CDLL(None, use_errno=True).syscall(syscall_number, attributes, 0, -1, -1, _CLOSE_ON_EXEC)
    return fd
