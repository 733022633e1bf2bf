"""Below the feature level that fixes a bug in apply, the leader refuses the operations that would trigger it."""

from typing import Any

import pytest

from lastgood_server.cluster.service.writing.known_failures import TOO_MANY_BULK_OPERATIONS, KnownFailureScreen
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import BULK_OPERATIONS, DELETION_HISTORY, LEVEL, SAFE_BULK_PRUNING, Build
from lastgood_server.node.log.results import Refusal, Replayed, SpacesRolledBack
from lastgood_server.node.tables import bulk
from tests.compat.random_log import RandomLog
from tests.compat.replay import Replay
from tests.tiers import slow_after

BACK = ops.RollbackSpacesOp("@good", "room-")


class Screened(Replay):
    """Applies only what a leader would submit. All operations of one call are on their way together."""

    def __init__(self) -> None:
        super().__init__()
        self.refused = 0
        self.failures = KnownFailureScreen(
            self.machine, lambda: self.now_ms, lambda level, what: Refusal("conflict", what)
        )

    def apply(self, *operations: ops.LogOperation) -> list[Any]:
        outcomes: dict[int, Any] = {}
        passed = [
            (operation, reply)
            for place, operation in enumerate(operations)
            if (reply := self.failures.screen(operation, lambda one, place=place: outcomes.update({place: one})))
        ]
        self.refused += len(outcomes)
        applied = super().apply(*[operation for operation, _ in passed] or [ops.Tick()])
        for (_, reply), outcome in zip(passed, applied, strict=False):
            reply(outcome)
        return [outcomes[place] for place in range(len(operations))]


def deploy(number: int) -> ops.LogOperation:
    return ops.TakeSnapshotsOp(prefix="web-", label=f"deploy-{number}")


def with_snapshots(node: Replay, level: int, later: int) -> Replay:
    """`good` of the rooms, `later` snapshots of another service, and a bad write."""
    node.apply(ops.RaiseLevel(Build(level, "")))
    node.apply(ops.CreateSpaceOp("room-1"), ops.CreateSpaceOp("web-1"), ops.Tx("room-1", [(0, memoryview(b"good"))]))
    node.apply(ops.TakeSnapshotsOp(prefix="room-", label="good"))
    for number in range(later):
        node.apply(deploy(number))
    node.apply(ops.Tx("room-1", [(0, memoryview(b"evil"))]))
    return node


@pytest.mark.promise(of="replicas")
@pytest.mark.parametrize("level", [BULK_OPERATIONS, DELETION_HISTORY])
def test_rollback_to_the_oldest_snapshot_is_refused_until_the_level_is_raised(level: int) -> None:
    with pytest.raises(KeyError):
        with_snapshots(Replay(), level, 255).one(BACK)
    node = with_snapshots(Screened(), level, 255)
    assert "one of the oldest snapshots" in node.one(BACK).detail and node.bytes_of("room-1") == b"evil"
    node.apply(ops.RaiseLevel(Build(SAFE_BULK_PRUNING, "")))
    assert isinstance(node.one(BACK), SpacesRolledBack) and node.bytes_of("room-1") == b"good"


@pytest.mark.promise(of="replicas")
def test_entries_in_flight_count_toward_the_limit() -> None:
    node = with_snapshots(Screened(), DELETION_HISTORY, 245)
    assert node.apply(*map(deploy, range(300, 310)), BACK)[-1] == TOO_MANY_BULK_OPERATIONS
    node = with_snapshots(Screened(), DELETION_HISTORY, 245)
    assert isinstance(node.apply(*map(deploy, range(300, 303)), BACK)[-1], SpacesRolledBack)


@pytest.mark.promise(of="replicas")
def test_retry_gets_its_recorded_outcome() -> None:
    node, back = with_snapshots(Screened(), DELETION_HISTORY, 251), ops.RollbackSpacesOp("@good", "room-")
    back.ident = ops.Key("back", bytes(16))
    done = node.one(back)
    assert isinstance(done, SpacesRolledBack) and isinstance(node.one(BACK), Refusal)
    assert node.one(back) == Replayed(done)


@pytest.mark.promise(of="replicas")
def test_new_update_is_refused_when_open_updates_fill_the_bulk_table() -> None:
    def open_many(node: Replay) -> list[Any]:
        node.apply(ops.RaiseLevel(Build(DELETION_HISTORY, "")))
        node.apply(*(ops.CreateSpaceOp(f"s{number}-1") for number in range(257)))
        return [node.one(ops.OpenUpdateOp("v2", 600_000, prefix=f"s{number}-")) for number in range(257)]

    with pytest.raises(KeyError):
        open_many(Replay())
    node = Screened()
    assert [isinstance(one, Refusal) for one in open_many(node)] == [False] * 255 + [True] * 2
    assert [one.state for one in node.apply(ops.AbortUpdateOp(1), ops.ConfirmUpdateOp(2))] == ["aborted", "confirmed"]


@pytest.mark.parametrize("seed_count", slow_after(1, [6, 40]))
@pytest.mark.parametrize("level", range(BULK_OPERATIONS, LEVEL))
def test_random_logs_with_a_small_table_never_fail(
    level: int, seed_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = rolled_back = 0
    for seed in range(seed_count):
        monkeypatch.setattr(bulk, "OPERATIONS_MAX", (6, 10, 16)[seed % 3])
        node = RandomLog(seed, level, Screened()).fill(200)
        refused += node.refused
        rolled_back += str(node.effects).count("spaces.rolled_back")
    assert rolled_back >= 8 and (refused >= 8 or level >= SAFE_BULK_PRUNING)
