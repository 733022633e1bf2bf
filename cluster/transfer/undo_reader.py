"""Reads the undo records of a frozen state from this node's undo log.

A *blob* holds the records of all spaces that one log entry wrote to, and is stored as one or more *pieces*. Records are
yielded by space and version (LVC), but are read in large batches and in log order, so that a batch reads each blob
once.

A *hole* is a piece that is no longer stored, because all its records were evicted. A space's *undo window* lists its
remaining records (node/undo/window.py), and its *uid* is its internal ID.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.cluster.transfer.loop_calls import OnLoop
from lastgood_server.node.state.image import FrozenState
from lastgood_server.node.state.packed import Packed
from lastgood_server.node.state.packed_batches import stored_images
from lastgood_server.node.undo.record import HOLE_POSITION, BlobPieces, stored_pieces
from lastgood_server.node.undo.window import ENTRY, UndoWindow
from lastgood_server.wal.undo_log import UndoLog

BATCH_BYTES: Final = 64 << 20  # the memory for the records of one batch
RECORD_OVERHEAD_BYTES: Final = 128  # the memory that a record needs in addition to its bytes
BYTES_PER_CALL: Final = 1 << 20  # One call of `ReadPieces` is limited, because no log entry is applied during it.
BLOBS_PER_CALL: Final = 256
BYTES_PER_TICK: Final = 4 << 20  # the limit for one tick of the event loop, which no piece of a blob exceeds


def read_ranges(undo: UndoLog, on_loop: OnLoop, ranges: list[PieceRange]) -> list[bytes]:
    """Reads ranges of this node's undo log without verifying them. It must not be called on the event loop."""
    contents: list[bytes] = []

    def read_batch(start: int) -> None:
        batch_bytes = 0
        for position, offset, length in ranges[start : start + BLOBS_PER_CALL]:
            if batch_bytes and batch_bytes + length > BYTES_PER_TICK:
                break
            contents.append(undo.read_part(position, offset, length))
            batch_bytes += length

    while len(contents) < len(ranges):
        on_loop(partial(read_batch, len(contents)))
    return contents


PieceRange = tuple[int, int, int]  # the position of a piece in the undo log, an offset in the piece, and a length
ReadRanges = Callable[[list[PieceRange]], list[bytes]]
# Takes the number and the pieces of each blob, and returns the blobs' bytes by number.
ReadPieces = Callable[[list[tuple[int, BlobPieces]]], dict[int, bytes]]


def read_pieces(undo: UndoLog, on_loop: OnLoop, blobs: list[tuple[int, BlobPieces]]) -> dict[int, bytes]:
    """Reads whole blobs of this node's undo log. Raises Corrupt. It must not be called on the event loop.

    Large reads are spread over several ticks, because a staged transaction can leave a blob of hundreds of megabytes.
    """
    batch: list[tuple[int, int, int]] = []
    contents_by_blob: dict[int, list[bytes]] = {blob_no: [] for blob_no, _ in blobs}

    def read_batch() -> None:
        for blob_no, position, size in batch:
            contents_by_blob[blob_no].append(bytes(size) if position == HOLE_POSITION else undo.read(position))

    batch_bytes = 0
    for blob_no, pieces in blobs:
        for position, size in pieces:
            if batch and batch_bytes + size > BYTES_PER_TICK:
                on_loop(read_batch)
                batch = []
                batch_bytes = 0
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
            batch = []
            batch_bytes = 0
    yield from _read_batch(frozen, batch, read)


def locate_records(
    frozen: FrozenState, uid: int, first_lvc: int = 0, stop_lvc: int = 1 << 62
) -> Iterator[RecordLocation]:
    """Yields the locations of a space's undo records in a half-open range of LVCs, without unpacking the space."""
    image = stored_images(frozen.spaces)[uid]
    window = image.window() if isinstance(image, Packed) else image.window
    first = max(0, first_lvc - window.first_lvc)
    stop = max(0, stop_lvc - window.first_lvc)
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


def _group_blobs(frozen: FrozenState, blobs: Iterable[int]) -> Iterator[list[tuple[int, BlobPieces]]]:
    """Sorts blobs into log order, and divides them into groups for one call of `ReadPieces` each."""
    group: list[tuple[int, BlobPieces]] = []
    group_bytes = 0
    for blob in sorted(blobs, key=lambda number: stored_pieces(frozen.blobs[number])[0]):
        pieces = frozen.blobs[blob]
        group.append((blob, pieces))
        group_bytes += sum(size for _, size in pieces)
        if group_bytes >= BYTES_PER_CALL or len(group) == BLOBS_PER_CALL:
            yield group
            group = []
            group_bytes = 0
    if group:
        yield group
