"""Divides the undo records of a frozen state into chunks for a snapshot transfer.

Every node chooses the same boundaries, so a receiver can recognize by digest the chunks that it already has. Except in
row blocks, a chunk never spans two spaces or two groups of 64 versions (LVCs). When an undo window loses records at one
end and gains some at the other, the chunks in between therefore stay the same.

A chunk also lists the whole pages within its before-images, which can be sent as digests (undo_refs.py).
"""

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

BATCH_BYTES: Final = 64 << 20  # the memory for the records of one batch
RECORD_OVERHEAD_BYTES: Final = 128  # the memory that a record needs in addition to its bytes
BYTES_PER_CALL: Final = 1 << 20  # One call of `ReadPieces` is limited, because no log entry is applied during it.
BLOBS_PER_CALL: Final = 256
BYTES_PER_TICK: Final = 4 << 20  # the limit for one tick of the event loop, which no piece of a blob exceeds


def read_ranges(undo: UndoLog, on_loop: OnLoop, parts: list[PieceRange]) -> list[bytes]:
    """Reads parts of blobs of this node's undo log, without verifying them. Any thread but the loop's."""
    found: list[bytes] = []

    def read(start: int) -> None:
        nbytes = 0
        for part in parts[start : start + BLOBS_PER_CALL]:
            if nbytes and nbytes + part[2] > BYTES_PER_TICK:
                break
            found.append(undo.read_part(*part))
            nbytes += part[2]

    while len(found) < len(parts):
        on_loop(partial(read, len(found)))
    return found


PieceRange = tuple[int, int, int]  # the position of a piece in the undo log, an offset in the piece, and a length
ReadRanges = Callable[[list[PieceRange]], list[bytes]]
# Takes the number and the pieces of each blob, and returns the blobs' bytes by number.
ReadPieces = Callable[[list[tuple[int, Pieces]]], dict[int, bytes]]


def read_pieces(undo: UndoLog, on_loop: OnLoop, blobs: list[tuple[int, Pieces]]) -> dict[int, bytes]:
    """Reads whole blobs of this node's undo log. Raises Corrupt. It must not be called on the event loop.

    Large reads are spread over several ticks, because a staged transaction can leave a blob of hundreds of megabytes.
    """
    batch: list[tuple[int, int, int]] = []
    contents_by_blob: dict[int, list[bytes]] = {blob_no: [] for blob_no, _ in blobs}

    def read_batch() -> None:
        for blob_no, position, size in batch:
            contents_by_blob[blob_no].append(bytes(size) if position == HOLE else undo.read(position))

    batch_bytes = 0
    for blob_no, pieces in blobs:
        for position, size in pieces:
            if batch and batch_bytes + size > BYTES_PER_TICK:
                on_loop(read_batch)
                batch, batch_bytes = [], 0
            batch.append((blob_no, position, size))
            batch_bytes += size
    on_loop(read_batch)
    return {blob_no: b"".join(contents) for blob_no, contents in contents_by_blob.items()}


class RecordLocation(NamedTuple):
    """Identifies an undo record, and locates it in a blob of the undo log."""

    uid: int
    lvc: int
    blob: int
    offset: int
    length: int


def undo_records(frozen: FrozenState, uids: Iterable[int], read: ReadPieces) -> Iterator[tuple[int, int, bytes]]:
    """Yields the uid, LVC and bytes of each record in the undo windows of these spaces."""
    return read_records(frozen, (location for uid in uids for location in locate_records(frozen, uid)), read)


def read_records(
    frozen: FrozenState, locations: Iterable[RecordLocation], read: ReadPieces
) -> Iterator[tuple[int, int, bytes]]:
    """Yields the uid, LVC and bytes of these records in the given order, and reads them in batches."""
    batch: list[RecordLocation] = []
    batch_bytes = 0
    for location in locations:
        batch.append(location)
        batch_bytes += location.length + RECORD_OVERHEAD_BYTES
        if batch_bytes >= BATCH_BYTES:
            yield from _read_batch(frozen, batch, read)
            batch, batch_bytes = [], 0
    yield from _read_batch(frozen, batch, read)


