"""Defines the format of undo records (see "undo record" in docs/internals/format.md).

There is one record for each logical version (LVC) of a space. It describes either a transaction, with its
before-images, or a rollback. Undoing it restores the page table exactly: the content, presence, version and mark of
each affected page, the size of the space, and the dirty page counters. `Context` explains marks and counters.

A `log_seq` is the sequence number under which the API lists one before-image, resize or rollback of a space.
"""

from collections.abc import Iterator
from struct import Struct as Layout
from struct import error as layout_error
from typing import Any, Final, NamedTuple

from lastgood_server.node.log.levels import MEDIUM_STATE_RUNS
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.wal.checks import invariant

BlobPieces = tuple[tuple[int, int], ...]  # the undo log position and length of each piece of a blob (see window.py)
HOLE_POSITION: Final = 0  # position of a piece that is not stored, because all its records were evicted

RECORD_VERSION: Final = 1
# Kinds of records.
TX: Final = 1
ROLLBACK: Final = 2
# Flags of records.
SETS_SIZE: Final = 1  # the transaction set the size after writing its ranges, which used an additional log_seq
HAS_TRUNCATED_TAIL: Final = 2  # the space shrank; the last range holds the removed bytes, and has no log_seq
HAS_AUTHOR: Final = 4  # the transaction ID is followed by the number of the author (node/tables/authors.py)
AUTHOR: Final = Layout(">I")

# `UndoHeader` names the fields of RECORD_HEADER.
RECORD_HEADER: Final = Layout(">BBHHHIQQQQQQQQQIIQQQQQI")
PAGE: Final = Layout(">QQIB")  # page, version before, mark before, present before
RANGE: Final = Layout(">QIIII")  # offset, length, length of the before-image, its CRC, CRC of the written bytes
PAGE_AND_RANGE: Final = Layout(">QQIBQIIII")  # one PAGE followed by one RANGE, which is the most common case
# from_lvc, to_lvc, target snapshot (0 = none), snapshot of the state before the rollback, pages_reverted
ROLLBACK_BODY: Final = Layout(">QQQQQ")
# uid, lvc, offset, length of the before-image that follows, whether it is complete
RETAINED_PAGES_HEADER: Final = Layout(">QQQI?")
SMALL_STATE_BYTES_MAX: Final = 4096  # a state is small if it fits into one page of the minimum size
# This fits a saved state of 256 KiB with its padding. For a larger space, the archive stores only periodic samples.
MEDIUM_BYTES: Final = 384 << 10
RANGE_BYTES_MAX: Final = 1 << 20  # longer writes become several ranges

invariant(RECORD_HEADER.size == 136, "RECORD_HEADER must match docs/internals/format.md", size=RECORD_HEADER.size)
invariant(PAGE.size == 21, "PAGE must match docs/internals/format.md", size=PAGE.size)
invariant(RANGE.size == 24, "RANGE must match docs/internals/format.md", size=RANGE.size)
invariant(
    PAGE_AND_RANGE.size == PAGE.size + RANGE.size, "PAGE_AND_RANGE must match its two parts", size=PAGE_AND_RANGE.size
)


INTERVAL_MAX: Final = (1 << 32) - 1  # marks have 32 bits, and an overflow would halt every node at that entry


class Context(NamedTuple):
    """The counters that track how much a space has changed since its last snapshot and since its baseline.

    `last_snapshot` and `baseline` are snapshot IDs, or 0. `transactions` and `chain` count the transactions and
    incremental snapshots since the baseline.

    Snapshots divide the history of a space into numbered intervals, and the mark of a page is the interval of its last
    write. A page is dirty since the last snapshot if mark == interval, and since the baseline if mark >=
    baseline_interval. Once the interval has reached INTERVAL_MAX, dirty pages are undercounted.
    """

    interval: int = 1
    baseline_interval: int = 1
    last_snapshot: int = 0
    baseline: int = 0
    dirty_pages: int = 0
    baseline_dirty_pages: int = 0
    transactions: int = 0
    chain: int = 0


class UndoHeader(NamedTuple):
    """The header of a record. The fields from index `HEADER_CONTEXT_INDEX` on are the `Context` before the change."""

    kind: int
    flags: int
    id_bytes: int  # length of the transaction ID, including the author's number if there is one
    ranges: int  # number of RANGE rows
    version: int  # format version
    pages: int  # number of PAGE rows
    uid: int
    lvc: int
    epoch: int
    raft_index: int
    at_ms: int
    seq: int  # first log_seq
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
        return self.seq + (1 if self.kind == ROLLBACK else log_seq_count(self.ranges, self.flags))


HEADER_CONTEXT_INDEX: Final = 15
invariant(
    UndoHeader._fields[HEADER_CONTEXT_INDEX:] == Context._fields,
    "the header must end with a Context",
    at=HEADER_CONTEXT_INDEX,
)


