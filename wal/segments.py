"""Creates, preallocates, recycles and reads the segment files of a log.

A file starts under the name `spare`, and is renamed to a name such as `0000000000000007.seg` once it has a header. In
the journal the header is synced first, so a segment without a valid header is corrupt, and never merely incomplete. A
dropped segment becomes the next spare. Its blocks have already been written, which makes fdatasync a third cheaper than
on a new file. The old frames in such a file are invalid, because each segment seeds its checksums with a new *salt*.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.disk import Disk, File, is_disk_full
from lastgood_server.wal.frame import (
    FRAME_HEADER_BYTES,
    MAGIC,
    NO_INCARNATION,
    RECYCLED,
    SEGMENT_HEADER_BYTES,
    FrameHeader,
    LogKind,
    SegmentHeader,
    pack_segment_header,
    read_payload,
    unpack_frame_header,
    unpack_segment_header,
)

SPARE: Final = "spare"
SUFFIX: Final = ".seg"
ZERO_STEP_BYTES: Final = 1 << 20
ZEROS: Final = memoryview(bytes(ZERO_STEP_BYTES))  # takes no memory as long as it is only read


class SegmentDirectory:
    """Manages the segment files of one log. It is not thread-safe."""

    def __init__(
        self, disk: Disk, directory: str, purpose: LogKind, segment_bytes: int, incarnation: bytes = NO_INCARNATION
    ) -> None:
        """`incarnation` is the data directory's random ID, which each header stores and `open` checks."""
        self.disk = disk
        self.directory = directory
        self.purpose = purpose
        self.segment_bytes = segment_bytes
        self.incarnation = incarnation
        # Called when the disk is full. Returns whether it could free the given number of bytes.
        self.try_free_disk_space: Callable[[int], bool] = lambda nbytes: False
        self.is_spare_allocated = False  # whether disk space is allocated for the next segment
        self._spare: File | None = None
        self._spare_recycled = False
        self._spare_may_be_stale = True  # true while an existing spare file may be from an earlier process
        self._spare_zeroed_bytes = 0
        disk.makedirs(directory)

    def path(self, segment_id: int) -> str:
        return f"{self.directory}/{segment_id:016x}{SUFFIX}"

    def ids(self) -> list[int]:
        """Returns the ids of the segment files in ascending order."""
        names = [name for name in self.disk.listdir(self.directory) if name.endswith(SUFFIX)]
        return sorted(int(name[: -len(SUFFIX)], 16) for name in names)

    def open(self, segment_id: int) -> tuple[File, SegmentHeader]:
        """Opens a segment and checks its header. Raises Corrupt."""
        path = self.path(segment_id)
        try:
            file = self.disk.open(path)
        except FileNotFoundError:
            raise Corrupt(path, 0, "a segment", "no file") from None
        header = unpack_segment_header(file.pread(SEGMENT_HEADER_BYTES, 0), path, self.purpose)
        if header.segment_id != segment_id:
            raise Corrupt(path, 0, f"segment {segment_id}", f"segment {header.segment_id}")
        require_incarnation(path, header, self.incarnation)
        if self.purpose is LogKind.JOURNAL:
            require_full_length(file, header)
        return file, header

    def create(self, header: SegmentHeader, nbytes: int, *, durable: bool = True, bytes_min: int | None = None) -> File:
        """Creates a segment of at least `nbytes`, or of `bytes_min` if the disk is full. Raises OSError (ENOSPC).

        Unless `durable` is set, the caller must sync the file and the directory before anything refers to the segment.
        """
        preferred_bytes = max(nbytes, self.segment_bytes)
        try:
            spare = self._allocate(preferred_bytes)
        except OSError as error:
            if not is_disk_full(error):
                raise
            spare = self._allocate_on_full_disk(preferred_bytes if bytes_min is None else bytes_min)
        flags = header.flags | (RECYCLED if self._spare_recycled else 0)
        final_header = header._replace(flags=flags, nbytes=spare.size(), incarnation=self.incarnation)
        spare.pwrite(pack_segment_header(final_header), 0)
        path = self.path(header.segment_id)
        if durable:
            spare.fdatasync()
        self.disk.rename(f"{self.directory}/{SPARE}", path)
        if durable:
            self.sync_directory()
        spare.path = path
        self._spare = None
        self.is_spare_allocated = False
        return spare

    def _allocate(self, nbytes: int) -> File:
        if self._spare is None:
            return self._open_spare(nbytes)
        self._spare.fallocate(nbytes)
        return self._spare

    def _allocate_on_full_disk(self, nbytes: int) -> File:
        """Allocates `nbytes` from the remaining disk space, and calls `try_free_disk_space` if that is not enough.

        There was enough space when the node accepted the writes, but other programs may have used it since.
        """
        try:
            return self._allocate(nbytes)
        except OSError as error:
            if not is_disk_full(error) or not self.try_free_disk_space(nbytes):
                raise
        return self._allocate(nbytes)

    def sync_directory(self) -> None:
        """Makes the creation and deletion of segments durable."""
        self.disk.fsync_dir(self.directory)

    def drop(self, segment_id: int, *, durable: bool = True) -> None:
        """Drops a segment: its file becomes the spare or is removed. Durable on return, unless `durable` is false."""
        path = self.path(segment_id)
        spare_path = f"{self.directory}/{SPARE}"
        if self._spare is None and not self.disk.exists(spare_path):
            # In the journal the rename must be durable before a new header is written. Otherwise a power cut could
            # leave the new header under the old name: tests/unit/wal/test_journal_power.py. In the undo log a dropped
            # segment may reappear with any content.
            self.disk.rename(path, spare_path)
            self._spare_may_be_stale = False
        else:
            self.disk.unlink(path)
        if durable:
            self.sync_directory()

    @property
    def is_spare_prepared(self) -> bool:
        """Whether the spare file is allocated and either recycled or zeroed, so that `prepare_spare` has no work."""
        return self.is_spare_allocated and (self._spare_recycled or self._spare_zeroed_bytes >= self.segment_bytes)

    def prepare_spare(self, zero_fill_bytes: int = ZERO_STEP_BYTES) -> None:
        """Allocates the spare file and, unless it is recycled, fills its next `zero_fill_bytes` with zeros.

        On a full disk, `is_spare_allocated` stays False and the next call retries. Other errors are raised.
        """
        try:
            spare = self._spare or self._open_spare(self.segment_bytes)
        except OSError as error:
            if not is_disk_full(error):
                raise
            return
        if not self._spare_recycled and self._spare_zeroed_bytes < self.segment_bytes:
            stop = min(self._spare_zeroed_bytes + zero_fill_bytes, self.segment_bytes)
            write_zeros(spare, self._spare_zeroed_bytes, stop)
            self._spare_zeroed_bytes = stop

    def _open_spare(self, nbytes: int) -> File:
        path = f"{self.directory}/{SPARE}"
        recycled = self.disk.exists(path)
        if recycled and self._spare_may_be_stale:
            # The earlier process may have stopped after a failed fdatasync, in which case the page cache contains
            # bytes that are not on the disk.
            self.disk.unlink(path)
            recycled = False
        self._spare_may_be_stale = False
        spare = self.disk.open(path, create=True)
        try:
            if spare.size() > self.segment_bytes:
                spare.truncate(self.segment_bytes)
            spare.fallocate(nbytes)
        except OSError:
            spare.close()
            if not recycled:
                with suppress(OSError):
                    self.disk.unlink(path)
            raise
        self._spare = spare
        self._spare_recycled = recycled
        self._spare_zeroed_bytes = 0
        self.is_spare_allocated = spare.size() >= self.segment_bytes
        return spare

    def close(self) -> None:
        if self._spare is not None:
            self._spare.close()
            self._spare = None
            self.is_spare_allocated = False


