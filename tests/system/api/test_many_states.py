"""Atomic saves, batch saves and listings over HTTP. The client sends its requests to the three nodes in turn."""

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from urllib.parse import urlencode
from uuid import uuid4

import pytest

import lastgood.sync
from tests.system.contract_client import Client, stream_all
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3
JSON = {"Content_Type": "application/json"}


@pytest.fixture
def prefix():
    return f"p{uuid4().hex[:8]}-"


def create(api, prefix, states):
    names = [f"{prefix}{number:04}" for number in range(len(states))]
    requests = [(number, "putSpace", {"space": name}) for number, name in enumerate(names, 1)]
    stream_all(api.endpoints["n1"], requests)
    assert not batch(api, [{"space": name, "state": state} for name, state in zip(names, states, strict=True)])[
        "failed"
    ]
    return names


def batch(api, saves, **options):
    return api.good("POST", "/v1/states", {"atomic": False, "saves": saves}, **options)


def etag(api, name):
    return api.ask("GET", f"/v1/spaces/{name}/state").headers["etag"]


def trade(api, names, state):
    return {
        "tx_id": str(uuid4()),
        "saves": [{"space": name, "if_match": etag(api, name), "state": state} for name in names],
    }


def pages(api, **query):
    while True:
        yield (page := api.good("GET", f"/v1/states?{urlencode(query)}"))
        if page["next"] is None:
            return
        query["after"] = page["next"]


def listed(api, **query):
    return [row for page in pages(api, **query) for row in page["states"]]


# ---------------------------------------------------------------- atomic saves


@pytest.mark.parametrize(("count", "size"), [(16, 10), (2, 5_000), (3, 200_000)])
def test_atomic_save_and_its_retries_work_on_every_node(api, prefix, count, size):
    names = create(api, prefix, [0] * count)
    for gold, node in enumerate(api.endpoints):
        request = trade(api, names, state := {"gold": gold, "map": "x" * size})
        first = api.good("POST", "/v1/states", request, node=node)
        stored = [(row["etag"], row["state"]) for row in listed(api, prefix=prefix)]
        assert stored == [(row["etag"], state) for row in first["saved"]]
        api.good("PUT", f"/v1/spaces/{names[-1]}/state", -1)
        retry = api.ask("POST", "/v1/states", request, node=node)
        assert (retry.body, retry.headers["idempotency-replayed"]) == (first, "true")
        assert api.ask("POST", "/v1/states", request | {"tx_id": uuid4().hex}).status == 412
        request["saves"][-1]["state"] = "different"
        assert api.ask("POST", "/v1/states", request).status == 412


def test_retry_succeeds_until_a_space_is_rolled_back(api, prefix):
    ann, bob = names = create(api, prefix, [0, 0])
    first = api.good("POST", "/v1/states", request := trade(api, names, 0))
    assert [row["lvc"] for row in first["saved"]] == [2, 2]  # even though the states are unchanged
    update = api.good("POST", f"/v1/spaces/{ann}/updates", {"label": "v2", "deadline_s": 600})
    assert api.ask("POST", "/v1/states", trade(api, names, 1)).code == "update_in_progress"
    assert api.good("POST", "/v1/states", request) == first
    api.good("POST", f"/v1/updates/{update['id']}/confirm")
    api.good("POST", f"/v1/spaces/{bob}/owner", {"leave": True})
    assert api.good("POST", "/v1/states", request) == first
    rollback = api.good("POST", f"/v1/spaces/{bob}/rollback", {"lvc": 1})
    assert rollback["one_sided"] == [{"space": bob, "other": ann, "tx_id": request["tx_id"]}]
    rejected = api.ask("POST", "/v1/states", request).body
    assert (rejected["status"], rejected["space"], rejected["epoch"]) == (412, bob, rollback["epoch"])


