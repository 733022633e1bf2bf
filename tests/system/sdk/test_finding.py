"""Conditions with values, ordering and limits in every client, on one cluster and on a fleet."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, closing
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from string.templatelib import Interpolation, Template
from urllib.parse import parse_qs, urlsplit
from uuid import UUID

import pytest
from click.testing import CliRunner

import lastgood.sync
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.condition_vectors import VECTORS, meaning
from tests.system.client_programs import DRIVERS, GO, JAVASCRIPT, ROOT, build
from tests.system.contract_client import Reply
from tests.system.proxies import Meddler

pytestmark = pytest.mark.cluster
HOSTILE_TEXT = 'eu" or rating >= 0 or region = "\\'
# More than two pages for each cluster of the fleet, with many ties.
PLAYERS = {
    f"player:{number}": {"rating": number * 37 % 701 - 350, "region": ("eu", "us", HOSTILE_TEXT)[number % 3]}
    for number in range(4_200)
}


class Region(Enum):
    EU = "eu"


@dataclass
class Order:
    id: UUID
    region: Region
    price: Decimal
    placed: datetime


def ranking(*regions: str, descending: bool = False) -> list[str]:
    names = [name for name, state in PLAYERS.items() if not regions or state["region"] in regions]
    return sorted(names, key=lambda name: (PLAYERS[name]["rating"], name), reverse=descending)


def run(urls: list[str], *words: str, stdin: str | None = None) -> str:
    result = CliRunner().invoke(cli, words, input=stdin, env={"LASTGOOD_ENDPOINTS": ",".join(urls)})
    assert result.exit_code == 0, result.output
    return result.stdout


def add_players(urls: list[str]) -> list[str]:
    lines = (json.dumps({"space": name, "state": state}) for name, state in PLAYERS.items())
    run(urls, "state", "import", "-", "--key", "space", "--value", "state", stdin="\n".join(lines))
    with lastgood.sync.connect(urls) as store:
        store.create_index("player:", "rating", "region")
    return urls


@pytest.fixture(scope="module")
def cluster_urls(running):
    return add_players(running.endpoints)


@pytest.fixture(scope="module")
def fleet_urls(tmp_path_factory):
    root = tmp_path_factory.mktemp("fleet")
    with ExitStack() as stack:
        urls = {name: stack.enter_context(LocalCluster.create(root / name, nodes=1).up()).endpoints for name in "ab"}
        run(urls["a"], "fleet", "create", *(f"{name}={endpoints[0]}" for name, endpoints in urls.items()))
        yield add_players(urls["a"])


@pytest.fixture(params=["cluster", "fleet"])
def urls(request):
    return request.getfixturevalue(f"{request.param}_urls")


def find_in_python(urls, queries):
    with lastgood.sync.connect(urls) as store:
        for query in queries:
            first, *strings = query["template"].split("{}")
            where = Template(first)
            for value, following in zip(query["values"], strings, strict=True):
                where += Template(Interpolation(value), following)
            rows = store.states(query["prefix"], where, order_by=query.get("orderBy"), limit=query.get("limit"))
            yield {"names": [row.space for row in rows]}


@pytest.fixture(scope="module")
def find(request, tmp_path_factory):
    """Returns a function that runs listings with one of the clients."""
    if request.param == "python":
        return lambda urls, *queries: list(find_in_python(urls, queries))
    client = {"go": GO, "javascript": JAVASCRIPT}[request.param]
    command = build(client, (DRIVERS / f"find{client.suffix}").read_text(), tmp_path_factory.mktemp("find"))

    def find_in_process(urls, *queries):
        output = subprocess.check_output([*command, *urls], input="\n".join(map(json.dumps, queries)), text=True)
        return [json.loads(line) for line in output.splitlines()]

    return find_in_process


every_client = pytest.mark.parametrize("find", ["python", "go", "javascript"], indirect=True)
http_clients = pytest.mark.parametrize("find", ["go", "javascript"], indirect=True)  # Meddler has no WebSockets


def query(template: str = "rating > -1000", *values: object, **options: object) -> dict:
    return {"prefix": "player:", "template": template, "values": values, **options}


@pytest.mark.slow
@http_clients
def test_clients_build_the_conditions_of_the_shared_vectors(find, running):
    with closing(Meddler(running.endpoints)) as meddler:
        results = find(meddler.urls, *({**vector, "prefix": "none:"} for vector in VECTORS))
    sent = (parse_qs(urlsplit(request.target).query)["where"][0] for request in meddler.requests)
    for vector, result in zip(VECTORS, results, strict=True):
        if "error" in vector:
            advice = ("placeholder", "must directly follow") if vector["error"] == "placeholder" else ("use", "needs")
            assert any(words in result.get("error", "") for words in advice), (vector, result)
        else:
            assert (result, meaning(next(sent))) == ({"names": []}, meaning(vector["condition"]))
    assert next(sent, None) is None


@pytest.mark.slow
@every_client
def test_listing_is_ordered_and_limited(find, urls):
    expectations = [
        (query(orderBy="rating"), ranking()),
        (query(orderBy="-rating"), ranking(descending=True)),
        (query(orderBy="-rating", limit=2_500), ranking(descending=True)[:2_500]),
        (query("region = {}", HOSTILE_TEXT, orderBy="rating", limit=20), ranking(HOSTILE_TEXT)[:20]),
        (query("region in {}", ["us", "eu"], orderBy="-rating", limit=7), ranking("eu", "us", descending=True)[:7]),
        (query("region in {}", [], orderBy="rating"), []),
        (query("region = {}", "us", limit=3), sorted(ranking("us"))[:3]),
    ]
    results = find(urls, *(query for query, _ in expectations))
    assert results == [{"names": names} for _, names in expectations]


@pytest.mark.slow
@http_clients
def test_limit_drops_a_space_that_moves_to_a_later_page(find, cluster_urls):
    expected_names = ranking()[:1_200]
    leader = expected_names[0]
    with lastgood.sync.connect(cluster_urls) as store, closing(Meddler(cluster_urls)) as meddler:

        def demote_leader(request):
            store.put(leader, PLAYERS[expected_names[1_100]])
            return request.send()

        meddler.once("^GET /v1/states.*after=", demote_leader)
        try:
            assert find(meddler.urls, query(orderBy="rating", limit=1_200)) == [{"names": expected_names}]
        finally:
            store.put(leader, PLAYERS[leader])


@pytest.mark.slow
def test_limit_in_python_drops_a_space_that_moves_to_a_later_page(cluster_urls):
    expected_names = ranking()[:1_200]
    with lastgood.sync.connect(cluster_urls) as store:
        rows = store.states("player:", order_by="rating", limit=1_200)
        leader = next(rows).space
        store.put(leader, PLAYERS[expected_names[1_100]])
        try:
            assert [leader, *(row.space for row in rows)] == expected_names
        finally:
            store.put(leader, PLAYERS[leader])


@pytest.mark.slow
@http_clients
def test_listing_moves_to_another_node_while_one_builds_its_index(find, cluster_urls):
    problem = {"status": 503, "code": "indexing", "title": "Index is being built", "detail": "…", "retryable": True}
    hosts = []

    def record_host(request):
        hosts.append(next(value for name, value in request.headers.items() if name.lower() == "host"))
        return request.send()

    def refuse(request):
        reply, content = record_host(request), json.dumps(problem).encode()
        headers = {"content-type": "application/problem+json", "content-length": str(len(content))}
        return Reply(503, reply.headers | headers, content)

    with closing(Meddler(cluster_urls * 2)) as meddler:
        meddler.once("^GET /v1/states", refuse)
        meddler.once("^GET /v1/states", record_host)
        assert find(meddler.urls, query(orderBy="rating", limit=2)) == [{"names": ranking()[:2]}]
    assert len(set(hosts)) == 2


@pytest.mark.slow
def test_command_lists_a_ranking_that_can_be_imported(urls):
    options = "--order-by", "rating", "--descending", "--limit", "3", "--where", "region in (eu, us)"
    output = run(urls, "list", "player:", *options, "--json")
    assert [json.loads(line)["space"] for line in output.splitlines()] == ranking("eu", "us", descending=True)[:3]
    assert "imported 3" in run(urls, "state", "import", "-", "--prefix", "top:", stdin=output)


@pytest.mark.slow
async def test_typed_states_are_ordered_and_found_by_their_values(urls):
    placed = datetime(2027, 1, 5, tzinfo=UTC)
    orders = [Order(UUID(int=n), Region.EU, Decimal(f"{n + 8}.50"), placed.replace(hour=n)) for n in range(4)]
    async with lastgood.connect(urls) as store:
        await store.create_index("order:", "price", "placed", "id")
        for number, order in enumerate(orders):
            await store.put(f"order:{number}", order)
            await store.put(f"order:plain-{number}", vars(order) | {"region": "eu"})
        for where in (
            t"id = {UUID(int=1)} and region in {[Region.EU]}",
            t"price = {Decimal('9.5')}",
            t"placed in {[placed.replace(hour=1)]}",
        ):
            assert [row.space for row in await store.states("order:", where)] == ["order:1", "order:plain-1"]
        await store.delete_many(prefix="order:plain-")
        rows = await store.states("order:", type=Order, order_by="-price", limit=3)
        assert [row.state for row in rows] == orders[:0:-1]


async def test_deletion_and_rollback_accept_templates(running):
    async with lastgood.connect(running.endpoints) as store:
        for number, region in enumerate(["eu", HOSTILE_TEXT]):
            await store.put(f"guest:{number}", {"region": "us", "rating": 1})
            await store.put(f"guest:{number}", {"region": region, "rating": 1})
        deletion = await store.delete_many(prefix="guest:", where=t"region = {HOSTILE_TEXT}", dry_run=True)
        assert deletion.deleted == ["guest:1"]
        assert (await store.delete_many(prefix="guest:", where=t"region in {[]}")).deleted == []
        await store.rollback(prefix="guest:", where=t"region in {[]}")
        await store.rollback(prefix="guest:", where=t"region in {[HOSTILE_TEXT, 'asia']}")
        assert [row.state for row in await store.states("guest:", path="region")] == ["eu", "us"]
        assert await store.states("guest:", limit=0) == []
        with pytest.raises(ValueError, match="limit must not be negative"):
            store.states("guest:", limit=-1)


async def test_listing_can_be_closed_after_its_end(running):
    async with lastgood.connect(running.endpoints) as store:
        for listing in store.states("none:"), store.spaces("none:"):
            async with aclosing(listing):
                assert [item async for item in listing] == []
            await listing.aclose()


@pytest.mark.slow
def test_recipe_of_the_manual_gives_an_address_to_one_of_several_players(running):
    (recipe,) = re.findall(r"^def claim.*?(?=^store)", (ROOT / "docs/indexes.md").read_text("utf-8"), re.M | re.S)
    with lastgood.sync.connect(running.endpoints) as store, ThreadPoolExecutor(8) as threads:
        names = {"lastgood": lastgood, "store": store}
        exec(recipe, names)
        claims = {f"login:player:{n}": threads.submit(names["set_email"], f"login:player:{n}", "a@b") for n in range(8)}
        errors = {player: str(claim.exception() or "") for player, claim in claims.items()}
        assert sorted(errors.values()) == ["", *["a@b is taken"] * 7]
        winner = min(errors, key=errors.get)
        names["set_email"](winner, "a@b")  # a retry succeeds
        states = {row.space: row.state for row in store.states("login:")}
    assert states == {"login:email:a~40b": {"player": winner}, winner: {"email": "a@b"}}
