"""A rollback that selects entire states by a filter skips the spaces whose trades it would split."""

import random
from contextlib import closing
from functools import partial

import pytest
from msgspec import UNSET

from lastgood.api.answers import OneSided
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
        leader.ask = partial(leader.ask, split_trades=False)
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


@pytest.mark.parametrize(
    "explicit", [{"split_trades": True}, {"split_trades": UNSET}, {"names": ["ann"]}, {"only": "gold"}]
)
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


@pytest.mark.parametrize("others", [{}, {"amy": -1}, {"amy": 7}, {"amy": 5, "al": 7}])
async def test_side_that_a_trade_has_only_read_is_ignored(leader, others):
    trade(leader, bob=3, abe=3)
    trade(leader, ann=-1, bob=3, **others)
    for gold in range(100):
        leader.save("bob", {"gold": gold})
    report = await leader.ask(where=WHERE)
    assert [*skipped_sides(report).values()] == [name for name, gold in others.items() if gold == 7]
    assert report.one_sided is UNSET


async def test_space_that_a_trade_has_only_read_is_rolled_back_alone(leader):
    trade(leader, ann=-1, amy=-1)
    trade(leader, ann=-1, bob=9)
    assert (await leader.ask(where=WHERE)).changed == 2


@pytest.mark.parametrize("groups", [[UNSET], [RollbackGroup(None, "amy"), RollbackGroup("amy", None)]])
@pytest.mark.parametrize(("seller", "buyer"), [("amy", "ann"), ("ann", "amy")])
@pytest.mark.parametrize("is_buyer_bad", [True, False])
async def test_escrow_is_whole_only_if_all_its_trades_are_undone(leader, groups, seller, buyer, is_buyer_bad):
    trade(leader, **{seller: -1}, bob=6)
    trade(leader, **{buyer: -1 if is_buyer_bad else 9}, bob=5)
    trade(leader, abe=1, bob=8)
    reports = [await leader.ask(where=WHERE, group=group) for group in groups]
    assert bad_players(leader) == (set() if is_buyer_bad else {seller})
    assert not any(report.one_sided for report in reports)


@pytest.mark.parametrize("trade_count", [3, 4])
async def test_escrow_that_is_used_repeatedly_must_end_as_it_began(leader, trade_count):
    names = PLAYERS[:trade_count]
    for name, escrow_gold in zip(names, (6, 5, 6, 5), strict=False):
        trade(leader, **{name: -1}, bob=escrow_gold)
    await leader.ask(where=WHERE)
    assert len(bad_players(leader)) == trade_count % 2


async def test_escrow_that_a_rollback_has_refilled_keeps_its_trade(leader):
    trade(leader, ann=-1, bob=6)
    trade(leader, amy=9, bob=5)
    await leader.ask(prefix=None, names=["amy"], at="lvc:1")
    await leader.ask(prefix=None, names=["bob"], at="lvc:2")
    assert skipped_sides(await leader.ask(where=WHERE)) == {"ann": "bob"}


@pytest.mark.parametrize("moment", [{}, {"at": BEFORE}])
@pytest.mark.parametrize("is_last_change_a_trade", [False, True])
async def test_mailbox_that_an_ordinary_save_has_emptied_keeps_its_trade(leader, moment, is_last_change_a_trade):
    trade(leader, ann=-1, amy=7)
    leader.save("amy", {"gold": 4 if is_last_change_a_trade else 5})
    if is_last_change_a_trade:
        trade(leader, ann=-2, amy=5)
    assert skipped_sides(await leader.ask(where=WHERE, **moment)) == {"ann": "amy"}
    assert leader.load("ann")["gold"] < 0


@pytest.mark.parametrize(("undone", "remaining"), [("amy", "bob"), ("bob", "amy")])
async def test_side_that_was_rolled_back_earlier_does_not_hide_a_third_side(leader, undone, remaining):
    trade(leader, ann=-1, amy=7, bob=9)
    await leader.ask(prefix=undone, at=BEFORE)
    assert skipped_sides(await leader.ask(where=WHERE)) == {"ann": remaining}
    report = await leader.ask(where=WHERE, split_trades=True, dry_run=True)
    assert [save.other for save in report.one_sided or ()] == [remaining]
    await leader.ask(prefix=remaining, at=BEFORE)
    report = await leader.ask(where=WHERE)
    assert (report.changed, report.one_sided) == (1, UNSET)


@pytest.mark.parametrize("later_gold", [-3, 4])
async def test_check_after_the_groups_finds_the_trades_that_they_have_split(leader, later_gold):
    tx_id = trade(leader, abe=-1, ann=-1)
    trade(leader, ada=-1, bob=5)
    first = await leader.ask(where=WHERE, group=RollbackGroup(None, "al"))
    leader.save("ann", {"gold": later_gold})
    second = await leader.ask(where=WHERE, group=RollbackGroup("al", None))
    group = RollbackGroup(completed=[report.undo for report in (first, second) if report.undo])
    check = await leader.ask(where=WHERE, group=group, dry_run=True)
    assert check.one_sided == ([OneSided("abe", "ann", tx_id)] if later_gold > 0 else UNSET)
    assert (await leader.ask(prefix="an", where=WHERE, group=group, dry_run=True)).one_sided is UNSET
