"""Undo records of a frozen state as a transfer sends them: in chunks that every node cuts at the same places."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from struct import Struct as Layout
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.manifest import (
    CHUNK_BYTES,
    PAGE_SHIFTS,
)
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digest
from lastgood_server.node.state.image import (
    FrozenState,
)
from lastgood_server.node.undo.record import Pieces, decode_record

# ------------------------------------------------------------------
# Reads the undo records of a frozen state: yields them by space and LVC, but reads them in the order of the undo log.
#
# One blob of the log has records of all spaces that one entry wrote to. So the records of many spaces are fetched
# together, and each blob is read once for all of them.

TOGETHER_BYTES: Final = 64 << 20  # bytes of records in memory at once
ROW_BYTES: Final = 128  # memory of a record besides its own bytes
CALL_BYTES: Final = 1 << 20  # blobs read by one call of `ReadPieces`, during which no log entry is applied
CALL_BLOBS: Final = 256
TICK_BYTES: Final = 4 << 20  # undo records read in one tick of the loop; no piece of a blob is longer


# Reads blobs of the undo log: takes (number, pieces) of each, returns their bytes by number.
ReadPieces = Callable[[list[tuple[int, Pieces]]], dict[int, bytes]]


def read_pieces(machine: StateMachine, on_loop: OnLoop, wanted: list[tuple[int, Pieces]]) -> dict[int, bytes]:
    """Reads blobs of this node's undo log. Any thread but the loop's. Raises Corrupt.

    Takes one tick of the loop, or several for much data: a staged transaction leaves a blob of hundreds of megabytes.
    """
    log_read = machine.registry.book.log.read
    batch: list[tuple[int, int]] = []
    found: dict[int, list[bytes]] = {number: [] for number, _ in wanted}

    def read() -> None:
        for number, position in batch:
            found[number].append(log_read(position))

    nbytes = 0
    for number, pieces in wanted:
        for position, size in pieces:
            if batch and nbytes + size > TICK_BYTES:
                on_loop(read)
                batch, nbytes = [], 0
            batch.append((number, position))
            nbytes += size
    on_loop(read)
    return {number: b"".join(parts) for number, parts in found.items()}


class _Row(NamedTuple):
    """Undo record of a space: its LVC, and its place in a blob of the undo log."""

    uid: int
    lvc: int
    blob: int
    offset: int
    length: int


def undo_records(
    frozen: FrozenState,
    uids: Iterable[int],
    read: ReadPieces,
    *,
    lvcs: range | None = None,
    together_bytes: int = TOGETHER_BYTES,
) -> Iterator[tuple[int, int, bytes]]:
    """Yields (uid, LVC, record) of the windows of these spaces; only for LVCs in `lvcs` if given."""
    waiting: list[_Row] = []
    nbytes = 0
    for uid in uids:
        for row in _rows(frozen, uid, lvcs):
            waiting.append(row)
            nbytes += row.length + ROW_BYTES
            if nbytes >= together_bytes:
                yield from _fetch(frozen, waiting, read)
                waiting, nbytes = [], 0
    yield from _fetch(frozen, waiting, read)


def _rows(frozen: FrozenState, uid: int, lvcs: range | None) -> Iterator[_Row]:
    window = frozen.spaces[uid].window
    first, stop = 0, window.count
    if lvcs is not None:
        first, stop = max(0, lvcs.start - window.first_lvc), min(stop, lvcs.stop - window.first_lvc)
    _, blobs, offsets, lengths, *_ = window.columns
    places = zip(
        np.frombuffer(blobs, "<u8").tolist(),
        np.frombuffer(offsets, "<u4").tolist(),
        np.frombuffer(lengths, "<u4").tolist(),
        strict=True,
    )
    for at, place in enumerate(islice(places, first, stop), first):
        yield _Row(uid, window.first_lvc + at, *place)


def _fetch(frozen: FrozenState, rows: Sequence[_Row], read: ReadPieces) -> Iterator[tuple[int, int, bytes]]:
    wanted: dict[int, list[int]] = {}
    for number, row in enumerate(rows):
        wanted.setdefault(row.blob, []).append(number)
    records = [b""] * len(rows)
    for call in _read_calls(frozen, wanted):
        for blob, raw in read(call).items():
            for number in wanted[blob]:
                row = rows[number]
                records[number] = raw[row.offset : row.offset + row.length]
    for row, record in zip(rows, records, strict=True):
        yield row.uid, row.lvc, record


def _read_calls(frozen: FrozenState, blobs: Iterable[int]) -> Iterator[list[tuple[int, Pieces]]]:
    """Groups blobs, in the order of the log, into calls of bounded size."""
    call: list[tuple[int, Pieces]] = []
    nbytes = 0
    for blob in sorted(blobs, key=lambda number: frozen.blobs[number][0][0]):
        pieces = frozen.blobs[blob]
        call.append((blob, pieces))
        nbytes += sum(size for _, size in pieces)
        if nbytes >= CALL_BYTES or len(call) == CALL_BLOBS:
            yield call
            call, nbytes = [], 0
    if call:
        yield call


# ------------------------------------------------------------------
# Undo records are sent in chunks that every node cuts at the same places, so that a node knows by digest which ones it
# has.
#
# A chunk never spans two spaces, nor two blocks of 64 LVCs. So when a window drops records at one end and gains some at
# the other, the chunks in between stay the same. The places of whole pages within before-images are known: a node that
# still has such a page needs only its digest.

BLOCK_RECORDS: Final = 64
REFS_HEAD: Final = Layout(">IBBH")  # bytes after this head, log2 of the page size, 0, pages left out


class Place(NamedTuple):
    """Position of a chunk: it begins at byte `start` of the joined records `first_lvc` to `stop_lvc` (half-open) of a
    space."""

    uid: int
    first_lvc: int
    stop_lvc: int
    start: int


class UndoChunk(NamedTuple):
    """One chunk of undo records. `pages`: ascending offsets in `raw` at which whole pages of `page_size` bytes
    begin."""

    raw: bytes
    place: Place
    page_size: int
    pages: list[int]


class _Cutter:
    """Cuts the undo records of one space into chunks."""

    def __init__(self, uid: int, page_size: int) -> None:
        self.uid = uid
        self._page_size = page_size
        self._waiting = bytearray()
        self._pages: list[int] = []
        self._first = self._next = 0
        self._start = 0

    def add(self, lvc: int, record: bytes) -> Iterator[UndoChunk]:
        """Adds the next record. Yields the chunks that it completes."""
        if lvc % BLOCK_RECORDS == 0 or not self._next:
            yield from self.end()
            self._first, self._start = lvc, 0
        if len(record) > self._page_size:
            base = len(self._waiting)
            self._pages += [base + at for at in pages_within(record, self._page_size)]
        self._waiting += record
        self._next = lvc + 1
        while len(self._waiting) >= CHUNK_BYTES:
            yield self._cut(self._chunk_length())

    def _chunk_length(self) -> int:
        """Length of the next chunk. A page is cut in two only if the chunk would be empty otherwise."""
        before = bisect_left(self._pages, CHUNK_BYTES)
        last = self._pages[before - 1] if before else 0
        if last and last + self._page_size > CHUNK_BYTES:
            return last
        return CHUNK_BYTES

    def end(self) -> Iterator[UndoChunk]:
        """Yields the rest as a chunk, if there is any."""
        if self._waiting:
            yield self._cut(len(self._waiting))

    def _cut(self, nbytes: int) -> UndoChunk:
        raw = bytes(self._waiting[:nbytes])
        del self._waiting[:nbytes]
        whole = [at for at in self._pages if at + self._page_size <= nbytes]
        self._pages = [at - nbytes for at in self._pages if at >= nbytes]
        place = Place(self.uid, self._first, self._next, self._start)
        self._start += nbytes
        return UndoChunk(raw, place, self._page_size, whole)


def pages_within(record: bytes, page_size: int) -> list[int]:
    """Offsets in the record at which whole, aligned pages of its before-images begin."""
    found = []
    images = len(record)
    for image in reversed(decode_record(memoryview(record)).ranges):  # a record ends with its before-images, in order
        images -= len(image.before)
        first = -(-image.offset // page_size) * page_size
        stop = image.offset + len(image.before)
        found += [images + at - image.offset for at in range(first, stop - page_size + 1, page_size)]
    return sorted(found)


def undo_chunks(frozen: FrozenState, read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts all undo records of a state into chunks, in the order of spaces and LVCs."""
    cutter = _Cutter(0, 0)
    for uid, lvc, record in undo_records(frozen, sorted(frozen.spaces), read):
        if cutter.uid != uid:
            yield from cutter.end()
            cutter = _Cutter(uid, frozen.spaces[uid].meta.page_size)
        yield from cutter.add(lvc, record)
    yield from cutter.end()


