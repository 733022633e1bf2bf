"""The Raft log on disk: entries, term and vote as one sequence of CRC-framed records in preallocated segments.

Two threads share it. The loop thread owns all state: it appends to memory and calls `flush`, which only swaps buffers
and returns a `SyncMark`. A worker thread calls `sync(mark)`, which writes and fdatasyncs; then the loop thread calls
`synced(mark)`. Marks are synced in the order in which they were made. A failed sync stops the process: a second
fdatasync would report success for bytes that the kernel has dropped.

Truncation, compaction and reset are records too, so that recovery understands the log after a crash at any point.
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
from lastgood_server.wal.segments import FrameAt, SegmentFolder, SegmentScan, TornTail, wipe

__all__ = ["Entry", "JournalConfig", "RaftJournal", "Recovered", "SyncMark"]

INDEX_TERM: Final = Struct(">QQ")
INDEX: Final = Struct(">Q")
COUNT: Final = Struct(">I")
ENTRY_FRAME_BYTES: Final = HEAD_BYTES + INDEX_TERM.size  # of an entry with an empty command
TERMS_KEPT: Final = 64  # terms before the first entry, to compare with the log of a long-absent follower
READ_BYTES_MAX: Final = 1 << 20  # one read of old entries from a segment


@dataclass(frozen=True)
class Recovered:
    """Result of opening the journal: what was read, and the torn tail (unfinished write) that was cut off, if any."""

    segments: int
    records: int
    nbytes: int
    torn: TornTail | None


class RaftJournal:
    """Raft log of one node. It has the entries `first_index` … `last_index`; none if `last_index` is lower."""

    def __init__(self, folder: SegmentFolder, config: JournalConfig) -> None:
        """Makes an empty journal. Use `open` instead."""
        self.config = config
        self._kept_from: int | None = None
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0
        self.base = 0  # entries below may be dropped
        self.term = 0
        self.vote: str | None = None
        self.committed = 0
        self._committed_recorded = 0  # by a record, which may not be durable yet
        self.lsn = 0  # records appended in this run, for callers that wait until they are durable
        self.durable_lsn = 0
        self.recovered = Recovered(0, 0, 0, None)
        self.segments: list[Segment] = []
        self.terms = Runs(TERMS_KEPT)
        self.recent = RecentEntries(config.cache_bytes)
        self._folder = folder
        self._lsn_deltas = Runs()  # lsn - index of the entries that were appended in this run
        self.seq = 0  # frames over the whole life of the log
        self.durable_seq = 0
        self._writes: list[SegmentWrite] = []
        self._parts: list[Buffer] = []  # those of the last SegmentWrite, for speed
        self._pending_bytes = 0
        self._dropped: list[Segment] = []  # files that the next sync removes
        self._creates_queued = 0  # segments whose files the next syncs make
        self._marks_made = 0
        self._group = GroupSync(folder)
        self._reread: Entry | None = None  # the last entry read from disk

    @classmethod
    def open(cls, disk: Disk, folder: str, config: JournalConfig, owner: bytes = NO_OWNER) -> RaftJournal:
        """Opens or makes the journal in `folder`. Cuts off a torn tail, and makes all other records durable.

        `owner`: incarnation of the data folder; segments of another one are refused. Raises Corrupt, which names
        segment and offset, if durable records are damaged.
        """
        segments = SegmentFolder(disk, folder, Purpose.JOURNAL, config.segment_size, owner)
        journal = load(lambda: cls(segments, config), segments)
        if not journal.segments:
            segments.prepare_spare(config.segment_size)
            journal._create_first_segment()
        journal._open_write(journal.segments[-1], None)
        segments.prepare_spare(config.segment_size)
        return journal

    # ------------------------------------------------------------------ reading

    @property
    def bytes_kept(self) -> int:
        """Bytes of records in the kept segments."""
        return sum(segment.end for segment in self.segments)

    @property
    def bytes_allocated(self) -> int:
        """Bytes on disk of the kept segments."""
        return sum(segment.capacity for segment in self.segments)

    @property
    def room_bytes(self) -> int:
        """Bytes that can certainly be appended without new disk space: the rest of the segment, and the spare one."""
        active = self.segments[-1]
        spare = self._folder.segment_bytes if self._folder.spare_ready and not self._creates_queued else 0
        return active.capacity - active.end + max(0, spare - SEGMENT_HEADER_BYTES)

    def entry(self, index: int) -> Entry:
        """Returns (command, index, term). Raises IndexError outside the log, Corrupt if the disk has lost the entry."""
        entry = self.recent.entries.get(index)
        if entry is not None:
            return entry
        if self._reread is not None and self._reread[1] == index:
            return self._reread
        if not self.first_index <= index <= self.last_index:
            raise IndexError(f"index {index} is not in {self.first_index} … {self.last_index}")
        self._reread = self._read(self._segment_of(index), index, index + 1)[0]
        return self._reread

    def entries(self, start: int, stop: int, bytes_max: int | None = None) -> list[Entry]:
        """Returns the kept entries from `start` to before `stop`; at most `bytes_max` bytes of them, but at least one
        entry."""
        if stop == start + 1 and start in self.recent.entries:
            return [self.recent.entries[start]]
        start, stop = max(start, self.first_index), min(stop, self.last_index + 1)
        found: list[Entry] = []
        left = bytes_max if bytes_max is not None else 1 << 62
        index = start
        while index < stop:
            recent = self.recent.entries.get(index)
            if recent is not None:
                batch = [recent]
            else:
                segment = self._segment_of(index)
                # Entries in memory may not be written yet.
                on_disk = min(stop, segment.stop_index, self.recent.first if self.recent.entries else stop)
                batch = self._read(segment, index, on_disk, left)
            for entry in batch:
                left -= len(entry[0])
                if left < 0 and found:
                    return found
                found.append(entry)
            index += len(batch)
        return found

    @property
    def knows_last_dropped(self) -> bool:
        """True if the term of the last dropped entry is known. Then the log can continue a state that ends with that
        entry."""
        firsts = self.terms.firsts
        return bool(firsts) and firsts[0] < self.first_index

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry, also of the last dropped one if it is known. None outside the log."""
        terms = self.terms
        if self.first_index <= index <= self.last_index and terms.firsts[-1] <= index:
            return terms.values[-1]
        if not self.first_index - self.knows_last_dropped <= index <= self.last_index:
            return None
        return terms.at(index)

    def lsn_of(self, index: int) -> int:
        """Returns the number of the entry's record in this run, 0 if the entry was there when the journal was
        opened."""
        deltas = self._lsn_deltas
        if not deltas.firsts or index < deltas.firsts[0] or index > self.last_index:
            return 0
        return index + (deltas.values[-1] if deltas.firsts[-1] <= index else deltas.at(index))

    def _segment_of(self, index: int) -> Segment:
        for segment in reversed(self.segments):
            if segment.offsets and segment.first_index <= index < segment.stop_index:
                return segment
        raise IndexError(f"index {index} is not in {self.first_index} … {self.last_index}")

    def _read(self, segment: Segment, start: int, stop: int, bytes_max: int = READ_BYTES_MAX) -> list[Entry]:
        """Reads entries of one segment with one pread of at most about `bytes_max`, at least one entry."""
        invariant(segment.file is not None, "an entry that is not written is in memory", index=start)
        low = start - segment.first_index
        begin = finish = segment.offsets[low]
        high = low
        limit = begin + min(bytes_max, READ_BYTES_MAX)
        while high < stop - segment.first_index and (high == low or segment.offsets[high] < limit):
            finish = segment.offsets[high] + segment.sizes[high]
            high += 1
        file = segment.file
        raw = memoryview(file.pread(finish - begin, begin)) if file is not None else memoryview(b"")
        found: list[Entry] = []
        for at in range(low, high):
            offset = segment.offsets[at]
            _, payload = read_payload(raw, segment.path, offset, segment.salt, offset - begin)
            index, term = INDEX_TERM.unpack_from(payload)
            invariant(index == segment.first_index + at, "an entry lies where it was put", index=index)
            found.append((bytes(payload[INDEX_TERM.size :]), index, term))
        return found

    # ------------------------------------------------------------------ appending

    def append(self, command: bytes, index: int, term: int) -> None:
        """Adds an entry in memory. It is durable once `durable_lsn` reaches the `lsn` that this sets."""
        last = self.last_index
        if last < self.first_index:
            self.first_index = index
        elif index != last + 1 or term < self.last_term:
            place = {"index": index, "last": last, "term": term, "last_term": self.last_term}
            raise InvariantViolation("the log has no gap, and terms do not go back", **place)
        nbytes = ENTRY_FRAME_BYTES + len(command)
        active = self.segments[-1]
        if active.end + nbytes > active.capacity:
            active = self._rotate(nbytes)
        prefix = INDEX_TERM.pack(index, term)
        self.seq += 1
        crc = crc32(command, crc32(prefix))
        head = pack_head(RecordKind.ENTRY, nbytes - HEAD_BYTES, self.seq, self.durable_seq, crc, active.salt)
        parts = self._parts
        parts.append(head + prefix)
        parts.append(command)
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
        """Records term and vote. FailStop if the term goes back or a second vote is given in one term."""
        if term < self.term or (term == self.term and self.vote is not None and vote != self.vote):
            raise FailStop("term or vote would go back", term=term, vote=vote, had_term=self.term, had_vote=self.vote)
        self._record(RecordKind.VOTE, INDEX.pack(term) + (vote or "").encode())
        self.term, self.vote = term, vote

    def set_committed(self, index: int) -> None:
        """Marks entries up to `index` as committed: `truncate_from` refuses to remove them. That also holds after a
        restart, once a record of it is durable, which `record_commit` or the next `flush` of anything new makes."""
        self.committed = max(self.committed, index)

    @property
    def has_unrecorded_commit(self) -> bool:
        """True if entries have been committed since the last record of that."""
        return self.committed > self._committed_recorded

    def record_commit(self) -> None:
        """Records the index up to which entries are committed. Gets no LSN, because no caller waits for it, and is left
        out at the end of a segment."""
        if self.segments[-1].end + HEAD_BYTES + INDEX.size <= self.segments[-1].capacity:
            self._frame(RecordKind.MARK, INDEX.pack(self.committed))
            self._committed_recorded = self.committed

    def truncate_from(self, index: int) -> None:
        """Removes entries from `index` on. FailStop if one of them is committed or covered by a checkpoint."""
        if index > self.last_index:
            return
        if index <= max(self.committed, self.base):
            raise FailStop(
                "committed entries would be truncated", index=index, committed=self.committed, base=self.base
            )
        invariant(index >= self.first_index, "what is dropped is committed", index=index, first=self.first_index)
        self._record(RecordKind.TRUNCATE, INDEX.pack(index))
        self.forget_from(index)

    def forget_from(self, index: int) -> None:
        """Removes entries from `index` on from memory. Their truncation is recorded separately."""
        self.recent.cut_from(index, self.last_index)
        for segment in self.segments:
            if segment.stop_index > index:
                segment.cut_from(index)
        self.last_index = index - 1
        self._reread = None
        self._lsn_deltas.cut_from(index)
        self.terms.cut_from(index)
        self.last_term = self.terms.at(self.last_index) if self.last_index >= self.first_index else 0

    def compact_to(self, index: int) -> None:
        """Marks entries below `index` as covered by a durable checkpoint. They are still kept for followers, within
        `bytes_max`."""
        if index <= self.base:
            return
        invariant(index <= self.last_index, "the checkpoint lies in the log", index=index, last=self.last_index)
        self._make_room(HEAD_BYTES + INDEX_TERM.size)
        self.base = index
        self._drop(self._choose_drops(0))

    def keep_from(self, index: int | None) -> None:
        """Keeps the entries from `index` on even beyond `bytes_max`, until the next call. None: keeps no such
        entries."""
        before, self._kept_from = self._kept_from, index
        if before not in (None, index) and self._choose_drops(0):
            self._make_room(HEAD_BYTES + INDEX_TERM.size)
            self._drop(self._choose_drops(0))

    def _drop(self, oldest: list[Segment]) -> None:
        self._record(RecordKind.COMPACT, INDEX_TERM.pack(self.base, self.segments[len(oldest)].segment_id))
        self._forget_segments(oldest)

    def drop_through(self, segment_id: int) -> bool:
        """Drops a damaged segment and those before it. Returns True once it is no longer kept.

        Returns False while it is the last segment or has entries that no durable checkpoint covers.
        """
        if all(segment.segment_id != segment_id for segment in self.segments):
            return True
        self._make_room(HEAD_BYTES + INDEX_TERM.size)
        gone = [segment for segment in self.segments[:-1] if segment.segment_id <= segment_id]
        covered = all(not segment.offsets or segment.stop_index <= self.base for segment in gone)
        if not gone or gone[-1].segment_id < segment_id or not covered:
            return False
        self._drop(gone)
        return True

    def reset(self, entries: list[Entry]) -> None:
        """Replaces all entries by `entries`, which an installed checkpoint covers. After a power cut the log has all of
        them, or is as before.

        FailStop if the new log would end before the last committed entry.
        """
        last = entries[-1][1] if entries else 0
        if last < self.committed:
            raise FailStop("a reset would lose committed entries", last=last, committed=self.committed)
        nbytes = HEAD_BYTES + COUNT.size + sum(ENTRY_FRAME_BYTES + len(command) for command, _, _ in entries)
        self._make_room(nbytes)  # in one segment, so that recovery sees all of it or can cut it
        self._record(RecordKind.RESET, COUNT.pack(len(entries)))
        self.clear_entries()
        self.base = self.committed = self._committed_recorded = entries[0][1] if entries else 0
        for command, index, term in entries:
            self.append(command, index, term)

    def clear_entries(self) -> None:
        """Removes all entries and terms from memory. The reset is recorded separately."""
        for segment in self.segments:
            segment.cut_from(0)
        self.recent.clear()
        self._reread = None
        self._lsn_deltas = Runs()
        self.terms = Runs(TERMS_KEPT)
        self.first_index, self.last_index, self.last_term = 1, 0, 0

    def _record(self, kind: RecordKind, payload: bytes) -> None:
        self._make_room(HEAD_BYTES + len(payload))
        self._frame(kind, payload)
        self.lsn += 1

    def _frame(self, kind: RecordKind, payload: bytes) -> None:
        active = self.segments[-1]
        self.seq += 1
        self._parts.append(pack_head(kind, len(payload), self.seq, self.durable_seq, crc32(payload), active.salt))
        self._parts.append(payload)
        active.end += HEAD_BYTES + len(payload)
        self._pending_bytes += HEAD_BYTES + len(payload)

    # ------------------------------------------------------------------ segments

    def _head_of_next(self, segment_id: int, oldest: int) -> SegmentHead:
        salt = int.from_bytes(self._folder.disk.entropy(4), "big")
        return SegmentHead(
            purpose=Purpose.JOURNAL,
            flags=0,
            segment_id=segment_id,
            salt=salt,
            first_seq=self.seq + 1,
            oldest_segment=oldest,
            term=self.term,
            base=self.base,
            last_index=self.last_index,
            last_term=self.last_term,
            vote=self.vote,
            terms=self.terms.newest(TERMS_KEPT),
        )

    def _create_first_segment(self) -> None:
        head = self._head_of_next(1, 1)
        file = self._folder.create(head, self._folder.segment_bytes)
        segment = Segment(1, head.salt, file.path, file.size(), SEGMENT_HEADER_BYTES)
        segment.file = file
        self.segments.append(segment)

    def _make_room(self, nbytes: int) -> Segment:
        active = self.segments[-1]
        return active if active.end + nbytes <= active.capacity else self._rotate(nbytes)

    def _rotate(self, frame_bytes: int) -> Segment:
        """Begins a new last segment with room for a frame of `frame_bytes`. The next sync makes its file."""
        capacity = max(self._folder.segment_bytes, SEGMENT_HEADER_BYTES + frame_bytes)
        dropped = self._choose_drops(capacity)
        segment_id = self.segments[-1].segment_id + 1
        remaining = self.segments[len(dropped) :]
        head = self._head_of_next(segment_id, remaining[0].segment_id if remaining else segment_id)
        segment = Segment(segment_id, head.salt, self._folder.path(segment_id), capacity, SEGMENT_HEADER_BYTES)
        self._forget_segments(dropped)
        self.segments.append(segment)
        self._creates_queued += 1
        self._open_write(segment, head)
        return segment

    def _choose_drops(self, new_bytes: int) -> list[Segment]:
        """Returns the oldest segments that can be dropped: those without entries, and covered ones beyond
        `bytes_max`."""
        allocated = self.bytes_allocated + new_bytes
        dropped: list[Segment] = []
        needed = self.base if self._kept_from is None else min(self.base, self._kept_from)
        for segment in self.segments[:-1]:
            covered = segment.stop_index <= needed and allocated > self.config.bytes_max
            if segment.offsets and not covered:
                break
            dropped.append(segment)
            allocated -= segment.capacity
        return dropped

    def _forget_segments(self, dropped: list[Segment]) -> None:
        if not dropped:
            return
        del self.segments[: len(dropped)]
        self._dropped += dropped
        first_used = next((segment for segment in self.segments if segment.offsets), None)
        if first_used is not None:
            self.first_index = first_used.first_index
            self.recent.forget_below(self.first_index)
            self.terms.forget_below(self.first_index - 1)
            self._lsn_deltas.forget_below(self.first_index)
            self._reread = None

    # ------------------------------------------------------------------ making durable

    def _open_write(self, segment: Segment, create: SegmentHead | None) -> None:
        self._parts = []
        self._writes.append(SegmentWrite(segment, segment.end, self._parts, create))

    def flush(self) -> SyncMark | None:
        """Returns the new records, for `sync`; None if there are none. Loop thread; copies nothing."""
        if not self._pending_bytes:
            return None
        if self.committed > self._committed_recorded:
            self.record_commit()
        self._marks_made += 1
        mark = SyncMark(self._marks_made, self.lsn, self.seq, self._pending_bytes, self._writes, self._dropped)
        self._pending_bytes = 0
        self._dropped, self._writes = [], []
        self._open_write(self.segments[-1], None)
        return mark

    def on_disk_full(self, free_disk: Callable[[int], bool]) -> None:
        """Sets the function that frees disk space for a segment if the disk is full. Runs in the thread that syncs."""
        self._folder.free_disk = free_disk

    def sync(self, mark: SyncMark) -> None:
        """Writes and fdatasyncs `mark`. Worker thread, one at a time, in order. FailStop if the disk fails."""
        self._group.sync(mark)

    def write(self, mark: SyncMark) -> File | None:
        """Does `sync` without its fdatasync, in the loop thread. Returns the file to sync; None if the mark needs more
        than that, and nothing was written. FailStop if the disk fails."""
        return self._group.write(mark)

    def written(self, mark: SyncMark, fdatasync: Callable[[], None]) -> None:
        """Ends what `write` began. `fdatasync` returns or raises the result of the file's fdatasync. FailStop if that
        failed."""
        self._group.written(mark, fdatasync)

    def synced(self, mark: SyncMark) -> None:
        """Counts all records up to `mark` as durable. Loop thread, after `sync(mark)` or `written(mark, …)` has
        returned."""
        if mark.number > self._group.marks_synced:
            raise InvariantViolation("only what was synced is durable", number=mark.number)
        self.durable_lsn, self.durable_seq = mark.lsn, mark.seq
        self._creates_queued -= len(mark.writes) - 1  # each but the first is for a new segment
        recent = self.recent
        if recent.nbytes > recent.bytes_max:
            stop = self.last_index + 1
            while stop > recent.first and self.lsn_of(stop - 1) > self.durable_lsn:
                stop -= 1
            recent.evict(stop)

    def sync_now(self) -> None:
        """Calls `flush`, `sync` and `synced`, for callers that may block."""
        mark = self.flush()
        if mark is not None:
            self.sync(mark)
            self.synced(mark)

    def close(self) -> None:
        """Makes everything durable, adds a last record that says so, and closes. With that record, later damage to the
        end is not taken for a torn tail.

        FailStop if the disk fails. The files are closed then too, and what was durable before still is.
        """
        try:
            if self._group.failed is None:
                self.sync_now()
                if self.lsn:
                    self._record(RecordKind.MARK, INDEX.pack(self.committed))
                    self.sync_now()
        finally:
            for segment in self.segments:
                if segment.file is not None:
                    segment.file.close()
            self._folder.close()


