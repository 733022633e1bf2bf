"""Deltas from one state of a space to an older one: for each page that differs, the words that differ, XORed.

Between two versions of a page most words are equal, so a delta is small, and smaller when compressed. Consecutive
deltas merge into one, the XOR of their XORs. Each rebuilt page is compared with its checksum, and
so is the whole state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from struct import Struct as Layout
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from isal.isal_zlib import crc32

from lastgood_server.node.pages.digest import LEAF_PAGES
from lastgood_server.node.pages.heap import VERIFIED, Heap
from lastgood_server.node.pages.page_table import Leaves, slot_of
from lastgood_server.node.state.roots import root_of_leaves
from lastgood_server.wal.checks import invariant

U64 = npt.NDArray[np.uint64]
I64 = npt.NDArray[np.int64]
U32 = npt.NDArray[np.uint32]
U16 = npt.NDArray[np.uint16]

WORD_BYTES: Final = 8
DELTA: Final = Layout(">QQQQQQQII")  # newer_lvc newer_ms lvc epoch size made_ms until_ms pages words
invariant(DELTA.size == 64, "docs/format.md, archive", delta=DELTA.size)
COLUMNS: Final = (np.uint64, np.int64, np.uint32, np.uint32, np.uint16)  # of a delta's differences, in their order
NO_SLOTS: Final = np.zeros(LEAF_PAGES, np.uint32)


PAGES_MAX: Final = 16_384  # of one delta: 64 MiB of the smallest pages are in memory then
CHAIN_PAGES_MAX: Final = 4 * PAGES_MAX
COMPARED_AT_ONCE: Final = 64  # pages: little enough for the processor's cache


class TooLarge(Exception):
    """More pages differ than may be compared or rebuilt at once."""


class BrokenDelta(Exception):
    """A page rebuilt from a delta does not have its checksum."""


class StateRef(NamedTuple):
    """A state of a space by reference, as it was at `at_ms` by the log's wall clock."""

    uid: int
    name: str
    lvc: int
    epoch: int
    size: int
    at_ms: int
    heap: Heap
    leaves: Leaves
    author: int = 0  # its author (node/tables/authors.py), 0 if unknown


def checksum_of(heap: Heap, leaves: Leaves, size: int) -> int:
    """Returns the checksum of a whole state. Raises RottenSlot."""
    if size <= heap.page_size:
        return size << 32 | crc32(heap.page(slot_of(leaves, 0)))
    return int.from_bytes(root_of_leaves(heap, leaves, size)[:8]) >> 1


class Differences(NamedTuple):
    """Differences of pages: `words` holds, page after page, the newer words XORed with the older ones."""

    words: U64
    pages: I64
    crcs: U32  # of each older page
    counts: U32  # words of each page
    places: U16  # of each word in its page


class Delta(NamedTuple):
    """Delta from the state of `newer_lvc`, made at `newer_ms`, to that of `lvc`. The older state was current from about
    `made_ms` to about `until_ms`."""

    newer_lvc: int
    newer_ms: int
    lvc: int
    epoch: int
    size: int
    made_ms: int
    until_ms: int
    differences: Differences
    checksum: int  # of the older state; 0 if an older release recorded it

    @property
    def nbytes(self) -> int:
        return DELTA.size + sum(column.nbytes for column in self.differences)


def delta_between(newer: StateRef, older: StateRef, until_ms: int) -> Delta:
    """Makes the delta between two states. Compares only pages in different slots. Raises RottenSlot, TooLarge."""
    heap, found, many = newer.heap, [], 0
    places = np.array(list(moved(newer.leaves, older.leaves)), np.int64).reshape(-1, 3)
    for start in range(0, max(1, len(places)), COMPARED_AT_ONCE):
        pages, now, then = places[start : start + COMPARED_AT_ONCE].T
        after, before = _contents(heap, now), _contents(heap, then)
        found.append(_differences(pages, after ^ before, before))
        many += len(found[-1].pages)
        if many > PAGES_MAX:
            raise TooLarge(f"more than {PAGES_MAX} pages differ")
    columns = found[0] if len(found) == 1 else Differences(*map(np.concatenate, zip(*found, strict=True)))
    checksum = checksum_of(heap, older.leaves, older.size)
    return Delta(newer.lvc, newer.at_ms, older.lvc, older.epoch, older.size, older.at_ms, until_ms, columns, checksum)


def whole(state: StateRef, until_ms: int) -> Delta:
    """Makes a delta from an empty state. Raises RottenSlot, TooLarge."""
    return delta_between(state._replace(leaves={}), state, until_ms)


