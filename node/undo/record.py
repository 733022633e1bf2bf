"""Undo records: the bytes of one transaction's before-images, or of one rollback (docs/format.md, "undo record").

A record restores the page table exactly: bytes, presence, versions and marks of the touched pages, size, and dirtiness
counters. There is one record for each LVC.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct as Layout
from struct import error as layout_error
from typing import Any, Final, NamedTuple

from lastgood_server.node.log.levels import MEDIUM_STATE_RUNS
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.wal.checks import invariant

Pieces = tuple[tuple[int, int], ...]  # (position in the undo log, bytes)
HOLE: Final = 0  # position of a piece that is not stored, because all its records were evicted

RECORD_VERSION: Final = 1
TX: Final = 1
ROLLBACK: Final = 2
SETS_SIZE: Final = 1  # flag of a TX record: after its ranges it set the size, which took one log_seq more
KEEPS_TAIL: Final = 2  # flag: its last range is what that size cut off, which took no log_seq of its own
AUTHORED: Final = 4  # flag of any record: behind the id stands the number of its author (node/tables/authors.py)
AUTHOR: Final = Layout(">I")

# kind flags tx_id_bytes ranges version pages | uid lvc epoch index at seq size_before size_after pages_before |
# interval baseline_interval last_snapshot baseline dirty baseline_dirty transactions chain
HEAD: Final = Layout(">BBHHHIQQQQQQQQQIIQQQQQI")
PAGE: Final = Layout(">QQIB")  # page, version before, mark before, present before
RANGE: Final = Layout(">QIIII")  # offset, length, bytes of before-image, crc of it, crc of what was written
SMALL: Final = Layout(">QQIBQIIII")  # one PAGE and one RANGE, as most records have them
ROLLED_BACK: Final = Layout(">QQQQQ")  # from_lvc, to_lvc, target snapshot (0 = none), left snapshot, pages_reverted
RETAINED: Final = Layout(">QQQI?")  # uid, lvc, offset, bytes of the image that follows, whether these are all
SMALL_BYTES: Final = 4096  # a state of at most one of the smallest pages is small
MEDIUM_BYTES: Final = 384 << 10  # holds a saved state of 256 KiB in cells; a larger space is sampled by the archive
RANGE_BYTES_MAX: Final = 1 << 20  # longer writes become several ranges

invariant(HEAD.size == 136, "docs/format.md, undo record", size=HEAD.size)
invariant(PAGE.size == 21, "docs/format.md, undo record page", size=PAGE.size)
invariant(RANGE.size == 24, "docs/format.md, undo record range", size=RANGE.size)
invariant(SMALL.size == PAGE.size + RANGE.size, "a page and a range", size=SMALL.size)


INTERVAL_MAX: Final = (1 << 32) - 1  # marks have 32 bits, and an overflow would halt every node at that entry


class Context(NamedTuple):
    """Dirtiness of one state. Snapshots are ids, 0 = none. `transactions` and `chain` count since the baseline.

    A page is dirty since the last snapshot if mark == interval, since the baseline if mark >= baseline_interval. After
    so many snapshots that the interval can't rise any more, fewer pages count as dirty than are.
    """

    interval: int = 1
    baseline_interval: int = 1
    last_snapshot: int = 0
    baseline: int = 0
    dirty_pages: int = 0
    baseline_dirty_pages: int = 0
    transactions: int = 0
    chain: int = 0


class UndoHead(NamedTuple):
    """The fields of HEAD. Those of the dirtiness before begin at `HEAD_CONTEXT`."""

    kind: int
    flags: int
    id_bytes: int
    ranges: int
    version: int
    pages: int
    uid: int
    lvc: int
    epoch: int
    raft_index: int
    at_ms: int
    seq: int
    size_before: int
    size_after: int
    pages_before: int
    interval: int
    baseline_interval: int
    last_snapshot: int
    baseline: int
    dirty_pages: int
    baseline_dirty_pages: int
    transactions: int
    chain: int

    @property
    def seq_stop(self) -> int:
        """The log_seq after the record's last one."""
        return self.seq + (1 if self.kind == ROLLBACK else seqs_of(self.ranges, self.flags))


HEAD_CONTEXT: Final = 15
invariant(UndoHead._fields[HEAD_CONTEXT:] == Context._fields, "the head ends with a context", at=HEAD_CONTEXT)


