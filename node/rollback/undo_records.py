"""Reconstructs an earlier state of a space by applying the records of its undo window, newest first.

The records are applied to a scratch copy (`PastState`). Rollbacks, reads of an LVC and dry runs can therefore share
this code, and a failed check leaves the live state unchanged. Generators yield where other work may run.

`log_seq` numbers the before-images of a space consecutively. The *mark* of a page is the snapshot interval of its last
write, which determines whether it is dirty.

A leaf of the page table maps 256 pages: `page >> 8` selects the leaf, and `page & 255` the page within it.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import numpy as np
from isal.isal_zlib import crc32

from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import LEAF_PAGES
from lastgood_server.node.pages.page_table import Leaves, Table
from lastgood_server.node.rollback.small_records import (
    HEADER_DTYPE,
    Rows,
    SnapshotPages,
    checksum_error,
    rows_at,
    undo_small_records,
)
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import (
    HAS_TRUNCATED_TAIL,
    HEADER_CONTEXT_INDEX,
    RECORD_HEADER,
    RECORD_VERSION,
    ROLLBACK,
    SETS_SIZE,
    TX,
    Context,
    UndoHeader,
    UndoRange,
    UndoRecord,
    decode_record,
    log_seq_count,
)
from lastgood_server.node.undo.window import UndoBook, UndoWindow

SLICE_BYTES = 64 << 10  # bytes that are undone between two yields
UNBATCHED_RECORDS_MAX: Final = 3  # up to this number of records, undoing is faster without NumPy


def slots_to_undo(space: SpaceState, to_lvc: int) -> int:
    """Returns an upper bound for the number of heap slots that are needed to reconstruct version `to_lvc`.

    A page is copied at most once, and only if it is present. The number of slots in use is not a bound, because
    identical pages share a slot after a snapshot transfer. The result includes a margin of one slot.
    """
    window = space.window
    # Rollbacks and truncations retain the leaves that they replaced, which can contain pages that are absent now.
    retaining_lvcs = [lvc for lvc in window.retained if lvc > to_lvc]
    present_pages_max = space.pages + sum(map(window.bytes_retained_by, retaining_lvcs)) // space.page_size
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
    pages: int  # number of present pages
    context: Context  # dirty-page tracking

    @classmethod
    def of(cls, space: SpaceState, leaves: Leaves) -> PastState:
        """Copies the current state of `space`. `leaves` must be its frozen leaves."""
        return cls(Table(space.heap, leaves), space.size, space.pages, space.context())


def undo_to_version(state: PastState, undo_book: UndoBook, space: SpaceState, to_lvc: int) -> Iterator[None]:
    """Turns `state`, a copy of the current state of `space`, into version `to_lvc`.

    Verifies that `log_seq` descends without a gap, and that each range contains what its transaction wrote. Raises
    LocalCorruption, CorruptSlot or HeapFull.
    """
    window = space.window
    from_lvc = space.lvc
    snapshot_pages = SnapshotPages(space)  # reusing an old page from a snapshot avoids copying and undoing it
    seq_stop: int | None = None  # the `log_seq` at which the next older record must end
    lvc = from_lvc
    raw = memoryview(b"")
    oldest_record_start = 0  # offset in `raw`
    while lvc > to_lvc:
        if lvc != from_lvc:
            yield
        yield from undo_book.read_ahead(window, lvc)
        if lvc - to_lvc <= UNBATCHED_RECORDS_MAX:
            raw = undo_book.read_raw(window, lvc)
            oldest_record_start = 0
            record = decode_record(raw)
            seq_stop = _check_record_sequence(record.head, window.uid, lvc, seq_stop)
            yield from undo_record(state.table, record, window)
            lvc -= 1
            continue

        # Read a batch of records, and undo each sequence of small records (one range in one page) in one step.
        raw, starts = yield from undo_book.read_batch(window, lvc, to_lvc)
        headers = rows_at(raw, starts, HEADER_DTYPE)
        seq_stop = _check_batch_sequence(headers, window.uid, lvc, seq_stop)
        is_small = (headers["kind"] == TX) & (headers["ranges"] == 1) & (headers["pages"] == 1)
        is_small &= headers["flags"] & HAS_TRUNCATED_TAIL == 0  # no before-image of bytes removed by shrinking
        if window.retained:  # these changes replaced whole leaves
            is_small &= ~np.isin(headers["lvc"], list(window.retained))
        lvc -= len(starts)
        boundaries = np.flatnonzero(np.diff(is_small)) + 1  # between small records and others
        for first, stop in pairwise([0, *boundaries.tolist(), len(starts)]):
            if first:  # the sequences may all be too short to yield on their own
                yield
            if is_small[first]:
                yield from undo_small_records(state.table, raw, starts[first:stop], headers[first:stop], snapshot_pages)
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
        header = UndoHeader._make(RECORD_HEADER.unpack_from(raw, oldest_record_start))
        state.size, state.pages = header.size_before, header.pages_before
        state.context = Context(*header[HEADER_CONTEXT_INDEX:])


def _check_record_sequence(header: UndoHeader, uid: int, lvc: int, seq_stop: int | None) -> int:
    """Like `_check_batch_sequence`, for one record."""
    if (header.uid, header.lvc) != (uid, lvc):
        raise LocalCorruption(f"expected the undo record of LVC {lvc} of uid {uid}, found {header}")
    if seq_stop not in (None, header.seq_stop):
        raise LocalCorruption(f"undo record of LVC {lvc} ends at log_seq {header.seq_stop}, expected {seq_stop}")
    return header.seq


def _check_batch_sequence(headers: Rows, uid: int, newest_lvc: int, seq_stop: int | None) -> int:
    """Checks that the records belong to the space, descend from `newest_lvc`, and leave no gap in `log_seq`.

    `seq_stop` is the first `log_seq` of the next newer record, or None if there is none. Returns the first `log_seq` of
    the oldest record, which is the `seq_stop` of the next call.
    """
    lvcs = newest_lvc - np.arange(len(headers))
    is_expected = (headers["lvc"] == lvcs) & (headers["uid"] == uid) & (headers["version"] == RECORD_VERSION)
    if not is_expected.all():
        row = int(np.argmin(is_expected))
        raise LocalCorruption(f"expected the undo record of LVC {lvcs[row]} of uid {uid}, found {headers[row]}")
    seqs = headers["seq"].astype(np.int64)
    seq_counts = log_seq_count(headers["ranges"].astype(np.int64), headers["flags"].astype(np.int64))
    ends = seqs + np.where(headers["kind"] == ROLLBACK, 1, seq_counts)
    expected = np.concatenate(([ends[0] if seq_stop is None else seq_stop], seqs[:-1]))
    if not (ends == expected).all():
        row = int(np.argmax(ends != expected))
        raise LocalCorruption(f"undo record of LVC {lvcs[row]} ends at log_seq {ends[row]}, expected {expected[row]}")
    return int(seqs[-1])


def undo_record(table: Table, record: UndoRecord, window: UndoWindow) -> Iterator[None]:
    """Undoes one record of any kind in the table. It yields periodically, because a record can contain 64 MiB."""
    header = record.head
    if header.kind == ROLLBACK:
        table.swap(window.retained[header.lvc])
        return
    if header.flags & SETS_SIZE:
        retained_leaves = window.retained.get(header.lvc)
        if retained_leaves is not None:
            table.leaves.update(retained_leaves)
    slice_bytes = 0
    for image in reversed(record.ranges):
        if slice_bytes >= SLICE_BYTES:
            yield
            slice_bytes = 0
        restore_before_image(table.writable_page, table.heap.page_size, image, header)
        slice_bytes += image.length
    for count, (page, version, mark, was_present) in enumerate(record.pages, 1):
        if count % LEAF_PAGES == 0:
            yield
        leaf = table.writable_leaf(page >> 8)
        index = page & 255
        leaf.version_of[index] = version
        leaf.mark_of[index] = mark
        if not was_present:
            table.clear(leaf, index)


def restore_before_image(
    page_of: Callable[[int], memoryview], page_size: int, image: UndoRange, header: UndoHeader
) -> None:
    """Verifies that a range contains what was written, and restores its before-image, padded with zeros.

    `page_of` must return a writable page.
    """
    offset, length, before, _, after_crc = image
    stop = offset + length
    position = offset
    crc = 0
    parts = []
    while position < stop:
        page_offset = position % page_size
        part = page_of(position // page_size)[page_offset : page_offset + stop - position]
        crc = crc32(part, crc)
        parts.append(part)
        position += len(part)
    if crc != after_crc:
        raise checksum_error(offset, length, header.uid, header.lvc, crc, after_crc)
    position = 0
    for part in parts:
        old_bytes = before[position : position + len(part)]
        part[: len(old_bytes)] = old_bytes
        if len(old_bytes) < len(part):
            part[len(old_bytes) :] = bytes(len(part) - len(old_bytes))
        position += len(part)
