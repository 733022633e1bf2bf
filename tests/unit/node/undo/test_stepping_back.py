"""Stepping back through an undo window produces the same states as reading each version directly."""

import random

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, RollbackOp, TakeSnapshotsOp, Tx
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.reads import undo_steps
from lastgood_server.node.reads.long_reads import run_to_completion
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig
from tests.unit.node.undo.trails import followed


def some_change(rig: Rig, chance: random.Random) -> None:
    kind, size = chance.random(), len(rig.bytes_of("a"))
    if kind < 0.7 or not size:
        writes = [(chance.randrange(60_000), memoryview(chance.randbytes(chance.choice([3, 9_000])))) for _ in "ab"]
        rig.one(Tx("a", writes))
    elif kind < 0.85:
        rig.one(Tx("a", [], size=chance.randrange(size)))
    elif snapshots := rig.machine.snapshots("a"):
        rig.one(RollbackOp("a", snapshot=str(chance.choice(snapshots).id)))
    if chance.random() < 0.1:
        rig.one(TakeSnapshotsOp(["a"]))


@pytest.mark.parametrize("seed", range(5))
def test_each_step_back_matches_a_read_of_that_version(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rig, chance = Rig(), random.Random(seed)
    rig.one(CreateSpaceOp("a"))
    for _ in range(120):
        rig.now_ms += 10
        some_change(rig, chance)
    uid = rig.machine.registry.by_name["a"].uid
    newest = lvc = rig.machine.space("a").lvc
    expected = {at: rig.bytes_of("a", at_lvc=at) for at in range(newest + 1)}
    found = {newest: expected[newest]}
    while lvc:
        backs = run_to_completion(rig.machine.version_reader.read_reverse_deltas_in_slices("a", uid, lvc))
        assert [back.newer_lvc for back in backs] == list(range(lvc, lvc - len(backs), -1))
        found |= followed(expected[lvc], backs)
        lvc = backs[-1].lvc
        monkeypatch.setattr(undo_steps.read_steps_back, "__kwdefaults__", {"steps_max": 7, "bytes_max": 30_000})
    assert found == expected
    assert run_to_completion(rig.machine.version_reader.read_reverse_deltas_in_slices("a", uid, 0)) == []
    assert isinstance(run_to_completion(rig.machine.version_reader.read_reverse_deltas_in_slices("b", uid, 1)), Refusal)
    check_references(rig.heaps)