def log_seq_count(ranges: Any, flags: Any) -> Any:
    """Returns how many log_seqs a transaction used. The arguments may be integers or NumPy columns."""
    # One per range, plus one if the size was set, minus one for the range of a truncated tail.
    return ranges + (flags & SETS_SIZE) - (flags & HAS_TRUNCATED_TAIL) // HAS_TRUNCATED_TAIL


class UndoRange(NamedTuple):
    """One before-image: `before` covers [offset, offset + len(before)).

    The rest of the range of `length` bytes was zeros, because it lay beyond the size or in absent pages.
    """

    offset: int
    length: int
    before: memoryview
    before_crc: int
    after_crc: int


class UndoRecord(NamedTuple):
    """A decoded record. `rollback` is set for rollbacks only."""

    head: UndoHeader
    tx_id: str
    page_rows: memoryview
    ranges: list[UndoRange]
    rollback: tuple[int, int, int, int, int] | None  # the fields of ROLLBACK_BODY
    author: int  # number in node/tables/authors.py, 0 = none

    @property
    def pages(self) -> Iterator[tuple[int, int, int, int]]:
        """The number of each page, with its previous version, mark and presence.

        They are decoded lazily, because there may be thousands.
        """
        return PAGE.iter_unpack(self.page_rows)

    @property
    def written_ranges(self) -> list[UndoRange]:
        """The ranges that the transaction wrote, without the tail that it truncated."""
        return self.ranges[:-1] if self.head.flags & HAS_TRUNCATED_TAIL else self.ranges


def stored_pieces(pieces: BlobPieces) -> BlobPieces:
    """Returns the pieces that are in the undo log."""
    return pieces if len(pieces) == 1 else tuple(piece for piece in pieces if piece[0] != HOLE_POSITION)


_PEEKED_FIELDS: Final = Layout(">BxHH2xIQQ")  # selects kind, id_bytes, ranges, pages, uid and lvc from RECORD_HEADER
_BEFORE_IMAGE_LENGTH: Final = Layout(">12xI8x")  # selects the length of the before-image from RANGE


def peek_record(raw: memoryview, start: int) -> tuple[int, int, int]:
    """Returns (uid, LVC, end offset) of the record at offset `start`. Raises LocalCorruption."""
    try:
        kind, id_bytes, range_count, page_count, uid, lvc = _PEEKED_FIELDS.unpack_from(raw, start)
        ranges_start = (
            start
            + RECORD_HEADER.size
            + id_bytes
            + page_count * PAGE.size
            + (ROLLBACK_BODY.size if kind == ROLLBACK else 0)
        )
        range_rows = raw[ranges_start : ranges_start + range_count * RANGE.size]
        return (
            uid,
            lvc,
            ranges_start + len(range_rows) + sum(nbytes for (nbytes,) in _BEFORE_IMAGE_LENGTH.iter_unpack(range_rows)),
        )
    except layout_error as error:
        raise LocalCorruption(f"not an undo record of version {RECORD_VERSION}: {error}") from error


def decode_record(raw: memoryview) -> UndoRecord:
    """Decodes a record that node/writes/transact.py or node/rollback/revert.py has encoded.

    The before-images are views into `raw`. Raises LocalCorruption if the format is invalid. Since the checksum has
    already been verified, this means that another release wrote the record.
    """
    try:
        return _decode_record(raw)
    except (layout_error, ValueError) as error:
        raise LocalCorruption(f"not an undo record of version {RECORD_VERSION}: {error}") from error


def _decode_record(raw: memoryview) -> UndoRecord:
    header = UndoHeader._make(RECORD_HEADER.unpack_from(raw))
    if header.version != RECORD_VERSION:
        raise LocalCorruption(f"unsupported undo record version {header.version}; expected {RECORD_VERSION}")
    body_start = RECORD_HEADER.size + header.id_bytes
    has_author = header.flags & HAS_AUTHOR
    author: int = AUTHOR.unpack_from(raw, body_start - AUTHOR.size)[0] if has_author else 0
    tx_id_stop = body_start - AUTHOR.size if has_author else body_start
    tx_id = str(raw[RECORD_HEADER.size : tx_id_stop], "utf-8")
    rollback = None
    if header.kind == ROLLBACK:
        rollback = ROLLBACK_BODY.unpack_from(raw, body_start)
    page_stop = body_start + header.pages * PAGE.size
    if page_stop > len(raw):
        raise ValueError(f"the record is too short for its {header.pages} pages")
    range_stop = page_stop + header.ranges * RANGE.size
    ranges = []
    image_start = range_stop
    for offset, length, nbytes, before_crc, after_crc in RANGE.iter_unpack(raw[page_stop:range_stop]):
        ranges.append(UndoRange(offset, length, raw[image_start : image_start + nbytes], before_crc, after_crc))
        image_start += nbytes
    return UndoRecord(header, tx_id, raw[body_start:page_stop], ranges, rollback, author)


def unsampled_state_bytes_max(level: int) -> int:
    """Returns the size up to which the archive stores a state together with its changes, at this feature level."""
    return MEDIUM_BYTES if level >= MEDIUM_STATE_RUNS else SMALL_STATE_BYTES_MAX
