"""Fast path for transactions that replace many whole pages: one NumPy step for a leaf instead of 256 rounds.

The effects are those of `transact.touch_page` and a copy of the bytes for each page:
tests/unit/node/writes/test_whole_pages.py.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from lastgood_server.node.pages.heap import U32, Heap
from lastgood_server.node.pages.page_table import Leaf
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import PAGE
from lastgood_server.wal.checks import invariant

_ROWS: Final = np.dtype([("page", ">u8"), ("version", ">u8"), ("mark", ">u4"), ("present", "u1")])
invariant(_ROWS.itemsize == PAGE.size, "docs/format.md, undo record page", size=_ROWS.itemsize)


def image_of(heap: Heap, slots: U32, nbytes: int) -> tuple[bytes, int]:
    """Returns the first `nbytes` of the pages in `slots`, and how many zeros that leaves out: those of absent pages at
    its end.

    The caller has checked the bytes.
    """
    size = heap.page_size
    present = np.flatnonzero(slots[: -(-nbytes // size)])
    if not len(present):
        return b"", nbytes
    count = int(present[-1]) + 1
    kept = min(nbytes, count * size)
    return b"".join(heap.views(slots[:count]))[:kept], nbytes - kept


def replace_pages(space: SpaceState, leaf: Leaf, page: int, block: memoryview, lvc: int, touched: list[bytes]) -> None:
    """Writes `block` from `page` on, all of it within `leaf`, which the table must own. Adds the entries of pages that
    the transaction `lvc` touches for the first time to `touched`."""
    heap = space.heap
    start = page & 255
    stop = start + len(block) // space.page_size
    slots, versions, marks = leaf.slots[start:stop], leaf.versions[start:stop], leaf.marks[start:stop]
    rows = np.empty(stop - start, _ROWS)
    rows["page"] = np.arange(page, page + len(rows))
    rows["version"], rows["mark"], rows["present"] = versions, marks, slots != 0
    touched.append(rows[versions != lvc].tobytes())
    versions[:] = lvc
    fresh = marks[marks != space.interval]  # none of a page that the transaction has touched
    space.dirty_pages += len(fresh)
    space.baseline_dirty_pages += int(np.count_nonzero(fresh < space.baseline_interval))
    marks[:] = space.interval
    space.pages += int(np.count_nonzero(slots == 0))
    shared = heap.refs[slots] != 1  # by others, or absent
    left = slots[shared]
    if len(left):
        slots[shared] = heap.take(len(left))
        heap.release(left[left != 0])
    heap.overwrite(slots, block)
