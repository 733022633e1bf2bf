"""After each entry, the listener receives the names of all spaces that may have changed."""

import pytest

from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    KvOp,
    KvStep,
    OpenUpdateOp,
    OwnedAdoptOp,
    OwnedTx,
    RestoreSpaceOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeOverOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from tests.unit.node.rig import Rig

WRITE = [(0, memoryview(b"x"))]
STEPS = (
    (TakeSnapshotsOp(["a", "b"], label="good"), set()),
    (Tx("a", WRITE), {"a"}),
    (KvOp([KvStep("set", "a", b"1")]), set()),
    (Tick(), set()),
    (RollbackOp("a", "@good"), {"a"}),
    (TakeOverOp("b"), {"b"}),
    (OwnedTx("b", WRITE, owner=99), {"b"}),
    (OwnedAdoptOp("b", "a", "1", owner=99), {"b"}),
    (OpenUpdateOp("v2", 500, ["a", "b"]), {"a", "b"}),
    (ConfirmUpdateOp(1), {"a", "b"}),
    (OpenUpdateOp("v3", 500, ["a"]), {"a"}),
    (AbortUpdateOp(2), {"a"}),
    (OpenUpdateOp("v4", 500, prefix="a"), None),
    (ConfirmUpdateOp(3), None),
    (DeleteSpaceOp("a"), {"a"}),
    (RestoreSpaceOp("a"), {"a"}),
    (RollbackSpacesOp("@good", "a"), None),
)


def test_each_operation_reports_its_affected_spaces() -> None:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), CreateSpaceOp("b"))
    told: list[set[str] | None] = []
    rig.machine.set_space_listener(told.append)
    for operation, names in STEPS:
        rig.one(operation)
        assert told.pop() == names, operation
        assert told == []


def test_expired_update_reports_that_any_space_may_have_changed() -> None:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), OpenUpdateOp("v2", 500, ["a"]))
    told: list[set[str] | None] = []
    rig.machine.set_space_listener(told.append)
    rig.now_ms += 1_000
    rig.one(Tick())
    assert told == [None] and rig.machine.space("a").state == "active"


@pytest.mark.parametrize("entries", [1, 3])
def test_entry_reports_all_of_its_spaces_once(entries: int) -> None:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), CreateSpaceOp("b"))
    told: list[set[str] | None] = []
    rig.machine.set_space_listener(told.append)
    for _ in range(entries):
        rig.apply(Tx("a", WRITE), Tx("b", WRITE), Tx("a", WRITE))
    assert told == [{"a", "b"}] * entries
