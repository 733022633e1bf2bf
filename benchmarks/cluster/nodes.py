"""T10, T13: a new leader after SIGKILL and after silent cuts, and a killed node's way back."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable

import aiohttp
import uvloop

import lastgood
from benchmarks.harness import MIB, Report, fill_content, leader_of, local_cluster
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.local import LocalCluster, LocalNode, NotReady
from lastgood_server.tools.probe import cluster_view, wait_until


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with local_cluster(folder) as cluster:
        uvloop.run(fill_content(cluster.endpoints, (1024 if full else 128) * MIB))
        kills = [_kill_leader(cluster) for _ in range(max(3, report.runs))]
        report.add("first_write_after_leader_sigkill", [first for first, _ in kills], "s")
        report.add("killed_node_ready_again", [ready for _, ready in kills], "s")
    with Fabric() as fabric, local_cluster(folder, fabric=fabric) as cluster:

        def others(leader: str) -> list[str]:
            return [other for other in cluster.ids if other != leader]

        cuts: dict[str, Callable[[str], None]] = {
            "cut_both_ways": fabric.isolate,
            "cut_outgoing": lambda leader: fabric.cut_pairs((leader, other) for other in others(leader)),
            "cut_incoming": lambda leader: fabric.cut_pairs((other, leader) for other in others(leader)),
            "sigstop": cluster.pause,
        }
        for name, cut in cuts.items():
            runs = []
            for _ in range(max(3, report.runs)):
                leader = leader_of(cluster)
                runs.append(uvloop.run(_silence_leader(cluster, leader, cut)))
                fabric.heal()
                cluster.resume(leader.id)
                _wait_until_whole(cluster)
            report.add(f"election_after_{name}", [run["election"] for run in runs], "s")
            for waiter in ("sdk", "sdk_at_follower", "forwarded"):
                report.add(f"{waiter}_beyond_election_{name}", [run[waiter] - run["election"] for run in runs], "s")


def _wait_until_whole(cluster: LocalCluster) -> None:
    def whole(url: str) -> bool:
        view = cluster_view(url)
        return view is not None and all(node["safe_to_restart"] for node in view["nodes"])

    if not wait_until(lambda: all(map(whole, cluster.endpoints)), timeout_s=30):
        raise NotReady("the former leader did not come back")


async def _silence_leader(cluster: LocalCluster, leader: LocalNode, cut: Callable[[str], None]) -> dict[str, float]:
    """Seconds from the cut until another node leads, and until a write is acknowledged: of a client that was at the
    leader, of one that knows only a follower, and of plain HTTP at a follower, repeated with its key."""
    followers = [url for url in cluster.endpoints if url != leader.http]
    async with (
        lastgood.connect([leader.http, *followers]) as store,
        lastgood.connect(followers[0]) as beside,
        aiohttp.ClientSession() as http,
    ):
        room, same_room = await store.space("probe", create=True), await beside.space("probe")
        term = (await store.cluster()).term

        async def forwarded() -> None:
            key = {"Idempotency-Key": os.urandom(8).hex()}
            while True:
                async with http.put(f"{followers[1]}/v1/spaces/probe/data?offset=0", data=b"x", headers=key) as answer:
                    if answer.status not in (503, 504):
                        return answer.raise_for_status()

        async def elected(url: str) -> None:
            async with http.get(f"{url}/v1/cluster/leader?after_term={term}&wait=30s") as answer:
                answer.raise_for_status()

        async def took(work: Awaitable[object]) -> float:
            await work
            return time.perf_counter() - began

        await asyncio.gather(room.write(0, b"x"), same_room.write(0, b"x"), forwarded())
        cut(leader.id)
        began = time.perf_counter()
        waits = (room.write(0, b"y"), same_room.write(0, b"y"), forwarded(), *map(elected, followers))
        sdk, at_follower, passed_on, *known = await asyncio.gather(*map(took, waits))
    return {"election": min(known), "sdk": sdk, "sdk_at_follower": at_follower, "forwarded": passed_on}


def _kill_leader(cluster: LocalCluster) -> tuple[float, float]:
    """Seconds from the kill to the next acknowledged write, and from the restart to readiness."""
    leader = leader_of(cluster)
    first = uvloop.run(_first_write(cluster, leader))
    before = time.perf_counter()
    cluster.restart(leader.id)
    cluster.wait_ready(node_ids=[leader.id])
    return first, time.perf_counter() - before


async def _first_write(cluster: LocalCluster, leader: LocalNode) -> float:
    """A client that was busy with the leader goes on elsewhere by itself."""
    async with lastgood.connect([leader.http, *cluster.endpoints]) as store:
        room = await store.space("probe", create=True)
        for number in range(100):
            await room.write(0, b"%d" % number)
        killed = time.perf_counter()
        os.kill(leader.pid or 0, 9)
        await room.write(0, os.urandom(8))
        took = time.perf_counter() - killed
    await asyncio.to_thread(cluster.kill, leader.id)  # waits until it is gone
    return took
