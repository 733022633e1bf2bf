"""A node in the process of the test that speaks the stream and the HTTP that the SDK uses, with faults on demand."""

import asyncio
import json
import re
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from aiohttp import WSMsgType, web

from tests.unit.sdk.fake_cluster import FakeCluster, Refuse

pack = msgspec.msgpack.Encoder().encode
unpack = msgspec.msgpack.Decoder().decode


class FakeNode:
    """One node's HTTP server on an ephemeral port."""

    def __init__(self, cluster: FakeCluster, number: int) -> None:
        self.cluster, self.number = cluster, number
        self.url = ""
        self.connections: set[web.WebSocketResponse] = set()
        self._runner: web.AppRunner | None = None

    async def start(self, port: int = 0) -> None:
        app = web.Application(client_max_size=80 << 20)
        app.router.add_get("/v1/stream", self._stream)
        app.router.add_get("/v1/events", self._events)
        app.router.add_get("/v1/updates", self._updates)
        app.router.add_post("/v1/spaces/{space}/tx", self._tx)
        app.router.add_get("/v1/spaces/{space}/data", self._read)
        app.router.add_get("/v1/spaces/{space}/snapshots/{snapshot}/data", self._read)
        app.router.add_route("*", "/v1/{path:.*}", self._unknown_route)
        self._runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", port)
        await site.start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def stop(self) -> None:
        for ws in list(self.connections):
            transport = ws._req.transport if ws._req is not None else None
            if transport is not None:
                transport.abort()
        if self._runner is not None:
            await self._runner.cleanup()

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        if self.cluster.turn_away:
            return web.Response(status=self.cluster.turn_away, headers={"Server": "lastgood"})
        ws = web.WebSocketResponse(max_msg_size=4 << 20, compress=False)
        if self.cluster.identity:
            told, *replaced = self.cluster.identity
            if request.headers["Lastgood-Cluster"].split(" ")[0] not in ("?", told.split(" ")[0], *replaced):
                return web.Response(status=421, headers={"Lastgood-Cluster": told})
            ws.headers["Lastgood-Cluster"] = told
        await ws.prepare(request)
        self.connections.add(ws)
        try:
            async for message in ws:
                if message.type is not WSMsgType.BINARY:
                    break
                if not await self._message(ws, request, message.data):
                    break
        finally:
            self.connections.discard(ws)
        return ws

    async def _message(self, ws: web.WebSocketResponse, request: web.Request, raw: bytes) -> bool:
        """Handles one message; False when the connection was broken on purpose."""
        cluster = self.cluster
        asked = unpack(raw)
        cluster.messages.append(len(asked))
        changing = any(op not in ("getCluster", "postSession") for _, op, _ in asked)
        if changing and cluster.drop_before:
            cluster.drop_before -= 1
            request.transport.abort()
            return False
        if self.number in cluster.mute:
            return True
        for call in [call for call in asked if call[1] == "postTx"][: cluster.writes_to_hold]:
            cluster.writes_to_hold -= 1
            cluster.held_writes.append(partial(self._apply_late, ws, *call))
            asked.remove(call)
        answers = [(number, *cluster.run(op, args)) for number, op, args in asked]
        writes = any(op == "putData" for _, op, _ in asked)
        if (changing and cluster.drop_after) or (writes and cluster.drop_writes):
            cluster.drop_after -= not cluster.drop_writes
            request.transport.abort()
            return False
        await ws.send_bytes(pack(answers))
        return True

    async def _apply_late(self, ws: web.WebSocketResponse, number: int, op: str, args: dict[str, Any]) -> None:
        response = number, *self.cluster.run(op, args)
        with suppress(ConnectionError):
            await ws.send_bytes(pack([response]))

    async def _unknown_route(self, request: web.Request) -> web.Response:
        refusal = Refuse("not_found", f"there is no route {request.path}")
        return self._answer(refusal.status, refusal.problem)

    async def _updates(self, request: web.Request) -> web.Response:
        limit = int(request.query.get("limit", 100))
        return self._answer(200, self.cluster.op_listUpdates(limit, state=request.query.get("state")))

    async def _tx(self, request: web.Request) -> web.Response:
        body = unpack(await request.read())
        key = request.headers["Idempotency-Key"]
        cluster = self.cluster
        if key not in cluster.keys:
            try:
                found = cluster.op_postTx(
                    request.match_info["space"], **body, epoch=int(request.query.get("epoch", 0)) or None
                )
                cluster.keys[key] = (200, found)
            except Refuse as refusal:
                cluster.keys[key] = (refusal.status, refusal.problem)
        if cluster.drop_after:
            cluster.drop_after -= 1
            request.transport.abort()
        status, answer = cluster.keys[key]
        return self._answer(status, answer)

    async def _read(self, request: web.Request) -> web.Response:
        match, query, cluster = request.match_info, request.query, self.cluster
        offset, length = int(query.get("offset", 0)), int(query.get("length", 1 << 40))
        try:
            if "snapshot" in match:
                got = cluster.op_getSnapshotData(match["space"], match["snapshot"], offset, length)
            else:
                at_lvc = int(query["at_lvc"]) if "at_lvc" in query else None
                got = cluster.op_getData(match["space"], offset, length, at_lvc)
        except Refuse as refusal:
            return self._answer(refusal.status, refusal.problem)
        headers = {"X-Lastgood-LVC": str(got["lvc"]), "X-Lastgood-Epoch": str(got["epoch"]), "ETag": got["etag"]}
        return web.Response(body=got["data"], headers=headers)

    def _answer(self, status: int, body: Any) -> web.Response:
        kind = "application/json" if status < 400 else "application/problem+json"
        return web.Response(
            status=status, body=json.dumps(body).encode(), headers={"Content-Type": kind, "Server": "lastgood"}
        )

    async def _events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        after = int(request.query.get("index", len(self.cluster.events)))
        types = re.split(",", request.query["types"]) if "types" in request.query else None
        sent = 0
        while True:
            for event in self.cluster.events[after:]:
                after = event["seq"]
                about = request.query.get("space", event["space"])
                if (types is None or event["type"] in types) and about == event["space"]:
                    text = f": hello\nid: {event['seq']}\ndata: {json.dumps(event)}\n\n"
                    await response.write(text.encode())
                    sent += 1
            if self.cluster.drop_after and sent:
                self.cluster.drop_after -= 1
                request.transport.abort()
                return response
            await asyncio.sleep(0.01)
