"""Undo records of a frozen state as a transfer sends them: in chunks that every node cuts at the same places."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from struct import Struct as Layout
from typing import Final, NamedTuple, TypeVar

import numpy as np

from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.manifest import (
    CHUNK_BYTES,
    PAGE_SHIFTS,
)
from lastgood_server.cluster.transfer.row_blocks import NO_SPACE, UNDO_BYTES_MAX, EncodedBlocks
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digest
from lastgood_server.node.state.image import (
    FrozenState,
)
from lastgood_server.node.state.packed import Packed
from lastgood_server.node.state.packed_batches import stored_images
from lastgood_server.node.undo.record import HOLE, Pieces, decode_record, without_holes
from lastgood_server.node.undo.window import ENTRY, UndoWindow
from lastgood_server.wal.undo_log import UndoLog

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


def read_parts(undo: UndoLog, on_loop: OnLoop, parts: list[Part]) -> list[bytes]:
    """Reads parts of blobs of this node's undo log, without verifying them. Any thread but the loop's."""
    found: list[bytes] = []

    def read(start: int) -> None:
        nbytes = 0
        for part in parts[start : start + CALL_BLOBS]:
            if nbytes and nbytes + part[2] > TICK_BYTES:
                break
            found.append(undo.read_part(*part))
            nbytes += part[2]

    while len(found) < len(parts):
        on_loop(partial(read, len(found)))
    return found


Part = tuple[int, int, int]  # position of a piece in the undo log, offset in it, length
ReadParts = Callable[[list[Part]], list[bytes]]
# Reads blobs of the undo log: takes (number, pieces) of each, returns their bytes by number.
ReadPieces = Callable[[list[tuple[int, Pieces]]], dict[int, bytes]]


def read_pieces(undo: UndoLog, on_loop: OnLoop, wanted: list[tuple[int, Pieces]]) -> dict[int, bytes]:
    """Reads blobs of this node's undo log. Any thread but the loop's. Raises Corrupt.

    Takes one tick of the loop, or several for much data: a staged transaction leaves a blob of hundreds of megabytes.
    """
    batch: list[tuple[int, int, int]] = []
    found: dict[int, list[bytes]] = {number: [] for number, _ in wanted}

    def read() -> None:
        for number, position, size in batch:
            found[number].append(bytes(size) if position == HOLE else undo.read(position))

    nbytes = 0
    for number, pieces in wanted:
        for position, size in pieces:
            if batch and nbytes + size > TICK_BYTES:
                on_loop(read)
                batch, nbytes = [], 0
            batch.append((number, position, size))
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


def undo_records(frozen: FrozenState, uids: Iterable[int], read: ReadPieces) -> Iterator[tuple[int, int, bytes]]:
    """Yields (uid, LVC, record) of the windows of these spaces."""
    return _records(frozen, (row for uid in uids for row in _rows(frozen, uid)), read)


def _records(frozen: FrozenState, rows: Iterable[_Row], read: ReadPieces) -> Iterator[tuple[int, int, bytes]]:
    waiting: list[_Row] = []
    nbytes = 0
    for row in rows:
        waiting.append(row)
        nbytes += row.length + ROW_BYTES
        if nbytes >= TOGETHER_BYTES:
            yield from _fetch(frozen, waiting, read)
            waiting, nbytes = [], 0
    yield from _fetch(frozen, waiting, read)


def _rows(frozen: FrozenState, uid: int, first_lvc: int = 0, stop_lvc: int = 1 << 62) -> Iterator[_Row]:
    """Yields the records of a space's window that have these LVCs (half-open). Does not unpack the space."""
    image = stored_images(frozen.spaces)[uid]
    window = image.window() if isinstance(image, Packed) else image.window
    first, stop = max(0, first_lvc - window.first_lvc), max(0, stop_lvc - window.first_lvc)
    places: Iterable[tuple[int, ...]]
    if isinstance(window, UndoWindow):
        places = (entry[1:4] for entry in ENTRY.iter_unpack(window.stored_entries(first, min(stop, len(window)))))
    else:
        columns = zip(window.columns[1:4], ("<u8", "<u4", "<u4"), strict=True)
        places = zip(*(np.frombuffer(raw, kind)[first:stop].tolist() for raw, kind in columns), strict=True)
    for lvc, (blob, offset, length) in enumerate(places, window.first_lvc + first):
        yield _Row(uid, lvc, blob, offset, length)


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
    for blob in sorted(blobs, key=lambda number: without_holes(frozen.blobs[number])[0]):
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

