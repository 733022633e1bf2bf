"""The leaves of a small space's snapshots use little memory, even while their slots are waiting to be freed."""

import gc

from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from lastgood_server.node.pages.page_table import BLOCK_BYTES, CompactLeaf
from tests.unit.node.rig import Rig


def test_small_frozen_leaf_releases_its_block_after_a_later_write():
    rig = Rig()
    rig.one(CreateSpaceOp("room"))
    rig.one(Tx("room", [(0, memoryview(b"good"))]))
    rig.one(TakeSnapshotsOp(["room"]))
    frozen = rig.machine.registry.by_name["room"].table.leaves[0]
    rig.one(Tx("room", [(0, memoryview(b"evil"))]))
    assert type(frozen) is CompactLeaf
    assert rig.bytes_of("room", snapshot="1")[:4] == b"good"
    heap = frozen.heap
    heap.collect()
    del frozen
    rig.machine.registry.by_name["room"].table.leaves.clear()
    gc.collect()
    assert heap.pending_releases and all(len(bytes(slots)) < BLOCK_BYTES // 64 for slots in heap.pending_releases)
