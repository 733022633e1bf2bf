"""Checks the reference counts of a node's pages against the objects that refer to them."""

import gc
from collections.abc import Iterator

import msgspec
import numpy as np

from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.pages.page_table import CompactLeaf, Leaf, SparseLeaf
from lastgood_server.node.state.packed import Packed

OWNER_TYPES = (Leaf, CompactLeaf, SparseLeaf, Packed)  # the other kinds of leaves only borrow references
ATOMIC_TYPES = frozenset({int, float, bool, str, bytes, type(None)})


def live_objects() -> Iterator[object]:
    """Yields the objects that were created since `gc.freeze`, including those that the collector does not track."""
    pending = gc.get_objects()
    seen = set()
    while pending:
        yield (parent := pending.pop())
        is_struct = issubclass(type(parent), msgspec.Struct)
        for child in msgspec.structs.astuple(parent) if is_struct else gc.get_referents(parent):
            if type(child) not in ATOMIC_TYPES and not gc.is_tracked(child) and id(child) not in seen:
                seen.add(id(child))
                pending.append(child)


def check_references(heaps: HeapSet) -> None:
    """Asserts that each slot's count equals the number of references to it, and that exactly the others are free."""
    gc.collect()
    owners = [candidate for candidate in live_objects() if type(candidate) in OWNER_TYPES]
    for heap in heaps.heaps.values():
        heap.collect()
        expected = np.zeros(heap.slots, np.int64)
        for owner in owners:
            if owner.heap is heap:
                slots = np.frombuffer(owner.slots, np.uint32) if type(owner) is Packed else np.array(owner.slot_of)
                np.add.at(expected, slots, 1)
        expected[0] = heap.refs[0]  # slot 0 stands for an absent page
        wrong = np.flatnonzero(expected != heap.refs[: heap.slots])
        assert not len(wrong), f"slots {wrong} have {expected[wrong]} references, but counts of {heap.refs[wrong]}"
        free = [*heap.free, *(slot for chunk in heap._free_arrays for slot in chunk.tolist())]
        assert len(free) == heap.free_slots
        assert sorted(free) == np.flatnonzero(expected == 0).tolist()
