"""Files into a space and out of it."""

import asyncio
import os
import time
from pathlib import Path

import uvloop

import lastgood
from benchmarks.harness import MIB, Report, local_cluster, processor_s, scratch
from lastgood_server.tools.local import LocalCluster


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with local_cluster(folder) as cluster, scratch(folder) as files:
        uvloop.run(_there_and_back(report, cluster, Path(files) / "file", 1024 if full else 128))


async def _there_and_back(report: Report, cluster: LocalCluster, path: Path, size: int) -> None:
    with path.open("wb") as file:
        for _ in range(size):
            file.write(os.urandom(MIB))
    imports, exports, later = [], [], []
    async with lastgood.connect(cluster.endpoints) as store:
        for number in range(report.runs):
            room = await store.space(f"file-{number}", create=True)
            begun = time.perf_counter()
            await room.import_file(path)
            middle = time.perf_counter()
            await room.export_file(path.with_name("back"))
            imports.append(size / (middle - begun))
            exports.append(size / (time.perf_counter() - middle))
            await _until_idle(cluster)
            begun = time.perf_counter()
            await room.export_file(path.with_name("back"))
            later.append(size / (time.perf_counter() - begun))
    report.add(f"import_of_{size}MiB", imports, "MiB/s")
    report.add(f"export_of_{size}MiB", exports, "MiB/s")
    report.add(f"export_of_{size}MiB_at_rest", later, "MiB/s")


async def _until_idle(cluster: LocalCluster) -> None:
    """Waits until the nodes have archived what was imported, for a minute at most."""
    for _ in range(30):
        before_s = sum(map(processor_s, cluster.nodes))
        await asyncio.sleep(2)
        if sum(map(processor_s, cluster.nodes)) - before_s < 0.6:
            return
