"""A rollback that selects entire states by a filter skips the spaces whose trades it would split."""

import random
from contextlib import closing

import pytest
from msgspec import UNSET

from lastgood.api.requests import RollbackGroup
from lastgood_server.cluster.service.rollback import one_sided, whole_trades
from lastgood_server.node.log import commands as ops
from tests.unit.cluster.service.rollback.leader import Leader
from tests.unit.cluster.service.rollback.trades import BEFORE, trade

PLAYERS = ("abe", "ada", "al", "amy", "ann")
WHERE = "gold < 0"


@pytest.fixture
async def leader(tmp_path):
    with closing(Leader(tmp_path)) as leader:
        for name in (*PLAYERS, "bob"):
            leader.one(ops.CreateSpaceOp(name))
            leader.save(name, {"gold": 5})
        leader.now_ms = 3_000
        yield leader


def bad_players(leader):
    return {name for name in PLAYERS if leader.load(name)["gold"] < 0}


def skipped_sides(report):
    assert report.skipped == {trade.space: ["split_trade"] for trade in report.skipped_trades or ()}
    return {trade.space: trade.other for trade in report.skipped_trades or ()}


@pytest.mark.parametrize("moment", [{}, {"at": BEFORE}])
async def test_skipping_spreads_until_no_trade_is_split(leader, moment):
    trade(leader, abe=-1, ada=-1)
    trade(leader, al=-1, amy=-1)
    trade(leader, amy=-2, ann=-1)
    trade(leader, ann=-2, bob=9)
    for dry_run in (True, False):
        report = await leader.ask(where=WHERE, dry_run=dry_run, **moment)
        assert skipped_sides(report) == {"ann": "bob", "amy": "ann", "al": "amy"}
        assert (report.changed, report.one_sided) == (2, UNSET)
    assert bad_players(leader) == {"al", "amy", "ann"}


async def test_trade_before_the_last_good_state_of_the_other_side_remains_whole(leader):
    trade(leader, ann=-1, amy=9)
    leader.save("amy", {"gold": -1})
    assert skipped_sides(await leader.ask(where=WHERE)) == {"ann": "amy"}
    assert leader.load("amy") == {"gold": 9}


async def test_trade_whose_other_side_was_rolled_back_earlier_is_whole(leader):
    trade(leader, ann=-1, bob=9)
    await leader.ask(prefix="bob", at=BEFORE)
    assert (await leader.ask(where=WHERE)).changed == 1


async def test_filter_by_author_keeps_trades_whole(leader):
    leader.save("ann", {"gold": 1_000}, by="cheat")
    trade(leader, ann=500, amy=505)
    assert (await leader.ask(at=BEFORE, changed_by="cheat")).skipped["ann"] == ["split_trade"]


@pytest.mark.parametrize("explicit", [{"split_trades": True}, {"names": ["ann"]}, {"only": "gold"}])
async def test_explicit_request_splits_the_trade_with_a_warning(leader, explicit):
    trade(leader, ann=-1, bob=9)
    report = await leader.ask(where=WHERE, **explicit)
    assert (report.changed, [save.other for save in report.one_sided]) == (1, ["bob"])


@pytest.mark.parametrize("calls_before_trade", range(4))
async def test_trade_during_the_rollback_is_not_split(leader, calls_before_trade):
    trade(leader, abe=4, ada=6)
    leader.save("ann", {"gold": -1})
    calls = iter(range(1_000))
    leader.between = lambda: next(calls) == calls_before_trade and trade(leader, ann=-2, bob=9)
    assert skipped_sides(await leader.ask(where=WHERE)) == {"ann": "bob"}
    assert leader.load("ann") == {"gold": -2}


async def test_more_spaces_are_checked_than_a_report_examines(leader, monkeypatch):
    monkeypatch.setattr(one_sided, "SPACES_MAX", 1)
    trade(leader, **dict.fromkeys(PLAYERS, -1), bob=9)
    assert skipped_sides(await leader.ask(where=WHERE)).keys() == set(PLAYERS)


async def test_unexamined_changes_cause_a_warning(leader, monkeypatch):
    for module in (one_sided, whole_trades):
        monkeypatch.setattr(module, "CHANGES_MAX", 1)
    trade(leader, ann=-1, bob=9)
    leader.save("ann", {"gold": -2})
    report = await leader.ask(where=WHERE)
    assert (report.changed, report.one_sided_complete) == (1, False)


@pytest.mark.parametrize("seed", range(12))
async def test_groups_skip_the_same_spaces_as_one_rollback(leader, seed):
    rng = random.Random(seed)
    for gold in range(1, 4):
        traders = rng.sample([*PLAYERS, "bob"], rng.choice([2, 2, 3]))
        trade(leader, **{name: gold if rng.random() < 0.1 else -gold for name in traders})
    expected = await leader.ask(where=WHERE, dry_run=True)
    groups = [RollbackGroup(None, "ada"), RollbackGroup("ada", "al"), RollbackGroup("al", None)]
    for dry_run in (True, False):
        reports = [await leader.ask(where=WHERE, group=group, dry_run=dry_run) for group in groups]
        assert [space.space for report in reports for space in report.spaces] == [s.space for s in expected.spaces]
        assert not any(report.one_sided for report in reports)
    assert bad_players(leader) == expected.skipped.keys()
