"""A rollback of many spaces to a time restores their states despite concurrent changes, and can be undone."""

import random
from collections.abc import Callable

import pytest

from lastgood_server.node.log.commands import (
    BulkSnapshotOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    PastMoment,
    PrepareSpacesOp,
    RecallSpacesOp,
    Replacement,
    RestoreSpaceOp,
    RollbackSpacesOp,
    RollbackTargetState,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
    pack_pages,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import NoResult, Refusal, SpacesRolledBack
from lastgood_server.node.reads import changed_since as sinces
from lastgood_server.node.reads.long_reads import run_to_completion
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.rollback.count import changes_since
from lastgood_server.node.rollback.many_spaces import copy_at_bulk_snapshot
from lastgood_server.node.rollback.planning import PREPARATION_OUTDATED
from lastgood_server.node.snapshots.take import ROLLBACK_PREPARATION_MS_MAX
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig

WALL_MS = 3_600_000  # ahead of the rig's clock


class World:
    """Spaces whose names begin with `a` and `b`, and what all of them hold."""

    def __init__(self, seed: int = 0, many: int = 1_024) -> None:
        self.rig, self.rng = Rig(limits=StateLimits(update_spaces_max=many)), random.Random(seed)
        self.at_ms = 0  # what was deleted before that is not restored
        self.packs = 0.0  # the chance that a state waits for its space

    def all(self) -> dict[str, bytes]:
        return {info.name: self.rig.bytes_of(info.name) for info in self.rig.machine.list_spaces(limit=1_000)}

    def change(self) -> None:
        rig, rng = self.rig, self.rng
        rig.now_ms += rng.choice([1, 100, 30_000])
        name = rng.choice("ab") + rng.choice("123456")
        there = self.all()
        if name not in there:
            late = [space for space in rig.machine.deleted_spaces(name) if space.deleted_ms > self.at_ms]
            rig.one(RestoreSpaceOp(name) if late and rng.random() < 0.3 else CreateSpaceOp(name))
        elif rng.random() < 0.1:
            rig.one(DeleteSpaceOp(name))
        elif rng.random() < 0.1:
            rig.one(TakeSnapshotsOp(prefix=name[0], label="x"))
        elif rng.random() < 0.05 and all(space.deleted_ms > self.at_ms for space in rig.machine.deleted_spaces("")):
            rig.one(RollbackSpacesOp("@x", name[0]))
        else:
            rig.one(Tx(name, [(rng.randrange(9_000), memoryview(rng.randbytes(9)))]))

    def turn(
        self, prefix: str, at_ms: int, was: dict[str, bytes], between: Callable[[], object], *, keep_new: bool = False
    ) -> SpacesRolledBack | Refusal:
        """As the leader does it; what it was is taken from `was`."""
        rig, machine = self.rig, self.rig.machine
        counter = run_to_completion(machine.rollback_reader.find_counter_in_slices(at_ms))
        snapshot_index = rig.one(BulkSnapshotOp(prefix, counter)).index
        between()
        since = run_to_completion(
            machine.rollback_reader.find_changed_spaces_in_slices(prefix, at_ms, counter, snapshot_index)
        )
        if isinstance(since, Refusal):
            return since
        take, small, packed = machine.registry.bulk.snapshot_at_index(snapshot_index), [], []
        for name in [*since.changed, *(name for name, _, _ in since.undated_spaces)]:
            space = machine.registry.by_name[name]
            text, base = (
                was[name.removesuffix(" (deleted)")],
                copy_at_bulk_snapshot(machine.registry, space, take.seq).lvc,
            )
            writes = [(0, memoryview(text))] if text else []
            if self.rng.random() < 0.2:
                rig.one(StagePart("large", 0, writes))
                large = RecallSpacesOp(
                    snapshot_index, [RollbackTargetState(space.uid, base, 0, len(text), [])], "large", 1
                )
                assert isinstance(rig.one(large), NoResult)
            elif self.rng.random() < self.packs:
                pages = [text[at : at + 4096].ljust(4096, b"\0") for at in range(0, len(text), 4096)]
                undone = changes_since(resolved(machine.registry, space), 0)
                numbers = tuple(range(len(pages)))
                packed.append(Replacement(space.uid, base, 0, len(text), numbers, pack_pages(pages), undone))
            else:
                small.append(RollbackTargetState(space.uid, base, 0, len(text), writes))
        if packed:
            between()  # who has changed since that was worked out waits no more
            assert isinstance(rig.one(PrepareSpacesOp(snapshot_index, packed, {4096: 1_000})), NoResult)
        self.steps: list[int] = []
        asked = RecallSpacesOp(snapshot_index, small)
        (done,) = rig.apply_raw(encode_command([asked], stamp_ms=rig.now_ms, wall_ms=rig.now_ms + WALL_MS), self.steps)
        assert isinstance(done, NoResult)
        between()
        asked = RollbackSpacesOp("then", prefix, keep_new=keep_new, then=since.past_moment)
        return rig.one(asked)


@pytest.mark.parametrize("many", [1, 1_024])
@pytest.mark.parametrize("seed", slow_after(4, range(12)))
def test_rollback_to_time_restores_all_spaces_after_random_changes(seed: int, many: int) -> None:
    world = World(seed, many)
    rig, rng = world.rig, world.rng
    turned, world.packs = 0, seed % 3 / 2
    for _ in range(6):
        for _ in range(30):
            world.change()
        rig.now_ms += 200_000
        world.at_ms, was = rig.now_ms + WALL_MS, world.all()
        rig.now_ms += 1
        for _ in range(rng.randrange(30)):
            world.change()
        prefix = rng.choice(["a", "b", "a1", ""])

        def between() -> None:
            for name in rng.sample(sorted(world.all()), 2):
                rig.one(Tx(name, [(0, memoryview(b"between"))]))

        done = world.turn(prefix, world.at_ms, was, between)
        if isinstance(done, Refusal):
            assert "no space then" in done.detail, done
            continue
        turned += 1
        now = world.all()
        assert {name: text for name, text in now.items() if name.startswith(prefix)} == {
            name: text for name, text in was.items() if name.startswith(prefix)
        }
        for _ in range(rng.choice([0, 40])):
            rig.one(Tick())
        assert world.all() == now
        check_references(rig.heaps)
    assert turned > 1


def test_rollback_to_time_can_be_undone_and_can_keep_new_spaces() -> None:
    world = World()
    rig = world.rig
    rig.apply(*(CreateSpaceOp(name) for name in ("a1", "a2", "a3", "b1")))
    for name in ("a1", "a2", "b1"):
        rig.one(Tx(name, [(0, memoryview(b"good"))]))
    rig.now_ms += 100_000
    at_ms, was = rig.now_ms + WALL_MS, world.all()
    rig.now_ms += 10
    rig.one(Tx("a1", [(0, memoryview(b"bad!"))]))
    rig.apply(CreateSpaceOp("a4"), Tx("a4", [(0, memoryview(b"new"))]), DeleteSpaceOp("a3"))
    before = world.all()
    done = world.turn("a", at_ms, was, lambda: None)
    assert (done.changed, done.made, done.restored) == (1, 1, 1)
    assert world.all() == was
    assert {rig.machine.space(name).epoch for name in ("a1", "a2")} == {done.epoch}
    assert rig.one(RollbackSpacesOp(f"@{done.undo}", "a")).changed == 1
    assert world.all() == before
    late = lambda: rig.one(Tx("a4", [(0, memoryview(b"newer"))]))  # noqa: E731
    assert world.turn("a", at_ms, was, late, keep_new=True).made == 0
    assert world.all() == was | {"a4": b"newer"}


def test_space_changed_during_preparation_is_rolled_back_once() -> None:
    world = World()
    rig = world.rig
    rig.apply(CreateSpaceOp("a1"), Tx("a1", [(0, memoryview(b"good"))]))
    rig.now_ms += 100_000
    at_ms, was, then = rig.now_ms + WALL_MS, world.all(), rig.machine.space("a1")
    rig.now_ms += 10
    write = lambda: rig.one(Tx("a1", [(0, memoryview(b"bad!"))]))  # noqa: E731
    write()
    world.turn("a", at_ms, was, write)
    assert world.all() == was
    rig.one(Tick())
    (told,) = [event.body for event in rig.machine.registry.events.other_ring if event.type == "rollback.confirmed"]
    assert (told["from_lvc"], told["to_lvc"], told["lvc"]) == (then.lvc + 3, 0, then.lvc + 4)  # 0: as the leader says
    assert rig.bytes_of("a1", snapshot=str(told["left_snapshot"])) == b"bad!"


def test_changed_and_deleted_space_is_restored_with_its_old_content() -> None:
    """Also where another one has its name since, as when a service makes what it misses."""
    world = World()
    rig = world.rig
    rig.apply(*(CreateSpaceOp(name) for name in ("a1", "a2")), Tx("a1", [(0, memoryview(b"good"))]))
    rig.now_ms += 100_000
    at_ms, was = rig.now_ms + WALL_MS, world.all()
    rig.now_ms += 10
    rig.apply(Tx("a1", [(0, memoryview(b"bad!"))]), Tx("a2", [(0, memoryview(b"bad!"))]))
    rig.apply(DeleteSpaceOp("a1"), DeleteSpaceOp("a2"), CreateSpaceOp("a1"), Tx("a1", [(0, memoryview(b"new"))]))
    before = world.all()
    assert world.turn("a", at_ms, was, lambda: None, keep_new=True).restored == 1
    assert world.all() == {"a1": b"new", "a2": b""}
    rig.one(DeleteSpaceOp("a2"))
    done = world.turn("a", at_ms, was, lambda: None)
    assert (done.made, done.restored, world.all()) == (1, 2, was)
    rig.one(RollbackSpacesOp(f"@{done.undo}", "a"))
    assert world.all() == before
    check_references(rig.heaps)


def test_scan_yields_for_each_space_that_it_may_unpack() -> None:
    """Thousands of them may have to be unpacked, and the leader must be heard meanwhile."""
    rig = Rig()
    names = [f"a{number}" for number in range(300)]
    rig.apply(*map(CreateSpaceOp, names))
    counter, at_ms = rig.machine.registry.epoch_counter, rig.now_ms + WALL_MS
    rig.now_ms += 60_000
    rig.apply(*[Tx(name, [(0, memoryview(b"x"))]) for name in names])
    snapshot_index = rig.one(BulkSnapshotOp("a", counter)).index
    found = run_to_completion(
        rig.machine.rollback_reader.find_changed_spaces_in_slices("a", at_ms, counter, snapshot_index)
    )
    *pieces, told = rig.machine.rollback_reader.find_past_states_in_slices(found.changed, at_ms, snapshot_index)
    assert sorted(found.changed) == sorted(names) and len(pieces) >= len(names)
    assert {(one.base_lvc, one.lvc, one.size) for one in told.older_states} == {
        (1, 0, 0)
    } and told.processed_count == len(names)


def test_rollback_of_many_spaces_yields_to_other_work() -> None:
    world = World()
    rig, names = world.rig, [f"a{number}" for number in range(100)]
    rig.apply(*map(CreateSpaceOp, names))
    rig.now_ms += 100_000
    at_ms, was = rig.now_ms + WALL_MS, world.all()
    rig.now_ms += 10
    rig.apply(*(Tx(name, [(0, memoryview(b"bad!"))]) for name in names))
    assert world.turn("a", at_ms, was, lambda: None).changed == 100
    assert len(world.steps) > 50 and world.all() == was


def test_impossible_rollback_is_refused_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    rig = world.rig
    early_ms = rig.now_ms + WALL_MS - 1
    rig.apply(*(CreateSpaceOp(name) for name in ("a1", "a2")))
    rig.now_ms += 100_000
    at_ms, was = rig.now_ms + WALL_MS, world.all()
    rig.now_ms += 10
    rig.apply(*(Tx(name, [(0, memoryview(b"bad!"))]) for name in was))
    assert "no space then" in world.turn("a", early_ms, was, lambda: None).detail
    assert "no space then" in world.turn("c", at_ms, was, lambda: None).detail
    with monkeypatch.context() as patch:
        patch.setattr(sinces, "CHANGED_SPACES_MAX", 1)
        assert world.turn("a", at_ms, was, lambda: None).code == "too_large"
    update = rig.one(OpenUpdateOp("v2", 1_000_000, ["a2"]))
    assert world.turn("a", at_ms, was, lambda: None).code == "update_in_progress"
    assert update.id and world.all()["a1"] == b"bad!"
    rig.now_ms += 1_000_001
    rig.one(Tick())


def test_space_with_pending_rollback_counts_once_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    world, names = World(many=1), [f"a{number}" for number in range(40)]
    rig = world.rig
    rig.apply(*map(CreateSpaceOp, names))
    rig.one(TakeSnapshotsOp(prefix="a", label="x"))
    at_ms = rig.now_ms + WALL_MS
    rig.now_ms += 5_000
    rig.apply(*(Tx(name, [(0, memoryview(b"bad!"))]) for name in names))
    rig.one(RollbackSpacesOp("@x", "a"))
    monkeypatch.setattr(sinces, "CHANGED_SPACES_MAX", len(names))
    assert rig.machine.registry.bulk.pending
    found = run_to_completion(
        rig.machine.rollback_reader.find_changed_spaces_in_slices("a", at_ms, rig.machine.registry.epoch_counter, 0)
    )
    assert sorted(found.changed) == sorted(names)


@pytest.mark.parametrize("waits", [False, True])
def test_prepared_states_survive_a_restart(tmp_path, waits: bool) -> None:
    node = DurableNode(str(tmp_path), [], limits=StateLimits(update_spaces_max=1))
    node.apply(CreateSpaceOp("a1"), CreateSpaceOp("a2"), now_ms=1_000)
    for text in (b"good", b"bad!"):
        node.apply(Tx("a1", [(0, memoryview(text))]), now_ms=1_000)
    (taken,) = node.apply(BulkSnapshotOp("a", 9), now_ms=3_000)
    uid = node.machine.space("a1").uid
    if waits:
        then = Replacement(uid, 2, 1, 4, (0,), pack_pages([b"good".ljust(4096, b"\0")]), 1)
        node.apply(PrepareSpacesOp(taken.index, [then], {4096: 2}), now_ms=3_000)
    else:
        then = RollbackTargetState(uid, 2, 1, 4, [(0, memoryview(b"good"))])
        node.apply(RecallSpacesOp(taken.index, [then]), now_ms=3_000)
    node.checkpoint()
    twin = DurableNode(str(tmp_path / "twin"), list(node.log), limits=StateLimits(update_spaces_max=1))
    node.close()
    node = DurableNode(str(tmp_path), node.log, limits=StateLimits(update_spaces_max=1))
    for one in (node, twin):
        (done,) = one.apply(RollbackSpacesOp("then", "a", then=PastMoment(taken.index, 9, 1_500)), now_ms=4_000)
        assert done.changed == 1 and one.machine.read("a1", 0, None).data == b"good"
        for now_ms in (4_001, 700_000):
            one.apply(Tick(), now_ms=now_ms)
    assert everything(node) == everything(twin)


def test_unused_prepared_states_expire(tmp_path) -> None:
    node = DurableNode(str(tmp_path), [])
    node.apply(CreateSpaceOp("a1"), Tx("a1", [(0, memoryview(b"bad!"))]), now_ms=1_000)
    (taken,) = node.apply(BulkSnapshotOp("a", 9), now_ms=3_000)
    one = Replacement(node.machine.space("a1").uid, 1, 0, 0, (), pack_pages([]), 1)
    node.apply(PrepareSpacesOp(taken.index, [one], {4096: 1}), now_ms=3_000)
    node.checkpoint()
    node.close()
    for again in (node, DurableNode(str(tmp_path), node.log)):  # the other finds it in its checkpoint
        registry = again.machine.registry
        assert registry.bulk.replacements and registry.next_due_ms() == 3_000 + ROLLBACK_PREPARATION_MS_MAX
    again.apply(Tick(), now_ms=3_000 + ROLLBACK_PREPARATION_MS_MAX)
    assert not (registry.bulk.replacements or registry.bulk.replacement_counts or registry.bulk.replacement_bytes)
    (late,) = again.apply(RollbackSpacesOp("then", "a", then=PastMoment(taken.index, 9, 1_500)), now_ms=2_000_000)
    assert late == PREPARATION_OUTDATED and again.machine.read("a1", 0, None).data == b"bad!"


@pytest.mark.parametrize("entries", [0, 2, 9])
def test_undo_of_second_rollback_includes_spaces_with_the_first_still_pending(entries: int) -> None:
    world, names = World(many=1), [f"a{number}" for number in range(60)]
    rig = world.rig
    rig.apply(*map(CreateSpaceOp, names))
    for label in ("old", "new"):
        rig.apply(*(Tx(name, [(0, memoryview(label.encode()))]) for name in names))
        rig.one(TakeSnapshotsOp(prefix="a", label=label))
    rig.one(RollbackSpacesOp("@old", "a"))
    for _ in range(entries):  # some spaces follow with each
        rig.one(CreateSpaceOp("b"))
    second = rig.one(RollbackSpacesOp("@new", "a"))
    assert {rig.bytes_of(name) for name in names} == {b"new"}
    undone = rig.one(RollbackSpacesOp(f"@{second.undo}"))
    assert {rig.bytes_of(name) for name in names} == {b"old"}
    assert (second.changed, undone.changed) == (60, 60)


def test_scan_finds_pending_rollback_when_an_earlier_one_completes_meanwhile() -> None:
    rig = World(many=1).rig
    registry = rig.machine.registry
    other_names = [f"a{number}" for number in range(40)]
    names = [f"b{number}" for number in range(600)]
    rig.apply(*map(CreateSpaceOp, other_names + names))
    rig.apply(TakeSnapshotsOp(prefix="a", label="x"), TakeSnapshotsOp(prefix="b", label="x"))
    rig.apply(*(Tx(name, [(0, memoryview(b"good"))]) for name in other_names + names))
    rig.now_ms += 60_000
    rig.one(Tick())
    at_ms = rig.now_ms + WALL_MS
    rig.now_ms += 60_000
    rig.apply(RollbackSpacesOp("@x", "a"), RollbackSpacesOp("@x", "b"))
    assert len(registry.bulk.pending) == 2

    scan = sinces.find_changed_since(registry, "b", at_ms, registry.epoch_counter, 0, allow_empty=False)
    assert next(scan) is None
    while len(registry.bulk.pending) == 2:
        rig.one(Tick())
    assert registry.bulk.pending

    assert sorted(run_to_completion(scan).changed) == sorted(names)