def seqs_of(ranges: Any, flags: Any) -> Any:
    """Returns how many log_seqs a transaction took. Also for many at once, with their fields as columns."""
    return ranges + (flags & SETS_SIZE) - (flags & KEEPS_TAIL) // KEEPS_TAIL


class UndoRange(NamedTuple):
    """One before-image: `before` covers [offset, offset + len(before)).

    The rest of the range was zeros: beyond the size, or in absent pages.
    """

    offset: int
    length: int
    before: memoryview
    before_crc: int
    after_crc: int


class UndoRecord(NamedTuple):
    """A decoded record. `rollback` is set for rollbacks only."""

    head: UndoHead
    tx_id: str
    page_rows: memoryview
    ranges: list[UndoRange]
    rollback: tuple[int, int, int, int, int] | None
    author: int  # number in node/tables/authors.py, 0 = none

    @property
    def pages(self) -> Iterator[tuple[int, int, int, int]]:
        """Page, version, mark and presence of each page before. Decoded one by one, because there may be thousands."""
        return PAGE.iter_unpack(self.page_rows)

    @property
    def written(self) -> list[UndoRange]:
        """The ranges as the transaction gave them."""
        return self.ranges[:-1] if self.head.flags & KEEPS_TAIL else self.ranges


def without_holes(pieces: Pieces) -> Pieces:
    """Returns the pieces that are in the undo log."""
    return pieces if len(pieces) == 1 else tuple(piece for piece in pieces if piece[0] != HOLE)


_EXTENT: Final = Layout(">BxHH2xIQQ")  # of HEAD: kind, tx_id_bytes, ranges, pages, uid, lvc
_IMAGE_BYTES: Final = Layout(">12xI8x")  # of RANGE


def extent_of(raw: memoryview, start: int) -> tuple[int, int, int]:
    """Returns uid, LVC and end of the record that begins at `start`. Raises LocalCorruption."""
    try:
        kind, id_bytes, ranges, pages, uid, lvc = _EXTENT.unpack_from(raw, start)
        stop = start + HEAD.size + id_bytes + pages * PAGE.size + (ROLLED_BACK.size if kind == ROLLBACK else 0)
        rows = raw[stop : stop + ranges * RANGE.size]
        return uid, lvc, stop + len(rows) + sum(nbytes for (nbytes,) in _IMAGE_BYTES.iter_unpack(rows))
    except layout_error as error:
        raise LocalCorruption(f"not an undo record of version {RECORD_VERSION}: {error}") from error


def decode_record(raw: memoryview) -> UndoRecord:
    """Decodes the records that node/writes/transact.py and node/rollback/revert.py make. The `before`s are views into
    `raw`.

    Raises LocalCorruption: the checksum was right, so another version wrote the record.
    """
    try:
        return _decode_record(raw)
    except (layout_error, ValueError) as error:
        raise LocalCorruption(f"not an undo record of version {RECORD_VERSION}: {error}") from error


def _decode_record(raw: memoryview) -> UndoRecord:
    head = UndoHead._make(HEAD.unpack_from(raw))
    if head.version != RECORD_VERSION:
        raise LocalCorruption(f"undo record version {head.version}, known is {RECORD_VERSION}")
    at = HEAD.size + head.id_bytes
    authored = head.flags & AUTHORED
    author: int = AUTHOR.unpack_from(raw, at - AUTHOR.size)[0] if authored else 0
    tx_id = str(raw[HEAD.size : at - AUTHOR.size if authored else at], "utf-8")
    rollback = None
    if head.kind == ROLLBACK:
        rollback = ROLLED_BACK.unpack_from(raw, at)
    page_stop = at + head.pages * PAGE.size
    if page_stop > len(raw):
        raise ValueError(f"it ends within its {head.pages} pages")
    range_stop = page_stop + head.ranges * RANGE.size
    rows = []
    image = range_stop
    for offset, length, nbytes, before_crc, after_crc in RANGE.iter_unpack(raw[page_stop:range_stop]):
        rows.append(UndoRange(offset, length, raw[image : image + nbytes], before_crc, after_crc))
        image += nbytes
    return UndoRecord(head, tx_id, raw[at:page_stop], rows, rollback, author)


def exact_bytes_max(level: int) -> int:
    """Returns the size up to which the archive stores a state together with its changes, at this feature level."""
    return MEDIUM_BYTES if level >= MEDIUM_STATE_RUNS else SMALL_BYTES
