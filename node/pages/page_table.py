"""Page tables: leaves of 256 entries, shared between the live state and frozen ones, and copied before the first write.

An entry is (version, slot, mark). Slot 0 = absent, which is replicated state: a page written with zeros is present.
Version = LVC of the page's last change (an absent page that was once changed keeps one). Mark = number of the dirtiness
interval in which it was last written, 0 = never.

Only the table whose present generation made a leaf may write to it. No two tables of the process share a generation
number, so a frozen leaf is never mistaken for a writable one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count
from struct import Struct as Layout
from threading import get_ident
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from lastgood_server.node.pages.digest import LEAF_PAGES
from lastgood_server.node.pages.heap import MANY_PAGES, VERIFIED, Heap, runs_of
from lastgood_server.wal.checks import invariant

U64 = npt.NDArray[np.uint64]
U32 = npt.NDArray[np.uint32]
Bools = npt.NDArray[np.bool_]

BLOCK_BYTES: Final = 16 * LEAF_PAGES
SLOTS_AT: Final = 8 * LEAF_PAGES
MARKS_AT: Final = 12 * LEAF_PAGES
FROZEN: Final = 0  # owner of a read-only leaf
_generations = count(1)
NO_ENTRIES: Final = bytes(BLOCK_BYTES)
_FEW_END: Final = SLOTS_AT + 4 * 32  # end of the first 32 slots; for so few, plain Python is faster than NumPy
_NO_MORE: Final = bytes(MARKS_AT - _FEW_END)
BATCH_LEAVES: Final = 64  # compared at once, in little memory
_NO_VERSIONS: Final = bytes(SLOTS_AT)
FEW: Final = (1, 2, 4, 8, 16, 32)  # numbers of entries that a small leaf may have; all later ones are empty
ZEROS: Final = {few: (bytes(4 * (LEAF_PAGES - few)), bytes(8 * (LEAF_PAGES - few))) for few in FEW}


class Leaf:
    """256 entries in one block of bytes. Its references to slots go back to the heap when the object is freed."""

    __slots__ = (
        "block", "digest", "facts", "facts_digest", "heap", "mark_of", "numbers", "owner", "slot_of", "stamp",
        "stored_id", "version_of",
    )  # fmt: skip

    def __init__(self, heap: Heap, block: bytearray, owner: int) -> None:
        """Takes over one reference to each slot in `block`. `Leaf.adopt` adds references of its own."""
        self.heap = heap
        self.owner = owner
        self.digest: bytes | None = None  # cached once frozen, by the thread that hashed it
        self.facts_digest: bytes | None = None  # of versions and marks, for audits; as `digest`
        self.stored_id = 0  # for the checkpoint: 0 = not stored yet
        self._set_block(block)

    stamp: tuple[Leaf, int, Stamp]  # only a `Stamped` one has it
    numbers: bytes  # slots; only a `Small` one has these two
    facts: bytes  # versions, then marks

    def _set_block(self, block: bytearray) -> None:
        self.block = block
        view = memoryview(block)
        self.version_of = view[:SLOTS_AT].cast("Q")
        self.slot_of = view[SLOTS_AT:MARKS_AT].cast("I")
        self.mark_of = view[MARKS_AT:].cast("I")

    @classmethod
    def adopt(cls, heap: Heap, block: bytes | bytearray, owner: int = FROZEN) -> Leaf:
        """Makes a leaf from a copy of `block`, with references of its own to the slots."""
        leaf = cls(heap, bytearray(block), owner)
        few = leaf.few()
        if few is None:
            heap.retain(leaf.slots)
        else:
            ref_of = heap.ref_of
            for slot in few:
                ref_of[slot] += 1
        return leaf

    def few(self) -> memoryview | None:
        """The slots up to that of the last page, if they are few: most spaces are small."""
        if self.block[_FEW_END:MARKS_AT] != _NO_MORE:
            return None
        return self.slot_of[: -(-len(self.block[SLOTS_AT:_FEW_END].rstrip(b"\0")) // 4)]

    @property
    def versions(self) -> U64:
        return np.frombuffer(self.block, np.uint64, LEAF_PAGES, 0)

    @property
    def slots(self) -> U32:
        return np.frombuffer(self.block, np.uint32, LEAF_PAGES, SLOTS_AT)

    @property
    def marks(self) -> U32:
        return np.frombuffer(self.block, np.uint32, LEAF_PAGES, MARKS_AT)

    def __del__(self) -> None:
        few = self.few()  # the block of a small one, a hundred times as large, must not wait with them
        self.heap.released.append(self.slot_of if few is None else few.tobytes())


class Stamp(NamedTuple):
    """A new version for the marked entries of many leaves, one row each, and the thread that sets it."""

    marked: Bools
    version: int
    thread: int


class Stamped(Leaf):
    """A leaf that equals a frozen one except for the version of some entries. Its block is made at the first access
    (`__getattr__` is called only for missing attributes); then it is a leaf like any other.

    A rollback replaces a thousand leaves before it answers, and few of them are read soon. Only the thread that applies
    may see one: `Table.freeze` finishes them.
    """

    __slots__ = ()

    def __init__(self, origin: Leaf, owner: int, row: int, stamp: Stamp) -> None:
        self.heap = origin.heap
        self.owner = owner
        self.digest = self.facts_digest = None
        self.stored_id = 0
        self.stamp = (origin, row, stamp)

    def __getattr__(self, name: str) -> Any:
        if name not in BLOCK_MEMBERS:
            raise AttributeError(name)
        finish((self,))
        return getattr(self, name)

    def __del__(self) -> None:
        """Releases nothing: the slots belong to the leaf that it was made from."""


Leaves = dict[int, Leaf]
BLOCK_MEMBERS: Final = frozenset({"block", "version_of", "slot_of", "mark_of"})


def finish(leaves: Iterable[Leaf]) -> None:
    """Turns stamped leaves into ordinary ones, with references of their own to their slots."""
    slots = []
    heap = None
    for leaf in leaves:
        if type(leaf) in (Leaf, Small):
            continue  # finished by an access
        origin, row, (marked, version, thread) = leaf.stamp
        invariant(thread == get_ident(), "threads get finished leaves only", made_by=thread)
        leaf._set_block(bytearray(origin.block))
        leaf.versions[marked[row]] = version
        slots.append(leaf.slot_of)
        heap = leaf.heap
        leaf.__class__ = Leaf
        del leaf.stamp
    if heap is not None:
        heap.retain(np.frombuffer(b"".join(slots), np.uint32))


class Small(Leaf):
    """A frozen leaf with few entries, in a twentieth of the memory. Its block is made anew at each access."""

    __slots__ = ()

    def __init__(self, heap: Heap, slots: bytes, facts: bytes) -> None:
        """Takes over one reference to each slot."""
        self.heap = heap
        self.owner = FROZEN
        self.digest = self.facts_digest = None
        self.stored_id = 0
        self.numbers = slots
        self.facts = facts

    @property
    def block(self) -> bytearray:  # type: ignore[override]
        return block_of(self.numbers, self.facts)

    @property
    def version_of(self) -> memoryview:  # type: ignore[override]
        return memoryview(self.block)[:SLOTS_AT].cast("Q")

    @property
    def slot_of(self) -> memoryview:  # type: ignore[override]
        return memoryview(self.block)[SLOTS_AT:MARKS_AT].cast("I")

    @property
    def mark_of(self) -> memoryview:  # type: ignore[override]
        return memoryview(self.block)[MARKS_AT:].cast("I")

    def __del__(self) -> None:
        self.heap.released.append(self.numbers)


def few_entries(block: bytes | bytearray) -> tuple[bytes, bytes] | None:
    """Returns slots, versions and marks of a leaf's first entries; None if later entries are used too."""
    for few in FEW:
        quads, octets = ZEROS[few]
        if (
            block.startswith(quads, SLOTS_AT + 4 * few)
            and block.startswith(octets, 8 * few)
            and block.startswith(quads, MARKS_AT + 4 * few)
        ):
            slots = bytes(block[SLOTS_AT : SLOTS_AT + 4 * few])
            return slots, bytes(block[: 8 * few] + block[MARKS_AT : MARKS_AT + 4 * few])
    return None


