"""Scrubbing: rereads and verifies the heaps, journal, undo log and checkpoint of a running node.

Each of the four checks is a generator of steps. The apply thread creates a step, which references all data that it will
read. The step's `read_data` then runs on any thread without changing the node's state, and its `finish` runs on the
apply thread again. No data is pinned for longer than one step, so a pass can be arbitrarily slow.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.checkpoint.rows import LEAF, TABLES, U64, StoredLeaf, unpack_leaf, verify_and_strip_checksum
from lastgood_server.node.pages.digest import DIGEST_BYTES, LEAF_PAGES, leaf_digest, zero_page_digest
from lastgood_server.node.pages.heap import HASHED, Heap, HeapSet, U32Array
from lastgood_server.node.pages.page_table import SLOTS_OFFSET
from lastgood_server.node.pages.slot_verification import verify_slots
from lastgood_server.node.undo.record import stored_pieces
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.wal.checks import MEDIA_ERROR_CODES, Corrupt
from lastgood_server.wal.disk import File
from lastgood_server.wal.frame import FRAME_HEADER_BYTES, LogKind, read_payload
from lastgood_server.wal.journal import RaftJournal
from lastgood_server.wal.segments import SegmentVerifier
from lastgood_server.wal.undo_log import UndoLog

STEP_BYTES: Final = 1 << 20  # the amount of data that one step verifies
RECORD_COST_BYTES: Final = 16 << 10  # verifying a small record or row takes as long as verifying this many bytes
SLOTS_PER_SCAN: Final = 65_536  # the number of slots whose flags are scanned without yielding


class ScrubStep(NamedTuple):
    """One unit of scrubbing work.

    `read_data` reads the data on any thread, and `finish` receives its result on the apply thread. If the step is
    cancelled, `cancel` is called instead of `finish`.
    """

    read_data: Callable[[], Any]
    finish: Callable[[Any], None]
    cancel: Callable[[], None] = lambda: None


@dataclass
class ScrubReport:
    """The counts and errors of one pass. `pages_unhashed` counts pages that are too new to have a digest."""

    pages: int = 0
    page_bytes: int = 0
    pages_unhashed: int = 0
    pages_rotten: int = 0  # the number of corrupt pages
    journal_segments: int = 0
    journal_frames: int = 0
    journal_bytes: int = 0
    undo_records: int = 0
    undo_bytes: int = 0
    rows: int = 0
    row_bytes: int = 0
    damages: list[Corrupt] = field(default_factory=list)  # all corruption except that of pages, which are repaired

    @property
    def nbytes(self) -> int:
        """All bytes read so far."""
        return self.page_bytes + self.journal_bytes + self.undo_bytes + self.row_bytes

    @property
    def cost_bytes(self) -> int:
        """The work so far, for rate limiting. Without a cost per record, small spaces would saturate a CPU."""
        return self.nbytes + RECORD_COST_BYTES * (self.undo_records + self.rows)


Steps = Iterator[ScrubStep | None]  # None: nothing to check now; lets other work run


# ---------------------------------------------------------------- heap


def heap_steps(heaps: HeapSet, report: ScrubReport) -> Steps:
    """Verifies every page that has a digest, in file order. The heap itself reports corrupt pages."""
    for heap in list(heaps.heaps.values()):
        pages_per_step = max(1, STEP_BYTES // heap.page_size)
        start = 1  # slot 0 is the absent page
        while start < heap.slots:
            stop = min(start + SLOTS_PER_SCAN, heap.slots)
            used_slots = np.flatnonzero(heap.refs[start:stop]) + start
            hashed_slots = used_slots[(heap.flags[used_slots] & HASHED) != 0]
            report.pages_unhashed += len(used_slots) - len(hashed_slots)
            for batch_start in range(0, len(hashed_slots), pages_per_step):
                yield _heap_step(
                    heap, hashed_slots[batch_start : batch_start + pages_per_step].astype(np.uint32), report
                )
            yield None
            start = stop


def _heap_step(heap: Heap, slots: U32Array, report: ScrubReport) -> ScrubStep:
    # Skip slots that were freed or written since they were listed.
    slots = slots[(heap.refs[slots] > 0) & ((heap.flags[slots] & HASHED) != 0)]
    heap.retain(slots)  # the extra references keep the slots from being freed or written during the read

    def release_slots() -> None:
        for slot in slots.tolist():
            heap.release_slot(slot)  # removes only this step's reference

    def finish(suspect_slots: list[int]) -> None:
        report.pages += len(slots)
        report.page_bytes += len(slots) * heap.page_size
        # A slot that fails this second read is marked as corrupt.
        report.pages_rotten += sum(not heap.reverify_slot(slot) for slot in suspect_slots)
        release_slots()

    return ScrubStep(partial(_find_suspect_slots, heap, slots), finish, release_slots)


def _find_suspect_slots(heap: Heap, slots: U32Array) -> list[int]:
    """Returns slots whose stored bytes don't match their digest."""
    suspect_slots: list[int] = slots[~verify_slots(heap, slots)].tolist()
    return suspect_slots


