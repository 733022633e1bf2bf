"""Verifies the data directory of a stopped node without changing it (`lastgood verify DIR`).

This covers journal frames, live undo records, checkpoint rows, and the digests of pages, leaves and snapshots. It
continues after an error, so that all corruption is reported.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from lastgood_server.node.checkpoint.recovery import (
    CHECKPOINT_FOLDER,
    HEAP_FOLDER,
    JOURNAL_FOLDER,
    UNDO_FOLDER,
    read_head,
)
from lastgood_server.node.checkpoint.rows import (
    LATER_TABLES,
    LEAF,
    RETAINED,
    SNAPSHOT,
    SPACE,
    TABLES,
    U64,
    U64_PAIR,
    WINDOW,
    SnapshotRow,
    SpaceRow,
    WindowRow,
    decode,
    list_ids,
    unpack_leaf,
    unpack_table,
    unseal,
)
from lastgood_server.node.checkpoint.scrub import ScrubReport, check_leaf, undo_steps
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digest, root_digest
from lastgood_server.node.pages.heap import U8, U32, fits
from lastgood_server.node.state.image import BLOB, REPLICATED, SnapshotMeta
from lastgood_server.node.state.packed import StoredPacked, check_packed, is_packed, load
from lastgood_server.node.undo.record import Pieces
from lastgood_server.node.undo.window import Blob, UndoBook
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, File, read_or_nothing
from lastgood_server.wal.frame import HEAD_BYTES, Purpose, SegmentHead, read_payload, unpack_segment_head
from lastgood_server.wal.segments import SUFFIX, SegmentScan, TornTail, require_whole
from lastgood_server.wal.undo_log import UndoConfig, UndoLog


@dataclass
class VerifyReport(ScrubReport):
    """The result of an offline check. The data is intact if `damages` is empty; a torn journal tail is not an error."""

    checkpoint_index: int = 0
    torn: TornTail | None = None
    leaves: int = 0
    spaces: int = 0
    snapshots: int = 0
    roots: int = 0
    archive_bytes: int = 0  # set by the caller, from node/archive/offline.py


def verify(disk: Disk, folder: str, *, progress: Callable[[VerifyReport], None] | None = None) -> VerifyReport:
    """Verifies a stopped node, and calls `progress` periodically. The caller must hold the lock on `directory`."""
    return _Verifier(disk, Path(folder), progress).run()


class _Verifier:
    """Verifies the journal, the checkpoint and all data that it references, and collects the errors in `report`."""

    def __init__(self, disk: Disk, folder: Path, progress: Callable[[VerifyReport], None] | None) -> None:
        self.disk = disk
        self.folder = folder
        self.report = inspect_journal(disk, str(folder / JOURNAL_FOLDER))
        self._progress = progress
        self._store: CheckpointStore | None = None
        self._leaves: dict[int, tuple[int, bytes]] = {}  # id -> page size, digest
        self._heaps: dict[int, File | None] = {}

    def run(self) -> VerifyReport:
        report = self.report
        checkpoint_directory = self.folder / CHECKPOINT_FOLDER
        if (checkpoint_directory / "data.mdb").exists():
            try:
                self._store = CheckpointStore(str(checkpoint_directory), TABLES, readonly=True, may_lack=LATER_TABLES)
                self._checkpoint(self._store)
            except Corrupt as damage:
                report.damages.append(damage)
            finally:
                if self._store is not None:
                    self._store.close()
        return report

    def _checkpoint(self, store: CheckpointStore) -> None:
        head = read_head(store)
        if head is None:
            return
        self.report.checkpoint_index = head.index
        self.report.rows += 1
        for key, value in self._rows(LEAF):
            self._guard(self._leaf, store.path, key, value)
            if self._progress is not None and self.report.leaves % 256 == 0:
                self._progress(self.report)
        for table, check in (
            (SPACE, self._space),
            (SNAPSHOT, self._snapshot),
            (RETAINED, self._retained),
            (WINDOW, self._plain(WindowRow)),
            *((table.name, self._plain(table.kind)) for table in REPLICATED if table is not BLOB),
        ):
            for key, value in self._rows(table):
                self._guard(check, f"{store.path}#{table}/{key.hex()}", key, value)
        self._undo(store)

    def _rows(self, table: str) -> Iterator[tuple[bytes, memoryview]]:
        """Yields the rows with a valid checksum, and reports the others."""
        store = self._store
        if store is None:
            return
        for key, sealed_value in store.rows(table):
            self.report.rows += 1
            try:
                yield key, unseal(store.path, table, key, sealed_value)
            except Corrupt as damage:
                self.report.damages.append(damage)

    def _guard(self, check: Callable[[str, bytes, memoryview], None], path: str, key: bytes, value: memoryview) -> None:
        try:
            check(path, key, value)
        except Corrupt as damage:
            self.report.damages.append(damage)
        except (struct.error, ValueError) as error:
            self.report.damages.append(Corrupt(path, 0, "a row of the checkpoint", str(error)))

    @staticmethod
    def _plain(kind: Any) -> Callable[[str, bytes, memoryview], None]:
        def check(path: str, _key: bytes, value: memoryview) -> None:
            decode(value, kind, path)

        return check

    # ------------------------------------------------------------ pages

    def _leaf(self, path: str, key: bytes, value: memoryview) -> None:
        (identity,) = U64.unpack(key)
        where = f"{path}#{LEAF}/{identity}"
        leaf = unpack_leaf(value, where)
        self.report.leaves += 1
        self._leaves[identity] = (leaf.page_size, leaf.digest)
        check_leaf(where, leaf)
        self._pages(leaf.page_size, leaf.slots, leaf.digests)

    def _pages(self, page_size: int, slots: U32, digests: U8) -> None:
        """Compares every page with its digest."""
        path = str(self.folder / HEAP_FOLDER / f"pages-{page_size}")
        if page_size not in self._heaps:
            self._heaps[page_size] = self.disk.open(path) if self.disk.exists(path) else None
        file = self._heaps[page_size]

        def stored(first: int, count: int) -> bytes:
            return read_or_nothing(file, count * page_size, first * page_size) if file is not None else b""

        good = fits(stored, page_size, slots, digests)
        self.report.pages += len(good)
        self.report.page_bytes += len(good) * page_size
        for at in np.flatnonzero(~good).tolist():
            slot, expected = int(slots[at]), digests[at].tobytes().hex()
            page = stored(slot, 1)
            found = f"{page_digest(page).hex()} of {len(page)} bytes"
            self.report.damages.append(Corrupt(path, slot * page_size, f"page digest {expected}", found))

    # ------------------------------------------------------------ tables and roots

    def _table(self, path: str, raw: bytes, page_size: int | None) -> list[tuple[int, bytes]]:
        """Returns (leaf_no, digest) for a page table, all of whose leaves must exist."""
        numbers, ids = unpack_table(raw)
        found = []
        for number, identity in zip(numbers, list_ids(ids), strict=True):
            leaf = self._leaves.get(identity)
            if leaf is None or (page_size is not None and leaf[0] != page_size):
                raise Corrupt(
                    path, 0, f"leaf {identity} at {number}", "no such leaf" if leaf is None else "another size"
                )
            found.append((number, leaf[1]))
        return sorted(found)

    def _space(self, path: str, _key: bytes, value: memoryview) -> None:
        if is_packed(value):
            self._packed(path, load(bytes(value), path))
            return
        row: SpaceRow = decode(value, SpaceRow, path)
        self.report.spaces += 1
        self._table(path, row.leaves, row.meta.page_size)

    def _packed(self, path: str, space: StoredPacked) -> None:
        """Checks a packed space: its fields must be consistent, and its pages match their digests."""
        snapshots = check_packed(space, path)
        self.report.spaces += 1
        self.report.snapshots += len(snapshots)
        for meta, leaf_digests in snapshots:
            self._root(path, space.page_size, meta, leaf_digests)
        slots = np.frombuffer(space.slots, np.uint32)
        digests = np.frombuffer(space.pages, np.uint8).reshape(-1, DIGEST_BYTES)
        self._pages(space.page_size, slots[slots != 0], digests[slots != 0])

    def _snapshot(self, path: str, key: bytes, value: memoryview) -> None:
        row: SnapshotRow = decode(value, SnapshotRow, path)
        self.report.snapshots += 1
        leaf_digests = self._table(path, row.leaves, None)
        uid, _ = U64_PAIR.unpack(key)
        if row.meta.root is None:
            return
        sizes = {self._leaves[identity][0] for identity in list_ids(unpack_table(row.leaves)[1])}
        self._root(path, sizes.pop() if sizes else self._page_size_of(uid, path), row.meta, leaf_digests)

    def _root(self, path: str, page_size: int, meta: SnapshotMeta, leaf_digests: list[tuple[int, bytes]]) -> None:
        """Checks a snapshot's root digest, if it has been computed, against its leaves."""
        if meta.root is None:
            return
        root = root_digest(page_size, meta.facts.size, leaf_digests)
        self.report.roots += 1
        if root != meta.root:
            raise Corrupt(path, 0, f"root {meta.root.hex()} of {meta.facts.space}", root.hex())

    def _page_size_of(self, uid: int, path: str) -> int:
        store, key = self._store, U64.pack(uid)
        sealed_value = store.get(SPACE, key) if store is not None else None
        if store is None or sealed_value is None:
            raise Corrupt(path, 0, f"space {uid}", "no such row")
        row: SpaceRow = decode(unseal(store.path, SPACE, key, sealed_value), SpaceRow, path)
        return row.meta.page_size

    def _retained(self, path: str, _key: bytes, value: memoryview) -> None:
        self._table(path, bytes(value), None)

    # ------------------------------------------------------------ undo log

    def _undo(self, store: CheckpointStore) -> None:
        """Checks every record of the undo log that the checkpoint refers to."""
        folder = str(self.folder / UNDO_FOLDER)
        blobs: dict[int, Blob] = {}

        def note(path: str, key: bytes, value: memoryview) -> None:
            blobs[U64.unpack(key)[0]] = Blob.of(decode(value, Pieces, path), live=1)

        for key, value in self._rows(BLOB.name):
            self._guard(note, store.path, key, value)
        if not blobs:
            return
        if not self.disk.exists(folder):
            self.report.damages.append(Corrupt(folder, 0, "an undo log", "no folder"))
            return
        log = UndoLog.open(self.disk, folder, UndoConfig())
        book = UndoBook(log, StateLimits())
        book.blobs = blobs
        for step in undo_steps(lambda: book, log, self.report, lambda _blob, _damage: None):
            if step is not None:
                step.finish(step.look())
        log.close()


