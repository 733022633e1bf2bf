"""Serves a game room: `python -m examples.arena_server.service --endpoints URL --folder DIR`.

`Room.run` executes 20 ticks per second with `lastgood.hotswap.Host`, which keeps the state in a `lastgood.Arena`: a
memory region that is saved incrementally. The rest of this module handles HTTP and WebSocket connections.
"""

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

EXAMPLE_DIRECTORY: Final = Path(__file__).parent
TICK_INTERVAL_S: Final = 0.05
LIMITS: Final = hotswap.Limits(probation_ticks=40, tick_s=0.25)
"""A new version is on *probation* for 40 ticks. It is rolled back if one of them fails or exceeds `tick_s`."""
SPECTATORS_MAX: Final = 32
UNSENT_BYTES_MAX: Final = 16 * 1024
CLIENT_ROW: Final = np.dtype([("tick", "<u4"), ("x", "<i2"), ("y", "<i2"), ("gold", "<i4")])
"""The form in which a player is sent to clients. An `x` of -1 marks an empty slot."""

AxisDirection = Literal[-1, 0, 1]


def frame_header(size: int) -> bytes:
    """Returns the header of an unmasked binary WebSocket frame with `size` bytes of payload."""
    if size < 126:
        return bytes((0x82, size))
    if size < 65_536:
        return b"\x82\x7e" + size.to_bytes(2, "big")
    return b"\x82\x7f" + size.to_bytes(8, "big")


class Room:
    """Runs the game, and serves its players and spectators."""

    def __init__(self, host: hotswap.Host, rules_path: Path) -> None:
        self.host = host
        self.rules_path = rules_path
        """A copy of the current version's source, which is loaded after a restart."""
        self.players: dict[int, asyncio.Transport] = {}
        self.spectators: dict[int, asyncio.Transport] = {}
        self.directions: world.Directions = {}
        self.events = deque[str](maxlen=12)

    async def run(self) -> None:
        """Executes ticks until it is cancelled."""
        next_tick_at = time.monotonic()
        while True:
            await asyncio.sleep(next_tick_at - time.monotonic())
            next_tick_at = (
                max(next_tick_at, time.monotonic() - TICK_INTERVAL_S) + TICK_INTERVAL_S
            )  # catches up by at most one tick
            directions = self.directions
            self.directions = {}
            await self.host.tick(list(self.players), directions)
            self.broadcast_state()

    def broadcast_state(self) -> None:
        """Sends each player their own row. On every second tick, sends all rows to the spectators."""
        header, players = world.arrays(self.host.state)
        client_rows = np.zeros(world.SLOTS, CLIENT_ROW)
        client_rows["tick"] = header["tick"]
        client_rows["gold"] = players["gold"]
        client_rows["x"] = np.where(players["key"] == 0, -1, players["x"])
        client_rows["y"] = players["y"]
        encoded_rows = client_rows.tobytes()
        row_bytes = CLIENT_ROW.itemsize
        for slot, key in enumerate(players["key"].tolist()):
            if key in self.players:
                send(self.players[key], encoded_rows[slot * row_bytes : (slot + 1) * row_bytes])
        if header["tick"][0] % 2 == 0:
            for spectator in self.spectators.values():
                send(spectator, encoded_rows)

    async def connect(self, request: web.Request) -> web.StreamResponse:
        """Serves a WebSocket: `/ws/17` for the player with key 17, or `/ws` for a spectator."""
        key = int(request.match_info.get("key", 0))
        clients = self.players if key else self.spectators
        clients_max = world.SLOTS if key else SPECTATORS_MAX
        if len(clients) >= clients_max:
            raise web.HTTPServiceUnavailable(text=f"{clients_max} are connected already")
        ws = web.WebSocketResponse(max_msg_size=64, heartbeat=30, compress=False)
        await ws.prepare(request)
        key = key or id(ws)
        transport = request.transport
        if transport is None:
            return ws
        clients[key] = transport
        try:
            async for message in ws:
                self.directions[key] = msgspec.json.decode(message.data, type=tuple[AxisDirection, AxisDirection])
        except (msgspec.MsgspecError, TypeError) as error:
            await ws.close(code=1008, message=str(error).encode()[:120])
        finally:
            if clients.get(key) is transport:  # a newer connection may have the key
                del clients[key]
        return ws

    async def status(self, _request: web.Request) -> web.Response:
        versions = {path.stem: read_docstring(path) for path in VERSIONS.values()}
        state = {"version": self.host.version, "phase": self.host.phase, "players": len(self.players)}
        undo_description = str(self.host.way_back or "")  # what `undo` would restore and discard
        return web.json_response({**state, "versions": versions, "back": undo_description, "events": list(self.events)})

    async def update(self, request: web.Request) -> web.Response:
        """Serves `POST /update/v2`. Responds with 200 once the version has passed probation, or 409 if it failed."""
        source = VERSIONS.get(request.match_info["version"])
        if source is None:
            raise web.HTTPNotFound(text=f"versions: {', '.join(VERSIONS)}")
        previous_version = self.host.version
        outcome = await self.host.swap(source)
        if outcome.live:  # the new version is running
            persist_version(source, self.rules_path)
        text = f"{previous_version} → {outcome.version}"
        return self._record_and_respond(
            text if outcome.live else f"{text} failed, {previous_version} keeps running: {outcome.error}", outcome
        )

    async def undo(self, _request: web.Request) -> web.Response:
        """Rolls back to the previous version and its state."""
        rollback = await self.host.take_back()
        persist_version(VERSIONS[rollback.version], self.rules_path)
        return self._record_and_respond(str(rollback))

    def _record_and_respond(self, text: str, outcome: hotswap.Outcome | None = None) -> web.Response:
        """Adds a message to the list of recent events, and returns it as a response."""
        self.events.appendleft(f"{time.strftime('%X')} {text}")
        report: dict[str, Any] = {"text": text}
        if outcome is not None:
            report |= {"live": outcome.live, "reason": outcome.reason, "ticks": outcome.ticks}
            report["paused_ms"] = outcome.interruption_s * 1000
        return web.json_response(report, status=409 if outcome is not None and not outcome.live else 200)


