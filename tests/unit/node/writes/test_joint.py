"""A transaction over several spaces is applied completely or not at all."""

import pytest

from lastgood_server.node.apply.disk_reserve import slots_needed, undo_bytes_needed
from lastgood_server.node.apply.touched import touched_spaces
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.results import JointDone, Replayed
from tests.unit.node.rig import Rig

TX_ID = "7" * 32
WRITES = [(0, b"new")]


@pytest.fixture
def rig():
    rig = Rig()
    rig.apply(*(ops.CreateSpaceOp(name, max_pages=1) for name in ("a1", "a2", "b")))
    return rig


def joint(*names, ident=None):
    return ops.JointTx([ops.Tx(name, WRITES) for name in names], TX_ID, ident)


def test_parts_are_linked_in_a_ring_and_applied_once(rig):
    operation = joint("a1", "a2", "b", ident=ops.Key("k", bytes(16)))
    done = rig.one(operation)
    assert done == JointDone(TX_ID, [("a1", 1, 1, 1), ("a2", 2, 2, 1), ("b", 3, 3, 1)])
    assert [rig.machine.wal(name)[0].tx_id for name in ("a1", "a2", "b")] == [f"{TX_ID}+{uid}" for uid in (2, 3, 1)]
    assert rig.one(operation) == Replayed(done)


@pytest.mark.parametrize(
    ("last_part", "code"),
    [
        (ops.Tx("missing", WRITES), "not_found"),
        (ops.Tx("b", WRITES, etag=(3, 3, 1)), "precondition_failed"),
        (ops.Tx("b", WRITES, lvc=1), "conflict"),
        (ops.Tx("b", WRITES, epoch=9), "stale_epoch"),
        (ops.OwnedTx("b", WRITES, owner=9), "stale_epoch"),
        (ops.Tx("b", [(4096, b"x")]), "too_large"),
    ],
)
def test_rejected_part_prevents_all_writes(rig, last_part, code):
    refusal = rig.one(ops.JointTx([ops.Tx("a1", WRITES), last_part], TX_ID))
    assert (refusal.code, refusal.extra["space"]) == (code, last_part.space)
    assert rig.machine.space("a1").lvc == 0 and not rig.machine.cluster_reader.has_atomic_saves


def test_update_must_cover_all_spaces_or_none(rig):
    rig.apply(ops.OpenUpdateOp("v2", 60_000, prefix="a"), ops.CreateSpaceOp("a-new"))
    for covered in ("a1", "a-new"):  # a failed update deletes the new space
        assert rig.one(joint("b", covered)).extra == {"update": 1, "space": covered}
    assert isinstance(rig.one(joint("a1", "a2", "a-new")), JointDone)
    rig.apply(ops.OpenUpdateOp("v2", 60_000, ["b"]))
    assert rig.one(joint("a1", "b")).code == "update_in_progress"


def test_all_parts_count_for_disk_space_and_watches(rig):
    operation, registry = ops.JointTx([ops.Tx("a1", WRITES), ops.OwnedTx("b", WRITES)], TX_ID), rig.machine.registry
    singles = joint("a1", "b").parts
    assert ops.needs_disk_space(operation) and undo_bytes_needed([operation]) == undo_bytes_needed(singles)
    assert slots_needed(registry, [operation]) == slots_needed(registry, singles)
    assert touched_spaces([operation], registry) == {"a1", "b"}
