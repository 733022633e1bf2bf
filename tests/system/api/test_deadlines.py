"""Deadlines through HTTP: their syntax, where they appear, pins, updates, indexes and metrics."""

from datetime import datetime
from time import time
from uuid import uuid4

import pytest

from tests.system.contract_client import Client
from tests.system.users import metric
from tests.waiting import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def name() -> str:
    return f"session-{uuid4().hex}"


def hours_left(api: Client, name: str) -> int | None:
    expires = api.good("GET", f"/v1/spaces/{name}")["expires"]
    return expires and round((datetime.fromisoformat(expires).timestamp() - time()) / 3_600)


def save_in_batch(api: Client, name: str, **fields) -> dict:
    saves = [{"space": name, "state": 2, "create": True, **fields}]
    return api.good("POST", "/v1/states", {"atomic": False, "saves": saves})["saved"][0]


@pytest.mark.parametrize("ttl", ["30", "", "0s", "0.5ms", "-5m", "30M", "1800000000s", "soon"])
def test_invalid_ttl_is_refused_by_every_route(api: Client, name: str, ttl: str) -> None:
    path = f"/v1/spaces/{name}"
    replies = [
        api.ask("PUT", f"{path}/state?create=true&ttl={ttl}", 1),
        api.ask("PUT", f"{path}/state?ttl={ttl}", 1),
        api.ask("PUT", path, {"ttl": ttl}),
        api.ask("PUT", f"{path}/ttl", {"ttl": ttl}),
        api.ask("POST", f"{path}/tx", {"size": 1, "create": True, "ttl": ttl}),
    ]
    for refusal in (*(reply.body for reply in replies), save_in_batch(api, name, ttl=ttl)):
        assert refusal["status"] == 400 and "ttl" in refusal["detail"]
    assert api.ask("GET", path).status == 404


def test_ttl_must_be_text_and_cannot_be_part_of_an_atomic_save(api: Client, name: str) -> None:
    for body in ({"ttl": 30}, {}):
        assert api.ask("PUT", f"/v1/spaces/{name}/ttl", body).status == 400
    saves = [{"space": space, "state": 1, "if_match": '"1-1-1"', "ttl": "1h"} for space in (name, "other")]
    reply = api.ask("POST", "/v1/states", {"tx_id": uuid4().hex, "saves": saves})
    assert reply.status == 400 and "ttl" in reply.body["detail"]


def test_each_route_sets_keeps_or_removes_the_deadline(api: Client, name: str) -> None:
    path = f"/v1/spaces/{name}"
    assert api.ask("PUT", f"{path}/ttl", {"ttl": "1h"}).status == 404
    steps = [
        (path, {"ttl": "1h"}, 1),
        (path, {"ttl": "9h"}, 1),
        (f"{path}/state?create=true", 1, 1),
        (f"{path}/state", 2, 1),
        *((f"{path}/state?create=true&ttl={hours}h", 2, hours) for hours in (2, 3)),
        (f"{path}/state?ttl=never", 2, None),
        (f"{path}/ttl", {"ttl": "4h"}, 4),
        (f"{path}/ttl", {"ttl": None}, None),
    ]
    for target, body, hours in steps:
        api.good("PUT", target, body)
        assert hours_left(api, name) == hours, target
    assert save_in_batch(api, name, ttl="5h")["status"] == 200 and hours_left(api, name) == 5
    (row,) = api.good("GET", f"/v1/states?prefix={name}")["states"]
    assert row["expires"] == api.good("GET", path)["expires"]
    assert api.ask("PUT", f"{path}/state?create=true", 3).status == save_in_batch(api, name)["status"] == 428
    assert save_in_batch(api, name, ttl=None)["status"] == 200
    assert "expires" not in api.good("GET", f"/v1/states?prefix={name}")["states"][0]


def test_pin_and_deadline_refuse_each_other(api: Client, name: str) -> None:
    path = f"/v1/spaces/{name}"
    api.good("PUT", path, {"ttl": "1h", "label": "good"})
    pins = [(f"{path}/snapshots", {"pin": True}), ("/v1/snapshots", {"prefix": name, "pin": True})]
    for target, body in (*pins, (f"{path}/snapshots/@good/pin", {})):
        assert api.ask("POST", target, body).code == "conflict"
    api.good("PUT", f"{path}/ttl", {"ttl": None})
    api.good("POST", f"{path}/snapshots/@good/pin", {})
    assert api.ask("PUT", f"{path}/ttl", {"ttl": "1h"}).code == "pinned"
    assert api.ask("PUT", f"{path}/state?ttl=1h", 1).code == "pinned"
    assert api.ask("POST", f"{path}/tx", {"size": 1, "ttl": "1h"}).code == "pinned"


def test_update_ends_after_its_only_space_has_expired(api: Client, name: str) -> None:
    api.good("PUT", f"/v1/spaces/{name}", {"ttl": "1h"})
    update = api.good("POST", f"/v1/spaces/{name}/updates", {"label": name, "deadline_s": 600})
    api.good("PUT", f"/v1/spaces/{name}/ttl", {"ttl": "1ms"})
    until(lambda: api.ask("GET", f"/v1/spaces/{name}").status == 404)
    assert api.good("GET", f"/v1/updates/{update['id']}")["spaces"] == []
    assert api.good("POST", f"/v1/updates/{update['id']}/abort", {})["state"] == "aborted"
    api.good("GET", "/v1/history")


def test_expiry_and_restore_reach_indexes_watches_and_metrics(api: Client, name: str) -> None:
    (url,) = api.endpoints.values()

    def listed(query: str) -> list[tuple[str, bool]]:
        reply = until(lambda: (reply := api.ask("GET", f"/v1/states?prefix={name}{query}")).status == 200 and reply)
        return [(row["space"][-1], "expires" in row) for row in reply.body["states"]]

    for number, ttl in enumerate(("1h", "1h", "never")):
        api.good("PUT", f"/v1/spaces/{name}{number}/state?create=true&ttl={ttl}", {"rank": number})
    api.good("POST", "/v1/indexes", {"prefix": name, "fields": ["rank"]})
    assert listed("&order_by=rank") == listed("") == [("0", True), ("1", True), ("2", False)]
    counts = [metric(url, "spaces_with_deadline"), metric(url, "spaces_expired_total")]
    index = api.good("GET", f"/v1/watch?prefix={name}")["index"]

    api.good("PUT", f"/v1/spaces/{name}1/ttl", {"ttl": "1ms"})
    (change,) = api.good("GET", f"/v1/watch?prefix={name}&index={index}&wait=30s")["spaces"]
    assert (change["name"], change["state"]) == (f"{name}1", "deleted")
    assert listed("&order_by=rank") == listed("") == [("0", True), ("2", False)]
    assert [row["expired"] for row in api.good("GET", f"/v1/deleted?prefix={name}")] == [True]
    assert [metric(url, "spaces_with_deadline") + 1, metric(url, "spaces_expired_total") - 1] == counts
    assert metric(url, "expiry_backlog_seconds") == 0

    api.good("POST", f"/v1/spaces/{name}1/restore", {})
    assert listed("&order_by=rank") == listed("") == [("0", True), ("1", True), ("2", False)]
