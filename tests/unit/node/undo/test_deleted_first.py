"""Eviction prefers spaces that were deleted long ago, and spaces without records retain their time of last change."""

import random

import pytest

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    RaiseLevel,
    RestoreSpaceOp,
    RollbackOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import EVICT_DELETED_FIRST, THIS_BUILD, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.reads.at_time import BeforeUndoWindow, lvc_at
from lastgood_server.node.reads.long_reads import run_to_completion
from lastgood_server.node.state.registry import RECENT_DELETION_MS
from lastgood_server.node.undo import window
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, same
from tests.unit.node.rig import Rig

FIFTH = Build(EVICT_DELETED_FIRST - 1, "0.5.0")
TOTAL = 100_000
WALL_MS = 3_600_000  # ahead of the rig's clock


def raised(build: Build = THIS_BUILD) -> Rig:
    return Rig(limits=StateLimits(undo_bytes_total=TOTAL), level=build.level)


def save(rig: Rig, name: str, times: int = 1, nbytes: int = 1_000) -> None:
    for _ in range(times):
        rig.one(Tx(name, [(0, memoryview(bytes(nbytes)))]))


def records(rig: Rig) -> dict[str, int]:
    return {space.name: len(space.window) for space in rig.machine.registry.by_uid.values()}


def with_deleted_rooms(build: Build, ago_ms: int) -> list[int]:
    """Returns the records that 20 rooms, deleted last to first, and a living one keep after 30 saves of that one."""
    rig, names = raised(build), [f"room-{number}" for number in range(20)]
    rig.apply(*map(CreateSpaceOp, [*names, "living"]))
    for name in reversed(names):
        save(rig, name, 4)
        rig.now_ms += 1
        rig.one(DeleteSpaceOp(name))
    rig.now_ms += ago_ms
    save(rig, "living", 30)
    assert rig.machine.registry.undo_index.bytes <= TOTAL
    return list(records(rig).values())


def test_long_deleted_spaces_lose_their_records_first_in_the_order_of_deletion():
    assert with_deleted_rooms(THIS_BUILD, RECENT_DELETION_MS + 1) == [4] * 17 + [0] * 3 + [30]


@pytest.mark.parametrize(
    ("build", "ago_ms"), [(THIS_BUILD, RECENT_DELETION_MS - 1_000), (FIFTH, 10 * RECENT_DELETION_MS)]
)
def test_recent_deletions_and_older_levels_get_no_eviction_priority(build, ago_ms):
    *rooms, living = with_deleted_rooms(build, ago_ms)
    assert rooms == [4] * 20 and living < 30


def test_retained_pages_of_deleted_spaces_are_evicted_first():
    rig = raised()
    rig.apply(*map(CreateSpaceOp, ["plain", "dead", "living"]))
    save(rig, "plain")
    for name, nbytes in (("dead", 30_000), ("living", 40_000)):
        rig.apply(TakeSnapshotsOp([name]))
        save(rig, name, nbytes=nbytes)
        rig.one(RollbackOp(name, snapshot="1"))
    rig.apply(DeleteSpaceOp("plain"), DeleteSpaceOp("dead"))
    rig.now_ms += RECENT_DELETION_MS + 1
    save(rig, "living", nbytes=40_000)
    rig.one(RollbackOp("living", snapshot="1"))
    assert records(rig) == {"plain": 1, "dead": 0, "living": 4}


@pytest.mark.parametrize(("build", "lost"), [(FIFTH, 2), (THIS_BUILD, 10)])
def test_global_limit_evicts_an_eighth_of_a_window(build, lost):
    rig = raised(build)
    rig.one(CreateSpaceOp("busy"))
    while not rig.machine.space("busy").undo_from_lvc:
        save(rig, "busy")
    assert rig.machine.space("busy").undo_from_lvc == lost


def test_one_slice_evicts_from_few_spaces():
    rig, names = raised(), [f"room-{number}" for number in range(100)]
    rig.apply(*map(CreateSpaceOp, names))
    for name in names:
        save(rig, name, nbytes=10)
    left = [sum(records(rig).values()) for _ in rig.machine.registry.undo_index.evict_in_slices(0, TOTAL)]
    assert left == [68, 36, 4] and not any(records(rig).values())


