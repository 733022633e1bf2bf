"""Idle spaces are packed into rows of bytes, and no result depends on which spaces are packed."""

import gc
from random import Random

import pytest
from msgspec.structs import replace

from lastgood_server.node.checkpoint.content_digest import ContentDigest
from lastgood_server.node.checkpoint.rows import LEAF, SPACE, WINDOW
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    OpenUpdateOp,
    RaiseLevel,
    RollbackOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import PACKED_SPACES, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.reads.pinned import pin_live
from lastgood_server.node.reads.undo_steps import read_recent_steps
from lastgood_server.node.state.audit import Auditor
from lastgood_server.node.state.packed_digests import small_space_digest
from lastgood_server.node.state.space_cache import UNPACKS_PER_GC
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything

THIRD = Build(PACKED_SPACES, "0.3.0")


class Audited:
    """Digests of a node's audits, over its restarts."""

    def __init__(self) -> None:
        self.digests: dict[int, bytes | None] = {}

    def listen(self, node: DurableNode) -> DurableNode:
        node.machine.audit_with(Auditor(lambda task: task(), node.machine._posted.append, self.digests.__setitem__))
        return node


def packs(node: DurableNode, objects_max: int = 0) -> DurableNode:
    """From now on every space that nobody has in hand is packed as soon as another one is used, but for so many."""
    node.machine.registry.spaces.objects_max = objects_max
    return node


def installs(node: DurableNode) -> None:
    """Its own state, as if it came from elsewhere."""
    frozen = node.machine.freeze(whole=True)
    index, checkpointer = frozen.meta.applied_index, node.checkpointer
    digest = ContentDigest().compute(frozen)
    run = checkpointer.begin_install(frozen, prev_index=index - 1, prev_term=1, digest=digest)
    checkpointer.commit_install(run)
    checkpointer.finish_install(run)
    node.work()
    packs(node)


@pytest.mark.parametrize("seed", slow_after(1, range(12)))
def test_packing_does_not_affect_results_state_or_digests(tmp_path, seed):
    """Checkpoints, prepared and whole freezes, audits and restarts come in between on the one that packs."""
    random_log = RandomLog(seed).start()
    rng = Random(seed)
    log = []
    audits, plain_audits = Audited(), Audited()
    plain = plain_audits.listen(DurableNode(str(tmp_path / "plain"), []))
    node = audits.listen(packs(DurableNode(str(tmp_path / "n"), log)))
    for _ in range(250):
        assert random_log.step(node) == random_log.step(plain)
        chance = rng.random()
        if chance < 0.1:
            node.checkpoint()
        elif chance < 0.3:
            node.machine.prepare_freeze()
        elif chance < 0.33:
            installs(node)
        elif chance < 0.38:
            node.close()
            node = audits.listen(packs(DurableNode(str(tmp_path / "n"), log), rng.choice([0, 1, 3])))
    assert everything(node) == everything(plain)
    assert audits.digests == plain_audits.digests
    node.checkpoint()
    plain.checkpoint()
    assert node.checkpointer.base == plain.checkpointer.base


@pytest.mark.parametrize("objects_max", range(6))
@pytest.mark.parametrize("end", ["confirmed", "aborted", "expired"])
def test_ending_an_update_releases_spaces_packed_during_it(tmp_path, objects_max, end):
    node = DurableNode(str(tmp_path / "n"), [])
    names = [f"s{number}" for number in range(5)]
    node.apply(*map(CreateSpaceOp, names), *[Tx(name, [(0, b"good" * 1_000)]) for name in names], now_ms=1)
    packs(node, objects_max)
    for turn in (1, 2):
        (opened,) = node.apply(OpenUpdateOp(f"v{turn}", 1_000, None, "s"), now_ms=turn * 10_000)
        for number in range(3):  # a rollback keeps the pages that it leaves, and others make room: that opens spaces
            node.apply(*[Tx(name, [(0, bytes([number]) * 20_000)]) for name in names], now_ms=turn * 10_000)
        while node.machine.prepare_freeze():
            pass
        node.checkpoint()
        asked = {"confirmed": ConfirmUpdateOp(opened.id), "aborted": AbortUpdateOp(opened.id), "expired": Tick()}
        node.apply(asked[end], now_ms=turn * 10_000 + (1_000 if end == "expired" else 999))
        registry = node.machine.registry
        assert registry.updates.find(opened.id).state == end
        for space in registry.by_name.values():
            covered = sum(snapshot.covered for snapshot in space.snapshots.values())
            assert (space.update, space.state, covered) == (0, "active", 0)


