"""Raising the feature level resolves duplicate names, which rollbacks could create below DELETION_HISTORY."""

from pathlib import Path

import pytest

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import DELETION_HISTORY, Build
from lastgood_server.node.log.results import SpacesRolledBack
from tests.unit.node.durable import DurableNode, everything

DELETE, CREATE = ops.DeleteSpaceOp("a"), ops.CreateSpaceOp("a")


def roll_back(node: DurableNode, counter: int, now_ms: int) -> SpacesRolledBack:
    node.apply(ops.BulkSnapshotOp("", counter), now_ms=9)
    then = ops.PastMoment(len(node.log), counter, now_ms)
    return node.apply(ops.RollbackSpacesOp("14:05", "", then=then), now_ms=9)[0]


@pytest.mark.parametrize(
    ("afterwards", "living", "deleted"), [([], 1, [2]), ([DELETE], 2, [1]), ([DELETE, CREATE], 7, [1, 2])]
)
def test_the_space_with_the_newest_epoch_keeps_the_name(
    afterwards: list[ops.LogOperation], living: int, deleted: list[int], tmp_path: Path
) -> None:
    states = []
    for restarts in (False, True):  # a node that starts may give the name to the other space
        folder = str(tmp_path / str(restarts))
        node = DurableNode(folder, [], level=DELETION_HISTORY - 1)
        node.apply(CREATE, DELETE, CREATE, now_ms=1)
        node.apply(DELETE, ops.RestoreSpaceOp("a", uid=1), now_ms=2)
        node.apply(DELETE, now_ms=3)
        assert roll_back(node, counter=2, now_ms=2).restored == 2
        node.apply(ops.Tick(), *afterwards, now_ms=9)
        if restarts:
            node.checkpoint()
            node.close()
            node = DurableNode(folder, node.log)
        node.apply(ops.RaiseLevel(Build(DELETION_HISTORY, "0.4.0")), now_ms=9)
        registry = node.machine.registry
        assert list(registry.visible_names_from("", "")) == ["a"]
        assert (registry.by_name["a"].uid, [uid for _, uid, _ in registry.deleted_spaces]) == (living, deleted)
        states.append(everything(node))
        assert roll_back(node, counter=0, now_ms=10).made == 1  # deleting both halted the node
        node.close()
    assert states[0] == states[1]
