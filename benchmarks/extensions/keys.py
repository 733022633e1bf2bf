"""How soon 1,000 blocking queries on one prefix hear of a change, on connections as Consul's clients hold them."""

import asyncio
import time
from typing import Final
from urllib.parse import urlsplit

import uvloop

import lastgood
from benchmarks.harness import Report, local_cluster, quantile

WAITERS: Final = 1_000


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with local_cluster(folder) as cluster:
        rounds = [uvloop.run(_one_change(cluster.endpoints)) for _ in range(max(5, report.runs))]
    report.add("blocking_queries_1000_answered_p50", [quantile(times, 0.5) * 1000 for times in rounds], "ms")
    report.add("blocking_queries_1000_answered_max", [max(times) * 1000 for times in rounds], "ms")


async def _one_change(endpoints: list[str]) -> list[float]:
    """Seconds from the write's beginning to each answer. They wait at all nodes alike."""
    async with lastgood.connect(endpoints) as store:
        await store.kv.put("route/shop/current", str(time.time()).encode())
        index = (await store.kv.list("route/")).index
        head = f"GET /v1/kv/route/?recurse&index={index}&wait=60s HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        heard: list[float] = []
        places = [urlsplit(endpoints[number % len(endpoints)]) for number in range(WAITERS)]
        streams = [await asyncio.open_connection(place.hostname, place.port) for place in places]

        async def answer(reader: asyncio.StreamReader) -> None:
            line = await reader.readline()
            heard.append(time.perf_counter())
            if b" 200 " not in line:
                raise RuntimeError(f"a blocking query ended with {line!r}")

        waiting = [asyncio.create_task(answer(reader)) for reader, _ in streams]
        for number, (_, writer) in enumerate(streams):
            writer.write(head)
            if number % 20 == 0:
                await asyncio.sleep(0.05)  # the node refuses what it can't begin soon
        await asyncio.sleep(1)
        begun = time.perf_counter()
        await store.kv.put("route/shop/current", b"changed")
        await asyncio.gather(*waiting)
        for _, writer in streams:
            writer.close()
        return [at - begun for at in heard]
