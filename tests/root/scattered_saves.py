"""Checks the disk writes of scattered saves. Run in namespaces: `python -m tests.root.scattered_saves ROOMS`."""

import asyncio
import random
import shutil
import sys
import tempfile
from pathlib import Path

import lastgood
from benchmarks.scale.disk_writes import create_rooms, mounted_disk, play, written_bytes
from benchmarks.scale.memory import for_each
from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import set_up_namespaces
from lastgood_server.tools.local import LocalCluster
from tests.system.users import metric, wait_until_journals_are_compacted
from tests.waiting import PATIENT, eventually

SETTINGS = PATIENT | {
    "archive_bytes": 0,
    "checkpoint_interval_ms": 8_000,
    "journal_bytes_max": 16 << 20,
    "request_timeout_ms": 60_000,
    "scrub_bytes_per_s": 1 << 30,
}
SAVES_PER_CHECKPOINT = 300
SAVE_BYTES_MAX = 50_000


async def check_saves(store: lastgood.Store, url: str, disk: NodeDisk, room_count: int, situation: str) -> None:
    async def save_and_checkpoint() -> None:
        await for_each(random.sample(range(room_count), SAVES_PER_CHECKPOINT), lambda number: play(store, number))
        index = (await store.cluster()).commit_index
        await eventually(lambda: metric(url, "checkpoint_index") >= index)

    await save_and_checkpoint()  # this also writes what the situation has left in the cache
    start_bytes = written_bytes(disk)
    for _ in range(2):
        await save_and_checkpoint()
    save_bytes = (written_bytes(disk) - start_bytes) // (2 * SAVES_PER_CHECKPOINT)
    print(f"after {situation}: {save_bytes} bytes per save")
    assert save_bytes <= SAVE_BYTES_MAX


async def check_third_node(cluster: LocalCluster, disk: NodeDisk, room_count: int) -> None:
    other_urls = [cluster.node("n1").http, cluster.node("n2").http]
    url = cluster.node("n3").http
    async with lastgood.connect(other_urls, timeout_s=120) as store:
        cluster.stop(["n3"])
        missed_index = (await store.cluster()).commit_index
        await create_rooms(store, room_count)
        await asyncio.to_thread(wait_until_journals_are_compacted, other_urls, missed_index)
        cluster.start(["n3"])
        await asyncio.to_thread(cluster.wait_ready, installed=True, timeout_s=120)
        await check_saves(store, url, disk, room_count, "a snapshot transfer")

        cluster.stop(["n3"])
        disk.remount()
        cluster.start(["n3"])
        await asyncio.to_thread(cluster.wait_ready, installed=True, timeout_s=120)
        await eventually(lambda: metric(url, "scrub_passes_total"))
        await check_saves(store, url, disk, room_count, "a restart of the machine")

        await store.snapshot_many(prefix="room-", label="good")
        await for_each(range(room_count), lambda number: play(store, number))
        assert (await store.rollback(prefix="room-", to="good")).changed == room_count
        await for_each(range(room_count), lambda number: store.get(f"room-{number}"))
        await check_saves(store, url, disk, room_count, "a rollback of all rooms")


def main(room_count: int) -> None:
    with tempfile.TemporaryDirectory() as root:
        cluster = LocalCluster.create(Path(root, "cluster"), nodes=3, settings=SETTINGS)
        data = Path(cluster.node("n3").data)
        with mounted_disk(Path(root, "image"), data) as disk:
            shutil.rmtree(data / "lost+found")
            with cluster.up():
                asyncio.run(check_third_node(cluster, disk, room_count))


if __name__ == "__main__":
    set_up_namespaces()
    main(int(sys.argv[1]))
