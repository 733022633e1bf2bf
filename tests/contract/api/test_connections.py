"""Limits on the number and the speed of connections, and the rejection of ambiguous requests."""

import asyncio
import io
import itertools
import json

import aiohttp
import pytest

from lastgood_server.cluster.api import connections
from lastgood_server.cluster.api.connections import ConnectionLimits
from lastgood_server.cluster.api.http import ApiOptions
from lastgood_server.cluster.service.pace import LoopBudget
from lastgood_server.cluster.telemetry import logs as log
from tests.contract.api.scripted import running

LIVEZ = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
SPACE = b"PUT /v1/spaces/a HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"


async def connect(door):
    return await asyncio.open_connection(door.runner.host, door.runner.port)


async def answer(reader):
    """Status and body of one answer; (0, b"") when the connection ends without one."""
    try:
        head = await reader.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError, ConnectionError:
        return 0, b""
    fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:] if line)
    return int(head.split()[1]), await reader.readexactly(int(fields.get(b"content-length", b"0")))


async def send(door, raw):
    """One answer to raw bytes."""
    reader, writer = await connect(door)
    try:
        writer.write(raw)
        return await answer(reader)
    finally:
        writer.close()


def limits(**changed):
    return ApiOptions(connections=ConnectionLimits(**changed))


async def test_longest_idle_connection_is_evicted_at_the_limit(monkeypatch):
    monkeypatch.setattr(connections, "EVICTION_IDLE_S_MIN", 0.05)
    async with running(limits(connections_max=16)) as door:
        held = [await connect(door) for _ in range(16)]
        held[0][1].write(LIVEZ)
        assert (await answer(held[0][0]))[0] == 200
        await asyncio.sleep(0.1)
        held[0][1].write(LIVEZ)  # used again: not the longest idle one any more
        assert (await answer(held[0][0]))[0] == 200
        assert (await send(door, LIVEZ))[0] == 200
        assert await held[1][0].read(1) == b"", "the longest idle one was not closed"
        held[0][1].write(LIVEZ)
        assert (await answer(held[0][0]))[0] == 200
        assert door.metrics.counters["http_connections_dropped"] == 1
        for _, writer in held:
            writer.close()


async def hold(door, target, arrived):
    """Connections, each with a request that the service has and does not answer."""
    door.service.held = True
    held = [await connect(door) for _ in range(16)]
    for _, writer in held:
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    while len(arrived) < 16:
        await asyncio.sleep(0)
    return held


async def test_new_connection_is_rejected_at_the_limit_if_none_is_idle():
    async with running(limits(connections_max=16)) as door:
        held = await hold(door, "/v1/spaces/a", door.service.asked)
        reader, writer = await connect(door)
        status, body = await answer(reader)
        assert (status, json.loads(body)["code"], await reader.read(1)) == (429, "rate_limited", b"")
        assert door.metrics.counters["http_connections_refused"] == 1
        door.service.release()
        assert {(await answer(reader))[0] for reader, _ in held} == {200}
        writer.close()
        for _, other in held:
            other.close()


async def test_disconnect_cancels_a_long_poll():
    async with running(limits(connections_max=32)) as door:
        held = await hold(door, "/v1/events?index=9&wait=10m", door.service.polls)
        for _, writer in held:
            writer.close()
        async with asyncio.timeout(60):
            await asyncio.wait(door.service.polls)
        assert all(poll.cancelled() for poll in door.service.polls)


