"""Ten times what the cluster can do, for longer than the test does it: latencies, refusals, memory."""

import asyncio

import uvloop

import lastgood
from benchmarks.harness import Report, leader_of, local_cluster, resident_mib
from lastgood_server.chaos.clients import openloop
from lastgood_server.tools.local import LocalCluster

STREAMS = 32
TIMES = 10
PARTS = 6  # of the load, with a look at the memory after each


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with local_cluster(folder) as cluster:
        uvloop.run(_run(report, cluster, 300.0 if full else max(10.0, report.seconds)))


async def _run(report: Report, cluster: LocalCluster, seconds: float) -> None:
    async with lastgood.connect(cluster.endpoints) as store:
        for number in range(STREAMS):
            await store.space(f"load-{number}", create=True)
    leader = await asyncio.to_thread(leader_of, cluster)
    alone = await openloop.run(leader.http, streams=4, seconds=report.seconds, rate=None)
    memory = [resident_mib(leader)]
    for _ in range(PARTS):
        load = await openloop.run(leader.http, streams=STREAMS, seconds=seconds / PARTS, rate=TIMES * alone.rate(200))
        memory.append(resident_mib(leader))
    report.add("overload_capacity_alone", [alone.rate(200)], "writes/s")
    report.add("overload_offered", [TIMES * alone.rate(200)], "writes/s")
    report.add("overload_accepted", [load.rate(200)], "writes/s")
    report.add("overload_refused", [load.rate(429)], "writes/s")
    for status, name in ((200, "accepted"), (429, "refused")):
        report.add(f"overload_{name}_p50", [load.quantile(status, 0.5) * 1000], "ms")
        report.add(f"overload_{name}_p99", [load.quantile(status, 0.99) * 1000], "ms")
    report.add("overload_unanswered", [float(load.unanswered)], "writes")
    for part, resident in enumerate(memory):
        report.add(f"overload_leader_memory_after_{part * seconds / PARTS:.0f}_s", [resident], "MiB")
    report.note(f"the leader is {'still ' if cluster.leader() == leader.id else 'no longer '}{leader.id}")
