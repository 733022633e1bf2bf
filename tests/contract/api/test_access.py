"""Authentication and authorization over HTTP and WebSocket, including changes to the token table."""

import asyncio
import hashlib
import json
import re
from inspect import Parameter, signature
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest
from aiohttp import WSMsgType

from lastgood.api.catalogue import OPERATIONS
from lastgood.api.operation import Author, Role, operation
from lastgood_server.cluster.answer import Answer, problem
from lastgood_server.cluster.api import access
from lastgood_server.cluster.api import stream as streams
from lastgood_server.cluster.security.tokens import parse_tokens
from tests.contract.api.scripted import from_node, running
from tests.contract.api.tokens import GAME, bearer, table

pytestmark = pytest.mark.promise(of="access")

RANK = {None: 0, "read": 1, "write": 2, "admin": 3}


@pytest.fixture
async def door():
    async with running(tokens=table()) as opened:
        opened.service.script = lambda op, args: problem("not_found", "scripted")  # it got through
        yield opened


def target(row):
    return re.sub(r"\{\w+\}", "1", row.path) + ("?offset=0" if row.id == "putData" else "")


def test_every_operation_declares_its_role():
    assert {row.id for row in OPERATIONS if row.role is Role.NOBODY} == {"getLivez", "getReadyz"}
    for row in OPERATIONS:
        if row.method != "GET" and row.id not in ("postSql", "putTxn"):
            assert row.role >= Role.WRITE, row.id  # what changes anything is not for readers
    assert signature(operation).parameters["role"].default is Parameter.empty  # nobody can forget to say it


@pytest.mark.parametrize("role", [None, "read", "write", "admin"])
async def test_every_operation_enforces_its_role(door, role):
    for row in OPERATIONS:
        if row.content == "consul":
            continue  # test_consul.py
        json = {} if row.body in ("json", "tx") else None
        status, headers, body = await door.ask(
            row.method, target(row), headers=bearer(role), json=json, data=b"x" if row.has_unparsed_body else None
        )
        if RANK[role] >= row.role:
            assert status not in (401, 403), row.id
        elif role is None:
            assert (status, body["code"], headers["WWW-Authenticate"]) == (
                401,
                "unauthorized",
                'Bearer realm="lastgood"',
            )
        else:
            assert (status, body["code"]) == (403, "forbidden"), row.id
            assert f"{row.id} needs the role {row.role.name.lower()}, this token has {role}" == body["detail"]
    asked = {op for op, _ in door.service.asked}
    assert {BY for BY in asked if RANK[role] < next(row.role for row in OPERATIONS if row.id == BY)} == set()


@pytest.mark.parametrize(
    "value",
    [
        "Bearer",
        "Bearer ",
        "Bearer x",
        "tok-w",
        "Basic dG9rLXc=",
        "Bearer tok-w x",
        "bearer,tok-w",
        "Bearer " + "x" * 600,
        "Node tok-w",
        "Bearer " + hashlib.sha256(b"tok-w").hexdigest(),
    ],
)
async def test_invalid_token_gets_401_and_is_not_echoed(door, value):
    for path in ("/v1/spaces", "/v1/nothing", "/"):
        status, _, body = await door.ask("GET", path, headers={"Authorization": value})
        assert (status, body["code"]) == (401, "unauthorized")
        assert "tok" not in msgspec.json.encode(body).decode().replace("token", "")
    assert (await door.ask("GET", "/livez", headers={"Authorization": value}))[0] == 404  # scripted: it got through
    exposition = (await door.ask("GET", "/metrics", headers=bearer("read")))[2].decode()
    assert "lastgood_unauthorized_total 3.0" in exposition and "tok-" not in exposition


async def test_auth_scheme_is_case_insensitive_and_duplicate_headers_are_rejected(door):
    assert (await door.ask("GET", "/v1/spaces", headers=bearer("read", "bEARER")))[0] == 404
    two = [("Authorization", "Bearer tok-w"), ("Authorization", "Bearer tok-a")]
    assert (await door.ask("GET", "/v1/spaces", headers=two))[0] == 401


