"""The fast path for transactions that replace many whole pages. It processes a leaf with NumPy instead of a loop.

The effect must equal that of calling `transact.touch_page` and copying the bytes for each page, which
tests/unit/node/writes/test_whole_pages.py verifies.

A *leaf* holds the page table entries of 256 pages. A page's *slot* is its location in the heap, or 0 if it is absent.
"""

from typing import Final

import numpy as np

from lastgood_server.node.pages.heap import Heap, U32Array
from lastgood_server.node.pages.page_table import Leaf
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import PAGE
from lastgood_server.wal.checks import invariant

_UNDO_PAGE_DTYPE: Final = np.dtype([("page", ">u8"), ("version", ">u8"), ("mark", ">u4"), ("present", "u1")])
invariant(
    _UNDO_PAGE_DTYPE.itemsize == PAGE.size,
    "the dtype must match a page of the undo record in docs/internals/format.md",
    size=_UNDO_PAGE_DTYPE.itemsize,
)


def read_before_image(heap: Heap, slots: U32Array, nbytes: int) -> tuple[bytes, int]:
    """Returns the first `nbytes` of the pages in `slots`, and the number of zeros omitted for trailing absent pages.

    The caller must have verified the checksums of the pages.
    """
    page_size = heap.page_size
    requested_pages = -(-nbytes // page_size)  # Rounded up.
    present_pages = np.flatnonzero(slots[:requested_pages])
    if not len(present_pages):
        return b"", nbytes
    page_count = int(present_pages[-1]) + 1
    image_bytes = min(nbytes, page_count * page_size)
    return b"".join(heap.views(slots[:page_count]))[:image_bytes], nbytes - image_bytes


def replace_pages(
    space: SpaceState, leaf: Leaf, page: int, block: memoryview, lvc: int, page_entries: list[bytes]
) -> None:
    """Writes `block` starting at `page`. All of its pages must be within `leaf`, which the space's table must own.

    Appends to `page_entries` the undo entries of the pages that transaction `lvc` modifies for the first time.
    """
    heap = space.heap
    start = page & 255  # The index within the leaf.
    stop = start + len(block) // space.page_size
    slots = leaf.slots[start:stop]
    versions = leaf.versions[start:stop]
    marks = leaf.marks[start:stop]
    rows = np.empty(stop - start, _UNDO_PAGE_DTYPE)
    rows["page"] = np.arange(page, page + len(rows))
    rows["version"] = versions
    rows["mark"] = marks
    rows["present"] = slots != 0
    page_entries.append(rows[versions != lvc].tobytes())
    versions[:] = lvc
    # A page's mark is the snapshot interval of its last write. Pages that are already dirty are not counted again.
    clean_marks = marks[marks != space.interval]
    space.dirty_pages += len(clean_marks)
    space.baseline_dirty_pages += int(np.count_nonzero(clean_marks < space.baseline_interval))
    marks[:] = space.interval
    space.pages += int(np.count_nonzero(slots == 0))
    needs_new_slot = heap.refs[slots] != 1  # The page is shared or absent.
    old_slots = slots[needs_new_slot]
    if len(old_slots):
        slots[needs_new_slot] = heap.take(len(old_slots))
        heap.release(old_slots[old_slots != 0])

    heap.overwrite(slots, block)