def block_of(slots: bytes, facts: bytes) -> bytearray:
    """Returns the block of the leaf from which `few_entries` made these."""
    few = len(slots) // 4
    block = bytearray(BLOCK_BYTES)
    block[: 8 * few] = facts[: 8 * few]
    block[SLOTS_AT : SLOTS_AT + 4 * few] = slots
    block[MARKS_AT : MARKS_AT + 4 * few] = facts[8 * few :]
    return block


def shrink(leaf: Leaf) -> None:
    """Turns a frozen leaf that the live state no longer uses into a `Small` one, if possible. Other threads may read it
    meanwhile."""
    if type(leaf) is Leaf and (few := few_entries(leaf.block)) is not None:
        leaf.numbers, leaf.facts = few
        leaf.__class__ = Small
        for member in _BLOCK_DESCRIPTORS:
            member.__delete__(leaf)


class Few(Leaf):
    """A writable leaf with few entries, in lists, which are faster to make than a block."""

    __slots__ = ()

    mark_of: list[int]  # type: ignore[assignment]
    slot_of: list[int]  # type: ignore[assignment]
    version_of: list[int]  # type: ignore[assignment]

    def __init__(self, heap: Heap, owner: int) -> None:
        """The caller sets the entries. Takes over one reference to each slot."""
        self.heap = heap
        self.owner = owner

    def __del__(self) -> None:
        self.heap.released.append(SLOTS[len(self.slot_of)].pack(*self.slot_of))


