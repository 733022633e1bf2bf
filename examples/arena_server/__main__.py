"""Runs three nodes and a room with 1,000 players, and updates the game five times. Four of the updates are faulty.

Usage: python -m examples.arena_server
"""

import argparse
import asyncio
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
import numpy as np
import numpy.typing as npt

from lastgood_server.tools.local import LocalCluster

UPDATES: Final = {"v2": True, "v3": False, "v4": False, "v5": False, "v6": False}
"""The versions in the order of their deployment, and whether each is expected to succeed."""
BASELINE_S: Final = 2.0
TICKS_PER_DIRECTION: Final = 10
"""The average number of ticks after which a player changes direction."""


class UpdateMeasurement(NamedTuple):
    """The server's report of an update, and each player's longest wait for a tick during that update."""

    version: str
    report: dict[str, Any]
    waits_ms: npt.NDArray[np.float64]


class Swarm:
    """Simulates players who walk randomly, and reconnect if they lose their connection."""

    def __init__(self, url: str, count: int) -> None:
        self.url = url
        self.lost_connections = 0
        self.last_tick_at = np.zeros(count)
        """The monotonic time at which each player last received a tick, or 0 before the first one."""
        self.longest_waits_s = np.zeros(count)
        """Each player's longest interval between two ticks since the last measurement."""

    async def play(self, http: aiohttp.ClientSession, number: int) -> None:
        rng = np.random.default_rng(number)
        while True:
            with suppress(aiohttp.ClientError):
                async with http.ws_connect(f"{self.url}/ws/{number + 1}") as ws:
                    async for _ in ws:
                        now = time.monotonic()
                        wait_s = now - (self.last_tick_at[number] or now)
                        self.longest_waits_s[number] = max(self.longest_waits_s[number], wait_s)
                        self.last_tick_at[number] = now
                        if rng.random() < 1 / TICKS_PER_DIRECTION:
                            await ws.send_json(rng.integers(-1, 2, 2).tolist())
            self.lost_connections += 1
            await asyncio.sleep(0.1)

    async def measure(self, version: str, report: dict[str, Any]) -> UpdateMeasurement:
        """Waits for delayed ticks, then returns the longest waits since the last call and resets them."""
        await asyncio.sleep(0.5)
        longest_waits_s = self.longest_waits_s
        self.longest_waits_s = np.zeros(len(self.longest_waits_s))
        return UpdateMeasurement(version, report, longest_waits_s * 1000)


async def run_updates(
    url: str, player_count: int, log: Callable[[str], object] = lambda _message: None, *, keep_open: bool = False
) -> tuple[list[UpdateMeasurement], int]:
    """Deploys each version while the players play. With `keep_open`, they then continue until it is cancelled.

    Returns the measurements, beginning with a baseline without an update, and the number of lost connections.
    By default, the messages for `log` are discarded.
    """
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))  # each player needs a socket
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        swarm = Swarm(url, player_count)
        player_tasks = [asyncio.create_task(swarm.play(http, number)) for number in range(player_count)]
        while not swarm.last_tick_at.all():
            await asyncio.sleep(0.1)
        await swarm.measure("", {})  # discards the waits from the time when the players were connecting
        await asyncio.sleep(BASELINE_S)
        measurements = [await swarm.measure("none", {"live": True, "ticks": 0, "paused_ms": 0.0})]
        for version in UPDATES:
            async with http.post(f"{url}/update/{version}") as response:
                report = await response.json()
            log(report["text"])
            measurements.append(await swarm.measure(version, report))
        lost_connections = swarm.lost_connections
        if keep_open:
            log(f"\n{format_table(measurements)}\n\nThe room stays open: {url}\nCtrl-C ends it.")
            await asyncio.gather(*player_tasks)
        for task in player_tasks:
            task.cancel()
        await asyncio.gather(*player_tasks, return_exceptions=True)
    return measurements, lost_connections


def format_table(measurements: list[UpdateMeasurement]) -> str:
    """Formats one row per update. The column "play lost" is the game time that its rollback discarded."""
    lines = [f"{'update':8}{'outcome':10}{'why':12}{'play lost':>10}{'longest wait of a player: median':>34}{'p99':>8}"]
    for version, report, waits_ms in measurements:
        outcome = "kept" if report["live"] else "undone"  # "live" means that the update succeeded
        lost_play_s = 0.0 if report["live"] else report["ticks"] * 0.05  # the rolled-back ticks, of 50 ms each
        p50, p99 = np.percentile(waits_ms, (50, 99))
        reason = report.get("reason") or "–"
        lines.append(f"{version:8}{outcome:10}{reason:12}{lost_play_s:8.1f} s{p50:31.0f} ms{p99:5.0f} ms")
    return "\n".join(lines)


@contextmanager
def run_room(endpoints: list[str], directory: Path) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """Runs the service in a subprocess. Yields its URL and the process."""
    command = [sys.executable, "-m", "examples.arena_server.service", "--port", "0", "--folder", str(directory)]
    with subprocess.Popen([*command, "--endpoints", ",".join(endpoints)], stdout=subprocess.PIPE, text=True) as process:
        try:
            url = process.stdout.readline().strip() if process.stdout else ""
            if not url:
                raise RuntimeError("the room's service exited before it printed its URL")
            yield url, process
        finally:
            process.terminate()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--players", type=int, default=1000)
    parser.add_argument("--folder", help="parent of the temporary data directory")
    arguments = parser.parse_args()
    print(f"starting three nodes, a room and {arguments.players} players …", flush=True)
    with (
        suppress(KeyboardInterrupt),
        tempfile.TemporaryDirectory(prefix="lastgood-room-", dir=arguments.folder) as root,
        LocalCluster.create(f"{root}/cluster").up() as cluster,
        run_room(cluster.endpoints, Path(root, "room")) as (url, _),
    ):
        print(f"watch it: {url}", flush=True)
        measurements, lost_connections = asyncio.run(
            run_updates(url, arguments.players, print, keep_open=sys.stdout.isatty())
        )
        print(f"\n{format_table(measurements)}\nconnections lost: {lost_connections}")
        has_unexpected_outcome = any(
            report["live"] != UPDATES.get(version, True) for version, report, _ in measurements
        )
        return int(lost_connections > 0 or has_unexpected_outcome)
    return 0


if __name__ == "__main__":
    sys.exit(main())
