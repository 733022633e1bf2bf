"""Scrubbing: rereads and verifies the heaps, journal, undo log and checkpoint of a running node.

Each of the four checks is a generator of steps. The apply thread creates a step, which references all data that it will
read. The step's `look` then runs on any thread without changing the node's state, and its `finish` runs on the apply
thread again. No data is pinned for longer than one step, so a pass can be arbitrarily slow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.checkpoint.rows import LEAF, TABLES, U64, StoredLeaf, unpack_leaf, unseal
from lastgood_server.node.pages.digest import DIGEST_BYTES, LEAF_PAGES, leaf_digest, zero_page_digest
from lastgood_server.node.pages.heap import HASHED, U32, Heap, HeapSet, sound
from lastgood_server.node.undo.record import without_holes
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import File
from lastgood_server.wal.frame import HEAD_BYTES, Purpose, read_payload
from lastgood_server.wal.journal import RaftJournal
from lastgood_server.wal.segments import SegmentPieces
from lastgood_server.wal.undo_log import UndoLog

STEP_BYTES: Final = 1 << 20  # looked at in one step
READ_BYTES: Final = 16 << 10  # take as long to check as one small record or row
SLOTS_A_LOOK: Final = 65_536  # whose flags are looked at in one go


class ScrubStep(NamedTuple):
    """One unit of scrubbing work.

    `look` reads the data on any thread, and `finish` receives its result on the apply thread. If the step is cancelled,
    `drop` is called instead of `finish`.
    """

    look: Callable[[], Any]
    finish: Callable[[Any], None]
    drop: Callable[[], None] = lambda: None


@dataclass
class ScrubReport:
    """The counts and errors of one pass. `pages_unhashed` counts pages that are too new to have a digest."""

    pages: int = 0
    page_bytes: int = 0
    pages_unhashed: int = 0
    pages_rotten: int = 0
    journal_segments: int = 0
    journal_frames: int = 0
    journal_bytes: int = 0
    undo_records: int = 0
    undo_bytes: int = 0
    rows: int = 0
    row_bytes: int = 0
    damages: list[Corrupt] = field(default_factory=list)  # rotten pages are counted, and repaired by themselves

    @property
    def nbytes(self) -> int:
        """All bytes read so far."""
        return self.page_bytes + self.journal_bytes + self.undo_bytes + self.row_bytes

    @property
    def paced_bytes(self) -> int:
        """The work so far, for rate limiting. Without a cost per record, small spaces would saturate a CPU."""
        return self.nbytes + READ_BYTES * (self.undo_records + self.rows)


Steps = Iterator[ScrubStep | None]  # None: nothing to check now; lets other work run


# ---------------------------------------------------------------- heap


def heap_steps(heaps: HeapSet, report: ScrubReport) -> Steps:
    """Verifies every page that has a digest, in file order. The heap itself reports corrupt pages."""
    for heap in list(heaps.heaps.values()):
        pages_per_step = max(1, STEP_BYTES // heap.page_size)
        start = 1
        while start < heap.slots:
            stop = min(start + SLOTS_A_LOOK, heap.slots)
            used_slots = np.flatnonzero(heap.refs[start:stop]) + start
            hashed_slots = used_slots[(heap.flags[used_slots] & HASHED) != 0]
            report.pages_unhashed += len(used_slots) - len(hashed_slots)
            for batch_start in range(0, len(hashed_slots), pages_per_step):
                yield _heap_step(
                    heap, hashed_slots[batch_start : batch_start + pages_per_step].astype(np.uint32), report
                )
            yield None
            start = stop


def _heap_step(heap: Heap, slots: U32, report: ScrubReport) -> ScrubStep:
    # Skip slots that were freed or written since they were listed.
    slots = slots[(heap.refs[slots] > 0) & ((heap.flags[slots] & HASHED) != 0)]
    heap.retain(slots)  # neither freed nor written while they are read

    def drop() -> None:
        for slot in slots.tolist():
            heap.drop(slot)

    def finish(suspect_slots: list[int]) -> None:
        report.pages += len(slots)
        report.page_bytes += len(slots) * heap.page_size
        report.pages_rotten += sum(not heap.reread(slot) for slot in suspect_slots)
        drop()

    return ScrubStep(partial(_bad_slots, heap, slots), finish, drop)


def _bad_slots(heap: Heap, slots: U32) -> list[int]:
    """Returns slots whose stored bytes don't match their digest."""
    corrupt_slots: list[int] = slots[~sound(heap, slots)].tolist()
    return corrupt_slots


