"""Divides the undo records of a frozen state into chunks for a snapshot transfer.

Every node chooses the same boundaries, so a receiver can recognize by digest the chunks that it already has. Except in
row blocks, a chunk never spans two spaces or two groups of 64 versions (LVCs). When an undo window loses records at one
end and gains some at the other, the chunks in between therefore stay the same.

A chunk also lists the whole pages within its before-images, which can be sent as digests (undo_refs.py).

A space's *undo window* is the range of its versions that have undo records. *Row blocks* carry many small spaces
together (row_blocks.py). undo_reader.py defines blobs and pieces.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.cluster.transfer.manifest import CHUNK_BYTES
from lastgood_server.cluster.transfer.row_blocks import ROW_BLOCK_UID, UNDO_BYTES_MAX, EncodedBlocks
from lastgood_server.cluster.transfer.undo_reader import (
    PieceRange,
    ReadPieces,
    ReadRanges,
    RecordLocation,
    locate_records,
    read_records,
    undo_records,
)
from lastgood_server.node.state.image import FrozenState
from lastgood_server.node.state.packed import Packed
from lastgood_server.node.state.packed_batches import stored_images
from lastgood_server.node.undo.record import decode_record

RECORDS_PER_GROUP: Final = 64


class ChunkLocation(NamedTuple):
    """Locates a chunk: it is `nbytes` from offset `start` of a space's concatenated records in a half-open LVC range.

    If `uid` is ROW_BLOCK_UID, the range refers to positions among the records of the row blocks instead.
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
            self._first_lvc = lvc
            self._group_offset = 0
        if len(record) > self._page_size:
            record_start = len(self._buffer)
            self._page_offsets += [record_start + offset for offset in pages_within(record, self._page_size)]
        self._buffer += record
        self._next_lvc = lvc + 1
        while len(self._buffer) >= CHUNK_BYTES:
            yield self._take_chunk(self._chunk_length())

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
            yield self._take_chunk(len(self._buffer))

    def _take_chunk(self, nbytes: int) -> UndoChunk:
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
    chunker = _Chunker(0, 0)
    images = stored_images(frozen.spaces)
    for uid, lvc, record in undo_records(frozen, sorted(uids), read):
        if chunker.uid != uid:
            yield from chunker.flush()
            image = images[uid]
            chunker = _Chunker(uid, image.heap.page_size if isinstance(image, Packed) else image.meta.page_size)
        yield from chunker.add(lvc, record)
    yield from chunker.flush()


def block_chunks(frozen: FrozenState, blocks: EncodedBlocks, read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts the undo records of the row blocks into chunks."""
    locations = blocks.record_locations
    pending_records = list[bytes]()
    pending_bytes = 0

    def build_chunk(stop: int) -> UndoChunk:
        raw = b"".join(pending_records)
        return UndoChunk(raw, ChunkLocation(ROW_BLOCK_UID, stop - len(pending_records), stop, 0, len(raw)), 0, [])

    records = read_records(frozen, _locate_block_records(locations, 0, len(locations)), read)
    for stop, ((_, _, record), ends_chunk) in enumerate(zip(records, blocks.ends_chunk.tolist(), strict=True), 1):
        pending_records.append(record)
        pending_bytes += len(record)
        next_record_may_not_fit = pending_bytes > CHUNK_BYTES - UNDO_BYTES_MAX
        if ends_chunk or stop == len(locations) or next_record_may_not_fit:
            yield build_chunk(stop)
            pending_records = []
            pending_bytes = 0


def _locate_block_records(locations: np.ndarray, first: int, stop: int) -> Iterator[RecordLocation]:
    for start in range(first, stop, 4096):  # A list of all locations would need ten times the array's memory.
        for position, location in enumerate(locations[start : min(stop, start + 4096)].tolist(), start):
            yield RecordLocation(ROW_BLOCK_UID, position, *location)


def read_chunks(
    frozen: FrozenState, read: ReadRanges, locations: Sequence[ChunkLocation], block_records: np.ndarray | None = None
) -> list[bytes]:
    """Reads chunks by location, without reading the rest of their blobs. The caller must verify their digests.

    The chunks of row blocks need `block_records`, which is `EncodedBlocks.record_locations`.
    """
    ranges_by_chunk = [_piece_ranges_of(frozen, location, block_records) for location in locations]
    contents = iter(read([piece_range for ranges in ranges_by_chunk for piece_range in ranges]))
    return [b"".join(islice(contents, len(ranges))) for ranges in ranges_by_chunk]


def _piece_ranges_of(
    frozen: FrozenState, location: ChunkLocation, block_records: np.ndarray | None
) -> list[PieceRange]:
    """Returns the ranges of the undo log that form a chunk. Adjacent ranges are merged."""
    if location.uid == ROW_BLOCK_UID and block_records is not None:
        records = _locate_block_records(block_records, location.first_lvc, location.stop_lvc)
    else:
        records = locate_records(frozen, location.uid, location.first_lvc, location.stop_lvc)
    ranges: list[PieceRange] = []
    for record, start, length in _overlaps(
        ((record, record.length) for record in records), location.start, location.nbytes
    ):
        for position, offset, nbytes in _overlaps(frozen.blobs[record.blob], record.offset + start, length):
            if ranges:
                last_position, last_offset, last_length = ranges[-1]
                if last_position == position and last_offset + last_length == offset:
                    ranges[-1] = position, last_offset, last_length + nbytes
                    continue
            ranges.append((position, offset, nbytes))
    return ranges


def _overlaps[T](items: Iterable[tuple[T, int]], start: int, nbytes: int) -> Iterator[tuple[T, int, int]]:
    """Yields (item, offset, length) for each item that overlaps a byte range, if the items are laid end to end."""
    for item, size in items:
        if start < size and nbytes:
            length = min(nbytes, size - start)
            yield item, start, length
            nbytes -= length
        start = max(0, start - size)
