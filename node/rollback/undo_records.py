"""Reconstructs an earlier state of a space by applying the records of its undo window, newest first.

The records are applied to a scratch copy (`PastState`). Rollbacks, reads of an LVC and dry runs can therefore share
this code, and a failed check leaves the live state unchanged. Generators yield where other work may run.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from isal.isal_zlib import crc32

from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import LEAF_PAGES
from lastgood_server.node.pages.heap import VERIFIED, Heap, RottenSlot
from lastgood_server.node.pages.page_table import Leaf, Leaves, Table
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import (
    HEAD,
    HEAD_CONTEXT,
    KEEPS_TAIL,
    RECORD_VERSION,
    ROLLBACK,
    SETS_SIZE,
    SMALL,
    TX,
    Context,
    UndoHead,
    UndoRange,
    UndoRecord,
    decode_record,
    seqs_of,
)
from lastgood_server.node.undo.window import UndoBook, UndoWindow
from lastgood_server.wal.checks import invariant

SLICE_BYTES = 64 << 10  # of records undone between two looks at the clock
FEW_RECORDS: Final = 3  # up to so many are faster without NumPy


def slots_to_undo(space: SpaceState, to_lvc: int) -> int:
    """Returns an upper bound for the number of heap slots that are needed to reconstruct version `to_lvc`.

    A page is copied at most once, and only if it is present. The number of slots in use is not a bound, because
    identical pages share a slot after a snapshot transfer.
    """
    window = space.window
    retaining_lvcs = [
        lvc for lvc in window.retained if lvc > to_lvc
    ]  # there may have been more pages than there are now
    present_pages_max = space.pages + sum(map(window.retained_by, retaining_lvcs)) // space.page_size
    copied_pages_max = min(window.pages_since(to_lvc), space.max_pages, present_pages_max)
    leaf_numbers = set(space.table.leaves)
    for lvc in retaining_lvcs:
        if len(leaf_numbers) * LEAF_PAGES >= copied_pages_max:
            break
        leaf_numbers.update(window.retained[lvc])
    return min(copied_pages_max, len(leaf_numbers) * LEAF_PAGES) + 1


@dataclass
class PastState:
    """A scratch copy of a state. It shares leaves and pages with the original until they are modified."""

    table: Table
    size: int
    pages: int  # present ones
    context: Context  # how dirty the space was

    @classmethod
    def of(cls, space: SpaceState, leaves: Leaves) -> PastState:
        """Copies the current state of `space`. `leaves` must be its frozen leaves."""
        return cls(Table(space.heap, leaves), space.size, space.pages, space.context())


def undo_to_version(state: PastState, book: UndoBook, space: SpaceState, to_lvc: int) -> Iterator[None]:
    """Turns `state`, a copy of the current state of `space`, into version `to_lvc`.

    Verifies that `log_seq` descends without a gap, and that each range contains what its transaction wrote. Raises
    LocalCorruption, RottenSlot or HeapFull.
    """
    window, from_lvc, snapshot_pages = space.window, space.lvc, SnapshotPages(space)
    seq_stop: int | None = None
    lvc, raw, oldest_record_start = from_lvc, memoryview(b""), 0
    while lvc > to_lvc:
        if lvc != from_lvc:
            yield
        yield from book.read_ahead(window, lvc)
        if lvc - to_lvc <= FEW_RECORDS:
            raw, oldest_record_start = book.raw(window, lvc), 0
            record = decode_record(raw)
            seq_stop = _check_link(record.head, window.uid, lvc, seq_stop)
            yield from undo_record(state.table, record, window)
            lvc -= 1
            continue
        raw, starts = book.joined(window, lvc, to_lvc)
        heads = rows_at(raw, starts, HEAD_COLUMNS)
        seq_stop = _check_chain(heads, window.uid, lvc, seq_stop)
        is_small = (heads["kind"] == TX) & (heads["ranges"] == 1) & (heads["pages"] == 1)
        is_small &= heads["flags"] & KEEPS_TAIL == 0
        if window.retained:
            is_small &= ~np.isin(heads["lvc"], list(window.retained))
        lvc -= len(starts)
        boundaries = np.flatnonzero(np.diff(is_small)) + 1  # between small records and others
        for first, stop in pairwise([0, *boundaries.tolist(), len(starts)]):
            if is_small[first]:
                yield from undo_small_records(state.table, raw, starts[first:stop], heads[first:stop], snapshot_pages)
                continue
            ends = [*starts[first + 1 : stop + 1].tolist(), len(raw)]
            slice_bytes = 0
            for start, end in zip(starts[first:stop].tolist(), ends, strict=False):
                if slice_bytes >= SLICE_BYTES:
                    yield
                    slice_bytes = 0
                yield from undo_record(state.table, decode_record(raw[start:end]), window)
                slice_bytes += end - start
        oldest_record_start = int(starts[-1])
    if from_lvc > to_lvc:
        head = UndoHead._make(HEAD.unpack_from(raw, oldest_record_start))
        state.size, state.pages = head.size_before, head.pages_before
        state.context = Context(*head[HEAD_CONTEXT:])


def _check_link(head: UndoHead, uid: int, lvc: int, seq_stop: int | None) -> int:
    """Like `_check_chain`, for one record."""
    if (head.uid, head.lvc) != (uid, lvc):
        raise LocalCorruption(f"the undo record of LVC {lvc} of uid {uid} is another one: {head}")
    if seq_stop not in (None, head.seq_stop):
        raise LocalCorruption(f"undo record of LVC {lvc} ends at log_seq {head.seq_stop}, expected {seq_stop}")
    return head.seq


def _check_chain(heads: Rows, uid: int, newest_lvc: int, seq_stop: int | None) -> int:
    """Checks that the records belong to the space, descend from `newest_lvc`, and leave no gap in `log_seq`.

    Returns the first `log_seq` of the oldest record.
    """
    lvcs = newest_lvc - np.arange(len(heads))
    is_expected = (heads["lvc"] == lvcs) & (heads["uid"] == uid) & (heads["version"] == RECORD_VERSION)
    if not is_expected.all():
        row = int(np.argmin(is_expected))
        raise LocalCorruption(f"the undo record of LVC {lvcs[row]} of uid {uid} is another one: {heads[row]}")
    seqs = heads["seq"].astype(np.int64)
    seq_counts = seqs_of(heads["ranges"].astype(np.int64), heads["flags"].astype(np.int64))
    ends = seqs + np.where(heads["kind"] == ROLLBACK, 1, seq_counts)
    expected = np.concatenate(([ends[0] if seq_stop is None else seq_stop], seqs[:-1]))
    if not (ends == expected).all():
        row = int(np.argmax(ends != expected))
        raise LocalCorruption(f"undo record of LVC {lvcs[row]} ends at log_seq {ends[row]}, expected {expected[row]}")
    return int(seqs[-1])


def undo_record(table: Table, record: UndoRecord, window: UndoWindow) -> Iterator[None]:
    """Undoes one record of any kind in the table. It yields periodically, because a record can contain 64 MiB."""
    head = record.head
    if head.kind == ROLLBACK:
        table.swap(window.retained[head.lvc])
        return
    if head.flags & SETS_SIZE:
        retained_leaves = window.retained.get(head.lvc)
        if retained_leaves is not None:
            table.leaves.update(retained_leaves)
    slice_bytes = 0
    for image in reversed(record.ranges):
        if slice_bytes >= SLICE_BYTES:
            yield
            slice_bytes = 0
        undo_range(table.writable_page, table.heap.page_size, image, head)
        slice_bytes += image.length
    for count, (page, version, mark, was_present) in enumerate(record.pages, 1):
        if count % LEAF_PAGES == 0:
            yield
        leaf = table.own(page >> 8)
        index = page & 255
        leaf.version_of[index] = version
        leaf.mark_of[index] = mark
        if not was_present:
            table.clear(leaf, index)


def undo_range(page_of: Callable[[int], memoryview], page_size: int, image: UndoRange, head: UndoHead) -> None:
    """Verifies that a range contains what was written, and restores its before-image, padded with zeros.

    `page_of` must return a writable page.
    """
    offset, length, before, _, after_crc = image
    stop, position, crc = offset + length, offset, 0
    parts = []
    while position < stop:
        page_offset = position % page_size
        part = page_of(position // page_size)[page_offset : page_offset + stop - position]
        crc = crc32(part, crc)
        parts.append(part)
        position += len(part)
    if crc != after_crc:
        raise checksum_error(offset, length, head.uid, head.lvc, crc, after_crc)
    position = 0
    for part in parts:
        old_bytes = before[position : position + len(part)]
        part[: len(old_bytes)] = old_bytes
        if len(old_bytes) < len(part):
            part[len(old_bytes) :] = bytes(len(part) - len(old_bytes))
        position += len(part)


# ------------------------------------------------------------ many small records at once
# Records with one range within one page, as most transactions make.
#
# Of all records of a page, the oldest one has the version that the page gets. If the page was absent then, or a
# snapshot still has that version, the other records are not needed. Otherwise all before-images are restored, newest
# first.


Rows = npt.NDArray[Any]

PAGES_PER_SLICE: Final = 8  # undone between two looks at the clock
# The layouts HEAD (as far as the chain is checked by it) and SMALL as columns.
HEAD_COLUMNS: Final = np.dtype({
    "names": ["kind", "flags", "id_bytes", "ranges", "version", "pages", "uid", "lvc", "seq"],
    "formats": ["u1", "u1", ">u2", ">u2", ">u2", ">u4", ">u8", ">u8", ">u8"],
    "offsets": [0, 1, 2, 4, 6, 8, 12, 20, 52],
    "itemsize": 60,
})  # fmt: skip
SMALL_COLUMNS: Final = np.dtype([
    ("page", ">u8"), ("version", ">u8"), ("mark", ">u4"), ("present", "u1"),
    ("offset", ">u8"), ("length", ">u4"), ("nbytes", ">u4"), ("before_crc", ">u4"), ("after_crc", ">u4"),
])  # fmt: skip
invariant(SMALL_COLUMNS.itemsize == SMALL.size, "docs/format.md, undo record", size=SMALL_COLUMNS.itemsize)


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
        self, heap: Heap, page: int, version: int, before_lvc: int, offset: int, nbytes: int, before_crc: int
    ) -> int:
        """Returns a slot that holds this version of the page, from a snapshot older than `before_lvc`, or 0.

        The slot is verified, and its bytes at [offset, offset + nbytes) match the before-image.
        """
        position = bisect_left(self._lvcs, before_lvc) - 1
        while position >= 0 and self._lvcs[position] >= version:
            leaf = self._leaves[position].get(page >> 8)
            if leaf is not None and leaf.version_of[page & 255] == version:
                slot = leaf.slot_of[page & 255]
                start = offset - page * heap.page_size
                return slot if slot and _is_intact(heap, slot, start, nbytes, before_crc) else 0
            position -= 1
        return 0


def _is_intact(heap: Heap, slot: int, start: int, nbytes: int, crc: int) -> bool:
    try:
        return crc32(heap.page(slot)[start : start + nbytes]) == crc
    except RottenSlot:
        return False


def undo_small_records(
    table: Table, raw: memoryview, starts: npt.NDArray[np.int64], heads: Rows, snapshot_pages: SnapshotPages
) -> Iterator[None]:
    """Undoes the small records at the offsets `starts` in `raw`, which are ordered newest first.

    Raises RottenSlot, or LocalCorruption if a page does not contain what its newest record wrote.
    """
    range_offsets = starts + HEAD.size + heads["id_bytes"]
    rows = rows_at(raw, range_offsets, SMALL_COLUMNS)
    image_offsets = (range_offsets + SMALL.size).tolist()
    order = np.argsort(rows["page"], kind="stable")
    pages = rows["page"][order]
    group_ends = np.flatnonzero(np.append(pages[1:] != pages[:-1], True)).tolist()
    records_by_page: list[int] = order.tolist()
    row_of: list[tuple[int, ...]] = rows.tolist()
    lvc_of: list[int] = heads["lvc"].tolist()
    uid = int(heads["uid"][0])
    first = 0
    for page_count, last in enumerate(group_ends, 1):
        oldest = records_by_page[last]
        page, version, mark, was_present, offset, _, nbytes, before_crc, _ = row_of[oldest]
        leaf = table.own(page >> 8)
        index = page & 255
        heap = table.heap
        slot = leaf.slot_of[index]
        newest = records_by_page[first]
        _check_written_bytes(heap, slot, row_of[newest], uid, lvc_of[newest])
        if not was_present:
            table.clear(leaf, index)
        elif heap.ref_of[slot] != 1 and (
            snapshot_slot := snapshot_pages.find(heap, page, version, lvc_of[oldest], offset, nbytes, before_crc)
        ):
            heap.ref_of[snapshot_slot] += 1
            heap.drop(slot)
            leaf.slot_of[index] = snapshot_slot
        else:
            for record in records_by_page[first : last + 1]:
                _restore_range(table, leaf, row_of[record], raw, image_offsets[record], uid, lvc_of[record])
        leaf.version_of[index] = version
        leaf.mark_of[index] = mark
        first = last + 1
        if page_count % PAGES_PER_SLICE == 0:
            yield


def _check_written_bytes(heap: Heap, slot: int, row: tuple[int, ...], uid: int, lvc: int) -> None:
    """Checks that the bytes in `slot` are those that the record wrote."""
    if not heap.flag_of[slot] & VERIFIED:
        heap.verify(slot)
    page, offset, length, after_crc = row[0], row[4], row[5], row[8]
    start = (slot - page) * heap.page_size + offset
    actual_crc = crc32(heap.view[start : start + length])
    if actual_crc != after_crc:
        heap.check(slot)  # a page with a digest is rotten, and can be repaired
        raise checksum_error(offset, length, uid, lvc, actual_crc, after_crc)


def _restore_range(
    table: Table, leaf: Leaf, row: tuple[int, ...], raw: memoryview, image_offset: int, uid: int, lvc: int
) -> None:
    """Restores the before-image at `image_offset` in `raw`, and zeroes the part of the range beyond the old size."""
    page, offset, length, nbytes = row[0], row[4], row[5], row[6]
    heap, index = table.heap, row[0] & 255
    slot = leaf.slot_of[index]
    if heap.ref_of[slot] != 1 or heap.flag_of[slot] != VERIFIED:
        slot = table.writable(leaf, index)
    _check_written_bytes(heap, slot, row, uid, lvc)
    start = (slot - page) * heap.page_size + offset
    view = heap.view
    view[start : start + nbytes] = raw[image_offset : image_offset + nbytes]
    if nbytes < length:
        view[start + nbytes : start + length] = bytes(length - nbytes)


def checksum_error(offset: int, length: int, uid: int, lvc: int, actual_crc: int, expected_crc: int) -> LocalCorruption:
    """Returns the error for bytes in memory that differ from what the log wrote."""
    return LocalCorruption(
        f"bytes [{offset}, {offset + length}) of space uid {uid} are not what LVC {lvc} wrote: "
        f"crc {actual_crc:08x}, expected {expected_crc:08x}"
    )


# ------------------------------------------------------------ one page for a peer that lost it
# Makes an earlier version of the page from this node's snapshots and before-images. The result may be wrong: the peer
# compares it with the digest that it knows.

RECORDS_PER_SLICE: Final = 64


def page_at_version(registry: Registry, uid: int, page: int, version: int) -> Iterator[bytes | None]:
    """Yields candidates for the content of a page, the most likely first, and None where other work may run.

    Must run on the apply thread. The space may change during a yield, which does not invalidate the work so far. A
    candidate can be wrong, because the record of a truncation retains the untruncated page under the same version.
    """
    space = registry.by_uid.get(uid)
    if space is None:
        return
    snapshot_leaves = [snapshot.leaves for snapshot in space.snapshots.values()]
    for leaves in (space.table.leaves, *snapshot_leaves, *space.window.retained.values()):
        page_version, content = _read_page(space.heap, leaves, page)
        if page_version == version and page >> 8 in leaves:
            yield bytes(content)
    if page >> 8 in space.table.leaves:
        yield from _undo_page(registry, space, page, version)


def _read_page(heap: Heap, leaves: Leaves, page: int) -> tuple[int, bytearray]:
    """Returns the page's version and bytes."""
    leaf = leaves.get(page >> 8)
    slot = leaf.slot_of[page & 255] if leaf is not None else 0
    start = slot * heap.page_size
    content = bytearray(heap.view[start : start + heap.page_size] if slot else heap.zeros)
    return leaf.version_of[page & 255] if leaf is not None else 0, content


