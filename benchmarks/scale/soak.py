"""Measures memory and disk of three nodes each minute, while 3,000 clients write to 100 rooms of 1 MiB that get
automatic snapshots. Prints a row for each node, in MiB."""

import argparse
import asyncio
import random
import time
from collections import Counter
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.request import urlopen

import aiohttp
import msgspec
import uvloop

import lastgood
from benchmarks.harness import MIB, PAGE, disk_mib, fill, local_cluster, made_folder, quantile, resident_mib
from lastgood_server.tools.local import LocalCluster, LocalNode

ROOMS: Final = 100
CLIENTS: Final = 3_000
WRITES_PER_S: Final = 250
OPEN_MAX: Final = 1_000
VALUE_BYTES: Final = 64
TICK_S: Final = 0.02
MINUTE_S: Final = 60.0
FILES: Final = ("heap", "journal", "checkpoint", "undo", "archive")
COLUMNS: Final = ("minute", "node", "private", "resident", *FILES, "heap_used", "snapshots")


class Clients:
    """Each has a connection of its own, and changes its own part of one room. They do less than the SDK, so that all of
    them fit into a part of a processor."""

    def __init__(self) -> None:
        self.sockets: list[aiohttp.ClientWebSocketResponse] = []
        self.asked: dict[int, float] = {}  # number of an open change -> when it was sent
        self.number = 0
        self.times: list[float] = []  # of the changes of the present minute
        self.refused: Counter[int] = Counter()

    async def go_on(self, endpoints: list[str]) -> None:
        """Connects the clients, then starts changes at their rate as long as the cluster keeps up."""
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
            asyncio.TaskGroup() as readers,
        ):
            for number in range(CLIENTS):
                socket = await http.ws_connect(f"{endpoints[number % len(endpoints)]}/v1/stream")
                readers.create_task(self.read(socket))
                self.sockets.append(socket)
            due, last = 0.0, time.perf_counter()
            while True:
                await asyncio.sleep(TICK_S)
                now = time.perf_counter()
                due, last = min(due + WRITES_PER_S * (now - last), OPEN_MAX - len(self.asked)), now
                while due >= 1:
                    due -= 1
                    await self.change()

    async def change(self) -> None:
        client, part_bytes = random.randrange(CLIENTS), MIB * ROOMS // CLIENTS
        offset = client // ROOMS * part_bytes + random.randrange(part_bytes - VALUE_BYTES)
        self.number += 1
        self.asked[self.number] = time.perf_counter()
        written = {"space": f"room-{client % ROOMS}", "offset": offset, "data": random.randbytes(VALUE_BYTES)}
        await self.sockets[client].send_bytes(msgspec.msgpack.encode([(self.number, "putData", written)]))

    async def read(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        async for message in socket:
            for number, status, _ in msgspec.msgpack.decode(message.data):
                self.times.append(time.perf_counter() - self.asked.pop(number))
                if status != HTTPStatus.OK:
                    self.refused[status] += 1
        raise ConnectionError(f"a node has closed a connection: {socket.close_code}")


def row_of(minute: int, node: LocalNode) -> tuple[object, ...]:
    """Values of COLUMNS. Files count with the room that they take on the disk."""
    taken = disk_mib(node)
    with urlopen(f"{node.http}/metrics", timeout=30) as answer:
        lines = [line.rpartition(" ") for line in answer.read().decode().splitlines()]
    gauges = {name: value for name, _, value in lines}
    resident_kib = int(Path(f"/proc/{node.pid}/status").read_text().split("VmRSS:")[1].split()[0])
    memory = round(resident_mib(node)), resident_kib // 1024
    files = [taken[kind] for kind in FILES]
    used, snapshots = float(gauges["lastgood_heap_used_bytes"]), float(gauges["lastgood_snapshots"])
    return minute, node.id, *memory, *files, round(used / MIB), int(snapshots)


async def soak(cluster: LocalCluster, minutes: int) -> None:
    async with lastgood.connect(cluster.endpoints) as store:
        for number in range(ROOMS):
            room = await store.space(f"room-{number}", create=True, page_size=PAGE)
            await fill(room, MIB)
            await room.snapshot(label="start")  # automatic ones follow the first
    clients = Clients()
    changing = asyncio.create_task(clients.go_on(cluster.endpoints))
    print(*(f"{name:>10}" for name in COLUMNS), flush=True)
    for minute in range(1, minutes + 1):
        clients.times.clear()
        await asyncio.wait([changing], timeout=MINUTE_S)
        if changing.done():
            await changing
        for node in cluster.nodes:
            print(*(f"{value:>10}" for value in await asyncio.to_thread(row_of, minute, node)), flush=True)
        late_ms = quantile(clients.times, 0.99) * 1000
        print(
            f"# {len(clients.times)} changes, 99 % within {late_ms:.3g} ms; refused: {dict(clients.refused)}",
            flush=True,
        )
    changing.cancel()
    await asyncio.wait([changing])


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="(default %(default)s)")
    parser.add_argument("--folder", type=made_folder, default=None, help="where the data goes")
    given = parser.parse_args(arguments)
    with local_cluster(given.folder) as cluster:
        uvloop.run(soak(cluster, given.minutes))
    return 0
