"""Sends hundreds of requests at the same moment, and verifies that each gets exactly one response."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import msgspec

from lastgood_server.cluster.api.requests import BINDERS
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import ROUTER, Reply

HANG_S: Final = 120.0
REQUESTS_PER_STREAM: Final = 25
# The last request on each connection. Any surplus response arrives in the place of its response.
FINAL_TARGET: Final = "/v1/spaces/end-of-crowd/state"


class Request(NamedTuple):
    method: str
    target: str
    body: Any = None  # bytes, or a value to send as JSON
    headers: tuple[str, ...] = ()

    @property
    def content(self) -> bytes:
        return (
            self.body if isinstance(self.body, bytes) else b"" if self.body is None else json.dumps(self.body).encode()
        )


class Response:
    """Decodes its body on first use, because a node disconnects the clients that do not read for a minute."""

    def __init__(self, status: int, decode_body: Callable[[], Any]) -> None:
        self.status = status
        self._decode_body = decode_body

    @cached_property
    def body(self) -> Any:
        return self._decode_body()

    def __repr__(self) -> str:
        return f"Response({self.status}, {self.body!r})"


class Route(NamedTuple):
    """How a request reaches the cluster. With "http", loads and saves take the fast path."""

    node_id: str
    protocol: Literal["http", "http without the fast path", "websocket"]


class HttpClient:
    """One keep-alive connection. Unlike a library's client, it never discards or retries anything."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, route: Route) -> None:
        self._reader = reader
        self._writer = writer
        self._fixed_headers = ["Host: localhost"] + ["Unusual: 1"] * (route.protocol != "http")

    async def send(self, requests: Sequence[Request]) -> None:
        (request,) = requests
        lines = [f"{request.method} {request.target} HTTP/1.1", *self._fixed_headers, *request.headers]
        if request.body is not None:
            media_type = "octet-stream" if isinstance(request.body, bytes) else "json"
            lines += [f"Content-Type: application/{media_type}", f"Content-Length: {len(request.content)}"]
        self._writer.write("\r\n".join([*lines, "", ""]).encode() + request.content)

    async def receive(self) -> list[Response]:
        status_line, *lines = (await self._reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        content = await self._reader.readexactly(int(headers.get("content-length", 0)))
        status = int(status_line.split()[1])
        return [Response(status, lambda: Reply(status, headers, content).body)]

    async def verify_no_surplus(self) -> None:
        await self.send([Request("GET", FINAL_TARGET)])
        (response,) = await self.receive()
        assert response.status == 429 or "end-of-crowd" in str(response.body), f"surplus response: {response}"


class StreamClient:
    """One WebSocket, which carries several requests at a time."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._open_ids = range(0)

    async def send(self, requests: Sequence[Request]) -> None:
        self._open_ids = range(self._open_ids.stop, self._open_ids.stop + len(requests))
        rows = [(request_id, *_bind(request)) for request_id, request in zip(self._open_ids, requests, strict=True)]
        await self._socket.send_bytes(msgspec.msgpack.encode(rows))

    async def receive(self) -> list[Response]:
        responses: dict[int, Response] = {}
        while len(responses) < len(self._open_ids):
            for request_id, status, body in msgspec.msgpack.decode(await self._socket.receive_bytes()):
                assert request_id in self._open_ids and request_id not in responses, f"surplus response: {body}"
                responses[request_id] = Response(status, lambda body=body: body)
        return [responses[request_id] for request_id in self._open_ids]

    async def verify_no_surplus(self) -> None:
        await self.send([Request("GET", "/v1/time")])
        await self.receive()


def _bind(request: Request) -> tuple[str, Any]:
    """Returns the operation and the arguments that the HTTP server would derive from a request."""
    path, _, query = request.target.partition("?")
    route = ROUTER.route(request.method, path)
    data = {"data": request.content} if route.operation.has_unparsed_body else {}
    return route.operation.id, BINDERS[route.operation.id].bind(route.path_args, query, [], request.content, **data)


@asynccontextmanager
async def connect(cluster: LocalCluster, route: Route) -> AsyncIterator[HttpClient | StreamClient]:
    url = cluster.node(route.node_id).http
    if route.protocol == "websocket":
        async with aiohttp.ClientSession() as session, session.ws_connect(f"{url}/v1/stream", max_msg_size=0) as socket:
            yield StreamClient(socket)
        return
    reader, writer = await asyncio.open_connection(urlsplit(url).hostname, urlsplit(url).port)
    try:
        yield HttpClient(reader, writer, route)
    finally:
        writer.close()


def is_refusal(response: Response) -> bool:
    """Returns whether a response says that the request had no effect and should be retried."""
    return response.status in (429, 503)


async def send_calmly(cluster: LocalCluster, route: Route, requests: Sequence[Request]) -> list[Response]:
    """Sends one request at a time, and retries those that a node refuses because the machine is busy."""
    responses = []
    async with connect(cluster, route) as client:
        for request in requests:
            async with asyncio.timeout(HANG_S):
                while True:
                    await client.send([request])
                    (response,) = await client.receive()
                    if not is_refusal(response):
                        break
                    await asyncio.sleep(0.05)
            responses.append(response)
    return responses


async def send_together(cluster: LocalCluster, requests: Sequence[tuple[Route, Request]]) -> list[Response]:
    """Sends all requests while their nodes are paused, so that each node finds its share at once on any machine."""
    positions_by_route: dict[Route, list[int]] = {}
    for position, (route, _) in enumerate(requests):
        positions_by_route.setdefault(route, []).append(position)
    responses: dict[int, Response] = {}
    async with asyncio.timeout(HANG_S), AsyncExitStack() as stack:
        clients = []
        for route, positions in positions_by_route.items():
            share = REQUESTS_PER_STREAM if route.protocol == "websocket" else 1
            for start in range(0, len(positions), share):
                client = await stack.enter_async_context(connect(cluster, route))
                clients.append((client, positions[start : start + share]))
            await client.verify_no_surplus()  # Its response shows that the node has accepted the earlier connections.
        try:
            for node_id in cluster.ids:
                cluster.pause(node_id)
            for client, positions in clients:
                await client.send([requests[position][1] for position in positions])
        finally:
            for node_id in cluster.ids:
                cluster.resume(node_id)
        for client, positions in clients:
            responses.update(zip(positions, await client.receive(), strict=True))
        await asyncio.gather(*(client.verify_no_surplus() for client, _ in clients))
    return [responses[position] for position in range(len(requests))]
