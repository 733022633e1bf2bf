"""Measures the cost of many spaces: processor time of writes spread over them, and a consistent snapshot of all."""

import asyncio
import os
from collections.abc import Awaitable
from typing import Any

import uvloop

import lastgood
from benchmarks.harness import VALUE_BYTES, Report, beside, leader_of, local_cluster, processor_s, timed
from lastgood_server.tools.local import LocalCluster

MANY = 10_000
AT_ONCE = 64
SECONDS = 60.0  # in which nodes write checkpoints and compare their states


def run(report: Report, folder: str | None, *, full: bool) -> None:
    spent = {}
    for count in (100, MANY):
        with local_cluster(folder) as cluster:
            spent[count] = uvloop.run(_spread(report, cluster, count))
    report.add(f"ratio_of_processor_time_{MANY}_to_100_spaces", [spent[MANY] / spent[100]], "x")


async def _spread(report: Report, cluster: LocalCluster, count: int) -> float:
    """Microseconds of the leader a write."""
    value = os.urandom(VALUE_BYTES)
    async with lastgood.connect(cluster.endpoints) as store:
        rooms: list[lastgood.Space] = []
        for start in range(0, count, AT_ONCE):
            names = range(start, min(start + AT_ONCE, count))
            rooms += await asyncio.gather(*(store.space(f"room-{number}", create=True) for number in names))

        def write(worker: int, number: int) -> Awaitable[Any]:
            return rooms[(worker * 997 + number * AT_ONCE) % count].write(0, value)

        await timed(2.0, AT_ONCE, write)
        leader = leader_of(cluster)
        before = processor_s(leader)
        rate, times = await timed(SECONDS, AT_ONCE, write)
        spent = (processor_s(leader) - before) * 1e6 / len(times)
        report.add(f"writes_over_{count}_spaces_per_s", [rate], "1/s")
        report.add(f"writes_over_{count}_spaces_leader_processor_time", [spent], "us")
        if count == MANY:
            await _cut(report, store, rooms[0])
        return spent


async def _cut(report: Report, store: lastgood.Store, room: lastgood.Space) -> None:
    """One writer goes on while all spaces are snapshotted at one moment."""
    takes, waits = [], []
    for _ in range(report.runs):
        await asyncio.sleep(1.0)
        took, longest = await beside(room, store.snapshot_many(prefix="room-"))
        takes.append(took)
        waits.append(longest)
    report.add(f"snapshot_of_{MANY}_spaces", takes, "ms")
    report.add(f"snapshot_of_{MANY}_spaces_longest_write_beside", waits, "ms")