# ---------------------------------------------------------------- journal


def journal_steps(journal: RaftJournal, report: ScrubReport, damaged: Callable[[int, Corrupt], None]) -> Steps:
    """Checks every frame of the closed segments. Calls `damaged(segment, damage)` for each damaged segment."""
    for segment in list(journal.segments[:-1]):
        if segment.file is None:
            continue
        pieces = SegmentPieces(segment.file, Purpose.JOURNAL, segment.end)
        report.journal_segments += 1
        while not pieces.done and any(kept is segment for kept in journal.segments):
            frames = pieces.frames
            found: list[int | Corrupt] = []
            yield ScrubStep(partial(_read_piece, pieces), found.append)
            if not found:
                return
            if isinstance(found[0], int):
                report.journal_bytes += found[0]
                report.journal_frames += pieces.frames - frames
            else:
                # If the segment was dropped meanwhile, its file may have been recycled.
                if any(kept is segment for kept in journal.segments):
                    report.damages.append(found[0])
                    damaged(segment.segment_id, found[0])
                break


def _read_piece(pieces: SegmentPieces) -> int | Corrupt:
    try:
        return pieces.read()
    except Corrupt as damage:
        return damage
    except OSError as error:
        return Corrupt(pieces.file.path, pieces.at, "readable bytes", str(error))


# ---------------------------------------------------------------- undo log


def undo_steps(
    book: Callable[[], UndoBook], undo: UndoLog, report: ScrubReport, damaged: Callable[[int, Corrupt], None]
) -> Steps:
    """Checks every living record of the undo log. Calls `damaged(blob, damage)` for each damaged one."""
    waiting: list[tuple[int, int, int]] = []  # blob, position, bytes
    nbytes = 0
    for number in list(book().blobs):
        blob = book().blobs.get(number)
        if blob is None:
            continue
        waiting += [(number, position, size) for position, size in without_holes(blob.pieces)]
        nbytes += blob.stored_bytes
        if nbytes >= STEP_BYTES:
            yield _undo_step(book, undo, waiting, report, damaged)
            waiting, nbytes = [], 0
    if waiting:
        yield _undo_step(book, undo, waiting, report, damaged)


def _undo_step(
    book: Callable[[], UndoBook],
    undo: UndoLog,
    rows: list[tuple[int, int, int]],
    report: ScrubReport,
    damaged: Callable[[int, Corrupt], None],
) -> ScrubStep:
    # A record may have died since it was listed, and its segment with it.
    alive = [row for row in rows if _lives(book(), row)]
    places = [(row, undo.place(row[1])) for row in alive]

    def finish(bad: list[int]) -> None:
        report.undo_records += len(alive)
        report.undo_bytes += sum(size for _, _, size in alive)
        for row in (places[at][0] for at in bad):
            if not _lives(book(), row):
                continue
            try:
                nbytes = len(undo.read(row[1]))
                if nbytes != row[2]:
                    raise Corrupt(f"{undo.path} position {row[1]}", 0, f"a record of {row[2]} bytes", f"{nbytes} bytes")
            except Corrupt as damage:
                report.damages.append(damage)
                damaged(row[0], damage)

    return ScrubStep(partial(_bad_records, places), finish)


def _lives(book: UndoBook, row: tuple[int, int, int]) -> bool:
    blob = book.blobs.get(row[0])
    return blob is not None and (row[1], row[2]) in blob.pieces


