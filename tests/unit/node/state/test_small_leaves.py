"""What snapshots hold of a small space takes little memory, also while its dead leaves wait for the heap."""

import gc

from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from lastgood_server.node.pages.page_table import BLOCK_BYTES, Small
from tests.unit.node.rig import Rig


def test_a_small_leaf_keeps_no_block_once_it_was_written_past():
    rig = Rig()
    rig.one(CreateSpaceOp("room"))
    rig.one(Tx("room", [(0, memoryview(b"good"))]))
    rig.one(TakeSnapshotsOp(["room"]))
    frozen = rig.machine.registry.by_name["room"].table.leaves[0]
    rig.one(Tx("room", [(0, memoryview(b"evil"))]))
    assert type(frozen) is Small
    assert rig.bytes_of("room", snapshot="1")[:4] == b"good"
    heap = frozen.heap
    heap.collect()
    del frozen
    rig.machine.registry.by_name["room"].table.leaves.clear()
    gc.collect()
    assert heap.released and all(len(bytes(slots)) < BLOCK_BYTES // 64 for slots in heap.released)
