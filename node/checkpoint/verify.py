"""Verifies the data directory of a stopped node without changing it (`lastgood verify DIR`).

This covers journal frames, live undo records, checkpoint rows, and the digests of pages, leaves and snapshots. It
continues after an error, so that all corruption is reported.
"""

import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from lastgood_server.node.checkpoint.recovery import (
    CHECKPOINT_DIRECTORY,
    HEAP_DIRECTORY,
    JOURNAL_DIRECTORY,
    UNDO_DIRECTORY,
    check_incarnation,
    read_header,
)
from lastgood_server.node.checkpoint.rows import (
    LEAF,
    OPTIONAL_TABLES,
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
    unpack_leaf,
    unpack_leaf_ids,
    unpack_table,
    verify_and_strip_checksum,
)
from lastgood_server.node.checkpoint.scrub import ScrubReport, check_leaf, undo_steps
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.log.commands import BadCommand, InitCluster, configuration_of, decode_command
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.members import Configuration
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digest, root_digest
from lastgood_server.node.pages.heap import U8Array, U32Array
from lastgood_server.node.pages.slot_verification import match_digests
from lastgood_server.node.state.image import BLOB, REPLICATED_TABLES, SnapshotMeta
from lastgood_server.node.state.packed_checkpoint import (
    StoredPackedSpace,
    check_packed,
    decode_checkpoint_row,
    is_packed,
)
from lastgood_server.node.undo.record import BlobPieces
from lastgood_server.node.undo.window import Blob, UndoBook
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, File, read_or_empty
from lastgood_server.wal.frame import (
    FRAME_HEADER_BYTES,
    NO_INCARNATION,
    LogKind,
    RecordKind,
    SegmentHeader,
    read_payload,
    unpack_segment_header,
)
from lastgood_server.wal.frame import U64_PAIR as COMPACTION  # base and oldest segment
from lastgood_server.wal.frame import U64_PAIR as ENTRY_HEADER  # index and term
from lastgood_server.wal.segments import SUFFIX, SegmentScan, TornTail, require_full_length, require_incarnation
from lastgood_server.wal.undo_log import UndoConfig, UndoLog

HEADER_READ_BYTES = 4096
LEAVES_PER_PROGRESS_CALL = 256


@dataclass
class VerifyReport(ScrubReport):
    """The result of an offline check. The data is intact if `damages` is empty, even with a torn tail."""

    checkpoint_index: int = 0
    journal_index: int = 0  # that of the entry which was written last
    journal_base: int = 0  # the index of the newest checkpoint that the journal has recorded as durable
    torn: TornTail | None = None  # an incomplete write at the end of the journal
    leaves: int = 0
    spaces: int = 0
    snapshots: int = 0
    roots: int = 0  # the number of snapshot content digests that were verified
    archive_bytes: int = 0  # set by the caller, from node/archive/offline.py
    configuration: Configuration | None = None  # the newest one in the journal or the checkpoint

    def note_configuration(self, configuration: Configuration) -> None:
        if self.configuration is None or configuration.number >= self.configuration.number:
            self.configuration = configuration


def verify(
    disk: Disk,
    directory: str,
    *,
    progress: Callable[[VerifyReport], None] | None = None,
    incarnation: bytes = NO_INCARNATION,
) -> VerifyReport:
    """Verifies a stopped node, and calls `progress` periodically. The caller must hold the lock on `directory`.

    `incarnation` is the data directory's random ID. Files of another incarnation count as corrupt.
    """
    return _Verifier(disk, Path(directory), progress, incarnation).run()


class _LeafSummary(NamedTuple):
    page_size: int
    digest: bytes


