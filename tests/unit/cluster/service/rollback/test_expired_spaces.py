"""Rollbacks and reports of changes leave deadlines and expiries alone, and say so."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from lastgood.api import requests
from lastgood.api.answers import Deadlines
from lastgood.client.incomplete import rollback_shortfall
from lastgood.client.rollbacks.totals import sum_results
from lastgood_server.cluster.answer import ProblemError, rfc3339
from lastgood_server.node.log import commands as ops
from lastgood_server.node.tables import purges
from tests.unit.cluster.service.rollback.leader import Leader

TIME = rfc3339(1_002_500)
EXPIRY = rfc3339(1_005_000)


@pytest.fixture
async def leader(tmp_path):
    """After `@good` and TIME, `bad` has damaged all spaces. Since then, `cart:short` has expired."""
    leader = Leader(tmp_path)
    for name in ("cart:long", "cart:short", "guild:1"):
        create(leader, name)
    leader.now_ms = 2_000
    for prefix in ("cart:", "guild:"):
        leader.one(ops.TakeSnapshotsOp(prefix=prefix, label="good"))
    leader.now_ms = 3_000
    for name in leader.spaces():
        leader.save(name, {"gold": -1}, "bad")
    leader.one(ops.ExpireOp("cart:long", 60_000))
    leader.one(ops.ExpireOp("cart:short", 1_000))
    advance(leader, 5_000)
    yield leader
    leader.close()


def create(leader, name, ttl_ms=None):
    leader.one(ops.CreateSpaceOp(name))
    leader.save(name, {"gold": 17}, "good")
    leader.one(ops.ExpireOp(name, ttl_ms))


def advance(leader, now_ms):
    leader.now_ms = now_ms
    leader.one(ops.Tick())


@pytest.mark.parametrize(
    "options",
    [
        {"to": "@good"},
        {"to": "@good", "prefix": None, "names": ["cart:long", "cart:short"]},
        {"to": TIME},
        {"to": TIME, "changed_by": "bad"},
        {"to": "@good", "only": "gold"},
        {"where": "gold < 0"},
    ],
    ids=str,
)
async def test_rollback_neither_restores_nor_skips_an_expired_space(leader, options):
    for dry_run in (True, False):
        report = await leader.ask(**{"prefix": "cart:", "dry_run": dry_run} | options)
        assert (report.changed, report.restored, report.skipped, report.notice) == (1, 0, {}, UNSET)
        assert report.deadlines == [Deadlines("cart:", 1, 1, EXPIRY)]
        assert f"space restore --expired --prefix cart: --since {EXPIRY} --ttl 1d" in report.warnings[-1]
    assert ([*leader.spaces("cart:")], leader.load("cart:long")) == (["cart:long"], {"gold": 17})
    assert sum_results([report, report]).deadlines == [Deadlines("cart:", 2, 2, EXPIRY)]

    advance(leader, 63_000)
    assert not leader.spaces("cart:")


async def test_neighbour_gets_no_warning_even_after_purges(leader):
    leader.one(ops.PurgeOp())
    report = await leader.ask(prefix="guild:", to=TIME)
    undo = await leader.ask(prefix=None, to=report.undo)
    for result in (report, undo):
        assert (result.changed, result.deadlines, result.notice, result.warnings) == (1, UNSET, UNSET, [])


@pytest.mark.parametrize("options", [{"to": "@good"}, {"to": TIME}, {"to": TIME, "changed_by": "bad"}], ids=str)
async def test_command_is_named_if_all_spaces_have_expired(leader, options):
    advance(leader, 63_000)
    try:
        text = " ".join((await leader.ask(prefix="cart:", **options)).warnings)
    except ProblemError as error:
        text = str(error)
    assert "2 spaces under 'cart:' have expired" in text


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize("options", [{}, {"only": "gold"}], ids=str)
async def test_undo_is_complete_although_its_spaces_have_expired(leader, options, is_purged):
    create(leader, "cart:new", 9_000)
    report = await leader.ask(prefix="cart:", to="@good", **options)
    advance(leader, 63_000)
    if is_purged:
        leader.one(ops.PurgeOp())
    undo = await leader.ask(prefix=None, to=report.undo)
    assert (rollback_shortfall(undo, report.undo), leader.spaces("cart:")) == (None, {})


async def test_space_that_expires_during_the_search_is_not_skipped(leader):
    leader.between = lambda: leader.steps and advance(leader, 63_000)
    report = await leader.ask(prefix="cart:", where="gold < 0")
    assert (report.changed, report.skipped) == (0, {})


async def test_space_without_a_good_state_is_not_skipped_once_it_has_expired(leader):
    leader.between = lambda: leader.steps and advance(leader, 63_000)
    assert (await leader.ask(prefix="cart:", where="gold < 99", dry_run=True)).skipped == {}


async def test_rollback_is_refused_only_if_spaces_that_are_not_overdue_would_displace_its_deletions(leader):
    leader.registry.deleted_spaces_max = 1
    create(leader, "cart:new", 9_000)
    assert (await leader.ask(prefix="cart:", to="@good", dry_run=True)).deletion_risk == ""
    leader.one(ops.DeleteSpaceOp("guild:1"))
    with pytest.raises(ProblemError, match="would permanently delete"):
        await leader.ask(prefix="cart:", to="@good")


@pytest.mark.parametrize("changed_by", [UNSET, "bad"])
async def test_changes_attribute_an_expiry_to_nobody(leader, changed_by):
    create(leader, "session:1", 9_000)
    responses = []
    await leader.changes.get_changes(requests.GetChanges(since=TIME, changed_by=changed_by), responses.append)
    changes = responses[0].body
    assert [row.space for row in changes.spaces if row.expired] == ["cart:short"]
    assert changes.deleted == 0
    assert all(author.program for author in changes.authors)
    assert changes.deadlines == [Deadlines("cart:", 1, 1, EXPIRY), Deadlines("session:", 1, 0)]


async def test_rollback_of_one_space_mentions_its_deadline(leader):
    response = await leader.answer(requests.PostRollback(space="cart:long", to="@good"))
    assert f"still expires at {rfc3339(1_063_000)}" in response.body.notice


@pytest.mark.parametrize("is_logout", [False, True])
async def test_expiry_counts_unless_a_client_has_deleted_a_later_space_of_that_name(leader, is_logout):
    create(leader, "cart:short", 9_000)
    if is_logout:
        leader.one(ops.DeleteSpaceOp("cart:short"))
    for dry_run in (True, False):
        report = await leader.ask(prefix="cart:", to="@good", dry_run=dry_run)
        assert [row.expired for row in report.deadlines] == [0 if is_logout else 1]


async def test_purged_expiries_are_reported_for_their_prefix_and_period(leader):
    leader.one(ops.PurgeOp())
    advance(leader, 6_000)
    report = await leader.ask(prefix="cart:", to=TIME, dry_run=True)
    assert report.deadlines == sum_results([report]).deadlines == [Deadlines("cart:", 1, 0, purged=EXPIRY)]
    assert f"up to {EXPIRY}, and can no longer be counted or restored" in report.warnings[-1]
    later = await leader.ask(prefix="cart:", to=rfc3339(1_005_500), dry_run=True)
    assert later.deadlines == [Deadlines("cart:", 1, 0)]


async def test_purges_that_have_lost_their_group_do_not_concern_a_neighbour(leader, monkeypatch):
    monkeypatch.setattr(purges, "GROUPS_MAX", 1)
    create(leader, "session:1", 1)
    advance(leader, 6_000)
    leader.one(ops.PurgeOp())
    assert (await leader.ask(prefix="guild:", to=TIME)).deadlines is UNSET


async def test_deleted_space_is_reported_if_a_later_deadline_keeps_it_deleted(leader):
    create(leader, "guild:new", 500)
    leader.one(ops.ExpireOp("guild:1", 500))
    for name in ("guild:1", "guild:new"):
        leader.one(ops.DeleteSpaceOp(name))
    advance(leader, 6_000)
    create(leader, "guild:2")
    report = await leader.ask(prefix="guild:", to=TIME)
    row = Deadlines("guild:", 0, 0, overdue=1, first_deleted=EXPIRY, last_deleted=EXPIRY)
    assert report.deadlines == [row]
    assert sum_results([report, report]).deadlines == [replace(row, overdue=2)]
    assert f"space restore --prefix guild: --since {EXPIRY} --until {EXPIRY} --ttl never" in report.warnings[-1]


async def test_rollback_to_an_update_names_the_spaces_that_have_left_it(leader):
    leader.one(ops.OpenUpdateOp("v2", 60_000, spaces=["cart:long", "guild:1"]))
    leader.one(ops.ExpireOp("cart:long", 1))
    advance(leader, 6_000)
    leader.one(ops.AbortUpdateOp(1))
    leader.one(ops.RestoreSpaceOp("cart:long"))
    assert "cart:long" in (await leader.ask(prefix=None, to="update:v2")).notice
    assert (await leader.ask(prefix="guild:", to="update:v2")).notice is UNSET


async def test_purged_spaces_that_are_newer_than_the_moment_concern_only_the_changes(leader):
    create(leader, "guild:new", 1)
    advance(leader, 6_000)
    leader.one(ops.PurgeOp())
    responses = []
    await leader.changes.get_changes(requests.GetChanges(prefix="guild:", since=TIME), responses.append)
    assert responses[0].body.deadlines == [Deadlines("guild:", 0, 0, purged=rfc3339(1_006_000))]
    assert (await leader.ask(prefix="guild:", to=TIME)).deadlines is UNSET
