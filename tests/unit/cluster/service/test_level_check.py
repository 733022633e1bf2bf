"""The pipeline refuses every operation that is above the cluster's feature level."""

from types import SimpleNamespace as Namespace

import pytest

from lastgood_server.cluster.service.writing.batcher import Batcher, BatchLimits, EntryTimestamper
from lastgood_server.cluster.service.writing.levels import LevelCheck
from lastgood_server.cluster.service.writing.pipeline import WritePipeline
from lastgood_server.node.log.declaration import DECLARATIONS
from tests.unit.node.log.golden_operations import golden_operations

NEWER_OPERATIONS = [operation for kind, operation in golden_operations().items() if DECLARATIONS[kind].level > 1]


def submit(operation, cluster_level, outdated_members):
    """Returns the replies to the operation, and the number of operations that were queued for the log."""
    member_levels = Namespace(describe_members_below=lambda *arguments: outdated_members)
    levels = LevelCheck(
        config=Namespace(id="n1"),
        machine=Namespace(cluster_reader=Namespace(level=cluster_level)),
        replica=Namespace(peers=list, config=Namespace(levels=member_levels)),
    )
    pipeline = WritePipeline(
        batcher=Batcher(BatchLimits(1 << 20, 100, 1 << 20, 100, 1)),
        stamper=EntryTimestamper(lambda: 0.0),
        proposer=None,
        disks=Namespace(is_journal_hung=False),
        wall_ms=lambda: 0,
        call_soon=lambda callback: None,
        level_refusal=levels.refusal_for_operation,
    )
    replies = []
    pipeline.submit(operation, 0, replies.append)
    return replies, len(pipeline.batcher)


@pytest.mark.parametrize("operation", NEWER_OPERATIONS, ids=lambda operation: type(operation).__name__)
def test_operation_is_queued_only_from_its_level_on(operation):
    level = DECLARATIONS[type(operation)].level
    (refusal,), queued_count = submit(operation, level - 1, ["n2 runs 0.1.0"])
    assert (refusal.code, queued_count) == ("conflict", 0)
    assert f"needs feature level {level}, and the cluster is at {level - 1}: n2 runs 0.1.0" in refusal.detail

    (refusal,), queued_count = submit(operation, level - 1, [])
    assert (refusal.code, queued_count) == ("no_leader", 0)  # the level is about to be raised, so clients retry
    assert submit(operation, level, []) == ([], 1)