# ------------------------------------------------------------------
# Sizes of the journal, checked before anything opens.

SEGMENT_BYTES_DEFAULT: Final = 64 << 20
SEGMENT_BYTES_MIN: Final = 2 * SEGMENT_HEADER_BYTES


@dataclass(frozen=True)
class JournalConfig:
    """Sizes in bytes. `segment_bytes` None means 64 MiB, but at most a quarter of `bytes_max`.

    Segments of up to `bytes_max` are kept for followers. Entries that no checkpoint covers are kept even beyond that.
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


# ------------------------------------------------------------------
# The half of the journal that a worker thread runs: writes what `flush` has returned, with one fdatasync for all of it.


class SegmentWrite(msgspec.Struct):
    """Bytes to write to one segment, from `offset` on. `create`: header of a segment that is still to be made."""

    segment: Segment
    offset: int
    parts: list[Buffer]
    create: SegmentHead | None = None


class SyncMark(msgspec.Struct):
    """Everything that one `sync` makes durable: all records up to `lsn`. After that it removes the segments in
    `dropped`."""

    number: int
    lsn: int
    seq: int
    nbytes: int
    writes: list[SegmentWrite]
    dropped: list[Segment]


WRITE_BYTES_MAX: Final = 256 * 1024
"""Written by the loop's own thread: a copy into memory, which takes less time than another thread needs to begin."""