class _Verifier:
    """Verifies the journal, the checkpoint and all data that it references, and collects the errors in `report`."""

    def __init__(
        self, disk: Disk, directory: Path, progress: Callable[[VerifyReport], None] | None, incarnation: bytes
    ) -> None:
        self.disk = disk
        self.directory = directory
        self.report = inspect_journal(disk, str(directory / JOURNAL_DIRECTORY), incarnation)
        self._incarnation = incarnation
        self._progress = progress
        self._store: CheckpointStore | None = None
        self._leaves: dict[int, _LeafSummary] = {}  # by leaf id
        self._heap_files: dict[int, File | None] = {}  # by page size; None if the file is missing
        self._reported_missing_sizes: set[int] = set()  # a missing file is one error, and not one for each page

    def run(self) -> VerifyReport:
        report = self.report
        checkpoint_directory = self.directory / CHECKPOINT_DIRECTORY
        if (checkpoint_directory / "data.mdb").exists():
            try:
                self._store = CheckpointStore(
                    str(checkpoint_directory), TABLES, readonly=True, optional_tables=OPTIONAL_TABLES
                )
                self._verify_checkpoint(self._store)
            except Corrupt as error:
                report.damages.append(error)
            finally:
                if self._store is not None:
                    self._store.close()
        return report

    def _verify_checkpoint(self, store: CheckpointStore) -> None:
        if self._incarnation != NO_INCARNATION:
            check_incarnation(store, self._incarnation)
        header = read_header(store)
        if header is None:
            return
        self.report.checkpoint_index = header.index
        self.report.note_configuration(header.meta.configuration or Configuration.initial(header.meta.incarnations))
        self.report.rows += 1  # the header
        for key, value in self._intact_rows(LEAF):
            self._run_check(self._verify_leaf, store.path, key, value)
            if self._progress is not None and self.report.leaves % LEAVES_PER_PROGRESS_CALL == 0:
                self._progress(self.report)
        for table, check in (
            (SPACE, self._verify_space),
            (SNAPSHOT, self._verify_snapshot),
            (RETAINED, self._verify_retained_leaves),
            (WINDOW, self._make_decode_check(WindowRow)),
            *((table.name, self._make_decode_check(table.kind)) for table in REPLICATED_TABLES if table is not BLOB),
        ):
            for key, value in self._intact_rows(table):
                self._run_check(check, f"{store.path}#{table}/{key.hex()}", key, value)
        self._verify_undo_log(store)

    def _intact_rows(self, table: str) -> Iterator[tuple[bytes, memoryview]]:
        """Yields the rows with a valid checksum, and reports the others."""
        store = self._store
        if store is None:
            return
        for key, stored_value in store.rows(table):
            self.report.rows += 1
            try:
                yield key, verify_and_strip_checksum(store.path, table, key, stored_value)
            except Corrupt as error:
                self.report.damages.append(error)

    def _run_check(
        self, check: Callable[[str, bytes, memoryview], None], path: str, key: bytes, value: memoryview
    ) -> None:
        try:
            check(path, key, value)
        except Corrupt as error:
            self.report.damages.append(error)
        except (struct.error, ValueError) as error:
            self.report.damages.append(Corrupt(path, 0, "a row of the checkpoint", str(error)))

    @staticmethod
    def _make_decode_check(row_type: Any) -> Callable[[str, bytes, memoryview], None]:
        def check(path: str, _key: bytes, value: memoryview) -> None:
            decode(value, row_type, path)

        return check

    # ------------------------------------------------------------ pages

    def _verify_leaf(self, path: str, key: bytes, value: memoryview) -> None:
        (leaf_id,) = U64.unpack(key)
        location = f"{path}#{LEAF}/{leaf_id}"
        leaf = unpack_leaf(value, location)
        self.report.leaves += 1
        self._leaves[leaf_id] = _LeafSummary(leaf.page_size, leaf.digest)
        check_leaf(location, leaf)
        self._verify_pages(leaf.page_size, leaf.slots, leaf.digests)

    def _verify_pages(self, page_size: int, slots: U32Array, digests: U8Array) -> None:
        """Compares every page with its digest."""
        path = str(self.directory / HEAP_DIRECTORY / f"pages-{page_size}")
        if page_size not in self._heap_files:
            self._heap_files[page_size] = self.disk.open(path) if self.disk.exists(path) else None
        file = self._heap_files[page_size]
        if file is None:
            if slots.any() and page_size not in self._reported_missing_sizes:
                self._reported_missing_sizes.add(page_size)
                self.report.damages.append(Corrupt(path, 0, "a file of pages", "no file"))
            return

        def read_slots(first_slot: int, count: int) -> bytes:
            return read_or_empty(file, count * page_size, first_slot * page_size)

        is_intact = match_digests(read_slots, page_size, slots, digests)
        self.report.pages += len(is_intact)
        self.report.page_bytes += len(is_intact) * page_size
        for row in np.flatnonzero(~is_intact).tolist():
            slot = int(slots[row])
            expected = digests[row].tobytes().hex()
            page = read_slots(slot, 1)
            actual = f"{page_digest(page).hex()} of {len(page)} bytes"
            self.report.damages.append(Corrupt(path, slot * page_size, f"page digest {expected}", actual))

    # ------------------------------------------------------------ tables and roots

    def _verify_page_table(self, path: str, raw: bytes, page_size: int | None) -> list[tuple[int, bytes]]:
        """Checks that all leaves of a page table exist. Returns their sorted (leaf number, digest) pairs."""
        leaf_numbers, packed_ids = unpack_table(raw)
        leaf_digests = []
        for leaf_no, leaf_id in zip(leaf_numbers, unpack_leaf_ids(packed_ids), strict=True):
            leaf = self._leaves.get(leaf_id)
            if leaf is None:
                raise Corrupt(path, 0, f"leaf {leaf_id} at {leaf_no}", "no such leaf")
            if page_size is not None and leaf.page_size != page_size:
                raise Corrupt(path, 0, f"leaf {leaf_id} at {leaf_no}", "a leaf with a different page size")
            leaf_digests.append((leaf_no, leaf.digest))
        return sorted(leaf_digests)

    def _verify_space(self, path: str, _key: bytes, value: memoryview) -> None:
        if is_packed(value):
            self._verify_packed_space(path, decode_checkpoint_row(bytes(value), path))
            return
        row: SpaceRow = decode(value, SpaceRow, path)
        self.report.spaces += 1
        self._verify_page_table(path, row.leaves, row.meta.page_size)

    def _verify_packed_space(self, path: str, space: StoredPackedSpace) -> None:
        """Checks the fields and page digests of a space that is stored as a single row (node/state/packed.py)."""
        snapshots = check_packed(space, path)
        self.report.spaces += 1
        self.report.snapshots += len(snapshots)
        for meta, leaf_digests in snapshots:
            self._verify_root(path, space.page_size, meta, leaf_digests)
        slots = np.frombuffer(space.slots, np.uint32)
        digests = np.frombuffer(space.page_digests, np.uint8).reshape(-1, DIGEST_BYTES)
        self._verify_pages(space.page_size, slots[slots != 0], digests[slots != 0])

    def _verify_snapshot(self, path: str, key: bytes, value: memoryview) -> None:
        row: SnapshotRow = decode(value, SnapshotRow, path)
        self.report.snapshots += 1
        leaf_digests = self._verify_page_table(path, row.leaves, page_size=None)
        uid, _ = U64_PAIR.unpack(key)
        if row.meta.root is None:
            return
        _, packed_ids = unpack_table(row.leaves)
        page_sizes = {self._leaves[leaf_id].page_size for leaf_id in unpack_leaf_ids(packed_ids)}
        page_size = page_sizes.pop() if page_sizes else self._page_size_of(uid, path)
        self._verify_root(path, page_size, row.meta, leaf_digests)

    def _verify_root(
        self, path: str, page_size: int, meta: SnapshotMeta, leaf_digests: list[tuple[int, bytes]]
    ) -> None:
        """Checks a snapshot's root digest, if it has been computed, against its leaves."""
        if meta.root is None:
            return
        root = root_digest(page_size, meta.facts.size, leaf_digests)
        self.report.roots += 1
        if root != meta.root:
            raise Corrupt(path, 0, f"root {meta.root.hex()} of {meta.facts.space}", root.hex())

    def _page_size_of(self, uid: int, path: str) -> int:
        store = self._store
        key = U64.pack(uid)
        stored_value = store.get(SPACE, key) if store is not None else None
        if store is None or stored_value is None:
            raise Corrupt(path, 0, f"space {uid}", "no such row")
        row: SpaceRow = decode(verify_and_strip_checksum(store.path, SPACE, key, stored_value), SpaceRow, path)
        return row.meta.page_size

    def _verify_retained_leaves(self, path: str, _key: bytes, value: memoryview) -> None:
        self._verify_page_table(path, bytes(value), page_size=None)

    # ------------------------------------------------------------ undo log

    def _verify_undo_log(self, store: CheckpointStore) -> None:
        """Checks every record of the undo log that the checkpoint refers to."""
        directory = str(self.directory / UNDO_DIRECTORY)
        blobs: dict[int, Blob] = {}

        def load_blob(path: str, key: bytes, value: memoryview) -> None:
            blobs[U64.unpack(key)[0]] = Blob.from_pieces(decode(value, BlobPieces, path), live=1)

        for key, value in self._intact_rows(BLOB.name):
            self._run_check(load_blob, store.path, key, value)
        if not blobs:
            return
        if not self.disk.exists(directory):
            self.report.damages.append(Corrupt(directory, 0, "an undo log", "no directory"))
            return
        log = UndoLog.open(self.disk, directory, UndoConfig(), self._incarnation)
        undo_index = UndoBook(log, StateLimits())
        undo_index.blobs = blobs
        for step in undo_steps(lambda: undo_index, log, self.report, lambda _blob, _error: None):
            if step is not None:
                step.finish(step.read_data())
        log.close()