def locate_records(
    frozen: FrozenState, uid: int, first_lvc: int = 0, stop_lvc: int = 1 << 62
) -> Iterator[RecordLocation]:
    """Yields the locations of a space's undo records in a half-open range of LVCs, without unpacking the space."""
    image = stored_images(frozen.spaces)[uid]
    window = image.window() if isinstance(image, Packed) else image.window
    first, stop = max(0, first_lvc - window.first_lvc), max(0, stop_lvc - window.first_lvc)
    locations: Iterable[tuple[int, ...]]  # Fields 1 to 3 of a window entry are the record's blob, offset and length.
    if isinstance(window, UndoWindow):
        locations = (entry[1:4] for entry in ENTRY.iter_unpack(window.stored_entries(first, min(stop, len(window)))))
    else:
        columns = zip(window.columns[1:4], ("<u8", "<u4", "<u4"), strict=True)
        locations = zip(*(np.frombuffer(raw, dtype)[first:stop].tolist() for raw, dtype in columns), strict=True)
    for lvc, (blob, offset, length) in enumerate(locations, window.first_lvc + first):
        yield RecordLocation(uid, lvc, blob, offset, length)


def _read_batch(
    frozen: FrozenState, locations: Sequence[RecordLocation], read: ReadPieces
) -> Iterator[tuple[int, int, bytes]]:
    indexes_by_blob: dict[int, list[int]] = {}
    for index, location in enumerate(locations):
        indexes_by_blob.setdefault(location.blob, []).append(index)
    records = [b""] * len(locations)
    for blob_group in _group_blobs(frozen, indexes_by_blob):
        for blob, raw in read(blob_group).items():
            for index in indexes_by_blob[blob]:
                location = locations[index]
                records[index] = raw[location.offset : location.offset + location.length]
    for location, record in zip(locations, records, strict=True):
        yield location.uid, location.lvc, record


def _group_blobs(frozen: FrozenState, blobs: Iterable[int]) -> Iterator[list[tuple[int, Pieces]]]:
    """Sorts blobs into log order, and divides them into groups for one call of `ReadPieces` each."""
    group: list[tuple[int, Pieces]] = []
    group_bytes = 0
    for blob in sorted(blobs, key=lambda number: without_holes(frozen.blobs[number])[0]):
        pieces = frozen.blobs[blob]
        group.append((blob, pieces))
        group_bytes += sum(size for _, size in pieces)
        if group_bytes >= BYTES_PER_CALL or len(group) == BLOBS_PER_CALL:
            yield group
            group, group_bytes = [], 0
    if group:
        yield group


# ------------------------------------------------------------------
# Undo records are sent in chunks that every node cuts at the same places, so that a node knows by digest which ones it
# has.
#
# A chunk never spans two spaces, nor two blocks of 64 LVCs. So when a window drops records at one end and gains some at
# the other, the chunks in between stay the same. The places of whole pages within before-images are known: a node that
# still has such a page needs only its digest.

T = TypeVar("T")
RECORDS_PER_GROUP: Final = 64
REFS_HEADER: Final = Layout(">IBBH")  # bytes after this head, log2 of the page size, 0, pages left out


class ChunkLocation(NamedTuple):
    """Locates a chunk: it is `nbytes` from offset `start` of a space's concatenated records in a half-open LVC range.

    If `uid` is NO_SPACE, the range refers to positions among the records of the row blocks instead.
    """

    uid: int
    first_lvc: int
    stop_lvc: int
    start: int
    nbytes: int


class UndoChunk(NamedTuple):
    """One chunk of undo records."""

    raw: bytes
    location: ChunkLocation
    page_size: int
    page_offsets: list[int]  # the ascending offsets in `raw` at which whole pages begin


