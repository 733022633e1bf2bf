"""Settings of an arena, checked as a whole before anything is opened."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

from lastgood.arena.kernel import Tracking

SIZE_MAX: Final = 64 << 30
RING_MAX: Final = 1024


@dataclass(frozen=True)
class Settings:
    """Settings of an arena.

    `ring`: number of snapshots kept. `ring_bytes_max`: limit for before-images, 0 for four times the size; the oldest
    snapshots are dropped first. `leases_max`: number of snapshots that readers may use at the same time; each may take
    as much room as the arena. `path`: folder for the files; without it the ring is in memory and ends with the process.
    `durable`: snapshots are synced to disk before a call returns, so they survive a power cut; otherwise they only
    survive the process. `wait_s`: time limit for `steady()`.
    """

    page_size: int = 4096
    path: str | None = None
    ring: int = 16
    ring_bytes_max: int = 0
    leases_max: int = 2
    tracking: Tracking = "auto"
    durable: bool = False
    wait_s: float = 10.0

    def check(self, size: int) -> None:
        """Raises ValueError, which names the wrong setting and its limit."""
        page = self.page_size
        if page not in (4096, 8192, 16384, 32768, 65536):
            raise ValueError(f"page_size must be a power of two from 4096 to 65536, not {page}")
        if size <= 0 or size % page or size > SIZE_MAX:
            raise ValueError(f"size must be a multiple of {page} up to {SIZE_MAX}, not {size}")
        if not 2 <= self.ring <= RING_MAX:
            raise ValueError(f"ring must be 2 to {RING_MAX} snapshots, not {self.ring}")
        if self.ring_bytes_max and self.ring_bytes_max < size:
            raise ValueError(f"ring_bytes_max must be at least the size ({size}), not {self.ring_bytes_max}")
        if not 0 <= self.leases_max <= 64:
            raise ValueError(f"leases_max must be 0 to 64, not {self.leases_max}")
        if self.durable and self.path is None:
            raise ValueError("durable needs a path")
        if self.path is not None and not os.path.isdir(os.path.dirname(os.path.abspath(self.path))):
            raise ValueError(f"the parent directory of {self.path} does not exist")

    def ring_frames(self, size: int) -> int:
        """Returns the limit for frames that only older snapshots need."""
        return (self.ring_bytes_max or 4 * size) // self.page_size

    def frames_max(self, size: int) -> int:
        """Returns the limit for all frames: of zeros, the newest snapshot, the ring, a running and a waiting commit,
        and leases."""
        return 1 + self.ring_frames(size) + (3 + self.leases_max) * (size // self.page_size)
