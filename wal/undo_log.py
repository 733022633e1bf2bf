"""The undo log on disk, which stores before-images as CRC-framed records in segment files.

`append` buffers a record and returns its position, `flush` writes it, and `sync` makes it durable on the checkpoint
thread. A record is *live* until the caller releases it. Each segment is in one of these states:

- Active: records are being appended to it.
- Closed: it has live records. If it has few, it is *sparse*, and the caller copies them to the active segment.
- Dead: it has no live records. It is dropped once a checkpoint that does not refer to it is durable.

The appending thread never waits for a sync. Even the creation and deletion of segments become durable only in `sync`.
After a crash, segments beyond the checkpoint's position may therefore contain anything. The caller truncates the log to
that position and declares which records are live. A corrupt segment is reported when it is read.

A sequential reader, such as the archive, reads both live and dead records on its own thread. It holds a cursor (see
`UndoLog.open_cursor`), and no segment at or after the cursor is dropped.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from typing import Final, NamedTuple
from weakref import WeakSet

from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt, FailStop, invariant
from lastgood_server.wal.disk import Buffer, Disk, File, read_or_empty
from lastgood_server.wal.frame import (
    FRAME_HEADER_BYTES,
    NO_INCARNATION,
    SEGMENT_HEADER_BYTES,
    LogKind,
    RecordKind,
    SegmentHeader,
    pack_frame_header,
    read_intact_frames,
    read_payload,
    unpack_frame_header,
    unpack_segment_header,
)
from lastgood_server.wal.segments import SegmentDirectory, SegmentScan, require_incarnation

OFFSET_BITS: Final = 32  # position = segment id << 32 | offset of the frame in the segment
OFFSET_MASK: Final = (1 << OFFSET_BITS) - 1
READ_AHEAD_BYTES: Final = 4096  # the size of the first read of a record, whose length is not yet known
FULL_DISK_SEGMENT_BYTES: Final = 256 << 10  # the reduced size of a segment that is created on a full disk


@dataclass(frozen=True)
class UndoConfig:
    """The sizes of a segment and of the write buffer."""

    segment_bytes: int = 64 << 20
    buffer_bytes: int = 256 << 10


class UndoPayloadKind(IntEnum):
    """The type of a record, for sequential readers.

    It reuses the frame's `durable_seq` field, which only the journal needs. Older releases ignore it.
    """

    UNTYPED = 0  # a copy of an earlier record or of another node's record, or any record of an older release
    FINAL_PIECE = 1  # the last or only piece of a blob (a group of new undo records)
    NON_FINAL_PIECE = 2  # any earlier piece of a blob, which the next frame continues
    RETAINED_PAGES = 3  # copies of the heap pages that new undo records refer to instead of containing them


class _Segment:
    __slots__ = ("capacity", "end", "file", "live_bytes", "salt", "segment_id")

    def __init__(self, segment_id: int, salt: int | None, file: File, capacity: int, end: int) -> None:
        self.segment_id = segment_id
        self.salt = salt  # None if the header is corrupt
        self.file = file
        self.capacity = capacity
        self.end = end
        self.live_bytes = 0


@dataclass(frozen=True)
class UndoSyncJob:
    """The work for one `sync`: the files that must be synced to make all records before `tail` durable."""

    tail: int
    files: tuple[File, ...]
    directory_changed: bool  # segments were created or dropped


@dataclass(frozen=True, eq=False)
class UndoSegmentPin:
    """While this object exists, its segments are not dropped, so an older state can still read their records."""

    segment_ids: frozenset[int]


@dataclass(eq=False)
class UndoLogCursor:
    """The cursor of a sequential reader. All segments from `position` on are retained while it exists."""

    position: int


class ExtentPart(NamedTuple):
    """Consecutive frames from the start of an extent, and what is left of the extent."""

    first_seq: int  # the sequence number of the first frame
    frames: list[tuple[int, memoryview]]  # (kind, payload)
    rest: Extent | None


class Extent(NamedTuple):
    """A range of records in one segment, from the log position `position` to at most the file offset `stop`."""

    file: File
    salt: int
    position: int
    stop: int

    def read(self, bytes_max: int) -> ExtentPart:
        """Reads about `bytes_max`, on any thread. Raises OSError.

        Reading stops before the first invalid frame, and reading the remaining extent then raises Corrupt. This is
        expected in a segment from before the last restart, because its end is not known.
        """
        offset = self.position & OFFSET_MASK
        raw = self.file.pread(min(bytes_max, self.stop - offset), offset)
        first_header = unpack_frame_header(raw, 0, self.salt)
        if first_header is not None and FRAME_HEADER_BYTES + first_header.payload_bytes > len(raw):
            raw = self.file.pread(min(FRAME_HEADER_BYTES + first_header.payload_bytes, self.stop - offset), offset)
        records, bytes_read = read_intact_frames(memoryview(raw), self.salt)
        if first_header is None or not records:
            raise Corrupt(self.file.path, offset, "an undo record", bytes(raw[:FRAME_HEADER_BYTES]).hex())
        rest = self._replace(position=self.position + bytes_read) if offset + bytes_read < self.stop else None
        return ExtentPart(first_header.seq, records, rest)


class UndoLog:
    """Stores the before-images of one node. All methods except `sync` must be called on the event loop."""

    def __init__(self, directory: SegmentDirectory, config: UndoConfig) -> None:
        """Creates an empty log. Use `open` instead."""
        self._pins: WeakSet[UndoSegmentPin] = WeakSet()
        self._cursors: WeakSet[UndoLogCursor] = WeakSet()
        self.durable_tail = 0  # the tail at the newest durable checkpoint; later positions are reused after a crash
        self.config = config
        self.failure: str | None = None  # the I/O error that has made the log unusable
        self._directory = directory
        self._segments: dict[int, _Segment] = {}  # by id, in ascending order
        self._active: _Segment | None = None  # None until the first append after opening
        self._seq = 0  # the sequence number of the last frame
        self._salt = 0  # the random seed of the active segment's checksums
        self._pending_buffers: list[Buffer] = []  # to be written at `_flushed_offset` in the active segment
        self._flushed_offset = 0
        self._unsynced_files: dict[int, File] = {}
        self._directory_changed = False

    @classmethod
    def open(cls, disk: Disk, directory: str, config: UndoConfig, incarnation: bytes = NO_INCARNATION) -> UndoLog:
        """Opens or creates the log. Only headers are read, so the caller must set the end with `truncate_to`.

        `incarnation` is the data directory's random ID. Segments of another incarnation count as corrupt.
        """
        log = cls(SegmentDirectory(disk, directory, LogKind.UNDO, config.segment_bytes, incarnation), config)
        for segment_id in log._directory.ids():
            file = disk.open(log._directory.path(segment_id))
            header = _read_segment_header(file, segment_id, incarnation)
            size = file.size()
            log._segments[segment_id] = _Segment(segment_id, header.salt if header else None, file, size, size)
            log._seq = max(log._seq, header.first_seq if header else 0)
        return log

    # ------------------------------------------------------------------ appending

    @property
    def tail(self) -> int:
        """The position after the last record. The next record is placed there unless it starts a new segment."""
        if self._active is not None:
            return self._active.segment_id << OFFSET_BITS | self._active.end
        return (max(self._segments, default=0) + 1) << OFFSET_BITS

    def append(self, record: Buffer, kind: UndoPayloadKind = UndoPayloadKind.UNTYPED) -> int:
        """Appends a live record, without syncing it, and returns its position. Raises FailStop if a write fails."""
        nbytes = FRAME_HEADER_BYTES + len(record)
        active = self._active
        if active is None or active.end + nbytes > active.capacity:
            active = self._start_segment(nbytes)
        self._seq += 1
        self._pending_buffers.append(
            pack_frame_header(RecordKind.UNDO, len(record), self._seq, kind, crc32(record), self._salt)
        )
        self._pending_buffers.append(record)
        position = active.segment_id << OFFSET_BITS | active.end
        active.end += nbytes
        active.live_bytes += nbytes
        if active.end - self._flushed_offset > self.config.buffer_bytes:
            self.flush()
        return position

    def set_disk_full_callback(self, try_free_disk_space: Callable[[int], bool]) -> None:
        """Sets the function that frees disk space if the disk is full while an entry is applied."""
        self._directory.try_free_disk_space = try_free_disk_space

    def ensure_capacity(self, nbytes: int) -> bool:
        """Allocates the next segment if necessary, and returns whether `nbytes` (including headers) will fit.

        Returns False if the disk is full or `nbytes` exceeds a segment. Raises FailStop if the disk fails.
        """
        active = self._active
        if active is not None and active.end + nbytes <= active.capacity:
            return True
        try:
            self.prepare_spare()
        except OSError as error:
            self.failure = str(error)
            raise FailStop("the undo log cannot grow", error=str(error)) from error
        return self._directory.is_spare_allocated and nbytes <= self.config.segment_bytes - SEGMENT_HEADER_BYTES

    @property
    def path(self) -> str:
        """The path of the log's directory."""
        return self._directory.directory

    def contains_file(self, path: str) -> bool:
        """Returns whether the file `path` is in the log's directory."""
        return path.startswith(f"{self._directory.directory}/")

    def appendable_bytes(self) -> int:
        """Returns how many bytes, including frame headers, can be appended without allocating disk space."""
        active = self._active
        active_free_bytes = active.capacity - active.end if active is not None else 0
        return active_free_bytes + (
            self._directory.segment_bytes - SEGMENT_HEADER_BYTES if self._directory.is_spare_allocated else 0
        )

    def flush(self) -> None:
        """Writes the buffered records to the page cache. Raises FailStop if the write fails."""
        active = self._active
        if active is None or not self._pending_buffers:
            return
        if self.failure is not None:
            # An earlier flush, triggered by a read, may have lost its buffer. Continuing would write the pending
            # records at the positions of the lost ones.
            raise FailStop("the undo log has already failed", first_error=self.failure)
        buffers = self._pending_buffers
        self._pending_buffers = []
        try:
            active.file.pwrite(b"".join(buffers), self._flushed_offset)
        except OSError as error:
            self.failure = str(error)
            raise FailStop("the undo log cannot be written", error=str(error)) from error
        self._flushed_offset = active.end
        self._unsynced_files[active.segment_id] = active.file

    def _start_segment(self, nbytes: int) -> _Segment:
        self.flush()
        segment_id = max(self._segments, default=0) + 1
        bytes_min = SEGMENT_HEADER_BYTES + nbytes
        capacity = max(self.config.segment_bytes, bytes_min)
        reduced_capacity = max(bytes_min, min(FULL_DISK_SEGMENT_BYTES, self.config.segment_bytes))
        invariant(capacity <= OFFSET_MASK, "segment offsets must fit in 32 bits", capacity=capacity)
        salt = int.from_bytes(self._directory.disk.entropy(4), "big")
        header = SegmentHeader(
            purpose=LogKind.UNDO,
            flags=0,
            segment_id=segment_id,
            salt=salt,
            first_seq=self._seq + 1,
            oldest_segment_id=0,
            term=0,
            base=0,
            last_index=0,
            last_term=0,
            vote=None,
        )
        try:
            file = self._directory.create(header, capacity, durable=False, bytes_min=reduced_capacity)
        except OSError as error:
            self.failure = str(error)
            raise FailStop("the undo log cannot grow", error=str(error), nbytes=reduced_capacity) from error
        active = _Segment(segment_id, salt, file, file.size(), SEGMENT_HEADER_BYTES)
        self._segments[segment_id] = self._active = active
        self._salt = salt
        self._unsynced_files[segment_id] = file
        self._directory_changed = True
        self._flushed_offset = active.end
        return active

    # ------------------------------------------------------------------ durability

    def prepare_sync(self) -> UndoSyncJob:
        """Flushes the buffer, and returns the work that `sync` must do to make all records so far durable."""
        self.flush()
        files = tuple(self._unsynced_files.values())
        directory_changed = self._directory_changed
        self._directory_changed = False
        self._unsynced_files = {}
        return UndoSyncJob(self.tail, files, directory_changed)

    def sync(self, job: UndoSyncJob | None = None) -> None:
        """Makes all records before `job.tail` durable. If `job` is given, this may run on any thread.

        Raises FailStop if the disk fails, and on every later call.
        """
        if self.failure is not None:
            raise FailStop("the undo log has already failed", first_error=self.failure)
        job = job if job is not None else self.prepare_sync()
        try:
            for file in job.files:
                file.fdatasync()
            if job.directory_changed:
                self._directory.sync_directory()
        except OSError as error:
            self.failure = str(error)
            raise FailStop("the undo log cannot be made durable", error=str(error)) from error

    def prepare_spare(self) -> None:
        """Preallocates the next segment if there is disk space. This takes a few milliseconds."""
        self._directory.prepare_spare(zero_fill_bytes=0)

    # ------------------------------------------------------------------ reading

    def read(self, position: int) -> bytes:
        """Returns the record at `position`. Raises Corrupt if it is invalid or missing."""
        segment_id = position >> OFFSET_BITS
        offset = position & OFFSET_MASK
        segment = self._segments.get(segment_id)
        if segment is None:
            raise Corrupt(self._directory.path(segment_id), offset, "an undo record", "no such segment")
        if segment is self._active and offset >= self._flushed_offset:
            self.flush()
        path = segment.file.path
        if segment.salt is None:
            raise Corrupt(path, 0, "a segment header", "corrupt data")
        raw = read_or_empty(segment.file, READ_AHEAD_BYTES, offset) if offset < segment.end else b""
        frame_bytes = FRAME_HEADER_BYTES + _payload_bytes(raw)
        if frame_bytes > len(raw) and len(raw) >= FRAME_HEADER_BYTES:
            raw = read_or_empty(segment.file, min(frame_bytes, segment.end - offset), offset)
        header, payload = read_payload(raw, path, offset, segment.salt)
        if header.kind != RecordKind.UNDO:
            raise Corrupt(path, offset, "an undo record", f"kind {header.kind}")
        return bytes(payload)

    def read_part(self, position: int, start: int, nbytes: int) -> bytes:
        """Reads up to `nbytes` at offset `start` within a record. The caller must verify them against a digest."""
        location = self.locate(position)
        if location is None:
            return b""
        file, offset, _ = location
        return read_or_empty(file, nbytes, offset + FRAME_HEADER_BYTES + start)

    def locate(self, position: int) -> tuple[File, int, int] | None:
        """Returns the (file, offset, salt) of a record, or None if its segment is missing or has a corrupt header."""
        segment = self._segments.get(position >> OFFSET_BITS)
        if segment is None or segment.salt is None:
            return None
        if segment is self._active and position & OFFSET_MASK >= self._flushed_offset:
            self.flush()
        return segment.file, position & OFFSET_MASK, segment.salt

    def scan(self) -> Iterator[tuple[int, bytes]]:
        """Yields all records in order as (position, record), live or not. A segment ends at its first invalid frame."""
        self.flush()
        for segment_id, segment in self._segments.items():
            header = _read_segment_header(segment.file, segment_id, self._directory.incarnation)
            if header is None:
                continue
            for frame in SegmentScan(segment.file, header):
                yield segment_id << OFFSET_BITS | frame.offset, bytes(frame.payload)

    # ------------------------------------------------------------------ sequential readers

    def open_cursor(self, position: int) -> UndoLogCursor:
        """Returns a cursor that keeps all records from `position` on readable."""
        cursor = UndoLogCursor(position)
        self._cursors.add(cursor)
        return cursor

    @property
    def has_cursors(self) -> bool:
        return bool(self._cursors)

    def extents(self, position: int) -> list[Extent]:
        """Returns one extent per segment from `position` to the tail, skipping segments with a corrupt header."""
        self.flush()
        extents = []
        for segment_id, segment in self._segments.items():
            start = max(position, segment_id << OFFSET_BITS | SEGMENT_HEADER_BYTES)
            if segment.salt is not None and start < (segment_id << OFFSET_BITS | segment.end):
                extents.append(Extent(segment.file, segment.salt, start, segment.end))
        return extents

    def bytes_since(self, position: int) -> int:
        """Returns the number of bytes between `position` and the tail."""
        segment_ranges = ((segment_id << OFFSET_BITS, segment.end) for segment_id, segment in self._segments.items())
        return sum(min(length, max(0, segment_start + length - position)) for segment_start, length in segment_ranges)

    # ------------------------------------------------------------------ recovery and accounting

    def truncate_to(self, tail: int) -> None:
        """Deletes everything from `tail` on during recovery. Earlier records are dead until `mark_live` is called.

        The next append starts a new segment, so that a stale frame cannot be mistaken for a new one.
        """
        invariant(self._active is None, "the log must not be truncated after an append", tail=tail)
        self.durable_tail = tail
        last_id = tail >> OFFSET_BITS
        offset = tail & OFFSET_MASK
        for segment_id in sorted(self._segments, reverse=True):
            segment = self._segments[segment_id]
            becomes_empty = segment_id > last_id or (segment_id == last_id and offset <= SEGMENT_HEADER_BYTES)
            if becomes_empty:
                self._remove(segment_id)
            elif segment_id == last_id and segment.end > offset:
                segment.file.truncate(offset)
                segment.file.fdatasync()
                segment.end = segment.capacity = offset

    def mark_live(self, position: int, nbytes: int) -> None:
        """Counts the record of `nbytes` at `position` as live, at recovery. Raises Corrupt if there is none."""
        segment = self._segments.get(position >> OFFSET_BITS)
        if segment is None or position & OFFSET_MASK >= segment.end:
            path = self._directory.path(position >> OFFSET_BITS)
            raise Corrupt(path, position & OFFSET_MASK, "an undo record", "the end of the log")
        segment.live_bytes += FRAME_HEADER_BYTES + nbytes

    def set_live_records(self, live_records: Iterable[tuple[int, int]]) -> None:
        """Sets the live records, each (position, nbytes), after recovery or a snapshot transfer. Raises Corrupt."""
        for segment in self._segments.values():
            segment.live_bytes = 0
        for position, nbytes in live_records:
            self.mark_live(position, nbytes)

    def require_headers(self) -> None:
        """Raises Corrupt if a segment with live records has an invalid header, which makes them all unreadable."""
        for segment in self._segments.values():
            if segment.salt is None and segment.live_bytes:
                raise Corrupt(
                    segment.file.path, 0, "a segment header of this node", "a corrupt header or that of another node"
                )

    def release(self, position: int, nbytes: int) -> None:
        """Counts the record of `nbytes` at `position` as dead. It stays readable until its segment is dropped."""
        segment = self._segments[position >> OFFSET_BITS]
        segment.live_bytes -= FRAME_HEADER_BYTES + nbytes
        invariant(
            segment.live_bytes >= 0,
            "a record must not be released twice",
            position=position,
            live_bytes=segment.live_bytes,
        )

    def pin_live_segments(self) -> UndoSegmentPin:
        """Keeps the currently live records readable, even if they are released, until the result is discarded."""
        pin = UndoSegmentPin(
            frozenset(segment_id for segment_id, segment in self._segments.items() if segment.live_bytes)
        )
        self._pins.add(pin)
        return pin

    @property
    def pinned_segments(self) -> set[int]:
        return {segment_id for pin in self._pins for segment_id in pin.segment_ids}

    def select_unreferenced(self, segment_ids: Iterable[int]) -> set[int]:
        """Selects the segments that no pin or cursor needs."""
        # A cursor may point to the start of a segment that does not exist yet. Subtracting 1 retains the preceding
        # segment, whose id would otherwise be reused.
        first_needed_id = min(((cursor.position - 1) >> OFFSET_BITS for cursor in self._cursors), default=inf)
        return {segment_id for segment_id in segment_ids if segment_id < first_needed_id} - self.pinned_segments

    def dead_segments(self) -> list[int]:
        """Returns segments without live records. The durable checkpoint may still refer to them, so they are dropped
        after the next one."""
        return [
            segment_id
            for segment_id, segment in self._segments.items()
            if segment.live_bytes == 0 and segment is not self._active
        ]

    def sparse_segments(self, live_ratio_max: float, evicted_bytes: Mapping[int, int] | None = None) -> list[int]:
        """Returns the closed segments whose fraction of live bytes is at most `live_ratio_max`, lowest first.

        Compacting these frees the most disk space for the least work. `evicted_bytes` maps segment ids to the number of
        bytes within live records that need not be copied, because they have been evicted from their undo window
        (node/undo/window.py).
        """
        evicted_bytes = evicted_bytes or {}
        ratios = [
            ((segment.live_bytes - evicted_bytes.get(segment_id, 0)) / (segment.end - SEGMENT_HEADER_BYTES), segment_id)
            for segment_id, segment in self._segments.items()
            if segment is not self._active and segment.live_bytes
        ]
        return [segment_id for ratio, segment_id in sorted(ratios) if ratio <= live_ratio_max]

    def drop(self, segment_ids: Iterable[int]) -> None:
        """Drops dead segments, once a checkpoint that does not refer to them is durable."""
        for segment_id in segment_ids:
            invariant(
                self._segments[segment_id].live_bytes == 0,
                "a segment with live records must not be dropped",
                segment=segment_id,
            )
            self._remove(segment_id)

    def _remove(self, segment_id: int) -> None:
        segment = self._segments.pop(segment_id)
        self._unsynced_files.pop(segment_id, None)
        segment.file.close()
        self._directory.drop(segment_id, durable=False)
        self._directory_changed = True

    @property
    def live_bytes(self) -> int:
        """Bytes of live records, headers included."""
        return sum(segment.live_bytes for segment in self._segments.values())

    @property
    def bytes_in_live_segments(self) -> int:
        """Bytes on disk of the segments that have live records."""
        return sum(segment.capacity for segment in self._segments.values() if segment.live_bytes)

    @property
    def bytes_allocated(self) -> int:
        """The disk space of the segments, excluding the spare file."""
        return sum(segment.capacity for segment in self._segments.values())

    @property
    def bytes_allocated_with_spare(self) -> int:
        """The disk space of the entire log: `bytes_allocated` plus the spare file."""
        return self.bytes_allocated + (self._directory.segment_bytes if self._directory.is_spare_allocated else 0)

    def close(self) -> None:
        """Closes without making anything durable."""
        for segment in self._segments.values():
            segment.file.close()
        self._directory.close()


def _read_segment_header(file: File, segment_id: int, incarnation: bytes) -> SegmentHeader | None:
    """Returns a segment's header, or None if it is corrupt or belongs to another segment or data directory."""
    try:
        header = unpack_segment_header(file.pread(SEGMENT_HEADER_BYTES, 0), file.path, LogKind.UNDO)
        require_incarnation(file.path, header, incarnation)
    except Corrupt:
        return None
    return header if header.segment_id == segment_id else None


def _payload_bytes(raw: bytes) -> int:
    """Returns the unverified payload length from a frame header, or 0 if `raw` is too short."""
    return int.from_bytes(raw[4:8], "big") if len(raw) >= FRAME_HEADER_BYTES else 0
