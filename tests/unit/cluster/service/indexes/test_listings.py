"""Listings during builds, concurrent saves and shortages of memory."""

import asyncio
from functools import partial
from random import Random

import pytest

from lastgood_server.chaos.sim.cluster.system import InProcess
from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox.process import SandboxTaskError, SandboxTimeout
from lastgood_server.cluster.service.indexes import index, indexes, plans, state_keys
from lastgood_server.cluster.service.indexes.search import IndexSearch
from lastgood_server.cluster.service.indexes.table import IndexTable
from lastgood_server.node.log.commands import CreateIndexOp, CreateSpaceOp, DeleteIndexOp, DeleteSpaceOp
from tests.unit.cluster.service.indexes.node import Node, until

PLAYERS = {f"p:{number:03}": {"rating": number, "guild": f"guild {number % 2}"} for number in range(100)}
LARGE = {"rating": 500, "notes": "." * 5_000}  # needs the sandbox


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(index, "FAILED_RETRY_S", 0.001)
    monkeypatch.setattr(index, "RETRY_S", 0.001)
    monkeypatch.setattr(index, "GROWTH_BYTES_PER_CHECK", 1)
    monkeypatch.setattr(indexes, "GROWTH_BYTES_PER_CHECK", 1)
    monkeypatch.setattr(indexes, "MEMORY_CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr(indexes, "REBUILD_WAIT_S_MAX", 0)
    monkeypatch.setattr(indexes, "CATCH_UP_S_MAX", 60)


class FaultySandbox(InProcess):
    """Raises `error` for every task that contains `LARGE`."""

    error: Exception | None = None

    async def do(self, task):
        if self.error is not None and any(b"." * 100 in content for content in task.contents):
            raise self.error
        return await super().do(task)


@pytest.fixture
async def faulty():
    sandbox = FaultySandbox()
    node = Node(lambda: sandbox)
    node.save(PLAYERS | {"p:large": LARGE, "p:other": {"rating": 400, "notes": "," * 5_000}})
    yield node, sandbox
    node.indexes.close()


async def refusal(listing) -> tuple[str, str]:
    with pytest.raises(ProblemError) as raised:
        await listing
    return raised.value.answer.body["code"], raised.value.answer.body["detail"]


async def test_order_needs_a_declared_field_and_a_valid_cursor(node):
    node.save(PLAYERS)
    await node.create_index("p:", "rating", "guild")
    node.apply(DeleteIndexOp("p:", "guild"))
    code, detail = await refusal(node.page("p:", order_by="-guild"))
    assert (code, detail.split("`")[1]) == ("bad_request", "lastgood index create p: guild")
    for options in ({"after": "p:001"}, {"strict": True}, {"at": "@good"}, {"order_by": "-"}, {"order_by": "a/*"}):
        assert (await refusal(node.page("p:", **{"order_by": "rating"} | options)))[0] == "bad_request"
    assert (await refusal(node.page("p", order_by="rating")))[0] == "bad_request"
    assert await node.names("p:00", "rating > 7", order_by="-/rating") == ["p:009", "p:008"]


async def test_comparison_of_two_fields_is_refused_as_in_a_scan(node):
    node.save({"p:0": {}, "p:1": {"owner": "ann", "winner": "bob"}})
    await node.create_index("p:", "owner")
    assert (await refusal(node.page("p:", "owner = winner")))[0] == "bad_request"
    assert await node.names("p:", "owner = ann") == ["p:1"]


async def test_strict_listing_scans(node):
    node.save(PLAYERS)
    await node.create_index("p:", "rating")
    assert [(await node.page("p:", "rating = 5", strict=strict))["seen"] for strict in (False, True)] == [1, 100]


async def test_hidden_spaces_are_listed_as_in_a_scan(node):
    await node.create_index("", "rating")
    hidden = ".receive-" + "0" * 32
    node.apply(CreateSpaceOp(hidden, policy={"ttl_s": 60}))
    node.save({hidden: {"rating": 1}, "visible": {"rating": 1}})
    assert [await node.names(prefix, "rating = 1") for prefix in ("", ".")] == [["visible"], [hidden]]


async def test_saves_after_the_refresh_are_sorted_into_the_page(node, monkeypatch):
    node.save(PLAYERS)
    await node.create_index("p:", "rating")
    search = node.indexes.search

    async def search_then_save(*args):
        result = await search(*args)
        node.save({"p:096": {"rating": 1_000}, "p:099": {"rating": 94.5}, "p:098": {"rating": 0}, "p:095": {}})
        node.apply(DeleteSpaceOp("p:097"))
        return result

    monkeypatch.setattr(node.indexes, "search", search_then_save)
    rows = (await node.page("p:", order_by="-rating", limit=5))["states"]
    assert [row["state"]["rating"] for row in rows] == [1_000, 94.5, 94, 93, 92]
    assert [row["cursor"] for row in rows] == sorted((row["cursor"] for row in rows), reverse=True)


@pytest.mark.parametrize("has_passes", [False, True])
@pytest.mark.parametrize("order_by", ["rating", "-rating"])
@pytest.mark.parametrize("limit", [8, 100])
async def test_page_of_many_batches_keeps_spaces_that_move(node, monkeypatch, has_passes, order_by, limit):
    monkeypatch.setattr(plans, "STEP_ROWS_MAX", 7)
    monkeypatch.setattr(plans, "REWRITTEN_ROWS_MIN", 7)
    node.save(PLAYERS)
    await node.create_index("p:", "rating")
    members = [name for name, state in PLAYERS.items() if state["guild"] == "guild 0"]
    rng = Random(1)
    fill = IndexSearch.fill

    async def fill_then_save(search, wanted_count):
        await fill(search, wanted_count)
        names = rng.sample(members, rng.choice([3, 3, 9]))
        node.save({name: {"rating": rng.uniform(0, 99), "guild": "guild 0"} for name in names})
        if has_passes:
            await node.page("p:", "rating = -1", after="q")

    async def fill_ordered(search, wanted_count):
        await (fill if search._order_path is None else fill_then_save)(search, wanted_count)

    monkeypatch.setattr(IndexSearch, "fill", fill_ordered)
    monkeypatch.setattr("lastgood_server.cluster.service.saved.listing.PAGE_TIME_LIMIT_S", 20)
    page = await node.page("p:", 'guild = "guild 0"', order_by=order_by, limit=limit)
    sort = partial(sorted, reverse=order_by == "-rating")
    ratings = [row["state"]["rating"] for row in page["states"]]
    assert ratings == sort(ratings)
    if limit < len(members):
        assert (len(ratings), sort([page["next"], page["states"][-1]["cursor"]])[-1]) == (limit, page["next"])
    else:
        assert (sorted(row["space"] for row in page["states"]), page["next"]) == (members, None)


async def test_empty_page_names_an_indexed_field_that_no_state_has(node):
    await node.create_index("p:", "profile.email", "profile/email")
    assert "notice" not in await node.page("p:", order_by="profile.email")
    node.save({"p:1": {"profile": {"email": "ann@example.org"}}})
    for options in {"where": 'profile.email = "ann@example.org"'}, {"order_by": "profile.email"}:
        assert "profile.email (write paths as a/b)" in (await node.page("p:", **options))["notice"]
    assert "notice" not in await node.page("p:", 'profile/email = "bob@example.org"')


async def test_cursors_never_name_a_space_outside_the_prefix(node, monkeypatch):
    monkeypatch.setattr(plans, "STEP_ROWS_MAX", 3)
    monkeypatch.setattr("lastgood_server.cluster.service.saved.listing.PAGE_TIME_LIMIT_S", 0)
    node.save({f"p:{'secret' if number % 10 else 'own'}{number}": {"n": number} for number in range(100)})
    await node.create_index("p:", "n")
    pages = [await node.page("p:own", order_by="n")]
    while pages[-1]["next"] is not None:
        pages.append(await node.page("p:own", order_by="n", after=pages[-1]["next"]))
    assert len(pages) > 5
    assert "secret" not in str(pages)
    assert [row["state"]["n"] for page in pages for row in page["states"]] == [*range(0, 100, 10)]


async def test_new_index_scans_and_rebuilt_index_refuses_until_it_is_ready(faulty, monkeypatch):
    monkeypatch.setattr(indexes, "CATCH_UP_S_MAX", 0)
    node, sandbox = faulty
    sandbox.error = SandboxTaskError("installing", "the process has exited")
    node.apply(CreateIndexOp("p:", ["rating"]))
    assert await node.names("p:", "rating = 500") == ["p:large"]
    assert (await refusal(node.page("p:", order_by="rating")))[0] == "indexing"

    node.machine.restore(node.machine.freeze(whole=True))
    assert (await refusal(node.page("p:", "rating = 500")))[0] == "indexing"
    assert await node.names("p:00", 'guild = "guild 0" and rating != 0') == ["p:002", "p:004", "p:006", "p:008"]
    await until(lambda: node.describe("p:").spaces)
    assert (node.describe("p:").ready, node.describe("p:").error) == (False, None)
    assert 0 < node.describe("p:").progress < 1

    sandbox.error = None
    await until(lambda: node.describe("p:").ready)
    node.save({"p:new": {"rating": 500}})
    monkeypatch.undo()
    assert await node.names("p:", "rating = 500") == ["p:large", "p:new"]


async def test_number_of_listings_that_wait_for_an_index_is_limited(faulty):
    node, sandbox = faulty
    sandbox.error = SandboxTaskError("installing", "the process has exited")
    node.apply(CreateIndexOp("p:", ["rating"]))
    listings = [node.names("p:000", order_by="rating") for _ in range(indexes.WAITING_LISTINGS_MAX)]
    waiting = asyncio.gather(*listings)
    await asyncio.sleep(0)
    assert (await refusal(node.page("p:", order_by="rating")))[0] == "rate_limited"
    sandbox.error = None
    assert await waiting == [["p:000"]] * indexes.WAITING_LISTINGS_MAX


async def test_old_index_serves_until_the_one_with_more_fields_is_ready(faulty):
    node, sandbox = faulty
    await node.create_index("p:", "rating")
    sandbox.error = SandboxTaskError("installing", "the process has exited")
    node.apply(CreateIndexOp("p:", ["guild"]))
    node.save({"p:new": {"rating": -1}})
    assert await node.names("p:", "rating < 1", order_by="rating") == ["p:new", "p:000"]
    assert not node.describe("p:").ready
    sandbox.error = None
    assert len(await node.names("p:", order_by="guild")) == 100
    assert len(node.indexes._tasks) == 1


async def test_state_that_the_sandbox_cannot_read_hides_no_other(faulty):
    node, sandbox = faulty
    sandbox.error = SandboxTaskError("unsupported_media_type", "")
    await node.create_index("p:", "rating")
    assert await node.names("p:", "rating > 98", order_by="-rating") == ["p:other", "p:099"]


async def test_field_that_the_sandbox_cannot_read_hides_no_other(faulty, monkeypatch):
    node, sandbox = faulty
    do = sandbox.do

    async def refuse_notes(task):
        if "notes" in task.fields:
            raise SandboxTaskError("too_large", "the state needs too much memory")
        return await do(task)

    monkeypatch.setattr(sandbox, "do", refuse_notes)
    await node.create_index("p:", "rating", "notes")
    assert await node.names("p:", "rating = 500") == ["p:large"]


@pytest.mark.parametrize(
    "error", [SandboxTaskError("memory_limit", "raise the limit"), SandboxTimeout("too_large", "raise the limit")]
)
async def test_failure_of_the_node_is_reported_and_omits_no_state(faulty, error):
    node, sandbox = faulty
    sandbox.error = error
    node.apply(CreateIndexOp("p:", ["rating"]))
    await until(lambda: node.describe("p:").error or node.describe("p:").ready)
    assert await node.names("p:", "rating = 500") == ["p:large"]
    assert (await refusal(node.page("p:", order_by="rating")))[1].endswith("raise the limit")
    sandbox.error = None
    await until(lambda: node.describe("p:").ready)
    assert await node.names("p:", "rating > 99", order_by="-rating") == ["p:large", "p:other"]


@pytest.mark.parametrize("is_built", [False, True])
async def test_index_that_does_not_fit_is_freed_reported_and_built_later(node, is_built):
    node.save({name * 20: state for name, state in PLAYERS.items()})
    if is_built:
        await node.create_index("p:", "rating")
    node.budget.spare_bytes = lambda: 0 if is_built else index.RESERVE_BYTES
    node.apply(CreateIndexOp("p:", ["rating"]))
    await until(lambda: node.describe("p:").error)
    info = node.describe("p:")
    assert (info.ready, info.spaces, info.memory_bytes) == (False, 0, IndexTable(1).memory_bytes)
    assert "memory limit of 256 MiB" in info.error

    node.save({"p:new": {"rating": -1}})
    assert await node.names("p:", "rating < 0") == ["p:new"]
    assert (await refusal(node.page("p:", order_by="rating")))[0] == "indexing"
    node.budget.spare_bytes = lambda: 2 * index.RESERVE_BYTES
    await until(lambda: node.describe("p:").ready)
    assert len(await node.names("p:", order_by="rating")) == 101


async def test_builds_write_one_slice_per_iteration_of_the_event_loop(node, monkeypatch):
    monkeypatch.setattr(state_keys, "REST_S", 0)
    prefixes = ["a:", "b:", "c:"]
    node.save({f"{prefix}{name}": state for prefix in prefixes for name, state in PLAYERS.items()})
    node.apply(*(CreateIndexOp(prefix, ["rating"]) for prefix in prefixes))
    row_counts = [0]
    while row_counts[-1] < 300:
        await asyncio.sleep(0)
        row_counts.append(sum(node.describe(prefix).spaces for prefix in prefixes))
        assert row_counts[-1] - row_counts[-2] <= index.SLICE_SPACES_MAX