async def test_unauthorized_request_is_rejected_before_its_body_is_read(door):
    head = "PUT /v1/spaces/a/data?offset=0 HTTP/1.1\nHost: localhost\nContent-Length: 1000000\nExpect: 100-continue"
    assert (await door.raw(head))[0] == 401
    assert (await door.raw(head + "\nAuthorization: Bearer tok-w\nX-Lastgood-Forwarded: n2"))[0] == 403


async def test_client_that_impersonates_a_node_is_rejected(door):
    for headers in (
        {"X-Lastgood-Forwarded": "n2"},
        {"X-Lastgood-Forwarded": "n2", **bearer("admin")},
        {**from_node("n2"), "X-Lastgood-Forwarded": "n3"},
        {"X-Lastgood-Forwarded": "n2", "Authorization": "Node " + "0" * 64},
    ):
        for path in ("/v1/spaces", "/livez"):
            status, _, body = await door.ask("GET", path, headers=headers)
            assert (status, body["code"]) == (403, "forbidden")
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await door.http.ws_connect(door.url("/v1/stream"), headers=headers)
        assert refused.value.status == 403
    assert door.service.asked == []
    # The proof alone is no token: it opens nothing without saying who passes on.
    proof = {"Authorization": from_node("n2")["Authorization"]}
    assert (await door.ask("GET", "/v1/spaces", headers=proof))[0] == 401


async def test_impersonation_warnings_are_rate_limited(door, monkeypatch):
    told = []
    monkeypatch.setattr(access, "log", SimpleNamespace(warning=lambda event, **facts: told.append(event)))
    head = "GET /livez HTTP/1.1\nHost: localhost\nAuthorization: Node x\nX-Lastgood-Forwarded: "
    assert {(await door.raw(f"{head}{name}"))[0] for name in ("n2", "n3", "\xff") * 5} == {403}
    assert len(told) <= 2, told


async def test_cluster_without_tokens_admits_clients_but_rejects_node_impersonation():
    async with running() as open_door:
        assert (await open_door.ask("GET", "/v1/spaces"))[0] == 200
        assert (await open_door.ask("GET", "/v1/spaces", headers={"X-Lastgood-Forwarded": "n2"}))[0] == 403
        assert (await open_door.ask("GET", "/v1/spaces", headers=from_node("n2")))[0] == 200


# ---------------------------------------------------------------- the stream

READ_ASK = [1, "getSpace", {"space": "a"}]
WRITE_ASK = [2, "deleteSpace", {"space": "a"}]


def stream(door, role):
    return door.http.ws_connect(door.url("/v1/stream"), headers=bearer(role))


async def talk(socket, *rows):
    await socket.send_bytes(msgspec.msgpack.encode(rows))
    answers = {}
    while len(answers) < len(rows):
        message = await asyncio.wait_for(socket.receive(), 60)
        assert message.type is WSMsgType.BINARY, message
        answers.update({number: (status, body) for number, status, body in msgspec.msgpack.decode(message.data)})
    return answers


async def test_stream_requires_a_token_and_authorizes_every_operation(door):
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await stream(door, None)
    assert refused.value.status == 401
    async with stream(door, "read") as socket:
        rows = [[at, row.id, {}] for at, row in enumerate(OPERATIONS) if row.stream]
        answers = await talk(socket, *rows)
        for at, op, _ in rows:
            forbidden = OPERATIONS[at].role > Role.READ
            assert (answers[at][0] == 403) is forbidden, op
            if forbidden:
                assert answers[at][1]["code"] == "forbidden"
    assert not {op for op, _ in door.service.asked} & {row.id for row in OPERATIONS if row.role > Role.READ}


async def test_caller_identity_comes_from_the_token_and_cannot_be_forged(door):
    forged = [1, "deleteSpace", {"space": "a", "by": "admin"}]
    async with stream(door, "write") as socket:
        await talk(socket, forged)
    async with door.http.ws_connect(door.url("/v1/stream"), headers=from_node("n2")) as socket:
        await socket.send_bytes(msgspec.msgpack.encode([forged]))
        await socket.receive()
    await door.ask("DELETE", "/v1/spaces/a", headers=bearer("admin"))
    assert [args.by for _, args in door.service.asked] == ["write", "admin", "admin"]  # a node has looked at the token
    status, _, body = await door.ask("DELETE", "/v1/spaces/a?by=admin", headers=bearer("write"))
    assert (status, body["code"]) == (400, "bad_request")