@pytest.mark.parametrize("target", ["/v1/events?", "/v1/watch?space=a&", "/v1/kv/a?"])
async def test_watchers_leave_connections_for_other_requests(target):
    options = ApiOptions(requests_open_max=16, connections=ConnectionLimits(connections_max=22))
    poll = f"{target}index=9&wait=50s"
    async with running(options) as door, asyncio.timeout(30):
        held = await hold(door, poll, door.service.asked)
        for _ in range(10):
            reader, writer = await connect(door)
            held.append((reader, writer))
            writer.write(f"GET {poll} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            status, body = await answer(reader)
            assert status == 429 and b"the limit is 16 of its 22 connections" in body
            assert await reader.read(1) == b""
        door.service.held = False
        assert (await send(door, LIVEZ))[0] == 200
        assert (await send(door, LIVEZ.replace(b"livez", b"metrics")))[0] == 200
        async with aiohttp.ClientSession() as session, session.ws_connect(f"{door.runner.url}/v1/stream") as socket:
            assert not socket.closed
        for _, writer in held:
            writer.close()
        while (await send(door, LIVEZ.replace(b"/livez", b"/v1/events?index=9")))[0] == 429:
            await asyncio.sleep(0.01)


async def test_disconnect_cancels_a_search():
    body = b'{"prefix": "a", "where": "gold < 0", "dry_run": true}'
    async with running() as door:
        door.service.held = True
        for head, sent in [(b"GET /v1/changes?since=10m%20ago", b""), (b"POST /v1/rollbacks", body)]:
            _, writer = await connect(door)
            writer.write(head + b" HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n")
            writer.write(b"Content-Length: %d\r\n\r\n%b" % (len(sent), sent))
            async with asyncio.timeout(60):
                while not door.service.polls:
                    await asyncio.sleep(0.01)
                writer.close()
                await asyncio.wait([door.service.polls.pop()])


async def test_disconnect_during_an_upload_logs_no_error(monkeypatch):
    written = io.StringIO()
    monkeypatch.setattr(log._sink, "stream", written)
    async with running() as door:
        _, writer = await connect(door)
        writer.write(SPACE + b"Content-Length: 900\r\n\r\n{")
        await asyncio.sleep(0.1)
        writer.transport.abort()
        await asyncio.sleep(0.1)
        assert (await send(door, LIVEZ))[0] == 200
    assert "failed" not in written.getvalue()


async def test_closed_connection_does_not_count_toward_the_limit():
    async with running(limits(connections_max=16)) as door:
        door.service.held = True  # a write is decided whether or not its client waits for it
        held = [await connect(door) for _ in range(16)]
        for _, writer in held:
            writer.write(b"DELETE /v1/spaces/a HTTP/1.1\r\nHost: localhost\r\n\r\n")
        while len(door.service.asked) < 16:
            await asyncio.sleep(0)
        for _, writer in held:
            writer.close()
        door.service.held = False
        async with asyncio.timeout(60):
            while (await send(door, LIVEZ))[0] != 200:
                await asyncio.sleep(0)
        door.service.release()


async def test_slow_request_headers_time_out(monkeypatch):
    monkeypatch.setattr(connections, "SWEEP_INTERVAL_S", 0.02)
    async with running(limits(header_s=0.2)) as door:
        (slow, writer), (silent, other) = await connect(door), await connect(door)

        async def trickle():
            for byte in b"GET /livez HTTP/1.1\r\nHost: localhost\r\nX: " + b"y" * 1000:
                writer.write(bytes([byte]))
                await asyncio.sleep(0.02)

        trickling = asyncio.ensure_future(trickle())
        async with asyncio.timeout(60):
            status, body = await answer(slow)
        assert (status, b"were not complete" in body) == (400, True)
        trickling.cancel()
        other.write(LIVEZ)  # one that said nothing meanwhile is only idle
        assert (await answer(silent))[0] == 200
        writer.close()
        other.close()


async def test_client_that_does_not_read_is_disconnected(monkeypatch):
    monkeypatch.setattr(connections, "SWEEP_INTERVAL_S", 0.02)
    async with running(limits(send_s=0.2)) as door:
        _, writer = await connect(door)
        writer.transport.pause_reading()
        for _ in range(600):  # more than the kernel's buffers take
            writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        async with asyncio.timeout(60):
            while door.metrics.counters["http_connections_dropped"] == 0:
                await asyncio.sleep(0.02)
        writer.close()


@pytest.mark.parametrize("pieces", [1, 500])
async def test_body_below_the_minimum_rate_is_rejected(pieces):
    async with running(ApiOptions(body_grace_s=0.1, body_bytes_per_s_min=1000, body_idle_s=5)) as door:
        reader, writer = await connect(door)
        writer.write(SPACE + b"Content-Length: 50000\r\n\r\n" + b" " * 20 * pieces)  # a lead, for a stall

        async def trickle():
            while True:
                writer.write(b" " * pieces)
                await asyncio.sleep(0.01)

        trickling = asyncio.ensure_future(trickle())
        async with asyncio.timeout(60):
            status, body = await answer(reader)
        trickling.cancel()
        # 1 byte in 10 ms is too slow; 500 are enough, and the blanks are then no JSON.
        assert (status, b"bytes per second" in body) == (400, pieces == 1)
        writer.close()


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"GET http://evil.example/livez HTTP/1.1\r\nHost: localhost\r\n\r\n", 403),
        (b"GET http://localhost@evil.example/livez HTTP/1.1\r\nHost: localhost\r\n\r\n", 403),
        (b"GET http:///livez HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET ftp://localhost/livez HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"CONNECT localhost:80 HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET /livez\r\n\r\n", 400),
        (SPACE + b"Transfer-Encoding: gzip, chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", 400),
        (SPACE.replace(b"1.1", b"1.0") + b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", 400),
    ],
)
async def test_ambiguous_request_closes_the_connection(door, head, status):
    reader, writer = await connect(door)
    writer.write(head)
    found, body = await answer(reader)
    async with asyncio.timeout(10):  # far less than an idle one is kept
        assert (found, await reader.read(1), json.loads(body)["status"]) == (status, b"", status)
    writer.close()


