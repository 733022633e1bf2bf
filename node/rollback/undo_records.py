"""Undoes changes: makes an earlier state of a space from a later one, with the records of its undo window.

`PastState` is a scratch copy of a state (leaves by reference, pages copied when undone). So rollbacks, reads of an LVC
and dry runs use the same code, and the live state changes only after everything was checked.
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
    """Returns an upper bound of the slots that going back to `to_lvc` takes. A page is copied once, however often it
    has changed, and only if it is present. The number of slots in use is no bound, because equal pages share one after
    an install."""
    window = space.window
    left = [lvc for lvc in window.retained if lvc > to_lvc]  # there may have been more pages than there are now
    pages = space.pages + sum(map(window.retained_by, left)) // space.page_size
    changes = min(window.pages_since(to_lvc), space.max_pages, pages)
    numbers = set(space.table.leaves)
    for lvc in left:
        if len(numbers) * LEAF_PAGES >= changes:
            break
        numbers.update(window.retained[lvc])
    return min(changes, len(numbers) * LEAF_PAGES) + 1


@dataclass
class PastState:
    """A state that is being undone."""

    table: Table
    size: int
    pages: int  # present ones
    context: Context  # how dirty the space was

    @classmethod
    def of(cls, space: SpaceState, leaves: Leaves) -> PastState:
        """Copies the present state of `space`, whose frozen leaves are given."""
        return cls(Table(space.heap, leaves), space.size, space.pages, space.context())


def undo_back(past: PastState, book: UndoBook, space: SpaceState, to_lvc: int) -> Iterator[None]:
    """Changes `past` from the present state of `space` to the one right after `to_lvc`. In slices.

    Checks that log_seq descends without a gap, and that the bytes at each range are what the transaction wrote. Raises
    LocalCorruption, RottenSlot, HeapFull.
    """
    window, from_lvc, sources = space.window, space.lvc, SnapshotPages(space)
    seq_stop: int | None = None
    lvc, raw, start = from_lvc, memoryview(b""), 0
    while lvc > to_lvc:
        if lvc != from_lvc:
            yield
        yield from book.read_ahead(window, lvc)
        if lvc - to_lvc <= FEW_RECORDS:
            raw, start = book.raw(window, lvc), 0
            record = decode_record(raw)
            seq_stop = _check_link(record.head, window.uid, lvc, seq_stop)
            yield from undo_record(past.table, record, window)
            lvc -= 1
            continue
        raw, starts = book.joined(window, lvc, to_lvc)
        links = rows_at(raw, starts, LINKS)
        seq_stop = _check_chain(links, window.uid, lvc, seq_stop)
        small = (links["kind"] == TX) & (links["ranges"] == 1) & (links["pages"] == 1)
        small &= links["flags"] & KEEPS_TAIL == 0
        if window.retained:
            small &= ~np.isin(links["lvc"], list(window.retained))
        lvc -= len(starts)
        borders = np.flatnonzero(np.diff(small)) + 1  # between small records and others
        for first, stop in pairwise([0, *borders.tolist(), len(starts)]):
            if small[first]:
                yield from undo_small_records(past.table, raw, starts[first:stop], links[first:stop], sources)
                continue
            ends = [*starts[first + 1 : stop + 1].tolist(), len(raw)]
            undone = 0
            for at, end in zip(starts[first:stop].tolist(), ends, strict=False):
                if undone >= SLICE_BYTES:
                    yield
                    undone = 0
                yield from undo_record(past.table, decode_record(raw[at:end]), window)
                undone += end - at
        start = int(starts[-1])
    if from_lvc > to_lvc:
        head = UndoHead._make(HEAD.unpack_from(raw, start))
        past.size, past.pages = head.size_before, head.pages_before
        past.context = Context(*head[HEAD_CONTEXT:])


def _check_link(head: UndoHead, uid: int, lvc: int, seq_stop: int | None) -> int:
    """Like `_check_chain`, for one record."""
    if (head.uid, head.lvc) != (uid, lvc):
        raise LocalCorruption(f"the undo record of LVC {lvc} of uid {uid} is another one: {head}")
    if seq_stop not in (None, head.seq_stop):
        raise LocalCorruption(f"undo record of LVC {lvc} ends at log_seq {head.seq_stop}, expected {seq_stop}")
    return head.seq


def _check_chain(links: Rows, uid: int, newest: int, seq_stop: int | None) -> int:
    """Checks that these are the space's records from `newest` down, and that each ends where the next newer one begins.
    Returns the first log_seq of the oldest one."""
    lvcs = newest - np.arange(len(links))
    right = (links["lvc"] == lvcs) & (links["uid"] == uid) & (links["version"] == RECORD_VERSION)
    if not right.all():
        at = int(np.argmin(right))
        raise LocalCorruption(f"the undo record of LVC {lvcs[at]} of uid {uid} is another one: {links[at]}")
    seqs = links["seq"].astype(np.int64)
    took = seqs_of(links["ranges"].astype(np.int64), links["flags"].astype(np.int64))
    ends = seqs + np.where(links["kind"] == ROLLBACK, 1, took)
    expected = np.concatenate(([ends[0] if seq_stop is None else seq_stop], seqs[:-1]))
    if not (ends == expected).all():
        at = int(np.argmax(ends != expected))
        raise LocalCorruption(f"undo record of LVC {lvcs[at]} ends at log_seq {ends[at]}, expected {expected[at]}")
    return int(seqs[-1])


def undo_record(table: Table, record: UndoRecord, window: UndoWindow) -> Iterator[None]:
    """Undoes one record of any kind in the table. In slices, because it may have 64 MiB."""
    head = record.head
    if head.kind == ROLLBACK:
        table.swap(window.retained[head.lvc])
        return
    if head.flags & SETS_SIZE:
        retained = window.retained.get(head.lvc)
        if retained is not None:
            table.leaves.update(retained)
    undone = 0
    for image in reversed(record.ranges):
        if undone >= SLICE_BYTES:
            yield
            undone = 0
        undo_range(table.writable_page, table.heap.page_size, image, head)
        undone += image.length
    for number, (page, version, mark, present) in enumerate(record.pages, 1):
        if number % LEAF_PAGES == 0:
            yield
        leaf = table.own(page >> 8)
        at = page & 255
        leaf.version_of[at] = version
        leaf.mark_of[at] = mark
        if not present:
            table.clear(leaf, at)


def undo_range(page_of: Callable[[int], memoryview], page_size: int, image: UndoRange, head: UndoHead) -> None:
    """Compares the present bytes with what was written, then restores those before; zeros beyond the old size.
    `page_of`: returns a page that may be changed."""
    offset, length, before, _, after_crc = image
    stop, at, crc = offset + length, offset, 0
    parts = []
    while at < stop:
        low = at % page_size
        part = page_of(at // page_size)[low : low + stop - at]
        crc = crc32(part, crc)
        parts.append(part)
        at += len(part)
    if crc != after_crc:
        raise wrong_bytes(offset, length, head.uid, head.lvc, crc, after_crc)
    at = 0
    for part in parts:
        old = before[at : at + len(part)]
        part[: len(old)] = old
        if len(old) < len(part):
            part[len(old) :] = bytes(len(part) - len(old))
        at += len(part)


# ------------------------------------------------------------ many small records at once
# Records with one range within one page, as most transactions make.
#
# Of all records of a page, the oldest one has the version that the page gets. If the page was absent then, or a
# snapshot still has that version, the other records are not needed. Otherwise all before-images are restored, newest
# first.


Rows = npt.NDArray[Any]

SLICE_PAGES: Final = 8  # undone between two looks at the clock
# The layouts HEAD (as far as the chain is checked by it) and SMALL as columns.
LINKS: Final = np.dtype({
    "names": ["kind", "flags", "id_bytes", "ranges", "version", "pages", "uid", "lvc", "seq"],
    "formats": ["u1", "u1", ">u2", ">u2", ">u2", ">u4", ">u8", ">u8", ">u8"],
    "offsets": [0, 1, 2, 4, 6, 8, 12, 20, 52],
    "itemsize": 60,
})  # fmt: skip
SMALLS: Final = np.dtype([
    ("page", ">u8"), ("version", ">u8"), ("mark", ">u4"), ("present", "u1"),
    ("offset", ">u8"), ("length", ">u4"), ("nbytes", ">u4"), ("before_crc", ">u4"), ("after_crc", ">u4"),
])  # fmt: skip
invariant(SMALLS.itemsize == SMALL.size, "docs/format.md, undo record", size=SMALLS.itemsize)


def rows_at(raw: memoryview, starts: npt.NDArray[np.int64], layout: np.dtype[Any]) -> Rows:
    """Reads one row of that layout at each of `starts` in `raw`."""
    around = starts[:, None] + np.arange(layout.itemsize)
    rows: Rows = np.frombuffer(raw, np.uint8)[around].view(layout).ravel()
    return rows


class SnapshotPages:
    """Finds pages of earlier versions in a space's snapshots, so that undoing need not copy them.

    Equal versions of a page in one space have equal bytes. The choice of slot is local to the node, and changes no
    replicated state.
    """

    def __init__(self, space: SpaceState) -> None:
        known = sorted((snapshot.facts.lvc, identity) for identity, snapshot in space.snapshots.items())
        self._lvcs = [lvc for lvc, _ in known]
        self._leaves = [space.snapshots[identity].leaves for _, identity in known]

    def find(
        self, heap: Heap, page: int, version: int, before_lvc: int, offset: int, nbytes: int, before_crc: int
    ) -> int:
        """Returns a sound slot with that version of the page, 0 if none is known.

        Sound: verified, and with the bytes of the before-image at [offset, offset + nbytes).
        """
        at = bisect_left(self._lvcs, before_lvc) - 1
        while at >= 0 and self._lvcs[at] >= version:
            leaf = self._leaves[at].get(page >> 8)
            if leaf is not None and leaf.version_of[page & 255] == version:
                slot = leaf.slot_of[page & 255]
                start = offset - page * heap.page_size
                return slot if slot and _sound(heap, slot, start, nbytes, before_crc) else 0
            at -= 1
        return 0


def _sound(heap: Heap, slot: int, start: int, nbytes: int, crc: int) -> bool:
    try:
        return crc32(heap.page(slot)[start : start + nbytes]) == crc
    except RottenSlot:
        return False


def undo_small_records(
    table: Table, raw: memoryview, starts: npt.NDArray[np.int64], links: Rows, sources: SnapshotPages
) -> Iterator[None]:
    """Undoes the small records that begin at `starts`, newest first, whose heads are `links`. In slices.

    Raises LocalCorruption if the bytes of a page are not what the newest record wrote, RottenSlot.
    """
    ranges_at = starts + HEAD.size + links["id_bytes"]
    rows = rows_at(raw, ranges_at, SMALLS)
    images_at = (ranges_at + SMALL.size).tolist()
    order = np.argsort(rows["page"], kind="stable")
    pages = rows["page"][order]
    ends = np.flatnonzero(np.append(pages[1:] != pages[:-1], True)).tolist()
    order_of: list[int] = order.tolist()
    row_of: list[tuple[int, ...]] = rows.tolist()
    lvc_of: list[int] = links["lvc"].tolist()
    uid = int(links["uid"][0])
    first = 0
    for done, last in enumerate(ends, 1):
        oldest = order_of[last]
        page, version, mark, present, offset, _, nbytes, before_crc, _ = row_of[oldest]
        leaf = table.own(page >> 8)
        index = page & 255
        heap = table.heap
        slot = leaf.slot_of[index]
        newest = order_of[first]
        _check(heap, slot, row_of[newest], uid, lvc_of[newest])
        if not present:
            table.clear(leaf, index)
        elif heap.ref_of[slot] != 1 and (
            source := sources.find(heap, page, version, lvc_of[oldest], offset, nbytes, before_crc)
        ):
            heap.ref_of[source] += 1
            heap.drop(slot)
            leaf.slot_of[index] = source
        else:
            for at in order_of[first : last + 1]:
                _restore_range(table, leaf, row_of[at], raw, images_at[at], uid, lvc_of[at])
        leaf.version_of[index] = version
        leaf.mark_of[index] = mark
        first = last + 1
        if done % SLICE_PAGES == 0:
            yield


def _check(heap: Heap, slot: int, row: tuple[int, ...], uid: int, lvc: int) -> None:
    """Checks that the bytes in `slot` are those that the record wrote."""
    if not heap.flag_of[slot] & VERIFIED:
        heap.verify(slot)
    page, offset, length, after_crc = row[0], row[4], row[5], row[8]
    start = (slot - page) * heap.page_size + offset
    found = crc32(heap.view[start : start + length])
    if found != after_crc:
        heap.check(slot)  # a page with a digest is rotten, and can be repaired
        raise wrong_bytes(offset, length, uid, lvc, found, after_crc)


def _restore_range(
    table: Table, leaf: Leaf, row: tuple[int, ...], raw: memoryview, image_at: int, uid: int, lvc: int
) -> None:
    """Restores the before-image at `image_at`, and zeros beyond the old size."""
    page, offset, length, nbytes = row[0], row[4], row[5], row[6]
    heap, index = table.heap, row[0] & 255
    slot = leaf.slot_of[index]
    if heap.ref_of[slot] != 1 or heap.flag_of[slot] != VERIFIED:
        slot = table.writable(leaf, index)
    _check(heap, slot, row, uid, lvc)
    start = (slot - page) * heap.page_size + offset
    view = heap.view
    view[start : start + nbytes] = raw[image_at : image_at + nbytes]
    if nbytes < length:
        view[start + nbytes : start + length] = bytes(length - nbytes)


def wrong_bytes(offset: int, length: int, uid: int, lvc: int, found: int, expected: int) -> LocalCorruption:
    """Makes the error for bytes in memory that differ from what the log wrote."""
    return LocalCorruption(
        f"bytes [{offset}, {offset + length}) of space uid {uid} are not what LVC {lvc} wrote: "
        f"crc {found:08x}, expected {expected:08x}"
    )


# ------------------------------------------------------------ one page for a peer that lost it
# Makes an earlier version of the page from this node's snapshots and before-images. The result may be wrong: the peer
# compares it with the digest that it knows.

RECORDS_A_SLICE: Final = 64


def page_at_version(registry: Registry, uid: int, page: int, version: int) -> Iterator[bytes | None]:
    """Yields possible contents of the page, the most likely first, and None between slices. Thread that applies.

    The space may change between two slices; what was undone so far stays valid. The record of a new size has the page
    from before it was cut, with the same version: such a guess may be wrong.
    """
    space = registry.by_uid.get(uid)
    if space is None:
        return
    snapshots = [snapshot.leaves for snapshot in space.snapshots.values()]
    for leaves in (space.table.leaves, *snapshots, *space.window.retained.values()):
        known, found = _lookup(space.heap, leaves, page)
        if known == version and page >> 8 in leaves:
            yield bytes(found)
    if page >> 8 in space.table.leaves:
        yield from _undo(registry, space, page, version)


def _lookup(heap: Heap, leaves: Leaves, page: int) -> tuple[int, bytearray]:
    """Returns the page's version and bytes."""
    leaf = leaves.get(page >> 8)
    slot = leaf.slot_of[page & 255] if leaf is not None else 0
    at = slot * heap.page_size
    found = bytearray(heap.view[at : at + heap.page_size] if slot else heap.zeros)
    return leaf.version_of[page & 255] if leaf is not None else 0, found


def _undo(registry: Registry, space: SpaceState, page: int, version: int) -> Iterator[bytes | None]:
    """Undoes the window record by record, but only the ranges within that page.

    Unlike the code above, it neither proves each byte nor takes slots for all pages of a record.
    """
    size = space.page_size
    base = page * size
    now, found = _lookup(space.heap, space.table.leaves, page)
    lvc = space.lvc
    while now != version:
        window = registry.book.windows.get(space.uid)
        if registry.by_uid.get(space.uid) is not space or window is None or lvc < max(window.first_lvc, version):
            return
        record = registry.book.read(window, lvc)
        retained = space.window.retained.get(lvc)
        if retained is not None and (record.head.kind == ROLLBACK or page >> 8 in retained):
            now, found = _lookup(space.heap, retained, page)
        for image in reversed(record.ranges):
            low, high = max(image.offset, base), min(image.offset + image.length, base + size)
            if low < high:
                before = image.before[low - image.offset : high - image.offset]
                found[low - base : high - base] = bytes(before).ljust(high - low, b"\0")
        for number, older, _, present in record.pages:
            if number == page:
                now, found = older, found if present else bytearray(size)
        lvc -= 1
        if lvc % RECORDS_A_SLICE == 0:
            yield None
    yield bytes(found)