async def test_role_change_applies_to_open_streams_immediately(door):
    async with stream(door, "write") as socket:
        assert {status for status, _ in (await talk(socket, READ_ASK, WRITE_ASK)).values()} == {404}
        digest = hashlib.sha256(b"tok-w").hexdigest()
        door.access.replace_tokens(parse_tokens(f"read {digest} demoted", "tokens"))
        answers = await talk(socket, READ_ASK, WRITE_ASK)
        assert (answers[1][0], answers[2][0]) == (404, 403)
        assert (await door.ask("DELETE", "/v1/spaces/a", headers=bearer("write")))[0] == 403


async def test_request_that_races_token_revocation_gets_no_response(door, monkeypatch):
    """The client may have a new token and can retry on its next stream, so a 401 would fail the request needlessly."""
    take, write = streams.StreamSession._handle_message, streams.StreamSession._write

    def in_the_same_turn(session, message):
        door.access.replace_tokens(table("read", "admin"))
        taken = take(session, message)
        write(session)  # as if earlier answers were due
        return taken

    monkeypatch.setattr(streams.StreamSession, "_handle_message", in_the_same_turn)
    async with stream(door, "write") as socket:
        await socket.send_bytes(msgspec.msgpack.encode([WRITE_ASK]))
        assert (await asyncio.wait_for(socket.receive(), 60)).data == 1008
    assert door.service.asked == []


async def test_revoking_a_token_closes_only_its_own_streams(door):
    async with (
        stream(door, "write") as gone,
        stream(door, "admin") as stays,
        door.http.get(door.url("/v1/events"), headers={"Accept": "text/event-stream", **bearer("write")}) as events,
        door.http.get(door.url("/v1/events"), headers={"Accept": "text/event-stream", **bearer("read")}) as others,
    ):
        await talk(gone, READ_ASK)
        door.access.replace_tokens(table("read", "admin"))
        message = await asyncio.wait_for(gone.receive(), 60)
        assert (message.type, message.data, message.extra) == (WSMsgType.CLOSE, 1008, "the token is no longer valid")
        await asyncio.wait_for(events.content.read(), 60)
        assert (await talk(stays, READ_ASK))[1][0] == 404
        door.service.events.append({"seq": 1})
        assert not others.content.at_eof()
    assert (await door.ask("GET", "/v1/spaces", headers=bearer("write")))[0] == 401