class GroupSync:
    """Makes marks durable in their order. One thread at a time. After a failure every call fails."""

    def __init__(self, folder: SegmentFolder) -> None:
        self.folder = folder
        self.marks_synced = 0
        self.failed: str | None = None

    def sync(self, mark: SyncMark) -> None:
        """Writes and fdatasyncs `mark`, then drops its `dropped` segments. FailStop if the disk fails."""
        self._begin(mark)
        try:
            self._write_out(mark.writes)
            for segment in mark.dropped:
                self.folder.drop(segment.segment_id)
            self.folder.prepare_spare()
        except OSError as error:
            raise self._failure(mark, error) from error
        self.marks_synced = mark.number

    def write(self, mark: SyncMark) -> File | None:
        """Writes `mark` if all that is missing then is one fdatasync. Returns the file for it; the caller passes its
        result to `written`.

        Returns None if `sync` has to do the work, also for files that are not the operating system's. FailStop if the
        disk fails.
        """
        write = mark.writes[0]
        file = write.segment.file
        small = len(mark.writes) == 1 and not mark.dropped and mark.nbytes <= WRITE_BYTES_MAX
        if not small or file is None or file.fileno() < 0 or not self.folder.spare_done:
            return None
        self._begin(mark)
        try:
            file.pwrite(b"".join(write.parts), write.offset)
        except OSError as error:
            raise self._failure(mark, error) from error
        return file

    def written(self, mark: SyncMark, fdatasync: Callable[[], None]) -> None:
        """Ends what `write` began. `fdatasync` returns, or raises, the result of the file's fdatasync. FailStop if it
        failed."""
        try:
            fdatasync()
        except OSError as error:
            raise self._failure(mark, error) from error
        self.marks_synced = mark.number

    def _begin(self, mark: SyncMark) -> None:
        if self.failed is not None:
            raise FailStop("the journal has failed before", first=self.failed)
        if mark.number != self.marks_synced + 1:
            raise InvariantViolation("marks are synced in order", number=mark.number)

    def _failure(self, mark: SyncMark, error: OSError) -> FailStop:
        # No second attempt: tests/unit/wal/test_journal_faults.py::test_failed_fsync_stops_for_ever
        self.failed = str(error)
        return FailStop("the journal cannot be made durable", error=str(error), lsn=mark.lsn)

    def _write_out(self, writes: list[SegmentWrite]) -> None:
        dirty: File | None = None
        for write in writes:
            segment = write.segment
            if write.create is not None:
                if dirty is not None:
                    dirty.fdatasync()  # a segment is whole before the next one exists
                segment.file = self.folder.create(write.create, segment.capacity)
            if write.parts and segment.file is not None:
                dirty = segment.file
                dirty.pwritev(write.parts, write.offset)
        if dirty is not None:
            dirty.fdatasync()