# ---------------------------------------------------------------- journal


def journal_steps(journal: RaftJournal, report: ScrubReport, on_corrupt: Callable[[int, Corrupt], None]) -> Steps:
    """Verifies every frame of the closed segments. Calls `on_corrupt(segment_id, error)` for each corrupt segment."""
    for segment in list(journal.segments[:-1]):
        if segment.file is None:
            continue
        verifier = SegmentVerifier(segment.file, LogKind.JOURNAL, segment.end)
        report.journal_segments += 1
        while not verifier.is_done and segment in journal.segments:
            frames_before = verifier.frames_verified
            outcomes: list[int | Corrupt] = []
            yield ScrubStep(partial(_verify_next_frames, verifier), outcomes.append)
            if not outcomes:  # the step was cancelled
                return
            outcome = outcomes[0]
            if isinstance(outcome, int):
                report.journal_bytes += outcome
                report.journal_frames += verifier.frames_verified - frames_before
            else:
                # If the segment was dropped during the step, its file may have been recycled, which is no error.
                if segment in journal.segments:
                    report.damages.append(outcome)
                    on_corrupt(segment.segment_id, outcome)
                break


def _verify_next_frames(verifier: SegmentVerifier) -> int | Corrupt:
    """Returns the number of bytes verified, or the error."""
    try:
        return verifier.verify_next()
    except Corrupt as error:
        return error
    except OSError as error:
        if error.errno not in MEDIA_ERROR_CODES:
            raise
        return Corrupt(verifier.file.path, verifier.next_offset, "readable bytes", str(error))


# ---------------------------------------------------------------- undo log

_RecordRef = tuple[int, int, int]  # blob number (node/undo/window.py), position in the undo log, size in bytes
_RecordLocation = tuple[File, int, int]  # file, offset, and the salt that seeds the frame's checksum


def undo_steps(
    get_undo_index: Callable[[], UndoBook],
    undo: UndoLog,
    report: ScrubReport,
    on_corrupt: Callable[[int, Corrupt], None],
) -> Steps:
    """Verifies every live record of the undo log. Calls `on_corrupt(blob_no, error)` for each corrupt record.

    `get_undo_index` returns the current index of undo records, which a snapshot transfer may replace during the pass.
    """
    batch: list[_RecordRef] = []
    batch_bytes = 0
    for blob_no in list(get_undo_index().blobs):
        blob = get_undo_index().blobs.get(blob_no)
        if blob is None:
            continue
        batch += [(blob_no, position, size) for position, size in stored_pieces(blob.pieces)]
        batch_bytes += blob.stored_bytes
        if batch_bytes >= STEP_BYTES:
            yield _undo_step(get_undo_index, undo, batch, report, on_corrupt)
            batch = []
            batch_bytes = 0
    if batch:
        yield _undo_step(get_undo_index, undo, batch, report, on_corrupt)


def _undo_step(
    get_undo_index: Callable[[], UndoBook],
    undo: UndoLog,
    records: list[_RecordRef],
    report: ScrubReport,
    on_corrupt: Callable[[int, Corrupt], None],
) -> ScrubStep:
    # A record may have been released since it was listed, and its segment may have been dropped.
    live_records = [record for record in records if _is_live(get_undo_index(), record)]
    locations = [undo.locate(position) for _, position, _ in live_records]

    def finish(suspect_records: list[_RecordRef]) -> None:
        report.undo_records += len(live_records)
        report.undo_bytes += sum(size for _, _, size in live_records)
        for record in suspect_records:
            if not _is_live(get_undo_index(), record):
                continue
            blob_no, position, size = record
            try:
                nbytes = len(undo.read(position))
                if nbytes != size:
                    raise Corrupt(f"{undo.path} position {position}", 0, f"a record of {size} bytes", f"{nbytes} bytes")
            except Corrupt as error:
                report.damages.append(error)
                on_corrupt(blob_no, error)

    return ScrubStep(partial(_find_suspect_records, live_records, locations), finish)


def _is_live(undo_index: UndoBook, record: _RecordRef) -> bool:
    blob_no, position, size = record
    blob = undo_index.blobs.get(blob_no)
    return blob is not None and (position, size) in blob.pieces