def read_chunk(frozen: FrozenState, read: ReadPieces, place: Place, nbytes: int) -> bytes:
    """Reads a chunk of `nbytes` bytes again."""
    lvcs = range(place.first_lvc, place.stop_lvc)
    found = bytearray()
    for _, _, record in undo_records(frozen, [place.uid], read, lvcs=lvcs, together_bytes=CHUNK_BYTES):
        found += record
        if len(found) >= place.start + nbytes:
            break
    return bytes(found[place.start : place.start + nbytes])


# ---------------------------------------------------------------- chunks without the pages that the other node has


def encode_refs(raw: bytes, page_size: int, pages: list[int]) -> bytes:
    """Packs a chunk with digests in place of its pages."""
    parts, at = [], 0
    for start in pages:
        parts.append(raw[at:start])
        at = start + page_size
    parts.append(raw[at:])
    offsets = np.array(pages, "<u4").tobytes()
    digests = b"".join([page_digest(memoryview(raw)[start : start + page_size]) for start in pages])
    body = b"".join((offsets, digests, *parts))
    return REFS_HEAD.pack(len(body), page_size.bit_length() - 1, 0, len(pages)) + body


# Page size, digests -> the pages, None if this node lacks one.
FindPages = Callable[[int, np.ndarray], list[memoryview] | None]


