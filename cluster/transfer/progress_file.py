"""The progress file, which lets an incoming snapshot transfer resume after a restart.

It contains the received leaves and chunks, and lists the received pages with their slots. The file is append-only, and
consists of a header with a salt, followed by frames (wal/frame.py). Unsynced records survive a crash of the process,
but a power failure may truncate them.

- Pages are synced before the DURABLE record that lists them.
- A page without such a record is trusted only after it has been read and hashed again.
- The file is durably deleted before its slots are reused. Otherwise, a power failure could restore a file that
  describes slots whose content has changed.

The random *salt* enters each frame's checksum, so that the remains of an older file are not mistaken for records. The
package docstring defines leaves, chunks and slots.
"""

import enum
from collections.abc import Iterable
from struct import Struct as Layout
from typing import Final, NamedTuple

import numpy as np
from isal.isal_zlib import crc32

from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.manifest import PAGE_SHIFTS
from lastgood_server.node.checkpoint.store import CheckpointDiskFull
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.pages.heap import U8Array, U32Array
from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.disk import Disk, File, is_disk_full, read_or_empty
from lastgood_server.wal.frame import FRAME_HEADER_BYTES, pack_frame_header, read_payload, unpack_frame_header

MAGIC: Final = b"LGTP"
VERSION: Final = 1
PROGRESS_FILE_HEADER: Final = Layout(">4sHHQ")  # magic, version, 0, salt
invariant(
    PROGRESS_FILE_HEADER.size == 16,
    "the file header must match docs/internals/format.md",
    size=PROGRESS_FILE_HEADER.size,
)
FILE_NAME: Final = "transfer-in"
TEMPORARY_NAME: Final = "transfer-in.new"
PLAN_HEADER: Final = Layout(">II")  # page size, page count
PAGE_SIZES: Final = frozenset(1 << shift for shift in PAGE_SHIFTS)
PAGE_SIZE_BYTES: Final = 4  # the size of the field that precedes the spans of a DURABLE or RELEASED record
KEY_BYTES: Final = 2 * DIGEST_BYTES  # A leaf's key is its digest followed by its metadata digest.
SPAN: Final = np.dtype([("start", "<u4"), ("stop", "<u4")])


class ProgressRecord(enum.IntEnum):
    """The type of a record in the progress file (docs/internals/format.md, "Progress file")."""

    MANIFEST = 33  # an encoded manifest
    LEAF = 34  # a leaf's key, followed by its encoded entries
    CHUNK = 35  # digest (16 bytes), then the raw bytes
    PLAN = 36  # a `SlotPlan`, which assigns slots to the expected pages
    DURABLE = 37  # a page size, and the spans of the ordinals whose pages are verified and durable
    NAME = 38  # the transfer's ID in UTF-8
    RELEASED = 39  # like DURABLE, for pages whose slots were freed because the newest manifest does not list them


KINDS: Final = frozenset(ProgressRecord)


class SlotPlan(NamedTuple):
    """Assigns a heap slot to each expected page.

    A page's ordinal is its position among the pages of all plans with the same page size.
    """

    page_size: int
    slots: U32Array
    digests: U8Array


class LoadedRecord(NamedTuple):
    """A record that was read from the file."""

    kind: ProgressRecord
    payload: memoryview  # only the digest, if the record is a chunk
    offset: int  # the payload's position in the file
    nbytes: int  # the payload's full size


def encode_plan(plan: SlotPlan) -> bytes:
    """Encodes the payload of a PLAN record."""
    header = PLAN_HEADER.pack(plan.page_size, len(plan.slots))
    return header + plan.slots.astype("<u4").tobytes() + plan.digests.tobytes()


