"""The Raft log on disk: entries, term and vote as one sequence of CRC-framed records in preallocated segments.

The event loop owns all state in memory. A record passes through three states:

1. Pending: `append` or another method has added it to a buffer.
2. Flushed: `flush` has moved the buffer into a batch (`SyncBatch`) for a worker thread's `sync`. Nothing is written
   yet.
3. Durable: the sync has completed, and the event loop has called `mark_durable`.

Batches are synced in the order of their creation. A failed sync stops the process, because a second fdatasync would
report success for bytes that the kernel has discarded. Truncations, compactions and resets are records too, so the log
can be recovered after a crash at any point.

Three counters are involved. The *index* is the Raft index of an entry. The *LSN* counts records since the journal was
opened, and lets callers wait for durability. The sequence number *seq* is stored in each frame and survives restarts.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from isal.isal_zlib import crc32

from lastgood_server.wal.checks import FailStop, InvariantViolation, invariant
from lastgood_server.wal.disk import Buffer, Disk, File
from lastgood_server.wal.entry_index import Entry, RecentEntries, RunLengthMap, Segment
from lastgood_server.wal.frame import (
    FRAME_HEADER_BYTES,
    NO_INCARNATION,
    SEGMENT_HEADER_BYTES,
    U32,
    U64,
    U64_PAIR,
    LogKind,
    RecordKind,
    SegmentHeader,
    pack_frame_header,
    read_payload,
)
from lastgood_server.wal.group_sync import GroupSync, SegmentWrite, SyncBatch
from lastgood_server.wal.journal_recovery import recover_journal
from lastgood_server.wal.segments import SegmentDirectory, TornTail

ENTRY_FRAME_BYTES: Final = FRAME_HEADER_BYTES + U64_PAIR.size  # the size of an entry's frame without its command
TERMS_KEPT: Final = 64  # terms remembered from compacted entries, to match the log of a follower that is far behind
READ_BYTES_MAX: Final = 1 << 20  # the limit for one read of entries from a segment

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
    def effective_segment_bytes(self) -> int:
        """The effective size of a segment in bytes: `segment_bytes`, or its default."""
        if self.segment_bytes is not None:
            return self.segment_bytes
        return min(SEGMENT_BYTES_DEFAULT, max(SEGMENT_BYTES_MIN, self.bytes_max // 4))


class RaftJournal:
    """Stores a node's Raft log, from `first_index` to `last_index`. It is empty if `last_index < first_index`."""

    def __init__(self, directory: SegmentDirectory, config: JournalConfig) -> None:
        """Creates an empty journal. Use `open` instead."""
        self.config = config
        self._retained_from_index: int | None = None  # set by `keep_from`
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0
        # The log index of an entry that a durable checkpoint covers. That entry must not be truncated, whereas
        # earlier ones may be dropped.
        self.base = 0
        self.term = 0
        self.vote: str | None = None
        self.committed = 0  # the commit index
        self._recorded_commit_index = 0  # its record may not be durable yet
        self.lsn = 0  # the log sequence number of the newest record
        self.durable_lsn = 0
        self.torn_tail: TornTail | None = None  # what was discarded when the journal was opened
        self.segments: list[Segment] = []
        self.terms = RunLengthMap(TERMS_KEPT)
        self.entry_cache = RecentEntries(config.cache_bytes)
        self._directory = directory
        self._lsn_deltas = RunLengthMap()  # maps the index of each entry appended since opening to LSN minus index
        self.seq = 0
        self.durable_seq = 0
        self._pending_writes: list[SegmentWrite] = []
        self._pending_buffers: list[Buffer] = []  # an alias of `_pending_writes[-1].buffers`, for speed
        self._pending_bytes = 0
        self._dropped_segments: list[Segment] = []  # the next sync removes their files
        self._uncreated_segment_count = 0  # segments whose files a sync has yet to create
        self._last_batch_number = 0
        self._group_sync = GroupSync(directory)
        self._last_read_entry: Entry | None = None  # caches the last entry that `entry` read from disk

    @classmethod
    def open(
        cls, disk: Disk, directory: str, config: JournalConfig, incarnation: bytes = NO_INCARNATION
    ) -> RaftJournal:
        """Opens or creates the journal, discards a torn tail, and makes all other records durable.

        `incarnation` is the data directory's random ID. Raises Corrupt if a segment belongs to another directory or
        a durable record is invalid.
        """
        segment_directory = SegmentDirectory(
            disk, directory, LogKind.JOURNAL, config.effective_segment_bytes, incarnation
        )
        journal = recover_journal(lambda: cls(segment_directory, config), segment_directory)
        if not journal.segments:
            segment_directory.prepare_spare(config.effective_segment_bytes)
            journal._create_first_segment()
        journal._add_pending_write(journal.segments[-1], None)
        segment_directory.prepare_spare(config.effective_segment_bytes)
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
    def appendable_bytes(self) -> int:
        """The number of bytes that can be appended without allocating disk space, including the spare segment."""
        active = self.segments[-1]
        has_unclaimed_spare = self._directory.is_spare_allocated and not self._uncreated_segment_count
        spare_bytes = self._directory.segment_bytes if has_unclaimed_spare else 0
        return active.capacity - active.end + max(0, spare_bytes - SEGMENT_HEADER_BYTES)

    def entry(self, index: int) -> Entry:
        """Returns (command, index, term). Raises IndexError outside the log, Corrupt if the disk has lost the entry."""
        entry = self.entry_cache.entries.get(index)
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
        if stop == start + 1 and start in self.entry_cache.entries:
            return [self.entry_cache.entries[start]]
        start = max(start, self.first_index)
        stop = min(stop, self.last_index + 1)
        entries: list[Entry] = []
        remaining_bytes = bytes_max if bytes_max is not None else 1 << 62
        index = start
        while index < stop:
            cached_entry = self.entry_cache.entries.get(index)
            if cached_entry is not None:
                batch = [cached_entry]
            else:
                segment = self._segment_of(index)
                # Entries in memory may not be written yet.
                disk_stop = min(
                    stop, segment.stop_index, self.entry_cache.first_index if self.entry_cache.entries else stop
                )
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
    def knows_last_dropped_term(self) -> bool:
        """Whether the term of the entry before `first_index` is known. Replication from `first_index` requires it."""
        start_indexes = self.terms.start_indexes
        return bool(start_indexes) and start_indexes[0] < self.first_index

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry, or None outside the log. The last dropped entry is included if it is known."""
        terms = self.terms
        if self.first_index <= index <= self.last_index and terms.start_indexes[-1] <= index:
            return terms.values[-1]
        first_known_index = self.first_index - 1 if self.knows_last_dropped_term else self.first_index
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
        invariant(segment.file is not None, "an unwritten entry must stay in the cache", index=start)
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
            index, term = U64_PAIR.unpack_from(payload)
            invariant(index == segment.first_index + row, "an entry must be at its recorded offset", index=index)
            entries.append((bytes(payload[U64_PAIR.size :]), index, term))
        return entries

    # ------------------------------------------------------------------ appending

    def append(self, command: bytes, index: int, term: int) -> None:
        """Adds an entry in memory. It is durable once `durable_lsn` reaches the `lsn` that this sets."""
        last_index = self.last_index
        if last_index < self.first_index:
            self.first_index = index
        elif index != last_index + 1 or term < self.last_term:
            details = {"index": index, "last": last_index, "term": term, "last_term": self.last_term}
            raise InvariantViolation("indexes must be consecutive, and terms must not decrease", **details)
        nbytes = ENTRY_FRAME_BYTES + len(command)
        active = self.segments[-1]
        if active.end + nbytes > active.capacity:
            active = self._rotate(nbytes)
        prefix = U64_PAIR.pack(index, term)
        self.seq += 1
        crc = crc32(command, crc32(prefix))
        header = pack_frame_header(
            RecordKind.ENTRY, nbytes - FRAME_HEADER_BYTES, self.seq, self.durable_seq, crc, active.salt
        )
        buffers = self._pending_buffers
        buffers.append(header + prefix)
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
        self.entry_cache.add((command, index, term))

    def set_term(self, term: int, vote: str | None) -> None:
        """Records the term and vote. Raises FailStop if the term would decrease or its vote would change."""
        changes_vote = term == self.term and self.vote is not None and vote != self.vote
        if term < self.term or changes_vote:
            raise FailStop(
                "the term would decrease or its vote would change",
                term=term,
                vote=vote,
                old_term=self.term,
                old_vote=self.vote,
            )
        self._append_record(RecordKind.VOTE, U64.pack(term) + (vote or "").encode())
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
        return self.committed > self._recorded_commit_index

    def record_commit(self) -> None:
        """Records the commit index, unless the segment is full. The record has no LSN, because nobody waits for it."""
        if self.segments[-1].end + FRAME_HEADER_BYTES + U64.size <= self.segments[-1].capacity:
            self._append_frame(RecordKind.COMMIT_INDEX, U64.pack(self.committed))
            self._recorded_commit_index = self.committed

    def truncate_from(self, index: int) -> None:
        """Deletes the entries from `index` on. Raises FailStop if any is committed or covered by a checkpoint."""
        if index > self.last_index:
            return
        if index <= max(self.committed, self.base):
            raise FailStop(
                "committed entries would be truncated", index=index, committed=self.committed, base=self.base
            )
        invariant(
            index >= self.first_index, "a truncation must start within the log", index=index, first=self.first_index
        )
        self._append_record(RecordKind.TRUNCATE, U64.pack(index))
        self.forget_from(index)

    def forget_from(self, index: int) -> None:
        """Removes entries from `index` on from memory. Their truncation is recorded separately."""
        self.entry_cache.truncate_from(index, self.last_index)
        for segment in self.segments:
            if segment.stop_index > index:
                segment.truncate_from(index)
        self.last_index = index - 1
        self._last_read_entry = None
        self._lsn_deltas.truncate_from(index)
        self.terms.truncate_from(index)
        self.last_term = self.terms.at(self.last_index) if self.last_index >= self.first_index else 0

    def compact_to(self, index: int) -> None:
        """Records that a durable checkpoint covers entry `index`, so earlier entries may be dropped. They are still
        kept for followers, within `bytes_max`."""
        if index <= self.base:
            return
        invariant(
            index <= self.last_index, "a checkpoint must not be ahead of the log", index=index, last=self.last_index
        )
        self._ensure_capacity(FRAME_HEADER_BYTES + U64_PAIR.size)
        self.base = index
        self._record_compaction(self._droppable_segments(0))

    def keep_from(self, index: int | None) -> None:
        """Retains the entries from `index` on, even beyond `bytes_max`, until the next call. None cancels this."""
        previous_index = self._retained_from_index
        self._retained_from_index = index
        if previous_index not in (None, index) and self._droppable_segments(0):
            self._ensure_capacity(FRAME_HEADER_BYTES + U64_PAIR.size)
            self._record_compaction(self._droppable_segments(0))

    def _record_compaction(self, dropped_segments: list[Segment]) -> None:
        self._append_record(
            RecordKind.COMPACT, U64_PAIR.pack(self.base, self.segments[len(dropped_segments)].segment_id)
        )
        self._forget_segments(dropped_segments)

    def drop_through(self, segment_id: int) -> bool:
        """Drops a corrupt segment and all earlier ones. Returns whether the segment is no longer in the log.

        It cannot be dropped while it is the last segment or has entries that no durable checkpoint covers.
        """
        if all(segment.segment_id != segment_id for segment in self.segments):
            return True
        self._ensure_capacity(FRAME_HEADER_BYTES + U64_PAIR.size)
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
        nbytes = FRAME_HEADER_BYTES + U32.size + sum(ENTRY_FRAME_BYTES + len(command) for command, _, _ in entries)
        self._ensure_capacity(nbytes)  # a reset must fit in one segment, so that recovery can discard a partial one
        self._append_record(RecordKind.RESET, U32.pack(len(entries)))
        self.clear_entries()
        self.base = self.committed = self._recorded_commit_index = indexes[0] if entries else 0
        for command, index, term in entries:
            self.append(command, index, term)

    def clear_entries(self) -> None:
        """Removes all entries and terms from memory. The reset is recorded separately."""
        for segment in self.segments:
            segment.truncate_from(0)
        self.entry_cache.clear()
        self._last_read_entry = None
        self._lsn_deltas = RunLengthMap()
        self.terms = RunLengthMap(TERMS_KEPT)
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0

    def _append_record(self, kind: RecordKind, payload: bytes) -> None:
        self._ensure_capacity(FRAME_HEADER_BYTES + len(payload))
        self._append_frame(kind, payload)
        self.lsn += 1

    def _append_frame(self, kind: RecordKind, payload: bytes) -> None:
        active = self.segments[-1]
        self.seq += 1
        self._pending_buffers.append(
            pack_frame_header(kind, len(payload), self.seq, self.durable_seq, crc32(payload), active.salt)
        )
        self._pending_buffers.append(payload)
        active.end += FRAME_HEADER_BYTES + len(payload)
        self._pending_bytes += FRAME_HEADER_BYTES + len(payload)

    # ------------------------------------------------------------------ segments

    def _build_segment_header(self, segment_id: int, oldest_segment_id: int) -> SegmentHeader:
        salt = int.from_bytes(self._directory.disk.entropy(4), "big")
        return SegmentHeader(
            purpose=LogKind.JOURNAL,
            flags=0,
            segment_id=segment_id,
            salt=salt,
            first_seq=self.seq + 1,
            oldest_segment_id=oldest_segment_id,
            term=self.term,
            base=self.base,
            last_index=self.last_index,
            last_term=self.last_term,
            vote=self.vote,
            terms=self.terms.newest(TERMS_KEPT),
        )

    def _create_first_segment(self) -> None:
        header = self._build_segment_header(1, 1)
        file = self._directory.create(header, self._directory.segment_bytes)
        segment = Segment(1, header.salt, file.path, file.size(), SEGMENT_HEADER_BYTES)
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
        header = self._build_segment_header(
            segment_id, retained_segments[0].segment_id if retained_segments else segment_id
        )
        segment = Segment(segment_id, header.salt, self._directory.path(segment_id), capacity, SEGMENT_HEADER_BYTES)
        self._forget_segments(dropped_segments)
        self.segments.append(segment)
        self._uncreated_segment_count += 1
        self._add_pending_write(segment, header)
        return segment

    def _droppable_segments(self, new_bytes: int) -> list[Segment]:
        """Returns the oldest segments that can be dropped if the log grows by `new_bytes`.

        A segment qualifies if it has no entries, or if its entries are no longer needed and the log exceeds
        `bytes_max`.
        """
        allocated_bytes = self.bytes_allocated + new_bytes
        segments: list[Segment] = []
        first_needed_index = (
            self.base if self._retained_from_index is None else min(self.base, self._retained_from_index)
        )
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
            self.entry_cache.forget_below(self.first_index)
            self.terms.forget_below(self.first_index - 1)
            self._lsn_deltas.forget_below(self.first_index)
            self._last_read_entry = None

    # ------------------------------------------------------------------ making durable

    def _add_pending_write(self, segment: Segment, new_segment_header: SegmentHeader | None) -> None:
        self._pending_buffers = []
        self._pending_writes.append(SegmentWrite(segment, segment.end, self._pending_buffers, new_segment_header))

    def flush(self) -> SyncBatch | None:
        """Returns the pending records as a batch for `sync`, or None if there are none. It does no I/O or copying."""
        if not self._pending_bytes:
            return None
        if self.committed > self._recorded_commit_index:
            self.record_commit()
        self._last_batch_number += 1
        batch = SyncBatch(
            self._last_batch_number,
            self.lsn,
            self.seq,
            self._pending_bytes,
            self._pending_writes,
            self._dropped_segments,
        )
        self._pending_bytes = 0
        self._dropped_segments = []
        self._pending_writes = []
        self._add_pending_write(self.segments[-1], None)
        return batch

    def set_disk_full_callback(self, try_free_disk_space: Callable[[int], bool]) -> None:
        """Sets the callback that frees space for a segment when the disk is full. It runs on the sync thread."""
        self._directory.try_free_disk_space = try_free_disk_space

    def sync(self, batch: SyncBatch) -> None:
        """Writes and syncs `batch` on a worker thread, one batch at a time. Raises FailStop if the disk fails."""
        self._group_sync.sync(batch)

    def write(self, batch: SyncBatch) -> File | None:
        """Tries to write `batch` on the event loop, and returns the file that the caller must then fdatasync.

        Returns None, without writing, if the batch requires `sync` instead. Raises FailStop if the disk fails.
        """
        return self._group_sync.try_write_inline(batch)

    def finish_write(self, batch: SyncBatch, fdatasync: Callable[[], None]) -> None:
        """Completes an inline write. `fdatasync` blocks until the file is synced; its OSError becomes FailStop."""
        self._group_sync.finish_write(batch, fdatasync)

    def mark_durable(self, batch: SyncBatch) -> None:
        """Marks the records of `batch` as durable. Call this on the event loop after `sync` or `finish_write`."""
        if batch.number > self._group_sync.batches_synced:
            raise InvariantViolation("a batch must be synced before it is marked durable", number=batch.number)
        self.durable_lsn = batch.lsn
        self.durable_seq = batch.seq
        self._uncreated_segment_count -= len(batch.writes) - 1  # every write but the first has created a segment
        cache = self.entry_cache
        if cache.nbytes > cache.bytes_max:
            first_unsynced_index = self.last_index + 1
            while first_unsynced_index > cache.first_index and self.lsn_of(first_unsynced_index - 1) > self.durable_lsn:
                first_unsynced_index -= 1
            cache.shrink_to_fit(first_unsynced_index)

    def sync_now(self) -> None:
        """Calls `flush`, `sync` and `mark_durable`, for callers that may block."""
        batch = self.flush()
        if batch is not None:
            self.sync(batch)
            self.mark_durable(batch)

    def close(self) -> None:
        """Syncs all records and closes the files.

        A final record proves that the earlier ones are durable, so that later corruption of them is not mistaken for a
        torn tail. If the disk fails, this still closes the files, and raises FailStop.
        """
        try:
            if self._group_sync.failure is None:
                self.sync_now()
                if self.lsn:
                    self._append_record(RecordKind.COMMIT_INDEX, U64.pack(self.committed))
                    self.sync_now()
        finally:
            for segment in self.segments:
                if segment.file is not None:
                    segment.file.close()
            self._directory.close()
