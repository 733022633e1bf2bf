"""The Raft log on disk: entries, term and vote as one sequence of CRC-framed records in preallocated segments.

The event loop owns all state in memory. A record passes through three states:

1. Pending: `append` or another method has added it to a buffer.
2. Flushed: `flush` has moved the buffer into a `SyncMark`, which a worker thread passes to `sync`.
3. Durable: the sync has completed, and the event loop has called `synced`.

Marks are synced in the order of their creation. A failed sync stops the process, because a second fdatasync would
report success for bytes that the kernel has discarded. Truncations, compactions and resets are records too, so the log
can be recovered after a crash at any point.

Three counters are involved. The *index* is the Raft index of an entry. The *LSN* counts records since the journal was
opened, and lets callers wait for durability. The sequence number *seq* is stored in each frame and survives restarts.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from struct import Struct
from typing import Final, TypeAlias

import msgspec
from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt, FailStop, InvariantViolation, invariant
from lastgood_server.wal.disk import Buffer, Disk, File
from lastgood_server.wal.frame import (
    HEAD_BYTES,
    NO_OWNER,
    SEGMENT_HEADER_BYTES,
    Purpose,
    RecordKind,
    SegmentHead,
    pack_head,
    read_payload,
)
from lastgood_server.wal.segments import ScannedFrame, SegmentDirectory, SegmentScan, TornTail, wipe

# The layouts of the journal's payloads (see `RecordKind`).
INDEX_TERM: Final = Struct(">QQ")  # starts an ENTRY; also holds the two numbers of a COMPACT
INDEX: Final = Struct(">Q")  # TRUNCATE and MARK; also the term of a VOTE
COUNT: Final = Struct(">I")  # RESET
ENTRY_FRAME_BYTES: Final = HEAD_BYTES + INDEX_TERM.size  # the size of an entry's frame without its command
TERMS_KEPT: Final = 64  # terms remembered from compacted entries, to match the log of a follower that is far behind
READ_BYTES_MAX: Final = 1 << 20  # the limit for one read of entries from a segment


@dataclass(frozen=True)
class RecoveryReport:
    """Counts what was read when the journal was opened. `torn` is the incomplete write that was discarded, if any."""

    segments: int
    records: int
    nbytes: int
    torn: TornTail | None


class RaftJournal:
    """Stores a node's Raft log, from `first_index` to `last_index`. It is empty if `last_index` is the lower one."""

    def __init__(self, directory: SegmentDirectory, config: JournalConfig) -> None:
        """Makes an empty journal. Use `open` instead."""
        self.config = config
        self._kept_from: int | None = None
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0
        self.base = 0  # a durable checkpoint covers the entries below this index, so they may be dropped
        self.term = 0
        self.vote: str | None = None
        self.committed = 0  # the commit index
        self._committed_recorded = 0  # the commit index last appended as a record, which may not be durable yet
        self.lsn = 0
        self.durable_lsn = 0
        self.recovered = RecoveryReport(0, 0, 0, None)
        self.segments: list[Segment] = []
        self.terms = RunLengthMap(TERMS_KEPT)
        self.recent = RecentEntries(config.cache_bytes)
        self._directory = directory
        self._lsn_deltas = RunLengthMap()  # maps the index of each entry appended since opening to LSN minus index
        self.seq = 0
        self.durable_seq = 0
        self._pending_writes: list[SegmentWrite] = []
        self._pending_buffers: list[Buffer] = []  # an alias of `_pending_writes[-1].buffers`, for speed
        self._pending_bytes = 0
        self._dropped_segments: list[Segment] = []  # the next sync removes their files
        self._uncreated_segment_count = 0  # segments whose files a sync has yet to create
        self._last_mark_number = 0
        self._group_sync = GroupSync(directory)
        self._last_read_entry: Entry | None = None  # caches the last entry that `entry` read from disk

    @classmethod
    def open(cls, disk: Disk, directory: str, config: JournalConfig, owner: bytes = NO_OWNER) -> RaftJournal:
        """Opens or creates the journal, discards a torn tail, and makes all other records durable.

        `owner` is the incarnation of the data directory. Raises Corrupt if a segment belongs to another incarnation or
        a durable record is invalid.
        """
        segment_directory = SegmentDirectory(disk, directory, Purpose.JOURNAL, config.segment_size, owner)
        journal = recover_journal(lambda: cls(segment_directory, config), segment_directory)
        if not journal.segments:
            segment_directory.prepare_spare(config.segment_size)
            journal._create_first_segment()
        journal._start_write(journal.segments[-1], None)
        segment_directory.prepare_spare(config.segment_size)
        return journal

    # ------------------------------------------------------------------ reading

    @property
    def bytes_kept(self) -> int:
        """The number of bytes in use in the retained segments."""
        return sum(segment.end for segment in self.segments)

    @property
    def bytes_allocated(self) -> int:
        """The disk space allocated to the retained segments."""
        return sum(segment.capacity for segment in self.segments)

    @property
    def room_bytes(self) -> int:
        """The number of bytes that can be appended without allocating disk space, including the spare segment."""
        active = self.segments[-1]
        has_unclaimed_spare = self._directory.spare_ready and not self._uncreated_segment_count
        spare_bytes = self._directory.segment_bytes if has_unclaimed_spare else 0
        return active.capacity - active.end + max(0, spare_bytes - SEGMENT_HEADER_BYTES)

    def entry(self, index: int) -> Entry:
        """Returns (command, index, term). Raises IndexError outside the log, Corrupt if the disk has lost the entry."""
        entry = self.recent.entries.get(index)
        if entry is not None:
            return entry
        if self._last_read_entry is not None:
            _, last_read_index, _ = self._last_read_entry
            if last_read_index == index:
                return self._last_read_entry
        if not self.first_index <= index <= self.last_index:
            raise IndexError(f"index {index} is not in {self.first_index} … {self.last_index}")
        self._last_read_entry = self._read_entries(self._segment_of(index), index, index + 1)[0]
        return self._last_read_entry

    def entries(self, start: int, stop: int, bytes_max: int | None = None) -> list[Entry]:
        """Returns the retained entries in [start, stop), up to `bytes_max`. The first entry may exceed that limit."""
        if stop == start + 1 and start in self.recent.entries:
            return [self.recent.entries[start]]
        start = max(start, self.first_index)
        stop = min(stop, self.last_index + 1)
        entries: list[Entry] = []
        remaining_bytes = bytes_max if bytes_max is not None else 1 << 62
        index = start
        while index < stop:
            cached_entry = self.recent.entries.get(index)
            if cached_entry is not None:
                batch = [cached_entry]
            else:
                segment = self._segment_of(index)
                # Entries in memory may not be written yet.
                disk_stop = min(stop, segment.stop_index, self.recent.first if self.recent.entries else stop)
                batch = self._read_entries(segment, index, disk_stop, remaining_bytes)
            for entry in batch:
                command, _, _ = entry
                remaining_bytes -= len(command)
                if remaining_bytes < 0 and entries:
                    return entries
                entries.append(entry)
            index += len(batch)
        return entries

    @property
    def knows_last_dropped(self) -> bool:
        """Whether the term of the entry before `first_index` is known, so the log can continue a state ending there."""
        start_indexes = self.terms.start_indexes
        return bool(start_indexes) and start_indexes[0] < self.first_index

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry, or None outside the log. The last dropped entry is included if it is known."""
        terms = self.terms
        if self.first_index <= index <= self.last_index and terms.start_indexes[-1] <= index:
            return terms.values[-1]
        first_known_index = self.first_index - 1 if self.knows_last_dropped else self.first_index
        if not first_known_index <= index <= self.last_index:
            return None
        return terms.at(index)

    def lsn_of(self, index: int) -> int:
        """Returns the LSN of an entry, or 0 if the entry has not been appended since the journal was opened."""
        deltas = self._lsn_deltas
        if not deltas.start_indexes or index < deltas.start_indexes[0] or index > self.last_index:
            return 0
        return index + (deltas.values[-1] if deltas.start_indexes[-1] <= index else deltas.at(index))

    def _segment_of(self, index: int) -> Segment:
        for segment in reversed(self.segments):
            if segment.offsets and segment.first_index <= index < segment.stop_index:
                return segment
        raise IndexError(f"index {index} is not in {self.first_index} … {self.last_index}")

    def _read_entries(self, segment: Segment, start: int, stop: int, bytes_max: int = READ_BYTES_MAX) -> list[Entry]:
        """Reads at least one entry from a segment, with a single pread of at most about `bytes_max`."""
        invariant(segment.file is not None, "an entry that is not written is in memory", index=start)
        first_row = start - segment.first_index
        start_offset = end_offset = segment.offsets[first_row]
        stop_row = first_row
        offset_limit = start_offset + min(bytes_max, READ_BYTES_MAX)
        while stop_row < stop - segment.first_index and (
            stop_row == first_row or segment.offsets[stop_row] < offset_limit
        ):
            end_offset = segment.offsets[stop_row] + segment.sizes[stop_row]
            stop_row += 1
        file = segment.file
        raw = memoryview(file.pread(end_offset - start_offset, start_offset)) if file is not None else memoryview(b"")
        entries: list[Entry] = []
        for row in range(first_row, stop_row):
            offset = segment.offsets[row]
            _, payload = read_payload(raw, segment.path, offset, segment.salt, offset - start_offset)
            index, term = INDEX_TERM.unpack_from(payload)
            invariant(index == segment.first_index + row, "an entry lies where it was put", index=index)
            entries.append((bytes(payload[INDEX_TERM.size :]), index, term))
        return entries

    # ------------------------------------------------------------------ appending

    def append(self, command: bytes, index: int, term: int) -> None:
        """Adds an entry in memory. It is durable once `durable_lsn` reaches the `lsn` that this sets."""
        last_index = self.last_index
        if last_index < self.first_index:
            self.first_index = index
        elif index != last_index + 1 or term < self.last_term:
            details = {"index": index, "last": last_index, "term": term, "last_term": self.last_term}
            raise InvariantViolation("the log has no gap, and terms do not go back", **details)
        nbytes = ENTRY_FRAME_BYTES + len(command)
        active = self.segments[-1]
        if active.end + nbytes > active.capacity:
            active = self._rotate(nbytes)
        prefix = INDEX_TERM.pack(index, term)
        self.seq += 1
        crc = crc32(command, crc32(prefix))
        head = pack_head(RecordKind.ENTRY, nbytes - HEAD_BYTES, self.seq, self.durable_seq, crc, active.salt)
        buffers = self._pending_buffers
        buffers.append(head + prefix)
        buffers.append(command)
        active.add(index, active.end, nbytes)
        active.end += nbytes
        self._pending_bytes += nbytes
        self.lsn += 1
        deltas = self._lsn_deltas
        if not deltas.values or deltas.values[-1] != self.lsn - index:
            deltas.set_from(index, self.lsn - index)
        if not self.terms.values or self.terms.values[-1] != term:
            self.terms.set_from(index, term)
        self.last_index = index
        self.last_term = term
        self.recent.add((command, index, term))

    def set_term(self, term: int, vote: str | None) -> None:
        """Records the term and vote. Raises FailStop if the term would decrease or a vote would change within
        a term.
        """
        changes_vote = term == self.term and self.vote is not None and vote != self.vote
        if term < self.term or changes_vote:
            raise FailStop("term or vote would go back", term=term, vote=vote, had_term=self.term, had_vote=self.vote)
        self._append_record(RecordKind.VOTE, INDEX.pack(term) + (vote or "").encode())
        self.term = term
        self.vote = vote

    def set_committed(self, index: int) -> None:
        """Advances the commit index, which protects the entries up to `index` from truncation.

        The index survives a restart once its record is durable. `record_commit` appends that record, as does the next
        `flush` that has other records to write.
        """
        self.committed = max(self.committed, index)

    @property
    def has_unrecorded_commit(self) -> bool:
        """Whether the commit index has advanced since it was last recorded."""
        return self.committed > self._committed_recorded

    def record_commit(self) -> None:
        """Records the commit index, unless the segment is full. The record has no LSN, because nobody waits for it."""
        if self.segments[-1].end + HEAD_BYTES + INDEX.size <= self.segments[-1].capacity:
            self._append_frame(RecordKind.MARK, INDEX.pack(self.committed))
            self._committed_recorded = self.committed

    def truncate_from(self, index: int) -> None:
        """Deletes the entries from `index` on. Raises FailStop if any is committed or covered by a checkpoint."""
        if index > self.last_index:
            return
        if index <= max(self.committed, self.base):
            raise FailStop(
                "committed entries would be truncated", index=index, committed=self.committed, base=self.base
            )
        invariant(index >= self.first_index, "what is dropped is committed", index=index, first=self.first_index)
        self._append_record(RecordKind.TRUNCATE, INDEX.pack(index))
        self.forget_from(index)

    def forget_from(self, index: int) -> None:
        """Removes entries from `index` on from memory. Their truncation is recorded separately."""
        self.recent.truncate_from(index, self.last_index)
        for segment in self.segments:
            if segment.stop_index > index:
                segment.truncate_from(index)
        self.last_index = index - 1
        self._last_read_entry = None
        self._lsn_deltas.truncate_from(index)
        self.terms.truncate_from(index)
        self.last_term = self.terms.at(self.last_index) if self.last_index >= self.first_index else 0

    def compact_to(self, index: int) -> None:
        """Marks entries below `index` as covered by a durable checkpoint. They are still kept for followers, within
        `bytes_max`."""
        if index <= self.base:
            return
        invariant(index <= self.last_index, "the checkpoint lies in the log", index=index, last=self.last_index)
        self._ensure_capacity(HEAD_BYTES + INDEX_TERM.size)
        self.base = index
        self._record_compaction(self._droppable_segments(0))

    def keep_from(self, index: int | None) -> None:
        """Retains the entries from `index` on, even beyond `bytes_max`, until the next call. None cancels this."""
        previous_index = self._kept_from
        self._kept_from = index
        if previous_index not in (None, index) and self._droppable_segments(0):
            self._ensure_capacity(HEAD_BYTES + INDEX_TERM.size)
            self._record_compaction(self._droppable_segments(0))

    def _record_compaction(self, dropped_segments: list[Segment]) -> None:
        self._append_record(
            RecordKind.COMPACT, INDEX_TERM.pack(self.base, self.segments[len(dropped_segments)].segment_id)
        )
        self._forget_segments(dropped_segments)

    def drop_through(self, segment_id: int) -> bool:
        """Drops a corrupt segment and all earlier ones. Returns whether the segment is no longer in the log.

        It cannot be dropped while it is the last segment or has entries that no durable checkpoint covers.
        """
        if all(segment.segment_id != segment_id for segment in self.segments):
            return True
        self._ensure_capacity(HEAD_BYTES + INDEX_TERM.size)
        candidates = [segment for segment in self.segments[:-1] if segment.segment_id <= segment_id]
        all_checkpointed = all(not segment.offsets or segment.stop_index <= self.base for segment in candidates)
        if not candidates or candidates[-1].segment_id < segment_id or not all_checkpointed:
            return False
        self._record_compaction(candidates)
        return True

    def reset(self, entries: list[Entry]) -> None:
        """Atomically replaces the log with `entries`, which the checkpoint from a snapshot transfer covers.

        Raises FailStop if the new log would end before the last committed entry.
        """
        indexes = [index for _, index, _ in entries]
        last_index = indexes[-1] if entries else 0
        if last_index < self.committed:
            raise FailStop("a reset would lose committed entries", last=last_index, committed=self.committed)
        nbytes = HEAD_BYTES + COUNT.size + sum(ENTRY_FRAME_BYTES + len(command) for command, _, _ in entries)
        self._ensure_capacity(nbytes)  # a reset must fit in one segment, so that recovery can discard a partial one
        self._append_record(RecordKind.RESET, COUNT.pack(len(entries)))
        self.clear_entries()
        self.base = self.committed = self._committed_recorded = indexes[0] if entries else 0
        for command, index, term in entries:
            self.append(command, index, term)

    def clear_entries(self) -> None:
        """Removes all entries and terms from memory. The reset is recorded separately."""
        for segment in self.segments:
            segment.truncate_from(0)
        self.recent.clear()
        self._last_read_entry = None
        self._lsn_deltas = RunLengthMap()
        self.terms = RunLengthMap(TERMS_KEPT)
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0

    def _append_record(self, kind: RecordKind, payload: bytes) -> None:
        self._ensure_capacity(HEAD_BYTES + len(payload))
        self._append_frame(kind, payload)
        self.lsn += 1

    def _append_frame(self, kind: RecordKind, payload: bytes) -> None:
        active = self.segments[-1]
        self.seq += 1
        self._pending_buffers.append(
            pack_head(kind, len(payload), self.seq, self.durable_seq, crc32(payload), active.salt)
        )
        self._pending_buffers.append(payload)
        active.end += HEAD_BYTES + len(payload)
        self._pending_bytes += HEAD_BYTES + len(payload)

    # ------------------------------------------------------------------ segments

    def _build_segment_head(self, segment_id: int, oldest_segment_id: int) -> SegmentHead:
        salt = int.from_bytes(self._directory.disk.entropy(4), "big")
        return SegmentHead(
            purpose=Purpose.JOURNAL,
            flags=0,
            segment_id=segment_id,
            salt=salt,
            first_seq=self.seq + 1,
            oldest_segment=oldest_segment_id,
            term=self.term,
            base=self.base,
            last_index=self.last_index,
            last_term=self.last_term,
            vote=self.vote,
            terms=self.terms.newest(TERMS_KEPT),
        )

    def _create_first_segment(self) -> None:
        head = self._build_segment_head(1, 1)
        file = self._directory.create(head, self._directory.segment_bytes)
        segment = Segment(1, head.salt, file.path, file.size(), SEGMENT_HEADER_BYTES)
        segment.file = file
        self.segments.append(segment)

    def _ensure_capacity(self, nbytes: int) -> Segment:
        active = self.segments[-1]
        return active if active.end + nbytes <= active.capacity else self._rotate(nbytes)

    def _rotate(self, frame_bytes: int) -> Segment:
        """Starts a new active segment that can hold a frame of `frame_bytes`. The next sync creates its file."""
        capacity = max(self._directory.segment_bytes, SEGMENT_HEADER_BYTES + frame_bytes)
        dropped_segments = self._droppable_segments(capacity)
        segment_id = self.segments[-1].segment_id + 1
        retained_segments = self.segments[len(dropped_segments) :]
        head = self._build_segment_head(
            segment_id, retained_segments[0].segment_id if retained_segments else segment_id
        )
        segment = Segment(segment_id, head.salt, self._directory.path(segment_id), capacity, SEGMENT_HEADER_BYTES)
        self._forget_segments(dropped_segments)
        self.segments.append(segment)
        self._uncreated_segment_count += 1
        self._start_write(segment, head)
        return segment

    def _droppable_segments(self, new_bytes: int) -> list[Segment]:
        """Returns the oldest segments that can be dropped if the log grows by `new_bytes`.

        A segment qualifies if it has no entries, or if its entries are no longer needed and the log exceeds
        `bytes_max`.
        """
        allocated_bytes = self.bytes_allocated + new_bytes
        segments: list[Segment] = []
        first_needed_index = self.base if self._kept_from is None else min(self.base, self._kept_from)
        for segment in self.segments[:-1]:
            is_expendable = segment.stop_index <= first_needed_index and allocated_bytes > self.config.bytes_max
            if segment.offsets and not is_expendable:
                break
            segments.append(segment)
            allocated_bytes -= segment.capacity
        return segments

    def _forget_segments(self, dropped_segments: list[Segment]) -> None:
        if not dropped_segments:
            return
        del self.segments[: len(dropped_segments)]
        self._dropped_segments += dropped_segments
        first_nonempty = next((segment for segment in self.segments if segment.offsets), None)
        if first_nonempty is not None:
            self.first_index = first_nonempty.first_index
            self.recent.forget_below(self.first_index)
            self.terms.forget_below(self.first_index - 1)
            self._lsn_deltas.forget_below(self.first_index)
            self._last_read_entry = None

    # ------------------------------------------------------------------ making durable

    def _start_write(self, segment: Segment, new_segment_head: SegmentHead | None) -> None:
        self._pending_buffers = []
        self._pending_writes.append(SegmentWrite(segment, segment.end, self._pending_buffers, new_segment_head))

    def flush(self) -> SyncMark | None:
        """Hands over the pending records for `sync`, without copying them. Returns None if there are none."""
        if not self._pending_bytes:
            return None
        if self.committed > self._committed_recorded:
            self.record_commit()
        self._last_mark_number += 1
        mark = SyncMark(
            self._last_mark_number,
            self.lsn,
            self.seq,
            self._pending_bytes,
            self._pending_writes,
            self._dropped_segments,
        )
        self._pending_bytes = 0
        self._dropped_segments = []
        self._pending_writes = []
        self._start_write(self.segments[-1], None)
        return mark

    def on_disk_full(self, free_disk: Callable[[int], bool]) -> None:
        """Sets the callback that frees space for a segment when the disk is full. It runs on the sync thread."""
        self._directory.free_disk = free_disk

    def sync(self, mark: SyncMark) -> None:
        """Writes and syncs `mark` on a worker thread, one mark at a time. Raises FailStop if the disk fails."""
        self._group_sync.sync(mark)

    def write(self, mark: SyncMark) -> File | None:
        """Tries to write `mark` on the event loop, and returns the file that the caller must then fdatasync.

        Returns None, without writing, if the mark requires `sync` instead. Raises FailStop if the disk fails.
        """
        return self._group_sync.write(mark)

    def written(self, mark: SyncMark, fdatasync: Callable[[], None]) -> None:
        """Completes a `write`. `fdatasync` must report the outcome of the sync. Raises FailStop if it failed."""
        self._group_sync.written(mark, fdatasync)

    def synced(self, mark: SyncMark) -> None:
        """Marks the records up to `mark` as durable. Call this on the event loop after `sync` or `written`."""
        if mark.number > self._group_sync.marks_synced:
            raise InvariantViolation("only what was synced is durable", number=mark.number)
        self.durable_lsn = mark.lsn
        self.durable_seq = mark.seq
        self._uncreated_segment_count -= len(mark.writes) - 1  # every write but the first has created a segment
        recent = self.recent
        if recent.nbytes > recent.bytes_max:
            first_unsynced_index = self.last_index + 1
            while first_unsynced_index > recent.first and self.lsn_of(first_unsynced_index - 1) > self.durable_lsn:
                first_unsynced_index -= 1
            recent.evict(first_unsynced_index)

    def sync_now(self) -> None:
        """Calls `flush`, `sync` and `synced`, for callers that may block."""
        mark = self.flush()
        if mark is not None:
            self.sync(mark)
            self.synced(mark)

    def close(self) -> None:
        """Syncs all records and closes the files.

        A final record proves that the earlier ones are durable, so that later corruption of them is not mistaken for a
        torn tail. If the disk fails, this still closes the files, and raises FailStop.
        """
        try:
            if self._group_sync.failure is None:
                self.sync_now()
                if self.lsn:
                    self._append_record(RecordKind.MARK, INDEX.pack(self.committed))
                    self.sync_now()
        finally:
            for segment in self.segments:
                if segment.file is not None:
                    segment.file.close()
            self._directory.close()


SEGMENT_BYTES_DEFAULT: Final = 64 << 20
SEGMENT_BYTES_MIN: Final = 2 * SEGMENT_HEADER_BYTES


@dataclass(frozen=True)
class JournalConfig:
    """The size limits of the journal. `segment_bytes` defaults to 64 MiB, but at most a quarter of `bytes_max`.

    Up to `bytes_max` of segments are retained for followers. Entries that no checkpoint covers are always retained.
    """

    bytes_max: int = 64 << 20
    segment_bytes: int | None = None
    cache_bytes: int = 8 << 20

    def __post_init__(self) -> None:
        if self.bytes_max < 4 * SEGMENT_BYTES_MIN:
            raise ValueError(f"bytes_max is {self.bytes_max}, but must be at least {4 * SEGMENT_BYTES_MIN}")
        if self.segment_bytes is not None and not SEGMENT_BYTES_MIN <= self.segment_bytes <= self.bytes_max // 2:
            raise ValueError(
                f"segment_bytes is {self.segment_bytes}, but must be from {SEGMENT_BYTES_MIN} to half of bytes_max"
            )

    @property
    def segment_size(self) -> int:
        if self.segment_bytes is not None:
            return self.segment_bytes
        return min(SEGMENT_BYTES_DEFAULT, max(SEGMENT_BYTES_MIN, self.bytes_max // 4))


class SegmentWrite(msgspec.Struct):
    """Buffers to be written to one segment at `offset`."""

    segment: Segment
    offset: int
    buffers: list[Buffer]
    new_segment_head: SegmentHead | None = None  # set if the segment's file must be created first


class SyncMark(msgspec.Struct):
    """The work for one sync: make all records up to `lsn` durable, and then remove the `dropped` segments."""

    number: int
    lsn: int
    seq: int
    nbytes: int
    writes: list[SegmentWrite]
    dropped: list[Segment]


INLINE_WRITE_BYTES_MAX: Final = 256 * 1024
"""The event loop writes up to this size itself, because copying to the page cache is faster than waking a thread."""


class GroupSync:
    """Makes batches of records durable, in order. Only one thread may use it at a time."""

    def __init__(self, directory: SegmentDirectory) -> None:
        self.directory = directory
        self.marks_synced = 0
        self.failure: str | None = None

    def sync(self, mark: SyncMark) -> None:
        """Writes and syncs `mark`, and then removes its dropped segments. Raises FailStop if the disk fails."""
        self._require_next_mark(mark)
        try:
            self._write_and_sync(mark.writes)
            for segment in mark.dropped:
                self.directory.drop(segment.segment_id)
            self.directory.prepare_spare()
        except OSError as error:
            raise self._record_failure(mark, error) from error
        self.marks_synced = mark.number

    def write(self, mark: SyncMark) -> File | None:
        """Writes a small mark that needs just one fdatasync, and returns the file to sync before calling `written`.

        Returns None if `sync` must do the work, which is always so for simulated files. Raises FailStop if the disk
        fails.
        """
        write = mark.writes[0]
        file = write.segment.file
        is_small_append = len(mark.writes) == 1 and not mark.dropped and mark.nbytes <= INLINE_WRITE_BYTES_MAX
        if not is_small_append or file is None or file.fileno() < 0 or not self.directory.is_spare_prepared:
            return None
        self._require_next_mark(mark)
        try:
            file.pwrite(b"".join(write.buffers), write.offset)
        except OSError as error:
            raise self._record_failure(mark, error) from error
        return file

    def written(self, mark: SyncMark, fdatasync: Callable[[], None]) -> None:
        """Completes a `write`. `fdatasync` must report the outcome of the sync. Raises FailStop if it failed."""
        try:
            fdatasync()
        except OSError as error:
            raise self._record_failure(mark, error) from error
        self.marks_synced = mark.number

    def _require_next_mark(self, mark: SyncMark) -> None:
        if self.failure is not None:
            raise FailStop("the journal has failed before", first=self.failure)
        if mark.number != self.marks_synced + 1:
            raise InvariantViolation("marks are synced in order", number=mark.number)

    def _record_failure(self, mark: SyncMark, error: OSError) -> FailStop:
        self.failure = str(error)
        return FailStop("the journal cannot be made durable", error=str(error), lsn=mark.lsn)

    def _write_and_sync(self, writes: list[SegmentWrite]) -> None:
        dirty_file: File | None = None
        for write in writes:
            segment = write.segment
            if write.new_segment_head is not None:
                if dirty_file is not None:
                    dirty_file.fdatasync()  # a segment must be durable before the next one exists
                segment.file = self.directory.create(write.new_segment_head, segment.capacity)
            if write.buffers and segment.file is not None:
                dirty_file = segment.file
                dirty_file.pwritev(write.buffers, write.offset)
        if dirty_file is not None:
            dirty_file.fdatasync()


class _RecordReplayer:
    """Applies records to the journal's memory. Applies a reset only once all its entries have been read."""

    def __init__(self, journal: RaftJournal) -> None:
        self.journal = journal
        self.oldest_segment = 0
        self.records = 0
        self.nbytes = 0
        self._reset_frame: ScannedFrame | None = None
        self._reset_entries: list[ScannedFrame] = []
        self._reset_entries_missing = 0

    @property
    def unfinished_reset(self) -> ScannedFrame | None:
        return self._reset_frame

    def start_segment(self, path: str, head: SegmentHead, *, is_first: bool) -> None:
        """Initializes the journal from the first segment's header, or checks a later header against the replayed state.

        Raises Corrupt on a mismatch, which means that the segment is an older copy or belongs to another node.
        """
        journal = self.journal
        self.oldest_segment = max(self.oldest_segment, head.oldest_segment)
        if is_first:
            self._restore_from_head(head)
            return
        replayed_state = (journal.term, journal.vote, journal.base, journal.last_index)
        header_state = (head.term, head.vote, head.base, head.last_index)
        if replayed_state != header_state:
            expected = "a header of term {}, vote {}, base {}, last index {}".format(*replayed_state)
            raise Corrupt(path, 0, expected, "term {}, vote {}, base {}, last index {}".format(*header_state))

    def _restore_from_head(self, head: SegmentHead) -> None:
        journal = self.journal
        journal.term = head.term
        journal.vote = head.vote
        journal.base = head.base
        journal.last_index = head.last_index
        journal.last_term = head.last_term
        journal.first_index = head.last_index + 1
        if head.terms:
            for index, term in head.terms:
                journal.terms.set_from(index, term)
        elif head.last_index:  # releases before 0.4 stored only the last term
            journal.terms.set_from(head.last_index, head.last_term)
        journal.seq = head.first_seq - 1

    def apply(self, segment: Segment, frame: ScannedFrame) -> None:
        self.records += 1
        self.nbytes += HEAD_BYTES + frame.head.payload_bytes
        try:
            self._apply(segment, frame)
        except (struct.error, ValueError) as error:
            expected = f"a record of kind {frame.head.kind}"
            raise Corrupt(segment.path, frame.offset, expected, f"{frame.head.payload_bytes} bytes: {error}") from error

    def _apply(self, segment: Segment, frame: ScannedFrame) -> None:
        if self._reset_frame is not None:
            self._collect_reset_entry(segment, frame)
        elif frame.head.kind == RecordKind.RESET:
            (self._reset_entries_missing,) = COUNT.unpack(frame.payload)
            self._reset_frame = frame
            self._reset_entries = []
            self._apply_reset_if_complete(segment)
        else:
            self._apply_record(segment, frame)

    def _collect_reset_entry(self, segment: Segment, frame: ScannedFrame) -> None:
        if frame.head.kind != RecordKind.ENTRY:
            raise Corrupt(segment.path, frame.offset, "an entry of a reset", f"kind {frame.head.kind}")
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
        match frame.head.kind:
            case RecordKind.ENTRY:
                self._apply_entry(segment, frame)
            case RecordKind.VOTE:
                (journal.term,) = INDEX.unpack_from(payload)
                journal.vote = bytes(payload[INDEX.size :]).decode() or None
            case RecordKind.TRUNCATE:
                (index,) = INDEX.unpack(payload)
                if not 0 < index <= journal.last_index + 1:
                    raise Corrupt(segment.path, frame.offset, f"up to {journal.last_index}", f"a cut at {index}")
                journal.forget_from(index)
                # Releases before 0.4 may have truncated entries that were recorded as committed.
                journal.committed = min(journal.committed, index - 1)
            case RecordKind.COMPACT:
                journal.base, oldest_segment_id = INDEX_TERM.unpack(payload)
                self.oldest_segment = max(self.oldest_segment, oldest_segment_id)
            case RecordKind.MARK if payload:
                (journal.committed,) = INDEX.unpack(payload)
                if journal.committed > journal.last_index:
                    expected = f"up to {journal.last_index}"
                    raise Corrupt(segment.path, frame.offset, expected, f"entry {journal.committed} as committed")
            case RecordKind.MARK:  # releases before 0.4 wrote no commit index
                pass
            case unknown_kind:
                raise Corrupt(segment.path, frame.offset, "a record of the journal", f"kind {unknown_kind}")

    def _apply_entry(self, segment: Segment, frame: ScannedFrame) -> None:
        journal = self.journal
        index, term = INDEX_TERM.unpack_from(frame.payload)
        if journal.last_index >= journal.first_index:
            if index != journal.last_index + 1 or term < journal.last_term:
                expected = f"entry {journal.last_index + 1} of term {journal.last_term} or later"
                raise Corrupt(segment.path, frame.offset, expected, f"entry {index} of term {term}")
        else:
            journal.first_index = index
        segment.add(index, frame.offset, HEAD_BYTES + frame.head.payload_bytes)
        if not journal.terms.values or journal.terms.values[-1] != term:
            journal.terms.set_from(index, term)
        journal.last_index = index
        journal.last_term = term
        journal.recent.add((bytes(frame.payload[INDEX_TERM.size :]), index, term))
        journal.recent.evict(index)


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
    _, newest_head = open_segments[-1]
    obsolete_ids = [segment_id for segment_id in segment_ids if segment_id < newest_head.oldest_segment]
    retained_segments = open_segments[len(obsolete_ids) :]
    _require_consecutive(directory, segment_ids[len(obsolete_ids) :])
    for file, _ in open_segments[: len(obsolete_ids)]:
        file.close()

    torn_tail = None
    heads = [head for _, head in retained_segments]
    for position, (file, head) in enumerate(retained_segments):
        replayer.start_segment(file.path, head, is_first=position == 0)
        next_head = heads[position + 1] if position + 1 < len(heads) else None
        torn_tail = _replay_segment(replayer, file, head, next_head)
    if replayer.oldest_segment < heads[0].segment_id:
        raise Corrupt(directory.path(replayer.oldest_segment), 0, "a segment", "no file")

    obsolete_ids += _drop_below(journal, replayer.oldest_segment)
    obsolete_ids += all_ids[: len(all_ids) - len(segment_ids)]
    # The process that created the newest segment may have stopped before it synced the rename.
    directory.sync_directory()
    for segment_id in obsolete_ids:
        directory.drop(segment_id)
    journal.durable_seq = journal.seq
    journal._committed_recorded = journal.committed
    journal.recovered = RecoveryReport(len(journal.segments), replayer.records, replayer.nbytes, torn_tail)


