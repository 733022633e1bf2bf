"""A snapshot transfer fetches the pages that are corrupt locally, and marks those that no member has as lost."""

import random

import pytest

from lastgood_server.cluster.transfer.frames import SAVE_PURPOSE
from lastgood_server.node.checkpoint.scrub import ScrubReport, heap_steps
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from lastgood_server.node.pages.heap import VERIFIED, CorruptSlot
from tests.unit.cluster.transfer.nodes import WIDE, Receiver, Sender, assert_only_windows_live
from tests.unit.node.durable import DurableNode, same


async def lagging_by_a_page(tmp_path, calls):
    """A sender, and a receiver that has all of its pages but page 7, and their digests."""
    rng = random.Random(3)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": 8 << 20}), now_ms=1)
    first.apply(Tx("s", [(0, memoryview(rng.randbytes(256 * 4096)))]), now_ms=2)
    receiver = Receiver(tmp_path / "second", calls, list(first.log), limits=WIDE)
    receiver.node.checkpoint()
    first.apply(Tx("s", [(7 * 4096, memoryview(rng.randbytes(4096)))]), now_ms=3)
    return first, receiver


def rot(node, page):
    """Its bytes change after they were last compared. Returns heap and slot."""
    heap = node.heaps.get(4096)
    slot = node.machine.registry.by_name["s"].table.leaves[0].slot_of[page]
    heap.view[slot * 4096] ^= 1
    return heap, slot


async def test_corrupt_page_needed_by_undo_records_is_fetched(world, tmp_path, calls):
    """Once it ended the node."""
    first, receiver = await lagging_by_a_page(tmp_path, calls)
    heap, slot = rot(receiver.node, 7)
    sender = Sender(first, calls, world)
    await receiver.install(sender, 3)
    assert slot in heap.rotten
    same(receiver.node, first)


async def test_page_corrupted_after_planning_is_fetched(world, tmp_path, calls):
    """Found by the scrub, hours after the plan counted on it. Once it ended the node."""
    first, receiver = await lagging_by_a_page(tmp_path, calls)
    install, looked = receiver.fetcher._install, []

    def rots_first(manifest):
        if not looked:
            heap, slot = rot(receiver.node, 8)
            looked.append(heap.reverify_slot(slot))
        return install(manifest)

    receiver.fetcher._install = rots_first
    sender = Sender(first, calls, world)
    await receiver.install(sender, 3)
    assert looked == [False]
    same(receiver.node, first)
    assert_only_windows_live(receiver.node)


@pytest.mark.parametrize("noticed", [False, True])
async def test_page_that_no_member_has_is_marked_lost_and_the_rest_is_installed(world, tmp_path, calls, noticed):
    first, _ = await lagging_by_a_page(tmp_path, calls)
    first.checkpoint()
    heap, slot = rot(first, 9)
    if noticed:
        heap.reverify_slot(slot)
    receiver = Receiver(tmp_path / "empty", calls, limits=WIDE)
    await receiver.install(Sender(first, calls, world), 3)
    assert heap.rotten == {slot} and len(receiver.node.heaps.get(4096).rotten) == 1
    assert [(row.state, row.reason[:30]) for row in receiver.registry.rows()] == [
        ("done", "no member has 1 of its pages; ")
    ]
    receiver.node.close()
    again = DurableNode(str(tmp_path / "empty"), list(first.log), limits=WIDE)
    ours, theirs = (node.machine.registry.by_name["s"].table.leaves[0].slot_of for node in (again, first))
    assert all(again.heaps.get(4096).page(ours[at]) == heap.page(theirs[at]) for at in range(256) if at != 9)
    with pytest.raises(CorruptSlot):
        again.heaps.get(4096).page(ours[9])


async def restarted_with_a_corrupt_page(tmp_path, calls, purpose="install"):
    """Like `lagging_by_a_page`, after a restart of the receiver. Its page 8 is corrupt, which it has not noticed."""
    sender_node, stopped = await lagging_by_a_page(tmp_path, calls)
    rot(stopped.node, 8)
    stopped.node.close()
    return sender_node, Receiver(tmp_path / "second", calls, list(stopped.node.log), limits=WIDE, purpose=purpose)


def slots_of(node):
    return list(node.machine.registry.by_name["s"].table.leaves[0].slot_of)


async def test_catching_up_does_not_read_unchanged_pages(world, tmp_path, calls):
    sender_node, receiver = await restarted_with_a_corrupt_page(tmp_path, calls)
    await receiver.install(Sender(sender_node, calls, world), 3)
    heap = receiver.node.heaps.get(4096)
    read_pages = {page for page, slot in enumerate(slots_of(receiver.node)) if heap.flag_of[slot] & VERIFIED}
    assert read_pages <= {7}


async def test_reused_corrupt_page_is_never_read_as_data(world, tmp_path, calls):
    sender_node, receiver = await restarted_with_a_corrupt_page(tmp_path, calls)
    await receiver.install(Sender(sender_node, calls, world), 3)
    with pytest.raises(CorruptSlot):
        receiver.node.heaps.get(4096).page(slots_of(receiver.node)[8])


async def test_reused_corrupt_page_is_not_sent_to_another_node(world, tmp_path, calls):
    sender_node, receiver = await restarted_with_a_corrupt_page(tmp_path, calls)
    await receiver.install(Sender(sender_node, calls, world), 3)
    third = Receiver(tmp_path / "third", calls, limits=WIDE)
    await third.install(Sender(receiver.node, calls, world), 3)
    assert receiver.node.heaps.get(4096).rotten == {slots_of(receiver.node)[8]}
    assert third.node.heaps.get(4096).rotten == {slots_of(third.node)[8]}  # marked as lost


async def test_scrub_finds_a_reused_corrupt_page(world, tmp_path, calls):
    sender_node, receiver = await restarted_with_a_corrupt_page(tmp_path, calls)
    await receiver.install(Sender(sender_node, calls, world), 3)
    for step in filter(None, heap_steps(receiver.node.heaps, ScrubReport())):
        step.finish(step.read_data())
    assert receiver.node.heaps.get(4096).rotten == {slots_of(receiver.node)[8]}


@pytest.mark.parametrize("reason", ["known corruption", "invalid state", "cluster save"])
async def test_corrupt_unchanged_page_is_fetched(world, tmp_path, calls, reason):
    purpose = SAVE_PURPOSE if reason == "cluster save" else "install"
    sender_node, receiver = await restarted_with_a_corrupt_page(tmp_path, calls, purpose)
    receiver.is_invalid = reason == "invalid state"
    if reason == "known corruption":
        assert not receiver.node.heaps.get(4096).reverify_slot(slots_of(receiver.node)[8])
    await receiver.install(Sender(sender_node, calls, world), 3)
    same(receiver.node, sender_node)