class _Chunker:
    """Cuts the undo records of one space into chunks."""

    def __init__(self, uid: int, page_size: int) -> None:
        self.uid = uid
        self._page_size = page_size
        self._buffer = bytearray()
        self._page_offsets: list[int] = []
        self._first_lvc = self._next_lvc = 0  # 0 until the first record is added
        self._group_offset = 0  # the bytes of the current group of LVCs that earlier chunks contain

    def add(self, lvc: int, record: bytes) -> Iterator[UndoChunk]:
        """Adds the next record. Yields the chunks that it completes."""
        if lvc % RECORDS_PER_GROUP == 0 or not self._next_lvc:
            yield from self.flush()
            self._first_lvc, self._group_offset = lvc, 0
        if len(record) > self._page_size:
            record_start = len(self._buffer)
            self._page_offsets += [record_start + offset for offset in pages_within(record, self._page_size)]
        self._buffer += record
        self._next_lvc = lvc + 1
        while len(self._buffer) >= CHUNK_BYTES:
            yield self._cut(self._chunk_length())

    def _chunk_length(self) -> int:
        """Returns the length of the next chunk. A page is split only if the chunk would otherwise be empty."""
        page_count = bisect_left(self._page_offsets, CHUNK_BYTES)
        last_page_offset = self._page_offsets[page_count - 1] if page_count else 0
        if last_page_offset and last_page_offset + self._page_size > CHUNK_BYTES:
            return last_page_offset
        return CHUNK_BYTES

    def flush(self) -> Iterator[UndoChunk]:
        """Yields any buffered bytes as a chunk."""
        if self._buffer:
            yield self._cut(len(self._buffer))

    def _cut(self, nbytes: int) -> UndoChunk:
        raw = bytes(self._buffer[:nbytes])
        del self._buffer[:nbytes]
        whole_page_offsets = [offset for offset in self._page_offsets if offset + self._page_size <= nbytes]
        self._page_offsets = [offset - nbytes for offset in self._page_offsets if offset >= nbytes]
        location = ChunkLocation(self.uid, self._first_lvc, self._next_lvc, self._group_offset, nbytes)
        self._group_offset += nbytes
        return UndoChunk(raw, location, self._page_size, whole_page_offsets)


