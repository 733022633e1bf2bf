"""Measures the bytes that reach a node's disk for each save of a random room. It needs root, to mount the disk."""

import argparse
import asyncio
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import uvloop

import lastgood
from benchmarks.harness import Report, machine, made_folder, scratch
from benchmarks.scale.memory import for_each
from lastgood_server.chaos.game_day.game import Game
from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import sh
from lastgood_server.tools.local import LocalCluster

ROOM_BYTES: Final = 20_000
DISK_BYTES: Final = 8 << 30
SECTOR_BYTES: Final = 512
SAVES_PER_S: Final = 10
WARM_UP_S: Final = 60
MEASURED_S: Final = 120  # four checkpoints and two periods of the archive


@contextmanager
def mounted_disk(image: Path, mount: Path) -> Iterator[NodeDisk]:
    mount.mkdir(exist_ok=True)
    disk = NodeDisk(image, mount, size_bytes=DISK_BYTES)
    try:
        yield disk
    finally:
        disk.detach()


def written_bytes(disk: NodeDisk) -> int:
    device = Path(sh("findmnt", "-no", "SOURCE", str(disk.mount)).strip()).name
    _, _, _, _, _, _, written_sectors, *_ = Path(f"/sys/block/{device}/stat").read_text(encoding="ascii").split()
    return int(written_sectors) * SECTOR_BYTES


async def create_rooms(store: lastgood.Store, room_count: int) -> None:
    """Each room is different, because a snapshot transfer stores equal pages only once."""

    async def create(number: int) -> None:
        room = await store.space(f"room-{number}", create=True)
        await room.save(Game(number, ROOM_BYTES).step())
        await play(store, number)

    await for_each(range(room_count), create)


async def play(store: lastgood.Store, number: int) -> None:
    room = await store.space(f"room-{number}")
    await room.save(Game.resume(await room.load(), random.Random()).step())


async def play_for(store: lastgood.Store, room_count: int, seconds: int) -> None:
    start_s = time.monotonic()
    for save_count in range(seconds * SAVES_PER_S):
        await asyncio.sleep(start_s + save_count / SAVES_PER_S - time.monotonic())
        await play(store, random.randrange(room_count))


async def measure(cluster: LocalCluster, disk: NodeDisk, room_count: int) -> float:
    async with lastgood.connect(cluster.endpoints, timeout_s=120) as store:
        await create_rooms(store, room_count)
        cluster.stop(grace_s=120)
        disk.remount()  # empties the page cache, as a restart of the machine does
        cluster.start()
        cluster.wait_ready()
        await play_for(store, room_count, WARM_UP_S)
        start_bytes = written_bytes(disk)
        await play_for(store, room_count, MEASURED_S)
        return (written_bytes(disk) - start_bytes) / (MEASURED_S * SAVES_PER_S)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks disk_writes", description=__doc__)
    parser.add_argument("--folder", type=made_folder, help="where the data goes")
    parser.add_argument("--rooms", type=int, default=10_000, help="(default: 10000)")
    given = parser.parse_args(arguments)
    report = Report(seconds=0, runs=1)
    machine(report)
    with (
        scratch(given.folder) as root,
        mounted_disk(Path(root, "image"), Path(root, "disk")) as disk,
        LocalCluster.create(disk.mount / "cluster", nodes=1).up() as cluster,
    ):
        report.add("written_per_save", [uvloop.run(measure(cluster, disk, given.rooms)) / 1000], "KB")
    return 0