def decode_refs(body: memoryview, sizes: list[int], find: FindPages) -> list[bytes | None]:
    """Unpacks a REFS body into the chunks of `sizes` bytes, with pages from `find`. A chunk is None if one of its pages
    is not here.

    Raises Damaged. The caller has to check each chunk by its digest.
    """
    found: list[bytes | None] = []
    at = 0
    for nbytes in sizes:
        if len(body) - at < REFS_HEAD.size:
            raise Damaged("references end in a head")
        length, shift, zero, count = REFS_HEAD.unpack_from(body, at)
        at += REFS_HEAD.size
        if shift not in PAGE_SHIFTS or zero or length > len(body) - at:
            raise Damaged(f"{count} references of {length} bytes")
        found.append(_fill(body[at : at + length], nbytes, 1 << shift, count, find))
        at += length
    if at != len(body):
        raise Damaged(f"{len(body) - at} bytes after the last reference")
    return found


def _fill(body: memoryview, nbytes: int, page_size: int, count: int, find: FindPages) -> bytes | None:
    literals_at = count * (4 + DIGEST_BYTES)
    if len(body) < literals_at or len(body) - literals_at + count * page_size != nbytes:
        raise Damaged(f"{count} references and {len(body) - literals_at} bytes for a chunk of {nbytes}")
    offsets = np.frombuffer(body, "<u4", count).astype(np.int64)
    if count and ((np.diff(offsets) < page_size).any() or offsets[-1] + page_size > nbytes):
        raise Damaged("references out of order")
    digests = np.frombuffer(body, np.uint8, count * DIGEST_BYTES, 4 * count).reshape(count, DIGEST_BYTES)
    pages = find(page_size, digests) if count else []
    if pages is None:
        return None
    parts: list[memoryview] = []
    at, literal = 0, literals_at
    for offset, page in zip(offsets.tolist(), pages, strict=True):
        parts += [body[literal : literal + offset - at], page]
        literal += offset - at
        at = offset + page_size
    parts.append(body[literal:])
    return b"".join(parts)
