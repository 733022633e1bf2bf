"""Undoes many small undo records together. A small record has one range within one page, as most records do.

The oldest record of a page determines the version to restore. If the page was absent then, or a snapshot still has
that version, the other records are not needed. Otherwise, all before-images are restored, newest first.

The *mark* of a page is the snapshot interval of its last write, which determines whether it is dirty. `page >> 8` is
the number of the page's leaf in the page table, and `page & 255` is its index in that leaf.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from isal.isal_zlib import crc32

from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.heap import VERIFIED, CorruptSlot, Heap
from lastgood_server.node.pages.page_table import Leaf, Table
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import (
    PAGE_AND_RANGE,
    RECORD_HEADER,
)
from lastgood_server.node.undo.window import READ_SLICE_RECORDS
from lastgood_server.wal.checks import invariant

Rows = npt.NDArray[Any]

PAGES_PER_SLICE: Final = 8  # pages that are undone between two yields
# NumPy equivalents of the layouts RECORD_HEADER (only the fields that undoing needs) and PAGE_AND_RANGE.
HEADER_DTYPE: Final = np.dtype({
    "names": ["kind", "flags", "id_bytes", "ranges", "version", "pages", "uid", "lvc", "seq"],
    "formats": ["u1", "u1", ">u2", ">u2", ">u2", ">u4", ">u8", ">u8", ">u8"],
    "offsets": [0, 1, 2, 4, 6, 8, 12, 20, 52],
    "itemsize": 60,
})  # fmt: skip
PAGE_AND_RANGE_DTYPE: Final = np.dtype([
    ("page", ">u8"), ("version", ">u8"), ("mark", ">u4"), ("present", "u1"),
    ("offset", ">u8"), ("length", ">u4"), ("nbytes", ">u4"), ("before_crc", ">u4"), ("after_crc", ">u4"),
])  # fmt: skip
invariant(
    PAGE_AND_RANGE_DTYPE.itemsize == PAGE_AND_RANGE.size,
    "the dtype must match the undo record in docs/internals/format.md",
    size=PAGE_AND_RANGE_DTYPE.itemsize,
)


def rows_at(raw: memoryview, starts: npt.NDArray[np.int64], layout: np.dtype[Any]) -> Rows:
    """Reads one row with the given layout at each of the offsets `starts` in `raw`."""
    byte_offsets = starts[:, None] + np.arange(layout.itemsize)
    rows: Rows = np.frombuffer(raw, np.uint8)[byte_offsets].view(layout).ravel()
    return rows


class SnapshotPages:
    """Finds pages of earlier versions in a space's snapshots, so that undoing need not copy them.

    Equal versions of a page in one space have equal bytes. The choice of slot is local to the node, and changes no
    replicated state.
    """

    def __init__(self, space: SpaceState) -> None:
        lvcs_and_ids = sorted((snapshot.facts.lvc, snapshot_id) for snapshot_id, snapshot in space.snapshots.items())
        self._lvcs = [lvc for lvc, _ in lvcs_and_ids]
        self._leaves = [space.snapshots[snapshot_id].leaves for _, snapshot_id in lvcs_and_ids]

    def find(
        self, heap: Heap, page: int, version: int, before_lvc: int, offset: int, image_bytes: int, before_crc: int
    ) -> int:
        """Returns a slot that holds this version of the page, from a snapshot older than `before_lvc`, or 0.

        The slot is verified, and its bytes at [offset, offset + image_bytes) match the before-image.
        """
        position = bisect_left(self._lvcs, before_lvc) - 1
        while position >= 0 and self._lvcs[position] >= version:
            leaf = self._leaves[position].get(page >> 8)
            if leaf is not None and leaf.version_of[page & 255] == version:
                slot = leaf.slot_of[page & 255]
                start = offset - page * heap.page_size
                return slot if slot and _is_intact(heap, slot, start, image_bytes, before_crc) else 0
            position -= 1
        return 0


def _is_intact(heap: Heap, slot: int, start: int, image_bytes: int, crc: int) -> bool:
    try:
        return crc32(heap.page(slot)[start : start + image_bytes]) == crc
    except CorruptSlot:
        return False


def undo_small_records(
    table: Table, raw: memoryview, starts: npt.NDArray[np.int64], headers: Rows, snapshot_pages: SnapshotPages
) -> Iterator[None]:
    """Undoes the small records at the offsets `starts` in `raw`, which are ordered newest first.

    Raises CorruptSlot, or LocalCorruption if a page does not contain what its newest record wrote.
    """
    range_offsets = starts + RECORD_HEADER.size + headers["id_bytes"]
    rows = rows_at(raw, range_offsets, PAGE_AND_RANGE_DTYPE)
    image_offsets = (range_offsets + PAGE_AND_RANGE.size).tolist()
    # Group the records by page. The stable sort keeps the newest record of each page first.
    order = np.argsort(rows["page"], kind="stable")
    pages = rows["page"][order]
    group_ends = np.flatnonzero(np.append(pages[1:] != pages[:-1], True)).tolist()
    records_by_page: list[int] = order.tolist()
    row_of: list[tuple[int, ...]] = rows.tolist()
    lvc_of: list[int] = headers["lvc"].tolist()
    uid = int(headers["uid"][0])
    first = 0
    restored_count = 0
    for page_count, last in enumerate(group_ends, 1):
        oldest = records_by_page[last]
        page, version, mark, was_present, offset, _, image_bytes, before_crc, _ = row_of[oldest]
        leaf = table.writable_leaf(page >> 8)
        index = page & 255
        heap = table.heap
        slot = leaf.slot_of[index]
        newest = records_by_page[first]
        _check_written_bytes(heap, slot, row_of[newest], uid, lvc_of[newest])
        # A shared slot (reference count above 1) would have to be copied, so a snapshot's page is preferred to it.
        if not was_present:
            table.clear(leaf, index)
        elif heap.ref_of[slot] != 1 and (
            snapshot_slot := snapshot_pages.find(heap, page, version, lvc_of[oldest], offset, image_bytes, before_crc)
        ):
            heap.ref_of[snapshot_slot] += 1
            heap.release_slot(slot)
            leaf.slot_of[index] = snapshot_slot
        else:
            for record in records_by_page[first : last + 1]:
                _restore_range(table, leaf, row_of[record], raw, image_offsets[record], uid, lvc_of[record])
                restored_count += 1
                if restored_count % READ_SLICE_RECORDS == 0:  # thousands of records may belong to one page
                    yield
        leaf.version_of[index] = version
        leaf.mark_of[index] = mark
        first = last + 1
        if page_count % PAGES_PER_SLICE == 0:
            yield


def _check_written_bytes(heap: Heap, slot: int, row: tuple[int, ...], uid: int, lvc: int) -> None:
    """Checks that the bytes in `slot` are those that a record wrote.

    `row` has the fields of PAGE_AND_RANGE_DTYPE. `uid` and `lvc` identify the record in an error.
    """
    if not heap.flag_of[slot] & VERIFIED:
        heap.verify(slot)
    page, _, _, _, offset, length, _, _, after_crc = row
    start = (slot - page) * heap.page_size + offset
    actual_crc = crc32(heap.view[start : start + length])
    if actual_crc != after_crc:
        heap.check(slot)  # raises a repairable error if the page has a digest that no longer matches
        raise checksum_error(offset, length, uid, lvc, actual_crc, after_crc)


def _restore_range(
    table: Table, leaf: Leaf, row: tuple[int, ...], raw: memoryview, image_offset: int, uid: int, lvc: int
) -> None:
    """Restores the before-image at `image_offset` in `raw`, and zeroes the part of the range beyond the old size."""
    page, _, _, _, offset, length, image_bytes, _, _ = row
    heap = table.heap
    index = page & 255
    slot = leaf.slot_of[index]
    if heap.ref_of[slot] != 1 or heap.flag_of[slot] != VERIFIED:
        slot = table.writable(leaf, index)
    _check_written_bytes(heap, slot, row, uid, lvc)
    start = (slot - page) * heap.page_size + offset
    view = heap.view
    view[start : start + image_bytes] = raw[image_offset : image_offset + image_bytes]
    if image_bytes < length:
        view[start + image_bytes : start + length] = bytes(length - image_bytes)


def checksum_error(offset: int, length: int, uid: int, lvc: int, actual_crc: int, expected_crc: int) -> LocalCorruption:
    """Returns the error for bytes in memory that differ from what the log wrote."""
    return LocalCorruption(
        f"bytes [{offset}, {offset + length}) of space uid {uid} differ from what LVC {lvc} wrote: "
        f"crc {actual_crc:08x}, expected {expected_crc:08x}"
    )