# ------------------------------------------------------------------
# Opening a journal: reads its segments in order, rebuilds the state in memory, cuts a torn tail.


class _Replay:
    """Applies records to the journal's memory. Applies a reset only once all its entries have been read."""

    def __init__(self, journal: RaftJournal) -> None:
        self.journal = journal
        self.oldest_segment = 0
        self.records = 0
        self.nbytes = 0
        self._reset_at: FrameAt | None = None
        self._reset_entries: list[FrameAt] = []
        self._reset_missing = 0

    @property
    def unfinished_reset(self) -> FrameAt | None:
        return self._reset_at

    def start(self, path: str, head: SegmentHead, *, first: bool) -> None:
        """Begins a segment. The header of the first kept one gives the state; later headers must agree with what was
        replayed.

        Raises Corrupt if one does not: it is an older copy, or another node's.
        """
        journal = self.journal
        self.oldest_segment = max(self.oldest_segment, head.oldest_segment)
        if first:
            journal.term, journal.vote, journal.base = head.term, head.vote, head.base
            journal.last_index, journal.last_term = head.last_index, head.last_term
            journal.first_index = head.last_index + 1
            for index, term in head.terms or ([(head.last_index, head.last_term)] if head.last_index else []):
                journal.terms.set_from(index, term)
            journal.seq = head.first_seq - 1
            return
        replayed = (journal.term, journal.vote, journal.base, journal.last_index)
        repeated = (head.term, head.vote, head.base, head.last_index)
        if replayed != repeated:
            expected = "a header of term {}, vote {}, base {}, last index {}".format(*replayed)
            raise Corrupt(path, 0, expected, "term {}, vote {}, base {}, last index {}".format(*repeated))

    def apply(self, segment: Segment, frame: FrameAt) -> None:
        self.records += 1
        self.nbytes += HEAD_BYTES + frame.head.payload_bytes
        try:
            self._apply(segment, frame)
        except (struct.error, ValueError) as error:
            expected = f"a record of kind {frame.head.kind}"
            raise Corrupt(segment.path, frame.offset, expected, f"{frame.head.payload_bytes} bytes: {error}") from error

    def _apply(self, segment: Segment, frame: FrameAt) -> None:
        if self._reset_at is not None:
            self._collect(segment, frame)
        elif frame.head.kind == RecordKind.RESET:
            (self._reset_missing,) = COUNT.unpack(frame.payload)
            self._reset_at, self._reset_entries = frame, []
            self._finish_reset(segment)
        else:
            self._apply_one(segment, frame)

    def _collect(self, segment: Segment, frame: FrameAt) -> None:
        if frame.head.kind != RecordKind.ENTRY:
            raise Corrupt(segment.path, frame.offset, "an entry of a reset", f"kind {frame.head.kind}")
        self._reset_entries.append(frame)
        self._reset_missing -= 1
        self._finish_reset(segment)

    def _finish_reset(self, segment: Segment) -> None:
        """Applies the reset if all its entries are there."""
        if self._reset_missing:
            return
        journal = self.journal
        journal.clear_entries()
        journal.base = journal.committed = 0
        for at, frame in enumerate(self._reset_entries):
            self._entry(segment, frame)
            if at == 0:
                journal.base = journal.committed = journal.first_index
        self._reset_at = None

    def _apply_one(self, segment: Segment, frame: FrameAt) -> None:
        journal, payload = self.journal, frame.payload
        match frame.head.kind:
            case RecordKind.ENTRY:
                self._entry(segment, frame)
            case RecordKind.VOTE:
                (journal.term,) = INDEX.unpack_from(payload)
                journal.vote = bytes(payload[INDEX.size :]).decode() or None
            case RecordKind.TRUNCATE:
                (index,) = INDEX.unpack(payload)
                if not 0 < index <= journal.last_index + 1:
                    raise Corrupt(segment.path, frame.offset, f"up to {journal.last_index}", f"a cut at {index}")
                journal.forget_from(index)
                journal.committed = min(journal.committed, index - 1)  # a release before 0.4 may have cut off more
            case RecordKind.COMPACT:
                journal.base, oldest = INDEX_TERM.unpack(payload)
                self.oldest_segment = max(self.oldest_segment, oldest)
            case RecordKind.MARK if payload:
                (journal.committed,) = INDEX.unpack(payload)
                if journal.committed > journal.last_index:
                    expected = f"up to {journal.last_index}"
                    raise Corrupt(segment.path, frame.offset, expected, f"entry {journal.committed} as committed")
            case RecordKind.MARK:  # of a release before 0.4
                pass
            case other:
                raise Corrupt(segment.path, frame.offset, "a record of the journal", f"kind {other}")

    def _entry(self, segment: Segment, frame: FrameAt) -> None:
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
        journal.last_index, journal.last_term = index, term
        journal.recent.add((bytes(frame.payload[INDEX_TERM.size :]), index, term))
        journal.recent.evict(index)


