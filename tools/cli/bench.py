"""`lastgood bench`: measures the cluster's speed from one client process."""

from __future__ import annotations

import asyncio
import os
import secrets
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

import click

import lastgood
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.refs import Integer

_VALUE_BYTES: Final = 256
_PAGE: Final = 4096
_IN_FLIGHT: Final = (1, 16, 64, 256)


@click.command(epilog="\b\nExample:\n  lastgood bench --seconds 5\n  lastgood bench --only writes,reads --json")
@click.option(
    "--seconds",
    type=click.FloatRange(0.2, 600),
    metavar="NUMBER",
    default=3.0,
    show_default=True,
    help="Duration of each benchmark.",
)
@click.option("--only", default=None, metavar="NAME,…", help="Benchmarks to run: writes, reads, snapshots, rollback.")
@click.option(
    "--pages",
    type=Integer(16),
    default=4096,
    show_default=True,
    help="Number of pages in the rollback benchmark.",
)
@client_options
def bench(client: Client, seconds: float, only: str | None, pages: int) -> None:
    """Benchmark writes, linearizable reads, snapshots and rollbacks, using temporary spaces.

    With --json, prints one JSON document per result.
    """
    measures: dict[str, Callable[[Client, lastgood.Store, float, int], Awaitable[None]]] = {
        "writes": _writes,
        "reads": _reads,
        "snapshots": _snapshots,
        "rollback": _rollback,
    }
    names = [name.strip() for name in only.split(",")] if only else list(measures)
    unknown = [name for name in names if name not in measures]
    if unknown:
        raise click.UsageError(f"unknown benchmark {', '.join(unknown)}; choose from {', '.join(measures)}")

    async def work(store: lastgood.Store) -> None:
        for name in names:
            await measures[name](client, store, seconds, pages)

    client.run(work, fast_loop=True, doing=f"measuring; each line takes {seconds:g} s or a little more")


def _print(client: Client, name: str, value: float, unit: str) -> None:
    if client.out.as_json:
        client.out.line({"name": name, "value": value, "unit": unit}, "")


async def timed(
    seconds: float, in_flight: int, start: Callable[[int, int], Awaitable[object]]
) -> tuple[float, list[float]]:
    """Lets `in_flight` workers call `start(worker, number)` for so many seconds. Returns calls a second, and the
    duration of each call.

    Ends with the first failure.
    """
    times: list[float] = []
    clock = time.perf_counter
    begun = clock()
    end = begun + seconds

    async def work(worker: int) -> None:
        number = 0
        while (before := clock()) < end:
            await start(worker, number)
            times.append(clock() - before)
            number += 1

    await asyncio.gather(*(work(worker) for worker in range(in_flight)))
    return len(times) / (clock() - begun), times


def quantile(times: list[float], q: float) -> float:
    ordered = sorted(times)
    return ordered[min(len(ordered) - 1, int(q * len(ordered)))] if ordered else float("nan")


def _report(client: Client, name: str, what: str, rate: float, times: list[float]) -> None:
    half, most = quantile(times, 0.5) * 1000, quantile(times, 0.99) * 1000
    client.out.say(f"{what:<42} {rate:>9,.0f}/s   p50 {half:.3g} ms, p99 {most:.3g} ms")
    _print(client, f"{name}_per_s", rate, "1/s")
    _print(client, f"{name}_p50", half, "ms")
    _print(client, f"{name}_p99", most, "ms")


@asynccontextmanager
async def _own_space(store: lastgood.Store, what: str) -> AsyncIterator[lastgood.Space]:
    room = await store.space(f"bench-{what}-{secrets.token_hex(4)}", create=True)
    try:
        yield room
    finally:
        await room.delete()


async def _writes(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    value = os.urandom(_VALUE_BYTES)
    async with _own_space(store, "writes") as room:
        await room.write(0, value)
        for in_flight in _IN_FLIGHT:
            rate, times = await timed(seconds, in_flight, lambda w, n: room.write((w * 31 + n) % 1024 * _PAGE, value))
            what = f"writes of {_VALUE_BYTES} B, {in_flight} in flight"
            _report(client, f"writes_{_VALUE_BYTES}B_{in_flight}_in_flight", what, rate, times)


async def _reads(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    async with _own_space(store, "reads") as room:
        await room.write(0, os.urandom(64 * _PAGE))
        for in_flight in (1, 64):
            rate, times = await timed(
                seconds, in_flight, lambda w, n: room.read_version((w + n) % 64 * _PAGE, _VALUE_BYTES)
            )
            what = f"linearizable reads, {in_flight} in flight"
            _report(client, f"linearizable_reads_{_VALUE_BYTES}B_{in_flight}_in_flight", what, rate, times)


async def _snapshots(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    async with _own_space(store, "snapshots") as room:
        await room.write(0, os.urandom(256 * _PAGE))
        await room.snapshot()

        async def touch_and_take(worker: int, number: int) -> None:
            room.write((worker * 31 + number) % 256 * _PAGE, os.urandom(8))
            await room.snapshot(kind="incremental")

        rate, times = await timed(seconds, 64, touch_and_take)
        _report(client, "snapshots_1_page_64_in_flight", "writes with a snapshot each, 64 in flight", rate, times)


async def _rollback(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    """Measures rollbacks. Changes 15 % of the pages before each."""
    piece = os.urandom(1 << 20)
    async with _own_space(store, "rollback") as room:
        await asyncio.gather(*(room.write(at, piece) for at in range(0, pages * _PAGE, len(piece))))
        good = await room.snapshot("good", pin=True)
        took: list[float] = []
        end = time.perf_counter() + seconds
        while time.perf_counter() < end or len(took) < 3:
            changed = range(0, pages, 7)
            for first in range(0, len(changed), 256):
                part = changed[first : first + 256]
                await room.tx([(page * _PAGE, os.urandom(64)) for page in part])
            before = time.perf_counter()
            await room.rollback(good)
            took.append(time.perf_counter() - before)
        half, most = statistics.median(took) * 1000, quantile(took, 0.99) * 1000
        what = f"rollback of {len(changed):,} changed pages of {pages:,}"
        client.out.say(f"{what:<54} p50 {half:.3g} ms, p99 {most:.3g} ms")
        _print(client, f"rollback_{pages}_pages_15pct_p50", half, "ms")
        _print(client, f"rollback_{pages}_pages_15pct_p99", most, "ms")
        await room.unpin(good)
