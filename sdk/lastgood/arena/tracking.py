"""Chooses how an arena finds its written pages: from the kernel's reports, or by comparing all pages.

With either tracker, a write that precedes a call of `take_written` is reported by that call or an earlier one. A
concurrent write is reported by that call or the next. Comparing does not report a page whose bytes are unchanged.
"""

import logging
from collections.abc import Callable
from typing import Literal, Protocol

import numpy as np
import numpy.typing as npt

from lastgood.arena.copying import differing_pages
from lastgood.arena.errors import TrackingUnavailable
from lastgood.arena.kernel import KernelTracker, Pages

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
