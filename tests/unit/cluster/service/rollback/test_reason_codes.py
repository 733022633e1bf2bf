"""Skipped spaces have reason codes, and refusals name the options that override them."""

import pytest

from lastgood.api import requests
from lastgood_server.cluster.security.tokens import Prefixes
from lastgood_server.cluster.service.limited import ScopedTokenDispatcher
from lastgood_server.cluster.service.responses import refusal_response
from lastgood_server.cluster.service.rollback import report
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import REFUSAL_FIELDS
from tests.unit.cluster.service.rollback.leader import Leader
from tests.unit.cluster.service.rollback.players import pause

LEVELS = (REFUSAL_FIELDS - 1, REFUSAL_FIELDS)


@pytest.fixture(params=LEVELS)
async def empty_leader(request, tmp_path):
    leader = Leader(tmp_path, level=request.param)
    yield leader
    leader.close()


async def test_withheld_value_is_counted_and_listed_after_many_ordinary_skips(empty_leader, monkeypatch):
    leader = empty_leader
    monkeypatch.setattr(report, "REPORTED_SPACES_MAX", 2)
    leader.one(ops.CreateSpaceOp("az"))
    leader.save("az", {"gold": 17, "migrations_applied": 1})
    moment = pause(leader)
    leader.save("az", {"gold": -1, "migrations_applied": 2})
    for name in ("a1", "a2", "a3"):
        leader.one(ops.CreateSpaceOp(name))
        leader.save(name, {"gold": 1})
    result = await leader.ask(at=moment, only="gold")
    assert result.skipped_counts == {"created_later": 3, "other_migrations": 1}
    assert result.skipped == {"a1": ["created_later"], "az": ["other_migrations"]}
    assert (result.without[1][:4], result.without[2:]) == ("az: ", ["…: and 2 more spaces"])


async def test_dry_run_names_overrides_at_every_level_but_apply_only_at_the_new_one(empty_leader):
    leader = empty_leader
    leader.one(ops.CreateSpaceOp("a1"))
    leader.one(ops.TakeSnapshotsOp(["a1"], label="good"))
    pause(leader)
    leader.one(ops.CreateSpaceOp("a2"))
    for prefix, overrides in (("a", ["keep_new"]), (None, ["prefix", "names"])):
        preview = await leader.answer(requests.PostRollbacks(prefix=prefix, to="@good", dry_run=True))
        result = await leader.answer(requests.PostRollbacks(prefix=prefix, to="@good"))
        assert preview.body["overrides"] == overrides
        assert result.body.get("overrides") == (overrides if leader.registry.level >= REFUSAL_FIELDS else None)


def redacted(leader: Leader, prefixes: tuple[str, ...], response):
    responses = []
    dispatcher = ScopedTokenDispatcher(None, lambda _, __, reply: reply(response), machine=leader.node.machine)
    dispatcher.dispatch(Prefixes(prefixes, ()), requests.PutSpace(space="a-clone"), responses.append)
    return responses[0].body


def refuse_clone(leader: Leader):
    for name in ("secret", "a1"):
        leader.one(ops.CreateSpaceOp(name))
        leader.one(ops.TakeSnapshotsOp([name], label="good"))
    leader.one(ops.CreateSpaceOp("a-clone", from_space="secret", from_snapshot="@good"))
    return refusal_response(leader.one(ops.CreateSpaceOp("a-clone", from_space="a1", from_snapshot="@good")))


async def test_limited_token_sees_the_source_of_a_clone_only_if_it_is_its_own(empty_leader):
    response = refuse_clone(empty_leader)
    assert redacted(empty_leader, ("a", "secret"), response) == response.body
    body = redacted(empty_leader, ("a",), response)
    assert body["detail"] == "space 'a-clone' exists with from other data" and "secret" not in str(body)


async def test_refusal_that_was_stored_at_an_older_level_is_still_redacted(empty_leader):
    response = refuse_clone(empty_leader)
    response.body.pop("forked_from", None)
    response.replayed = True
    assert "secret" not in str(redacted(empty_leader, ("a",), response))


@pytest.mark.parametrize("options", [{}, {"only": "gold"}], ids=["bulk", "selective"])
async def test_prefix_of_an_update_is_named_only_to_tokens_that_cover_it(empty_leader, options):
    leader = empty_leader
    for name in ("secret-1", "a1"):
        leader.one(ops.CreateSpaceOp(name))
        leader.save(name, {"gold": 1})
    update = leader.one(ops.OpenUpdateOp("v2", 60_000, prefix="secret-"))
    leader.one(ops.ConfirmUpdateOp(update.id))
    response = await leader.answer(requests.PostRollbacks(prefix="a", update=update.id, dry_run=True, **options))
    assert "was over the prefix 'secret-'" in str(response.body) + str(getattr(response.body, "without", ""))
    assert "was over other data" in str(body := redacted(leader, ("a",), response)) + str(getattr(body, "without", ""))
    assert "secret" not in str(body) + str(getattr(body, "without", ""))
