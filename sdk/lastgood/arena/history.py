"""Tracks the ring of an arena's local snapshots, without doing any I/O.

A *frame* is a slot in the pool that stores one copy of a page. A *table* maps each page of a snapshot to its frame.
Only the table of the newest snapshot is stored. Each snapshot but the oldest has an undo entry, which lists the pages
that it changed and their previous frames. Undoing the entries, newest first, yields the table of any snapshot in the
ring.

Invariant: every frame of the ring belongs either to the table or to exactly one entry. The exception is frame 0, which
contains zeros and is shared by all pages that were never written.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
import numpy.typing as npt

from lastgood.arena.errors import NoSuchSnapshot

FrameTable = npt.NDArray[np.uint32]
PageNumbers = Sequence[int] | npt.NDArray[np.int64]


class LocalSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A snapshot in the local ring of an arena.

    `number` increases over the lifetime of the arena. `at_ns` is the wall-clock time, and is for display only.
    """

    number: int
    label: str | None
    at_ns: int
    pages: int
    """Number of pages that were copied for the snapshot."""


@dataclass(slots=True)
class UndoEntry:
    """The pages that `snapshot` changed, and the frames that held them in the preceding snapshot."""

    snapshot: LocalSnapshot
    pages: Sequence[int] | npt.NDArray[np.int64]
    previous_frames: Sequence[int] | npt.NDArray[np.uint32]


class SnapshotRing:
    """A ring of at most `ring` snapshots, oldest first, whose before-images occupy at most `frames_max` frames."""

    def __init__(self, pages: int, ring: int, frames_max: int) -> None:
        self.ring = ring
        self.frames_max = frames_max
        self.table: FrameTable = np.zeros(pages, dtype=np.uint32)
        self.table_view = self.table.data  # a memoryview accesses single elements faster than NumPy does
        self.snapshots: deque[LocalSnapshot] = deque()
        self.entries: deque[UndoEntry] = deque()
        """`entries[i]` leads from `snapshots[i + 1]` back to `snapshots[i]`."""
        self.before_image_count = 0
        """The number of frames that belong to undo entries."""

    def evict_to_fit(self, page_count: int, new_snapshots: int = 1) -> list[int]:
        """Drops the oldest snapshots until `new_snapshots` with `page_count` changed pages fit into the ring.

        Returns the freed frames. The newest snapshot is never dropped.
        """
        freed_frames: list[int] = []
        while self.entries and (
            len(self.snapshots) + new_snapshots > self.ring or self.before_image_count + page_count > self.frames_max
        ):
            freed_frames.extend(self.drop_oldest())
        return freed_frames

    def drop_oldest(self) -> Sequence[int]:
        """Drops the oldest snapshot; there must be two or more. Returns the frames that only it needed."""
        self.snapshots.popleft()
        entry = self.entries.popleft()
        self.before_image_count -= len(entry.previous_frames)
        previous_frames = entry.previous_frames
        return previous_frames.tolist() if isinstance(previous_frames, np.ndarray) else previous_frames

    def add_few(self, snapshot: LocalSnapshot, pages: list[int], frames: list[int]) -> None:
        """Like `add`, but faster for a few pages."""
        table_view = self.table_view
        previous_frames = [table_view[page] for page in pages]
        for page, frame in zip(pages, frames, strict=True):
            table_view[page] = frame
        self._append(snapshot, pages, previous_frames)

    def add(self, snapshot: LocalSnapshot, pages: npt.NDArray[np.int64], frames: FrameTable) -> None:
        """Adds a snapshot in which `pages` moved to `frames`."""
        previous_frames = self.table[pages]
        self.table[pages] = frames
        self._append(snapshot, pages, previous_frames)

    def _append(self, snapshot: LocalSnapshot, pages: PageNumbers, previous_frames: Sequence[int] | FrameTable) -> None:
        if self.snapshots:
            self.entries.append(UndoEntry(snapshot, pages, previous_frames))
            self.before_image_count += len(previous_frames)
        self.snapshots.append(snapshot)

    def amend(self, snapshot: LocalSnapshot, pages: npt.NDArray[np.int64], frames: FrameTable) -> list[int]:
        """Replaces the newest snapshot by `snapshot`, in which `pages` moved to `frames`. Returns the freed frames."""
        previous_frames = self.table[pages]
        self.table[pages] = frames
        self.snapshots[-1] = snapshot
        if not self.entries:
            freed_frames: list[int] = previous_frames.tolist()
            return freed_frames
        entry = self.entries[-1]
        entry_pages = np.asarray(entry.pages, dtype=np.int64)
        is_first_change = ~np.isin(pages, entry_pages)
        self.entries[-1] = UndoEntry(
            snapshot,
            np.concatenate((entry_pages, pages[is_first_change])),
            np.concatenate((np.asarray(entry.previous_frames, dtype=np.uint32), previous_frames[is_first_change])),
        )
        self.before_image_count += int(np.count_nonzero(is_first_change))
        superseded_frames: list[int] = previous_frames[~is_first_change].tolist()
        return superseded_frames

    def find(self, selector: LocalSnapshot | int | str | None) -> int:
        """Returns the index of a snapshot in the ring. Raises NoSuchSnapshot.

        None selects the newest snapshot, and a label selects the newest one with that label.
        """
        if selector is None:
            return len(self.snapshots) - 1
        if isinstance(selector, LocalSnapshot):
            selector = selector.number
        label_or_number = selector.removeprefix("@") if isinstance(selector, str) else selector
        for ring_index in range(len(self.snapshots) - 1, -1, -1):
            snapshot = self.snapshots[ring_index]
            if label_or_number == (snapshot.label if isinstance(label_or_number, str) else snapshot.number):
                return ring_index
        number_range = f"{self.snapshots[0].number} to {self.snapshots[-1].number}"
        raise NoSuchSnapshot(f"there is no snapshot {selector!r} in the ring, which has {number_range}")

    def frames(self) -> FrameTable:
        """Returns all frames that the snapshots in the ring need, in any order."""
        return np.concatenate(
            [self.table, *(np.asarray(entry.previous_frames, dtype=np.uint32) for entry in self.entries)]
        )

    def table_of(self, ring_index: int) -> FrameTable:
        """Returns a copy of the table of the snapshot at `ring_index`."""
        table = self.table.copy()
        for entry_index in range(len(self.entries) - 1, ring_index - 1, -1):
            table[self.entries[entry_index].pages] = self.entries[entry_index].previous_frames
        return table

    def roll_back(self, ring_index: int) -> tuple[npt.NDArray[np.int64], list[int]]:
        """Drops all snapshots after `ring_index`. Returns the pages whose frames changed, and the freed frames."""
        moved_pages: list[npt.NDArray[np.int64]] = []
        freed_frames: list[int] = []
        while len(self.entries) > ring_index:
            entry = self.entries.pop()
            self.snapshots.pop()
            pages = np.asarray(entry.pages, dtype=np.int64)
            freed_frames.extend(self.table[pages].tolist())
            self.table[pages] = entry.previous_frames
            self.before_image_count -= len(entry.previous_frames)
            moved_pages.append(pages)
        return (np.unique(np.concatenate(moved_pages)) if moved_pages else np.empty(0, dtype=np.int64)), freed_frames