def _undo_page(registry: Registry, space: SpaceState, page: int, version: int) -> Iterator[bytes | None]:
    """Applies undo records to a copy of one page until it has the requested version.

    Unlike `undo_record`, this neither verifies checksums nor allocates slots.
    """
    page_size = space.page_size
    page_start = page * page_size
    page_version, content = _read_page(space.heap, space.table.leaves, page)
    lvc = space.lvc
    while page_version != version:
        window = registry.book.windows.get(space.uid)
        if registry.by_uid.get(space.uid) is not space or window is None or lvc < max(window.first_lvc, version):
            return
        record = registry.book.read(window, lvc)
        retained_leaves = space.window.retained.get(lvc)
        if retained_leaves is not None and (record.head.kind == ROLLBACK or page >> 8 in retained_leaves):
            page_version, content = _read_page(space.heap, retained_leaves, page)
        for image in reversed(record.ranges):
            start, stop = max(image.offset, page_start), min(image.offset + image.length, page_start + page_size)
            if start < stop:
                before = image.before[start - image.offset : stop - image.offset]
                content[start - page_start : stop - page_start] = bytes(before).ljust(stop - start, b"\0")
        for number, older, _, present in record.pages:
            if number == page:
                page_version, content = older, content if present else bytearray(page_size)
        lvc -= 1
        if lvc % RECORDS_PER_SLICE == 0:
            yield None
    yield bytes(content)