def _oldest_needed_segment_id(directory: SegmentDirectory) -> int:
    """Returns the id of the oldest segment that is still needed, according to the last segment.

    Older files can exist and be corrupt, if the power failed after `RaftJournal.drop_through` but before their removal.
    """
    file, head = directory.open(directory.ids()[-1])
    compactions = [frame.payload for frame in SegmentScan(file, head) if frame.head.kind == RecordKind.COMPACT]
    file.close()
    oldest_id = head.oldest_segment
    for payload in compactions:
        if len(payload) == INDEX_TERM.size:  # replay reports any other size as corruption
            _, segment_id = INDEX_TERM.unpack(payload)
            oldest_id = max(oldest_id, segment_id)
    return oldest_id


def _require_consecutive(directory: SegmentDirectory, ids: list[int]) -> None:
    for previous_id, segment_id in pairwise(ids):
        if segment_id != previous_id + 1:
            raise Corrupt(directory.path(previous_id + 1), 0, "a segment", "no file")


def _replay_segment(
    replayer: _RecordReplayer, file: File, head: SegmentHead, next_head: SegmentHead | None
) -> TornTail | None:
    """Replays one segment. For the last one, which has no `next_head`, also syncs it and erases any torn tail."""
    journal = replayer.journal
    scan = SegmentScan(file, head)
    segment = Segment(head.segment_id, head.salt, file.path, file.size(), scan.end)
    segment.file = file
    journal.segments.append(segment)
    offsets: list[int] = []
    durable_seq = 0
    for frame in scan:
        replayer.apply(segment, frame)
        offsets.append(frame.offset)
        durable_seq = frame.head.synced
    journal.seq = scan.next_seq - 1
    segment.end = scan.end
    unfinished_reset = replayer.unfinished_reset
    if next_head is not None:
        if scan.next_seq != next_head.first_seq or unfinished_reset is not None:
            expected = f"frame {scan.next_seq} (durable, the next segment begins with {next_head.first_seq})"
            raise Corrupt(file.path, scan.end, expected, "none")
        return None
    if unfinished_reset is None:
        torn_tail = scan.check_end()
    else:
        torn_tail = scan.check_end(unfinished_reset.offset, unfinished_reset.head.seq)
        journal.seq = unfinished_reset.head.seq - 1
        segment.end = unfinished_reset.offset
    durable_frame_count = max(0, durable_seq + 1 - head.first_seq)
    try:
        # The remaining frames may exist only in the page cache, which marks them as clean after a failed fdatasync.
        # Syncing is therefore not enough: they must be written again.
        if durable_frame_count < len(offsets) and offsets[durable_frame_count] < segment.end:
            rewrite_start = offsets[durable_frame_count]
            file.pwrite(scan.bytes[rewrite_start : segment.end], rewrite_start)
        if torn_tail is not None:
            wipe(file, torn_tail.offset)
        else:
            file.fdatasync()
    except OSError as error:
        raise FailStop("the journal cannot be made durable", path=file.path, error=str(error)) from error
    return torn_tail