def _find_suspect_records(records: list[_RecordRef], locations: list[_RecordLocation | None]) -> list[_RecordRef]:
    """Returns the records that cannot be read. The apply thread checks them again before they count as corrupt."""
    return [record for record, location in zip(records, locations, strict=True) if not _is_readable(record, location)]


def _is_readable(record: _RecordRef, location: _RecordLocation | None) -> bool:
    if location is None:
        return False
    _, _, size = record
    file, offset, salt = location
    try:
        _, payload = read_payload(file.pread(FRAME_HEADER_BYTES + size, offset), file.path, offset, salt)
    except Corrupt, OSError:
        return False
    return len(payload) == size


# ---------------------------------------------------------------- rows of the checkpoint


def row_steps(checkpointer: Checkpointer, report: ScrubReport, on_corrupt: Callable[[Corrupt], None]) -> Steps:
    """Checks every row of the checkpoint, and that all leaves in its in-memory index are stored."""
    store = checkpointer.storage.store
    initial_leaf_ids = set(checkpointer.storage.row_index.leaf_refs)
    row_index = checkpointer.storage.row_index
    seen_leaf_ids: set[int] = set()
    finished_batches: list[_RowBatchResult] = []

    def finish(batch: _RowBatchResult) -> None:
        checkpointer.end_read()  # unlocks between steps, because checkpoints would otherwise wait for the entire pass
        finished_batches.append(batch)

    for table in TABLES:
        key: bytes | None = None
        while True:
            while not checkpointer.begin_read():  # locks the store, unless a checkpoint is running
                yield None
            yield ScrubStep(partial(_verify_row_batch, checkpointer, table, key), finish, checkpointer.end_read)
            if not finished_batches:  # the step was cancelled
                return
            batch = finished_batches.pop()
            report.rows += batch.row_count
            report.row_bytes += batch.nbytes
            seen_leaf_ids |= batch.leaf_ids
            for error in batch.errors:
                report.damages.append(error)
                on_corrupt(error)
            if batch.last_key is None:
                break
            key = batch.last_key
    # A snapshot transfer or a rewrite of the file may have replaced the row index.
    if row_index is checkpointer.storage.row_index:
        # A leaf that was in the row index both before and after the pass must have a row.
        for leaf_id in sorted((initial_leaf_ids & row_index.leaf_refs.keys()) - seen_leaf_ids):
            error = Corrupt(f"{store.path}#{LEAF}/{leaf_id}", 0, "a leaf", "no such row")
            report.damages.append(error)
            on_corrupt(error)


class _RowBatchResult(NamedTuple):
    """The result of verifying a batch of rows. The next batch starts after `last_key`, which is None at the end."""

    last_key: bytes | None
    row_count: int
    nbytes: int
    leaf_ids: set[int]
    errors: list[Corrupt]


def _verify_row_batch(checkpointer: Checkpointer, table: str, after_key: bytes | None) -> _RowBatchResult:
    store = checkpointer.storage.store
    errors: list[Corrupt] = []
    leaf_ids: set[int] = set()
    nbytes = 0
    try:
        rows = store.rows_after(table, after_key, STEP_BYTES)
    except Corrupt as error:
        return _RowBatchResult(None, 0, 0, leaf_ids, [error])
    for row_key, stored_value in rows:
        nbytes += len(row_key) + len(stored_value)
        try:
            value = verify_and_strip_checksum(store.path, table, row_key, stored_value)
            if table == LEAF:
                location = f"{store.path}#{LEAF}/{row_key.hex()}"
                check_leaf(location, unpack_leaf(value, location))
        except Corrupt as error:
            errors.append(error)
        if table == LEAF and len(row_key) == U64.size:
            leaf_ids.add(U64.unpack(row_key)[0])
    return _RowBatchResult(rows[-1][0] if rows else None, len(rows), nbytes, leaf_ids, errors)


def check_leaf(location: str, leaf: StoredLeaf) -> None:
    """Raises Corrupt unless the digest of a stored leaf matches the digests of its pages."""
    slots = np.frombuffer(leaf.block, np.uint32, LEAF_PAGES, SLOTS_OFFSET)
    digests = np.empty((LEAF_PAGES, DIGEST_BYTES), np.uint8)
    digests[:] = np.frombuffer(zero_page_digest(leaf.page_size), np.uint8)
    digests[slots != 0] = leaf.digests
    actual_digest = leaf_digest(digests.tobytes())
    if actual_digest != leaf.digest:
        raise Corrupt(location, 0, f"leaf digest {leaf.digest.hex()}", actual_digest.hex())
