"""Creates the demo's cluster, runs the steps in order, and prints the summary."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, MutableMapping
from pathlib import Path
from typing import Any, Final

import click

import lastgood
from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.demo import faults, steps
from lastgood_server.chaos.demo.stage import ROOM, DemoDrill, DemoStage, StepResult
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

SUGGESTED_COMMANDS: Final = f"""\
lastgood up --detach
lastgood put {ROOM} '{{"ann": {{"gold": 20}}}}'
lastgood snapshot create {ROOM} --label good
lastgood put {ROOM} '{{"ann": {{"gold": -5}}}}'
lastgood diff {ROOM} good
lastgood rollback {ROOM} --to good
lastgood get {ROOM}
lastgood down"""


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
    try:
        all_passed = asyncio.run(_run_steps(directory, fabric, cluster, user_file, say, step_results))
        if keep:
            say("\nRestarting the nodes without the fault proxies.")
            fabric.close()
            _leave_running(cluster)
            left_running = True
    except LocalClusterError as error:
        say(f"FAIL  {error}")
    finally:
        if not left_running:
            cluster.stop(grace_s=5.0)
        fabric.close()
        if all_passed and not left_running:
            shutil.rmtree(directory, ignore_errors=True)
    _print_summary(say, step_results, all_passed, left_running, directory, cluster, time.monotonic() - started)
    if ignored_variables and (all_passed or left_running):
        say("\nThe demo ignored your settings. Unset them first, or these commands could\nreach another cluster:")
        say(f"  unset {shlex.join(ignored_variables)}")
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
                "200 players join a room and trade gold. Every round is saved on at least two nodes.",
                steps.play_first_version,
            ),
            ("A good update: v2 opens a shop. It must be confirmed within 30 s, or it rolls back.", steps.good_update),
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
        return stage.holds


def _leave_running(cluster: LocalCluster) -> None:
    """Restarts the nodes with direct connections, because the proxies exit with this process."""
    cluster.stop(grace_s=5.0)
    cluster.rewire()
    cluster.start()
    cluster.wait_ready()


def _print_summary(
    say: Callable[[str], None],
    step_results: list[StepResult],
    all_passed: bool,
    left_running: bool,
    directory: Path,
    cluster: LocalCluster,
    seconds: float,
) -> None:
    checks = [passed for step in step_results for _, passed in step.checks]
    verdict = "every check held" if all_passed else "NOT every check held"
    say(f"\n{verdict}: {sum(checks)} of {len(checks)} in {seconds:.0f} s")
    if not all_passed:
        say(f"the nodes' logs are in {directory}")
    if left_running:
        endpoints = ",".join(cluster.endpoints)
        say(f"\nThe cluster is still running. Open it in a browser: {cluster.endpoints[0]}/ui/#/spaces/{ROOM}")
        say(f"Or inspect it from a shell, and then stop it:\n  lastgood status --endpoints {endpoints}")
        say(f"  lastgood snapshot list {ROOM} --endpoints {endpoints}")
        say(f"  lastgood down --data {shlex.quote(str(cluster.folder))}")
    elif all_passed:
        say("\nTo try this yourself, start a cluster that runs until `lastgood down`:\n")
        for line in next_commands():
            say(f"  {line}")


def next_commands() -> list[str]:
    """Returns the commands to try next. If `lastgood` is not on the PATH, the first one puts it there."""
    bin_directory = Path(sys.executable).parent
    activate = bin_directory / "activate"
    if shutil.which("lastgood") is None and activate.exists():
        display_path = activate.relative_to(Path.cwd()) if activate.is_relative_to(Path.cwd()) else activate
        return [f". {display_path}", *SUGGESTED_COMMANDS.splitlines()]
    return SUGGESTED_COMMANDS.splitlines()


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
