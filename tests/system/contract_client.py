"""A plain HTTP client for real nodes. `Client` also validates every response against the served OpenAPI document."""

import asyncio
import base64
import http.client
import json
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import jsonschema
import msgspec

from lastgood.api.catalogue import OPERATIONS
from lastgood_server.cluster.api.routing import Router
from tests.waiting import until

PROBLEM = {"type", "title", "status", "detail", "code", "retryable"}
PATIENCE_S = 60.0
ROUTER = Router(OPERATIONS)


class Reply:
    """One answer. `body` is parsed when JSON, else bytes."""

    def __init__(self, status: int, headers: dict[str, str], content: bytes) -> None:
        self.status = status
        self.headers = headers
        self.content = content
        kind = headers.get("content-type", "").partition(";")[0]
        is_json = content and kind in ("application/json", "application/problem+json")
        self.body: Any = json.loads(content) if is_json else content

    @property
    def code(self) -> str | None:
        return self.body.get("code") if isinstance(self.body, dict) else None

    def __repr__(self) -> str:
        return f"{self.status} {self.body!r}"[:400]


def send(method: str, url: str, body: bytes | None, headers: dict[str, str] | None, timeout_s: float) -> Reply:
    """Sends one request as it is, and follows no redirect."""
    where = urlsplit(url).netloc
    connection = http.client.HTTPConnection(where, timeout=timeout_s)
    try:
        connection.request(method, url.partition(where)[2], body=body, headers=headers or {})
        answer = connection.getresponse()
        return Reply(answer.status, {name.lower(): value for name, value in answer.headers.items()}, answer.read())
    finally:
        connection.close()


def with_a_leader(ask: Callable[[], Reply], what: str, timeout_s: float) -> Reply:
    """The first answer but `no_leader`, with which nothing has happened: busy machines have elections unasked."""

    def answered() -> Reply | None:
        reply = ask()
        return None if reply.code == "no_leader" else reply

    return until(answered, f"no leader for {what}", timeout_s=timeout_s)


def _send_json(url: str, body: Any, method: str | None) -> Reply:
    sent = None if body is None else json.dumps(body).encode()
    return send(
        method or ("GET" if sent is None else "POST"), url, sent, {"Content-Type": "application/json"}, PATIENCE_S
    )


def get(url: str, body: Any = None, method: str | None = None) -> tuple[int, bytes]:
    """Returns status and body of an answer. With `body`, which is sent as JSON, the usual method is POST."""
    reply = _send_json(url, body, method)
    return reply.status, reply.content


def get_json(url: str, body: Any = None, method: str | None = None) -> Any:
    """Returns the document of an answer that must be a success."""
    reply = with_a_leader(lambda: _send_json(url, body, method), url, PATIENCE_S)
    assert reply.status < 300, (url, reply)
    return json.loads(reply.content or "null")


class Client:
    """Speaks to the nodes of one cluster in turn, or to a named one."""

    def __init__(self, endpoints: dict[str, str], timeout_s: float = 60) -> None:
        self.endpoints = endpoints
        self.timeout_s = timeout_s
        self._turn = 0
        document = self.raw("GET", "/openapi.json").body
        self._components = document["components"]
        self._described = {
            described["operationId"]: described for path in document["paths"].values() for described in path.values()
        }

    def next_node(self) -> str:
        self._turn += 1
        return list(self.endpoints)[self._turn % len(self.endpoints)]

    def raw(
        self, method: str, target: str, body: bytes | None = None, headers: dict[str, str] | None = None, node: str = ""
    ) -> Reply:
        """One request as it is; nothing is checked."""
        return send(method, self.endpoints[node or self.next_node()] + target, body, headers, self.timeout_s)

    def ask(self, method: str, target: str, document: Any = None, **rest: Any) -> Reply:
        """Like `ask_once`, but waits for a leader."""
        return with_a_leader(lambda: self.ask_once(method, target, document, **rest), target, self.timeout_s)

    def ask_once(self, method: str, target: str, document: Any = None, *, node: str = "", **headers: str) -> Reply:
        """A request with a JSON body (or bytes as they are); the answer must be one that OpenAPI tells of."""
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        body = document
        if document is not None and not isinstance(document, bytes):
            body = json.dumps(document).encode()
            sent.setdefault("Content-Type", "application/json")
        reply = self.raw(method, target, body, sent, node)
        self.check(method, target, reply)
        return reply

    def good(self, method: str, target: str, document: Any = None, **rest: Any) -> Any:
        """The body of a request that must succeed."""
        reply = self.ask(method, target, document, **rest)
        assert reply.status < 300, reply
        return reply.body

    def all_pages(self, target: str) -> list[Any]:
        """Follows the links of a listing. A slow node ends a page early, so even a short listing can have several."""
        pages = []
        while target:
            reply = self.ask("GET", target)
            assert reply.status == 200, reply
            pages.append(reply.body)
            link = re.fullmatch(r'<(.+)>; rel="next"', reply.headers.get("link", ""))
            assert (link is None) == (reply.body["next"] is None)
            target = link[1] if link else ""
        return pages

    def catch_up(self, space: str) -> None:
        """Returns when every node has applied what was acknowledged."""
        for node in self.endpoints:
            self.good("GET", f"/v1/spaces/{space}", node=node)

    def check(self, method: str, target: str, reply: Reply) -> None:
        """The answer's form: a problem from 400 on, else the type that the operation has for this status."""
        if reply.status >= 400 and not isinstance(reply.body, list):
            assert reply.headers["content-type"] == "application/problem+json", reply
            assert set(reply.body) >= PROBLEM, reply
            assert reply.body["status"] == reply.status
            assert ("retry-after" in reply.headers) == (reply.status in (429, 503))
        operation = ROUTER.route(method, target.partition("?")[0]).operation.id
        self.check_body(operation, reply.status, reply.body)

    def check_body(self, operation: str, status: int, body: Any) -> None:
        told = self._described[operation]["responses"]
        assert str(status) in told, f"{operation} answered {status}, which OpenAPI does not tell of"
        if isinstance(body, dict) and "code" in body and status >= 400:
            assert body["code"] in told[str(status)]["x-codes"], f"{operation} answered {body['code']}, not told of"
        for kind, content in told[str(status)].get("content", {}).items():
            if kind == "application/json" and not isinstance(body, bytes) and status < 400:
                schema = {**content["schema"], "components": self._components}
                jsonschema.Draft202012Validator(schema).validate(body)


def stream_all(url: str, requests: list[tuple[int, str, Any]]) -> dict[int, tuple[int, Any]]:
    """One message of requests over the stream; status and body by id."""

    async def talk() -> dict[int, tuple[int, Any]]:
        answers: dict[int, tuple[int, Any]] = {}
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(f"{url}/v1/stream", max_msg_size=0) as socket,
        ):
            await socket.send_bytes(msgspec.msgpack.encode(requests))
            while len(answers) < len(requests):
                message = await socket.receive(timeout=60)
                assert message.type is aiohttp.WSMsgType.BINARY, message
                for number, status, body in msgspec.msgpack.decode(message.data):
                    assert number not in answers
                    answers[number] = (status, body)
        return answers

    return asyncio.run(talk())


def as_json(body: Any) -> Any:
    """The body of a stream as HTTP would have it: binary as base64."""
    return json.loads(msgspec.json.encode(body))


def b64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()


def snapshots(api: Client, room: str, count: int) -> None:
    """Takes `count` snapshots."""
    for _ in range(count):
        api.good("POST", f"/v1/spaces/{room}/snapshots")