def _bad_records(places: list[tuple[tuple[int, int, int], tuple[File, int, int] | None]]) -> list[int]:
    """Returns the places of records that fail to read. They are checked again before they count as damaged."""
    bad = []
    for at, ((_, _, size), place) in enumerate(places):
        if place is None:
            bad.append(at)
            continue
        file, offset, salt = place
        try:
            if len(read_payload(file.pread(HEAD_BYTES + size, offset), file.path, offset, salt)[1]) != size:
                bad.append(at)
        except (Corrupt, OSError):
            bad.append(at)
    return bad


# ---------------------------------------------------------------- rows of the checkpoint


def row_steps(checkpointer: Checkpointer, report: ScrubReport, damaged: Callable[[Corrupt], None]) -> Steps:
    """Checks every row of the checkpoint, and that all leaves in the ledger are stored."""
    store = checkpointer.storage.store
    initial_leaf_ids = set(checkpointer.storage.ledger.leaf_refs)
    ledger = checkpointer.storage.ledger
    seen_leaf_ids: set[int] = set()
    finished_batches: list[_Rows] = []

    def finish(batch: _Rows) -> None:
        checkpointer.end_read()  # before the pause between two steps, or no checkpoint would begin for a whole pass
        finished_batches.append(batch)

    for table in TABLES:
        key: bytes | None = None
        while True:
            while not checkpointer.begin_read():
                yield None
            yield ScrubStep(partial(_read_rows, checkpointer, table, key), finish, checkpointer.end_read)
            if not finished_batches:
                return
            batch = finished_batches.pop()
            report.rows += batch.many
            report.row_bytes += batch.nbytes
            seen_leaf_ids |= batch.leaves
            for damage in batch.damages:
                report.damages.append(damage)
                damaged(damage)
            if batch.last is None:
                break
            key = batch.last
    if ledger is checkpointer.storage.ledger:
        for identity in sorted((initial_leaf_ids & ledger.leaf_refs.keys()) - seen_leaf_ids):
            damage = Corrupt(f"{store.path}#{LEAF}/{identity}", 0, "a leaf", "no such row")
            report.damages.append(damage)
            damaged(damage)


class _Rows(NamedTuple):
    """The result of verifying a batch of rows. The next batch starts after `last_key`, which is None at the end."""

    last: bytes | None
    many: int
    nbytes: int
    leaves: set[int]
    damages: list[Corrupt]


def _read_rows(checkpointer: Checkpointer, table: str, after_key: bytes | None) -> _Rows:
    store = checkpointer.storage.store
    errors: list[Corrupt] = []
    leaves: set[int] = set()
    nbytes = 0
    try:
        rows = store.rows_after(table, after_key, STEP_BYTES)
    except Corrupt as damage:
        return _Rows(None, 0, 0, leaves, [damage])
    for row_key, sealed_value in rows:
        nbytes += len(row_key) + len(sealed_value)
        try:
            value = unseal(store.path, table, row_key, sealed_value)
            if table == LEAF:
                where = f"{store.path}#{LEAF}/{row_key.hex()}"
                check_leaf(where, unpack_leaf(value, where))
        except Corrupt as damage:
            errors.append(damage)
        if table == LEAF and len(row_key) == U64.size:
            leaves.add(U64.unpack(row_key)[0])
    return _Rows(rows[-1][0] if rows else None, len(rows), nbytes, leaves, errors)


def check_leaf(where: str, leaf: StoredLeaf) -> None:
    """Raises Corrupt unless the digest of a stored leaf matches the digests of its pages."""
    slots = np.frombuffer(leaf.block, np.uint32, LEAF_PAGES, 8 * LEAF_PAGES)
    digests = np.empty((LEAF_PAGES, DIGEST_BYTES), np.uint8)
    digests[:] = np.frombuffer(zero_page_digest(leaf.page_size), np.uint8)
    digests[slots != 0] = leaf.digests
    actual_digest = leaf_digest(digests.tobytes())
    if actual_digest != leaf.digest:
        raise Corrupt(where, 0, f"leaf digest {leaf.digest.hex()}", actual_digest.hex())
