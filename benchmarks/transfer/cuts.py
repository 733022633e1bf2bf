"""T8 on lastgood: every case of chaos/transfer_cuts/cases.py, over proxies that count, at a known rate of the links."""

import statistics

import uvloop

import lastgood
from benchmarks.harness import MIB, local_cluster
from benchmarks.transfer.measures import Results
from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.chaos.transfer_cuts.cases import CASES, CaseOutcome, run_case
from lastgood_server.chaos.transfer_cuts.lag import SHORT_JOURNAL_SETTINGS, LaggingFollower, TransferTimeout
from lastgood_server.tools.local import LocalCluster

LINK_RATE = 32 * MIB  # bytes/s towards the receiver, all links together


def run(results: Results, folder: str | None, size_mib: int, *, link_rate: int = LINK_RATE) -> None:
    """Prints `cut_lastgood_CASE_…`: bytes twice, time to the first byte after the fault, rate after it over the rate
    of an install to which nothing happens."""
    with Fabric() as fabric, local_cluster(folder, fabric=fabric, settings=SHORT_JOURNAL_SETTINGS) as cluster:
        uvloop.run(_cases(results, cluster, fabric, size_mib, link_rate))


async def _cases(results: Results, cluster: LocalCluster, fabric: Fabric, size_mib: int, link_rate: int) -> None:
    calm_rate = 0.0
    async with (
        SingleAttemptClient({node.id: node.http for node in cluster.nodes}) as door,
        lastgood.connect(cluster.endpoints) as store,
    ):
        for number, case in enumerate(CASES.values()):
            outcomes: list[CaseOutcome] = []
            for turn in range(results.runs):
                seed = number * 100 + turn
                workload = Workload(door, seed=seed)
                arena = FaultDrill(cluster, fabric, workload, client=door, seconds=0, seed=seed, out=lambda text: None)
                lag = LaggingFollower(arena, store, (await arena.followers())[0], seed=seed)
                try:
                    outcomes.append(await run_case(case, lag, size_mib * MIB, rate=link_rate))
                    await lag.snapshot_roots()
                except TransferTimeout as error:
                    results.note(f"cut_lastgood_{case.name}: {error}")
            if case.fault_count == 0 and outcomes:
                calm_rate = statistics.median(outcome.rate or 0.0 for outcome in outcomes)
            _add(results, f"cut_lastgood_{case.name.replace('-', '_')}", outcomes, calm_rate)


def _add(results: Results, name: str, outcomes: list[CaseOutcome], calm_rate: float) -> None:
    results.add(f"{name}_sent_twice", [outcome.resent_bytes / 1e6 for outcome in outcomes], "MB")
    beside = [(outcome.wire_bytes - outcome.total_bytes) / 1e6 for outcome in outcomes]
    results.add(f"{name}_on_the_wire_beside_the_pages", beside, "MB")
    if outcomes and not outcomes[0].case.fault_count:
        results.add(f"{name}_rate", [outcome.rate / 1e6 for outcome in outcomes if outcome.rate], "MB/s")
        return
    first = [outcome.first_byte_s for outcome in outcomes if outcome.first_byte_s is not None]
    results.add(f"{name}_first_byte", [seconds * 1000 for seconds in first], "ms")
    if calm_rate:
        rates = [outcome.rate_after / calm_rate for outcome in outcomes if outcome.rate_after is not None]
        results.add(f"{name}_rate_after_over_uncut", rates, "x")