def decode_plan(payload: memoryview) -> SlotPlan:
    """Decodes the payload of a PLAN record. Raises InvalidTransferData if it is malformed.

    The record's checksum has been verified, so only another release can have written a malformed plan.
    """
    if len(payload) < PLAN_HEADER.size:
        raise InvalidTransferData(f"truncated plan of {len(payload)} bytes")
    page_size, count = PLAN_HEADER.unpack_from(payload)
    if len(payload) != PLAN_HEADER.size + (4 + DIGEST_BYTES) * count or page_size not in PAGE_SIZES:
        raise InvalidTransferData(
            f"invalid plan of {count} slots for pages of {page_size} bytes in {len(payload)} bytes"
        )
    slots = np.frombuffer(payload, "<u4", count, PLAN_HEADER.size).astype(np.uint32)
    digests = np.frombuffer(payload, np.uint8, 16 * count, PLAN_HEADER.size + 4 * count).reshape(count, 16)
    return SlotPlan(page_size, slots, digests.copy())


def spans_of(ordinals: np.ndarray) -> np.ndarray:
    """Returns the half-open spans that cover exactly these ordinals, which must be distinct but need not be sorted."""
    if len(ordinals) == 0:
        return np.empty(0, SPAN)
    sorted_ordinals = np.sort(ordinals)
    span_ends = np.flatnonzero(np.diff(sorted_ordinals) != 1)
    spans = np.empty(len(span_ends) + 1, SPAN)
    spans["start"] = sorted_ordinals[np.concatenate(([0], span_ends + 1))]
    spans["stop"] = sorted_ordinals[np.concatenate((span_ends, [len(sorted_ordinals) - 1]))] + 1
    return spans


def encode_spans(page_size: int, ordinals: np.ndarray) -> tuple[bytes, bytes]:
    """Encodes the two parts of the payload of a DURABLE or RELEASED record."""
    return page_size.to_bytes(4, "big"), spans_of(ordinals).tobytes()


