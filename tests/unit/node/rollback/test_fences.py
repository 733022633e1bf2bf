"""Fences do not accumulate, those of other prefixes cost nothing, and a stale handle is refused regardless."""

from random import Random

import pytest

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    RaiseLevel,
    RestoreSpaceOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.levels import CHEAP_FENCE_RETIREMENT, RETIRED_FENCES, THIS_BUILD
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import SpacesRolledBack, TxDone
from lastgood_server.node.rollback import fences
from lastgood_server.node.tables import bulk, bulk_index
from lastgood_server.node.tables.bulk import BulkBook, BulkEnd, BulkSnapshot
from tests.unit.node.costs import count_lines
from tests.unit.node.durable import DurableNode, same
from tests.unit.node.rig import Rig


def rewind(rig: Rig, prefix: str) -> SpacesRolledBack:
    """Rolls back a new match. Its space `chat` has not changed, so it does not catch up with the rollback."""
    rig.apply(CreateSpaceOp(f"{prefix}board"), CreateSpaceOp(f"{prefix}chat"))
    rig.apply(TakeSnapshotsOp(prefix=prefix, label="round"), Tx(f"{prefix}board", [(0, b"move")]))
    return rig.one(RollbackSpacesOp("@round", prefix))


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fences, "RECENT_FENCES_MAX", 2)
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 8)


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("spaces_max", [2, 1_024])
def test_stale_handles_are_refused_after_their_fences_have_been_pruned(spaces_max: int) -> None:
    rig = Rig(limits=StateLimits(update_spaces_max=spaces_max))
    rig.one(CreateSpaceOp("match-0:deleted"))
    deleted_epoch = rig.machine.space("match-0:deleted").epoch
    rig.one(DeleteSpaceOp("match-0:deleted"))
    epochs = [rewind(rig, f"match-{number}:").epoch for number in range(40)]
    book = rig.machine.registry.bulk
    assert len(book.fences) == 2 and len(book.operations) <= 3 * 8 + 2
    for number, epoch in enumerate(epochs):
        name = f"match-{number}:chat"
        space = rig.machine.space(name)
        assert space.epoch == epoch
        assert rig.one(Tx(name, [(0, b"stale")], epoch=space.uid)).code == "stale_epoch"
        assert isinstance(rig.one(Tx(name, [(0, b"fresh")], epoch=epoch)), TxDone)
    rig.one(RestoreSpaceOp("match-0:deleted"))
    assert rig.one(Tx("match-0:deleted", [(0, b"stale")], epoch=deleted_epoch)).code == "stale_epoch"


@pytest.mark.usefixtures("small_limits")
def test_fence_of_many_spaces_stays_until_they_are_deleted() -> None:
    rig = Rig(limits=StateLimits(update_spaces_max=2))
    rig.one(CreateSpaceOp("large:idle"))
    epoch = rewind(rig, "large:").epoch
    book = rig.machine.registry.bulk
    for number in range(20):
        rewind(rig, f"early-{number}:")
    assert "large:" in [fence.prefix for fence in book.fences.values()]
    assert rig.machine.space("large:idle").epoch == epoch
    rig.one(DeleteSpaceOp("large:chat"))
    rewind(rig, "late:")
    assert "large:" not in [fence.prefix for fence in book.fences.values()]
    assert rig.machine.space("large:idle").epoch == epoch


@pytest.mark.usefixtures("small_limits")
def test_retired_fences_do_not_displace_undos() -> None:
    rig = Rig()
    rollbacks = [rewind(rig, f"match-{number}:") for number in range(20)]
    assert rig.one(RollbackSpacesOp(f"@{rollbacks[-8].undo}")).changed == 1


@pytest.mark.usefixtures("small_limits")
def test_fences_of_an_older_level_are_retired_after_the_upgrade() -> None:
    rig = Rig(level=RETIRED_FENCES - 1)
    for number in range(30):
        rewind(rig, f"old-{number}:")
    assert len(rig.machine.registry.bulk.fences) == 30
    rig.one(RaiseLevel(THIS_BUILD))
    for number in range(15):
        rewind(rig, f"new-{number}:")
    assert len(rig.machine.registry.bulk.fences) == 2


@pytest.mark.parametrize(
    ("level", "label_count", "is_retired"),
    [(CHEAP_FENCE_RETIREMENT, 2, True), (CHEAP_FENCE_RETIREMENT, 20, False), (CHEAP_FENCE_RETIREMENT - 1, 20, True)],
)
def test_fence_stays_while_a_space_has_many_pending_snapshots(monkeypatch, level, label_count, is_retired) -> None:
    monkeypatch.setattr(fences, "RECENT_FENCES_MAX", 2)
    rig = Rig(level=level, limits=StateLimits(update_spaces_max=3))
    rig.apply(*map(CreateSpaceOp, ["shop:idle", "shop:a", "shop:b", "shop-1", "shop-2"]))
    for night in range(label_count):
        rig.one(TakeSnapshotsOp(prefix="shop", label=f"night-{night}"))
    epoch = rig.one(RollbackSpacesOp(f"@night-{label_count - 1}", "shop:")).epoch
    for number in range(10):
        rewind(rig, f"early-{number}:")
    registry = rig.machine.registry
    assert ("shop:" not in [fence.prefix for fence in registry.bulk.fences.values()]) == is_retired
    assert bool(registry.by_name["shop:idle"].snapshots) == is_retired
    assert rig.machine.space("shop:idle").epoch == epoch

    rig.apply(*(Tx(name, [(0, b"back")]) for name in ("shop:idle", "shop:a", "shop:b")))
    for number in range(10):
        rewind(rig, f"late-{number}:")
    assert len(registry.bulk.fences) == 2