def require_incarnation(path: str, header: SegmentHeader, incarnation: bytes) -> None:
    """Raises Corrupt if the segment belongs to another data directory."""
    if NO_INCARNATION not in (incarnation, header.incarnation) and header.incarnation != incarnation:
        raise Corrupt(
            path, 0, f"a segment of incarnation {incarnation.hex()}", f"incarnation {header.incarnation.hex()}"
        )


def require_full_length(file: File, header: SegmentHeader) -> None:
    """Raises Corrupt if a journal segment has shrunk, because the missing end may have held acknowledged records."""
    if file.size() < header.nbytes:
        raise Corrupt(file.path, file.size(), f"a file of {header.nbytes} bytes", f"{file.size()} bytes")


class ScannedFrame(NamedTuple):
    """An intact frame, with its offset in the segment and its verified payload."""

    offset: int
    header: FrameHeader
    payload: memoryview


class TornTail(NamedTuple):
    """An incomplete write at the end of a log. It was never acknowledged, so recovery discards it."""

    path: str
    offset: int
    nbytes: int


class SegmentScan:
    """Iterates over the frames of one segment, and checks whether the segment ends cleanly.

    After the iteration, `end` is the offset after the last intact frame, and `next_seq` is the sequence number expected
    there.
    """

    def __init__(self, file: File, header: SegmentHeader) -> None:
        self.path = file.path
        self.header = header
        self.bytes = memoryview(file.pread(file.size(), 0))
        self.end = SEGMENT_HEADER_BYTES
        self.next_seq = header.first_seq

    def __iter__(self) -> Iterator[ScannedFrame]:
        raw = self.bytes
        salt = self.header.salt
        while True:
            offset = self.end
            header = unpack_frame_header(raw, offset, salt)
            if header is None or header.seq != self.next_seq:
                return
            payload = raw[offset + FRAME_HEADER_BYTES : offset + FRAME_HEADER_BYTES + header.payload_bytes]
            if len(payload) != header.payload_bytes or crc32(payload) != header.payload_crc:
                return
            self.end = offset + FRAME_HEADER_BYTES + header.payload_bytes
            self.next_seq += 1
            yield ScannedFrame(offset, header, payload)

    def find_torn_tail(self, reset_offset: int | None = None, reset_seq: int | None = None) -> TornTail | None:
        """Returns the torn tail, or None if the segment ends cleanly. Raises Corrupt if a durable frame is invalid.

        An invalid frame counts as corrupt only if a later frame records it as durable. The mere existence of later
        frames proves nothing, because a disk may persist the end of an unsynced write and lose its start.

        `reset_offset` and `reset_seq` identify the first frame of an incompletely written reset (an atomic
        replacement of all journal entries). The torn tail then starts there.
        """
        later_headers = list(self.headers_from(self.end))
        for offset, header in later_headers:
            if header.durable_seq >= self.next_seq:
                expected = f"frame {self.next_seq} (which frame {header.seq} at offset {offset} records as durable)"
                raise Corrupt(
                    self.path, self.end, expected, bytes(self.bytes[self.end : self.end + FRAME_HEADER_BYTES]).hex()
                )
        start = self.end if reset_offset is None else reset_offset
        if reset_seq is not None:
            invariant(
                reset_seq < self.next_seq,
                "a reset must start at an intact frame",
                reset_seq=reset_seq,
                next_seq=self.next_seq,
            )
        if reset_offset is None and not later_headers:
            # A recycled file may have any bytes after its last frame, whereas a new file has only zeros.
            ends_cleanly = self.header.flags & RECYCLED or not bytes(self.bytes[start:]).strip(b"\0")
            if ends_cleanly:
                return None
        return TornTail(self.path, start, len(self.bytes) - start)

    def headers_from(self, start: int) -> Iterator[tuple[int, FrameHeader]]:
        """Searches for intact frame headers at every offset from `start` on, and yields (offset, header) for each."""
        raw = bytes(self.bytes[start:])
        magic_offset = raw.find(MAGIC)
        while magic_offset >= 0:
            header = unpack_frame_header(raw, magic_offset, self.header.salt)
            if header is not None:
                yield start + magic_offset, header
            magic_offset = raw.find(MAGIC, magic_offset + 1)


