"""Deltas from one state of a space to an older one: for each page that differs, the words that differ, XORed.

Between two versions of a page most words are equal, so a delta is small, and smaller when compressed. Consecutive
deltas merge into one, the XOR of their XORs. Each rebuilt page is compared with its checksum, and so is the whole
state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from struct import Struct as Layout
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from isal.isal_zlib import crc32

from lastgood_server.node.pages.digest import LEAF_PAGES, Buffer
from lastgood_server.node.pages.heap import VERIFIED, Heap
from lastgood_server.node.pages.page_table import Leaves, slot_of
from lastgood_server.node.state.roots import root_of_leaves
from lastgood_server.node.undo.record import SMALL_BYTES
from lastgood_server.wal.checks import invariant

U64 = npt.NDArray[np.uint64]
I64 = npt.NDArray[np.int64]
U32 = npt.NDArray[np.uint32]

WORD_BYTES: Final = 8
DELTA: Final = Layout(">QQQQQQQII")  # newer_lvc newer_ms lvc epoch size made_ms until_ms pages words
invariant(DELTA.size == 64, "docs/format.md, archive", delta=DELTA.size)
PADDING: Final = tuple(bytes(-2 * words % WORD_BYTES) for words in range(4))  # by the number of words, modulo 4
NO_SLOTS: Final = np.zeros(LEAF_PAGES, np.uint32)

PAGES_MAX: Final = 16_384  # of the smallest pages in memory at once: a larger delta is stored in pieces
PIECES: Final = 64  # for that many pages. Larger pieces need new memory each, which costs more than to fill it
COMPARED_AT_ONCE: Final = 64  # pages: little enough for the processor's cache
JOINED_BYTES: Final = 32 << 10  # smaller differences are merged together, because each call of NumPy costs more

_new: Final = tuple.__new__  # twice as fast as the constructor of a named tuple


class BrokenDelta(Exception):
    """A page rebuilt from a delta does not have its checksum."""


class StateRef(NamedTuple):
    """A state of a space, as it was at `at_ms` by the log's wall clock, by its frozen leaves."""

    uid: int
    name: str
    lvc: int
    epoch: int
    size: int
    at_ms: int
    heap: Heap
    leaves: Leaves

    def page(self, number: int) -> Buffer:
        """Returns the bytes of a page. Raises RottenSlot."""
        return self.heap.page(slot_of(self.leaves, number))

    def checksum(self) -> int:
        """Returns the checksum of the whole state. Raises RottenSlot."""
        if self.size <= self.heap.page_size:
            return self.size << 32 | crc32(self.page(0))
        return int.from_bytes(root_of_leaves(self.heap, self.leaves, self.size)[:8]) >> 1

    def emptied(self) -> StateRef:
        """Returns the state without its pages. The delta from there has the whole state."""
        return self._replace(leaves={})


class Pair(NamedTuple):
    """A state of a space, and the one recorded before it, which was current until `until_ms`. Without `older`, no delta
    is known that leads to the one before."""

    newer: StateRef
    older: StateRef | None
    until_ms: int


class Differences(NamedTuple):
    """Differences of pages, as the columns of docs/format.md."""

    words: bytes  # page after page, the newer words XORed with the older ones
    pages: bytes
    crcs: bytes  # of each older page
    counts: bytes  # words of each page
    places: bytes  # of each word in its page

    @property
    def page_count(self) -> int:
        return len(self.pages) // WORD_BYTES


NO_DIFFERENCES: Final = Differences(b"", b"", b"", b"", b"")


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