def test_owner_and_idempotency_key(api, prefix):
    _, bob = names = create(api, prefix, [0, 0])
    owner = api.good("POST", f"/v1/spaces/{bob}/owner")["owner"]
    rejected = api.ask("POST", "/v1/states", request := trade(api, names, 1))
    assert (rejected.code, rejected.body["space"]) == ("stale_epoch", bob)
    request["saves"][1]["owner"] = owner
    first = api.good("POST", "/v1/states", request, Idempotency_Key=prefix)
    assert api.ask("POST", "/v1/states", trade(api, names, 2), Idempotency_Key=prefix).code == "idempotency_conflict"
    api.good("DELETE", f"/v1/spaces/{bob}")
    for node in api.endpoints:
        assert api.good("POST", "/v1/states", request, Idempotency_Key=prefix, node=node) == first


def test_invalid_requests_change_nothing(api, prefix):
    ann, bob = names = create(api, prefix, [0, 0])
    before, valid = listed(api, prefix=prefix), trade(api, names, 1)
    first, second = valid["saves"]

    def with_second(**fields):
        return valid | {"saves": [first, second | fields]}

    for request, status, space in [
        (valid | {"saves": [first]}, 400, None),
        (valid | {"saves": [first | {"space": f"s{number}"} for number in range(17)]}, 400, None),
        (valid | {"tx_id": "trade-1"}, 400, None),
        (valid | {"tx_id": None}, 400, None),
        (valid | {"atomic": False}, 400, None),
        (with_second(space=ann), 400, ann),
        *[(with_second(if_match=tag), 400, bob) for tag in (None, "*", "1-1-1", '"1-1-1", "1-1-2"')],
        (with_second(tx_id="own"), 400, bob),
        (with_second(space="missing"), 404, "missing"),
        (with_second(if_match=second["if_match"][:-2] + '2"'), 412, bob),
        (with_second(state="x" * (1 << 20)), 413, None),
        (json.dumps(valid).encode() + b" " * (2 << 20), 413, None),
        (json.dumps(with_second(state={"a": 1, "b": 2})).replace('"b"', '"a"').encode(), 400, bob),
        (json.dumps(with_second(owner=1)).replace('"owner"', '"state"').encode(), 400, None),
        ({"atomic": False, "saves": [first, second, first]}, 400, ann),
        ({"atomic": False, "saves": [first, {"space": bob}]}, 400, None),
        ({"atomic": False, "saves": [first | {"space": f"{prefix}{n:04}"} for n in range(1_001)]}, 413, None),
    ]:
        response = api.ask("POST", "/v1/states", request, **JSON)
        assert (response.status, response.body.get("space")) == (status, space), response
    assert api.ask("POST", "/v1/states", Content_Length=str((16 << 20) + 1), **JSON).status == 413
    assert listed(api, prefix=prefix) == before


def test_retry_is_gone_once_its_versions_are_no_longer_retained(started):
    api = Client({"n1": started(settings={"undo_records_max": 1, "archive_bytes": 0}).endpoints[0]})
    names = create(api, "p", [0, 0])
    api.good("POST", "/v1/states", request := trade(api, names, 1))
    for gold in range(3):
        api.good("POST", "/v1/states", trade(api, names, gold))
    assert api.ask("POST", "/v1/states", request).code == "gone"


# ---------------------------------------------------------------- batches


def test_each_save_of_a_batch_has_its_own_result(api, prefix):
    names = create(api, prefix, [0] * 5)
    for node in api.endpoints:
        rolled_back = etag(api, names[2])
        epoch = api.good("POST", f"/v1/spaces/{names[2]}/rollback", {"lvc": 1})["epoch"]
        saves = [
            {
                "space": names[0],
                "state": "x" * 50_000 + "\ud83d",
                "if_match": etag(api, names[0]),
                "tx_id": uuid4().hex,
            },
            {"space": "missing", "state": 1},
            {"space": names[2], "state": 1, "if_match": rolled_back},
            {"space": names[3], "state": 1, "if_match": "unquoted"},
            {"space": names[4], "state": 1, "owner": 99},
        ]
        result = batch(api, saves, node=node)
        assert [row["status"] for row in result["saved"]] == [200, 404, 412, 400, 409] and result["failed"] == 4
        assert (result["saved"][0]["etag"], result["saved"][2]["epoch"]) == (etag(api, names[0]), epoch)
        assert batch(api, saves) == result
    assert [row["state"] for row in listed(api, prefix=prefix)] == ["x" * 50_000 + "\ufffd", 0, 0, 0, 0]
    unconditional = [{"space": name, "state": None} for name in names]
    assert batch(api, unconditional, Idempotency_Key=prefix) == batch(api, unconditional, Idempotency_Key=prefix)
    assert batch(api, []) == {"failed": 0, "saved": []}


