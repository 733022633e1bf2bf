"""Breaks down the processor time of writes, reads and snapshots, in the leader and in a follower."""

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import uvloop

import lastgood
from benchmarks.harness import MIB, PAGE, VALUE_BYTES, Report, leader_of, local_cluster, processor_s, scratch, timed
from lastgood_server.tools.local import LocalNode

SAMPLED = Path(__file__).parent / "sampled"
SECONDS = 10.0  # two thousandths of a second make a sample


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with scratch(None) as samples:
        before = dict(os.environ)
        os.environ |= {"PYTHONPATH": f"{SAMPLED}:{before.get('PYTHONPATH', '')}", "SAMPLES": f"{samples}/"}
        try:
            with local_cluster(folder) as cluster:
                leader = leader_of(cluster)
                nodes = {"leader": leader, "follower": next(node for node in cluster.nodes if node != leader)}
                uvloop.run(_measure_all(report, cluster.endpoints, nodes, Path(samples)))
        finally:
            os.environ.clear()
            os.environ.update(before)


async def _measure_all(report: Report, endpoints: list[str], nodes: dict[str, LocalNode], samples: Path) -> None:
    value, mebibyte = os.urandom(VALUE_BYTES), os.urandom(MIB)
    async with lastgood.connect(endpoints) as store:
        room, empty = [await store.space(name, create=True) for name in ("parts", "filled")]
        rooms = [await store.space(f"parts-{number}", create=True) for number in range(64)]
        await asyncio.gather(*(one.write(0, os.urandom(16 * PAGE)) for one in rooms))

        def write(worker: int, number: int) -> Awaitable[Any]:
            return room.write((worker * 31 + number) % 1024 * PAGE, value)

        def read(worker: int, number: int) -> Awaitable[Any]:
            return room.read((worker * 31 + number) % 1024 * PAGE, VALUE_BYTES)

        def fill(worker: int, number: int) -> Awaitable[Any]:
            """As an import does: nothing was there before."""
            return empty.write((worker + 8 * number) * MIB, mebibyte)

        async def take(worker: int, number: int) -> None:
            changed = rooms[worker].write(number % 16 * PAGE, number.to_bytes(8, "big"))
            await rooms[worker].snapshot(kind="incremental")
            await changed

        for name, in_flight, start in (
            ("write", 1, write),
            ("write", 64, write),
            ("read", 1, read),
            ("read", 64, read),
            ("change_and_snapshot", 64, take),
            ("import_of_1_MiB", 8, fill),
        ):
            await _measure(report, f"{name}_{in_flight}_in_flight", nodes, samples, in_flight, start)


async def _measure(
    report: Report,
    name: str,
    nodes: dict[str, LocalNode],
    samples: Path,
    in_flight: int,
    start: Callable[[int, int], Awaitable[Any]],
) -> None:
    await timed(0.5, in_flight, start)
    _signal(nodes)
    spent = {role: processor_s(node) for role, node in nodes.items()}
    _, times = await timed(SECONDS, in_flight, start)
    spent = {role: processor_s(node) - spent[role] for role, node in nodes.items()}
    _signal(nodes)
    for role, node in nodes.items():
        report.add(f"{name}_{role}_processor_time", [spent[role] * 1e6 / len(times)], "us")
        counts = _read(samples / str(node.pid))
        for part, count in sorted(counts.items(), key=lambda row: -row[1]):
            report.add(f"{name}_{role}: {part}", [100 * count / sum(counts.values())], "%")


def _signal(nodes: dict[str, LocalNode]) -> None:
    for node in nodes.values():
        os.kill(node.pid or 0, signal.SIGUSR2)


def _read(path: Path) -> dict[str, int]:
    while not path.exists() or not path.read_text().endswith("\n"):
        time.sleep(0.01)
    rows = [line.split(" ", 1) for line in path.read_text().splitlines()]
    path.unlink()
    return {part: int(count) for count, part in rows}