class SnapshotPins:
    """Prevents the reuse of the frames of snapshots that readers or commits are using.

    An *orphan* is a frame that the ring no longer needs, but that is still pinned. It is freed with its last pin.
    """

    def __init__(self, frame_count: int) -> None:
        self._frame_count = frame_count
        self._tables: dict[int, FrameTable] = {}
        self._pins_by_snapshot: dict[int, int] = {}
        self._pins_by_frame: npt.NDArray[np.uint16] = np.zeros(0, dtype=np.uint16)
        self._is_orphan: npt.NDArray[np.bool_] = np.zeros(0, dtype=bool)

    def __len__(self) -> int:
        """Number of pinned snapshots."""
        return len(self._tables)

    def table(self, number: int) -> FrameTable:
        """Returns the table of a pinned snapshot."""
        return self._tables[number]

    def add(self, number: int, table: FrameTable) -> None:
        """Adds a pin to snapshot `number`. The caller must not modify its `table` afterwards."""
        self._pins_by_snapshot[number] = self._pins_by_snapshot.get(number, 0) + 1
        if number in self._tables:
            return
        if not len(self._pins_by_frame):
            self._pins_by_frame = np.zeros(self._frame_count, dtype=np.uint16)
            self._is_orphan = np.zeros(self._frame_count, dtype=bool)
        self._tables[number] = table
        self._pins_by_frame[table] += 1  # only frame 0 can occur twice in a table

    def remove(self, number: int) -> list[int]:
        """Removes one pin. Returns the frames that are free now."""
        self._pins_by_snapshot[number] -= 1
        if self._pins_by_snapshot[number]:
            return []
        del self._pins_by_snapshot[number]
        table = self._tables.pop(number)
        self._pins_by_frame[table] -= 1
        unpinned_orphans = table[self._is_orphan[table] & (self._pins_by_frame[table] == 0)]
        self._is_orphan[unpinned_orphans] = False
        freed_frames: list[int] = unpinned_orphans.tolist()
        return freed_frames

    def defer_pinned(self, unused_frames: list[int]) -> list[int]:
        """Returns the unused frames that can be freed now. The pinned ones become orphans until `remove`."""
        if not self._tables:
            return unused_frames
        frames = np.asarray(unused_frames, dtype=np.int64)
        is_pinned = self._pins_by_frame[frames] > 0
        is_pinned[frames == 0] = False
        self._is_orphan[frames[is_pinned]] = True
        unpinned_frames: list[int] = frames[~is_pinned].tolist()
        return unpinned_frames
