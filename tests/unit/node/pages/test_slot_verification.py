"""Verifying slots in batches gives the same results as verifying them individually."""

from random import Random

import numpy as np
import pytest

from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import HASHED, VERIFIED, Heap
from lastgood_server.node.pages.slot_verification import mask_corrupt_slots, verify_slots
from tests.unit.node.pages.heaps import PAGE, make_heap

SLOTS = 700  # of which the heap gives out the last ones, or the first ones: they are neighbours anyway


@pytest.fixture
def heap() -> Heap:
    """Held slots, each with bytes of its own; none has been read since open."""
    heap, rng = make_heap(), Random(3)
    heap.ensure_free_slots(SLOTS)
    for slot in heap.take(SLOTS).tolist():
        heap.view[slot * PAGE : (slot + 1) * PAGE] = page = rng.randbytes(PAGE)
        heap.adopt(np.array([slot], np.uint32), np.frombuffer(page_digest(page), np.uint8).reshape(1, 16))
    return heap


def held(heap: Heap) -> list[int]:
    return [slot for slot in np.flatnonzero(heap.refs[: heap.slots]).tolist() if slot]


@pytest.mark.parametrize("count", [1, 5, 300, SLOTS])
def test_batch_verification_finds_exactly_the_corrupt_slots(heap: Heap, count: int) -> None:
    rng = Random(count)
    rotten = set(rng.sample(held(heap), 40))
    for slot in rotten:
        heap.view[slot * PAGE + rng.randrange(PAGE)] ^= 1
    slots = np.array(rng.sample(held(heap), count), np.uint32)
    right = [slot not in rotten for slot in slots.tolist()]
    assert verify_slots(heap, slots).tolist() == right
    assert not heap.rotten  # a look changes nothing
    assert mask_corrupt_slots(heap, slots.copy()).tolist() == [
        slot if slot not in rotten else 0 for slot in slots.tolist()
    ]
    assert heap.rotten == rotten & set(slots.tolist())
    assert [heap.flag_of[slot] == HASHED | VERIFIED for slot in slots.tolist()] == right


def test_unreadable_sector_affects_only_its_page(heap: Heap, monkeypatch: pytest.MonkeyPatch) -> None:
    read, slots = heap.read_slots, np.array(held(heap), np.uint32)
    lost = int(slots[77])
    monkeypatch.setattr(
        heap, "read_slots", lambda slot, count=1: b"" if slot <= lost < slot + count else read(slot, count)
    )
    assert slots[~verify_slots(heap, slots)].tolist() == [lost]


def test_duplicate_slots_do_not_shift_results(heap: Heap) -> None:
    first, between, last = held(heap)[10:13]
    heap.view[last * PAGE] ^= 1
    assert verify_slots(heap, np.array([first, first, last], np.uint32)).tolist() == [True, True, False]
    assert verify_slots(heap, np.array([first, between, between], np.uint32)).all()


def test_empty_batch_returns_empty_result(heap: Heap) -> None:
    assert verify_slots(heap, np.empty(0, np.uint32)).tolist() == []
