"""The room as a service: `python -m examples.arena_server.service --endpoints URL --folder DIR`.

`Room.run` makes 20 ticks a second with `lastgood.hotswap.Host`, which keeps the state in an arena. All else is HTTP.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import resource
import shutil
import signal
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
import numpy as np
from aiohttp import web

import lastgood
from examples.arena_server import world
from lastgood import hotswap

HERE: Final = Path(__file__).parent
TICK_S: Final = 0.05
LIMITS: Final = hotswap.Limits(probation_ticks=40, tick_s=0.25)
PAGES_MAX: Final = 32
UNSENT_BYTES_MAX: Final = 16 * 1024
SHOWN: Final = np.dtype([("tick", "<u4"), ("x", "<i2"), ("y", "<i2"), ("gold", "<i4")])
"""A player as clients see it. `x` -1: an empty row."""

Step = Literal[-1, 0, 1]


def head_of(size: int) -> bytes:
    """Returns the header of a binary WebSocket message of a server."""
    if size < 126:
        return bytes((0x82, size))
    return b"\x82\x7e" + size.to_bytes(2, "big") if size < 65_536 else b"\x82\x7f" + size.to_bytes(8, "big")


class Room:
    """The game, and who is connected to it."""

    def __init__(self, host: hotswap.Host, rules: Path) -> None:
        self.host = host
        self.rules = rules
        """The version that a restart begins with."""
        self.players: dict[int, asyncio.Transport] = {}
        self.pages: dict[int, asyncio.Transport] = {}
        self.steps: world.Steps = {}
        self.events = deque[str](maxlen=12)

    async def run(self) -> None:
        """Makes ticks until it is cancelled."""
        due = time.monotonic()
        while True:
            await asyncio.sleep(due - time.monotonic())
            due = max(due, time.monotonic() - TICK_S) + TICK_S  # a late tick is made up for, a second one is not
            steps, self.steps = self.steps, {}
            await self.host.tick(list(self.players), steps)
            self.show()

    def show(self) -> None:
        """Sends each player its row, and the pages all rows, ten times a second."""
        head, players = world.arrays(self.host.state)
        shown = np.zeros(world.SLOTS, SHOWN)
        shown["tick"], shown["gold"] = head["tick"], players["gold"]
        shown["x"], shown["y"] = np.where(players["key"] == 0, -1, players["x"]), players["y"]
        rows, size = shown.tobytes(), SHOWN.itemsize
        for slot, key in enumerate(players["key"].tolist()):
            if key in self.players:
                send(self.players[key], rows[slot * size : (slot + 1) * size])
        if head["tick"][0] % 2 == 0:
            for page in self.pages.values():
                send(page, rows)

    # ------------------------------------------------------------ HTTP

    async def connect(self, request: web.Request) -> web.StreamResponse:
        """Serves `/ws/17`, the player with that key, and `/ws`, a page that watches."""
        key = int(request.match_info.get("key", 0))
        clients, most = (self.players, world.SLOTS) if key else (self.pages, PAGES_MAX)
        if len(clients) >= most:
            raise web.HTTPServiceUnavailable(text=f"{most} are connected already")
        ws = web.WebSocketResponse(max_msg_size=64, heartbeat=30, compress=False)
        await ws.prepare(request)
        key, transport = key or id(ws), request.transport
        if transport is None:
            return ws
        clients[key] = transport
        try:
            async for message in ws:
                self.steps[key] = msgspec.json.decode(message.data, type=tuple[Step, Step])
        except (msgspec.MsgspecError, TypeError) as error:
            await ws.close(code=1008, message=str(error).encode()[:120])
        finally:
            if clients.get(key) is transport:  # a newer connection may have the key
                del clients[key]
        return ws

    async def status(self, _request: web.Request) -> web.Response:
        versions = {path.stem: path.read_text().partition('"""')[2].partition('"""')[0] for path in VERSIONS.values()}
        state = {"version": self.host.version, "phase": self.host.phase, "players": len(self.players)}
        back = str(self.host.way_back or "")
        return web.json_response({**state, "versions": versions, "back": back, "events": list(self.events)})

    async def update(self, request: web.Request) -> web.Response:
        """Answers `POST /update/v2` when that version has passed its probation (200), or all is as before (409)."""
        source = VERSIONS.get(request.match_info["version"])
        if source is None:
            raise web.HTTPNotFound(text=f"versions: {', '.join(VERSIONS)}")
        before = self.host.version
        outcome = await self.host.swap(source)
        if outcome.live:
            keep(source, self.rules)
        text = f"{before} → {outcome.version}"
        return self.answer(text if outcome.live else f"{text} failed, {before} goes on: {outcome.error}", outcome)

    async def undo(self, _request: web.Request) -> web.Response:
        """Goes back to the version before, with the state that it had."""
        way = await self.host.take_back()
        keep(VERSIONS[way.version], self.rules)
        return self.answer(str(way))

    def answer(self, text: str, outcome: hotswap.Outcome | None = None) -> web.Response:
        self.events.appendleft(f"{time.strftime('%X')} {text}")
        facts: dict[str, Any] = {"text": text}
        if outcome is not None:
            facts |= {"live": outcome.live, "reason": outcome.reason, "ticks": outcome.ticks}
            facts["paused_ms"] = outcome.interruption_s * 1000
        return web.json_response(facts, status=409 if outcome is not None and not outcome.live else 200)


VERSIONS: Final = {path.stem: path for path in sorted((HERE / "versions").glob("v*.py"))}


def keep(source: Path, rules: Path) -> None:
    """Makes `source` the version that a restart begins with."""
    shutil.copy(source, rules.with_suffix(".new"))
    rules.with_suffix(".new").replace(rules)


def send(client: asyncio.Transport, message: bytes) -> None:
    """Sends a WebSocket message. A client that has not taken the last ones misses it: the next has the newest state."""
    if client.get_write_buffer_size() <= UNSENT_BYTES_MAX and not client.is_closing():
        client.write(head_of(len(message)) + message)  # `send_bytes` of aiohttp takes ten times as long


@web.middleware
async def guarded(request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> Any:
    """Refuses pages of other sites, which a browser would let update the game, and answers errors as text."""
    own = request.host.partition(":")[0] in ("127.0.0.1", "localhost")
    if not own or request.headers.get("Origin", f"http://{request.host}") != f"http://{request.host}":
        raise web.HTTPForbidden(text="this room is on 127.0.0.1 only")
    try:
        return await handler(request)
    except lastgood.LastgoodError as error:
        return web.json_response({"text": f"nothing happened: {error}"}, status=409)


async def page(_request: web.Request) -> web.FileResponse:
    return web.FileResponse(HERE / "page.html")


async def serve(endpoints: str, folder: Path, port: int) -> None:
    """Serves the room until it is cancelled. Prints its address when players can come."""
    folder.mkdir(parents=True, exist_ok=True)
    rules = folder / "rules.py"
    if not rules.exists():
        keep(VERSIONS["v1"], rules)
    async with lastgood.connect(endpoints) as store:
        space = await store.space("arena-server", create=True)
        with lastgood.Arena(space, world.SIZE, path=str(folder / "arena")) as arena:
            async with hotswap.Host(hotswap.load(rules), room=arena, limits=LIMITS) as host:
                room = Room(host, rules)
                app = web.Application(middlewares=[guarded])
                app.add_routes([web.get("/", page), web.get("/status", room.status), web.get("/ws", room.connect)])
                app.add_routes([web.get(r"/ws/{key:[1-9]\d{0,17}}", room.connect)])
                app.add_routes([web.post("/update/{version}", room.update), web.post("/undo", room.undo)])
                runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
                await runner.setup()
                try:
                    await web.TCPSite(runner, "127.0.0.1", port, backlog=world.SLOTS).start()
                    print(f"http://127.0.0.1:{runner.addresses[0][1]}", flush=True)
                    await room.run()
                finally:
                    await runner.cleanup()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoints", default="127.0.0.1:7801")
    parser.add_argument("--folder", type=Path, default=Path("arena-server"), help="for the arena's files")
    parser.add_argument("--port", type=int, default=7900)
    logging.basicConfig()
    # As Ctrl-C, which asyncio turns into a cancellation. An exception at any line could leave a task waiting for ever.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job begins without it
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with suppress(KeyboardInterrupt):
        asyncio.run(serve(**vars(parser.parse_args())))


if __name__ == "__main__":
    main()