def load(empty: Callable[[], RaftJournal], folder: SegmentFolder) -> RaftJournal:
    """Returns a journal with the records of the segments in `folder`. `empty` makes an empty one. Raises Corrupt or
    FailStop."""
    journal = empty()
    try:
        replay(journal, folder)
    except Corrupt:
        oldest = oldest_kept(folder)
        if oldest <= folder.ids()[0]:
            raise
        journal = empty()
        replay(journal, folder, oldest)
    return journal


def replay(journal: RaftJournal, folder: SegmentFolder, oldest: int = 0) -> None:
    """Fills `journal` from the segments in `folder` and makes them durable. Segments before `oldest` are not read.

    Raises Corrupt or FailStop.
    """
    found = folder.ids()
    ids = [segment_id for segment_id in found if segment_id >= oldest]
    if not ids:
        return
    state = _Replay(journal)
    opened = [folder.open(segment_id) for segment_id in ids]
    newest = opened[-1][1]
    garbage = [segment_id for segment_id in ids if segment_id < newest.oldest_segment]
    kept = opened[len(garbage) :]
    _require_consecutive(folder, ids[len(garbage) :])
    for file, _ in opened[: len(garbage)]:
        file.close()
    torn = None
    for at, (file, head) in enumerate(kept):
        state.start(file.path, head, first=at == 0)
        following = kept[at + 1][1] if at + 1 < len(kept) else None
        torn = _replay_segment(state, file, head, following)
    if state.oldest_segment < kept[0][1].segment_id:
        raise Corrupt(folder.path(state.oldest_segment), 0, "a segment", "no file")
    garbage += _drop_below(journal, state.oldest_segment)
    garbage += found[: len(found) - len(ids)]
    # The process that made the newest one may have ended before the rename was synced:
    # tests/unit/wal/test_journal_power.py
    folder.sync_names()
    for segment_id in garbage:
        folder.drop(segment_id)
    journal.durable_seq = journal.seq
    journal._committed_recorded = journal.committed
    journal.recovered = Recovered(len(journal.segments), state.records, state.nbytes, torn)


