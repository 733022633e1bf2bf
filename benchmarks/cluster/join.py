"""T7: an EMPTY node joins a cluster that holds something: added, started, installed, made a voter."""

import time

import uvloop

import lastgood
from benchmarks.harness import MIB, Report, fill_content, local_cluster, processor_s
from lastgood_server.tools.local import LocalCluster, LocalNode, NotReady
from lastgood_server.tools.probe import wait_until

# A journal that is gone long before the space is full, so that replaying it is no way back.
SETTINGS = {"journal_bytes_max": 16 * MIB, "checkpoint_bytes": 8 * MIB}
TIMEOUT_S = 120.0
LOOK_S = 0.01


def run(report: Report, folder: str | None, *, full: bool) -> None:
    total = (1024 if full else 128) * MIB
    with local_cluster(folder, settings=SETTINGS) as cluster:
        members = cluster.endpoints
        index = uvloop.run(fill_content(members, total))
        node = cluster.node(cluster.add_node())
        uvloop.run(add_member(members, node))
        name = f"join_{total // MIB}MiB"
        senders = [member for member in cluster.nodes if member.id != node.id]
        before = sum(map(processor_s, senders))
        started = time.perf_counter()
        took, transferring = come_back(cluster, node.id, index)
        spent = {"senders": sum(map(processor_s, senders)) - before, "receiver": processor_s(cluster.node(node.id))}
        uvloop.run(until_it_votes(members, node))
        votes = time.perf_counter() - started
        report.add(f"{name}_ready_after_start", [took], "s")
        report.add(f"{name}_votes_after_start", [votes], "s")
        for role, seconds in spent.items():
            report.add(f"{name}_processor_time_of_{role}", [seconds], "s")
        moved = sum(one.done_bytes for one in uvloop.run(incoming_transfers(node.http))) / 1e6
        report.add(f"{name}_rate", [moved / transferring], "MB/s")
        report.add(f"{name}_rate_with_process_start", [moved / took], "MB/s")


async def add_member(endpoints: list[str], node: LocalNode) -> lastgood.Member:
    async with lastgood.connect(endpoints) as store:
        return await store.add_member(node.id, raft=node.raft, bulk=node.bulk, http=node.http)


async def until_it_votes(endpoints: list[str], node: LocalNode) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while (await add_member(endpoints, node)).role != "voter":  # the same again only tells
        if time.monotonic() > deadline:
            raise NotReady(f"{node.id} is no voter after {TIMEOUT_S:.0f} s")
        time.sleep(LOOK_S)


def come_back(cluster: LocalCluster, follower: str, index: int) -> tuple[float, float]:
    """Seconds from the start of the process until it is ready and has applied `index`, and of that with a transfer."""
    started = time.perf_counter()
    cluster.restart(follower)
    url = cluster.node(follower).http
    seen: list[float] = []

    def there() -> bool:
        applied, transferring = uvloop.run(_state(url))
        if transferring:
            seen.append(time.perf_counter())
        return applied >= index

    if not wait_until(there, timeout_s=TIMEOUT_S):
        raise NotReady(f"{follower} did not reach index {index} within {TIMEOUT_S:.0f} s")
    end = time.perf_counter()
    cluster.wait_ready(node_ids=[follower])
    return time.perf_counter() - started, end - (seen[0] if seen else started)


async def _state(url: str) -> tuple[int, bool]:
    """Its own applied index (0 while it does not answer or installs), and whether a transfer has begun."""
    timing = lastgood.Timing(timeout_s=1.0, unreachable_s=0.05, connect_s=0.3)
    async with lastgood.connect(url, timing=timing) as store:
        begun = False
        try:
            begun = bool(await store.transfers())
            room = await store.space_info("content", stale=True)
            got = await lastgood.Space(store, room).read_version(0, 1, stale=True)
        except lastgood.LastgoodError:
            return 0, begun
        return got.index or 0, begun


async def incoming_transfers(url: str) -> list[lastgood.Transfer]:
    async with lastgood.connect(url) as store:
        return [one for one in await store.transfers() if one.direction == "in"]