def test_fence_that_has_to_stay_is_not_scanned_again(monkeypatch) -> None:
    monkeypatch.setattr(fences, "RECENT_FENCES_MAX", 2)
    rig = Rig(limits=StateLimits(update_spaces_max=21))
    busy_names = [f"shop:{number}" for number in range(20)]
    rig.apply(*map(CreateSpaceOp, [*busy_names, "shop:idle", "shop-1"]))
    for night in range(20):
        rig.one(TakeSnapshotsOp(prefix="shop", label=f"night-{night}"))
    rig.one(RollbackSpacesOp("@night-19", "shop:"))
    for number in range(5):
        rewind(rig, f"early-{number}:")
    scanned_prefixes = []
    lagging_spaces = fences._lagging_spaces

    def record_scan(registry, fence):
        scanned_prefixes.append(fence.prefix)
        return lagging_spaces(registry, fence)

    monkeypatch.setattr(fences, "_lagging_spaces", record_scan)
    for number in range(5):
        rewind(rig, f"late-{number}:")
    assert "shop:" in [fence.prefix for fence in rig.machine.registry.bulk.fences.values()]
    assert scanned_prefixes and "shop:" not in scanned_prefixes


def test_restart_does_not_revive_a_fence_that_a_pruned_one_had_superseded() -> None:
    book = BulkBook()
    fields = {"prefix": "a", "counter": 9, "index": 1, "now_ms": 1, "wall_ms": 1}
    book.add(BulkSnapshot(seq=1, fence=10, **fields))
    book.add(BulkEnd(seq=2, fence=11, to=(), **fields))
    book.retire_fence(book.operations[2])
    book.remove(2)
    restored = BulkBook()
    restored.restore({key: book.table.find(key) for key in book.table.names()})
    assert restored.fences == book.fences == {}


@pytest.mark.usefixtures("small_limits")
def test_restart_reproduces_the_fences(tmp_path) -> None:
    steady = DurableNode(str(tmp_path / "steady"), [])
    restarted = DurableNode(str(tmp_path / "restarted"), [])
    for number in range(14):
        prefix = f"match-{number % 11}:"
        for node in (steady, restarted):
            node.apply(CreateSpaceOp(f"{prefix}chat"), TakeSnapshotsOp(prefix=prefix, label="round"), now_ms=number)
            node.apply(RollbackSpacesOp("@round", prefix), now_ms=number)
        restarted.checkpoint()
        restarted.close()
        restarted = DurableNode(str(tmp_path / "restarted"), restarted.log)
        same(restarted, steady)
    assert restarted.machine.registry.bulk.retired_fence_seqs


PLAYER_REQUESTS = {
    "list": lambda rig: rig.machine.list_spaces(prefix="player"),
    "usage": lambda rig: rig.machine.version_reader.usage_of([1]),
    "pending": lambda rig: rig.machine.snapshot_reader.has_pending_operations(1),
    "write": lambda rig: rig.one(Tx("player", [(0, b"x")])),
}


@pytest.mark.parametrize("request_name", PLAYER_REQUESTS)
def test_fences_of_other_prefixes_cost_an_idle_space_nothing(request_name: str) -> None:
    def cost_after(match_count: int) -> int:
        rig = Rig(level=RETIRED_FENCES - 1)  # retains every fence
        rig.one(CreateSpaceOp("player"))
        for number in range(match_count):
            rewind(rig, f"match-{number:02}:")
        return count_lines(lambda: PLAYER_REQUESTS[request_name](rig))

    assert cost_after(60) <= cost_after(2) + 20


def test_index_finds_the_same_operations_as_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_index, "INDEXED_UIDS_MAX", 2)
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 8)
    rng = Random(3)
    names = ["a", "ab", "abc", "b", "ba", "c"]
    rig = Rig(limits=StateLimits(update_spaces_max=1))
    rig.apply(*map(CreateSpaceOp, names))
    registry = rig.machine.registry
    book = registry.bulk
    undo = "@good"
    for _ in range(300):
        prefix = rng.choice(["", "a", "ab", "b"])
        operations = [
            TakeSnapshotsOp(prefix=prefix, label="good"),
            TakeSnapshotsOp(rng.sample(names, rng.randint(1, 3)), label="good"),
            RollbackSpacesOp("@good", prefix),
            RollbackSpacesOp(undo),
            Tx(rng.choice(names), [(0, rng.randbytes(2))]),
        ]
        if isinstance(outcome := rig.one(rng.choice(operations)), SpacesRolledBack):
            undo = f"@{outcome.undo}"
        for space in registry.by_name.values():
            pending = [one for seq, one in book.operations.items() if seq > space.seen and one.covers(space)]
            assert book.pending_for(space) == pending
            assert book.has_pending(space) == bool(pending)
            assert book.epoch_of(space) == max([space.epoch, *(one.fence for one in pending)])