def oldest_kept(folder: SegmentFolder) -> int:
    """Returns the id of the first segment that is still needed, according to the last segment.

    `drop_through` drops damaged segments, whose files remain if the power fails meanwhile:
    tests/unit/wal/test_journal_power.py
    """
    file, head = folder.open(folder.ids()[-1])
    compactions = [frame.payload for frame in SegmentScan(file, head) if frame.head.kind == RecordKind.COMPACT]
    file.close()
    whole = [payload for payload in compactions if len(payload) == INDEX_TERM.size]  # others are damage of their own
    return max([head.oldest_segment, *(int(INDEX_TERM.unpack(payload)[1]) for payload in whole)])


def _require_consecutive(folder: SegmentFolder, ids: list[int]) -> None:
    for before, segment_id in pairwise(ids):
        if segment_id != before + 1:
            raise Corrupt(folder.path(before + 1), 0, "a segment", "no file")


def _replay_segment(state: _Replay, file: File, head: SegmentHead, following: SegmentHead | None) -> TornTail | None:
    journal = state.journal
    scan = SegmentScan(file, head)
    segment = Segment(head.segment_id, head.salt, file.path, file.size(), scan.end)
    segment.file = file
    journal.segments.append(segment)
    offsets: list[int] = []
    synced = 0
    for frame in scan:
        state.apply(segment, frame)
        offsets.append(frame.offset)
        synced = frame.head.synced
    journal.seq = scan.next_seq - 1
    segment.end = scan.end
    reset = state.unfinished_reset
    if following is not None:
        if scan.next_seq != following.first_seq or reset is not None:
            expected = f"frame {scan.next_seq} (durable, the next segment begins with {following.first_seq})"
            raise Corrupt(file.path, scan.end, expected, "none")
        return None
    torn = scan.check_end() if reset is None else scan.check_end(reset.offset, reset.head.seq)
    if reset is not None:
        journal.seq, segment.end = reset.head.seq - 1, reset.offset
    unproved = max(0, synced + 1 - head.first_seq)  # position of the first frame not known to be synced
    try:
        # A killed process can leave bytes that are only in the page cache, and after a failed fdatasync the cache marks
        # them clean. So they are rewritten and synced before they count: tests/unit/wal/test_journal_faults.py
        if unproved < len(offsets) and offsets[unproved] < segment.end:
            file.pwrite(scan.bytes[offsets[unproved] : segment.end], offsets[unproved])
        if torn is not None:
            wipe(file, torn.offset)
        else:
            file.fdatasync()
    except OSError as error:
        raise FailStop("the journal cannot be made durable", path=file.path, error=str(error)) from error
    return torn