def _drop_below(journal: RaftJournal, oldest_id: int) -> list[int]:
    """Forgets the segments before `oldest_id`, whose removal a crash has interrupted, and returns their ids."""
    dropped_segments = [segment for segment in journal.segments if segment.segment_id < oldest_id]
    for segment in dropped_segments:
        invariant(segment.stop_index <= journal.base or not segment.offsets, "only covered entries are dropped")
        if segment.file is not None:
            segment.file.close()
    del journal.segments[: len(dropped_segments)]
    first_nonempty = next((segment for segment in journal.segments if segment.offsets), None)
    if dropped_segments and first_nonempty is not None:
        journal.first_index = first_nonempty.first_index
        journal.recent.forget_below(journal.first_index)
        journal.terms.forget_below(journal.first_index - 1)
    return [segment.segment_id for segment in dropped_segments]


Entry: TypeAlias = tuple[bytes, int, int]  # command, index, term: the shape that PySyncObj uses

ENTRY_OVERHEAD_BYTES: Final = 128  # the memory that a cached entry needs in addition to its command


class Segment:
    """Locates the entries [first_index, stop_index) within one segment file."""

    __slots__ = ("capacity", "end", "file", "first_index", "offsets", "path", "salt", "segment_id", "sizes")

    def __init__(self, segment_id: int, salt: int, path: str, capacity: int, end: int) -> None:
        self.segment_id = segment_id
        self.salt = salt
        self.path = path
        self.capacity = capacity
        self.end = end  # the offset after the last frame, including frames that are not yet written
        self.file: File | None = None  # None until the sync thread has created it
        self.first_index = 0
        self.offsets = array("I")  # the file offset of each entry's frame
        self.sizes = array("I")  # the size of each entry's frame, including its header

    @property
    def stop_index(self) -> int:
        return self.first_index + len(self.offsets)

    def add(self, index: int, offset: int, nbytes: int) -> None:
        if not self.offsets:
            self.first_index = index
        self.offsets.append(offset)
        self.sizes.append(nbytes)

    def truncate_from(self, index: int) -> None:
        """Removes entries from `index` on."""
        retained_count = max(0, index - self.first_index)
        del self.offsets[retained_count:]
        del self.sizes[retained_count:]


