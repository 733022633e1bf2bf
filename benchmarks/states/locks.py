"""Measures what many idle locks cost, how soon they are free after a kill, and the handover of a lock beside etcd's.

A handover lasts from the start of a release until the waiting process runs its block. Both stores have three nodes.
etcd's Lock service is called on its leader, by a client that uses very little CPU time.
"""

import asyncio
import multiprocessing
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, Final

import uvloop

import lastgood
from benchmarks.etcd_nodes import EtcdNodes, missing
from benchmarks.grpc_load import UnaryClient, bytes_field, message, numbers_message
from benchmarks.harness import (
    Report,
    leader_of,
    local_cluster,
    machine,
    options,
    processor_s,
    processor_s_of,
    processor_s_with_children,
)
from lastgood.api.locks import ListLocks
from lastgood.client.files import in_parallel
from lastgood_server.tools.local import LocalCluster

PREFIX: Final = "match:"
HANDOVER_NAME: Final = "handover"
HOLDER_S: Final = 10.0
SETTLE_S: Final = 5.0
POLLS: Final = 20  # per run
HANDOVERS: Final = 50  # per run
START_WAITING_S: Final = 0.05  # enough for the other process to begin its wait
ETCD_LEASE_S: Final = 3600

type Locker = Callable[[], AbstractAsyncContextManager[Any]]
type OpenLocker = Callable[[], AbstractAsyncContextManager[Locker]]


def _run_child(work: Callable[[Connection], Awaitable[None]], pipe: Connection) -> None:
    async def run() -> None:
        await work(pipe)

    uvloop.run(run())


@contextmanager
def _child(work: Callable[[Connection], Awaitable[None]]) -> Iterator[tuple[BaseProcess, Connection]]:
    """Runs `work` in another process, which is killed after the block."""
    pipe, child_pipe = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_run_child, args=(work, child_pipe))
    process.start()
    child_pipe.close()
    try:
        yield process, pipe
    finally:
        process.kill()
        process.join()


async def _hold_all(endpoints: list[str], names: list[str], pipe: Connection) -> None:
    held_names: list[str] = []

    async def hold(name: str) -> None:
        async with store.lock(name, holder_s=HOLDER_S):
            held_names.append(name)
            if len(held_names) == len(names):
                pipe.send(None)
            await asyncio.Future()

    async with lastgood.connect(endpoints) as store:
        await asyncio.gather(*map(hold, names))


async def _idle_percent(report: Report, cpu_clocks: list[Callable[[], float]]) -> list[list[float]]:
    """Returns the use of a core in each run, for each clock."""
    await asyncio.sleep(SETTLE_S)
    runs = []
    for _ in range(report.runs):
        before_s = [clock() for clock in cpu_clocks]
        await asyncio.sleep(report.seconds)
        runs.append([100 * (clock() - s) / report.seconds for clock, s in zip(cpu_clocks, before_s, strict=True)])
    return [list(values) for values in zip(*runs, strict=True)]


async def _measure_many_locks(report: Report, cluster: LocalCluster, count: int) -> None:
    names = [f"{PREFIX}{number}" for number in range(count)]
    leader = leader_of(cluster)
    leader_clock = partial(processor_s, leader)
    async with lastgood.connect(cluster.endpoints) as store:

        async def poll() -> int:
            return len([row async for row in store.states(PREFIX, 'status = "running"', unlocked=True)])

        def cluster_cpu_s() -> float:
            return sum(map(processor_s_with_children, cluster.nodes))

        await in_parallel(names, 64, lambda name: store.put(name, {"status": "running"}))
        report.add("leader_idle_without_locks", (await _idle_percent(report, [leader_clock]))[0], "%")
        with _child(partial(_hold_all, cluster.endpoints, names)) as (holder, pipe):
            await asyncio.to_thread(pipe.recv)
            first_index = (await store.cluster()).commit_index
            on_leader, in_client = await _idle_percent(report, [leader_clock, partial(processor_s_of, holder.pid or 0)])
            report.add("leader_idle_with_locks", on_leader, "%")
            report.add("holder_idle", in_client, "%")
            report.add("log_entries_while_idle", [(await store.cluster()).commit_index - first_index], "entries")

            polls_ms = []
            for _ in range(report.runs):
                before_s = cluster_cpu_s()
                if any([await poll() for _ in range(POLLS)]):
                    raise RuntimeError("the holder has lost locks")
                polls_ms.append(1000 * (cluster_cpu_s() - before_s) / POLLS)
            report.add("poll_cpu_of_all_nodes", polls_ms, "ms")

            killed_at = time.monotonic()
            holder.kill()
            while await store.ask(ListLocks(prefix=PREFIX, limit=1)):
                await asyncio.sleep(0.02)
            report.add("free_after_kill_beyond_holder_s", [time.monotonic() - killed_at - HOLDER_S], "s")