def _drop_below(journal: RaftJournal, oldest: int) -> list[int]:
    """Drops segments before `oldest`: a durable record says that they are dropped, but a crash has left their files.
    Returns their ids."""
    gone = [segment for segment in journal.segments if segment.segment_id < oldest]
    for segment in gone:
        invariant(segment.stop_index <= journal.base or not segment.offsets, "only covered entries are dropped")
        if segment.file is not None:
            segment.file.close()
    del journal.segments[: len(gone)]
    first_used = next((segment for segment in journal.segments if segment.offsets), None)
    if gone and first_used is not None:
        journal.first_index = first_used.first_index
        journal.recent.forget_below(journal.first_index)
        journal.terms.forget_below(journal.first_index - 1)
    return [segment.segment_id for segment in gone]


# ------------------------------------------------------------------ Index of the entries in memory: segment, offset,
# term and record number, a few bytes for each. The entries themselves are in the files; the newest are in
# `RecentEntries` too.

Entry: TypeAlias = tuple[bytes, int, int]  # command, index, term: the shape that PySyncObj uses

ENTRY_OVERHEAD_BYTES: Final = 128  # of Python's objects around a command in memory


class Segment:
    """A segment as the appending thread sees it. It has the entries from `first_index` to before `stop_index`."""

    __slots__ = ("capacity", "end", "file", "first_index", "offsets", "path", "salt", "segment_id", "sizes")

    def __init__(self, segment_id: int, salt: int, path: str, capacity: int, end: int) -> None:
        self.segment_id = segment_id
        self.salt = salt
        self.path = path
        self.capacity = capacity
        self.end = end  # offset after the last frame, written or not
        self.file: File | None = None  # None until the syncing thread has made it
        self.first_index = 0
        self.offsets = array("I")  # of the frame of each entry
        self.sizes = array("I")  # bytes of each frame, header included

    @property
    def stop_index(self) -> int:
        return self.first_index + len(self.offsets)

    def add(self, index: int, offset: int, nbytes: int) -> None:
        if not self.offsets:
            self.first_index = index
        self.offsets.append(offset)
        self.sizes.append(nbytes)

    def cut_from(self, index: int) -> None:
        """Removes entries from `index` on."""
        keep = max(0, index - self.first_index)
        del self.offsets[keep:]
        del self.sizes[keep:]


