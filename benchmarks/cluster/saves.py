"""`lastgood cluster save` of one large space, and again after 1% of its pages have changed. Compares the first save
with `etcdctl snapshot save` of the same amount of data."""

import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import uvloop

import lastgood
from benchmarks.etcd_nodes import EtcdNodes, missing
from benchmarks.harness import MIB, PAGE, Report, fill_content, local_cluster, machine, options, scratch
from benchmarks.transfer.etcd import OPTIONS as ETCD_OPTIONS
from benchmarks.transfer.etcd import fill_etcd
from lastgood_server.tools.local import LocalCluster

SETTLE_S = 20.0  # lets the nodes finish the checkpoints and the archiving that the writes have caused
MEMORY_INTERVAL_S = 0.05
PAGES_PER_TRANSACTION = 128
PATIENT = {"election_ms_min": 4_000, "election_ms_max": 4_500, "leader_fallback_ms": 8_000, "queue_age_ms_max": 10_000}
Figures = defaultdict[tuple[str, str], list[float]]


def save(figures: Figures, name: str, cluster: LocalCluster, directory: Path, state_bytes: int) -> None:
    """Runs the command, and records its duration, its peak memory without mapped files, and what it transferred."""
    config = cluster.folder / "n1" / "node.toml"
    command = [sys.executable, "-P", "-m", "lastgood_server.tools.cli.main", "cluster", "save", str(directory)]
    started_s = time.monotonic()
    peak_kib = 0
    command += ["--config", str(config), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(OSError, IndexError):  # the process has just exited
                status = Path(f"/proc/{process.pid}/status").read_text()
                peak_kib = max(peak_kib, int(status.split("RssAnon:")[1].split()[0]))
            time.sleep(MEMORY_INTERVAL_S)
        duration_s = time.monotonic() - started_s
        output, _ = process.communicate()
    if process.returncode:
        raise RuntimeError(f"the save failed: {output!r}")
    result = json.loads(output)
    received_bytes = result["state_received_bytes"] + result["history_received_bytes"]
    figures[name, "s"].append(duration_s)
    figures[f"{name}_memory", "MiB"].append(peak_kib / 1024)
    figures[f"{name}_transferred", "% of the state"].append(100 * received_bytes / state_bytes)
    figures[f"{name}_stored", "MiB"].append(result["stored_bytes"] / MIB)


async def rewrite_pages(endpoints: list[str], pages: list[int]) -> None:
    async with lastgood.connect(endpoints, timeout_s=120) as store:
        space = await store.space("content")
        for start in range(0, len(pages), PAGES_PER_TRANSACTION):
            await space.tx([(page * PAGE, os.urandom(PAGE)) for page in pages[start : start + PAGES_PER_TRANSACTION]])


def measure_lastgood(figures: Figures, folder: str, state_bytes: int, runs: int, settings: dict[str, int]) -> None:
    directory = Path(folder, "save")
    with local_cluster(folder, settings=PATIENT | settings) as cluster:
        uvloop.run(fill_content(cluster.endpoints, state_bytes))
        time.sleep(SETTLE_S)
        for _ in range(runs):
            shutil.rmtree(directory, ignore_errors=True)
            save(figures, "first_save", cluster, directory, state_bytes)
        page_count = state_bytes // PAGE
        for _ in range(runs):
            uvloop.run(rewrite_pages(cluster.endpoints, random.sample(range(page_count), page_count // 100)))
            time.sleep(2)  # large states are sampled once per second
            save(figures, "next_save", cluster, directory, state_bytes)
    shutil.rmtree(directory)
    figures["first_save_rate", "MB/s"] = [state_bytes / 1e6 / seconds for seconds in figures["first_save", "s"]]


def measure_etcd(figures: Figures, folder: str, size_mib: int, runs: int) -> None:
    snapshot = Path(folder, "etcd.db")
    with EtcdNodes(folder, options=ETCD_OPTIONS) as nodes:
        fill_etcd(nodes, size_mib)
        time.sleep(SETTLE_S)
        follower = (nodes.leader() + 1) % 3
        for _ in range(runs):
            started_s = time.monotonic()
            nodes.ctl(follower, "snapshot", "save", str(snapshot)).check_returncode()
            duration_s = time.monotonic() - started_s
            figures["etcd_snapshot_save", "s"].append(duration_s)
            figures["etcd_snapshot_save_rate", "MB/s"].append(snapshot.stat().st_size / 1e6 / duration_s)
            snapshot.unlink()


def main(arguments: list[str]) -> int:
    parser = options("cluster_save", __doc__, "cluster-save.json")
    parser.add_argument("--mib", type=int, default=1024, help="size of the space (default 1024)")
    parser.add_argument("--no-archive", action="store_true", help="run the nodes without an archive, like etcd")
    given = parser.parse_args(arguments)
    report = Report(seconds=0, runs=given.runs)
    figures = Figures(list)
    machine(report)
    with scratch(given.folder) as folder:
        settings = {"archive_bytes": 0} if given.no_archive else {}
        measure_lastgood(figures, folder, given.mib * MIB, given.runs, settings)
        if lacking := missing():
            report.note(f"{lacking}: nothing to compare with")
        else:
            measure_etcd(figures, folder, given.mib, given.runs)
    for (name, unit), values in figures.items():
        report.add(name, values, unit)
    report.save(given.results, mib=given.mib, archive=not given.no_archive)
    return 0
