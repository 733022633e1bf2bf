"""Measures the cost of tokens and TLS: durable writes of 256 B on the stream and by HTTP, on three clusters in turn.

The turns are interleaved, so that other load on the machine affects all three alike. Compare the ratios.
"""

import hashlib
import os
import ssl
import statistics
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import uvloop

import lastgood
from benchmarks.harness import PAGE, VALUE_BYTES, Report, local_cluster, quantile, scratch, timed
from lastgood_server.tools.local import LocalCluster

SLOTS = 1024
HTTP_WORKERS = 32
TOKEN = "for-measurements-only"


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with scratch(folder) as root:
        table = Path(root, "tokens")
        table.write_text(f"admin {hashlib.sha256(TOKEN.encode()).hexdigest()} bench\n")
        tokens = {"token_file": str(table)}
        with (
            local_cluster(folder) as plain,
            local_cluster(folder, settings=tokens) as asking,
            local_cluster(folder, settings=tokens, secure=True) as secure,
        ):
            uvloop.run(_measure(report, {"open": plain, "tokens": asking, "tls_tokens": secure}))


async def _measure(report: Report, found: dict[str, LocalCluster]) -> None:
    value = os.urandom(VALUE_BYTES)
    async with AsyncExitStack() as stack:
        rooms: dict[str, Any] = {}
        doors: dict[str, tuple[aiohttp.ClientSession, str]] = {}
        for name, cluster in found.items():
            trust = cluster.trust()
            store = lastgood.connect(cluster.endpoints, token=TOKEN, cafile=trust.cafile)
            rooms[name] = await (await stack.enter_async_context(store)).space("writes", create=True)
            secure: Any = ssl.create_default_context(cafile=trust.cafile) if trust.cafile else True
            connector = aiohttp.TCPConnector(limit=HTTP_WORKERS, ssl=secure)
            headers = {"Authorization": f"Bearer {TOKEN}"}
            session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector, headers=headers))
            leader = (await rooms[name].store.cluster()).leader
            doors[name] = (session, f"{cluster.node(leader or cluster.ids[0]).http}/v1/spaces/writes/data")

        def by_stream(name: str) -> Any:
            def write(worker: int, number: int) -> Awaitable[Any]:
                return rooms[name].write((worker * 31 + number) % SLOTS * PAGE, value)

            return write

        def by_http(name: str) -> Any:
            session, url = doors[name]

            async def write(worker: int, number: int) -> None:
                offset = (worker * 31 + number) % SLOTS * PAGE
                async with session.put(url, params={"offset": str(offset)}, data=value) as answer:
                    if answer.status != 200:
                        raise RuntimeError(await answer.text())

            return write

        await _compare(report, "stream", by_stream, list(found), (1, 64, 256))
        await _compare(report, "http", by_http, list(found), (HTTP_WORKERS,))


async def _compare(report: Report, door: str, writer: Any, names: list[str], in_flight: tuple[int, ...]) -> None:
    for name in names:
        await timed(0.5, 16, writer(name))
    for count in in_flight:
        rates: dict[str, list[float]] = {name: [] for name in names}
        medians: dict[str, list[float]] = {name: [] for name in names}
        for _ in range(report.runs):
            for name in names:
                rate, times = await timed(report.seconds, count, writer(name))
                rates[name].append(rate)
                medians[name].append(quantile(times, 0.5) * 1000)
        base = statistics.median(rates[names[0]])
        for name in names:
            what = f"{door}_writes_{VALUE_BYTES}B_{count}_in_flight_{name}"
            report.add(f"{what}_per_s", rates[name], "1/s")
            report.add(f"{what}_p50", medians[name], "ms")
            report.add(f"{what}_of_open", [statistics.median(rates[name]) / base], "")
