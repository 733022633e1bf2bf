"""Recovers the journal at startup by replaying its segments in order.

Only the last segment may end in an incomplete write (a *torn tail*), which is erased. An invalid record anywhere else
in the log is corruption. Every record that recovery accepts is durable by the time it returns.

frame.py defines the records (`RecordKind`). A journal's `base` is the log index below which a checkpoint covers all
entries. A *reset* atomically replaces all entries after a snapshot transfer.
"""

import struct
from collections.abc import Callable
from itertools import pairwise
from typing import TYPE_CHECKING

from lastgood_server.wal.checks import Corrupt, FailStop, invariant
from lastgood_server.wal.disk import File
from lastgood_server.wal.entry_index import Segment
from lastgood_server.wal.frame import FRAME_HEADER_BYTES, U32, U64, U64_PAIR, RecordKind, SegmentHeader
from lastgood_server.wal.segments import ScannedFrame, SegmentDirectory, SegmentScan, TornTail, erase_from

if TYPE_CHECKING:
    from lastgood_server.wal.journal import RaftJournal


class _RecordReplayer:
    """Applies records to the journal's memory. A reset is applied only once all its entries are read."""

    def __init__(self, journal: RaftJournal) -> None:
        self.journal = journal
        self.oldest_segment_id = 0
        self._reset_frame: ScannedFrame | None = None
        self._reset_entries: list[ScannedFrame] = []
        self._reset_entries_missing = 0

    @property
    def unfinished_reset(self) -> ScannedFrame | None:
        return self._reset_frame

    def start_segment(self, path: str, header: SegmentHeader, *, is_first: bool) -> None:
        """Initializes the journal from the first segment's header, or checks a later header against the replayed state.

        Raises Corrupt on a mismatch, which means that the segment is an older copy or belongs to another node.
        """
        journal = self.journal
        self.oldest_segment_id = max(self.oldest_segment_id, header.oldest_segment_id)
        if is_first:
            self._restore_from_header(header)
            return
        replayed_state = (journal.term, journal.vote, journal.base, journal.last_index)
        header_state = (header.term, header.vote, header.base, header.last_index)
        if replayed_state != header_state:
            expected = "a header of term {}, vote {}, base {}, last index {}".format(*replayed_state)
            raise Corrupt(path, 0, expected, "term {}, vote {}, base {}, last index {}".format(*header_state))

    def _restore_from_header(self, header: SegmentHeader) -> None:
        journal = self.journal
        journal.term = header.term
        journal.vote = header.vote
        journal.base = header.base
        journal.last_index = header.last_index
        journal.last_term = header.last_term
        journal.first_index = header.last_index + 1
        if header.terms:
            for index, term in header.terms:
                journal.terms.set_from(index, term)
        elif header.last_index:  # releases before 0.4 stored only the last term
            journal.terms.set_from(header.last_index, header.last_term)
        journal.seq = header.first_seq - 1

    def apply(self, segment: Segment, frame: ScannedFrame) -> None:
        try:
            self._apply(segment, frame)
        except (struct.error, ValueError) as error:
            expected = f"a record of kind {frame.header.kind}"
            raise Corrupt(
                segment.path, frame.offset, expected, f"{frame.header.payload_bytes} bytes: {error}"
            ) from error

    def _apply(self, segment: Segment, frame: ScannedFrame) -> None:
        if self._reset_frame is not None:
            self._collect_reset_entry(segment, frame)
        elif frame.header.kind == RecordKind.RESET:
            (self._reset_entries_missing,) = U32.unpack(frame.payload)
            self._reset_frame = frame
            self._reset_entries = []
            self._apply_reset_if_complete(segment)
        else:
            self._apply_record(segment, frame)

    def _collect_reset_entry(self, segment: Segment, frame: ScannedFrame) -> None:
        if frame.header.kind != RecordKind.ENTRY:
            raise Corrupt(segment.path, frame.offset, "an entry of a reset", f"kind {frame.header.kind}")
        self._reset_entries.append(frame)
        self._reset_entries_missing -= 1
        self._apply_reset_if_complete(segment)

    def _apply_reset_if_complete(self, segment: Segment) -> None:
        if self._reset_entries_missing:
            return
        journal = self.journal
        journal.clear_entries()
        journal.base = journal.committed = 0
        for position, frame in enumerate(self._reset_entries):
            self._apply_entry(segment, frame)
            if position == 0:
                journal.base = journal.committed = journal.first_index
        self._reset_frame = None

    def _apply_record(self, segment: Segment, frame: ScannedFrame) -> None:
        journal = self.journal
        payload = frame.payload
        match frame.header.kind:
            case RecordKind.ENTRY:
                self._apply_entry(segment, frame)
            case RecordKind.VOTE:
                (journal.term,) = U64.unpack_from(payload)
                journal.vote = bytes(payload[U64.size :]).decode() or None
            case RecordKind.TRUNCATE:
                (index,) = U64.unpack(payload)
                if not 0 < index <= journal.last_index + 1:
                    raise Corrupt(
                        segment.path, frame.offset, f"an index up to {journal.last_index}", f"a truncation at {index}"
                    )
                journal.forget_from(index)
                # Releases before 0.4 may have truncated entries that were recorded as committed.
                journal.committed = min(journal.committed, index - 1)
            case RecordKind.COMPACT:
                journal.base, oldest_segment_id = U64_PAIR.unpack(payload)
                self.oldest_segment_id = max(self.oldest_segment_id, oldest_segment_id)
            case RecordKind.COMMIT_INDEX if payload:
                (journal.committed,) = U64.unpack(payload)
                if journal.committed > journal.last_index:
                    expected = f"an index up to {journal.last_index}"
                    raise Corrupt(segment.path, frame.offset, expected, f"commit index {journal.committed}")
            case RecordKind.COMMIT_INDEX:  # releases before 0.4 wrote no commit index
                pass
            case unknown_kind:
                raise Corrupt(segment.path, frame.offset, "a record of the journal", f"kind {unknown_kind}")

    def _apply_entry(self, segment: Segment, frame: ScannedFrame) -> None:
        journal = self.journal
        index, term = U64_PAIR.unpack_from(frame.payload)
        if journal.last_index >= journal.first_index:
            if index != journal.last_index + 1 or term < journal.last_term:
                expected = f"entry {journal.last_index + 1} of term {journal.last_term} or later"
                raise Corrupt(segment.path, frame.offset, expected, f"entry {index} of term {term}")
        else:
            journal.first_index = index
        segment.add(index, frame.offset, FRAME_HEADER_BYTES + frame.header.payload_bytes)
        if not journal.terms.values or journal.terms.values[-1] != term:
            journal.terms.set_from(index, term)
        journal.last_index = index
        journal.last_term = term
        journal.entry_cache.add((bytes(frame.payload[U64_PAIR.size :]), index, term))
        journal.entry_cache.shrink_to_fit(below_index=index)


