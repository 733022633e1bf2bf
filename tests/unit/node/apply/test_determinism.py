"""Apply produces the same result regardless of what a node has in memory."""

from lastgood.api.operation import Author
from lastgood_server.node.log.commands import (
    Authored,
    BulkSnapshotOp,
    CreateSpaceOp,
    PastMoment,
    RecallSpacesOp,
    RollbackSpacesOp,
    RollbackTargetState,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.rig import Rig


def test_rollback_to_prepared_state_with_current_pages_is_identical_after_restart(tmp_path) -> None:
    node = DurableNode(str(tmp_path), [])
    node.apply(CreateSpaceOp("a1"), now_ms=1_000)
    node.apply(Tx("a1", [(0, memoryview(b"bad!"))]), Tx("a1", [], size=0), now_ms=2_000)
    (taken,) = node.apply(BulkSnapshotOp("a", 9), now_ms=3_000)
    node.apply(
        RecallSpacesOp(taken.index, [RollbackTargetState(node.machine.space("a1").uid, 2, 0, 0, [])]), now_ms=3_000
    )
    node.checkpoint()
    twin = DurableNode(str(tmp_path / "twin"), list(node.log))
    node.close()
    node = DurableNode(str(tmp_path), node.log)
    for one in (node, twin):
        one.apply(RollbackSpacesOp("then", "a", then=PastMoment(taken.index, 9, 1_500)), now_ms=4_000)
        one.apply(Tick(), now_ms=4_001)
        assert one.machine.space("a1").lvc == 3
    assert [one.machine.registry.by_name["a1"].table.version(0) for one in (node, twin)] == [3, 3]
    assert everything(node) == everything(twin)


def test_an_automatic_snapshot_has_no_author_after_a_transaction_of_any_size() -> None:
    rig = Rig()
    rig.one(CreateSpaceOp("a", policy={"lvc_delta": 1}))
    rig.one(TakeSnapshotsOp(["a"]))
    seq = rig.machine.event_seq
    for nbytes in (10, 10, 1 << 20):
        rig.one(Tx("a", [(0, memoryview(b"x" * nbytes))], ident=Authored(Author(None, "game", "::1"))))
    events = [event for event in rig.machine.events(seq, limit=100) if event.type == "snapshot.created"]
    assert [event.body.get("program") for event in events] == [None] * 3
