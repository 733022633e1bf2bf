"""The settings of an arena, which are validated together before any file is opened."""

import os
from dataclasses import dataclass
from typing import Final

from lastgood.arena.tracking import Tracking

SIZE_MAX: Final = 64 << 30
RING_MAX: Final = 1024


@dataclass(frozen=True)
class Settings:
    """The settings of an arena.

    - `path`: the directory for the arena's files. Without it, the ring is kept in memory and is lost when the process
      exits.
    - `ring`: the number of snapshots to retain.
    - `ring_bytes_max`: the limit for before-images; 0 means four times the arena's size. The oldest snapshots are
      dropped first.
    - `leases_max`: the number of snapshots that readers may use concurrently. Each can occupy as many bytes as the
      arena.
    - `durable`: whether snapshots are synced to disk before a call returns, so that they survive a power failure.
      Otherwise they survive only a crash of the process.
    - `wait_s`: the timeout for waits that involve `steady()`.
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
        """Raises a ValueError that names the first invalid setting and its limit."""
        page_size = self.page_size
        if page_size not in (4096, 8192, 16384, 32768, 65536):
            raise ValueError(f"page_size must be a power of two from 4096 to 65536, not {page_size}")
        if size <= 0 or size % page_size or size > SIZE_MAX:
            raise ValueError(f"size must be a multiple of {page_size} up to {SIZE_MAX}, not {size}")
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
        """Returns the limit for before-images, in frames. A frame stores one copy of a page."""
        return (self.ring_bytes_max or 4 * size) // self.page_size

    def frames_max(self, size: int) -> int:
        """Returns the number of frames that are needed in the worst case."""
        full_copies = 3 + self.leases_max  # the newest snapshot, a commit in flight, a queued commit, and the leases
        zero_frames = 1
        return zero_frames + self.ring_frames(size) + full_copies * (size // self.page_size)
