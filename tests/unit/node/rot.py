"""Damages stored pages and files, and runs the scrub that finds them."""

from pathlib import Path

import numpy as np

from lastgood_server.node.checkpoint.scrub import Steps
from lastgood_server.node.log.commands import encode_command
from lastgood_server.node.machine import SlicedEntry
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import HASHED, Heap, HeapSet
from tests.unit.node.rig import Rig


class Rotter:
    """Flips bits in slots that have a digest, and puts them right again."""

    def __init__(self, heaps: HeapSet) -> None:
        self.heaps = heaps
        self.right: dict[tuple[Heap, int], bytes] = {}

    def slots(self) -> list[tuple[Heap, int]]:
        found = []
        for heap in self.heaps.heaps.values():
            used = (heap.refs[: heap.slots] > 0) & (heap.flags[: heap.slots] & HASHED > 0)
            found += [(heap, int(slot)) for slot in np.flatnonzero(used) if slot]
        return found

    def rot(self, heap: Heap, slot: int, *, unread: bool) -> None:
        at = slot * heap.page_size
        self.right.setdefault((heap, slot), bytes(heap.view[at : at + heap.page_size]))
        heap.view[at + 17] ^= 4
        if unread:
            heap.flag_of[slot] = HASHED

    def repair(self) -> int:
        """Everything that is still rotten; how many slots that were."""
        right: dict[Heap, dict[int, bytes]] = {}
        for (heap, slot), page in self.right.items():
            if heap.ref_of[slot] and heap.flag_of[slot] & HASHED and page_digest(page) == heap.digests[slot].tobytes():
                right.setdefault(heap, {})[slot] = page
        for heap, pages in right.items():
            heap.restore(pages)
        self.right.clear()
        return sum(map(len, right.values()))


def slot_of(rig: Rig, name: str, page: int) -> tuple[Heap, int]:
    space = rig.machine.registry.by_name[name]
    return space.heap, space.table.leaves[page >> 8].slot_of[page & 255]


def begin(rig: Rig, *operations) -> SlicedEntry:
    rig.index += 1
    job = rig.machine.apply(
        rig.index, 1, encode_command(operations, stamp_ms=rig.now_ms, wall_ms=rig.now_ms + 3_600_000)
    )
    assert isinstance(job, SlicedEntry)
    return job


def run(steps: Steps, between=lambda: None) -> None:
    for step in steps:
        if step is not None:
            found = step.read_data()
            between()
            step.finish(found)


def flip(path: Path, offset: int, mask: int = 8) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ mask]))
