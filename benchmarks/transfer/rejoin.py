"""T7 on lastgood: an empty node takes the place of another, alone and beside client writes; heartbeats are watched.

As with etcd: the old member is removed, an empty one added and started; timed from the start of its process, and from
the first sign of the transfer.
"""

import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import uvloop

import lastgood
from benchmarks.cluster.join import SETTINGS, add_member, until_it_votes
from benchmarks.harness import MIB, fill_content, leader_of, local_cluster
from benchmarks.transfer.measures import CALM_S, SETTLE_S, TIMEOUT_S, Onlooker, Results, Writes
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.cluster.config import NodeConfig, Peer
from lastgood_server.tools.local import LocalCluster, LocalNode


@contextmanager
def watched_cluster(folder: str | None) -> Iterator[tuple[LocalCluster, Fabric]]:
    """Three nodes whose Raft links go through proxies that time them; bulk and HTTP are direct."""
    with Fabric() as fabric:

        def peers_of(node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
            own = {node.id: node for node in nodes}
            return [
                Peer(peer.id, peer.raft, own[peer.id].bulk, own[peer.id].http)
                for peer in fabric.peers_of(node_id, nodes)
            ]

        with local_cluster(folder, fabric=fabric, settings=SETTINGS, peers_of=peers_of) as cluster:
            yield cluster, fabric


@dataclass
class Rejoins:
    """Values of each run; times in milliseconds, rates in MB/s."""

    rates: list[float] = field(default_factory=list)
    with_start: list[float] = field(default_factory=list)
    lateness: list[float] = field(default_factory=list)
    without: list[float] = field(default_factory=list)
    during: list[float] = field(default_factory=list)


def run(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints the figures `rejoin_lastgood_…`."""
    alone, beside = Rejoins(), Rejoins()
    with watched_cluster(folder) as (cluster, fabric):
        uvloop.run(fill_content(cluster.endpoints, size_mib * MIB))
        for _ in range(results.runs):
            _rejoin(results, cluster, fabric, alone, writing=False)
            _rejoin(results, cluster, fabric, beside, writing=True)
    name = f"rejoin_lastgood_{size_mib}MiB"
    results.add(f"{name}_rate", alone.rates, "MB/s")
    results.add(f"{name}_rate_with_process_start", alone.with_start, "MB/s")
    results.add(f"{name}_rate_beside_writes", beside.rates, "MB/s")
    results.add(f"{name}_heartbeat_late_max", alone.lateness + beside.lateness, "ms")
    results.add(f"{name}_write_p99_without", beside.without, "ms")
    results.add(f"{name}_write_p99_during", beside.during, "ms")
    results.ratio(f"{name}_write_p99_ratio", f"{name}_write_p99_during", f"{name}_write_p99_without")


def _rejoin(results: Results, cluster: LocalCluster, fabric: Fabric, found: Rejoins, *, writing: bool) -> None:
    """One member goes, an empty one comes; with four clients that write all the while, if `writing`."""
    leader = leader_of(cluster).id
    other, gone = [node_id for node_id in cluster.ids if node_id != leader]
    if not gone.startswith("n") or int(gone[1:]) < int(other[1:]):
        other, gone = gone, other  # the newest goes, so that a proxied link stays
    fresh = _replace(cluster, gone)
    with Writes([node.http for node in cluster.nodes if node.id != fresh.id]) if writing else nullcontext() as writes:
        calm = time.perf_counter()
        time.sleep(CALM_S)
        if writes is not None:
            found.without.append(writes.p99_ms(calm + SETTLE_S, time.perf_counter()))
        fabric.forget_silence(leader, other, "raft")
        started = time.perf_counter()
        cluster.restart(fresh.id)
        seen = Onlooker(fresh.http).wait()
        silence = fabric.longest_silence_s(leader, other, "raft")
    found.lateness.append(max(0.0, silence * 1000 - NodeConfig.heartbeat_ms))
    if writes is not None:
        found.during.append(writes.p99_ms(seen.begun, seen.ended))
        if writes.errors:
            results.note(f"rejoin_lastgood: {writes.errors} writes failed beside the install")
    moved = (seen.row or {})["done_bytes"] / 1e6
    found.rates.append(moved / seen.seconds)
    found.with_start.append(moved / (seen.ended - started))
    cluster.wait_ready(timeout_s=TIMEOUT_S)
    uvloop.run(until_it_votes(cluster.endpoints, fresh))


def _replace(cluster: LocalCluster, gone: str) -> LocalNode:
    """Stops and removes one member, wipes it, adds an empty one that has not been started."""
    folder = Path(cluster.node(gone).data)
    cluster.stop([gone])
    uvloop.run(_remove(cluster.endpoints, gone))
    cluster.forget(gone)
    shutil.rmtree(folder, ignore_errors=True)
    fresh = cluster.node(cluster.add_node())
    uvloop.run(add_member([node.http for node in cluster.nodes if node.id != fresh.id], fresh))
    return fresh


async def _remove(endpoints: list[str], node_id: str) -> None:
    async with lastgood.connect(endpoints) as store:
        await store.remove_member(node_id)