SLOTS: Final = {few: Layout(f"<{few}I") for few in FEW}


_BLOCK_DESCRIPTORS: Final[tuple[Any, ...]] = tuple(vars(Leaf)[name] for name in sorted(BLOCK_MEMBERS))


class Table:
    """The live page table of one space, or a scratch one: leaf_no -> Leaf."""

    __slots__ = ("generation", "heap", "leaves", "stamped")

    def __init__(self, heap: Heap, leaves: Leaves | None = None) -> None:
        self.heap = heap
        self.leaves: Leaves = dict(leaves) if leaves else {}
        self.generation = next(_generations)
        self.stamped: tuple[Leaf, ...] = ()  # leaves that may be unfinished

    def finish_some(self) -> bool:
        """Finishes some stamped leaves, in half a millisecond or so. Returns whether more are left."""
        some = self.stamped[-BATCH_LEAVES:]
        self.stamped = self.stamped[:-BATCH_LEAVES]
        finish(some)
        return bool(self.stamped)

    def finish_in_slices(self) -> Iterator[None]:
        """Finishes all stamped leaves. Call it before a `freeze` that may follow a rollback. In slices."""
        while self.finish_some():
            yield

    def freeze(self) -> Leaves:
        """Returns the present leaves, which are never written again. Cheap: copies nothing, except right after a
        rollback."""
        while self.stamped:
            self.finish_some()
        self.generation = next(_generations)
        return dict(self.leaves)

    def swap(self, leaves: Leaves) -> None:
        """Replaces the table's leaves by these frozen ones."""
        self.leaves = dict(leaves)
        self.generation = next(_generations)

    def own(self, leaf_no: int) -> Leaf:
        """Returns a writable leaf: the present one if the table owns it, else a copy, or a new one."""
        leaf = self.leaves.get(leaf_no)
        if leaf is None:
            leaf = Leaf(self.heap, bytearray(NO_ENTRIES), self.generation)
        elif leaf.owner == self.generation:
            return leaf
        else:
            frozen, leaf = leaf, Leaf.adopt(self.heap, leaf.block, self.generation)
            shrink(frozen)
        self.leaves[leaf_no] = leaf
        return leaf

    def writable(self, leaf: Leaf, index: int, *, checked: bool = False) -> int:
        """Returns a slot of that entry that may be written in place. The table must own `leaf`. Raises RottenSlot
        before any effect.

        `checked`: the bytes were compared with their digest in this very step.
        """
        slot = leaf.slot_of[index]
        heap = self.heap
        if slot == 0:
            slot = heap.alloc()
            at = slot * heap.page_size
            heap.view[at : at + heap.page_size] = heap.zeros
            leaf.slot_of[index] = slot
        elif heap.ref_of[slot] != 1:
            copy = heap.copy(slot, checked=checked)
            heap.drop(slot)
            slot = leaf.slot_of[index] = copy
        elif heap.flag_of[slot] != VERIFIED:
            if checked and heap.flag_of[slot] & VERIFIED:
                heap.flag_of[slot] = VERIFIED
            else:
                heap.reopen(slot)
        return slot

    def writable_page(self, page: int) -> memoryview:
        """Returns the bytes of a page, to be written in place."""
        heap = self.heap
        start = self.writable(self.own(page >> 8), page & 255) * heap.page_size
        return heap.view[start : start + heap.page_size]

    def clear(self, leaf: Leaf, index: int) -> None:
        """Makes an entry absent. The table must own `leaf`."""
        slot = leaf.slot_of[index]
        if slot:
            leaf.slot_of[index] = 0
            self.heap.drop(slot)

    def version(self, page: int) -> int:
        """Returns the version of a page, 0 = never changed."""
        leaf = self.leaves.get(page >> 8)
        return leaf.version_of[page & 255] if leaf is not None else 0

    def read(self, start: int, stop: int) -> bytes:
        """Returns bytes [start, stop), with absent pages as zeros. Raises RottenSlot."""
        return read_leaves(self.heap, self.leaves, start, stop)


