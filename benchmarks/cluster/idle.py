"""Measures processor time and memory of idle nodes, and the time of a command."""

import subprocess
import sys
import time

from benchmarks.harness import Report, local_cluster, processor_s, resident_mib

SETTLED_S = 3.0  # after the start, until only the usual work is left


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with local_cluster(folder) as cluster:
        time.sleep(SETTLED_S)
        before, started = [processor_s(node) for node in cluster.nodes], time.perf_counter()
        time.sleep(max(10.0, report.seconds))
        passed = time.perf_counter() - started
        used = [processor_s(node) - at for node, at in zip(cluster.nodes, before, strict=True)]
        report.add("idle_node_processor", [100 * seconds / passed for seconds in used], "%")
        report.add("idle_node_memory", [*map(resident_mib, cluster.nodes)], "MiB")
        report.add("command_space_list", [_command_s(cluster.endpoints[0]) for _ in range(5 * report.runs)], "s")


def _command_s(endpoint: str) -> float:
    started = time.perf_counter()
    lastgood = [sys.executable, "-c", "import lastgood_server; lastgood_server.main()"]
    subprocess.run([*lastgood, "space", "list", "--endpoints", endpoint], check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - started