# ------------------------------------------------------------------
# Reads the journal of a stopped node without changing anything, and names every damage instead of stopping at one.

HEADER_READ_BYTES = 4096


def inspect_journal(disk: Disk, folder: str) -> VerifyReport:
    """Verifies every frame of the journal in `directory`. A missing directory counts as an empty journal."""
    report = VerifyReport()
    if not disk.exists(folder):
        return report
    names = [name for name in disk.listdir(folder) if name.endswith(SUFFIX)]
    segments: list[tuple[File, SegmentHead | None]] = [_open(disk, f"{folder}/{name}", report) for name in names]
    expected_id: int | None = None
    for position, (file, head) in enumerate(segments):
        segment_id = int(names[position][: -len(SUFFIX)], 16)
        if expected_id is not None and segment_id != expected_id:
            path = f"{folder}/{expected_id:016x}{SUFFIX}"
            report.damages.append(Corrupt(path, 0, "a segment", "no file"))
        expected_id = segment_id + 1
        if head is not None:
            following = segments[position + 1][1] if position + 1 < len(segments) else None
            _read_segment(file, head, following, last=position == len(segments) - 1, report=report)
        file.close()
    return report


def _open(disk: Disk, path: str, report: VerifyReport) -> tuple[File, SegmentHead | None]:
    report.journal_segments += 1
    file = disk.open(path)
    try:
        head = unpack_segment_head(file.pread(HEADER_READ_BYTES, 0), path, Purpose.JOURNAL)
        require_whole(file, head)
        return file, head
    except Corrupt as damage:
        report.damages.append(damage)
        return file, None


