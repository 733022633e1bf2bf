"""A request gets one response on every path, even if the service replies twice."""

import asyncio
import json

import msgspec
import pytest

from lastgood_server.cluster.answer import Answer, problem
from tests.contract.api.scripted import from_node
from tests.contract.api.test_shortcut import SHOWN, by_aiohttp, get, known, put
from tests.contract.api.test_stream import receive, stream

pytestmark = pytest.mark.promise(of="requests")


def reply_twice(service, *, first_status=200):
    """Makes the service respond with the name of the requested space, and then with an error."""

    def dispatch(op, args, reply, *, forwarded=False):
        reply(Answer(first_status, json.dumps(args.space).encode(), SHOWN.headers, SHOWN.about))
        reply(problem("internal", "the second response"))

    service.dispatch = dispatch


def take_events(logged_defects):
    events = [(line["event"], line.get("op")) for line in map(json.loads, logged_defects)]
    logged_defects.clear()
    return events


@pytest.mark.parametrize("first_status", [200, 503])  # a 503 is sent later, after a check for a new leader
async def test_second_response_on_the_fast_path_does_not_reach_the_next_request(logged_defects, first_status):
    async with known() as line:
        reply_twice(line.service, first_status=first_status)
        responses = [await line.ask(request) for request in (get("a/state"), put(target="b/state"), get("c/state"))]
        assert [(status, json.loads(body)) for status, _, body in responses] == [(first_status, name) for name in "abc"]
        assert line.door.metrics.counters["http_shortcut_misses"] == 2, "only the requests of `known` used aiohttp"
        line.door.metrics.render()
        assert line.door.metrics.gauges["http_requests_open"] == line.door.metrics.gauges["request_bodies_bytes"] == 0
    assert take_events(logged_defects) == [
        ("request.second_response", op) for op in ("getState", "putState", "getState")
    ]


async def test_second_response_through_aiohttp_is_logged(logged_defects):
    async with known() as line:
        reply_twice(line.service)
        status, _, body = await by_aiohttp(line.door, get("a/state"))
    assert (status, body) == (200, b'"a"')
    assert take_events(logged_defects) == [("request.second_response", "getState")]


@pytest.mark.parametrize("headers", [{}, from_node("n2")], ids=["client", "forwarding node"])
async def test_second_response_on_the_stream_is_logged_and_dropped(door, logged_defects, headers):
    reply_twice(door.service)
    async with stream(door, headers=headers) as socket:
        for request_id, space in enumerate("ab"):
            await socket.send_bytes(msgspec.msgpack.encode([(request_id, "getSpace", {"space": space})]))
            assert [row[:3] for row in await receive(socket)] == [[request_id, 200, json.dumps(space).encode()]]
    assert take_events(logged_defects) == [("request.second_response", "getSpace")] * 2


async def test_response_that_cannot_be_encoded_becomes_an_error_on_the_fast_path():
    async with known() as line:
        line.service.script = lambda op, args: Answer(200, object())
        status, _, body = await asyncio.wait_for(line.ask(get()), 60)
        assert (status, json.loads(body)["code"]) == (500, "internal")
        line.service.script = lambda op, args: SHOWN
        assert (await line.ask(get()))[0] == 200
