"""Replacing many pages together has the same effect as writing them one by one."""

import random

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from lastgood_server.node.writes.transact import touch_page
from lastgood_server.node.writes.whole_pages import read_before_image, replace_pages
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig

PAGE = 4096
PAGES = 24


def with_history(seed: int) -> Rig:
    """A space with pages that a snapshot shares, pages of its own, and absent ones."""
    chance, rig = random.Random(seed), Rig()
    rig.apply(CreateSpaceOp("a"))
    for _ in range(2):
        for page in chance.sample(range(PAGES), 8):
            rig.one(Tx("a", [(page * PAGE, chance.randbytes(PAGE))]))
        rig.one(TakeSnapshotsOp(["a"]))
    for page in chance.sample(range(PAGES), 4):
        rig.one(Tx("a", [(page * PAGE, b"own")]))
    return rig


@pytest.mark.parametrize("seed", range(8))
def test_vectorized_replacement_equals_page_by_page_writes(seed):
    block = random.Random(seed).randbytes(PAGES * PAGE)
    seen = []
    for together in (True, False):
        rig = with_history(seed)
        before = rig.bytes_of("a")
        snapshots = [rig.bytes_of("a", snapshot=str(one)) for one in (1, 2)]
        space = rig.machine.registry.by_name["a"]
        lvc, touched = space.lvc + 1, []
        leaf = space.table.writable_leaf(0)
        touch_page(space, leaf, 5, lvc, touched)  # by an earlier range of the same transaction
        if together:
            image, missing = read_before_image(space.heap, leaf.slots, len(before))
            assert image + bytes(missing) == before
            replace_pages(space, leaf, 0, memoryview(block), lvc, touched)
        else:
            for page in range(PAGES):
                slot = touch_page(space, leaf, page, lvc, touched)
                space.heap.view[slot * PAGE : (slot + 1) * PAGE] = block[page * PAGE : (page + 1) * PAGE]
        assert space.table.read(0, len(block)) == block
        assert [rig.bytes_of("a", snapshot=str(one)) for one in (1, 2)] == snapshots
        check_references(rig.heaps)
        seen.append((b"".join(touched), space.context(), space.pages, bytes(leaf.version_of), bytes(leaf.mark_of)))
    assert seen[0] == seen[1]


def test_absent_pages_at_the_end_of_an_image_are_only_counted():
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    rig.one(Tx("a", [(3 * PAGE, b"x" * PAGE)], size=9 * PAGE + 7))
    space = rig.machine.registry.by_name["a"]
    slots = space.table.writable_leaf(0).slots
    assert read_before_image(space.heap, slots, 9 * PAGE + 7) == (bytes(3 * PAGE) + b"x" * PAGE, 5 * PAGE + 7)
    assert read_before_image(space.heap, slots, 3 * PAGE + 5) == (bytes(3 * PAGE) + b"xxxxx", 0)
    assert read_before_image(space.heap, slots[4:], PAGE) == (b"", PAGE)
    assert read_before_image(space.heap, slots, 0) == (b"", 0)