def _read_segment(
    file: File, head: SegmentHead, following: SegmentHead | None, *, last: bool, report: VerifyReport
) -> None:
    """Verifies all frames of a segment. After a corrupt frame, it continues at the next intact one."""
    scan = SegmentScan(file, head)
    while True:
        for frame in scan:
            report.journal_frames += 1
            report.journal_bytes += HEAD_BYTES + len(frame.payload)
        if last:
            try:
                report.torn = scan.check_end()
                return
            except Corrupt as damage:
                report.damages.append(damage)
        elif following is None or scan.next_seq < following.first_seq:
            report.damages.append(_named(scan))
        else:
            return
        if not _skip(scan):
            return


def _named(scan: SegmentScan) -> Corrupt:
    """Returns the error for the frame at which the scan has stopped."""
    try:
        read_payload(scan.bytes[scan.end :], scan.path, scan.end, scan.head.salt)
    except Corrupt as damage:
        return damage
    return Corrupt(scan.path, scan.end, f"frame {scan.next_seq}", "a frame with another number")


def _skip(scan: SegmentScan) -> bool:
    """Advances the scan past a corrupt frame. Returns False if no intact frame follows."""
    for offset, head in scan.heads_from(scan.end + 1):
        try:
            read_payload(scan.bytes[offset:], scan.path, offset, scan.head.salt)
        except Corrupt:
            continue
        if head.seq > scan.next_seq:
            scan.end, scan.next_seq = offset, head.seq
            return True
    return False