def pages_within(record: bytes, page_size: int) -> list[int]:
    """Returns the offsets in a record at which whole, aligned pages of its before-images begin."""
    offsets = []
    image_start = len(record)
    for image in reversed(decode_record(memoryview(record)).ranges):  # A record ends with its before-images, in order.
        image_start -= len(image.before)
        first_page_address = -(-image.offset // page_size) * page_size  # rounded up
        end_address = image.offset + len(image.before)
        offsets += [
            image_start + address - image.offset
            for address in range(first_page_address, end_address - page_size + 1, page_size)
        ]
    return sorted(offsets)


def undo_chunks(frozen: FrozenState, uids: Iterable[int], read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts the undo records of these spaces into chunks, in the order of uids and LVCs."""
    chunker, images = _Chunker(0, 0), stored_images(frozen.spaces)
    for uid, lvc, record in undo_records(frozen, sorted(uids), read):
        if chunker.uid != uid:
            yield from chunker.flush()
            image = images[uid]
            chunker = _Chunker(uid, image.heap.page_size if isinstance(image, Packed) else image.meta.page_size)
        yield from chunker.add(lvc, record)
    yield from chunker.flush()


def block_chunks(frozen: FrozenState, blocks: EncodedBlocks, read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts the undo records of the row blocks into chunks."""
    locations, pending_records, pending_bytes = blocks.record_locations, list[bytes](), 0

    def build_chunk(stop: int) -> UndoChunk:
        raw = b"".join(pending_records)
        return UndoChunk(raw, ChunkLocation(NO_SPACE, stop - len(pending_records), stop, 0, len(raw)), 0, [])

    records = read_records(frozen, _locate_block_records(locations, 0, len(locations)), read)
    for stop, ((_, _, record), ends_chunk) in enumerate(zip(records, blocks.ends_chunk.tolist(), strict=True), 1):
        pending_records.append(record)
        pending_bytes += len(record)
        if ends_chunk or stop == len(locations) or pending_bytes > CHUNK_BYTES - UNDO_BYTES_MAX:
            yield build_chunk(stop)
            pending_records, pending_bytes = [], 0


def _locate_block_records(locations: np.ndarray, first: int, stop: int) -> Iterator[RecordLocation]:
    for start in range(first, stop, 4096):  # A list of all locations would need ten times the array's memory.
        for position, location in enumerate(locations[start : min(stop, start + 4096)].tolist(), start):
            yield RecordLocation(NO_SPACE, position, *location)


def read_chunks(
    frozen: FrozenState, read: ReadRanges, locations: Sequence[ChunkLocation], block_records: np.ndarray | None = None
) -> list[bytes]:
    """Reads chunks again: only their own bytes, not the blobs that they lie in. The caller has to check each by its
    digest. `block_records`: see `EncodedBlocks.record_places`."""
    parts = [_piece_ranges_of(frozen, location, block_records) for location in locations]
    found = iter(read([part for some in parts for part in some]))
    return [b"".join(islice(found, len(some))) for some in parts]


def _piece_ranges_of(
    frozen: FrozenState, location: ChunkLocation, block_records: np.ndarray | None
) -> list[PieceRange]:
    """Returns the ranges of the undo log that form a chunk. Adjacent ranges are merged."""
    if location.uid == NO_SPACE and block_records is not None:
        records = _locate_block_records(block_records, location.first_lvc, location.stop_lvc)
    else:
        records = locate_records(frozen, location.uid, location.first_lvc, location.stop_lvc)
    ranges: list[PieceRange] = []
    for record, start, length in _overlaps(
        ((record, record.length) for record in records), location.start, location.nbytes
    ):
        for position, offset, nbytes in _overlaps(frozen.blobs[record.blob], record.offset + start, length):
            if ranges and ranges[-1][0] == position and sum(ranges[-1][1:]) == offset:
                ranges[-1] = position, ranges[-1][1], ranges[-1][2] + nbytes
            else:
                ranges.append((position, offset, nbytes))
    return ranges


def _overlaps(items: Iterable[tuple[T, int]], start: int, nbytes: int) -> Iterator[tuple[T, int, int]]:
    """Yields (item, offset, length) for each item that overlaps a byte range, if the items are laid end to end."""
    for item, size in items:
        if start < size and nbytes:
            length = min(nbytes, size - start)
            yield item, start, length
            nbytes -= length
        start = max(0, start - size)


# ---------------------------------------------------------------- chunks without the pages that the other node has


def encode_refs(raw: bytes, page_size: int, page_offsets: list[int]) -> bytes:
    """Encodes a chunk with digests in place of the pages at `page_offsets`."""
    literals, literal_start = [], 0
    for start in page_offsets:
        literals.append(raw[literal_start:start])
        literal_start = start + page_size
    literals.append(raw[literal_start:])
    offsets = np.array(page_offsets, "<u4").tobytes()
    digests = b"".join([page_digest(memoryview(raw)[start : start + page_size]) for start in page_offsets])
    body = b"".join((offsets, digests, *literals))
    return REFS_HEADER.pack(len(body), page_size.bit_length() - 1, 0, len(page_offsets)) + body


# Takes a page size and digests. Returns the pages, or None if this node lacks any of them.
FindPages = Callable[[int, np.ndarray], list[memoryview] | None]


def decode_refs(body: memoryview, chunk_sizes: list[int], find_pages: FindPages) -> list[bytes | None]:
    """Decodes the chunks of a REFS body, and fills in their pages. A chunk is None if any of its pages is missing.

    Raises Damaged if the body is malformed. The caller must verify the digest of each chunk.
    """
    chunks: list[bytes | None] = []
    offset = 0
    for chunk_bytes in chunk_sizes:
        if len(body) - offset < REFS_HEADER.size:
            raise Damaged("references end in a head")
        length, page_shift, reserved, page_count = REFS_HEADER.unpack_from(body, offset)
        offset += REFS_HEADER.size
        if page_shift not in PAGE_SHIFTS or reserved or length > len(body) - offset:
            raise Damaged(f"{page_count} references of {length} bytes")
        chunks.append(
            _restore_chunk(body[offset : offset + length], chunk_bytes, 1 << page_shift, page_count, find_pages)
        )
        offset += length
    if offset != len(body):
        raise Damaged(f"{len(body) - offset} bytes after the last reference")
    return chunks


def _restore_chunk(
    body: memoryview, chunk_bytes: int, page_size: int, page_count: int, find_pages: FindPages
) -> bytes | None:
    """Interleaves a chunk's literal bytes with local pages. Returns None if a page is missing."""
    literals_start = page_count * (4 + DIGEST_BYTES)
    if len(body) < literals_start or len(body) - literals_start + page_count * page_size != chunk_bytes:
        raise Damaged(f"{page_count} references and {len(body) - literals_start} bytes for a chunk of {chunk_bytes}")
    offsets = np.frombuffer(body, "<u4", page_count).astype(np.int64)
    if page_count and ((np.diff(offsets) < page_size).any() or offsets[-1] + page_size > chunk_bytes):
        raise Damaged("references out of order")
    digests = np.frombuffer(body, np.uint8, page_count * DIGEST_BYTES, 4 * page_count).reshape(page_count, DIGEST_BYTES)
    pages = find_pages(page_size, digests) if page_count else []
    if pages is None:
        return None
    parts: list[memoryview] = []
    restored_bytes, literal_offset = 0, literals_start
    for offset, page in zip(offsets.tolist(), pages, strict=True):
        parts += [body[literal_offset : literal_offset + offset - restored_bytes], page]
        literal_offset += offset - restored_bytes
        restored_bytes = offset + page_size
    parts.append(body[literal_offset:])
    return b"".join(parts)