def recover_journal(create_empty: Callable[[], RaftJournal], directory: SegmentDirectory) -> RaftJournal:
    """Rebuilds a journal from the segments in `directory`. Raises Corrupt or FailStop."""
    journal = create_empty()
    try:
        replay(journal, directory)
    except Corrupt:
        # The corrupt segment may already have been dropped from the log. If so, retry without it.
        oldest_id = _oldest_needed_segment_id(directory)
        if oldest_id <= directory.ids()[0]:
            raise
        journal = create_empty()
        replay(journal, directory, oldest_id)
    return journal


def replay(journal: RaftJournal, directory: SegmentDirectory, oldest_id: int = 0) -> None:
    """Fills `journal` from the segments from `oldest_id` on, syncs them, and removes obsolete segment files.

    Raises Corrupt or FailStop.
    """
    all_ids = directory.ids()
    segment_ids = [segment_id for segment_id in all_ids if segment_id >= oldest_id]
    if not segment_ids:
        return
    replayer = _RecordReplayer(journal)
    open_segments = [directory.open(segment_id) for segment_id in segment_ids]
    _, newest_header = open_segments[-1]
    obsolete_ids = [segment_id for segment_id in segment_ids if segment_id < newest_header.oldest_segment_id]
    retained_segments = open_segments[len(obsolete_ids) :]
    _require_consecutive(directory, segment_ids[len(obsolete_ids) :])
    for file, _ in open_segments[: len(obsolete_ids)]:
        file.close()

    headers = [header for _, header in retained_segments]
    for position, (file, header) in enumerate(retained_segments):
        replayer.start_segment(file.path, header, is_first=position == 0)
        next_header = headers[position + 1] if position + 1 < len(headers) else None
        journal.torn_tail = _replay_segment(replayer, file, header, next_header)
    if replayer.oldest_segment_id < headers[0].segment_id:
        raise Corrupt(directory.path(replayer.oldest_segment_id), 0, "a segment", "no file")

    obsolete_ids += _drop_segments_below(journal, replayer.oldest_segment_id)
    skipped_ids = all_ids[: len(all_ids) - len(segment_ids)]
    obsolete_ids += skipped_ids
    # The process that created the newest segment may have stopped before it synced the rename.
    directory.sync_directory()
    for segment_id in obsolete_ids:
        directory.drop(segment_id)
    journal.durable_seq = journal.seq
    journal._recorded_commit_index = journal.committed


