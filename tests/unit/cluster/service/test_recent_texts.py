"""A node converts a state to JSON only once, and forgets the text when it must."""

import asyncio
import json

import pytest

from lastgood.api.operation import Author
from lastgood_server.chaos.sim.cluster.older_copy import request_and_wait
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.sandbox import states as sandbox
from lastgood_server.cluster.service.saved import recent_texts
from lastgood_server.cluster.service.saved.decoding import Decoders

PADDING = "x" * 10_000


class Node:
    """One simulated node, which counts how often it builds the JSON of a whole state."""

    def __init__(self, world):
        self.world = world
        self.conversion_count = 0

    @property
    def parts(self):
        return self.world.nodes["n1"].runtime.host

    def request(self, operation, **arguments):
        return request_and_wait(self.world, self.world.nodes["n1"], operation, **arguments)

    def save(self, gold, space="room"):
        body = json.dumps({"gold": gold, "padding": PADDING}).encode()
        return self.request("putState", space=space, data=body, create=True, author=Author(None, "game", ""))

    def gold(self, space="room", **arguments):
        response = self.request("getState", space=space, **arguments)
        assert response.status == 200, response.body
        return json.loads(response.body)["gold"]


@pytest.fixture(params=["event loop", "sandbox"])
def node(request, monkeypatch):
    show_on_loop = sandbox.show_on_loop

    def count_on_loop(content, path):
        node.conversion_count += not path
        return show_on_loop(content, path) if request.param == "event loop" else None

    async def decode_in_process(self, task, nbytes):
        await asyncio.sleep(0.5 if isinstance(task, sandbox.Show) else 0)
        return sandbox.do(task)

    monkeypatch.setattr(sandbox, "show_on_loop", count_on_loop)
    monkeypatch.setattr(Decoders, "do", decode_in_process)  # simulated time does not wait for a real subprocess
    with World(Scenario(node_count=1), 1) as world:
        world.start()
        node = Node(world)
        while getattr(node.request("putSpace", space="room"), "status", 0) != 201:
            world.run(0.1)
        node.save(1)
        node.request("createSnapshot", space="room", label="good")
        node.save(2)
        yield node


def test_current_state_and_one_snapshot_are_converted_once(node):
    for _ in range(3):
        assert (node.gold(), node.gold(at="@good")) == (2, 1)
        assert node.request("getState", space="room", path="/gold").body == b"2"
    assert node.conversion_count == 2


def test_past_version_does_not_displace_the_current_state(node):
    node.save(3)
    assert [node.gold(), node.gold(at="lvc:2"), node.gold()] == [3, 2, 3]
    assert node.conversion_count == 2


def test_loads_follow_saves_and_reassigned_labels(node):
    assert (node.gold(), node.gold(at="@good")) == (2, 1)
    node.save(3)
    node.request("createSnapshot", space="room", label="good")
    assert (node.gold(), node.gold(at="@good")) == (3, 3)


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [
        ("deleteSpace", {"space": "room"}),
        ("deleteSnapshot", {"space": "room", "snapshot": "@good"}),
        ("postRollbacks", {"prefix": "room", "to": "@empty"}),
    ],
)
def test_texts_of_deleted_data_are_dropped(node, operation, arguments):
    node.request("createSnapshots", prefix="room", label="empty")
    space = "room-new" if operation == "postRollbacks" else "room"
    node.save(5, space)
    node.gold(space)
    assert node.parts.recent_texts.nbytes > len(PADDING)
    assert node.request(operation, **arguments).status < 300
    assert node.parts.recent_texts.nbytes == 0


def test_load_in_flight_does_not_keep_the_text_of_a_deleted_space(node):
    responses = []
    node.world.nodes["n1"].call("getState", {"space": "room"}, responses.append)
    node.world.run(0.1)
    assert node.request("deleteSpace", space="room").status == 204
    node.world.run(1)
    assert [response.status for response in responses] == [200]
    assert node.parts.recent_texts.nbytes == 0


def test_texts_are_dropped_with_the_state_of_the_node(node):
    node.gold()
    node.parts.machine.abandon()
    assert node.parts.recent_texts.nbytes == 0


def test_least_recently_used_text_is_evicted(node, monkeypatch):
    monkeypatch.setattr(recent_texts, "TOTAL_BYTES_MAX", 25_000)
    node.save(7, "second")
    node.save(8, "third")
    assert [node.gold(space) for space in ("room", "second", "room", "third", "room")] == [2, 7, 2, 8, 2]
    assert node.conversion_count == 3
    node.gold("second")
    assert node.conversion_count == 4
    assert node.parts.recent_texts.nbytes <= 25_000
