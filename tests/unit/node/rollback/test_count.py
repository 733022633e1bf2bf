"""A rollback reports the number of writes that it undoes. Earlier rollbacks and restored writes do not count."""

import random

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, RecallOp, RollbackOp, TakeSnapshotsOp, Tx
from lastgood_server.node.rollback.count import rolled_back_versions
from tests.unit.node.rig import Rig


@pytest.mark.parametrize("seed", range(200))
def test_undone_count_is_the_number_of_writes_that_the_target_lacks(seed: int) -> None:
    rig, rng = Rig(), random.Random(seed)
    rig.one(CreateSpaceOp("a", policy={"ring": 64}))
    made: dict[int, frozenset[int]] = {0: frozenset()}  # LVC -> the changes that it has
    snapshots: dict[int, int] = {}
    for number in range(30):
        now = rig.machine.space("a").lvc
        chance = rng.random()
        if chance < 0.6:
            rig.one(Tx("a", [(0, memoryview(b"%d" % number))]))
            made[now + 1] = made[now] | {number}
            continue
        if chance < 0.7:
            snapshots[rig.one(TakeSnapshotsOp(["a"])).snapshots[0].id] = now
            continue
        known = [one for one in snapshots if one in rig.machine.registry.by_name["a"].snapshots]
        if known and rng.random() < 0.5:
            chosen = rng.choice(known)
            to, asked = snapshots[chosen], RollbackOp("a", str(chosen))
        else:
            to = rng.randrange(now + 1)
            asked = RollbackOp("a", to_lvc=to)
        done = rig.one(asked)
        assert done.undone == len(made[now] - made[to]), (number, now, to)
        made[now + 1] = made[to]
        snapshots[done.left_snapshot] = now


def test_a_rollback_to_a_version_that_the_space_never_had_counts_as_a_change() -> None:
    """The space was deleted and made again after the leader had chosen the version. Counting would never end."""
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), CreateSpaceOp("older", label="then"))
    rig.one(RecallOp("a", "older", "@then", lvc=2))
    assert rolled_back_versions(rig.machine.registry.by_name["a"], 1) == []
    assert rig.one(RollbackOp("a", to_lvc=0)).undone == 1
