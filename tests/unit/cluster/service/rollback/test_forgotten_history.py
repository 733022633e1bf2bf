"""Rollbacks and undos whose moment is older than the log's clock, or lies in thinned history."""

from __future__ import annotations

import pytest

from lastgood.rollbacks.caveats import unknown_undos
from lastgood_server.node.archive.retention_tiers import DAY_MS
from lastgood_server.node.log import commands as ops
from lastgood_server.node.tables import log_clock
from tests.unit.cluster.service.rollback.leader import Leader
from tests.unit.cluster.service.rollback.players import SMALL_UNDO_LOG, pause


@pytest.fixture
async def leader(tmp_path):
    leader = Leader(tmp_path, SMALL_UNDO_LOG)
    yield leader
    leader.close()


@pytest.mark.parametrize("dry_run", [False, True])
async def test_rollback_to_a_time_before_the_log_clock_selects_the_spaces_of_that_time(leader, monkeypatch, dry_run):
    monkeypatch.setattr(log_clock, "ROWS_MAX", 4)
    monkeypatch.setattr(log_clock, "ROWS_PER_CHUNK", 2)
    for name in ("a-restored", "a-deleted"):
        leader.one(ops.CreateSpaceOp(name))
    for operation in (
        ops.DeleteSpaceOp("a-restored"),
        ops.RestoreSpaceOp("a-restored"),
        ops.DeleteSpaceOp("a-deleted"),
    ):
        leader.one(operation)
    moment = pause(leader)
    for number in range(10):
        leader.one(ops.CreateSpaceOp(f"match-{number}"))

    result = await leader.ask(at=moment, dry_run=dry_run)

    assert (result.made, result.restored, [*leader.spaces("a")]) == (0, 0, ["a-restored"])


def room(ann_gold: int, bob_gold: int, turn: int = 0) -> dict:
    players = {"ann": {"gold": ann_gold}, "bob": {"gold": bob_gold}}
    return {"players": players, "golds": [ann_gold, bob_gold], "turn": turn}


async def roll_back_and_thin(leader: Leader, only: str) -> str:
    """Rolls back Ann's gold, and lets Bob earn more until the result is no longer retained. Returns the undo label."""
    leader.one(ops.CreateSpaceOp("a1"))
    leader.save("a1", room(10, 20))
    moment = pause(leader)
    leader.save("a1", room(-5, 20))
    undo_label = (await leader.ask(at=moment, only=only)).undo
    for turn in range(1, 31):
        leader.save("a1", room(10, 20 + turn, turn))
    for _ in range(3):
        leader.now_ms += DAY_MS
        leader.one(ops.Tick())
        await leader.archivist.tick()
    return undo_label


@pytest.mark.parametrize("only", ["players/*/gold", "players", "players/ann", "golds"])
async def test_undo_of_several_values_skips_a_space_whose_history_is_thinned(leader, only):
    undo = await leader.ask(to=await roll_back_and_thin(leader, only))

    assert (undo.changed, [*unknown_undos(undo)], leader.load("a1")) == (0, ["a1"], room(10, 50, 30))
    assert "also discards the later changes" in undo.warnings[0]
    snapshot_id = unknown_undos(undo)["a1"].removeprefix("snapshot:")
    preview = await leader.ask(names=["a1"], to=snapshot_id, only=only, dry_run=True)
    assert [space.lvc for space in preview.spaces] == [2]


async def test_undo_of_a_single_value_needs_no_history(leader):
    undo = await leader.ask(to=await roll_back_and_thin(leader, "players/ann/gold"))

    assert (undo.without, leader.load("a1")["players"]) == ([], room(-5, 50)["players"])


async def test_undo_in_thinned_history_skips_a_single_value_that_the_rollback_may_not_have_changed(leader):
    undo = await leader.ask(to=await roll_back_and_thin(leader, "players/*/gold"), only="players/bob/gold")

    assert ([*unknown_undos(undo)], leader.load("a1")) == (["a1"], room(10, 50, 30))
