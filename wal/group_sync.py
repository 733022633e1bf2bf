"""Group commit for the journal: writes a batch of records (a `SyncBatch`), with one fdatasync per segment.

Batches must be synced in the order of their numbers. After an I/O error, every later batch fails too, because a second
fdatasync would report success for bytes that the kernel has discarded.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from lastgood_server.wal.checks import FailStop, InvariantViolation
from lastgood_server.wal.disk import Buffer, File
from lastgood_server.wal.entry_index import Segment
from lastgood_server.wal.frame import SegmentHeader
from lastgood_server.wal.segments import SegmentDirectory


class SegmentWrite(msgspec.Struct):
    """Buffers to be written to one segment at `offset`."""

    segment: Segment
    offset: int
    buffers: list[Buffer]
    new_segment_header: SegmentHeader | None = None  # set if the segment's file must be created first


class SyncBatch(msgspec.Struct):
    """The work for one sync: make all records up to `lsn` durable, and then remove the `dropped_segments`."""

    number: int  # counts batches since the journal was opened
    lsn: int  # the last record's log sequence number, for which callers wait; restarts at 0 when the journal is opened
    seq: int  # the last frame's stored sequence number, which continues across restarts
    nbytes: int
    writes: list[SegmentWrite]
    dropped_segments: list[Segment]


INLINE_WRITE_BYTES_MAX: Final = 256 * 1024
"""The event loop writes up to this size itself, because copying to the page cache is faster than waking a thread."""


class GroupSync:
    """Makes batches of records durable, in order. Only one thread may use it at a time."""

    def __init__(self, directory: SegmentDirectory) -> None:
        self.directory = directory
        self.batches_synced = 0
        self.failure: str | None = None

    def sync(self, batch: SyncBatch) -> None:
        """Writes and syncs `batch`, and then removes its dropped segments. Raises FailStop if the disk fails."""
        self._require_next_batch(batch)
        try:
            self._write_and_sync(batch.writes)
            for segment in batch.dropped_segments:
                self.directory.drop(segment.segment_id)
            self.directory.prepare_spare()  # the file for the next segment
        except OSError as error:
            raise self._record_failure(batch, error) from error
        self.batches_synced = batch.number

    def try_write_inline(self, batch: SyncBatch) -> File | None:
        """Writes a small batch that needs just one fdatasync, and returns the file to sync before `finish_write`.

        Returns None if `sync` must do the work, which is always so for simulated files (whose `fileno` is -1).
        Raises FailStop if the disk fails.
        """
        write = batch.writes[0]
        file = write.segment.file
        is_small_append = (
            len(batch.writes) == 1 and not batch.dropped_segments and batch.nbytes <= INLINE_WRITE_BYTES_MAX
        )
        if not is_small_append or file is None or file.fileno() < 0 or not self.directory.is_spare_prepared:
            return None
        self._require_next_batch(batch)
        try:
            file.pwrite(b"".join(write.buffers), write.offset)
        except OSError as error:
            raise self._record_failure(batch, error) from error
        return file

    def finish_write(self, batch: SyncBatch, fdatasync: Callable[[], None]) -> None:
        """Completes an inline write. `fdatasync` blocks until the file is synced; its OSError becomes FailStop."""
        try:
            fdatasync()
        except OSError as error:
            raise self._record_failure(batch, error) from error
        self.batches_synced = batch.number

    def _require_next_batch(self, batch: SyncBatch) -> None:
        if self.failure is not None:
            raise FailStop("the journal has already failed", first_error=self.failure)
        if batch.number != self.batches_synced + 1:
            raise InvariantViolation("batches must be synced in order", number=batch.number)

    def _record_failure(self, batch: SyncBatch, error: OSError) -> FailStop:
        self.failure = str(error)
        return FailStop("the journal cannot be made durable", error=str(error), lsn=batch.lsn)

    def _write_and_sync(self, writes: list[SegmentWrite]) -> None:
        dirty_file: File | None = None
        for write in writes:
            segment = write.segment
            if write.new_segment_header is not None:
                if dirty_file is not None:
                    dirty_file.fdatasync()  # a segment must be durable before the next one exists
                segment.file = self.directory.create(write.new_segment_header, segment.capacity)
            if write.buffers and segment.file is not None:
                dirty_file = segment.file
                dirty_file.pwritev(write.buffers, write.offset)
        if dirty_file is not None:
            dirty_file.fdatasync()