@pytest.mark.parametrize(("method", "path"), [("DELETE", "/v1/spaces/a"), ("POST", "/v1/spaces/a/snapshots")])
async def test_empty_chunked_body_counts_as_no_body(door, method, path):
    head = f"{method} {path} HTTP/1.1\nHost: localhost\nTransfer-Encoding: chunked"
    assert (await door.raw(head, b"0\r\n\r\n"))[0] == 200
    assert (await door.raw(head, b"1\r\nx\r\n0\r\n\r\n"))[0] in (400, 415)


async def test_absolute_form_target_with_an_allowed_host_is_served(door):
    found, _ = await send(door, b"GET http://LocalHost:1/livez?x HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert found == 400  # livez takes no query: the path was found
    found, _ = await send(door, b"GET http://localhost/livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert found == 200


@pytest.mark.parametrize(
    "body",
    [
        b'{"page_size": 4096, "page_size": 8192}',
        b'{"page_size":4096,"page_size":4096}',
        b'{"page_size" :4096,"\\u0070age_size" :4096}',
        b'{"policy": {"ring": 1, "ttl_s": null, "ring": 2}}',
        b'{"page_size"\n:4096,"page_size"\n:4096}',
        b'{"page_size"\r:4096,"page_size"\t:4096}',
    ],
)
async def test_duplicate_json_key_is_rejected(door, body):
    head = SPACE + b"Content-Length: %d\r\n\r\n" % len(body)
    status, found = await send(door, head + body)
    assert (status, b"given twice" in found) == (400, True)


async def test_requests_per_loop_tick_are_limited():
    """A burst of requests is spread over several ticks, so that timers can run in between."""
    clock = [0.0]
    ticks = LoopBudget(tick_s=0.010, clock_s=lambda: clock[0])
    order, heartbeats = [], []
    loop = asyncio.get_running_loop()

    def beat():
        heartbeats.append(len(order))
        if len(order) < 40:
            loop.call_soon(beat)

    async def request(number):
        await ticks.wait()
        clock[0] += 0.005
        order.append(number)

    loop.call_soon(beat)
    await asyncio.gather(*(request(number) for number in range(40)))
    assert order == list(range(40))  # first come, first served
    assert max(after - before for before, after in itertools.pairwise(heartbeats)) <= 3


async def test_request_that_was_queued_too_long_is_rejected():
    async with running(ApiOptions(tick_wait_s=-1)) as door:
        status, _, body = await door.ask("GET", "/v1/spaces/a")
        assert (status, body["code"], door.service.asked) == (429, "rate_limited", [])
        assert (await door.ask("GET", "/livez"))[0] == 200  # health is told however late


def test_incompatible_aiohttp_version_is_rejected(monkeypatch):
    connections.check_aiohttp()
    monkeypatch.setattr(connections, "REQUIRED_PRIVATE_MEMBERS", ("_waiter", "_no_such_part"))
    with pytest.raises(connections.WrongAiohttp, match=r"has no RequestHandler\._no_such_part; known to work: 3\."):
        connections.check_aiohttp()