class RunLengthMap:
    """Maps log indexes to values that rarely change, such as terms, by storing only the start of each run."""

    __slots__ = ("extra_runs", "start_indexes", "values")

    def __init__(self, extra_runs: int = 0) -> None:
        self.extra_runs = extra_runs  # the number of older runs that `forget_below` retains
        self.start_indexes: list[int] = []
        self.values: list[int] = []

    def set_from(self, index: int, value: int) -> None:
        """Starts a new run at `index`, which must be after the start of the last run."""
        invariant(not self.start_indexes or index > self.start_indexes[-1], "runs ascend", index=index)
        self.start_indexes.append(index)
        self.values.append(value)

    def at(self, index: int) -> int:
        """Returns the value at `index`, which must not precede the first run."""
        return self.values[bisect_right(self.start_indexes, index) - 1]

    def truncate_from(self, index: int) -> None:
        while self.start_indexes and self.start_indexes[-1] >= index:
            self.start_indexes.pop()
            self.values.pop()

    def forget_below(self, index: int) -> None:
        """Drops the runs that end before `index`, except for the newest `extra_runs` of them."""
        drop_count = bisect_right(self.start_indexes, index) - 1 - self.extra_runs
        if drop_count > 0:
            del self.start_indexes[:drop_count]
            del self.values[:drop_count]

    def newest(self, count: int) -> tuple[tuple[int, int], ...]:
        """Returns the last `count` runs as (start index, value)."""
        return tuple(zip(self.start_indexes[-count:], self.values[-count:], strict=True))


