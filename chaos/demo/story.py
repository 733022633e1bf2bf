"""The order of the demo, its cluster, and its end."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

import lastgood
from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.demo import faults, steps
from lastgood_server.chaos.demo.stage import ROOM, DemoDrill, DemoStage, Shown
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.local import LocalCluster, LocalClusterError

# So small that checkpoints, compaction and an install happen while one watches.
SETTINGS: Final[dict[str, Any]] = {
    "journal_bytes_max": 8 << 20,
    "checkpoint_bytes": 2 << 20,
    "checkpoint_interval_ms": 2_000,
    "ballast_bytes": 4 << 20,
    "heap_step_bytes": 8 << 20,
}
SEED: Final = 20

TRY: Final = f"""\
lastgood up --detach
lastgood space create {ROOM}
echo '{{"ann": {{"gold": 20}}}}' | lastgood state set {ROOM} -
lastgood snapshot create {ROOM} --label good
echo '{{"ann": {{"gold": -5}}}}' | lastgood state set {ROOM} -
lastgood state diff {ROOM} @good
lastgood rollback {ROOM} @good
lastgood state show {ROOM}
lastgood down"""


def tell(original: Path | None, *, keep: bool, as_json: bool, say: Callable[[str], None]) -> bool:
    """Plays the demo; True when every check held. The temporary folder goes, unless `keep` or something failed.

    `say` takes lines for people.
    """
    folder = Path(tempfile.mkdtemp(prefix="lastgood-demo-"))
    started = time.monotonic()
    fabric = Fabric()
    cluster = fabric.cluster(folder / "cluster", settings=SETTINGS)
    played: list[Shown] = []
    holds = kept = False
    try:
        holds = asyncio.run(_play(folder, fabric, cluster, original, say, played))
        if keep:
            say("\nRestarting the nodes without the fault proxies.")
            fabric.close()
            _leave_running(cluster)
            kept = True
    except LocalClusterError as error:
        say(f"FAIL  {error}")
    finally:
        if not kept:
            cluster.stop(grace_s=5.0)
        fabric.close()
        if holds and not kept:
            shutil.rmtree(folder, ignore_errors=True)
    _end(say, played, holds, kept, folder, cluster, time.monotonic() - started)
    if as_json:
        click.echo(
            json.dumps(_document(played, holds, cluster if kept else None, folder if kept or not holds else None))
        )
    return holds


async def _play(
    folder: Path,
    fabric: Fabric,
    cluster: LocalCluster,
    original: Path | None,
    say: Callable[[str], None],
    played: list[Shown],
) -> bool:
    urls = {node.id: node.http for node in cluster.nodes}
    async with JudgeClient(urls) as door, lastgood.connect(cluster.endpoints) as store:
        idle = Workload(door, seed=SEED)
        arena = DemoDrill(cluster, fabric, idle, door=door, seconds=0, seed=SEED, out=say)
        stage = DemoStage(folder, fabric, cluster, store, arena, say, steps=played)
        file = (
            []
            if original is None
            else [(f"A copy of {original.name} is corrupted and rolled back.", steps.own_file(original))]
        )
        for title, act in (
            ("Three nodes start.", steps.start),
            ("200 players join a room and trade gold. Every round is saved on at least two nodes.", steps.players),
            ("A good update: v2 opens a shop. It must be confirmed within 30 s, or it rolls back.", steps.good_update),
            ("A bad update: v3 sells to players who cannot pay.", steps.bad_update),
            ("The rollback: one command restores the room.", steps.roll_back),
            ("Another bug: 20 of 200 rooms have lost their gold, while play continues.", steps.only_bad),
            ("A third bug: 20 rooms were paid a reward tenfold, and have spent gold since.", steps.repair),
            *file,
            ("The leader is killed while 64 players make moves.", faults.killed_leader),
            ("A node is isolated, and isolated again while it catches up.", faults.cut_copy),
            ("The three replicas are compared.", faults.equal_nodes),
        ):
            shown = await stage.step(title, act)
            if not shown.holds:
                break  # further steps would only repeat the failure
        return stage.holds


def _leave_running(cluster: LocalCluster) -> None:
    """The proxies end with this process, so the nodes get each other's own addresses and start again with them."""
    cluster.stop(grace_s=5.0)
    cluster.rewire()
    cluster.start()
    cluster.wait_ready()


def _end(
    say: Callable[[str], None],
    played: list[Shown],
    holds: bool,
    kept: bool,
    folder: Path,
    cluster: LocalCluster,
    seconds: float,
) -> None:
    checks = [held for shown in played for _, held in shown.checks]
    verdict = "every check held" if holds else "NOT every check held"
    say(f"\n{verdict}: {sum(checks)} of {len(checks)} in {seconds:.0f} s")
    if not holds:
        say(f"the nodes' logs are in {folder}")
    if kept:
        endpoints = ",".join(cluster.endpoints)
        say(f"\nThe cluster is still running. Open it in a browser: {cluster.endpoints[0]}/ui/#/spaces/{ROOM}")
        say(f"Or inspect it from a shell, and then stop it:\n  lastgood status --endpoints {endpoints}")
        say(f"  lastgood snapshot list {ROOM} --endpoints {endpoints}")
        say(f"  lastgood down --data {shlex.quote(str(cluster.folder))}")
    elif holds:
        say("\nTo try this yourself, start a cluster that runs until `lastgood down`:\n")
        for line in next_commands():
            say(f"  {line}")


def next_commands() -> list[str]:
    """Returns the commands to try next. If `lastgood` is not on the PATH, the first one puts it there."""
    bin_folder = Path(sys.executable).parent
    activate = bin_folder / "activate"
    if shutil.which("lastgood") is None and activate.exists():
        with_folder = activate.relative_to(Path.cwd()) if activate.is_relative_to(Path.cwd()) else activate
        return [f". {with_folder}", *TRY.splitlines()]
    return TRY.splitlines()


def _document(played: list[Shown], holds: bool, cluster: LocalCluster | None, folder: Path | None) -> dict[str, Any]:
    return {
        "holds": holds,
        "steps": [
            {
                "title": shown.title,
                "said": shown.said,
                "seconds": round(shown.seconds, 3),
                "checks": [{"text": text, "holds": held} for text, held in shown.checks],
            }
            for shown in played
        ],
        "endpoints": cluster.endpoints if cluster is not None else None,
        "folder": str(folder) if folder is not None else None,
    }
