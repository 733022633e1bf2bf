"""Spreads a payload over small cells with spare capacity, so that an edit writes little more than the changed bytes.

The cells have equal size and are adjacent in the space. Each cell is one run in the state's header (`placing.py`), and
the runs are in payload order. A cell that loses all its bytes stays in the header as an empty run, and is reused
nearby, because removing or inserting a run would shift, and therefore rewrite, the rest of the header.

Spare capacity is always filled with zeros, so data that was removed from a state does not remain readable. Throughout,
`old` and `new` are the payloads before and after an edit.
"""

from itertools import accumulate, pairwise
from typing import Final

type Run = tuple[int, int]  # offset in the space, length
type Writes = list[tuple[int, bytes]]

CELL_SIZES: Final = (256, 512, 1024)
CELLS_MAX: Final = 300  # in a new layout, so that the header stays within one page
NEAR_BYTES: Final = 1024  # the first search for a moved cell extends this far from its expected position
SEARCH_BYTES_MIN: Final = 32  # a shorter cell would also match in the wrong place
BORDER_BYTES: Final = 24  # the length of the pattern that locates the border between two changed cells
COMPARE_BATCH_SIZES: Final = (16, 4, 1)  # in cells
SAMPLE_COUNT: Final = 8
NEIGHBOURS_MAX: Final = 2  # at most this many neighbours are rewritten to avoid adding a cell

# Each write costs 24 bytes in the undo log, so a shorter gap between two differences is written too.
_GAP: Final = bytes(25)
_ZERO_OR_ONE: Final = b"\0" + b"\1" * 255
_int_from_bytes: Final = int.from_bytes


def cell_bytes_for(payload_bytes: int) -> int:
    return next((size for size in CELL_SIZES if payload_bytes <= CELLS_MAX * filled_bytes(size)), CELL_SIZES[-1])


def filled_bytes(cell_bytes: int) -> int:
    """Returns how much of a new cell is used."""
    return cell_bytes * 7 // 8


def cell_bytes_of(runs: tuple[Run, ...]) -> int:
    """Returns the size of the cells of a stored state, or 0 if its runs are not cells."""
    if len(runs) <= 1:
        return 0
    first_offset, _ = min(runs)
    last_offset, _ = max(runs)
    cell_bytes = (last_offset - first_offset) // (len(runs) - 1)
    return cell_bytes if cell_bytes in CELL_SIZES else 0


def spread(payload: bytes, offset: int) -> tuple[list[Run], bytes]:
    """Returns the runs of a new layout that begins at `offset`, and the content of its cells."""
    cell_bytes = cell_bytes_for(len(payload))
    used_bytes = filled_bytes(cell_bytes)
    parts = [payload[start : start + used_bytes] for start in range(0, len(payload), used_bytes)]
    runs = [(offset + number * cell_bytes, len(part)) for number, part in enumerate(parts)]
    return runs, b"".join([part.ljust(cell_bytes, b"\0") for part in parts])


def is_mostly_unchanged(new: bytes, old: bytes) -> bool:
    """Estimates from a few samples whether most cells of `old` would occur in `new`."""
    used_bytes = filled_bytes(cell_bytes_for(len(new)))
    growth_bytes = len(new) - len(old)
    misses = 0
    for number in range(SAMPLE_COUNT):
        start = max(0, len(old) - used_bytes) * (2 * number + 1) // (2 * SAMPLE_COUNT)
        low = max(0, start + min(0, growth_bytes) - NEAR_BYTES)
        high = start + max(0, growth_bytes) + used_bytes + NEAR_BYTES
        misses += new.find(old[start : start + used_bytes], low, high) < 0
        if misses >= SAMPLE_COUNT // 2:
            return False
    return True


def edit(new: bytes, old: bytes, runs: tuple[Run, ...], cell_bytes: int) -> tuple[list[Run], Writes] | None:
    """Returns the runs of `new` and the writes to its cells, given that `runs` hold `old`. Returns None if so much has
    changed that it is cheaper to write everything."""
    editor = _CellEditor(runs, cell_bytes)
    editor.match(new, old)
    if editor.are_mostly_changed():
        return None
    editor.resolve_overflows()
    return editor.runs, editor.writes(new, old)


