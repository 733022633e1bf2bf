"""Reclaims disk space in the undo log by moving live records out of mostly dead ("sparse") segments.

Compaction is local to a node. It changes where a blob (a group of records; see window.py) is stored, but never which
records a space retains. It runs on the event loop, so each round has a budget of bytes to copy.

The segment of a position in the undo log is `position >> OFFSET_BITS`.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.undo.record import BlobPieces, stored_pieces
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.frame import FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES
from lastgood_server.wal.undo_log import OFFSET_BITS, UndoLog

LIVE_RATIO_MAX: Final = 0.25  # a segment with a smaller share of live records is compacted
COPY_BYTES_MAX: Final = 1 << 20  # copy budget per checkpoint; the copying runs on the event loop
READ_COST_DIVISOR: Final = 8  # reading this many bytes uses as much of the budget as copying one
# If the segments occupy more than this multiple of `undo_bytes_total`, they are also compacted between checkpoints,
# with the following threshold and budget.
OVERSIZE_FACTOR: Final = 2
OVERSIZE_LIVE_RATIO_MAX: Final = 0.6  # above 1 / OVERSIZE_FACTOR, because frames add a sixth to the shortest records
OVERSIZE_COPY_BYTES_MAX: Final = 256 << 10
_BUDGET_EXHAUSTED: Final = -1


class UndoCompactor:
    """Copies the live records out of mostly dead segments, so that those segments can be deleted."""

    def __init__(self, undo: UndoLog, blobs: Iterable[tuple[int, BlobPieces]], next_blob_no: int) -> None:
        """`blobs` has the number and pieces of each restored blob, and `next_blob_no` is the first unused number."""
        self._undo = undo
        self._next_blob_no = next_blob_no
        self._blobs_by_segment: dict[int, deque[int]] = {}  # segment -> blobs that have or had a piece there
        for blob_no, pieces in blobs:
            self._add_blob(blob_no, pieces)

    def _add_blob(self, blob_no: int, pieces: BlobPieces) -> None:
        for position, _ in stored_pieces(pieces):
            blob_numbers = self._blobs_by_segment.get(position >> OFFSET_BITS)
            if blob_numbers is None:
                blob_numbers = self._blobs_by_segment[position >> OFFSET_BITS] = deque()
            if not blob_numbers or blob_numbers[-1] != blob_no:
                blob_numbers.append(blob_no)

    def forget(self, segments: Iterable[int]) -> None:
        """Forgets segments that were dropped."""
        for segment in segments:
            self._blobs_by_segment.pop(segment, None)

    def compact_if_large(self, undo_index: UndoBook) -> None:
        """Copies a few records if the segments occupy too much disk space.

        Compacting only at checkpoints is too slow when the records of idle spaces are scattered among those of busy
        ones.
        """
        if self._undo.bytes_in_live_segments > OVERSIZE_FACTOR * undo_index.limits.undo_bytes_total:
            self._compact(
                undo_index,
                self._undo.sparse_segments(OVERSIZE_LIVE_RATIO_MAX, undo_index.dead_bytes),
                OVERSIZE_COPY_BYTES_MAX,
            )

    def compact(self, undo_index: UndoBook) -> None:
        """Compacts the segments that have few live blobs, which is cheap. It is called before a checkpoint."""
        self._compact(undo_index, sorted(self._undo.sparse_segments(LIVE_RATIO_MAX)), COPY_BYTES_MAX)

    def _compact(self, undo_index: UndoBook, segments: list[int], budget_bytes: int) -> None:
        """Copies live records out of these segments until the budget or the disk space is exhausted."""
        for blob_no in range(self._next_blob_no, undo_index.next_blob_no):
            if blob_no in undo_index.blobs:
                self._add_blob(blob_no, undo_index.blobs[blob_no].pieces)
        self._next_blob_no = undo_index.next_blob_no
        for segment in segments:
            budget_bytes = self._copy_live_records(segment, undo_index, budget_bytes)
            if budget_bytes < 0:
                return

    def _copy_live_records(self, segment: int, undo_index: UndoBook, budget_bytes: int) -> int:
        """Copies live records out of one segment. Returns the remaining budget, which is negative if work must stop."""
        undo = self._undo
        blob_numbers = self._blobs_by_segment.get(segment, deque())
        segment_capacity = undo.config.segment_bytes - SEGMENT_HEADER_BYTES
        unmoved_blobs = []
        while blob_numbers and budget_bytes >= 0:
            blob_no = blob_numbers.popleft()
            blob = undo_index.blobs.get(blob_no)
            if blob is None or all(position >> OFFSET_BITS != segment for position, _ in blob.pieces):
                continue
            unmoved_blobs.append(blob_no)
            minimum_bytes = FRAME_HEADER_BYTES + undo_index.needed_bytes(blob)
            if minimum_bytes > segment_capacity:
                continue
            if not undo.ensure_capacity(minimum_bytes):  # Checking first avoids useless reads while the disk is full.
                budget_bytes = _BUDGET_EXHAUSTED
                break
            budget_bytes -= blob.stored_bytes // READ_COST_DIVISOR
            try:
                parts = undo_index.needed_parts(blob_no)
            except Corrupt, LocalCorruption:
                continue  # The blob stays in place. The scrub or a reader will report the corruption.
            nbytes = sum(FRAME_HEADER_BYTES + len(part) for _, part in parts)
            if not undo.ensure_capacity(nbytes):
                continue
            budget_bytes -= nbytes
            undo_index.move_blob(unmoved_blobs.pop(), parts)
            self._add_blob(blob_no, undo_index.blobs[blob_no].pieces)
        blob_numbers.extendleft(reversed(unmoved_blobs))
        return budget_bytes