def _contents(heap: Heap, slots: I64) -> U64:
    """Returns the words of each page as a row. Raises RottenSlot."""
    for slot in slots[heap.flags[slots] != VERIFIED].tolist():
        if slot:
            heap.check(slot)
    return np.frombuffer(heap.view, np.uint64).reshape(-1, heap.page_size // WORD_BYTES).take(slots, 0)


def _differences(pages: I64, rows: U64, older: U64 | U32) -> Differences:
    """Makes `Differences` from rows of XORed words, without equal pages. `older`: contents or checksums of the older
    pages."""
    words = rows.reshape(-1)
    places = words.nonzero()[0]
    counts = np.bincount(places // rows.shape[1], minlength=len(rows))
    changed = counts.nonzero()[0]
    crcs = older[changed] if older.ndim == 1 else [crc32(older[row]) for row in changed.tolist()]
    places_in = (places % rows.shape[1]).astype(np.uint16)
    return Differences(
        words[places], pages[changed], np.array(crcs, np.uint32), counts[changed].astype(np.uint32), places_in
    )


def moved(newer: Leaves, older: Leaves) -> Iterator[tuple[int, int, int]]:
    """Yields pages that lie in different slots, with both: (page, slot now, slot then)."""
    for number in sorted(newer.keys() | older.keys()):
        a, b = newer.get(number), older.get(number)
        if a is b:
            continue
        now = a.slots if a is not None else NO_SLOTS
        then = b.slots if b is not None else NO_SLOTS
        for at in (now != then).nonzero()[0].tolist():
            yield number * LEAF_PAGES + at, int(now[at]), int(then[at])


def writes_back(heap: Heap, newer: Leaves, older: Leaves, size: int) -> list[tuple[int, memoryview]]:
    """Returns the writes that turn the newer state into the older one, which has `size` bytes. Raises RottenSlot."""
    writes = []
    for page, now, then in moved(newer, older):
        before, start = heap.page(then), page * heap.page_size
        differ = (np.frombuffer(heap.page(now), np.uint64) != np.frombuffer(before, np.uint64)).nonzero()[0]
        if len(differ) and start < size:
            first, stop = int(differ[0]) * WORD_BYTES, min((int(differ[-1]) + 1) * WORD_BYTES, size - start)
            if first < stop:
                writes.append((start + first, memoryview(bytes(before[first:stop]))))
    return writes


def changed_pages(heap: Heap, newer: Leaves, older: Leaves) -> list[tuple[int, bytes]]:
    """Returns the pages of the older state that differ, as `Back` has them. Raises RottenSlot."""
    return [(page, bytes(heap.page(then)) if then else b"") for page, _, then in moved(newer, older)]


class Chain:
    """A chain of consecutive deltas, newest first, merged into one."""

    def __init__(self, page_size: int) -> None:
        self.delta: Delta | None = None  # the last one
        self._newest: Delta | None = None
        self._row_of: dict[int, int] = {}  # page -> where its XOR and its checksum are
        self._rows = np.zeros((1, page_size // WORD_BYTES), np.uint64)
        self._crcs = np.zeros(1, np.uint32)

    def add(self, delta: Delta) -> None:
        """Adds the next delta, which must begin where the chain ends. Raises TooLarge."""
        self._newest = self._newest or delta
        self.delta = delta
        words, pages, crcs, counts, places = delta.differences
        row_of = self._row_of
        rows = np.array([row_of.setdefault(page, len(row_of)) for page in pages.tolist()], np.int64)
        if len(row_of) > CHAIN_PAGES_MAX:
            raise TooLarge(f"more than {CHAIN_PAGES_MAX} pages differ along the chain")
        if len(row_of) > len(self._rows):
            more = max(len(row_of), 2 * len(self._rows)) - len(self._rows)
            self._rows = np.pad(self._rows, ((0, more), (0, 0)))
            self._crcs = np.pad(self._crcs, (0, more))
        self._rows.reshape(-1)[np.repeat(rows * self._rows.shape[1], counts) + places] ^= words
        self._crcs[rows] = crcs

    @property
    def is_long(self) -> bool:
        """Tells whether the chain has so many pages that the next delta should begin another one."""
        return len(self._row_of) >= PAGES_MAX

    def as_delta(self) -> Delta:
        """Returns the chain as one delta. It must not be empty."""
        newest, oldest = self._newest, self.delta
        if newest is None or oldest is None:
            raise ValueError("a chain without a delta")
        pages = np.array(list(self._row_of), np.int64)
        found = _differences(pages, self._rows[: len(pages)], self._crcs)
        return oldest._replace(newer_lvc=newest.newer_lvc, newer_ms=newest.newer_ms, differences=found)

    @property
    def is_from_nothing(self) -> bool:
        """Whether the chain begins with a whole state."""
        return self._newest is not None and self._newest.newer_lvc == self._newest.lvc

    def pages(self, read: Callable[[int], memoryview]) -> dict[int, bytes]:
        """Returns the pages of the older state that differ from `read(page)`, the state at the chain's beginning.
        Raises BrokenStep."""
        found = {}
        for page, row in self._row_of.items():
            before = 0 if self.is_from_nothing else np.frombuffer(read(page), np.uint64)
            content = (before ^ self._rows[row]).tobytes()
            if crc32(content) != self._crcs[row]:
                raise BrokenDelta(f"page {page} has crc {crc32(content):08x}, {self._crcs[row]:08x} was recorded")
            found[page] = content
        return found


def encode(deltas: Iterable[Delta]) -> bytes:
    """Encodes deltas in their order."""
    parts = []
    for delta in deltas:
        columns = delta.differences
        parts.append(DELTA.pack(*delta[:7], len(columns.pages), len(columns.words)))
        parts += [column.tobytes() for column in columns]
        parts.append(bytes(-2 * len(columns.places) % WORD_BYTES))
    return b"".join(parts)


def decode(raw: bytes, checksums: Iterable[int]) -> Iterator[Delta]:
    """Inverse of `encode`."""
    at, checksums = 0, iter(checksums)
    while at < len(raw):
        *facts, pages, words = DELTA.unpack_from(raw, at)
        at += DELTA.size
        columns: list[Any] = []
        for kind, many in zip(COLUMNS, (words, pages, pages, pages, words), strict=True):
            columns.append(np.frombuffer(raw, kind, many, at))
            at += columns[-1].nbytes
        at += -at % WORD_BYTES
        yield Delta._make((*facts, Differences._make(columns), next(checksums, 0)))
