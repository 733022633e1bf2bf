"""Handles large collections of packed spaces without unpacking them, for recovery and snapshot transfers.

A packed space is a small space that is encoded as one row of bytes. packed.py describes the sections of such a row.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from struct import Struct as Layout
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from lastgood_server.node.pages.heap import U32Array
from lastgood_server.node.state.image import SpaceImage
from lastgood_server.node.state.packed import (
    COLD_HEADER,
    LEAF,
    ROW,
    SLOT_BYTES,
    VERSION_AND_MARK_BYTES,
    AnyImage,
    Packed,
    Row,
    unpack,
)
from lastgood_server.node.undo.window import ENTRY, ENTRY_DTYPE, WINDOW_SIZE_DTYPE, UndoEntry
from lastgood_server.wal.checks import Corrupt

ROWS_PER_BATCH: Final = 16_384  # rows processed by one NumPy step

# The NumPy equivalent of ROW, whose format is a byte order character followed by one character per field.
_ROW_DTYPE: Final = np.dtype(
    {
        "names": list(Row.__struct_fields__),
        "formats": [{"B": "u1", "H": "<u2", "I": "<u4", "Q": "<u8"}[code] for code in ROW.format[1:]],
        "offsets": [Layout(ROW.format[: index + 1]).size for index in range(len(Row.__struct_fields__))],
        "itemsize": ROW.size,
    }
)


class PackedRowBatch:
    """Reads the fields of a batch of rows with vectorized NumPy operations, because there may be millions of rows.

    The rows are concatenated in one buffer. Offsets refer to that buffer, and offsets and counts are arrays with one
    element per row.
    """

    def __init__(self, encoded_rows: Sequence[bytes], path: str = "", checksum_bytes: int = 0) -> None:
        """`checksum_bytes` is the length of the checksum at the end of each row. Raises Corrupt."""
        sizes = np.fromiter(map(len, encoded_rows), np.int64, len(encoded_rows))
        if (sizes < ROW.size + checksum_bytes).any():
            raise Corrupt(path, 0, "packed spaces", "a row that is shorter than its fixed fields")
        self.ends = np.cumsum(sizes) - checksum_bytes
        self.starts = self.ends + checksum_bytes - sizes
        self._buffer = np.frombuffer(b"".join(encoded_rows), np.uint8)
        # The fixed fields of each row, as a structured array with the field names of `Row`.
        self.fixed_fields = self.gather(self.starts, ROW.size).view(_ROW_DTYPE).ravel()
        live_slot_count = self.column("live_slot_count")
        # The "other" slots are those of snapshots and undo records.
        self.other_slot_count = self.column("snapshot_slot_count") + self.column("retained_slot_count")
        self.slot_counts = live_slot_count + self.other_slot_count
        live_slots_offset = (
            self.starts + ROW.size + LEAF.size * self.column("leaves") + VERSION_AND_MARK_BYTES * live_slot_count
        )
        self.records_offset = live_slots_offset + SLOT_BYTES * live_slot_count
        self.cold_offset = self.records_offset + ENTRY.size * self.column("records")
        self.other_slots_offset = self.cold_offset + self.column("cold_bytes")
        # Each row has two runs of slots: those of the live state, and those of snapshots and undo records.
        self._slot_run_offsets = np.stack((live_slots_offset, self.other_slots_offset), 1)
        self._slot_run_counts = np.stack((live_slot_count, self.other_slot_count), 1)

    def column(self, field: str) -> npt.NDArray[np.int64]:
        """Returns one field of all rows, as integers."""
        return self.fixed_fields[field].astype(np.int64)

    def gather(self, starts: npt.NDArray[np.int64], size: int) -> npt.NDArray[np.uint8]:
        """Returns a matrix with the `size` bytes at each of the offsets in `starts`."""
        if size == 1 or not len(starts):
            return self._buffer[starts].reshape(-1, size)
        return np.lib.stride_tricks.sliding_window_view(self._buffer, size)[starts]

    def item_offsets(
        self, starts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64], size: int
    ) -> npt.NDArray[np.int64]:
        """Returns the offset of every item, where `counts[i]` adjacent items of `size` bytes begin at `starts[i]`."""
        preceding_counts = np.cumsum(counts) - counts
        return np.repeat(starts - size * preceding_counts, counts) + size * np.arange(int(counts.sum()))

    def gather_items(
        self, starts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64], size: int
    ) -> npt.NDArray[np.uint8]:
        """Returns the bytes of the items that `item_offsets` locates."""
        return self.gather(self.item_offsets(starts, counts, size), size)

    def all_slots(self) -> U32Array:
        """Returns the slots of all rows, each in the order of `Packed.slots`."""
        return self.gather(self._slot_offsets(), SLOT_BYTES).view(np.uint32).ravel()

    def _slot_offsets(self) -> npt.NDArray[np.int64]:
        return self.item_offsets(self._slot_run_offsets.ravel(), self._slot_run_counts.ravel(), SLOT_BYTES)

    def record_column(self, field: str) -> npt.NDArray[Any]:
        """Returns one field of `UndoEntry` for all undo records."""
        return (
            self.gather(self._record_field_offsets(field), ENTRY_DTYPE[field].itemsize).view(ENTRY_DTYPE[field]).ravel()
        )

    def _record_field_offsets(self, field: str) -> npt.NDArray[np.int64]:
        field_offset = Layout(ENTRY.format[: 1 + UndoEntry._fields.index(field)]).size
        return self.item_offsets(self.records_offset + field_offset, self.column("records"), ENTRY.size)

    def relocated(self, slots: npt.ArrayLike, blob_numbers: npt.ArrayLike, offsets: npt.ArrayLike) -> list[bytes]:
        """Returns copies of the rows in which the slots and the locations of the undo records are replaced.

        `slots` is in the order of `all_slots`. `blob_numbers` and `offsets` are in the order of `record_column`.
        """
        buffer = self._buffer.copy()
        for field_offsets, dtype, values in (
            (self._slot_offsets(), np.dtype("<u4"), slots),
            (self._record_field_offsets("blob"), ENTRY_DTYPE["blob"], blob_numbers),
            (self._record_field_offsets("offset"), ENTRY_DTYPE["offset"], offsets),
        ):
            # With a stride of one byte, element N of the view is the value at byte offset N.
            unaligned_view: npt.NDArray[Any] = np.ndarray(len(buffer) - dtype.itemsize + 1, dtype, buffer, strides=(1,))
            unaligned_view[field_offsets] = values
        raw = buffer.tobytes()
        return [raw[start:end] for start, end in zip(self.starts.tolist(), self.ends.tolist(), strict=True)]

    def names(self) -> list[str]:
        sizes = self._buffer[self.cold_offset].astype(np.int64)
        # Each name is read with one extra byte, which is then overwritten with a separator.
        name_bytes = self.gather_items(self.cold_offset + COLD_HEADER.size, sizes + 1, 1).ravel()
        name_bytes[np.cumsum(sizes + 1) - 1] = 0
        return name_bytes.tobytes().decode().split("\0")[:-1]


class RecoverySummary:
    """Accumulates the information about all packed spaces that recovery needs, one batch of rows at a time."""

    def __init__(self) -> None:
        self.uids: list[int] = []
        self.names: list[str] = []  # in the order of `uids`
        self.uids_with_timers_or_deletions: list[int] = []
        self.snapshot_count = 0
        self.page_bytes = 0
        self._window_sizes: list[npt.NDArray[np.void]] = []
        self._blob_numbers: list[npt.NDArray[np.uint64]] = []
        self._record_lengths: list[npt.NDArray[np.uint32]] = []

    def add(self, uids: list[int], rows: PackedRowBatch) -> None:
        """Adds the rows of further spaces."""
        fixed_fields = rows.fixed_fields
        self.uids += uids
        self.names += rows.names()
        self.uids_with_timers_or_deletions += fixed_fields["uid"][fixed_fields["has_timers_or_deletions"] != 0].tolist()
        self.snapshot_count += int(rows.column("snapshots").sum())
        self.page_bytes += int((rows.slot_counts << rows.column("page_shift")).sum())
        self._window_sizes.append(fixed_fields[list(WINDOW_SIZE_DTYPE.names or ())].astype(WINDOW_SIZE_DTYPE))
        self._blob_numbers.append(rows.record_column("blob"))
        self._record_lengths.append(rows.record_column("length"))

    @property
    def window_sizes(self) -> npt.NDArray[np.void]:
        """The size of each space's undo window, as an array of `WINDOW_SIZE_DTYPE`."""
        return np.concatenate([np.empty(0, WINDOW_SIZE_DTYPE), *self._window_sizes])

    @property
    def blob_numbers(self) -> npt.NDArray[np.uint64]:
        """For each undo record, the number of the blob (node/undo/window.py) that contains it."""
        return np.concatenate([np.empty(0, np.uint64), *self._blob_numbers])

    @property
    def record_lengths(self) -> npt.NDArray[np.uint32]:
        """The lengths of all undo records, in the order of `blob_numbers`."""
        return np.concatenate([np.empty(0, np.uint32), *self._record_lengths])


