"""The requests that a new user of the HTTP API makes: the examples, paging, and undoing a rollback."""

import json
from urllib.parse import quote

import pytest

import lastgood
from lastgood_server.cluster.api.openapi import openapi_json

pytestmark = pytest.mark.cluster


def test_links_lead_through_states_snapshots_and_the_log_of_a_field(api, room):
    names = [f"{room}:{number}" for number in range(3)]
    for gold, name in enumerate(names):
        api.good("PUT", f"/v1/spaces/{name}/state?create=true", {"gold": gold, "note": "a&b +c"})
    api.good("POST", "/v1/snapshots", {"prefix": f"{room}:", "label": "good"})
    condition = quote('note = "a&b +c"')
    for query in (f"where={condition}", "at=good"):
        pages = api.all_pages(f"/v1/states?prefix={room}:&limit=1&{query}")
        assert [row["space"] for page in pages for row in page["states"]] == names
    pages = api.all_pages(f"/v1/snapshots?prefix={room}:&limit=2")
    assert [row["space"] for page in pages for row in page["snapshots"]] == names

    for gold in range(4):  # the player moves in the list, so the link must keep the anchor
        players = [{"id": "ann", "gold": gold}, {"id": "bob", "gold": 9}]
        api.good("PUT", f"/v1/spaces/{room}.log/state?create=true", players if gold % 2 else players[::-1])
    pages = api.all_pages(f"/v1/spaces/{room}.log/state/log?path=0/gold&limit=1")
    assert [row["value"] for page in pages for row in page["values"] if "value" in row] == [3, 2, 1, 0]


def test_undo_of_a_rollback_can_be_passed_as_its_target(api, room, contract_cluster):
    room = f"{room}:new"
    for gold in (17, -1):
        api.good("PUT", f"/v1/spaces/{room}/state?create=true", {"gold": gold})
    rollback = api.good("POST", f"/v1/spaces/{room}/rollback", {"to": "version:1"})
    api.good("POST", f"/v1/spaces/{room}/rollback", {"to": rollback["undo"]})
    assert api.good("GET", f"/v1/spaces/{room}/state") == {"gold": -1}
    with lastgood.sync.connect(contract_cluster.endpoints) as store:
        space = store.space(room)
        undone = space.rollback(space.rollback("version:1").undo)
        assert space.load() == {"gold": -1}
        results = (undone, space.info(), space.snapshot(), next(space.log("gold")))
        assert [result.version for result in results] == [6] * 4


def test_state_that_is_sent_to_the_space_itself_gets_a_hint(api, room):
    reply = api.ask("PUT", f"/v1/spaces/{room}", {"gold": 17})
    assert reply.status == 400 and "/state" in reply.body["detail"]


def test_examples_have_the_members_of_real_responses(api, room):
    def shape(value):
        if isinstance(value, dict):
            return {name: shape(member) for name, member in value.items()}
        return [*map(shape, value[:1])] if isinstance(value, list) else None

    queries = {"diffState": "from=good", "logState": "path=gold", "listStates": f"prefix={room}"}
    queries["listAllSnapshots"] = f"prefix={room}"
    examples = []
    for path, methods in json.loads(openapi_json())["paths"].items():
        for method, described in methods.items():
            response, *_ = described["responses"].values()
            if example := response.get("content", {}).get("application/json", {}).get("example"):
                examples.append((method.upper(), path, described, example))
    assert len(examples) == 12
    for method, path, described, example in examples:
        api.good("PUT", f"/v1/spaces/{room}/state", {"gold": 17, "level": 1})
        api.good("POST", f"/v1/spaces/{room}/snapshots", {"label": "good"})
        api.good("PUT", f"/v1/spaces/{room}/state", {"gold": -1, "level": 1})
        request = described.get("requestBody", {}).get("content", {}).get("application/json", {}).get("example")
        if request and "prefix" in request:
            request["prefix"] = room
        target = f"{path.format(space=room, snapshot='good')}?{queries.get(described['operationId'], '')}"
        assert shape(api.good(method, target, request)) == shape(example), path
