"""A new member receives a large archive while rooms are saved. A partition interrupts the copy halfway."""

import asyncio
import os
import random
import time
from contextlib import suppress
from hashlib import blake2b

import uvloop

import lastgood
from benchmarks.harness import MIB, Report, local_cluster, machine, options, resident_mib
from lastgood_server.cluster.config import load_config
from lastgood_server.tools.local import LocalCluster, LocalNode
from lastgood_server.tools.probe import fetch

ROOMS, ROOM_BYTES, CHANGE_BYTES = 200, 100_000, 50_000
SAVES_PER_S, PARTITION_S, CHECKED = 100, 10.0, 200
SETTINGS = {"archive_bytes": 4096 * MIB, "election_ms_min": 1500, "election_ms_max": 2500, "leader_fallback_ms": 5000}

Digests = dict[tuple[str, int], bytes]


def metric(node: LocalNode, name: str) -> float:
    reply = fetch(node.http, "/metrics", timeout_s=30)
    lines = [] if reply is None else reply.body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"lastgood_{name} "))


async def fill(endpoints: list[str], nbytes: int) -> Digests:
    """Overwrites rooms with random bytes, which do not compress."""
    digests: Digests = {}
    turns = asyncio.Semaphore(8)

    async def play(store: lastgood.Store, name: str) -> None:
        room = await store.space(name, create=True, policy={"undo_bytes": 2 * ROOM_BYTES})
        await room.write(0, content := os.urandom(ROOM_BYTES))
        for _ in range(-(-nbytes // (ROOMS * CHANGE_BYTES))):
            async with turns:
                written = await room.write(0, change := os.urandom(CHANGE_BYTES))
            digests[name, written.lvc] = blake2b(change + content[CHANGE_BYTES:]).digest()

    async with lastgood.connect(endpoints, timeout_s=120) as store:
        await asyncio.gather(*(play(store, f"room-{number}") for number in range(ROOMS)))
    return digests


async def keep_saving(store: lastgood.Store, saves: list[int]) -> None:
    rooms = [await store.space(f"room-{number}") for number in range(ROOMS)]
    while True:
        some = random.sample(rooms, SAVES_PER_S // 10)
        await asyncio.gather(asyncio.sleep(0.1), *(room.write(0, os.urandom(200)) for room in some))
        saves[0] += len(some)


async def copy(cluster: LocalCluster, new: LocalNode, nbytes: int, report: Report) -> None:
    old = [node for node in cluster.nodes if node.id != new.id]
    async with lastgood.connect([node.http for node in old], timeout_s=120) as store:
        load = asyncio.create_task(keep_saving(store, saves := [0]))
        began_s, peaks_mib, was_cut = time.monotonic(), dict.fromkeys(cluster.ids, 0.0), False
        peers = load_config(str(cluster.folder / old[0].id / "node.toml"), {}).peers
        proxy = next(peer for peer in peers if peer.id == new.id)  # its own addresses would bypass the partition
        await store.add_member(new.id, raft=proxy.raft, bulk=proxy.bulk, http=proxy.http)
        while not was_cut or await asyncio.to_thread(metric, new, "history_incomplete"):
            await asyncio.sleep(0.25)
            peaks_mib = {node.id: max(peaks_mib[node.id], resident_mib(node)) for node in cluster.nodes}
            if not was_cut and await asyncio.to_thread(metric, new, "history_received_bytes_total") > nbytes / 2:
                cluster.proxies.partition([new.id], cluster.ids)
                await asyncio.sleep(1)
                before_bytes, was_cut = metric(new, "history_received_bytes_total"), True
                await asyncio.sleep(PARTITION_S - 1)
                if metric(new, "history_received_bytes_total") != before_bytes:
                    raise SystemExit("the partition did not stop the copy")
                cluster.proxies.partition([], cluster.ids)
        took_s = time.monotonic() - began_s
        load.cancel()
        with suppress(asyncio.CancelledError):
            await load
    sent_bytes = sum(metric(node, "history_sent_bytes_total") for node in old)
    report.add("copy_with_partition", [took_s], "s")
    report.add("saves_meanwhile", [saves[0] / took_s], "1/s")
    report.add("sent", [sent_bytes / MIB], "MiB")
    report.add("sent_twice", [(sent_bytes - metric(new, "history_received_bytes_total")) / MIB], "MiB")
    report.add("receiver_archive", [metric(new, "archive_bytes") / MIB], "MiB")
    report.add("receiver_peak_memory", [peaks_mib.pop(new.id)], "MiB")
    report.add("sender_peak_memory", [max(peaks_mib.values())], "MiB")


def main(words: list[str]) -> int:
    parser = options("history_copy", __doc__, "history-copy.json")
    parser.add_argument("--mib", type=int, default=1024, help="size of the archive (default 1024)")
    given = parser.parse_args(words)
    machine(report := Report(seconds=0, runs=1))
    with local_cluster(given.folder, settings=SETTINGS) as cluster:
        digests, members = uvloop.run(fill(cluster.endpoints, given.mib * MIB)), cluster.ids
        cluster.stop(grace_s=120)
        new_id = cluster.add_node()
        cluster.start(chaos=True)
        cluster.wait_ready(timeout_s=120, node_ids=members)
        uvloop.run(copy(cluster, new := cluster.node(new_id), given.mib * MIB, report))
        for name, lvc in random.sample([*digests], CHECKED):
            reply = fetch(new.http, f"/v1/spaces/{name}/data?consistency=stale&at=lvc:{lvc}", timeout_s=30)
            if reply is None or blake2b(reply.body).digest() != digests[name, lvc]:
                raise SystemExit(f"the new member lacks version {lvc} of {name}")
    report.save(given.results)
    return 0