def inspect_journal(disk: Disk, directory: str, incarnation: bytes = NO_INCARNATION) -> VerifyReport:
    """Verifies every frame of the journal in `directory`. A missing directory counts as an empty journal."""
    report = VerifyReport()
    if not disk.exists(directory):
        return report
    names = [name for name in disk.listdir(directory) if name.endswith(SUFFIX)]
    segments: list[tuple[File, SegmentHeader | None]] = [
        _open_segment(disk, f"{directory}/{name}", incarnation, report) for name in names
    ]
    expected_id: int | None = None
    for position, (file, header) in enumerate(segments):
        segment_id = int(names[position][: -len(SUFFIX)], 16)
        if expected_id is not None and segment_id != expected_id:
            path = f"{directory}/{expected_id:016x}{SUFFIX}"
            report.damages.append(Corrupt(path, 0, "a segment", "no file"))
        expected_id = segment_id + 1
        if header is not None:
            is_last = position == len(segments) - 1
            next_header = None
            if not is_last:
                _, next_header = segments[position + 1]
            _verify_segment(file, header, next_header, is_last=is_last, report=report)
        file.close()
    return report


def _open_segment(disk: Disk, path: str, incarnation: bytes, report: VerifyReport) -> tuple[File, SegmentHeader | None]:
    report.journal_segments += 1
    file = disk.open(path)
    try:
        header = unpack_segment_header(file.pread(HEADER_READ_BYTES, 0), path, LogKind.JOURNAL)
        require_incarnation(path, header, incarnation)
        require_full_length(file, header)
        return file, header
    except Corrupt as error:
        report.damages.append(error)
        return file, None


