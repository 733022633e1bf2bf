"""Measures whether the memory and the disk use of a session store reach a steady state. Prints a row each minute.

Each login puts a new session with a TTL, whatever became of earlier logins. Columns: `us` is the first node's CPU time
per login, `p99 ms` the latency of a login, and memory and files are in MiB.

Expired sessions are retained for an undo until the cluster has 262,144 deleted spaces, which takes ten minutes at the
default rate. The archive grows until it reaches `archive_bytes`, so a short run needs a low limit.
"""

import argparse
import asyncio
import os
import time
from collections import Counter
from itertools import count
from typing import Final

import uvloop

import lastgood
from benchmarks.harness import disk_mib, local_cluster, made_folder, processor_s, quantile, resident_mib
from benchmarks.scale.steady import FILES, TICK_S, setting, show
from lastgood_server.tools.local import LocalCluster

PREFIX: Final = "session:"
COLUMNS: Final = ("time", "logins/s", "p99 ms", "us", "private", "disk", *FILES, "failed")
GROWTH_MAX: Final = 0.05  # of the peak, from one quarter of the run to the next
QUARTERS: Final = 4


class Logins:
    """Puts sessions at a fixed rate."""

    def __init__(self, store: lastgood.Store, per_s: float, ttl_s: float) -> None:
        self._store = store
        self._per_s = per_s
        self._ttl_s = ttl_s
        self.latencies_s: list[float] = []
        self.errors: Counter[str] = Counter()

    async def run(self) -> None:
        started_at = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in count():
                if time.monotonic() < started_at + number / self._per_s:
                    await asyncio.sleep(max(TICK_S, started_at + number / self._per_s - time.monotonic()))
                group.create_task(self._log_in(number))

    async def _log_in(self, number: int) -> None:
        session = {"user": number, "csrf": os.urandom(32).hex(), "roles": ["player"], "at": time.time()}
        started_at = time.monotonic()
        try:
            await self._store.put(PREFIX + os.urandom(16).hex(), session, ttl=self._ttl_s)
        except lastgood.LastgoodError as error:
            self.errors[error.code] += 1
        else:
            self.latencies_s.append(time.monotonic() - started_at)


def report_growth(name: str, sizes_mib: list[float]) -> bool:
    """Compares peaks, because checkpoints make the sizes oscillate. Returns whether the size is steady."""
    rows = len(sizes_mib) // QUARTERS
    earlier_mib, last_mib = max(sizes_mib[-2 * rows : -rows]), max(sizes_mib[-rows:])
    is_steady = last_mib <= earlier_mib * (1 + GROWTH_MAX)
    verdict = "is steady" if is_steady else "still grows"
    print(f"# {name} {verdict}: its peak is {earlier_mib:.0f} MiB in the third quarter, and {last_mib:.0f} in the last")
    return is_steady


async def measure(cluster: LocalCluster, options: argparse.Namespace) -> bool:
    """Returns whether all logins succeeded, and memory and disk use are steady."""
    node = cluster.nodes[0]
    memory_mib: list[float] = []
    disk_use_mib: list[float] = []
    async with lastgood.connect(cluster.endpoints) as store, asyncio.TaskGroup() as group:
        logins = Logins(store, options.rate, options.ttl)
        load = group.create_task(logins.run())
        show(*COLUMNS)
        started_at, previous_cpu_s = time.monotonic(), processor_s(node)
        for row in range(1, round(options.minutes * 60 / options.row) + 1):
            await asyncio.sleep(started_at + row * options.row - time.monotonic())
            latencies_s, logins.latencies_s = logins.latencies_s, []
            cpu_s = processor_s(node)
            files = await asyncio.to_thread(disk_mib, node)
            memory_mib.append(resident_mib(node))
            disk_use_mib.append(files.total())
            show(
                "{}:{:02}".format(*divmod(round(row * options.row), 60)), round(len(latencies_s) / options.row),
                round(1000 * quantile(latencies_s, 0.99)) if latencies_s else "-",
                round(1e6 * (cpu_s - previous_cpu_s) / max(len(latencies_s), 1)), round(memory_mib[-1]), files.total(),
                *(files[kind] for kind in FILES), logins.errors.total(),
            )  # fmt: skip
            previous_cpu_s = cpu_s
        load.cancel()
        session_count = len(await store.spaces(PREFIX))
    print(f"# {session_count:,} sessions exist at the end; rate times TTL is {options.rate * options.ttl:,.0f}")
    for code, times in logins.errors.most_common():
        print(f"# {times:,} logins failed with {code}")
    return all([report_growth("memory", memory_mib), report_growth("disk use", disk_use_mib), not logins.errors])


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks sessions", description=__doc__)
    parser.add_argument("--minutes", type=float, default=40, help="(default %(default)s)")
    parser.add_argument("--rate", type=float, default=500, help="logins per second (default %(default)s)")
    parser.add_argument("--ttl", type=float, default=60, metavar="SECONDS", help="(default %(default)s)")
    parser.add_argument("--row", type=float, default=60, metavar="SECONDS", help="for a row (default %(default)s)")
    parser.add_argument("--nodes", type=int, default=1, help="figures are those of the first (default %(default)s)")
    parser.add_argument("--set", type=setting, action="append", default=[], metavar="NAME=VALUE", help="of the nodes")
    parser.add_argument("--folder", type=made_folder, default=None, help="where the data goes")
    options = parser.parse_args(arguments)
    if min(options.rate, options.ttl, options.row) <= 0 or options.row * QUARTERS > options.minutes * 60:
        parser.error(f"--rate, --ttl and --row must be positive, and {QUARTERS} rows must fit into --minutes")
    with local_cluster(options.folder, nodes=options.nodes, env=dict(options.set)) as cluster:
        return 0 if uvloop.run(measure(cluster, options)) else 1
