"""`GET /v1/events` as server-sent events."""

import asyncio

import msgspec
import pytest

from lastgood_server.cluster.answer import problem
from lastgood_server.cluster.api.http import ApiOptions
from lastgood_server.cluster.api.sse import KEEPALIVE_COMMENT, STOPPING_COMMENT, TOO_SLOW_COMMENT
from tests.contract.api.scripted import running

SSE = {"Accept": "text/event-stream"}
EVENTS = [
    {"seq": 4, "index": 90, "type": "snapshot.created", "space": "a", "at": "2026-01-01T00:00:00.000Z", "id": 1},
    {"index": 91, "type": "leader.changed", "space": None, "at": "2026-01-01T00:00:00.000Z", "node": "n1"},
]


async def read_blocks(response, count):
    """`count` blocks of the stream, each a list of lines."""
    blocks, held = [], []
    while len(blocks) < count:
        line = (await asyncio.wait_for(response.content.readline(), 60)).decode().rstrip("\n")
        if line:
            held.append(line)
        else:
            blocks.append(held)
            held = []
    return blocks


async def test_events_are_one_json_line_with_the_seq_as_id(door):
    door.service.events = EVENTS
    async with door.http.get(door.url("/v1/events?types=snapshot.created&space=a"), headers=SSE) as response:
        assert response.status == 200
        assert response.headers["Content-Type"] == "text/event-stream; charset=utf-8"
        assert response.headers["Cache-Control"] == "no-cache"
        comment, first, second = await read_blocks(response, 3)
    assert comment[0].startswith(":")
    assert first[0] == "id: 4"
    assert msgspec.json.decode(first[1].removeprefix("data: ")) == EVENTS[0]
    assert len(first) == 2
    assert msgspec.json.decode(second[0].removeprefix("data: ")) == EVENTS[1]
    asked = door.service.last
    assert (asked.sse, asked.types, asked.space) == (True, "snapshot.created", "a")


async def test_reader_resumes_from_the_last_event_id(door):
    async with door.http.get(door.url("/v1/events?index=2"), headers={**SSE, "Last-Event-ID": "17"}) as response:
        await read_blocks(response, 1)
    assert (door.service.last.last_event_id, door.service.last.index) == ("17", 2)


async def test_idle_stream_sends_keepalive_comments():
    async with running(ApiOptions(sse_comment_s=0.01)) as door:
        response = await door.http.get(door.url("/v1/events"), headers=SSE)
        blocks = await read_blocks(response, 4)
        response.close()
        assert all(block == [": still here"] for block in blocks)


async def test_expired_resume_point_returns_410(door):
    door.service.refuse_events = problem("gone", "seq 3 is no longer kept, the oldest is 9", oldest_seq=9)
    status, headers, body = await door.ask("GET", "/v1/events", headers=SSE)
    assert (status, headers["Content-Type"], body["oldest_seq"]) == (410, "application/problem+json", 9)


async def test_disconnect_releases_the_event_feed(door):
    async with door.http.get(door.url("/v1/events"), headers=SSE) as response:
        await read_blocks(response, 1)
        while not door.service.feed_open:
            await asyncio.sleep(0)
        response.close()
    async with asyncio.timeout(10):  # less than it takes to the next comment
        while door.service.feed_open:
            await asyncio.sleep(0)


async def test_stopping_ends_the_stream(door):
    async with door.http.get(door.url("/v1/events"), headers=SSE) as response:
        await read_blocks(response, 1)
        await door.runner.stop()
        assert await asyncio.wait_for(response.content.read(), 60) == STOPPING_COMMENT
    assert door.service.feed_open == 0


@pytest.mark.parametrize(("behind", "last_words"), [(True, TOO_SLOW_COMMENT), (False, STOPPING_COMMENT)])
async def test_final_comment_explains_why_the_stream_ended(door, behind, last_words):
    door.service.behind = behind
    async with door.http.get(door.url("/v1/events"), headers=SSE) as response:
        assert await asyncio.wait_for(response.content.read(), 60) == KEEPALIVE_COMMENT + last_words


async def test_event_streams_are_bounded():
    async with running(ApiOptions(event_streams_max=1)) as door:
        response = await door.http.get(door.url("/v1/events"), headers=SSE)
        await read_blocks(response, 1)
        status, _, body = await door.ask("GET", "/v1/events", headers=SSE)
        assert (status, body["code"]) == (429, "rate_limited")
        response.close()


@pytest.mark.parametrize("accept", ["application/json", "*/*", "text/plain, application/json;q=0.5"])
async def test_request_without_the_sse_media_type_is_a_long_poll(door, accept):
    status, headers, _ = await door.ask("GET", "/v1/events", headers={"Accept": accept})
    assert (status, headers["Content-Type"]) == (200, "application/json")
    assert door.service.last.sse is False


@pytest.mark.parametrize("path", ["/v1/events?index=9&wait=10m", "/v1/keys?key=a&index=9", "/v1/kv/a?index=9&wait=3h"])
async def test_long_poll_wait_is_capped_below_proxy_timeouts(door, path):
    await door.ask("GET", path)
    assert door.service.last.wait == "50000ms"
