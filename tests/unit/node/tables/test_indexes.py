"""The replicated table of index declarations."""

from lastgood_server.node.log.commands import (
    CreateIndexOp,
    CreateSpaceOp,
    DeleteIndexOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
)
from lastgood_server.node.log.results import IndexDone, NoResult, Refusal, SpacesRolledBack
from lastgood_server.node.tables.indexes import FIELDS_PER_CLUSTER_MAX, FIELDS_PER_PREFIX_MAX
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import Rig

MOST_FIELDS = [f"field{number}" for number in range(FIELDS_PER_PREFIX_MAX)]


def test_fields_are_added_and_removed():
    rig = Rig()
    reader = rig.machine.cluster_reader
    assert rig.one(CreateIndexOp("match:", ["status", "region", "status"])) == IndexDone(["region", "status"])
    assert rig.one(CreateIndexOp("match:", ["rating", "region"])) == IndexDone(["rating", "region", "status"])
    rig.apply(CreateIndexOp("match:eu", ["map"]), CreateIndexOp("", ["gold"]), DeleteIndexOp("match:", "region"))
    assert [*reader.indexes.items()] == [("", ("gold",)), ("match:", ("rating", "status")), ("match:eu", ("map",))]
    rig.apply(DeleteIndexOp("match:"), DeleteIndexOp("", "gold"))
    assert reader.indexes == {"match:eu": ("map",)}


def test_declarations_are_the_same_object_until_they_change():
    rig = Rig()
    rig.one(CreateIndexOp("match:", ["status"]))
    declared = rig.machine.cluster_reader.indexes
    outcomes = rig.apply(CreateIndexOp("match:", ["status"]), DeleteIndexOp("match:", "map"), DeleteIndexOp("player:"))
    assert outcomes == [IndexDone(["status"]), NoResult(), NoResult()]
    assert rig.machine.cluster_reader.indexes is declared
    rig.one(DeleteIndexOp("match:"))
    assert (rig.machine.cluster_reader.indexes, declared) == ({}, {"match:": ("status",)})


def test_fields_beyond_a_limit_are_refused_until_others_are_deleted():
    rig = Rig()
    prefixes = [f"p{number}:" for number in range(FIELDS_PER_CLUSTER_MAX // FIELDS_PER_PREFIX_MAX)]
    rig.apply(*(CreateIndexOp(prefix, MOST_FIELDS) for prefix in prefixes))
    declared = rig.machine.cluster_reader.indexes
    for prefix, limit in (("p0:", FIELDS_PER_PREFIX_MAX), ("new:", FIELDS_PER_CLUSTER_MAX)):
        refusal = rig.one(CreateIndexOp(prefix, ["extra"]))
        assert isinstance(refusal, Refusal) and f"the limit is {limit}" in refusal.detail
    assert rig.one(CreateIndexOp("p0:", MOST_FIELDS)) == IndexDone(MOST_FIELDS)
    assert rig.machine.cluster_reader.indexes is declared
    rig.one(DeleteIndexOp("p0:", "field0"))
    assert rig.one(CreateIndexOp("new:", ["extra"])) == IndexDone(["extra"])


def test_rollback_keeps_an_index_that_was_created_since():
    rig = Rig()
    rig.apply(CreateSpaceOp("match:1"), TakeSnapshotsOp(prefix="match:", label="good"))
    rig.one(CreateIndexOp("match:", ["status"]))
    assert isinstance(rig.one(RollbackSpacesOp("@good", "match:")), SpacesRolledBack)
    assert rig.machine.cluster_reader.indexes == {"match:": ("status",)}


def test_checkpoints_store_additions_and_deletions(tmp_path):
    node = DurableNode(str(tmp_path), [])
    node.apply(*(CreateIndexOp(prefix, ["a", "b"]) for prefix in ("", "gone:", "x" * 128)), now_ms=1)
    node.checkpoint()
    node.apply(DeleteIndexOp("gone:"), DeleteIndexOp("", "a"), now_ms=2)
    node.checkpoint()
    node.close()
    restarted = DurableNode(str(tmp_path), node.log)
    assert restarted.replayed == 0
    assert restarted.machine.cluster_reader.indexes == {"": ("b",), "x" * 128: ("a", "b")}
