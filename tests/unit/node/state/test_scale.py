"""Results and roots are correct for a sparse 1 GiB space, and while threads hash concurrently with writes."""

import random
from concurrent.futures import ThreadPoolExecutor

from lastgood_server.node.log.commands import CreateSpaceOp, RaiseLevel, RollbackOp, TakeSnapshotsOp, Tx
from lastgood_server.node.log.levels import THIS_BUILD
from lastgood_server.node.log.results import RollbackDone, TxDone
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.reads.long_reads import run_to_completion
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.undo_log import UndoConfig, UndoLog
from tests.unit.node.rig import HEAP_OPTIONS, Rig

PAGE = 4096
GIB = 1 << 30


def test_sparse_gibibyte_uses_few_pages_and_rolls_back():
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    rng = random.Random(3)
    places = [0, GIB - 100, *(rng.randrange(GIB - 100) for _ in range(300))]
    for at in places:
        rig.apply(Tx("a", [(at, at.to_bytes(8, "big"))]))
    info = rig.machine.space("a")
    assert info.size == GIB - 92 and info.pages <= 2 * len(places)
    assert rig.heaps.get(PAGE).slots < 4 * len(places)
    rig.apply(TakeSnapshotsOp(["a"]), *[Tx("a", [(at, b"broken!!")]) for at in places[:150]])
    assert run_to_completion(rig.machine.version_reader.diff_refs_in_slices("a", "1", "live")).pages_changed >= 149
    done = rig.one(RollbackOp("a", snapshot="1"))
    assert isinstance(done, RollbackDone) and 149 <= done.pages_reverted <= 300
    for at in places:
        assert rig.machine.read("a", at, 8).data == at.to_bytes(8, "big")
    done = rig.one(RollbackOp("a", to_lvc=100))
    assert isinstance(done, RollbackDone)
    assert rig.machine.read("a", places[0], 8).data == places[0].to_bytes(8, "big")
    assert rig.machine.space("a").pages <= 200
    rig.apply(Tx("a", [], size=0))
    assert rig.machine.space("a").pages == 0


def test_roots_are_correct_when_hashed_concurrently_with_writes(tmp_path):
    """Real threads and a real mapping: every root is that of the bytes at the snapshot."""
    disk = RealDisk()
    disk.makedirs(str(tmp_path / "undo"))
    pool = ThreadPoolExecutor(2)
    machine = StateMachine(
        heaps=HeapSet(disk, str(tmp_path), **HEAP_OPTIONS),
        undo=UndoLog.open(disk, str(tmp_path / "undo"), UndoConfig(segment_bytes=1 << 20)),
        submit=pool.submit,
        monotonic_ms=lambda: 0.0,
    )
    rig, twin = Rig(level=1), machine
    rng = random.Random(1)
    roots: dict[int, bytes] = {}

    def apply(*operations):
        outcomes = rig.apply(*operations)
        assert twin.apply(rig.index, 1, rig.raws[-1]) == outcomes
        twin.poll()
        return outcomes

    apply(RaiseLevel(THIS_BUILD))
    apply(CreateSpaceOp("a"))
    for _ in range(40):
        for _ in range(5):
            (done, *_) = apply(*[Tx("a", [(rng.randrange(400) * PAGE, rng.randbytes(100))]) for _ in range(30)])
            assert isinstance(done, TxDone)
        (taken,) = apply(TakeSnapshotsOp(["a"]))
        identity = taken.snapshots[0].id
        assert twin.on_root(1, identity, lambda root, identity=identity: roots.__setitem__(identity, root))
    while len(roots) < 40:
        twin.poll()
    pool.shutdown()
    living = [info.id for info in rig.machine.snapshots("a", limit=1000) if info.id in roots]
    assert len(living) >= 16
    assert {identity: rig.root(1, identity) for identity in living} == {
        identity: roots[identity] for identity in living
    }
