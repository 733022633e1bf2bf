"""`lastgood bench`: measures the throughput and latency of a cluster from one client process."""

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
from lastgood_server.tools.cli.argument_types import Integer
from lastgood_server.tools.cli.client import Client, client_options

_VALUE_BYTES: Final = 256
_PAGE_BYTES: Final = 4096
_WORKER_PAGE_STRIDE: Final = 31  # makes the workers start on different pages
_WRITES_IN_FLIGHT: Final = (1, 16, 64, 256)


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
    benchmarks: dict[str, Callable[[Client, lastgood.Store, float, int], Awaitable[None]]] = {
        "writes": _measure_writes,
        "reads": _measure_reads,
        "snapshots": _measure_snapshots,
        "rollback": _measure_rollbacks,
    }
    names = [name.strip() for name in only.split(",")] if only else list(benchmarks)
    unknown_names = [name for name in names if name not in benchmarks]
    if unknown_names:
        raise click.UsageError(f"unknown benchmark {', '.join(unknown_names)}; choose from {', '.join(benchmarks)}")

    async def run_benchmarks(store: lastgood.Store) -> None:
        for name in names:
            await benchmarks[name](client, store, seconds, pages)

    # `fast_loop` selects uvloop.
    client.run(
        run_benchmarks, fast_loop=True, status_message=f"measuring; each line takes {seconds:g} s or a little more"
    )


def _print_json_metric(client: Client, name: str, value: float, unit: str) -> None:
    if client.out.as_json:
        client.out.line({"name": name, "value": value, "unit": unit}, text="")


async def timed(
    seconds: float, in_flight: int, call: Callable[[int, int], Awaitable[object]]
) -> tuple[float, list[float]]:
    """Runs `in_flight` workers that repeatedly await `call(worker, call_number)` for the given time.

    Returns the number of calls per second and the latency of each call. The first error is propagated.
    """
    latencies_s: list[float] = []
    clock = time.perf_counter
    started_s = clock()
    deadline_s = started_s + seconds

    async def run_worker(worker: int) -> None:
        call_number = 0
        while (call_started_s := clock()) < deadline_s:
            await call(worker, call_number)
            latencies_s.append(clock() - call_started_s)
            call_number += 1

    await asyncio.gather(*(run_worker(worker) for worker in range(in_flight)))
    return len(latencies_s) / (clock() - started_s), latencies_s


def quantile(values: list[float], fraction: float) -> float:
    sorted_values = sorted(values)
    return (
        sorted_values[min(len(sorted_values) - 1, int(fraction * len(sorted_values)))]
        if sorted_values
        else float("nan")
    )


def _print_result(client: Client, name: str, description: str, calls_per_s: float, latencies_s: list[float]) -> None:
    """Prints a result as one line of text or, with --json, as three metrics."""
    p50_ms = quantile(latencies_s, 0.5) * 1000
    p99_ms = quantile(latencies_s, 0.99) * 1000
    client.out.say(f"{description:<42} {calls_per_s:>9,.0f}/s   p50 {p50_ms:.3g} ms, p99 {p99_ms:.3g} ms")
    _print_json_metric(client, f"{name}_per_s", calls_per_s, "1/s")
    _print_json_metric(client, f"{name}_p50", p50_ms, "ms")
    _print_json_metric(client, f"{name}_p99", p99_ms, "ms")


@asynccontextmanager
async def _temporary_space(store: lastgood.Store, benchmark_name: str) -> AsyncIterator[lastgood.Space]:
    space = await store.space(f"bench-{benchmark_name}-{secrets.token_hex(4)}", create=True)
    try:
        yield space
    finally:
        await space.delete()


async def _measure_writes(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    value = os.urandom(_VALUE_BYTES)
    async with _temporary_space(store, "writes") as space:
        await space.write(0, value)
        for in_flight in _WRITES_IN_FLIGHT:
            calls_per_s, latencies_s = await timed(
                seconds,
                in_flight,
                lambda worker, call_number: space.write(
                    (worker * _WORKER_PAGE_STRIDE + call_number) % 1024 * _PAGE_BYTES, value
                ),
            )
            description = f"writes of {_VALUE_BYTES} B, {in_flight} in flight"
            _print_result(
                client, f"writes_{_VALUE_BYTES}B_{in_flight}_in_flight", description, calls_per_s, latencies_s
            )


async def _measure_reads(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    async with _temporary_space(store, "reads") as space:
        await space.write(0, os.urandom(64 * _PAGE_BYTES))
        for in_flight in (1, 64):
            calls_per_s, latencies_s = await timed(
                seconds,
                in_flight,
                lambda worker, call_number: space.read_version((worker + call_number) % 64 * _PAGE_BYTES, _VALUE_BYTES),
            )
            description = f"linearizable reads, {in_flight} in flight"
            _print_result(
                client,
                f"linearizable_reads_{_VALUE_BYTES}B_{in_flight}_in_flight",
                description,
                calls_per_s,
                latencies_s,
            )


async def _measure_snapshots(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    async with _temporary_space(store, "snapshots") as space:
        await space.write(0, os.urandom(256 * _PAGE_BYTES))
        await space.snapshot()

        async def write_and_snapshot(worker: int, call_number: int) -> None:
            # The write is not awaited, so that it is pipelined with the snapshot.
            space.write((worker * _WORKER_PAGE_STRIDE + call_number) % 256 * _PAGE_BYTES, os.urandom(8))
            await space.snapshot(kind="incremental")

        calls_per_s, latencies_s = await timed(seconds, 64, write_and_snapshot)
        _print_result(
            client,
            "snapshots_1_page_64_in_flight",
            "writes with a snapshot each, 64 in flight",
            calls_per_s,
            latencies_s,
        )


async def _measure_rollbacks(client: Client, store: lastgood.Store, seconds: float, pages: int) -> None:
    """Measures the latency of rollbacks. Before each one, it changes every seventh page (about 15%)."""
    chunk = os.urandom(1 << 20)
    async with _temporary_space(store, "rollback") as space:
        await asyncio.gather(*(space.write(offset, chunk) for offset in range(0, pages * _PAGE_BYTES, len(chunk))))
        snapshot = await space.snapshot("good", pin=True)
        latencies_s: list[float] = []
        deadline_s = time.perf_counter() + seconds
        while time.perf_counter() < deadline_s or len(latencies_s) < 3:
            changed_pages = range(0, pages, 7)
            for start in range(0, len(changed_pages), 256):
                batch = changed_pages[start : start + 256]
                await space.tx([(page * _PAGE_BYTES, os.urandom(64)) for page in batch])
            started_s = time.perf_counter()
            await space.rollback(snapshot)
            latencies_s.append(time.perf_counter() - started_s)
        p50_ms = statistics.median(latencies_s) * 1000
        p99_ms = quantile(latencies_s, 0.99) * 1000
        description = f"rollback of {len(changed_pages):,} changed pages of {pages:,}"
        client.out.say(f"{description:<54} p50 {p50_ms:.3g} ms, p99 {p99_ms:.3g} ms")
        _print_json_metric(client, f"rollback_{pages}_pages_15pct_p50", p50_ms, "ms")
        _print_json_metric(client, f"rollback_{pages}_pages_15pct_p99", p99_ms, "ms")
        await space.unpin(snapshot)
