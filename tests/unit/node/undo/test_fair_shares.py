"""Busy spaces do not displace the undo records of idle ones, and other snapshots do not displace timed ones."""

import random

import pytest

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    RollbackOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.undo import eviction
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.rig import Rig

TOTAL = 400_000


def raised(total: int = TOTAL) -> Rig:
    return Rig(limits=StateLimits(undo_bytes_total=total))


def undo_from(rig: Rig, *names: str) -> list[int]:
    return [rig.machine.space(name).undo_from_lvc for name in names]


def test_largest_window_is_evicted_first():
    rig = raised()
    rig.apply(*map(CreateSpaceOp, ["quiet", "busy", "other"]))
    rig.apply(*(Tx("quiet", [(0, b"gold=%d" % gold)]) for gold in range(5)))
    for turn in range(100):
        rig.apply(*(Tx(name, [(0, bytes([turn]) * 9_000)]) for name in ("busy", "other")))
    book = rig.machine.registry.undo_index
    assert TOTAL - 20_000 < book.bytes <= TOTAL
    windows = [book.windows[uid].bytes for uid in (2, 3)]
    assert max(windows) - min(windows) < 10_000 and undo_from(rig, "quiet") == [0]
    rig.apply(Tx("other", [(0, b"x" * TOTAL)]), Tx("other", [(0, b"y" * TOTAL)]))
    assert undo_from(rig, "quiet", "busy", "other") == [5, 100, 101], "the newest change stays, whatever it takes"


def test_space_with_most_retained_pages_is_evicted_first():
    rig = raised()
    rig.apply(*map(CreateSpaceOp, ["quiet", "busy"]))
    for name, nbytes in (("quiet", 9_000), ("busy", 90_000)):
        rig.apply(TakeSnapshotsOp([name]), Tx(name, [(0, b"x" * nbytes)]))
        for _ in range(1 if name == "quiet" else 9):
            rig.apply(RollbackOp(name, snapshot="1"), Tx(name, [(0, b"x" * nbytes)]))
    assert rig.machine.registry.undo_index.retained_bytes <= TOTAL
    assert undo_from(rig, "quiet") == [0] and undo_from(rig, "busy") > [0]


@pytest.mark.parametrize("seed", range(4))
def test_restarted_node_evicts_the_same_records(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(eviction, "STALE_KEYS_SLACK", 2)
    rng = random.Random(seed)
    log: list[bytes] = []
    lasting = DurableNode(str(tmp_path / "lasting"), log)
    lasting.apply(*map(CreateSpaceOp, "abcde"), TakeSnapshotsOp(list("abcde")), now_ms=0)
    for turn in range(1, 200):
        name = rng.choice("aabcde")
        kind = rng.random()
        if kind < 0.03:
            lasting.apply(DeleteSpaceOp(name), CreateSpaceOp(name), TakeSnapshotsOp([name]), now_ms=turn)
        elif kind < 0.2:
            lasting.apply(RollbackOp(name, snapshot="1"), now_ms=turn)
        else:
            lasting.apply(Tx(name, [(0, rng.randbytes(rng.choice([10, 3_000, 20_000])))]), now_ms=turn)
        if turn == 100:
            lasting.checkpoint()
            restarted = DurableNode(str(tmp_path / "restarted"), log[:])
            restarted.checkpoint()
            restarted.close()
    restarted = DurableNode(str(tmp_path / "restarted"), log)
    assert 0 < restarted.replayed < len(log) and everything(restarted) == everything(lasting)
    lasting.close()
    restarted.close()


def test_other_snapshots_do_not_evict_timed_snapshots():
    rig = raised()
    rig.apply(CreateSpaceOp("world", policy={"interval_s": 1, "ring": 3, "dirty_pages_min": 1}))
    for turn in range(60):
        rig.now_ms += 100
        rig.apply(Tx("world", [(0, bytes([turn]) * 9_000)]))
    kept = rig.machine.snapshots("world", limit=100)
    made = [info.created_ms for info in kept if info.reason == "interval"]
    assert len(made) == 3 and made[0] - made[-1] == 2_000
    assert [info.reason for info in kept].count("dirty_ratio") == 3
    for _ in range(5):
        rig.now_ms += 1_000
        rig.apply(Tick())
    assert len(rig.machine.snapshots("world", limit=100)) == 6, "nothing changed any more, but for the last of the ring"
    assert rig.machine.snapshots("world")[0].reason == "interval"