def slot_of(leaves: Leaves, page: int) -> int:
    """Returns the slot of a page, 0 for an absent one."""
    leaf = leaves.get(page >> 8)
    if type(leaf) is Small:  # without making its block
        return int.from_bytes(leaf.numbers[4 * (page & 255) :][:4], "little")
    return 0 if leaf is None else leaf.slot_of[page & 255]


def read_leaves(heap: Heap, leaves: Leaves, start: int, stop: int) -> bytes:
    """Returns bytes [start, stop) of the state with these leaves. Raises RottenSlot."""
    size = heap.page_size
    first, last = start // size, (stop - 1) // size
    if first == last:
        slot = slot_of(leaves, first)
        if slot == 0:
            return bytes(stop - start)
        if heap.flag_of[slot] != VERIFIED:
            heap.check(slot)
        at = (slot - first) * size
        return bytes(heap.view[at + start : at + stop])
    if last - first >= MANY_PAGES:
        slots = _slots_between(leaves, first, last + 1)
        heap.check_all(slots)
        views = heap.views(slots)
        views[0] = views[0][start - first * size :]
        views[-1] = views[-1][: len(views[-1]) - ((last + 1) * size - stop)]
        return b"".join(views)
    parts = []
    for page in range(first, last + 1):
        leaf = leaves.get(page >> 8)
        slot = leaf.slot_of[page & 255] if leaf is not None else 0
        low = start - page * size if page == first else 0
        high = stop - page * size if page == last else size
        parts.append(heap.page(slot)[low:high] if slot else heap.zeros[low:high])
    return b"".join(parts)


