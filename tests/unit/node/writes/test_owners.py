"""Only the owner of a space may write to it, and a rollback does not change the owner."""

import pytest

from lastgood_server.node.log.commands import (
    AdoptOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    OwnedAdoptOp,
    OwnedTx,
    RecallOp,
    RestoreSpaceOp,
    RollbackOp,
    StagePart,
    TakeOverOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.results import Refusal, RollbackDone, TxDone
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig


@pytest.fixture
def rig() -> Rig:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), CreateSpaceOp("b"), TakeSnapshotsOp(["a"], label="savepoint"))
    return rig


def refused(outcome) -> str:
    assert isinstance(outcome, Refusal) and outcome.code == "stale_epoch", outcome
    return outcome.detail


def test_only_the_owner_writes(rig):
    first = rig.one(TakeOverOp("a"))
    second = rig.one(TakeOverOp("a"))
    assert second.epoch == first.epoch + 1 and second.lvc == 0
    writes = [(0, memoryview(b"x"))]
    assert "names no owner" in refused(rig.one(Tx("a", writes)))
    assert "names no owner" in refused(rig.one(Tx("a", writes, epoch=second.epoch)))
    assert f"owner {first.epoch} of" in refused(rig.one(OwnedTx("a", writes, owner=first.epoch)))
    refused(rig.one(OwnedTx("a", writes, epoch=first.epoch, owner=second.epoch)))
    rig.one(StagePart("s", 0, writes))
    refused(rig.one(Tx("a", [], stage="s", stage_parts=1)))
    rig.one(StagePart("s", 0, writes))
    assert type(rig.one(OwnedTx("a", [], stage="s", stage_parts=1, owner=second.epoch))) is TxDone
    outcomes = rig.apply(*[OwnedTx("a", writes, owner=second.epoch), Tx("b", writes), Tx("a", writes)])
    assert [type(one) for one in outcomes] == [TxDone, TxDone, Refusal]
    assert rig.machine.space("a").lvc == 2 and rig.machine.space("a").owner == second.epoch
    refused(rig.one(TakeOverOp("a", epoch=first.epoch)))
    left = rig.one(TakeOverOp("a", leave=True))
    assert "it has none" in refused(rig.one(OwnedTx("a", writes, owner=second.epoch)))
    assert rig.one(Tx("a", writes, epoch=left.epoch)).lvc == 3
    check_references(rig.heaps)


def test_only_the_owner_replaces_the_content(rig):
    rig.one(Tx("b", [(0, memoryview(b"new"))]))
    rig.one(TakeSnapshotsOp(["b"]))
    first = rig.one(TakeOverOp("a")).epoch
    owner = rig.one(TakeOverOp("a")).epoch
    assert "names no owner" in refused(rig.one(AdoptOp("a", "b", "1")))
    assert f"owner {first} of" in refused(rig.one(OwnedAdoptOp("a", "b", "1", owner=first)))
    assert isinstance(rig.one(OwnedAdoptOp("a", "b", "1", owner=owner)), RollbackDone)
    assert isinstance(rig.one(RecallOp("a", "b", "1", lvc=1)), RollbackDone), "anybody may go back"
    rig.one(TakeOverOp("a", leave=True))
    assert "it has none" in refused(rig.one(OwnedAdoptOp("a", "b", "1", owner=owner)))
    assert isinstance(rig.one(AdoptOp("a", "b", "1")), RollbackDone)
    check_references(rig.heaps)


def test_rollback_preserves_the_owner(rig):
    owner = rig.one(TakeOverOp("a")).epoch
    rig.one(OwnedTx("a", [(0, memoryview(b"x"))], owner=owner))
    back = rig.one(RollbackOp("a", "@savepoint"))
    assert isinstance(back, RollbackDone) and back.epoch > owner
    refused(rig.one(Tx("a", [(0, memoryview(b"y"))])))
    assert rig.one(OwnedTx("a", [(0, memoryview(b"y"))], epoch=back.epoch, owner=owner)).epoch == back.epoch
    rig.one(DeleteSpaceOp("a"))
    rig.one(RestoreSpaceOp("a"))
    refused(rig.one(Tx("a", [(0, memoryview(b"y"))])))
    rig.one(DeleteSpaceOp("a"))
    rig.one(CreateSpaceOp("a"))  # another one
    assert rig.one(Tx("a", [(0, memoryview(b"y"))])).lvc == 1


def test_owner_survives_freeze_and_restore(rig):
    owner = rig.one(TakeOverOp("a")).epoch
    for _ in range(2):
        rig.machine.restore(rig.machine.freeze(whole=True))
        refused(rig.one(Tx("a", [(0, memoryview(b"x"))])))
        assert type(rig.one(OwnedTx("a", [(0, memoryview(b"x"))], owner=owner))) is TxDone
