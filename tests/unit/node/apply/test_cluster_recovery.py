"""A cluster that is recovered from one surviving node keeps its data, and reuses no number of the old cluster."""

import pytest

from lastgood_server.node.log.commands import (
    Configure,
    CreateSpaceOp,
    InitCluster,
    OpenSessionOp,
    RefoundOp,
    RestoreClusterOp,
    RollbackOp,
    RollbackSpacesOp,
    SessionRequestId,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.levels import CLUSTER_LINEAGE
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.node.log.results import NoResult, Refusal, RollbackDone, SessionDone, SnapshotsDone, TxDone
from lastgood_server.node.tables.lineage import ANCESTORS_MAX, RECOVERY_COUNTER_JUMP, RESTORE_EPOCH_OFFSET_LIMIT
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import Rig


def write(data: bytes, **conditions: object) -> Tx:
    return Tx("a", [(0, memoryview(data))], **conditions)  # type: ignore[arg-type]


def test_recovery_keeps_data_and_advances_all_counters() -> None:
    rig = Rig()
    rig.one(CreateSpaceOp("a"))
    session = rig.one(OpenSessionOp())
    assert isinstance(session, SessionDone)
    before = rig.one(write(b"one", ident=SessionRequestId(session.session, 1, 1)))
    assert isinstance(before, TxDone)
    kept = rig.one(TakeSnapshotsOp(spaces=["a"], label="good"))
    assert isinstance(kept, SnapshotsDone)
    rig.one(write(b"two"))
    assert rig.one(RefoundOp("new")) == NoResult()
    assert rig.bytes_of("a") == b"two"

    late = rig.one(write(b"old", ident=SessionRequestId(session.session, 2, 1)))
    assert isinstance(late, Refusal) and late.code == "gone"
    stale = rig.one(write(b"old", epoch=before.epoch))
    assert isinstance(stale, Refusal) and stale.code == "stale_epoch"
    after = rig.one(write(b"new"))
    assert isinstance(after, TxDone)
    assert min(after.lvc, after.epoch, after.log_seq) > RECOVERY_COUNTER_JUMP
    again = rig.one(OpenSessionOp())
    assert isinstance(again, SessionDone) and again.session > RECOVERY_COUNTER_JUMP
    back = rig.one(RollbackOp("a", snapshot="@good"))
    assert isinstance(back, RollbackDone) and back.epoch > after.epoch
    assert rig.bytes_of("a") == b"one"


FIRST = InitCluster("games", {"n1": "a", "n2": "b", "n3": "c"})


def test_clusters_with_the_same_name_have_different_keys() -> None:
    keys = []
    for incarnations in ({"n1": "a"}, {"n1": "b"}):
        rig = Rig()
        assert rig.machine.registry.cluster_key is None
        rig.one(InitCluster("lastgood", incarnations))
        keys.append(rig.machine.registry.cluster_key)
    assert None not in keys and len(set(keys)) == 2


def test_a_successor_knows_its_ancestors_and_their_members(tmp_path) -> None:
    """Also after a restart from a checkpoint, and when an interrupted recovery was repeated."""
    node = DurableNode(str(tmp_path), [])
    node.apply(FIRST, now_ms=0)
    keys = [node.machine.registry.cluster_key]
    for key in ("half", "whole"):
        node.apply(RefoundOp(f"games-{key}", key), now_ms=0)
        keys.append(key)
    node.apply(Configure(Configuration(1, (MemberRecord("n3", "c"),))), now_ms=0)
    node.checkpoint()
    log = node.log
    node.close()
    node = DurableNode(str(tmp_path), log)
    registry = node.machine.registry
    assert node.replayed == 0 and registry.cluster_key == "whole"
    assert [one.key for one in registry.lineage.ancestors] == keys[:2]
    members = registry.configuration.incarnations.values()
    assert [registry.lineage.ancestor_of_incarnation(one, members) is not None for one in ("a", "b", "c", "d", "")] == [
        *(True, True),  # lost machines that boot with their old data
        *(False, False, False),  # the survivor, a stranger, and a folder of which nothing is known
    ]
    for number in range(ANCESTORS_MAX):
        node.apply(RefoundOp(f"again-{number}", f"key-{number}"), now_ms=0)
    assert len(registry.lineage.ancestors) == ANCESTORS_MAX
    node.close()


def test_recovery_below_the_lineage_level_records_no_ancestors() -> None:
    rig = Rig(level=CLUSTER_LINEAGE - 1)
    rig.one(FIRST)
    before = rig.machine.registry.cluster_key
    rig.one(RefoundOp("games-2"))
    registry = rig.machine.registry
    assert registry.cluster_key not in (before, None) and registry.lineage.ancestors == ()


def test_restore_moves_the_epoch_to_its_offset_in_the_next_block() -> None:
    rig = Rig()
    rig.one(CreateSpaceOp("a"))
    rig.one(write(b"one"))
    for count, offset in enumerate((RESTORE_EPOCH_OFFSET_LIMIT - 1, 5), 1):
        rig.one(RestoreClusterOp(f"games-{count}", f"key-{count}", offset))
        space = rig.machine.space("a")
        assert (space.epoch, space.lvc) == (count * RECOVERY_COUNTER_JUMP + offset, count * RECOVERY_COUNTER_JUMP + 1)


def test_copy_of_a_recovered_cluster_has_no_ancestors() -> None:
    rig = Rig()
    rig.one(FIRST)
    rig.one(RestoreClusterOp("games-2", "second"))
    assert len(rig.machine.cluster_reader.lineage_keys()) == 2
    rig.one(RestoreClusterOp("staging", "third", is_copy=True))
    assert rig.machine.cluster_reader.lineage_keys() == ["third"]


@pytest.mark.parametrize("recovery", [RefoundOp("new", "key"), RestoreClusterOp("new", "key", 12_345)])
def test_pending_bulk_rollback_does_not_bring_back_an_old_epoch(recovery: RefoundOp) -> None:
    rig = Rig(limits=StateLimits(update_spaces_max=2))
    names = [f"room-{number}" for number in range(600)]
    rig.apply(*map(CreateSpaceOp, names))
    rig.one(TakeSnapshotsOp(prefix="room-", label="good"))
    rig.apply(*(Tx(name, [(0, b"bad")]) for name in names))
    rig.one(RollbackSpacesOp("@good", "room-"))
    rig.one(recovery)
    assert rig.machine.registry.bulk.pending
    writes = rig.apply(*(Tx(name, [(0, b"n")]) for name in names))
    assert {done.epoch for done in writes} == {rig.machine.registry.epoch_counter}
    assert {rig.bytes_of(name) for name in names} == {b"n"}