def erase_from(file: File, start: int) -> None:
    """Writes zeros from `start` to the end, durably, so that no frame of a torn tail is ever read again."""
    write_zeros(file, start, file.size())
    file.fdatasync()


def write_zeros(file: File, start: int, stop: int) -> None:
    for offset in range(start, stop, ZERO_STEP_BYTES):
        file.pwrite(ZEROS[: stop - offset], offset)


VERIFY_STEP_BYTES: Final = 1 << 20


@dataclass
class SegmentVerifier:
    """Verifies a closed segment in small steps while its log is in use. Only one thread may use it at a time."""

    file: File
    purpose: LogKind
    end: int  # the offset after the last frame
    salt: int = 0
    next_offset: int = 0
    next_seq: int = 0
    frames_verified: int = 0

    @property
    def is_done(self) -> bool:
        return self.next_offset >= self.end

    def verify_next(self) -> int:
        """Verifies the header or the next frames, and returns their size in bytes. Raises Corrupt or OSError."""
        if self.next_offset == 0:
            segment_header = unpack_segment_header(
                self.file.pread(SEGMENT_HEADER_BYTES, 0), self.file.path, self.purpose
            )
            self.salt = segment_header.salt
            self.next_seq = segment_header.first_seq
            self.next_offset = SEGMENT_HEADER_BYTES
            return SEGMENT_HEADER_BYTES
        start = self.next_offset
        raw = self.file.pread(min(VERIFY_STEP_BYTES, self.end - start), start)
        first_header = unpack_frame_header(raw, 0, self.salt)
        # The first frame may be larger than one step.
        if first_header is not None and FRAME_HEADER_BYTES + first_header.payload_bytes > len(raw):
            raw = self.file.pread(min(FRAME_HEADER_BYTES + first_header.payload_bytes, self.end - start), start)
        offset = 0
        while offset < len(raw):
            header = unpack_frame_header(raw, offset, self.salt)
            frame_bytes = FRAME_HEADER_BYTES + header.payload_bytes if header is not None else FRAME_HEADER_BYTES
            if offset + frame_bytes > len(raw) and offset:
                break  # the next step reads this frame completely
            header, _ = read_payload(raw, self.file.path, start + offset, self.salt, offset)
            if header.seq != self.next_seq:
                raise Corrupt(self.file.path, start + offset, f"frame {self.next_seq}", f"frame {header.seq}")
            self.next_seq += 1
            self.frames_verified += 1
            offset += frame_bytes
        if offset == 0:
            raise Corrupt(self.file.path, start, f"frame {self.next_seq}", "the end of the file")
        self.next_offset = start + offset
        return offset