VERSIONS: Final = {path.stem: path for path in sorted((EXAMPLE_DIRECTORY / "versions").glob("v*.py"))}


def read_docstring(source: Path) -> str:
    _, _, after_opening_quotes = source.read_text().partition('"""')
    docstring, _, _ = after_opening_quotes.partition('"""')
    return docstring


def persist_version(source: Path, rules_path: Path) -> None:
    """Atomically makes `source` the version that is loaded after a restart."""
    shutil.copy(source, rules_path.with_suffix(".new"))
    rules_path.with_suffix(".new").replace(rules_path)


def send(client: asyncio.Transport, message: bytes) -> None:
    """Sends a WebSocket message, unless the client is lagging. Skipping is safe, because the next one supersedes it."""
    if client.get_write_buffer_size() <= UNSENT_BYTES_MAX and not client.is_closing():
        client.write(frame_header(len(message)) + message)  # `send_bytes` of aiohttp takes ten times as long


@web.middleware
async def check_origin_and_report_errors(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> Any:
    """Rejects cross-origin requests, so that other sites cannot update the game. Converts lastgood errors to 409."""
    is_local_host = request.host.partition(":")[0] in ("127.0.0.1", "localhost")
    own_origin = f"http://{request.host}"
    if not is_local_host or request.headers.get("Origin", own_origin) != own_origin:
        raise web.HTTPForbidden(text="this room is on 127.0.0.1 only")
    try:
        return await handler(request)
    except lastgood.LastgoodError as error:
        return web.json_response({"text": f"nothing happened: {error}"}, status=409)


async def serve_page(_request: web.Request) -> web.FileResponse:
    return web.FileResponse(EXAMPLE_DIRECTORY / "page.html")


async def serve(endpoints: str, folder: Path, port: int) -> None:
    """Serves the room until it is cancelled. Prints its URL once it accepts connections."""
    folder.mkdir(parents=True, exist_ok=True)
    rules_path = folder / "rules.py"
    if not rules_path.exists():
        persist_version(VERSIONS["v1"], rules_path)
    async with lastgood.connect(endpoints) as store:
        space = await store.space("arena-server", create=True)
        with lastgood.Arena(space, world.SIZE, path=str(folder / "arena")) as arena:
            # The host's `room` is the storage for its state.
            async with hotswap.Host(hotswap.load(rules_path), room=arena, limits=LIMITS) as host:
                room = Room(host, rules_path)
                app = web.Application(middlewares=[check_origin_and_report_errors])
                app.add_routes(
                    [web.get("/", serve_page), web.get("/status", room.status), web.get("/ws", room.connect)]
                )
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
    # Treat SIGTERM like Ctrl-C, which asyncio turns into a cancellation. Raising an exception from the handler instead
    # could leave a task waiting forever.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs with SIGINT ignored
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))  # each player needs a socket
    with suppress(KeyboardInterrupt):
        asyncio.run(serve(**vars(parser.parse_args())))


if __name__ == "__main__":
    main()
