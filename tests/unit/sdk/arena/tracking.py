"""Helpers for testing the dirty-page trackers that this kernel supports."""

import ctypes
import mmap

import numpy as np
import pytest

from lastgood.arena import TrackingUnavailable
from lastgood.arena.kernel import KernelTracker
from lastgood.arena.tracking import CompareTracker, Tracker

PAGE = 4096


class Memory:
    """Live pages beside what the last look saw."""

    def __init__(self, pages: int, page_size: int = PAGE) -> None:
        self.bytes = mmap.mmap(-1, pages * page_size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.bytes.madvise(mmap.MADV_NOHUGEPAGE)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.bytes))
        self.live = np.frombuffer(self.bytes, dtype=np.uint8).reshape(pages, page_size)
        self.seen = np.zeros((pages + 1, page_size), dtype=np.uint8)
        self.table = np.arange(1, pages + 1, dtype=np.uint32)
        self.page_size = page_size

    def tracker(self, kind: str) -> Tracker:
        if kind == "compare":
            return CompareTracker(self.live, self.seen, self.table)
        return KernelTracker(self.address, self.live.size, self.page_size)

    def look(self, tracker: Tracker) -> list[int]:
        pages = [int(page) for page in tracker.take_written()]
        for page in pages:
            self.seen[page + 1] = self.live[page]
        return pages


def kernel_tracks() -> str:
    """Why the kernel's way can't be tried here, or nothing."""
    try:
        Memory(1).tracker("kernel").close()
    except TrackingUnavailable as error:
        return str(error)
    return ""


WHY_NOT = kernel_tracks()
BOTH = [pytest.param("kernel", marks=pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT or "-")), "compare"]