@pytest.mark.parametrize("seed", slow_after(2, range(8)))
def test_restarts_and_packing_do_not_affect_eviction(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(window, "DELETED_SPACES_MAX", 2)
    rng, now_ms = random.Random(seed), 0
    lasting = DurableNode(str(tmp_path / "lasting"), [], level=1)
    other = DurableNode(str(tmp_path / "other"), [], level=1)
    for turn in range(400):
        name, kind = f"room-{rng.randrange(turn // 8, turn // 8 + 6)}", rng.random()
        now_ms += rng.choice([0, 0, 1, RECENT_DELETION_MS // 8])
        if turn in (0, 60):
            operations = [RaiseLevel(THIS_BUILD if turn else FIFTH)]
        elif kind < 0.15:
            operations = [DeleteSpaceOp(name), DeleteSpaceOp(f"room-{turn // 8}")]
        elif kind < 0.2:
            operations = [RestoreSpaceOp(f"room-{rng.randrange(turn // 8 + 1)}")]
        elif kind < 0.3:
            operations = [RollbackOp(name, to_lvc=1)]
        else:
            saves = (Tx(name, [(0, rng.randbytes(rng.choice([10, 10, 1_000, 9_000])))]) for _ in range(4))
            operations = [CreateSpaceOp(name), *saves]
        other.machine.registry.spaces.objects_max = 2
        for node in (lasting, other):
            node.apply(*operations, now_ms=now_ms)
        if turn % 50 == 49:
            other.checkpoint()
            other.close()
            other = DurableNode(str(tmp_path / "other"), other.log)
    assert lasting.machine.registry.undo_index.meta.emptied_through > (0, 0)
    same(other, lasting)
    lasting.close()
    other.close()


def crowd_out(rig: Rig) -> None:
    """Leaves no undo record of any other space."""
    rig.now_ms += 5_000
    rig.one(CreateSpaceOp("busy"))
    save(rig, "busy", 2, TOTAL)
    assert [name for name, many in records(rig).items() if many] == ["busy"]


def found_since(rig: Rig, at_ms: int) -> tuple[list[str], list[str]]:
    machine = rig.machine
    since = run_to_completion(
        machine.rollback_reader.find_changed_spaces_in_slices(
            "room-", at_ms, run_to_completion(machine.rollback_reader.find_counter_in_slices(at_ms)), 0
        )
    )
    return sorted(since.changed), [name for name, _, _ in since.undated_spaces]


@pytest.mark.parametrize("packed", [False, True])
def test_changes_are_detected_for_spaces_without_records(packed):
    rig, names = raised(), ["room-quiet", "room-bad", "room-quiet-deleted", "room-bad-deleted"]
    rig.machine.registry.spaces.objects_max = 0 if packed else 100
    rig.apply(*map(CreateSpaceOp, names))
    for name in names:
        rig.now_ms += 1
        save(rig, name)
    at_ms = rig.now_ms + WALL_MS
    rig.now_ms += 1  # within the same second
    save(rig, "room-bad")
    save(rig, "room-bad-deleted")
    rig.apply(DeleteSpaceOp("room-quiet-deleted"), DeleteSpaceOp("room-bad-deleted"))
    crowd_out(rig)
    while packed and len(rig.machine.registry.spaces.objects) > 1:
        rig.machine.registry.spaces.pack_oldest()
    assert run_to_completion(lvc_at(rig.machine.registry, "room-quiet", at_ms)) == 1
    assert isinstance(run_to_completion(lvc_at(rig.machine.registry, "room-bad", at_ms)), BeforeUndoWindow)
    assert found_since(rig, at_ms) == (["room-bad", "room-bad-deleted (deleted)"], [])


@pytest.mark.parametrize("packed", [False, True])
def test_version_before_the_oldest_record_is_not_resolved_for_earlier_times(packed):
    rig, times = raised(), []
    registry = rig.machine.registry
    rig.one(CreateSpaceOp("room", policy={"undo_bytes": 0}))
    for _ in range(3):
        save(rig, "room")
        times.append(rig.now_ms + WALL_MS + 2_000)
        rig.now_ms += 5_000
    if packed:
        registry.spaces.pack_oldest()
        assert not registry.spaces.objects
    found = [run_to_completion(lvc_at(registry, "room", at_ms)) for at_ms in times]
    assert found == [BeforeUndoWindow(1, 2), 2, 3]


def test_unstamped_change_is_treated_as_older_than_the_level_upgrade():
    rig = raised(FIFTH)
    rig.one(CreateSpaceOp("room-old"))
    save(rig, "room-old")
    before_ms = rig.now_ms + WALL_MS
    crowd_out(rig)
    registry = rig.machine.registry
    assert run_to_completion(lvc_at(registry, "room-old", rig.now_ms + WALL_MS)) == 1, "nothing has happened since"
    rig.now_ms += 5_000
    rig.one(RaiseLevel(THIS_BUILD))
    after_ms = rig.now_ms + WALL_MS
    rig.now_ms += 5_000
    rig.one(Tick())
    assert isinstance(run_to_completion(lvc_at(registry, "room-old", before_ms)), BeforeUndoWindow)
    assert found_since(rig, before_ms) == ([], ["room-old"])
    assert run_to_completion(lvc_at(registry, "room-old", after_ms)) == 1
    assert found_since(rig, after_ms) == ([], [])