class ProgressFile:
    """Reads and appends to the progress file. Calls must be serialized, except that `sync` may overlap `append`."""

    def __init__(self, disk: Disk, directory: str, *, name: str = FILE_NAME) -> None:
        self.path = f"{directory}/{name}"
        self._disk = disk
        self._directory = directory
        self._file: File | None = None
        self._salt = 0
        self.nbytes = 0
        self._record_count = 0

    @property
    def exists(self) -> bool:
        return self._file is not None or self._disk.exists(self.path)

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def open(self) -> list[LoadedRecord]:
        """Opens or creates the file, and returns its complete records. An incomplete or corrupt tail is truncated.

        Raises OSError, or CheckpointDiskFull if a new file does not fit on the disk.
        """
        temporary_path = f"{self._directory}/{TEMPORARY_NAME}"
        try:
            if self._disk.exists(temporary_path):  # left by a crash in `rewrite`
                self._disk.unlink(temporary_path)
            self._file = self._disk.open(self.path, create=True)
            if not self._load_header(self.read(0, PROGRESS_FILE_HEADER.size)):
                self._initialize(self._file)
                return []
            # The previous process may have died before it synced the file or its directory entry.
            self._file.fdatasync()
            self._disk.fsync_dir(self._directory)
        except OSError as error:
            self.close()
            if is_disk_full(error):
                raise CheckpointDiskFull(str(error)) from error
            raise
        records = self._read_records(self._file.size())
        self._file.truncate(self.nbytes)
        return records

    def _initialize(self, file: File) -> None:
        self._salt = int.from_bytes(self._disk.entropy(8), "big")
        file.truncate(0)
        file.pwrite(PROGRESS_FILE_HEADER.pack(MAGIC, VERSION, 0, self._salt), 0)
        file.fdatasync()
        self._disk.fsync_dir(self._directory)
        self.nbytes = PROGRESS_FILE_HEADER.size
        self._record_count = 0

    def _load_header(self, raw: bytes) -> bool:
        """Loads the salt from the file header. Returns whether the header is valid."""
        if len(raw) < PROGRESS_FILE_HEADER.size:
            return False
        magic, version, _, self._salt = PROGRESS_FILE_HEADER.unpack(raw)
        return bool(magic == MAGIC and version == VERSION)

    def _read_records(self, file_bytes: int) -> list[LoadedRecord]:
        """Reads the records one at a time. Chunks can total gigabytes, so only their digests are kept in memory."""
        records = []
        self.nbytes = PROGRESS_FILE_HEADER.size
        self._record_count = 0
        while self.nbytes < file_bytes:
            salt = self._salt & 0xFFFFFFFF
            peeked_header = unpack_frame_header(self.read(self.nbytes, FRAME_HEADER_BYTES), 0, salt)
            raw = (
                self.read(self.nbytes, FRAME_HEADER_BYTES + peeked_header.payload_bytes)
                if peeked_header is not None
                else b""
            )
            try:
                header, payload = read_payload(raw, self.path, self.nbytes, salt)
            except Corrupt:
                break
            if header.seq != self._record_count + 1 or header.kind not in KINDS:
                break
            kind = ProgressRecord(header.kind)
            if kind is ProgressRecord.CHUNK:
                payload = memoryview(bytes(payload[:DIGEST_BYTES]))
            records.append(LoadedRecord(kind, payload, self.nbytes + FRAME_HEADER_BYTES, header.payload_bytes))
            self._record_count += 1
            self.nbytes += FRAME_HEADER_BYTES + header.payload_bytes
        return records

    def append(self, kind: ProgressRecord, *parts: bytes) -> int:
        """Writes one record, as `append_all` does, and returns the offset of its payload."""
        return self.append_all(kind, [b"".join(parts)])[0]

    def append_all(self, kind: ProgressRecord, payloads: Iterable[bytes]) -> list[int]:
        """Writes records and returns the offsets of their payloads. They are durable after the next `sync`.

        Raises OSError, or CheckpointDiskFull if the disk is full. The next append overwrites a partly written record.
        """
        file = self._require_open()
        parts = list[bytes]()
        offsets = []
        end_offset = self.nbytes
        for seq, payload in enumerate(payloads, self._record_count + 1):
            parts += pack_frame_header(kind, len(payload), seq, 0, crc32(payload), self._salt & 0xFFFFFFFF), payload
            offsets.append(end_offset + FRAME_HEADER_BYTES)
            end_offset += FRAME_HEADER_BYTES + len(payload)
        try:
            file.pwritev(parts, self.nbytes)
        except OSError as error:
            if is_disk_full(error):
                raise CheckpointDiskFull(str(error)) from error
            raise
        self._record_count = self._record_count + len(offsets)
        self.nbytes = end_offset
        return offsets

    def rewrite(self, records: Iterable[tuple[ProgressRecord, tuple[bytes, ...]]]) -> list[int]:
        """Atomically and durably replaces the file's records. Returns the offsets of the new payloads.

        The iterator `records` may read from the old file. Raises OSError, or CheckpointDiskFull, which leaves the old
        file intact.
        """
        new_file = ProgressFile(self._disk, self._directory, name=TEMPORARY_NAME)
        try:
            new_file.open()
            offsets = [new_file.append(kind, *parts) for kind, parts in records]
            new_file.sync()
        except CheckpointDiskFull:
            new_file.remove()
            raise
        self._disk.rename(new_file.path, self.path)
        self._disk.fsync_dir(self._directory)
        self._require_open().close()
        self._file = new_file._file
        self._salt = new_file._salt
        self.nbytes = new_file.nbytes
        self._record_count = new_file._record_count
        return offsets

    def read(self, offset: int, nbytes: int) -> bytes:
        """Reads from the file. Returns no bytes if the disk cannot read them."""
        return read_or_empty(self._require_open(), nbytes, offset) if nbytes else b""

    def sync(self) -> None:
        """Makes all records appended so far durable."""
        self._require_open().fdatasync()

    def remove(self) -> None:
        """Deletes the file durably. Only then may its slots be freed."""
        self.close()
        if self._disk.exists(self.path):
            self._disk.unlink(self.path)
            self._disk.fsync_dir(self._directory)
        self.nbytes = self._record_count = 0

    def close(self) -> None:
        """Closes the file and leaves it for the next process."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _require_open(self) -> File:
        file = self._file
        if file is None:
            raise OSError(f"{self.path} is not open")
        return file