class Runs:
    """Maps indexes to values that change seldom, for example terms: each value holds from its first index up to the
    next one. `kept`: number of older values that `forget_below` leaves."""

    __slots__ = ("firsts", "kept", "values")

    def __init__(self, kept: int = 0) -> None:
        self.kept = kept
        self.firsts: list[int] = []
        self.values: list[int] = []

    def set_from(self, index: int, value: int) -> None:
        """Sets the value from `index` on. Indices must ascend, except after `cut_from`."""
        invariant(not self.firsts or index > self.firsts[-1], "runs ascend", index=index)
        self.firsts.append(index)
        self.values.append(value)

    def at(self, index: int) -> int:
        """Returns the value at `index`, which must not lie below the first step."""
        return self.values[bisect_right(self.firsts, index) - 1]

    def cut_from(self, index: int) -> None:
        while self.firsts and self.firsts[-1] >= index:
            self.firsts.pop()
            self.values.pop()

    def forget_below(self, index: int) -> None:
        """Drops steps that only lower indices need."""
        gone = bisect_right(self.firsts, index) - 1 - self.kept
        if gone > 0:
            del self.firsts[:gone]
            del self.values[:gone]

    def newest(self, count: int) -> tuple[tuple[int, int], ...]:
        """Returns the last steps as (index, value)."""
        return tuple(zip(self.firsts[-count:], self.values[-count:], strict=True))


class RecentEntries:
    """The newest entries in memory, a contiguous run of indices ending with the last; older ones go first."""

    __slots__ = ("bytes_max", "entries", "first", "nbytes")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.entries: dict[int, Entry] = {}
        self.first = 0  # lowest index held; meaningless while empty
        self.nbytes = 0

    def add(self, entry: Entry) -> None:
        if not self.entries:
            self.first = entry[1]
        self.entries[entry[1]] = entry
        self.nbytes += len(entry[0]) + ENTRY_OVERHEAD_BYTES

    def cut_from(self, index: int, last_index: int) -> None:
        for gone in range(max(index, self.first), last_index + 1):
            self._remove(gone)

    def evict(self, stop: int) -> None:
        """Drops the oldest entries below `stop` while there are more bytes than `bytes_max`; the last one stays."""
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
            self.nbytes -= len(entry[0]) + ENTRY_OVERHEAD_BYTES