T = TypeVar("T")
BLOCK_RECORDS: Final = 64
REFS_HEAD: Final = Layout(">IBBH")  # bytes after this head, log2 of the page size, 0, pages left out


class Place(NamedTuple):
    """Position of a chunk: `nbytes` from byte `start` of the joined records `first_lvc` to `stop_lvc` (half-open) of a
    space. If `uid` is NO_SPACE, these are positions among the records of the row blocks."""

    uid: int
    first_lvc: int
    stop_lvc: int
    start: int
    nbytes: int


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
        place = Place(self.uid, self._first, self._next, self._start, nbytes)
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


def undo_chunks(frozen: FrozenState, uids: Iterable[int], read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts the undo records of these spaces into chunks, in the order of uids and LVCs."""
    cutter, images = _Cutter(0, 0), stored_images(frozen.spaces)
    for uid, lvc, record in undo_records(frozen, sorted(uids), read):
        if cutter.uid != uid:
            yield from cutter.end()
            image = images[uid]
            cutter = _Cutter(uid, image.heap.page_size if isinstance(image, Packed) else image.meta.page_size)
        yield from cutter.add(lvc, record)
    yield from cutter.end()


def block_chunks(frozen: FrozenState, blocks: EncodedBlocks, read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts the undo records of the row blocks into chunks."""
    places, waiting, nbytes = blocks.record_places, list[bytes](), 0

    def chunk(stop: int) -> UndoChunk:
        raw = b"".join(waiting)
        return UndoChunk(raw, Place(NO_SPACE, stop - len(waiting), stop, 0, len(raw)), 0, [])

    records = _records(frozen, _block_rows(places, 0, len(places)), read)
    for stop, ((_, _, record), ends_chunk) in enumerate(zip(records, blocks.ends_chunk.tolist(), strict=True), 1):
        waiting.append(record)
        nbytes += len(record)
        if ends_chunk or stop == len(places) or nbytes > CHUNK_BYTES - UNDO_BYTES_MAX:
            yield chunk(stop)
            waiting, nbytes = [], 0


def _block_rows(places: np.ndarray, first: int, stop: int) -> Iterator[_Row]:
    for start in range(first, stop, 4096):  # a list of all places would take ten times their memory
        for position, place in enumerate(places[start : min(stop, start + 4096)].tolist(), start):
            yield _Row(NO_SPACE, position, *place)


def read_chunks(
    frozen: FrozenState, read: ReadParts, places: Sequence[Place], block_records: np.ndarray | None = None
) -> list[bytes]:
    """Reads chunks again: only their own bytes, not the blobs that they lie in. The caller has to check each by its
    digest. `block_records`: see `EncodedBlocks.record_places`."""
    parts = [_parts_of(frozen, place, block_records) for place in places]
    found = iter(read([part for some in parts for part in some]))
    return [b"".join(islice(found, len(some))) for some in parts]


def _parts_of(frozen: FrozenState, place: Place, block_records: np.ndarray | None) -> list[Part]:
    if place.uid == NO_SPACE and block_records is not None:
        records = _block_rows(block_records, place.first_lvc, place.stop_lvc)
    else:
        records = _rows(frozen, place.uid, place.first_lvc, place.stop_lvc)
    parts: list[Part] = []
    for row, start, length in _within(((row, row.length) for row in records), place.start, place.nbytes):
        for position, offset, nbytes in _within(frozen.blobs[row.blob], row.offset + start, length):
            if parts and parts[-1][0] == position and sum(parts[-1][1:]) == offset:
                parts[-1] = position, parts[-1][1], parts[-1][2] + nbytes
            else:
                parts.append((position, offset, nbytes))
    return parts


def _within(items: Iterable[tuple[T, int]], start: int, nbytes: int) -> Iterator[tuple[T, int, int]]:
    """Yields (item, offset in it, length) for `nbytes` from `start` on, of items with these sizes in a row."""
    for item, size in items:
        if start < size and nbytes:
            length = min(nbytes, size - start)
            yield item, start, length
            nbytes -= length
        start = max(0, start - size)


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
