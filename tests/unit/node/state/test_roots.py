"""Snapshot roots are computed on a worker thread, unless very little has to be hashed."""

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.state import roots
from lastgood_server.node.state.roots import INLINE_PAGES_MAX, INLINE_ROOTS_MAX, Task
from tests.unit.node.rig import Rig


@pytest.fixture
def rig() -> Rig:
    return Rig()


@pytest.fixture
def later(rig: Rig) -> list[Task]:
    """What the thread has not come to yet."""
    tasks: list[Task] = []
    rig.machine.hasher._run_on_worker = tasks.append
    return tasks


def ask(rig: Rig, infos: list[SnapshotInfo]) -> list[bytes]:
    """The roots as they are told, some maybe later."""
    told: list[bytes] = []
    for info in infos:
        assert rig.machine.on_root(info.uid, info.id, told.append)
    return told


def work(rig: Rig, later: list[Task]) -> None:
    while later:
        later.pop(0)()
        rig.machine.poll()


def test_root_of_few_pages_is_computed_immediately(rig: Rig, later: list[Task]) -> None:
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(b"x"))]))
    (done,) = rig.apply(TakeSnapshotsOp(["a"]))
    assert len(ask(rig, done.snapshots)) == 1


def test_small_snapshot_after_an_unhashed_large_one_waits_for_the_worker(rig: Rig, later: list[Task]) -> None:
    """All of the large one was hashed in the loop: 0.4 s for 512 MiB."""
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(bytes(4096 * (INLINE_PAGES_MAX + 1))))]))
    rig.apply(TakeSnapshotsOp(["a"]))
    rig.apply(Tx("a", [(0, memoryview(b"x"))]))
    (done,) = rig.apply(TakeSnapshotsOp(["a"]))
    assert done.snapshots[0].dirty_pages == 1
    told = ask(rig, done.snapshots)
    assert told == []
    work(rig, later)
    assert told == [rig.machine.root_of(1, 2)]


def test_inline_roots_per_tick_are_limited(rig: Rig, later: list[Task]) -> None:
    """10,000 of them took 0.6 s of one tick of the loop."""
    names = [f"room-{n}" for n in range(3 * INLINE_ROOTS_MAX)]
    rig.apply(*map(CreateSpaceOp, names))
    rig.apply(*(Tx(name, [(0, memoryview(name.encode()))]) for name in names))
    (done,) = rig.apply(TakeSnapshotsOp(names))
    told = ask(rig, done.snapshots)
    assert len(told) == INLINE_ROOTS_MAX
    work(rig, later)
    assert sorted(told) == sorted(rig.machine.root_of(info.uid, info.id) for info in done.snapshots)


def test_small_snapshots_are_hashed_only_on_request(rig: Rig, later: list[Task]) -> None:
    """Most of many snapshots have gone by then. What they left to hash adds up, and is left to the thread."""
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(bytes(4096 * 2 * INLINE_PAGES_MAX)))]))
    rig.apply(TakeSnapshotsOp(["a"]))
    assert later, "much to hash is begun at once"
    work(rig, later)
    for page in range(INLINE_PAGES_MAX + 1):
        rig.apply(Tx("a", [(4096 * page, memoryview(b"x"))]))
        (done,) = rig.apply(TakeSnapshotsOp(["a"], kind="incremental"))
    assert later == [] and rig.machine.root_of(1, 2) is None
    told = ask(rig, done.snapshots)
    assert told == []
    work(rig, later)
    assert told == [rig.machine.root_of(1, done.snapshots[0].id)]


def test_node_that_is_behind_verifies_only_the_newest_automatic_snapshot(rig, later, monkeypatch) -> None:
    verified = []
    monkeypatch.setattr(roots, "_find_corrupt_pages", lambda heap, snapshot, slots: verified.append(snapshot) or ())
    rig.apply(*(CreateSpaceOp(name, policy={"baseline": 1, "lvc_delta": 1, "ring": 8}) for name in "ab"))
    rig.apply(TakeSnapshotsOp(["a"], kind="full"))
    later.pop()()  # hashes the first snapshot
    rig.machine.poll()
    slow_verification = later.pop()
    for name in "aaab":
        rig.apply(Tx(name, [(0, memoryview(b"x"))]))
        work(rig, later)
    assert not verified and len(ask(rig, [rig.machine.snapshot("a", "2")])) == 1, "roots do not wait for it"
    later.append(slow_verification)
    work(rig, later)
    assert [(snapshot.facts.space, snapshot.id) for snapshot in verified] == [("a", 1), ("a", 4), ("b", 1)]