def sealed_pages(heap: Heap, leaves: Leaves, size: int) -> list[memoryview]:
    """Returns the first `size` bytes of a state whose first page has a checksum of all that matters in the others. The
    caller checks that one, so of these only unverified pages are compared with their digests. The views are valid until
    the next change. Raises RottenSlot."""
    page_size, view, flag_of, zeros = heap.page_size, heap.view, heap.flag_of, memoryview(heap.zeros)
    count, leaf = -(-size // page_size), leaves.get(0)
    invariant(count <= 256, "a sealed state lies in one leaf", size=size)
    slots = (
        [] if leaf is None else (memoryview(leaf.numbers).cast("I") if type(leaf) is Small else leaf.slot_of)[:count]
    )
    parts = [zeros] * count
    for page, slot in enumerate(slots):
        if slot:
            if not (page and flag_of[slot] & VERIFIED):
                heap.check(slot)
            parts[page] = view[(at := slot * page_size) : at + page_size]
    parts[-1] = parts[-1][: size - (count - 1) * page_size]
    return parts


def _slots_between(leaves: Leaves, first: int, stop: int) -> U32:
    """Returns the slots of the pages from `first` to before `stop`, 0 for an absent one."""
    slots = np.zeros(stop - first, np.uint32)
    for number in range(first >> 8, ((stop - 1) >> 8) + 1):
        leaf = leaves.get(number)
        if leaf is not None:
            low, high = max(first, number << 8), min(stop, (number + 1) << 8)
            slots[low - first : high - first] = leaf.slots[low - (number << 8) : high - (number << 8)]
    return slots


def blocks_of(leaves: Leaves, numbers: Iterable[int]) -> npt.NDArray[Any]:
    """Returns copies of the blocks of these leaves as rows of bytes; missing leaves have no entries."""
    joined = b"".join([leaves[n].block if n in leaves else NO_ENTRIES for n in numbers])
    return np.frombuffer(joined, np.uint8).reshape(-1, BLOCK_BYTES)


def versions_in(blocks: npt.NDArray[Any]) -> U64:
    """Returns the versions from rows of blocks, 256 in each row."""
    return blocks[:, :SLOTS_AT].view(np.uint64)


def slots_in(blocks: npt.NDArray[Any]) -> U32:
    """Returns the slots from rows of blocks, 256 in each row."""
    return blocks[:, SLOTS_AT:MARKS_AT].view(np.uint32)


def _versions_of(leaves: Leaves, numbers: list[int]) -> U64:
    joined = b"".join([leaves[n].version_of if n in leaves else _NO_VERSIONS for n in numbers])
    return np.frombuffer(joined, np.uint64).reshape(-1, LEAF_PAGES)


def pages_since(left: Leaves, right: Leaves, lvc: int) -> tuple[list[int], Bools]:
    """Returns the numbers of leaves that may differ, and for each a row of 256 marks: True where versions differ.
    `right` is the state of `left` right after `lvc`, so everything that has changed since has a higher version.

    Skips leaf objects that both share. That only saves time: the result depends on versions alone.
    """
    numbers = [n for n, leaf in left.items() if leaf is not right.get(n)]
    since = np.zeros((len(numbers), LEAF_PAGES), np.bool_)
    for start in range(0, len(numbers), BATCH_LEAVES):
        versions = _versions_of(left, numbers[start : start + BATCH_LEAVES])
        np.greater(versions, np.uint64(lvc), out=since[start : start + BATCH_LEAVES])
    return numbers, since


def used_pages(left: Leaves, right: Leaves) -> tuple[list[int], Bools]:
    """Like `pages_since`, but marks every page that is present, or was ever changed, on either side."""
    numbers = sorted(left.keys() | right.keys())
    facts = np.zeros((len(numbers), LEAF_PAGES), np.bool_)
    for start in range(0, len(numbers), BATCH_LEAVES):
        batch = numbers[start : start + BATCH_LEAVES]
        for side in (blocks_of(left, batch), blocks_of(right, batch)):
            facts[start : start + BATCH_LEAVES] |= (versions_in(side) > 0) | (slots_in(side) > 0)
    return numbers, facts


def stamp_versions(table: Table, numbers: list[int], differ: Bools, version: int) -> int:
    """Gives the marked pages of `table` that version, after a rollback. Returns how many there are."""
    leaves, owner, stamp = table.leaves, table.generation, Stamp(differ, version, get_ident())
    made = list[Leaf]()
    for row in np.flatnonzero(differ.any(axis=1)).tolist():
        number = numbers[row]
        leaf = leaves.get(number)
        if leaf is not None and leaf.owner == owner:
            leaf.versions[differ[row]] = version
            continue
        origin = leaf or Leaf(table.heap, bytearray(NO_ENTRIES), FROZEN)
        leaves[number] = stamped = Stamped(origin, owner, row, stamp)
        made.append(stamped)
    table.stamped += tuple(made)
    return int(np.count_nonzero(differ))


def ranges_of(numbers: list[int], differ: Bools) -> list[tuple[int, int]]:
    """Returns the marked pages as [first_page, count], ascending."""
    if not numbers:
        return []
    rows, columns = np.nonzero(differ)
    pages = np.asarray(numbers, np.int64)[rows] * LEAF_PAGES + columns
    if not len(pages):
        return []
    return runs_of(pages)