@asynccontextmanager
async def _lastgood_locker(endpoints: list[str]) -> AsyncIterator[Locker]:
    async with lastgood.connect(endpoints) as store:
        yield partial(store.lock, HANDOVER_NAME)


@asynccontextmanager
async def _etcd_locker(port: int) -> AsyncIterator[Locker]:
    transport, client = await asyncio.get_running_loop().create_connection(UnaryClient, "127.0.0.1", port)
    lease = os.getpid()

    @asynccontextmanager
    async def lock() -> AsyncIterator[None]:
        request = message(HANDOVER_NAME.encode()) + numbers_message({2: lease})
        key = bytes_field(await client.call("/v3lockpb.Lock/Lock", request), 2)
        yield
        await client.call("/v3lockpb.Lock/Unlock", message(key))

    try:
        await client.call("/etcdserverpb.Lease/LeaseGrant", numbers_message({1: ETCD_LEASE_S, 2: lease}))
        yield lock
    finally:
        transport.close()


async def _take_over_on_request(open_locker: OpenLocker, pipe: Connection) -> None:
    async with open_locker() as lock:
        acquired_at = 0.0
        while True:
            pipe.send(acquired_at)
            await asyncio.to_thread(pipe.recv)
            async with lock():
                acquired_at = time.monotonic()


async def _measure_handovers(report: Report, open_lockers: dict[str, OpenLocker]) -> None:
    """The stores take turns, so that other load on the machine affects them alike."""
    times_s: dict[str, list[float]] = {name: [] for name in open_lockers}
    async with AsyncExitStack() as stack:
        contestants = []
        for name, open_locker in open_lockers.items():
            _, pipe = stack.enter_context(_child(partial(_take_over_on_request, open_locker)))
            await asyncio.to_thread(pipe.recv)
            contestants.append((name, await stack.enter_async_context(open_locker()), pipe))
        for name, lock, pipe in contestants * (report.runs * HANDOVERS):
            async with lock():
                pipe.send(None)
                await asyncio.sleep(START_WAITING_S)
                released_at = time.monotonic()
            times_s[name].append(await asyncio.to_thread(pipe.recv) - released_at)
    for name, times in times_s.items():
        report.times(name, [times[start : start + HANDOVERS] for start in range(0, len(times), HANDOVERS)])


def main(arguments: list[str]) -> int:
    parser = options("locks", __doc__, "locks.json")
    parser.add_argument("--count", type=int, default=10_000, help="of idle locks (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each idle run (default %(default)s)")
    given = parser.parse_args(arguments)
    report = Report(seconds=given.seconds, runs=given.runs)
    machine(report)
    with local_cluster(given.folder) as cluster:
        with ExitStack() as stack:
            open_lockers: dict[str, OpenLocker] = {"handover": partial(_lastgood_locker, cluster.endpoints)}
            if lacking := missing():
                report.note(f"{lacking}: nothing to compare with")
            else:
                etcd = stack.enter_context(EtcdNodes(given.folder))
                open_lockers["etcd_handover"] = partial(_etcd_locker, etcd.client[etcd.leader()])
            uvloop.run(_measure_handovers(report, open_lockers))
        uvloop.run(_measure_many_locks(report, cluster, given.count))
    machine(report)
    report.save(given.results)
    return 0
