"""The journal's in-memory index, which needs only a few bytes per entry.

`Segment` locates entries in their files, and `RecentEntries` caches the newest ones. `RunLengthMap` stores their terms,
and the difference between each entry's log sequence number (LSN, see journal.py) and its index.
"""

from array import array
from bisect import bisect_right
from typing import Final

from lastgood_server.wal.checks import invariant
from lastgood_server.wal.disk import File

type Entry = tuple[bytes, int, int]  # command, index, term: the format of the Raft library, PySyncObj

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
        invariant(
            not self.start_indexes or index > self.start_indexes[-1],
            "a run must start after the previous run",
            index=index,
        )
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

    __slots__ = ("bytes_max", "entries", "first_index", "nbytes")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.entries: dict[int, Entry] = {}
        self.first_index = 0  # meaningless while the cache is empty
        self.nbytes = 0

    def add(self, entry: Entry) -> None:
        command, index, _ = entry
        if not self.entries:
            self.first_index = index
        self.entries[index] = entry
        self.nbytes += len(command) + ENTRY_OVERHEAD_BYTES

    def truncate_from(self, index: int, last_index: int) -> None:
        for truncated_index in range(max(index, self.first_index), last_index + 1):
            self._remove(truncated_index)

    def shrink_to_fit(self, below_index: int) -> None:
        """Evicts entries before `below_index` until the cache fits in `bytes_max`. The last entry always stays.

        All entries before `below_index` must be in their files, because evicted entries are read from there.
        """
        while self.nbytes > self.bytes_max and self.first_index < below_index and len(self.entries) > 1:
            self._remove(self.first_index)
            self.first_index += 1

    def forget_below(self, index: int) -> None:
        while self.entries and self.first_index < index:
            self._remove(self.first_index)
            self.first_index += 1

    def clear(self) -> None:
        self.entries.clear()
        self.nbytes = 0

    def _remove(self, index: int) -> None:
        entry = self.entries.pop(index, None)
        if entry is not None:
            command, _, _ = entry
            self.nbytes -= len(command) + ENTRY_OVERHEAD_BYTES
