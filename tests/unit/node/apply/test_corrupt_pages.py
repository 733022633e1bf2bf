"""Corrupt pages do not change the results of apply, and their bytes are never read or copied."""

from random import Random

import pytest
from msgspec.structs import replace

from lastgood_server.node.log.commands import CreateSpaceOp, JointTx, RollbackOp, StagePart, TakeSnapshotsOp, Tx
from lastgood_server.node.machine import SlicedEntry
from lastgood_server.node.pages.damage import LocalCorruption, RottenPage
from lastgood_server.node.pages.heap import HASHED, VERIFIED, SlotStillCorrupt
from lastgood_server.wal.checks import InvariantViolation
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig
from tests.unit.node.rot import Rotter, begin, slot_of

PAGE = 4096


def three_pages() -> tuple[Rig, Rotter]:
    rig = Rig()
    rig.machine.host_repairs_corruption = True
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"x" * 3 * PAGE)]), TakeSnapshotsOp(["a"]))
    rig.root(rig.machine.registry.by_name["a"].uid, 1)
    return rig, Rotter(rig.heaps)


@pytest.mark.parametrize("unread", [False, True])
def test_entry_waits_for_a_corrupt_page_and_resumes_after_repair(unread):
    rig, rotter = three_pages()
    plain, _ = three_pages()
    rotter.rot(*slot_of(rig, "a", 1), unread=unread)
    operations = [Tx("a", [(page * PAGE + 4050, b"y" * 90)]) for page in (0, 1, 0)] + [Tx("a", [(2 * PAGE, b"z")])]
    job = begin(rig, *operations)
    for _ in range(3):
        assert job.step(1000) is None
    assert job.waiting and rig.machine.busy and rig.machine.waits_for is not None
    assert rig.machine.applied_index == rig.index - 1
    assert rig.machine.space("a").lvc == 1  # the first one needs page 1 as well: nothing of it has happened
    assert rig.machine.read("a", 2 * PAGE, 5).data == b"xxxxx"
    with pytest.raises(RottenPage, match="page 1 of space 'a'") as caught:
        rig.machine.read("a", PAGE, 5)
    assert caught.value.cause.is_resolved is False
    assert rotter.repair() == 1
    assert caught.value.cause.is_resolved is True
    outcomes = job.step(1000)
    assert outcomes == plain.apply(*operations) and not job.waiting and not rig.machine.busy
    assert rig.bytes_of("a") == plain.bytes_of("a")
    assert rig.machine.wal("a") == plain.machine.wal("a")
    check_references(rig.heaps)


def test_operations_before_a_corrupt_page_are_applied_once():
    rig, rotter = three_pages()
    rotter.rot(*slot_of(rig, "a", 2), unread=False)
    job = begin(rig, Tx("a", [(0, b"1")]), Tx("a", [(PAGE, b"2")]), Tx("a", [(2 * PAGE, b"3")]), TakeSnapshotsOp(["a"]))
    assert job.step(1000) is None and rig.machine.space("a").lvc == 3
    rotter.repair()
    outcomes = job.step(1000)
    assert [done.lvc for done in outcomes[:3]] == [2, 3, 4]
    assert rig.bytes_of("a")[::PAGE] == b"123"
    check_references(rig.heaps)


def test_joint_transaction_writes_nothing_until_its_last_part_is_repaired():
    rig, rotter = three_pages()
    rig.apply(CreateSpaceOp("b"))
    rotter.rot(*slot_of(rig, "a", 2), unread=False)
    job = begin(rig, JointTx([Tx("b", [(0, b"1")]), Tx("a", [(2 * PAGE, b"2")])], "7" * 32))
    assert job.step(1000) is None and rig.machine.space("b").lvc == 0
    rotter.repair()
    assert [lvc for *_, lvc in job.step(1000)[0].versions] == [1, 2]


def test_a_staged_commit_keeps_its_parts_while_it_waits():
    rig, rotter = three_pages()
    rig.apply(StagePart("s", 0, [(0, memoryview(b"s" * 2 * PAGE))]))
    rotter.rot(*slot_of(rig, "a", 1), unread=False)
    job = begin(rig, Tx("a", [], stage="s", stage_parts=1))
    assert job.step(1000) is None and job.waiting and rig.machine.space("a").lvc == 1
    rotter.repair()
    (done,) = job.step(1000)
    assert done.lvc == 2 and rig.bytes_of("a") == b"s" * 2 * PAGE + b"x" * PAGE


