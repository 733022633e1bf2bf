"""The main job: 64 clients save and load the states of many rooms, by the SDK and by HTTP, and etcd puts and gets the
same bytes in the same run, where it is on the PATH. Both are aged first, until the undo log is full."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from random import choice, randrange
from tempfile import NamedTemporaryFile
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec
import uvloop

import lastgood
from benchmarks import grpc_load, http_load
from benchmarks.etcd import PUT, RANGE
from benchmarks.etcd_nodes import EtcdNodes, missing
from benchmarks.harness import (
    Report,
    leader_of,
    local_cluster,
    machine,
    options,
    processor_s_with_children,
    quantile,
    timed,
)
from lastgood.files import in_parallel
from lastgood_server.tools.local import LocalCluster

CLIENTS = 64
PLAYER_BYTES = 84  # as JSON
STATES = 100  # different ones
SAVES = ("sdk_save_1_connection", "sdk_save_64_connections", "http_save")
LOADS = ("sdk_load_1_connection", "sdk_load_64_connections", "http_load", "http_load_of_a_snapshot")
AGE_BYTES = 400_000 * 1_024
ETCD_BYTES_MAX = 1_500_000  # the most that etcd takes by default
# The versions of large states would soon fill etcd's default quota.
ETCD_OPTIONS = ("--quota-backend-bytes", str(8 << 30))

Load = Callable[[float], Awaitable[tuple[float, list[float], int]]]  # seconds -> rate, times, errors


class Measured(NamedTuple):
    """One run. Processor times are microseconds for each operation."""

    rate: float
    times: list[float]
    nodes_us: float
    client_us: float


def state_of(number: int, state_bytes: int) -> dict[str, Any]:
    """A game's state. From one to the next, the round and one player's gold change."""
    player = {"x": 10.5, "y": 20.25, "team": "red"}
    players = {
        f"player-{at}": {"gold": 100 + at + (number % 7 if at == 3 else 0), **player, "items": ["sword", "cap"]}
        for at in range(max(1, state_bytes // PLAYER_BYTES))
    }
    return {"round": number, "players": players}


class Rooms:
    """The work, for each way of doing it."""

    def __init__(self, cluster: LocalCluster, count: int, state_bytes: int) -> None:
        self.cluster, self.count = cluster, count
        self.states = [state_of(number, state_bytes) for number in range(STATES)]
        self.texts = [msgspec.json.encode(state) for state in self.states]

    async def fill(self, *, by_http: bool) -> None:
        """`by_http`: the rooms hold JSON, as those of a service without the SDK do."""
        async with lastgood.connect(self.cluster.endpoints) as store:

            async def one(number: int) -> None:
                room = await store.space(f"room-{number}", create=True)
                if by_http:
                    path, headers = f"/v1/spaces/{room.name}/state", {"Content-Type": "application/json"}
                    await store.door.request("PUT", path, headers=headers, body=self.texts[0], changing=True)
                else:
                    await room.save(self.states[0])

            await in_parallel(range(self.count), CLIENTS, one)
        await self.take_snapshot()

    async def take_snapshot(self) -> None:
        async with lastgood.connect(self.cluster.endpoints) as store:
            await store.snapshot_many(prefix="room-", label="good")

    async def measure(self, report: Report, name: str, seconds: float) -> Measured:
        async with AsyncExitStack() as stores:
            load = await self._by_sdk(name, stores) if name.startswith("sdk") else self._by_http(name)
            return await _measure(report, name, load, seconds, self._processor_s)

    def _processor_s(self) -> float:
        return sum(map(processor_s_with_children, self.cluster.nodes))

    async def _by_sdk(self, name: str, stores: AsyncExitStack) -> Load:
        """Each client has its own rooms, and has loaded them."""
        count = 1 if name.endswith("_1_connection") else CLIENTS
        opened = [await stores.enter_async_context(lastgood.connect(self.cluster.endpoints)) for _ in range(count)]

        async def rooms_of(client: int) -> list[lastgood.Space]:
            rooms = [await opened[client % count].space(f"room-{at}") for at in range(client, self.count, CLIENTS)]
            for room in rooms:
                await room.load()
            return rooms

        rooms, states = await asyncio.gather(*map(rooms_of, range(CLIENTS))), self.states

        def save(client: int, number: int) -> Awaitable[object]:
            return choice(rooms[client]).save(choice(states))

        def read(client: int, number: int) -> Awaitable[object]:
            return choice(rooms[client]).load()

        async def load(seconds: float) -> tuple[float, list[float], int]:
            return *await timed(seconds, CLIENTS, save if name in SAVES else read), 0

        return load

    def _by_http(self, name: str) -> Load:
        count, texts = self.count, self.texts
        target = b"/v1/spaces/room-%d/state" + (b"?at=@good" if name.endswith("snapshot") else b"")

        def save() -> bytes:
            return http_load.request(b"PUT", target % randrange(count), choice(texts))

        def read() -> bytes:
            return http_load.request(b"GET", target % randrange(count))

        port = urlsplit(leader_of(self.cluster).http).port or 0
        return partial(http_load.load, port, CLIENTS, make=save if name in SAVES else read)

    async def fill_etcd(self, etcd: EtcdNodes) -> None:
        """Puts each key at least once."""
        keys = iter(range(1 << 62))
        while next(keys) < self.count:
            await self._on_etcd(etcd, PUT, lambda: (b"room-%d" % (next(keys) % self.count), self.texts[0]))(0.5)

    async def measure_etcd(self, report: Report, etcd: EtcdNodes, name: str, seconds: float) -> Measured:
        def fields() -> tuple[bytes, ...]:
            key = b"room-%d" % randrange(self.count)
            return (key, choice(self.texts)) if name == "etcd_put" else (key,)

        load = self._on_etcd(etcd, PUT if name == "etcd_put" else RANGE, fields)
        return await _measure(report, name, load, seconds, etcd.processor_s)

    def _on_etcd(self, etcd: EtcdNodes, path: str, fields: Callable[[], tuple[bytes, ...]]) -> Load:
        port = etcd.client[etcd.leader()]
        return partial(grpc_load.load, port, CLIENTS, path=path, make=lambda: grpc_load.message(*fields()))


async def _measure(report: Report, name: str, load: Load, seconds: float, nodes_s: Callable[[], float]) -> Measured:
    nodes_before_s, client_before_s = nodes_s(), time.process_time()
    rate, times, errors = await load(seconds)
    report.note(f"{name}: {rate:.0f}/s" + (f", {errors} requests were refused" if errors else ""))
    each_us = 1e6 / max(1, len(times))
    return Measured(
        rate, times, (nodes_s() - nodes_before_s) * each_us, (time.process_time() - client_before_s) * each_us
    )


def _tell(report: Report, measured: dict[str, list[Measured]]) -> None:
    for name, runs in measured.items():
        report.rate(name, [(run.rate, run.times) for run in runs])
        report.add(f"{name}_processor_time_of_three_nodes", [run.nodes_us for run in runs], "us")
        report.add(f"{name}_processor_time_of_the_client", [run.client_us for run in runs], "us")
        theirs = measured.get("etcd_put" if name in SAVES else "etcd_get")
        if theirs and not name.startswith("etcd"):
            pairs = [*zip(runs, theirs, strict=True)]
            report.add(f"{name}_to_etcd", [one.rate / other.rate for one, other in pairs], "x")
            report.add(f"{name}_processor_time_to_etcd", [one.nodes_us / other.nodes_us for one, other in pairs], "x")
            tails = [quantile(one.times, 0.99) / quantile(other.times, 0.99) for one, other in pairs]
            report.add(f"{name}_p99_to_etcd", tails, "x")


def _age(saves: int, turn: Callable[[float], Coroutine[Any, Any, Measured]]) -> None:
    """Saves at least so often."""
    seconds = 1.0
    while saves > 0:
        done = uvloop.run(turn(seconds))
        saves -= len(done.times)
        seconds = 0.5 + min(60, saves / done.rate)


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = options("rooms", __doc__, "rooms.json")
    parser.add_argument("--rooms", type=int, default=5_000, help="(default %(default)s)")
    parser.add_argument("--state-bytes", type=int, default=1_024, help="as JSON (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=5, help="for each kind of load (default %(default)s)")
    parser.add_argument("--save-seconds", type=float, default=21, help="for each kind of save (default %(default)s)")
    parser.add_argument("--put-seconds", type=float, default=21, help="for the puts of etcd (default %(default)s)")
    parser.add_argument("--age", type=int, help=f"saves beforehand (default: {AGE_BYTES:,} bytes of states)")
    parser.add_argument("--snapshots", action="store_true", help="of all rooms before each kind of save")
    parser.add_argument("--turns", action="store_true", help="find the longest turn of a loop, and garbage collection")
    parser.add_argument("--only", action="append", choices=(*SAVES, *LOADS, "etcd"), help="(default: all)")
    given = parser.parse_args(arguments)
    if given.rooms < CLIENTS:
        parser.error(f"--rooms is {given.rooms}, at least one for each of the {CLIENTS} clients")
    return given


def main(arguments: list[str]) -> int:
    given = _parse(arguments)
    report = Report(seconds=given.seconds, runs=given.runs)
    machine(report)
    names = given.only or (*SAVES, *LOADS, "etcd")
    measured: dict[str, list[Measured]] = {}
    with ExitStack() as others:
        turns = others.enter_context(NamedTemporaryFile("r"))
        watched = {"PYTHONPATH": str(Path(__file__).with_name("watched")), "TURNS": turns.name}
        cluster = others.enter_context(local_cluster(given.folder, env=watched if given.turns else None))
        rooms, etcd = Rooms(cluster, given.rooms, given.state_bytes), None
        report.note(f"{given.rooms} rooms of {len(rooms.texts[0])} bytes, {CLIENTS} clients")
        by_http = not any(name.startswith("sdk") for name in names)
        age = AGE_BYTES // given.state_bytes if given.age is None else given.age
        uvloop.run(rooms.fill(by_http=by_http))
        lacking = missing() or ("states too large for etcd" if given.state_bytes > ETCD_BYTES_MAX else "")
        if "etcd" in names and lacking:
            report.note(f"{lacking}: nothing to compare with")
        elif "etcd" in names:
            etcd = others.enter_context(EtcdNodes(given.folder, options=ETCD_OPTIONS))
            uvloop.run(rooms.fill_etcd(etcd))
            _age(age, partial(rooms.measure_etcd, report, etcd, "etcd_put"))
        _age(age, partial(rooms.measure, report, "http_save" if by_http else SAVES[0]))
        report.note(f"aged by {age} saves")
        for pid in filter(None, map(cluster.pid_of, cluster.ids)) if given.turns else ():
            os.kill(pid, signal.SIGUSR2)
        for _ in range(given.runs):
            for name in (*SAVES, *LOADS):
                if name in names:
                    if given.snapshots and name in SAVES:
                        uvloop.run(rooms.take_snapshot())
                    seconds = given.save_seconds if name in SAVES else given.seconds
                    measured.setdefault(name, []).append(uvloop.run(rooms.measure(report, name, seconds)))
            # Last, when our nodes have done what follows their saves.
            for name, seconds in (("etcd_get", given.seconds), ("etcd_put", given.put_seconds)):
                if etcd is not None:
                    measured.setdefault(name, []).append(uvloop.run(rooms.measure_etcd(report, etcd, name, seconds)))
        for kind, took_s in dict(sorted((kind, float(took_s)) for kind, took_s in map(str.split, turns))).items():
            report.add(f"longest_{kind}", [1000 * took_s], "ms")
    _tell(report, measured)
    report.save(given.results, rooms=given.rooms, state_bytes=given.state_bytes, save_seconds=given.save_seconds)
    return 0
