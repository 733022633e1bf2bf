"""Progress file of an incoming transfer: has received leaves and chunks, and lists received pages with their slots, so
that nothing is requested twice.

It is an append-only file of frames (wal/frame.py) after a salt. Pages are synced before the record that lists them.
After a kill, records that were written but not synced are still there; after a power cut the file ends earlier. Pages
after the last `DURABLE` record count only once they were read and hashed again. The file is deleted durably before
any of its slots can be used for something else: otherwise a power cut could bring it back with claims about slots
that hold other bytes by now.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from struct import Struct as Layout
from typing import Final, NamedTuple

import numpy as np
from isal.isal_zlib import crc32

from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.manifest import (
    PAGE_SHIFTS,
)
from lastgood_server.node.checkpoint.store import NoRoom
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.pages.heap import (
    U8,
    U32,
)
from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.disk import Disk, File, is_disk_full, read_or_nothing
from lastgood_server.wal.frame import HEAD_BYTES, pack_head, read_payload, unpack_head

MAGIC: Final = b"LGTP"
VERSION: Final = 1
FILE_HEAD: Final = Layout(">4sHHQ")  # magic, version, 0, salt
invariant(FILE_HEAD.size == 16, "docs/format.md, table progress file", size=FILE_HEAD.size)
FILE_NAME: Final = "transfer-in"
NEW_NAME: Final = "transfer-in.new"
PLAN_HEAD: Final = Layout(">II")  # page size, pages
PAGE_SIZES: Final = frozenset(1 << shift for shift in PAGE_SHIFTS)
PAGE_SIZE_BYTES: Final = 4  # before the spans of a DURABLE or GIVEN_BACK record
KEY_BYTES: Final = 2 * DIGEST_BYTES  # of a leaf
SPAN: Final = np.dtype([("start", "<u4"), ("stop", "<u4")])


class ProgressRecord(enum.IntEnum):
    """Kinds of records in the progress file."""

    MANIFEST = 33  # an encoded manifest
    LEAF = 34  # digest and metadata digest (16 bytes each), then one leaf's entries as they travel
    CHUNK = 35  # digest (16 bytes), then the raw bytes
    PLAN = 36  # page size u32, pages u32, slots u32[] little-endian, digests 16[]: where expected pages will go
    DURABLE = 37  # page size u32, then spans (start, stop) of ordinals, u32 little-endian: verified and durable
    NAME = 38  # of the transfer, utf-8
    GIVEN_BACK = 39  # as DURABLE: the slots of these pages were freed, because the newest manifest does not name them


KINDS: Final = frozenset(ProgressRecord)


class SlotPlan(NamedTuple):
    """Slots of the heap of `page_size` into which these pages will be received. Ordinals continue from one plan to the
    next."""

    page_size: int
    slots: U32
    digests: U8


class LoadedRecord(NamedTuple):
    """One record as read back: its kind, its payload (for a chunk only the digest), and the place of the payload in the
    file."""

    kind: ProgressRecord
    payload: memoryview
    offset: int
    nbytes: int


def encode_plan(plan: SlotPlan) -> bytes:
    """Payload of a PLAN record."""
    head = PLAN_HEAD.pack(plan.page_size, len(plan.slots))
    return head + plan.slots.astype("<u4").tobytes() + plan.digests.tobytes()


def decode_plan(payload: memoryview) -> SlotPlan:
    """Inverse of `encode_plan`. Raises Damaged: as the record's checksum was right, another version must have written
    it."""
    if len(payload) < PLAN_HEAD.size:
        raise Damaged(f"a plan of {len(payload)} bytes")
    page_size, count = PLAN_HEAD.unpack_from(payload)
    if len(payload) != PLAN_HEAD.size + 20 * count or page_size not in PAGE_SIZES:
        raise Damaged(f"a plan of {count} slots for pages of {page_size} bytes in {len(payload)} bytes")
    slots = np.frombuffer(payload, "<u4", count, PLAN_HEAD.size).astype(np.uint32)
    digests = np.frombuffer(payload, np.uint8, 16 * count, PLAN_HEAD.size + 4 * count).reshape(count, 16)
    return SlotPlan(page_size, slots, digests.copy())


def spans_of(ordinals: np.ndarray) -> np.ndarray:
    """Half-open spans that cover exactly `ordinals` (any order, no repeats)."""
    if len(ordinals) == 0:
        return np.empty(0, SPAN)
    ordered = np.sort(ordinals)
    breaks = np.flatnonzero(np.diff(ordered) != 1)
    spans = np.empty(len(breaks) + 1, SPAN)
    spans["start"] = ordered[np.concatenate(([0], breaks + 1))]
    spans["stop"] = ordered[np.concatenate((breaks, [len(ordered) - 1]))] + 1
    return spans


def encode_durable(page_size: int, ordinals: np.ndarray) -> tuple[bytes, bytes]:
    """Parts of a DURABLE or GIVEN_BACK record for these ordinals of a page size."""
    return page_size.to_bytes(4, "big"), spans_of(ordinals).tobytes()


class ProgressFile:
    """Reads and appends to the progress file. Callers serialise their calls; `sync` may run beside `append`."""

    def __init__(self, disk: Disk, folder: str, *, name: str = FILE_NAME) -> None:
        self.path = f"{folder}/{name}"
        self._disk = disk
        self._folder = folder
        self._file: File | None = None
        self._salt = 0
        self.nbytes = 0
        self._frames = 0

    @property
    def exists(self) -> bool:
        return self._file is not None or self._disk.exists(self.path)

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def open(self) -> list[LoadedRecord]:
        """Opens or creates the file and returns its complete records. Cuts off a torn or damaged tail, which nothing
        relies on.

        Raises NoRoom if a new file does not fit on the disk, and OSError. The file is not open then.
        """
        unfinished = f"{self._folder}/{NEW_NAME}"
        try:
            if self._disk.exists(unfinished):  # left by a crash in `rewrite`
                self._disk.unlink(unfinished)
            self._file = self._disk.open(self.path, create=True)
            if not self._read_head(self.read(0, FILE_HEAD.size)):
                self._begin(self._file)
                return []
            # The process that wrote the file may have ended before its sync: content and name may be in the cache only.
            self._file.fdatasync()
            self._disk.fsync_dir(self._folder)
        except OSError as error:
            self.close()
            if is_disk_full(error):
                raise NoRoom(str(error)) from error
            raise
        records = self._read_records(self._file.size())
        self._file.truncate(self.nbytes)
        return records

    def _begin(self, file: File) -> None:
        self._salt = int.from_bytes(self._disk.entropy(8), "big")
        file.truncate(0)
        file.pwrite(FILE_HEAD.pack(MAGIC, VERSION, 0, self._salt), 0)
        file.fdatasync()
        self._disk.fsync_dir(self._folder)
        self.nbytes, self._frames = FILE_HEAD.size, 0

    def _read_head(self, raw: bytes) -> bool:
        if len(raw) < FILE_HEAD.size:
            return False
        magic, version, _, self._salt = FILE_HEAD.unpack(raw)
        return bool(magic == MAGIC and version == VERSION)

    def _read_records(self, size: int) -> list[LoadedRecord]:
        """Reads records one by one, so that of a gibibyte of undo records only the digests stay in memory."""
        found = []
        self.nbytes, self._frames = FILE_HEAD.size, 0
        while self.nbytes < size:
            salt = self._salt & 0xFFFFFFFF
            first = unpack_head(self.read(self.nbytes, HEAD_BYTES), 0, salt)
            raw = self.read(self.nbytes, HEAD_BYTES + first.payload_bytes) if first is not None else b""
            try:
                head, payload = read_payload(raw, self.path, self.nbytes, salt)
            except Corrupt:
                break
            if head.seq != self._frames + 1 or head.kind not in KINDS:
                break
            kind = ProgressRecord(head.kind)
            if kind is ProgressRecord.CHUNK:
                payload = memoryview(bytes(payload[:DIGEST_BYTES]))
            found.append(LoadedRecord(kind, payload, self.nbytes + HEAD_BYTES, head.payload_bytes))
            self._frames += 1
            self.nbytes += HEAD_BYTES + head.payload_bytes
        return found

    def append(self, kind: ProgressRecord, *parts: bytes) -> int:
        """Writes one record, as `append_all` does, and returns the offset of its payload."""
        return self.append_all(kind, [b"".join(parts)])[0]

    def append_all(self, kind: ProgressRecord, payloads: Iterable[bytes]) -> list[int]:
        """Writes records and returns the offsets of their payloads. They are durable after the next `sync`.

        Raises NoRoom on a full disk, where a partly written record does not count, and OSError.
        """
        file, parts, offsets, stop = self._opened(), list[bytes](), [], self.nbytes
        for number, payload in enumerate(payloads, self._frames + 1):
            parts += pack_head(kind, len(payload), number, 0, crc32(payload), self._salt & 0xFFFFFFFF), payload
            offsets.append(stop + HEAD_BYTES)
            stop += HEAD_BYTES + len(payload)
        try:
            file.pwritev(parts, self.nbytes)
        except OSError as error:
            if is_disk_full(error):
                raise NoRoom(str(error)) from error
            raise
        self._frames, self.nbytes = self._frames + len(offsets), stop
        return offsets

    def rewrite(self, records: Iterable[tuple[ProgressRecord, tuple[bytes, ...]]]) -> list[int]:
        """Replaces the file by one with these records. Returns the offsets of their payloads.

        The new file is durable on return; a crash before that leaves the old one. Raises NoRoom, and keeps the old
        file, and OSError. `records` may read the old file.
        """
        fresh = ProgressFile(self._disk, self._folder, name=NEW_NAME)
        try:
            fresh.open()
            offsets = [fresh.append(kind, *parts) for kind, parts in records]
            fresh.sync()
        except NoRoom:
            fresh.remove()
            raise
        self._disk.rename(fresh.path, self.path)
        self._disk.fsync_dir(self._folder)
        self._opened().close()
        self._file, self._salt, self.nbytes, self._frames = fresh._file, fresh._salt, fresh.nbytes, fresh._frames
        return offsets

    def read(self, offset: int, nbytes: int) -> bytes:
        """Reads from the file; returns no bytes where the disk can't read them."""
        return read_or_nothing(self._opened(), nbytes, offset) if nbytes else b""

    def sync(self) -> None:
        """Makes all records appended so far durable."""
        self._opened().fdatasync()

    def remove(self) -> None:
        """Deletes the file durably. Only then may its slots be freed."""
        self.close()
        if self._disk.exists(self.path):
            self._disk.unlink(self.path)
            self._disk.fsync_dir(self._folder)
        self.nbytes = self._frames = 0

    def close(self) -> None:
        """Closes the file and leaves it for the next process."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _opened(self) -> File:
        file = self._file
        if file is None:
            raise OSError(f"{self.path} is not open")
        return file
