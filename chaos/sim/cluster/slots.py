"""Checks invariant 3 for one life of a node: it changes no slot of the durable checkpoint or of the one being written.

Stores into a mapping can't be observed, so this compares bytes: when a checkpoint is frozen, when it is durable, when
the next one begins, and when the node ends. It detects at once if such a slot is allocated again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.pages.heap import Heap, HeapSet, distinct
from lastgood_server.node.state.packed import AnyImage, Packed

Bad = Callable[[str, str], None]
Numbers = np.ndarray[Any, Any]


class Copy(NamedTuple):
    """Slots of one heap, ascending, and their bytes, one slot after the other."""

    slots: Numbers
    numbers: frozenset[int]
    content: bytes


Kept = dict[Heap, Copy]


def slots_of(images: Mapping[int, AnyImage]) -> dict[Heap, Numbers]:
    """Every slot that the images of a state refer to, ascending."""
    found: dict[Heap, list[Numbers]] = {}
    seen: set[int] = set()
    for image in images.values():
        if isinstance(image, Packed):
            slots = np.frombuffer(image.slots, np.uint32)
            found.setdefault(image.heap, []).append(slots[slots != 0])
            continue
        tables = [image.leaves, *(s.leaves for s in image.snapshots), *image.window.retained.values()]
        for leaves in tables:
            for leaf in leaves.values():
                if id(leaf) not in seen:
                    seen.add(id(leaf))
                    slots = leaf.slots
                    found.setdefault(leaf.heap, []).append(slots[slots != 0])
    return {heap: distinct(np.concatenate(rows)) for heap, rows in found.items()}


def _content(heap: Heap, slots: Numbers) -> bytes:
    pages = np.frombuffer(heap.view, np.uint8).reshape(-1, heap.page_size)
    return pages.take(slots, axis=0).tobytes()


def _copies(slots: dict[Heap, Numbers]) -> Kept:
    return {
        heap: Copy(numbers, frozenset(numbers.tolist()), _content(heap, numbers)) for heap, numbers in slots.items()
    }


class SlotGuard:
    """Watches the heaps of one life of a node."""

    def __init__(self, name: str, heaps: HeapSet, images: Mapping[int, AnyImage], bad: Bad) -> None:
        """`images` of the durable checkpoint."""
        self._name, self._heaps, self._bad = name, heaps, bad
        self._durable: Kept = _copies(slots_of(images))
        self._writing: Kept = {}
        self._guarded: set[Heap] = set()
        self._wrap()

    def _wrap(self) -> None:
        """Looks at what heaps hand out, also those that are opened later."""
        for heap in self._heaps.heaps.values():
            self._guard(heap)
        get = self._heaps.get

        def guarded(page_size: int) -> Heap:
            heap = get(page_size)
            self._guard(heap)
            return heap

        self._heaps.get = guarded

    def _guard(self, heap: Heap) -> None:
        if heap in self._guarded:
            return
        self._guarded.add(heap)
        alloc, take, disk, size = heap.alloc, heap.take, heap.disk, heap.page_size

        def look(slot: int) -> None:
            if isinstance(disk, SimDisk):
                disk.touched(heap.path, slot * size, size)
            for what, kept in (("the durable checkpoint", self._durable), ("the one being written", self._writing)):
                copy = kept.get(heap)
                if copy is not None and slot in copy.numbers:
                    self._bad("3 slots", f"{self._name} hands out slot {slot}, which {what} refers to")

        def guarded_alloc() -> int:
            slot = alloc()
            look(slot)
            return slot

        def guarded_take(count: int) -> Numbers:
            slots = take(count)
            for slot in slots.tolist():
                look(slot)
            return slots

        heap.alloc, heap.take = guarded_alloc, guarded_take

    def frozen(self, images: Mapping[int, AnyImage], *, sound: bool) -> None:
        """A checkpoint of these begins; `sound`: no bits of this node have rotted."""
        if sound:
            self.compare("the durable checkpoint", self._durable)
        self._writing = _copies(slots_of(images))

    def durable(self, *, sound: bool) -> None:
        """It is committed."""
        if sound:
            self.compare("the checkpoint being written", self._writing)
        self._durable, self._writing = self._writing, {}

    def given_up(self) -> None:
        """It found no room."""
        self._writing = {}

    def installed(self, images: Mapping[int, AnyImage]) -> None:
        """A state from elsewhere is the durable checkpoint."""
        self._durable, self._writing = _copies(slots_of(images)), {}

    def last_look(self) -> None:
        """The node goes. Not for one whose bits have rotted."""
        self.compare("the durable checkpoint", self._durable)

    def compare(self, what: str, kept: Kept) -> None:
        for heap, copy in kept.items():
            if not len(heap.view):
                continue  # closed: a node that was asked to stop
            found, size = _content(heap, copy.slots), heap.page_size
            if found != copy.content:
                at = next(
                    at for at in range(0, len(found), size) if found[at : at + size] != copy.content[at : at + size]
                )
                slot = int(copy.slots[at // size])
                self._bad("3 slots", f"{self._name} wrote slot {slot}, which {what} refers to")
                return