def differences(offset: int, new: bytes, old: bytes) -> Writes:
    """Returns the writes that turn `old` into `new` at `offset`. The shorter of the two is followed by zeros."""
    changed_bits = _int_from_bytes(new, "little") ^ _int_from_bytes(old, "little")
    if not changed_bits:
        return []
    stop = (changed_bits.bit_length() + 7) // 8
    change_mask = changed_bits.to_bytes(stop, "little").translate(_ZERO_OR_ONE)
    new = new.ljust(stop, b"\0")
    writes = []
    start = change_mask.find(1)
    while (gap_start := change_mask.find(_GAP, start)) >= 0:
        writes.append((offset + start, new[start:gap_start]))
        start = change_mask.find(1, gap_start)
    writes.append((offset + start, new[start:stop]))
    return writes


class _CellEditor:
    """Assigns a new payload to existing cells. Until `resolve_overflows`, the lengths in `runs` may exceed a cell."""

    def __init__(self, runs: tuple[Run, ...], cell_bytes: int) -> None:
        self.runs = list(runs)
        self._old_runs = runs
        self._cell_bytes = cell_bytes
        self._old_starts = [0, *accumulate([length for _, length in runs])]
        self._changed_indexes: list[int] = []  # indexes in the old runs
        self._cells_to_write: dict[int, int | None] = {}  # offset -> index in the old runs, or None for a new cell

    def match(self, new: bytes, old: bytes) -> None:
        """Finds the cells whose bytes are still in the payload, and divides the rest among the other cells."""
        starts = self._old_starts
        old_view = memoryview(old)
        occurs_at = new.startswith
        shift = 0  # how far the last unchanged cell has moved within the payload
        first_unmatched = 0  # the index of the cell after that one
        index = 0
        count = len(self.runs)
        while index < count:
            if index == first_unmatched:
                # Skip the unchanged cells that have the same shift.
                for batch_size in COMPARE_BATCH_SIZES:
                    while index + batch_size <= count and occurs_at(
                        old_view[starts[index] : starts[index + batch_size]], starts[index] + shift
                    ):
                        index += batch_size
                first_unmatched = index
                if index == count:
                    break
            start = starts[index]
            stop = starts[index + 1]
            matched_end = starts[first_unmatched] + shift
            growth_bytes = len(new) - len(old) - shift
            unmatched_count = index - first_unmatched
            position = _find_cell(new, old[start:stop], matched_end, start + shift, growth_bytes, unmatched_count)
            if position >= 0 and start < stop:
                self._divide(new, old, first_unmatched, index, matched_end, position)
                shift = position - start
                first_unmatched = index + 1
            index += 1
        self._divide(new, old, first_unmatched, len(self.runs), starts[first_unmatched] + shift, len(new))

    def _divide(self, new: bytes, old: bytes, first: int, stop: int, low: int, high: int) -> None:
        """Assigns new[low:high] to the old cells from `first` to before `stop`, and keeps their borders if it can."""
        starts = self._old_starts
        runs = self.runs
        indexes = [index for index in range(first, stop) if starts[index] < starts[index + 1]]
        if not indexes and low < high:  # an insertion between two unchanged cells joins the first one
            index = max(first - 1, 0)
            _, length = runs[index]
            self._mark_changed(index, length + high - low)
        for index in indexes:
            end = high
            if index != indexes[-1]:
                _, length = runs[index]
                border = starts[index + 1]
                end = min(high, low + length)
                next_bytes = old[border : border + BORDER_BYTES]
                if not new.startswith(next_bytes, end):
                    position = new.find(next_bytes, low, min(high, end + self._cell_bytes))
                    if position >= 0:
                        end = position
            self._mark_changed(index, end - low)
            low = end

    def _mark_changed(self, index: int, length: int) -> None:
        offset, _ = self.runs[index]
        self.runs[index] = offset, length
        self._changed_indexes.append(index)
        self._cells_to_write[offset] = index

    def are_mostly_changed(self) -> bool:
        """Returns whether over two thirds of the cells changed, and under an eighth lie in unchanged pages."""
        count = len(self.runs)
        if 3 * len(self._changed_indexes) <= 2 * count:
            return False
        gaps = [high - low - 1 for low, high in pairwise([-1, *self._changed_indexes, count])]
        cells_in_unchanged_pages = sum(gap for gap in gaps if gap * self._cell_bytes >= 4096)
        return 8 * cells_in_unchanged_pages < count

    def resolve_overflows(self) -> None:
        """Moves the excess of each overfull cell into its successors or into other cells."""
        runs = self.runs
        cell_bytes = self._cell_bytes
        # Splitting a cell shifts the indexes, so the cells are identified by their offsets.
        overfull_offsets = []
        for index in self._changed_indexes:
            offset, length = runs[index]
            if length > cell_bytes:
                overfull_offsets.append(offset)
        for offset in overfull_offsets:
            index = [cell_offset for cell_offset, _ in runs].index(offset)
            _, length = runs[index]
            if length > cell_bytes and not self._try_rebalance(index):
                self._split(index)

    def _try_rebalance(self, index: int) -> bool:
        """Spreads the bytes of a cell evenly over it and its successors. Returns False if they lack the capacity."""
        runs = self.runs
        _, total_bytes = runs[index]
        for last in range(index + 1, min(index + 1 + NEIGHBOURS_MAX, len(runs))):
            _, neighbour_bytes = runs[last]
            total_bytes += neighbour_bytes
            count = last - index + 1
            if total_bytes <= count * (self._cell_bytes * 15 // 16):
                for cell_index, length in enumerate(_equal_parts(total_bytes, count), index):
                    self._resize(cell_index, length)
                return True
        return False

    def _split(self, index: int) -> None:
        used_bytes = filled_bytes(self._cell_bytes)
        _, length = self.runs[index]
        count = -(-length // used_bytes)
        for number, part_bytes in enumerate(_equal_parts(length, count)):
            if number:
                index = self._insert_after(index)
            self._resize(index, part_bytes)

    def _insert_after(self, index: int) -> int:
        """Inserts the nearest empty cell, or a newly allocated one, after `index`. Returns the index that it gets."""
        runs = self.runs
        if empty_indexes := [cell_index for cell_index, (_, length) in enumerate(runs) if not length]:
            nearest_index = min(empty_indexes, key=lambda cell_index: abs(cell_index - index))
            run = runs.pop(nearest_index)
            if nearest_index < index:
                index -= 1
        else:
            last_offset, _ = max(runs)
            offset = last_offset + self._cell_bytes
            run = offset, 0
            self._cells_to_write[offset] = None
        runs.insert(index + 1, run)
        return index + 1

    def _resize(self, index: int, length: int) -> None:
        offset, _ = self.runs[index]
        self.runs[index] = offset, length
        if offset not in self._cells_to_write:
            self._cells_to_write[offset] = [old_offset for old_offset, _ in self._old_runs].index(offset)

    def writes(self, new: bytes, old: bytes) -> Writes:
        writes: Writes = []
        start = 0
        old_starts = self._old_starts
        cells_to_write = self._cells_to_write
        for offset, length in self.runs:
            if offset in cells_to_write:
                index = cells_to_write[offset]
                old_bytes = b"" if index is None else old[old_starts[index] : old_starts[index + 1]]
                writes += differences(offset, new[start : start + length], old_bytes)
            start += length
        return writes


def _find_cell(new: bytes, cell: bytes, low: int, expected: int, growth_bytes: int, unmatched_count: int) -> int:
    """Returns the position of an old cell in `new[low:]`, or -1. `expected` is its most likely position.

    `growth_bytes` is the change in the payload's length that is not yet accounted for. `unmatched_count` is the number
    of directly preceding cells that were not found.
    """
    if new.startswith(cell, expected):
        return expected
    if len(cell) < SEARCH_BYTES_MIN:
        return -1
    position = new.find(cell, max(low, expected - NEAR_BYTES), expected + len(cell) + NEAR_BYTES)
    if position < 0 and expected + growth_bytes >= low and new.startswith(cell, expected + growth_bytes):
        return expected + growth_bytes
    # A full search is too slow for every cell, so it runs only when the count reaches a power of two.
    if position < 0 and unmatched_count >= 4 and unmatched_count.bit_count() == 1:
        return new.find(cell, low)
    return position


def _equal_parts(total_bytes: int, count: int) -> list[int]:
    return [total_bytes * (number + 1) // count - total_bytes * number // count for number in range(count)]
