"""Fuzz targets for checkpoint rows and undo records that have passed their checksum verification.

Each target is named after the format that it decodes (see targets.py).
"""

from typing import Final

from lastgood_server.node.checkpoint.rows import (
    CheckpointHeader,
    SnapshotRow,
    SpaceRow,
    WindowRow,
    append_checksum,
    decode,
    unpack_leaf,
    unpack_table,
    verify_and_strip_checksum,
)
from lastgood_server.node.log.results import KvRow, UpdateInfo
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.state.image import IdempotencyKeyImage, SessionImage, StageImage
from lastgood_server.node.state.packed_checkpoint import check_packed, decode_checkpoint_row
from lastgood_server.node.tables.keys import KvChange
from lastgood_server.node.undo.record import BlobPieces, decode_record
from lastgood_server.wal.checks import Corrupt, invariant

FILE_PATH: Final = "p"
ROW_TYPES: Final = (
    CheckpointHeader,
    SpaceRow,
    SnapshotRow,
    WindowRow,
    IdempotencyKeyImage,  # the stored result for an idempotency key
    SessionImage,
    StageImage,
    UpdateInfo,
    BlobPieces,  # the location of a blob in the undo log
    KvRow,
    KvChange,
)


def undo_record(raw: bytes) -> None:
    try:
        record = decode_record(memoryview(raw))
    except LocalCorruption:
        return
    for changed_range in record.ranges:
        invariant(len(changed_range.before) <= len(raw), "a before-image must fit in its record")


def checkpoint_row(raw: bytes) -> None:
    """Decodes a row with a valid checksum. The first input byte selects its type."""
    if not raw:
        return
    row_type = ROW_TYPES[raw[0] % len(ROW_TYPES)]
    value = verify_and_strip_checksum(
        FILE_PATH, "t", b"k", append_checksum(b"k", raw[1:])
    )  # adds a checksum, then verifies and removes it
    try:
        decode(value, row_type, FILE_PATH)
    except Corrupt as error:
        invariant(error.path == FILE_PATH, "the error must name the corrupt file")


def checkpoint_leaf(raw: bytes) -> None:
    unpack_table(raw[: len(raw) // 12 * 12])  # A page table consists of 12-byte entries.
    try:
        leaf = unpack_leaf(memoryview(raw), FILE_PATH)
    except Corrupt as error:
        invariant(error.path == FILE_PATH, "the error must name the corrupt file")
        return
    invariant(len(leaf.block) == 4096 and len(leaf.slots) == len(leaf.digests), "a decoded leaf must be complete")


def checkpoint_packed(raw: bytes) -> None:
    """Decodes a packed space, which is a small space that is stored as a single row."""
    try:
        check_packed(decode_checkpoint_row(raw, FILE_PATH), FILE_PATH)
    except Corrupt as error:
        invariant(error.path == FILE_PATH, "the error must name the corrupt file")