def pages_max(page_size: int) -> int:
    """Returns how many pages of this size may be in memory at once."""
    return max(1, PAGES_MAX * SMALL_BYTES // page_size)


def delta_of(newer: StateRef, older: StateRef, until_ms: int, differences: Differences = NO_DIFFERENCES) -> Delta:
    """Makes the delta with these differences. Raises RottenSlot."""
    facts = older.lvc, older.epoch, older.size, older.at_ms
    return Delta(newer.lvc, newer.at_ms, *facts, until_ms, differences, older.checksum())


def differences_between(newer: StateRef, older: StateRef) -> Iterator[Differences]:
    """Yields the differences in pieces of about a mebibyte of pages. Compares only pages in different slots. Raises
    RottenSlot."""
    heap, found, many = newer.heap, list[Differences](), 0
    places, most = moved(newer.leaves, older.leaves), -(-pages_max(heap.page_size) // PIECES)
    while some := list(islice(places, min(COMPARED_AT_ONCE, most))):
        pages, now, then = np.array(some, np.int64).T
        before = _contents(heap, then)
        found.append(_differences(pages, _contents(heap, now) ^ before, before))
        many += found[-1].page_count
        if many >= most:
            yield joined(found)
            found, many = [], 0
    if many:
        yield joined(found)


def joined(pieces: Sequence[Differences]) -> Differences:
    """Returns the pieces as one."""
    return pieces[0] if len(pieces) == 1 else Differences(*map(b"".join, zip(NO_DIFFERENCES, *pieces, strict=True)))


def _contents(heap: Heap, slots: I64) -> U64:
    """Returns the words of each page as a row. Raises RottenSlot."""
    if len(slots) == COMPARED_AT_ONCE:  # faster, but it gives up the GIL for each page
        heap.check_all(slots.astype(np.uint32))
    else:
        for slot in slots[heap.flags[slots] != VERIFIED].tolist():
            if slot:
                heap.check(slot)
    return np.frombuffer(heap.view, np.uint64).reshape(-1, heap.page_size // WORD_BYTES).take(slots, 0)


def _differences(pages: I64, rows: U64, older: U64 | U32) -> Differences:
    """Makes `Differences` from rows of XORed words, without equal pages. `older`: contents or checksums of the older
    pages."""
    differ = rows != 0
    counts = differ.sum(1, np.uint32)
    changed, width = counts.nonzero()[0], rows.shape[1]
    crcs = older[changed] if older.ndim == 1 else np.array([crc32(older[row]) for row in changed.tolist()], np.uint32)
    if len(rows) >= COMPARED_AT_ONCE and differ.all():  # as in a compressed file
        words, places = rows, np.tile(np.arange(width, dtype=np.uint16), len(rows))
    else:
        found = differ.reshape(-1).nonzero()[0]
        words, places = rows.take(found), found.astype(np.uint16) & (width - 1)
    columns = words, pages[changed], crcs, counts[changed], places
    return Differences(*[column.tobytes() for column in columns])


def moved(newer: Leaves, older: Leaves) -> Iterator[tuple[int, int, int]]:
    """Yields pages that lie in different slots, with both: (page, slot now, slot then)."""
    for number in sorted(newer.keys() | older.keys()):
        a, b = newer.get(number), older.get(number)
        if a is b:
            continue
        now = a.slots if a is not None else NO_SLOTS
        then = b.slots if b is not None else NO_SLOTS
        places = (now != then).nonzero()[0]
        yield from zip(
            (places + number * LEAF_PAGES).tolist(), now[places].tolist(), then[places].tolist(), strict=True
        )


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
    """Differences of consecutive deltas, newest first, merged into one."""

    def __init__(self, page_size: int) -> None:
        self._pages_max = pages_max(page_size)
        self._row_of: dict[int, int] = {}  # page -> where its XOR and its checksum are
        self._rows = np.zeros((1, page_size // WORD_BYTES), np.uint64)
        self._crcs = np.zeros(1, np.uint32)
        self._small: list[Differences] = []  # not merged yet
        self._small_bytes = 0

    def add(self, differences: Differences) -> None:
        """Adds the differences of the next delta, or a piece of them."""
        nbytes = len(differences.words)
        if self._small_bytes + nbytes > JOINED_BYTES:
            self._merge()
        self._small.append(differences)
        self._small_bytes += nbytes
        if nbytes > JOINED_BYTES:
            self._merge()

    def _merge(self) -> None:
        some, self._small, self._small_bytes = self._small, [], 0
        if not some:
            return
        words, pages, crcs, counts, places = joined(some)
        row_of = self._row_of
        rows = np.array([row_of.setdefault(page, len(row_of)) for page in memoryview(pages).cast("Q")], np.int64)
        if len(row_of) > len(self._rows):
            more = max(len(row_of), min(2 * len(self._rows), self._pages_max)) - len(self._rows)
            self._rows = np.concatenate((self._rows, np.zeros((more, self._rows.shape[1]), np.uint64)))
            self._crcs = np.concatenate((self._crcs, np.zeros(more, np.uint32)))
        at = (rows * self._rows.shape[1]).repeat(np.frombuffer(counts, np.uint32)) + np.frombuffer(places, np.uint16)
        if len(some) == 1:
            self._rows.reshape(-1)[at] ^= np.frombuffer(words, np.uint64)
        else:  # a word may come more than once
            np.bitwise_xor.at(self._rows.reshape(-1), at, np.frombuffer(words, np.uint64))
        self._crcs[rows] = np.frombuffer(crcs, np.uint32)  # the last one of a page stays

    @property
    def is_long(self) -> bool:
        """Tells whether the chain has so many pages that the next delta should begin another one."""
        return len(self._row_of) >= self._pages_max

    def differences(self) -> Differences:
        """Returns the differences of the whole chain."""
        self._merge()
        pages = np.array(list(self._row_of), np.int64)
        return _differences(pages, self._rows[: len(pages)], self._crcs)

    def pages(self, read: Callable[[int], Buffer], *, checked: bool = True) -> dict[int, bytes]:
        """Returns the pages at the chain's end that differ from `read(page)`, the state at its beginning. Raises
        BrokenDelta. Not `checked` where deltas were added that lead the other way."""
        self._merge()
        found = {}
        for page, row in self._row_of.items():
            content = (np.frombuffer(read(page), np.uint64) ^ self._rows[row]).tobytes()
            if checked and crc32(content) != self._crcs[row]:
                raise BrokenDelta(f"page {page} has crc {crc32(content):08x}, {self._crcs[row]:08x} was recorded")
            found[page] = content
        return found


def merged(run: Sequence[Delta], page_size: int) -> Iterator[Delta]:
    """Merges consecutive deltas, oldest first, into one; into several if many pages differ."""
    if len(run) == 1:  # as with most spaces
        yield run[0]
        return
    chain, newest = Chain(page_size), run[-1]
    for at in range(len(run) - 1, -1, -1):
        chain.add(run[at].differences)
        if not at or chain.is_long:
            yield Delta(newest.newer_lvc, newest.newer_ms, *run[at][2:7], chain.differences(), run[at].checksum)
            chain, newest = Chain(page_size), run[at - 1]


def encode(delta: Delta) -> bytes:
    """Returns the bytes of a delta, without its checksum."""
    columns = delta.differences
    words = len(columns.words) // WORD_BYTES
    return b"".join((DELTA.pack(*delta[:7], columns.page_count, words), *columns, PADDING[words & 3]))


def decode(raw: bytes, checksums: Iterable[int] = ()) -> list[Delta]:
    """Returns the deltas whose bytes follow each other in `raw`."""
    found: list[Delta] = []
    at, checksums = 0, iter(checksums)
    while at < len(raw):
        *facts, pages, words = DELTA.unpack_from(raw, at)
        at += 64
        pages_at = at + 8 * words
        crcs_at = pages_at + 8 * pages
        counts_at = crcs_at + 4 * pages
        places_at = counts_at + 4 * pages
        stop = places_at + 2 * words
        columns = (
            raw[at:pages_at], raw[pages_at:crcs_at], raw[crcs_at:counts_at], raw[counts_at:places_at],
            raw[places_at:stop],
        )  # fmt: skip
        found.append(_new(Delta, (*facts, _new(Differences, columns), next(checksums, 0))))
        at = (stop + 7) & -8
    return found