def test_rollback_to_an_lvc_leaves_the_space_unchanged_while_waiting():
    rig, rotter = three_pages()
    rig.apply(*[Tx("a", [(page * PAGE + 10, b"new" * 9)]) for page in range(3)], TakeSnapshotsOp(["a"]))
    rig.root(rig.machine.registry.by_name["a"].uid, 2)
    before = rig.bytes_of("a")
    rotter.rot(*slot_of(rig, "a", 0), unread=False)
    job = begin(rig, RollbackOp("a", to_lvc=1))
    while not job.waiting:
        assert job.step(1000) is None
    space = rig.machine.registry.by_name["a"]
    assert (space.state, space.lvc, space.epoch) == ("active", 4, space.uid)
    rotter.repair()
    assert rig.bytes_of("a") == before
    (done,) = job.step(1000)
    assert done.to_lvc == 1 and rig.bytes_of("a") == b"x" * 3 * PAGE
    assert rig.bytes_of("a", snapshot="2") == before
    check_references(rig.heaps)


def test_corrupt_page_halts_the_node_if_repairs_are_disabled():
    rig, rotter = three_pages()
    rig.machine.host_repairs_corruption = False
    rotter.rot(*slot_of(rig, "a", 1), unread=False)
    with pytest.raises(LocalCorruption):
        rig.apply(Tx("a", [(PAGE, b"y")]))


class WithoutShrinkingReplacements(RandomLog):
    """If a bulk replacement truncates a corrupt page, the node replaces its whole state and awaits no repair."""

    def replacement(self, space):
        replacement = super().replacement(space)
        return replace(replacement, size=max(replacement.size, space.size))


@pytest.mark.parametrize("seed", slow_after(1, range(3)))
def test_random_corruption_does_not_change_the_replicated_state(tmp_path, seed):
    """A node whose pages rot before entries and one whose pages do not: all replicated state is equal at the end."""
    random_log = WithoutShrinkingReplacements(seed).start()
    rng = Random(seed)
    node, twin = DurableNode(str(tmp_path / "a"), []), DurableNode(str(tmp_path / "b"), [])
    node.machine.host_repairs_corruption = True
    rotter, waited = Rotter(node.heaps), 0

    def apply(index: int, raw: bytes):
        nonlocal waited
        answer = node.machine.apply(index, 1, raw)
        while isinstance(answer, SlicedEntry):
            if answer.waiting:
                waited += 1
                assert rotter.repair()
            answer = answer.step(1e9) or answer
        node.machine.poll()
        return answer

    node._apply = apply
    for step in range(180):
        rotter.repair()
        known = rotter.slots()
        for heap, slot in rng.sample(known, min(len(known), rng.choice([0, 2, 30]))):
            rotter.rot(heap, slot, unread=rng.random() < 0.5)
        random_log.step(node)
        random_log.step(twin)
        if step % 20 == 19:
            rotter.repair()
            node.checkpoint()
            twin.checkpoint()
    rotter.repair()
    assert waited > 1
    assert everything(node) == everything(twin)
    node.close()
    twin.close()


def test_slot_repair_requires_a_matching_digest(tmp_path):
    rig, rotter = three_pages()
    heap, slot = slot_of(rig, "a", 1)
    told = []
    rig.heaps.set_corruption_callback(lambda heap, slot: told.append((heap, slot)))
    rotter.rot(heap, slot, unread=True)
    for _ in range(2):
        with pytest.raises(RottenPage):
            rig.bytes_of("a")
    assert told == [(heap, slot)] and heap.rotten == {slot}
    with pytest.raises(InvariantViolation):
        heap.restore({slot: b"y" * PAGE})
    assert heap.rotten == {slot} and heap.flag_of[slot] == HASHED
    heap.restore({slot: b"x" * PAGE})
    assert not heap.rotten and heap.flag_of[slot] == HASHED | VERIFIED and rig.bytes_of("a") == b"x" * 3 * PAGE


def test_repair_fails_if_the_disk_does_not_store_the_correct_bytes(monkeypatch):
    rig, rotter = three_pages()
    heap, slot = slot_of(rig, "a", 1)
    rotter.rot(heap, slot, unread=True)
    assert not heap.reverify_slot(slot)
    monkeypatch.setattr(heap, "read_slots", lambda slot: b"\0" * PAGE)
    with pytest.raises(SlotStillCorrupt, match=f"slot {slot}"):
        heap.restore({slot: b"x" * PAGE})
    assert heap.rotten == {slot} and heap.flag_of[slot] == HASHED