def _verify_segment(
    file: File, header: SegmentHeader, next_header: SegmentHeader | None, *, is_last: bool, report: VerifyReport
) -> None:
    """Verifies all frames of a segment. After a corrupt frame, it continues at the next intact one."""
    scan = SegmentScan(file, header)
    report.journal_base = header.base
    follows_reset = False
    while True:
        for frame in scan:
            report.journal_frames += 1
            report.journal_bytes += FRAME_HEADER_BYTES + len(frame.payload)
            if frame.header.kind == RecordKind.ENTRY and len(frame.payload) >= ENTRY_HEADER.size:
                report.journal_index, _ = ENTRY_HEADER.unpack_from(frame.payload)
                _note_members(frame.payload[ENTRY_HEADER.size :], report)
                if follows_reset:  # A snapshot transfer has restarted the log at its checkpoint.
                    report.journal_base = report.journal_index
            elif frame.header.kind == RecordKind.COMPACT and len(frame.payload) == COMPACTION.size:
                report.journal_base, _ = COMPACTION.unpack(frame.payload)
            follows_reset = frame.header.kind == RecordKind.RESET
        if is_last:
            try:
                report.torn = scan.find_torn_tail()
                return
            except Corrupt as error:
                report.damages.append(error)
        elif next_header is None or scan.next_seq < next_header.first_seq:
            report.damages.append(_diagnose_frame(scan))
        else:
            return
        if not _skip_to_intact_frame(scan):
            return


def _note_members(command: bytes | memoryview, report: VerifyReport) -> None:
    """Records the configuration that an entry establishes, if any."""
    with suppress(BadCommand):  # Raft's own entries are not commands.
        if (change := configuration_of(command)) is not None:
            report.note_configuration(change.configuration)
        elif report.configuration is None and report.journal_base <= 1:  # No checkpoint has the initial members yet.
            for operation in decode_command(command).operations:
                if isinstance(operation, InitCluster):
                    report.note_configuration(Configuration.initial(operation.incarnations))


def _diagnose_frame(scan: SegmentScan) -> Corrupt:
    """Returns the error for the frame at which the scan has stopped."""
    try:
        read_payload(scan.bytes[scan.end :], scan.path, scan.end, scan.header.salt)
    except Corrupt as error:
        return error
    return Corrupt(scan.path, scan.end, f"frame {scan.next_seq}", "a frame with a different sequence number")


def _skip_to_intact_frame(scan: SegmentScan) -> bool:
    """Advances the scan past a corrupt frame. Returns False if no intact frame follows."""
    for offset, header in scan.headers_from(scan.end + 1):
        try:
            read_payload(scan.bytes[offset:], scan.path, offset, scan.header.salt)
        except Corrupt:
            continue
        if header.seq > scan.next_seq:
            scan.end = offset
            scan.next_seq = header.seq
            return True
    return False