def summarize(images: Mapping[int, AnyImage]) -> RecoverySummary:
    """Builds the summary of the packed images among `images`."""
    summary = RecoverySummary()
    packed_rows = ((uid, image.raw) for uid, image in images.items() if isinstance(image, Packed))
    while batch := list(islice(packed_rows, ROWS_PER_BATCH)):
        summary.add([uid for uid, _ in batch], PackedRowBatch([raw for _, raw in batch]))
    return summary


class SpaceImages(Mapping[int, SpaceImage]):
    """Maps uids to images. A packed image is unpacked on every access, and the result is not cached."""

    def __init__(self, images: dict[int, AnyImage], summary: RecoverySummary | None = None) -> None:
        """`summary` describes the packed images, if the caller has already computed it."""
        self.images = images
        self.summary = summary

    def __getitem__(self, uid: int) -> SpaceImage:
        image = self.images[uid]
        return unpack(image) if isinstance(image, Packed) else image

    def __contains__(self, uid: object) -> bool:
        return uid in self.images

    def __iter__(self) -> Iterator[int]:
        return iter(self.images)

    def __len__(self) -> int:
        return len(self.images)


def stored_images(spaces: Mapping[int, SpaceImage]) -> Mapping[int, AnyImage]:
    """Returns a view of the same images that does not unpack the packed ones."""
    return spaces.images if isinstance(spaces, SpaceImages) else spaces
