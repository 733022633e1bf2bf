"""Concurrent and retried JSON saves, on one simulated node."""

import asyncio
import json
from unittest.mock import patch
from uuid import UUID

import pytest

from lastgood.api.operation import Author
from lastgood_server.chaos.sim.cluster.older_copy import request_and_wait
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.sandbox import states as sandbox
from lastgood_server.cluster.service.saved.decoding import Decoders
from lastgood_server.cluster.service.saved.retry_detection import RetryDetector
from lastgood_server.cluster.service.saved.saving import SaveHandlers

pytestmark = pytest.mark.promise(of="retries")

TX_ID, OTHER_TX_ID = str(UUID(int=1)), str(UUID(int=2))


@pytest.fixture
def world(monkeypatch):
    async def decode_in_process(self, task, nbytes):
        return sandbox.do(task)

    monkeypatch.setattr(Decoders, "do", decode_in_process)  # simulated time does not wait for a real subprocess
    with World(Scenario(node_count=1), 1) as world:
        world.start()
        while getattr(request(world, "putSpace", space="room"), "status", 0) != 201:
            world.run(0.1)
        yield world


def request(world, operation, **arguments):
    return request_and_wait(world, world.nodes["n1"], operation, **arguments)


def save_arguments(state, **conditions):
    return {"space": "room", "data": json.dumps(state).encode(), "author": Author(None, "game", ""), **conditions}


def save(world, state, **conditions):
    return request(world, "putState", **save_arguments(state, **conditions))


def load(world):
    response = request(world, "getState", space="room")
    assert response.status == 200, response.body
    return json.loads(response.body)


@pytest.mark.parametrize("path", ["event loop", "sandbox"])
@pytest.mark.parametrize("epoch", [None, 1])
def test_concurrent_saves_are_not_mixed(world, monkeypatch, path, epoch):
    """A save writes only the bytes that differ, so it must start again if another save changes its base."""
    if path == "sandbox":
        monkeypatch.setattr(SaveHandlers, "_ranges_on_loop", lambda *_: None)
    base = {"gold": 1, "map": "x" * 600, "wood": 1}
    save(world, base)
    first_state, second_state, responses = base | {"wood": 2}, base | {"gold": 2}, []
    world.nodes["n1"].call("putState", save_arguments(first_state, epoch=epoch), responses.append)
    responses.append(save(world, second_state, epoch=epoch))
    assert [(response.status, response.body["lvc"]) for response in responses] == [(200, 2), (200, 3)]
    assert load(world) == second_state


def test_retry_is_recognized_only_with_the_same_tx_id_content_and_etag(world):
    original = {"state": {"gold": 1}, "tx_id": TX_ID, "if_match": '"1-1-0"'}
    first_response = save(world, **original)
    for gold in (2, 3):
        retry = save(world, **original)
        assert (retry.status, retry.body, retry.replayed) == (200, first_response.body, True)
        save(world, {"gold": gold})
    for difference in (
        {"tx_id": OTHER_TX_ID},
        {"tx_id": None},
        {"state": {"gold": 3}},
        {"if_match": '"1-1-1"'},
        {"if_match": '"1-2-0"'},
        {"if_match": '"2-1-0"'},
    ):
        assert save(world, **original | difference).status == 412, difference
    assert load(world) == {"gold": 3}


@pytest.mark.parametrize("tx_id", ["save-1", str(UUID(int=0))])
def test_tx_id_that_another_client_could_choose_does_not_identify_a_retry(world, tx_id):
    assert [save(world, 1, tx_id=tx_id, if_match='"1-1-0"').status for _ in range(2)] == [200, 412]


def test_rollback_during_the_search_for_a_retry_is_not_reported_as_a_conflict(world):
    original, responses = {"state": 1, "tx_id": TX_ID, "if_match": '"1-1-0"'}, []
    save(world, **original)
    world.nodes["n1"].call("putState", save_arguments(**original), responses.append)
    by_tx_id = RetryDetector.find_response_by_tx_id

    async def delayed(*arguments):
        await asyncio.sleep(2)
        return await by_tx_id(*arguments)

    with patch.object(RetryDetector, "find_response_by_tx_id", delayed):
        world.run(0.5)
    epoch = request(world, "postRollback", space="room", lvc=0).body["epoch"]
    world.run(3)
    assert (responses[0].status, responses[0].body["epoch"]) == (412, epoch)
