"""A checkpoint of another data directory is rejected before recovery modifies anything."""

import pytest

from lastgood_server.node.checkpoint.recovery import CHECKPOINT_DIRECTORY
from lastgood_server.wal.checks import Corrupt
from tests.compat.random_log import RandomLog
from tests.unit.node.durable import DurableNode, same


def test_foreign_checkpoint_leaves_the_undo_log_intact(tmp_path):
    directory = str(tmp_path / "own")
    owner = b"a" * 16
    log = []
    node = DurableNode(directory, log, owner=owner)
    operations = RandomLog(1).start()
    for _ in range(60):
        operations.step(node)
    assert node.checkpoint()
    node.close()
    DurableNode(str(tmp_path / "other"), [], owner=b"b" * 16).close()

    foreign_checkpoint = str(tmp_path / "other" / CHECKPOINT_DIRECTORY)
    with pytest.raises(Corrupt, match="a checkpoint of incarnation"):
        DurableNode(directory, log, owner=owner, checkpoint_directory=foreign_checkpoint)

    same(DurableNode(directory, log, owner=owner), DurableNode(str(tmp_path / "replayed"), list(log)))


def test_foreign_checkpoint_is_rejected_after_its_file_was_rewritten(tmp_path):
    other_node = DurableNode(str(tmp_path / "other"), [], owner=b"b" * 16)
    other_node.checkpointer.needs_rewrite = True
    assert other_node.checkpoint()
    other_node.close()

    foreign_checkpoint = str(tmp_path / "other" / CHECKPOINT_DIRECTORY)
    with pytest.raises(Corrupt, match="a checkpoint of incarnation"):
        DurableNode(str(tmp_path / "own"), [], owner=b"a" * 16, checkpoint_directory=foreign_checkpoint)
    DurableNode(str(tmp_path / "other"), other_node.log, owner=b"b" * 16).close()