def test_excess_objects_are_packed_before_a_checkpoint(tmp_path):
    """After the level was raised all spaces are objects, and maybe nobody looks another one up."""
    log: list[bytes] = []
    node = DurableNode(str(tmp_path / "n"), log, level=PACKED_SPACES - 1)
    names = [f"s{number:03}" for number in range(200)]
    node.apply(*map(CreateSpaceOp, names), now_ms=1)
    node.apply(*[Tx(name, [(5_000, b"x")]) for name in names], now_ms=1)
    spaces = node.machine.registry.spaces
    spaces.objects_max = 10
    while node.machine.prepare_freeze():
        pass
    node.checkpoint()
    assert len(spaces.objects) == 200, "releases that know no packed spaces may still come back"
    node.apply(RaiseLevel(THIRD), now_ms=1)
    for _ in range(2):
        while node.machine.prepare_freeze():
            pass
        node.checkpoint()
    assert len(spaces.objects) == 10
    rows = {table: len(list(node.storage.store.rows(table))) for table in (SPACE, LEAF, WINDOW)}
    assert rows == {SPACE: 200, LEAF: 0, WINDOW: 0}, "what was stored in the way of before is replaced"
    expected = everything(node)
    node.close()
    node = DurableNode(str(tmp_path / "n"), log)
    assert node.replayed == 0 and everything(node) == expected


def test_small_space_with_too_many_undo_records_to_pack_has_a_packed_digest(tmp_path):
    """It is no row, but it has the digest of one."""
    node = DurableNode(str(tmp_path / "n"), [])
    node.apply(CreateSpaceOp("a"), Tx("a", [(0, b"x")]), now_ms=1)
    (image,) = node.machine.freeze(whole=True).spaces.values()
    longer = replace(image, window=replace(image.window, count=1 << 20))
    digests = {small_space_digest(image), small_space_digest(longer)}
    assert len(digests) == 2 and None not in digests


def test_unpacking_triggers_collection_of_young_objects(tmp_path, monkeypatch):
    """As many objects go as come, so by itself it would wait until there is too much for one look."""
    node = packs(DurableNode(str(tmp_path / "n"), []))
    names = [f"s{number:03}" for number in range(UNPACKS_PER_GC + 1)]
    node.apply(*map(CreateSpaceOp, names), now_ms=1)
    looks: list[int] = []
    monkeypatch.setattr("gc.collect", looks.append)
    node.apply(*[Tx(name, [(0, b"x")]) for name in names], now_ms=1)
    assert set(looks) == {1}


def test_busy_small_spaces_stay_partly_unpacked_and_untracked(tmp_path):
    node, names = DurableNode(str(tmp_path / "n"), [], limits=StateLimits()), [f"s{number}" for number in range(30)]
    node.apply(*map(CreateSpaceOp, names), now_ms=1)
    machine, spaces = node.machine, node.machine.registry.spaces
    for turn in range(1, 131):
        node.apply(*[Tx(name, [(0, bytes([turn]))]) for name in names], now_ms=turn)
        machine.take_changes()  # as the archive does
        assert machine.unsaved_space_count == len(names)
        assert machine.space("s7").lvc == machine.registry.metadata_of(spaces.uids["s8"]).lvc == turn
        if turn % 40 == 0:
            node.checkpoint()
    assert len(spaces.objects) == len(names) and not spaces.fully_unpacked
    assert not any(gc.is_tracked(part) for one in spaces.objects.values() for part in (one, one.table, one.window))
    assert [len(list(node.storage.store.rows(table))) for table in (SPACE, LEAF, WINDOW)] == [len(names), 0, 0]


def test_history_is_read_without_unpacking_even_after_a_rollback(tmp_path):
    node = packs(DurableNode(str(tmp_path / "n"), []))
    node.apply(CreateSpaceOp("a"), Tx("a", [(0, b"1")]), Tx("a", [(0, b"2")]), now_ms=1)
    node.apply(RollbackOp("a", snapshot=None, to_lvc=1), now_ms=1)
    node.apply(Tx("a", [(0, b"3")]), Tx("a", [(0, b"4")]), now_ms=1)
    registry = node.machine.registry
    while registry.spaces.pack_oldest():
        pass
    steps = read_recent_steps(registry, pin_live(registry, "a", freeze=True))
    assert [(step.lvc, step.pages[0][1][:1]) for step in steps] == [(4, b"3"), (3, b"1")]  # as far as the rollback
    assert not registry.spaces.objects