class RecentEntries:
    """Caches a contiguous range of entries at the end of the log. The oldest entries are evicted first."""

    __slots__ = ("bytes_max", "entries", "first", "nbytes")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.entries: dict[int, Entry] = {}
        self.first = 0  # the lowest cached index; meaningless while the cache is empty
        self.nbytes = 0

    def add(self, entry: Entry) -> None:
        command, index, _ = entry
        if not self.entries:
            self.first = index
        self.entries[index] = entry
        self.nbytes += len(command) + ENTRY_OVERHEAD_BYTES

    def truncate_from(self, index: int, last_index: int) -> None:
        for truncated_index in range(max(index, self.first), last_index + 1):
            self._remove(truncated_index)

    def evict(self, stop: int) -> None:
        """Evicts entries below the index `stop` until the cache fits in `bytes_max`. The last entry always stays."""
        while self.nbytes > self.bytes_max and self.first < stop and len(self.entries) > 1:
            self._remove(self.first)
            self.first += 1

    def forget_below(self, index: int) -> None:
        while self.entries and self.first < index:
            self._remove(self.first)
            self.first += 1

    def clear(self) -> None:
        self.entries.clear()
        self.nbytes = 0

    def _remove(self, index: int) -> None:
        entry = self.entries.pop(index, None)
        if entry is not None:
            command, _, _ = entry
            self.nbytes -= len(command) + ENTRY_OVERHEAD_BYTES