def _oldest_needed_segment_id(directory: SegmentDirectory) -> int:
    """Returns the id of the oldest segment that is still needed, according to the last segment.

    Older files can exist and be corrupt, if the power failed after `RaftJournal.drop_through` but before their removal.
    """
    file, header = directory.open(directory.ids()[-1])
    compactions = [frame.payload for frame in SegmentScan(file, header) if frame.header.kind == RecordKind.COMPACT]
    file.close()
    oldest_id = header.oldest_segment_id
    for payload in compactions:
        if len(payload) == U64_PAIR.size:  # replay reports any other size as corruption
            _, segment_id = U64_PAIR.unpack(payload)
            oldest_id = max(oldest_id, segment_id)
    return oldest_id


def _require_consecutive(directory: SegmentDirectory, ids: list[int]) -> None:
    for previous_id, segment_id in pairwise(ids):
        if segment_id != previous_id + 1:
            raise Corrupt(directory.path(previous_id + 1), 0, "a segment", "no file")


def _replay_segment(
    replayer: _RecordReplayer, file: File, header: SegmentHeader, next_header: SegmentHeader | None
) -> TornTail | None:
    """Replays one segment. For the last one, which has no `next_header`, also syncs it and erases any torn tail."""
    journal = replayer.journal
    scan = SegmentScan(file, header)
    segment = Segment(header.segment_id, header.salt, file.path, file.size(), scan.end)
    segment.file = file
    journal.segments.append(segment)
    offsets: list[int] = []
    durable_seq = 0
    for frame in scan:
        replayer.apply(segment, frame)
        offsets.append(frame.offset)
        durable_seq = frame.header.durable_seq
    journal.seq = scan.next_seq - 1
    segment.end = scan.end
    unfinished_reset = replayer.unfinished_reset
    if next_header is not None:
        if scan.next_seq != next_header.first_seq or unfinished_reset is not None:
            expected = f"frame {scan.next_seq} (because the next segment starts at frame {next_header.first_seq})"
            raise Corrupt(file.path, scan.end, expected, "no intact frame")
        return None
    if unfinished_reset is None:
        torn_tail = scan.find_torn_tail()
    else:
        torn_tail = scan.find_torn_tail(unfinished_reset.offset, unfinished_reset.header.seq)
        journal.seq = unfinished_reset.header.seq - 1
        segment.end = unfinished_reset.offset
    durable_frame_count = max(0, durable_seq + 1 - header.first_seq)
    try:
        # The remaining frames may exist only in the page cache, which marks them as clean after a failed fdatasync.
        # Syncing is therefore not enough: they must be written again.
        if durable_frame_count < len(offsets) and offsets[durable_frame_count] < segment.end:
            rewrite_start = offsets[durable_frame_count]
            file.pwrite(scan.bytes[rewrite_start : segment.end], rewrite_start)
        if torn_tail is not None:
            erase_from(file, torn_tail.offset)
        else:
            file.fdatasync()
    except OSError as error:
        raise FailStop("the journal cannot be made durable", path=file.path, error=str(error)) from error
    return torn_tail


def _drop_segments_below(journal: RaftJournal, oldest_id: int) -> list[int]:
    """Forgets the segments before `oldest_id`, whose removal a crash has interrupted, and returns their ids."""
    dropped_segments = [segment for segment in journal.segments if segment.segment_id < oldest_id]
    for segment in dropped_segments:
        invariant(segment.stop_index <= journal.base or not segment.offsets, "a checkpoint must cover dropped entries")
        if segment.file is not None:
            segment.file.close()
    del journal.segments[: len(dropped_segments)]
    first_nonempty = next((segment for segment in journal.segments if segment.offsets), None)
    if dropped_segments and first_nonempty is not None:
        journal.first_index = first_nonempty.first_index
        journal.entry_cache.forget_below(journal.first_index)
        journal.terms.forget_below(journal.first_index - 1)
    return [segment.segment_id for segment in dropped_segments]