async def test_token_revoked_during_an_upload_writes_nothing(door):
    reader, writer = await asyncio.open_connection(door.runner.host, door.runner.port)
    head = "PUT /v1/spaces/a/data?offset=0 HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer tok-w\r\n"
    writer.write(head.encode() + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n")
    assert b"100 Continue" in await reader.readuntil(b"\r\n\r\n")  # it was let in
    door.access.replace_tokens(table("read", "admin"))
    writer.write(b"xx")
    assert b" 401 " in await reader.readline()
    assert door.service.asked == []
    writer.close()


async def test_token_revoked_during_a_long_poll_receives_no_events(door):
    door.service.held = True
    poll = asyncio.create_task(door.ask("GET", "/v1/events?index=9&wait=10m", headers=bearer("read")))
    while not door.service.polls:
        await asyncio.sleep(0)
    door.access.replace_tokens(table("write"))
    door.service.answer_poll()
    assert (await poll)[0] == 401


async def test_closed_event_stream_leaks_no_shutdown_callback(door):
    api = door.runner._api
    for _ in range(3):
        headers = {"Accept": "text/event-stream", **bearer("read")}
        async with door.http.get(door.url("/v1/events"), headers=headers) as events:
            assert await events.content.readany()
        async with asyncio.timeout(60):
            while api._event_streams.active_count:
                await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not api._stopping._callbacks


async def test_token_revoked_during_the_handshake_closes_the_stream(door):
    """The token table can change between authentication and the opening of the stream."""
    caller = door.access.identify(FakeRequest({"Authorization": "Bearer tok-w"}))
    door.access.replace_tokens(table("read"))
    ended = []
    caller.when_revoked(lambda: ended.append(True))
    door.access.track(caller)
    assert ended == [True] and caller.role is Role.NOBODY


class FakeRequest:
    def __init__(self, headers):
        import multidict

        self.headers = multidict.CIMultiDict(headers)
        self.remote = None


async def test_retried_change_is_logged_once(door, capfd):
    """A client that waits for a new member retries its request many times."""
    statuses = [201, 200, 200, 409, 504]
    door.service.script = lambda op, args: Answer(statuses.pop(0), {})
    member = {"id": "n4", "raft": "10.0.0.4:1", "bulk": "10.0.0.4:2", "http": "http://10.0.0.4:3"}
    while statuses:
        async with door.http.post(door.url("/v1/cluster/members"), json=member, headers=bearer("admin")):
            pass
    lines = [json.loads(line) for line in capfd.readouterr().err.splitlines() if '"addMember"' in line]
    assert [line["event"] for line in lines] == ["change.made", "change.unknown"]


async def test_rollback_target_does_not_overwrite_the_log_timestamp(door, capfd):
    door.service.script = lambda op, args: Answer(200, {})
    asked = {"prefix": "room-", "at": "2020-01-01T00:00:00Z"}
    async with door.http.post(door.url("/v1/rollbacks"), json=asked, headers=bearer("admin")) as answer:
        assert answer.status == 200
    (line,) = [json.loads(line) for line in capfd.readouterr().err.splitlines() if '"postRollbacks"' in line]
    assert line["to"] == asked["at"] < line["at"]


async def test_change_records_its_author_and_rejects_a_forged_one(door):
    """The author consists of the token, the address, and the program without its process ID and host."""
    asked = []
    door.service.script = lambda op, args: asked.append(args.author) or Answer(200, {})
    for agent in ("lastgood (game-server (eu) 2.3.1, pid 7 on web-1)", "curl/8.5.0"):
        headers = bearer("write") | {"User-Agent": agent}
        async with door.http.put(door.url("/v1/spaces/a/data?offset=0"), data=b"x", headers=headers) as answer:
            assert answer.status == 200
        async with door.http.put(
            door.url("/v1/spaces/a/data?offset=0&author=me"), data=b"x", headers=headers
        ) as answer:
            assert answer.status == 400
    address = asked[0].address
    assert asked == [Author("write", "game-server (eu) 2.3.1", address), Author("write", "curl/8.5.0", address)]
    assert address in ("127.0.0.1", "::1")


async def test_rejected_requests_are_logged_once_a_minute_with_a_count(door, capfd):
    now = [0.0]
    door.access._now = lambda: now[0]
    for now[0] in (0.0, 1.0, 2.0, 61.0, 62.0):
        async with door.http.delete(door.url("/v1/spaces/a"), headers=bearer("read")) as answer:
            assert answer.status == 403
    lines = [json.loads(line) for line in capfd.readouterr().err.splitlines() if '"request.refused"' in line]
    assert [(line["op"], line["by"], line.get("before")) for line in lines] == [
        ("deleteSpace", "read", None),
        ("deleteSpace", "read", 2),
    ]


async def test_new_token_limits_apply_to_open_streams_and_polls():
    async with running(tokens=table()) as door, stream(door, "write") as idle, stream(door, "write") as waiting:
        events = await door.http.get(door.url("/v1/events"), headers=bearer("write") | {"Accept": "text/event-stream"})
        door.service.held = True
        await waiting.send_bytes(msgspec.msgpack.encode([[1, "getEvents", {"wait": "1m"}]]))
        while not door.service.polls:
            await asyncio.sleep(0.001)
        poll = asyncio.ensure_future(door.ask("GET", "/v1/events?wait=10s", headers=bearer("write")))
        while len(door.service.polls) < 2:
            await asyncio.sleep(0.001)
        door.service.held = False
        door.access.replace_tokens(GAME)
        door.service.answer_poll()
        assert (await poll)[0] == 403
        assert (await waiting.receive(60)).type is not WSMsgType.BINARY
        await asyncio.wait_for(events.read(), 60)
        answers = await talk(idle, [1, "getSpace", {"space": "room-1"}], [2, "getSpace", {"space": "a"}])
        assert (answers[1][0], answers[2][0]) == (200, 403)
