"""The parts of a long fault run: checking a history in pieces, partition topologies, and the timeline."""

import json
from collections import Counter
from types import SimpleNamespace

import pytest

from lastgood_server.chaos.clients.workload import SpaceView
from lastgood_server.chaos.network.links import BaseFabric
from lastgood_server.chaos.timeline import FaultTimeline
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.chaos.verdict.judge import HistoryPiece, Judge, _SpaceProgress
from lastgood_server.chaos.verdict.model import ModelCheckpoint, SpaceModel


def write(value, lvc=None, **args):
    outcome = {"outcome": "ok", "result": {"lvc": lvc, "epoch": 7}, "returned": 2.0} if lvc else {}
    return Op(1, "write", "s", {"values": {0: value}, "tx_id": f"t{value}", **args}, 1.0, **outcome)


def test_model_resumes_from_checkpoint_and_forgets_older_versions():
    model = SpaceModel()
    state = model.resume(ModelCheckpoint(((3, (1, 0)), (4, (2, 0))), 7, ((1, 3, (1, 0)),)))
    state = model.step(state, write(9, 5))
    snapshot = Op(1, "snapshot", "s", {}, 1.0, 2.0, "ok", {"id": 2, "lvc": 5, "epoch": 7})
    state = model.step(state, snapshot)
    checkpoint = model.checkpoint(state, moments_max=2, snapshots_max=1)
    assert checkpoint == ModelCheckpoint(((4, (2, 0)), (5, (9, 0))), 7, ((2, 5, (9, 0)),))
    fresh = SpaceModel()
    state = fresh.resume(checkpoint)
    back = Op(1, "rollback", "s", {"lvc": 4}, 1.0, 2.0, "ok", {"lvc": 6, "epoch": 8, "from_lvc": 5, "to_lvc": 4})
    assert fresh.step(state, back) is not None
    too_far = Op(1, "rollback", "s", {"lvc": 3}, 1.0, 2.0, "ok", {"lvc": 6, "epoch": 8, "from_lvc": 5, "to_lvc": 3})
    assert fresh.step(state, too_far) is None, "what is older is forgotten"


class Pairs(BaseFabric):
    """Notes what is cut."""

    def __init__(self, count):
        self.nodes = [f"n{number}" for number in range(count)]
        self.silent = set()

    def cut_pairs(self, pairs, *, listeners=()):
        self.silent |= set(pairs)

    def peers_of(self, node_id, nodes): ...
    def start(self): ...
    def close(self): ...
    def heal(self): ...
    def clear(self): ...
    def transfer_bytes_to(self, node_id): ...
    def reset(self, one, other): ...
    def shape(self, src, dst, **rule): ...


@pytest.mark.parametrize("count", [3, 5, 7])
def test_ring_gives_each_node_a_different_majority(count):
    fabric = Pairs(count)
    fabric.majority_ring(fabric.nodes)
    heard = {dst: {src for src in fabric.nodes if (src, dst) not in fabric.silent} for dst in fabric.nodes}
    assert {len(names) for names in heard.values()} == {count // 2 + 1}
    assert len({frozenset(names) for names in heard.values()}) == count
    if count == 5:
        assert all(one in heard[other] for other in heard for one in heard[other] if other in heard[one])


def test_chain_connects_only_neighbours():
    fabric = Pairs(3)
    fabric.chain(["n1", "n0", "n2"])
    assert fabric.silent == {("n1", "n2"), ("n2", "n1")}


def test_timeline_starts_and_ends_each_fault_once(tmp_path):
    now = [10.0]
    timeline = FaultTimeline(tmp_path / "t.jsonl", clock=lambda: now[0])
    timeline.begin("killed", ["n1", "n2"])
    timeline.begin("killed", ["n1"])
    now[0] = 12.5
    timeline.end("killed", ["n2"])
    timeline.end("never", ["n2"])
    timeline.close()
    rows = [json.loads(line) for line in (tmp_path / "t.jsonl").read_text().splitlines()]
    assert Counter(row["phase"] for row in rows) == {"start": 2, "stop": 2}
    assert [row["at"] for row in rows] == [0.0, 0.0, 2.5, 2.5]
    assert {row["number"] for row in rows if row["phase"] == "start"} == {row["number"] for row in rows[2:]}


def test_undo_log_identifies_which_unknown_rollback_was_applied():
    """Two explain LVC 6 equally well, and nobody reads before a snapshot is taken of it; the next piece reads that."""

    def unknown(process, **target):
        return Op(process, "rollback", "s", target, 1.0 + process)

    ops = [
        unknown(1, lvc=3),
        unknown(2, lvc=4),
        Op(3, "snapshot", "s", {"pin": False}, 5.0, 6.0, "ok", {"id": 2, "lvc": 6, "epoch": 8, "root": "r"}),
    ]
    checkpoint = ModelCheckpoint(((3, (1, 0)), (4, (2, 0)), (5, (3, 0))), 7, ())
    look = [Op(4, "snapread", "s", {"id": 2}, 7.0, 8.0, "ok", {"values": (2, 0)})]
    rows = [{"log_seq": 9, "kind": "rollback", "lvc": 6, "from_lvc": 5, "to_lvc": 4, "snapshot": None}]
    for told, holds in ((rows, True), ([{**rows[0], "to_lvc": 3}], False)):
        judge = Judge(SimpleNamespace(urls={}), [])
        space = _SpaceProgress(None, checkpoint)
        assert judge._check_space(space, ops, told, True, HistoryPiece()) == []
        space.view = SpaceView("s", 2, 3, 7, (1, 0))
        assert (judge._check_space(space, look, [], True, HistoryPiece()) == []) is holds
