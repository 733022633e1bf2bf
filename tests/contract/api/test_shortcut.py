"""Loads and saves with a known head skip aiohttp, and nothing else about them differs."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest

from lastgood.answers import Written
from lastgood_server.cluster.answer import About, Answer, problem
from lastgood_server.cluster.api import http
from lastgood_server.cluster.api.http import Api, ApiOptions
from lastgood_server.cluster.service.pace import LoopBudget
from tests.contract.api.scripted import NoFleet, running
from tests.contract.api.tokens import TOKENS, table

SHOWN = Answer(200, b'{"gold":17}', {"ETag": '"7-7-12"', "Content-Type": "application/json"}, About(12, 7, 99))
HEAD = f"Host: localhost\r\nUser-Agent: game\r\nAuthorization: Bearer {TOKENS['write']}\r\n"


def get(target="a/state", more=""):
    return f"GET /v1/spaces/{target} HTTP/1.1\r\n{HEAD}{more}\r\n".encode()


def put(body=b"17", target="a/state", more=""):
    length = f"Content-Length: {len(body)}\r\nContent-Type: application/json\r\n"
    return f"PUT /v1/spaces/{target} HTTP/1.1\r\n{HEAD}{length}{more}\r\n".encode() + body


class Line:
    """One connection. `parsed` counts the requests of all connections that went through aiohttp."""

    parsed = 0

    def __init__(self, door, reader, writer):
        self.door, self.service, self.reader, self.writer = door, door.service, reader, writer

    async def answer(self):
        first, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        headers = dict(line.split(": ", 1) for line in lines)
        assert headers.pop("Date").endswith(" GMT")
        return int(first.split()[1]), headers, await self.reader.readexactly(int(headers.get("Content-Length", 0)))

    async def ask(self, raw):
        self.writer.write(raw)
        return await self.answer()

    async def until_asked(self, times):
        while len(self.service.asked) < times:
            await asyncio.sleep(0.001)


@pytest.fixture(autouse=True)
def counted(monkeypatch):
    handle = Api.handle

    def counting(self, request):
        Line.parsed += 1
        return handle(self, request)

    monkeypatch.setattr(Api, "handle", counting)


@asynccontextmanager
async def known(**options):
    """A connection that has loaded and saved once."""
    async with running(ApiOptions(**{"tick_wait_s": 60, **options}), tokens=table()) as door:
        line = Line(door, *await asyncio.open_connection(door.runner.host, door.runner.port))
        door.service.script = lambda op, args: SHOWN
        assert (await line.ask(get()))[0] == (await line.ask(put()))[0] == 200
        Line.parsed = 0
        try:
            yield line
        finally:
            line.writer.close()


async def by_aiohttp(door, raw):
    line = Line(door, *await asyncio.open_connection(door.runner.host, door.runner.port))
    try:
        return await line.ask(raw)
    finally:
        line.writer.close()


async def test_requests_and_answers_are_those_of_aiohttp():
    written = Answer(200, Written(13, 7), None, About(13, 7, 100, 7))
    cases = [
        (get("room-9.x/state"), SHOWN),
        (get("a/state?at=%40good&path=/gold&consistency=stale"), SHOWN),
        (get(more='If-None-Match: "7-7-12"\r\n'), Answer(304, None, {"ETag": '"7-7-12"'}, About(12, 7, 99))),
        (get(), problem("no_leader", "none is known")),
        (put(b'\xef\xbb\xbf{"gold": 18}', "b/state?epoch=7"), written),
        (put(more='if-match: "7-7-12"\r\nIDEMPOTENCY-KEY: k:1\r\n'), Answer(200, {"lvc": 1}, replayed=True)),
        (put(more='If-Match: "7-7-11"\r\n'), problem("precondition_failed", "no", epoch=8)),
    ]
    async with known() as line:
        service = line.service
        for number, (raw, answer) in enumerate(cases):
            service.script = lambda op, args, answer=answer: answer
            service.writers.clear()
            direct = await line.ask(raw)
            assert Line.parsed == number
            assert direct == await by_aiohttp(line.door, raw)
            assert service.asked[-2] == service.asked[-1]
            assert len(service.writers) == 2 * raw.startswith(b"PUT") and len(set(service.writers)) <= 1
        assert line.door.metrics.requests["putState", 412] == 2


async def test_whatever_is_unusual_goes_to_aiohttp():
    cases = [
        (get("a/state?unknown=1"), 400),
        (get("-a/state"), 400),
        (get(more="Origin: http://elsewhere.example\r\n"), 403),
        (get().replace(b"localhost", b"elsewhere.example"), 403),
        (get().replace(b"tok-w", b"tok-x"), 401),
        (get(more='If-Match: "7-7-12"\r\n'), 200),
        (put(b""), 400),
        (put(more="If-Match: 7\r\n"), 400),
        (put(more='If-None-Match: "7-7-12"\r\n'), 400),
        (put(more="Idempotency-Key: a\r\nIdempotency-Key: b\r\n"), 400),
        (put(more=f"Idempotency-Key: {'k' * 129}\r\n"), 400),
        (put().replace(b"application/json", b"text/plain"), 415),
    ]
    async with known() as line:
        assert [(await line.ask(raw))[0] for raw, _ in cases] == [status for _, status in cases]
        await line.ask(get())
        assert Line.parsed == len(cases)


async def test_a_body_is_never_taken_for_a_request():
    inner = get("inner/state")
    async with known() as line:
        line.writer.write(put(inner).removesuffix(inner))
        while not Line.parsed:
            await asyncio.sleep(0.001)
        await line.ask(inner)
        assert (line.service.last.space, line.service.last.data) == ("a", inner)
        await line.ask(get())
        assert Line.parsed == 1


async def test_answers_keep_the_order_of_their_requests():
    async with known() as line:
        service = line.service
        service.script, service.held = lambda op, args: Answer(200, args.space), True
        line.writer.write(get("first/state"))
        await line.until_asked(3)
        service.held = False
        line.writer.write(get("second/state") + get("third/state"))
        await by_aiohttp(line.door, get("other/state"))  # by now the node has read the two
        service.release()
        assert [(await line.answer())[2] for _ in range(3)] == [b'"first"', b'"second"', b'"third"']


async def test_a_token_that_was_removed_is_refused():
    async with known() as line:
        line.door.access.replace_tokens(table("read"))
        assert (await line.ask(put()))[0] == (await line.ask(get()))[0] == 401
        assert len(line.service.asked) == 2


async def test_a_space_of_another_cluster_is_left_to_the_fleet(monkeypatch):
    async with known() as line:
        monkeypatch.setattr(NoFleet, "is_home", lambda self, space: space == "a")
        await line.ask(get())
        await line.ask(put(target="b/state"))
        assert Line.parsed == 1


async def test_a_request_waits_for_the_end_of_an_election():
    async def new_leader(answer, waited_s):
        line.service.script = lambda op, args: SHOWN
        return True

    async with known() as line:
        line.service.script = lambda op, args: problem("no_leader", "none is known")
        line.service.is_worth_repeating = new_leader
        assert ((await line.ask(put()))[0], Line.parsed) == (200, 0)


async def test_limits_hold(monkeypatch):
    async with known(requests_open_max=1, bodies_bytes_max=400) as line:
        assert (await line.ask(put(b"1" * 401)))[0] == 429
        line.service.held = True
        line.writer.write(get())
        await line.until_asked(3)
        assert (await by_aiohttp(line.door, get()))[0] == 429
        line.service.release()
        assert (await line.answer())[0] == 200
        monkeypatch.setattr(LoopBudget, "spent", lambda self: True)
        monkeypatch.setattr(http, "perf_counter", count(0, 20).__next__)
        status, _, body = await line.ask(get())
        assert status == 429 and b"was busy" in body


async def test_slow_readers_of_long_answers_fill_no_memory():
    async with known(answers_bytes_max=1 << 20) as line:
        line.service.script = lambda op, args: Answer(200, bytes(32 << 20), {"Content-Type": "application/json"})
        line.writer.write(get())
        await line.until_asked(3)
        status, _, body = await by_aiohttp(line.door, get())
        assert status == 429 and b"have yet to read" in body
        assert len((await line.answer())[2]) == 32 << 20


async def test_a_node_that_stops_answers_and_closes():
    async with known() as line:
        line.service.held = True
        line.writer.write(put())
        await line.until_asked(3)
        draining = asyncio.create_task(line.door.runner.drain(60))
        await asyncio.sleep(0)
        line.service.release()
        status, headers, _ = await line.answer()
        assert (status, headers["Connection"], await line.reader.read()) == (200, "close", b"")
        await draining