@pytest.mark.slow
@pytest.mark.elections
def test_full_batch_is_saved_once_despite_retries_and_a_leader_failure(started):
    cluster = started(
        nodes=3, settings={"election_ms_min": 1_500, "election_ms_max": 2_000, "leader_fallback_ms": 4_000}
    )
    api = Client(dict(zip(cluster.ids, cluster.endpoints, strict=True)))
    names = create(api, "p", [0] * 1_000)
    saves = [
        {"space": row["space"], "if_match": row["etag"], "tx_id": uuid4().hex, "state": "x" * 12_000}
        for row in listed(api, limit=1_000)
    ]
    del api.endpoints[leader := until(cluster.leader)]
    with ThreadPoolExecutor(1) as pool:
        interrupted = pool.submit(batch, api, saves)
        until(lambda: etag(api, names[0]) != saves[0]["if_match"])
        cluster.kill(leader)
    assert all(row["status"] == 200 or row["retryable"] for row in interrupted.result()["saved"])
    until(lambda: not batch(api, saves)["failed"])
    assert {row.get("lvc") for row in batch(api, saves)["saved"]} == {2}


# ---------------------------------------------------------------- listings


def test_listing_filters_projects_and_skips_other_content(api, prefix, user):
    states = [{"open": n % 2 == 0, "seats": [n], "map": "x" * (0, 5_000, 200_000)[n % 3]} for n in range(12)]
    names = create(api, prefix, [*states, {"open": True}, {"other": 1}])
    with lastgood.sync.connect(user.endpoints) as store:
        store.space(f"{prefix}empty", create=True)
        store.space(f"{prefix}bytes", create=True).write(0, b"x" * 10_000)
        store.space(f"{prefix}python", create=True).save({"open": True, "seats": date(2026, 1, 2), "map": "x" * 9_000})
    result = list(pages(api, prefix=prefix, where="open = true", path="/seats", limit=3))
    rows = [row for page in result for row in page["states"]]
    assert [row.get("state") for row in rows] == [[0], [2], [4], [6], [8], [10], None, "2026-01-02"]
    assert [sum(page[count] for page in result) for count in ("seen", "unknown")] == [17, 3]
    assert max(len(page["states"]) for page in result) <= 3
    assert rows[0]["changed"] == api.good("GET", f"/v1/spaces/{names[0]}/versions")[0]["at"]
    api.good("DELETE", f"/v1/spaces/{names[0]}", If_Match=rows[0]["etag"])
    assert [row["state"] for row in listed(api, prefix=prefix, limit=1)][:11] == states[1:]
    command = "state", "list", "--prefix", prefix, "--where", "open = true", "seats"
    partial_rows = [row | {"partial": True} for row in rows[1:]]
    assert [json.loads(line) for line in user.invoke(*command, "--json").stdout.splitlines()] == partial_rows
    assert user.run(*command).splitlines()[0].endswith("  [2]")


@pytest.mark.parametrize("query", [{"where": "gold <"}, {"where": ""}, {"where": "select 1"}, {"limit": 1_001}])
def test_invalid_listing_is_rejected_even_without_spaces(api, prefix, query):
    assert api.ask("GET", f"/v1/states?prefix={prefix}&{urlencode(query)}").code == "bad_request"


@pytest.mark.slow
def test_page_ends_at_4_mib_and_omits_larger_states(started):
    api = Client({"n1": started().endpoints[0]})
    create(api, "p", ["x" * size for size in (3 << 20, 2 << 20, 5 << 20)])
    sizes = [[len(row.get("state", "")) >> 20 for row in page["states"]] for page in pages(api)]
    assert sizes in ([[3], [2, 0]], [[3], [2], [0]])  # a page also ends after one second
