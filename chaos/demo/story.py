"""Creates the demo's cluster, runs the steps in order, and prints the summary."""

import asyncio
import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, MutableMapping
from pathlib import Path
from typing import Any, Final

import click

import lastgood
from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.demo import faults, incident, snapshots, steps
from lastgood_server.chaos.demo.next_steps import make_default_cluster, print_next_steps
from lastgood_server.chaos.demo.stage import DemoDrill, DemoStage, StepResult
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.local import LocalCluster, LocalClusterError

# The limits are small enough that checkpoints, compaction and a snapshot transfer happen during the demo.
SETTINGS: Final[dict[str, Any]] = {
    "journal_bytes_max": 8 << 20,
    "checkpoint_bytes": 2 << 20,
    "checkpoint_interval_ms": 2_000,
    "ballast_bytes": 4 << 20,
    "heap_step_bytes": 8 << 20,
}
SEED: Final = 20


def run_demo(user_file: Path | None, *, keep: bool, as_json: bool, say: Callable[[str], None]) -> bool:
    """Runs the demo, printing through `say`, and returns whether every check passed.

    The temporary directory is deleted unless `keep` is set or something failed.
    """
    ignored_variables = remove_user_settings(os.environ)
    directory = Path(tempfile.mkdtemp(prefix="lastgood-demo-"))
    started = time.monotonic()
    fabric = Fabric()
    cluster = fabric.cluster(directory / "cluster", settings=SETTINGS)
    step_results: list[StepResult] = []
    all_passed = False
    left_running = False
    is_default_cluster = False
    try:
        all_passed = asyncio.run(_run_steps(directory, fabric, cluster, user_file, say, step_results, keep=keep))
        if keep:
            left_running = True
            is_default_cluster = make_default_cluster(cluster)
    except LocalClusterError as error:
        say(f"FAIL  {error}")
    finally:
        if not left_running:
            cluster.stop(grace_s=5.0)
        fabric.close()
        if all_passed and not left_running:
            shutil.rmtree(directory, ignore_errors=True)
    _print_verdict(say, step_results, all_passed, directory, time.monotonic() - started)
    if all_passed or left_running:
        print_next_steps(
            say,
            cluster if left_running else None,
            is_default_cluster=is_default_cluster,
            has_incident=all_passed,
            ignored_variables=ignored_variables,
        )
    if as_json:
        running_cluster = cluster if left_running else None
        retained_directory = directory if left_running or not all_passed else None
        click.echo(json.dumps(_json_summary(step_results, all_passed, running_cluster, retained_directory)))
    return all_passed


def remove_user_settings(environ: MutableMapping[str, str]) -> list[str]:
    """Removes the variables that the demo's nodes and commands would inherit, and returns their names."""
    names = sorted(name for name in environ if name.startswith("LASTGOOD_"))
    for name in names:
        del environ[name]
    return names


async def _run_steps(
    directory: Path,
    fabric: Fabric,
    cluster: LocalCluster,
    user_file: Path | None,
    say: Callable[[str], None],
    step_results: list[StepResult],
    *,
    keep: bool,
) -> bool:
    urls = {node.id: node.http for node in cluster.nodes}
    async with SingleAttemptClient(urls) as client, lastgood.connect(cluster.endpoints) as store:
        idle_workload = Workload(client, seed=SEED)
        drill = DemoDrill(cluster, fabric, idle_workload, client=client, seconds=0, seed=SEED, out=say)
        stage = DemoStage(directory, fabric, cluster, store, drill, say, steps=step_results)
        file_steps = []
        if user_file is not None:
            title = f"A copy of {user_file.name} is corrupted and rolled back."
            file_steps.append((title, steps.user_file_step(user_file)))
        for title, action in (
            ("Three nodes start.", steps.start_cluster),
            (
                "200 players trade gold in a room. Each round is saved on at least two nodes.",
                steps.play_first_version,
            ),
            ("Snapshots are incremental until a full one is due.", snapshots.show_snapshots),
            ("A good update: v2 opens a shop. It rolls back unless confirmed within 30 s.", steps.good_update),
            ("A bad update: v3 sells to players who cannot pay.", steps.bad_update),
            ("The rollback: one command restores the room.", steps.roll_back),
            ("Another bug: 20 of 200 rooms have lost their gold, while play continues.", steps.roll_back_bad_fields),
            ("A third bug: 20 rooms were paid a reward tenfold, and have spent gold since.", steps.repair),
            *file_steps,
            ("The leader is killed while 64 players make moves.", faults.kill_leader),
            ("A node is isolated, and isolated again while it catches up.", faults.interrupt_transfer),
            ("The three replicas are compared.", faults.compare_replicas),
        ):
            step = await stage.step(title, action)
            if not step.holds:
                break  # further steps would only repeat the failure
        if keep:
            say("\nRestarting the nodes without the fault proxies.")
            await asyncio.to_thread(_restart_without_proxies, cluster, fabric)
            if stage.holds:  # this step also checks that the restarted nodes accept writes
                title = f"One more bad deploy, {incident.BAD_PROGRAM}, is left for you to fix."
                await stage.step(title, incident.leave_incident)
        return stage.holds


def _restart_without_proxies(cluster: LocalCluster, fabric: Fabric) -> None:
    """Restarts the nodes with direct connections, because the proxies exit with this process."""
    fabric.close()
    cluster.stop(grace_s=5.0)
    cluster.rewire()
    cluster.start()
    cluster.wait_ready()


def _print_verdict(
    say: Callable[[str], None], step_results: list[StepResult], all_passed: bool, directory: Path, seconds: float
) -> None:
    checks = [passed for step in step_results for _, passed in step.checks]
    verdict = "every check held" if all_passed else "NOT every check held"
    say(f"\n{verdict}: {sum(checks)} of {len(checks)} in {seconds:.0f} s")
    if not all_passed:
        say(f"the nodes' logs are in {directory}")


def _json_summary(
    step_results: list[StepResult], all_passed: bool, cluster: LocalCluster | None, directory: Path | None
) -> dict[str, Any]:
    return {
        "holds": all_passed,
        "steps": [
            {
                "title": step.title,
                "said": step.summary,
                "seconds": round(step.seconds, 3),
                "checks": [{"text": text, "holds": passed} for text, passed in step.checks],
            }
            for step in step_results
        ],
        "endpoints": cluster.endpoints if cluster is not None else None,
        "folder": str(directory) if directory is not None else None,
    }
