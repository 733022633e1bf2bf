"""`transfer-partition` between containers of docker-compose.yml: a node's transfer links fall silent while it installs.

    python -m lastgood_server.chaos.transfer_cuts.compose [--seconds 60]

Needs root, a Docker engine, compose, and the image (docker build -t lastgood:0.8.0 .); without, exits 5 and says so.
The transfer links are cut by a rule of the DOCKER-USER chain, one way; rules beside it count what they carry.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.clients.workload import Shape, Workload
from lastgood_server.chaos.transfer_cuts.lag import MIB, resent_bytes_max
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.titles import title_of
from lastgood_server.tools.local_secrets import Secrets

ROOT: Final = Path(__file__).resolve().parents[2]
PROJECT: Final = "lastgood-partition"
IMAGE: Final = "lastgood:0.8.0"
NODES: Final = {f"n{number}": f"https://127.0.0.1:{7800 + number}" for number in (1, 2, 3)}
SECRETS: Final = "/etc/lastgood/secrets"
CREDENTIALS: Final = ("ca.pem", "admin.token")
TRANSFER_PORT: Final = "7821"
CHAIN: Final = "DOCKER-USER"
HEAD_BYTES: Final = 52  # of a packet: IP and TCP with time stamps
CHUNK_BYTES: Final = 256 * 1024
LINK_RATE: Final = 6 * MIB  # bytes/s, as deploy/compose/partition.yml has it
SILENT_S_MAX: Final = 30.0
QUIET_S: Final = 1.0  # until what was on its way has arrived
WAIT_S: Final = 120.0
BACK_S_MAX: Final = 5.0  # from the heal to the next byte
EXIT_SKIPPED: Final = 5


def compose_command() -> list[str]:
    """The compose command of this machine, either generation."""
    tool = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    return [*tool, "-p", PROJECT, "-f", "docker-compose.yml", "-f", "deploy/compose/partition.yml"]


def missing() -> str:
    """Returns the reason why this can't run here; empty if it can."""
    if not (ROOT / "docker-compose.yml").exists():
        return "docker-compose.yml requires a source checkout"
    if os.geteuid() != 0:
        return "firewall rules require root"
    for tool in ("docker", "iptables"):
        if shutil.which(tool) is None:
            return f"no {tool}"
    if _status("docker", "info"):
        return "the Docker engine does not respond"
    if _status(*compose_command(), "version"):
        return "no docker compose"
    return f"no image {IMAGE}: docker build -t {IMAGE} ." if _status("docker", "image", "inspect", IMAGE) else ""


def _status(*command: str) -> int:
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode


def _run(*command: str) -> str:
    """Raises RuntimeError when the command fails."""
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=180, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr[-1000:]}")
    return done.stdout.strip()


class Links:
    """Transfer links towards one container: counted from the start, cut and healed."""

    def __init__(self, senders: Sequence[str], receiver: str) -> None:
        """IP addresses."""
        self._matches = [["-s", sender, "-d", receiver, "-p", "tcp", "--sport", TRANSFER_PORT] for sender in senders]
        self._receiver = receiver
        self._set: list[list[str]] = []

    def _rule(self, verb: str, match: Sequence[str], target: str) -> None:
        _run("iptables", "-w", verb, CHAIN, *match, "-j", target)

    def count(self) -> None:
        for match in self._matches:
            self._rule("-I", match, "RETURN")
            self._set.append([*match, "-j", "RETURN"])

    def cut(self) -> None:
        for match in self._matches:
            self._rule("-I", match, "DROP")
            self._set.append([*match, "-j", "DROP"])

    def heal(self) -> None:
        for rule in [rule for rule in self._set if rule[-1] == "DROP"]:
            _run("iptables", "-w", "-D", CHAIN, *rule)
            self._set.remove(rule)

    def clear(self) -> None:
        for rule in self._set:
            with suppress(RuntimeError):
                _run("iptables", "-w", "-D", CHAIN, *rule)
        self._set.clear()

    def carried(self) -> int:
        """Bytes of TCP that passed."""
        total = 0
        for line in _run("iptables", "-w", "-nvxL", CHAIN).splitlines():
            cells = line.split()
            if len(cells) > 8 and cells[2] == "RETURN" and cells[8] == self._receiver and TRANSFER_PORT in line:
                total += int(cells[1]) - HEAD_BYTES * int(cells[0])
        return total


@contextmanager
def deployed() -> Iterator[None]:
    """The containers, with fresh volumes; gone afterwards."""
    _status(*compose_command(), "down", "-v", "--remove-orphans")
    try:
        _run(*compose_command(), "up", "-d", "--no-build")
        yield
    finally:
        _status(*compose_command(), "down", "-v")


def _container(node: str) -> str:
    return _run(*compose_command(), "ps", "-q", "-a", node) or f"{PROJECT}_{node}_1"


@contextmanager
def _trust() -> Iterator[Secrets]:
    """Yields the credentials that the containers made for their clients."""
    ca, token = (_run("docker", "exec", _container("n1"), "cat", f"{SECRETS}/{name}") for name in CREDENTIALS)
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(ca)
        file.flush()
        yield Secrets(file.name, token)


def _address(node: str) -> str:
    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return _run("docker", "inspect", "-f", template, _container(node))


async def _ready(door: JudgeClient, nodes: Sequence[str]) -> None:
    deadline = time.monotonic() + WAIT_S
    for node in nodes:
        while (await door.get(node, "/readyz")).outcome != "ok":
            if time.monotonic() > deadline:
                raise RuntimeError(f"{node} is not ready after {WAIT_S:g} s")
            await asyncio.sleep(0.1)


async def _fill(door: JudgeClient, nodes: Sequence[str], size: int) -> None:
    """Random bytes, written while the receiver is away. Raises RuntimeError."""
    rng = random.Random("fill")
    await door.put(nodes[0], "/v1/spaces/fill", {})
    for offset in range(0, size, CHUNK_BYTES):
        body = {"writes": [{"offset": offset, "data": rng.randbytes(CHUNK_BYTES)}]}
        for turn in range(20):
            if (await door.post(nodes[turn % 2], "/v1/spaces/fill/tx", body, key=f"f{offset}")).outcome == "ok":
                break
            await asyncio.sleep(0.2)
        else:
            raise RuntimeError(f"no node accepted the write at {offset}")


async def experiment(seconds: float, trust: Secrets) -> list[Finding]:
    """One install with one cut, in the middle. Raises RuntimeError when it does not come about."""
    half_s = seconds / 2
    async with JudgeClient(NODES, trust=trust) as door:
        await _ready(door, list(NODES))
        view = (await door.get("n1", "/v1/cluster")).body
        victim = next(node for node in NODES if node != view["leader"])
        others = [node for node in NODES if node != victim]
        print(f"{victim} is stopped until the log that it needs is gone", flush=True)
        _run("docker", "stop", _container(victim))
        await _fill(door, others, int(LINK_RATE * half_s))
        workload = Workload(door, seed=1, shape=Shape(clients=6, think_s=0.05))
        await workload.prepare()
        clients = asyncio.create_task(workload.run())
        _run("docker", "start", _container(victim))
        links = Links([_address(node) for node in others], _address(victim))
        try:
            links.count()
            return await _cut(door, workload, links, victim, min(half_s, SILENT_S_MAX))
        finally:
            links.clear()
            workload.stop()
            await clients


async def _cut(door: JudgeClient, workload: Workload, links: Links, victim: str, silent_s: float) -> list[Finding]:
    async def install(share: float, above: int = 0) -> dict[str, Any]:
        """Waits for the node's first install to have this share of its bytes, and more than `above`."""
        deadline, reply = time.monotonic() + WAIT_S, None
        while time.monotonic() < deadline:
            reply = await door.get(victim, "/v1/transfers")
            rows = reply.body if reply.outcome == "ok" else ()
            row = min((row for row in rows if row["direction"] == "in"), key=lambda row: row["started"], default=None)
            if row and row["done_bytes"] > above and row["done_bytes"] >= share * row["total_bytes"]:
                return dict(row)
            await asyncio.sleep(0.05)
        raise RuntimeError(f"no {share:.0%} of a transfer to {victim} in {WAIT_S:g} s: {reply}")

    await install(0.5)
    await asyncio.to_thread(links.cut)
    print(f"transfer links towards {victim} are silent for {silent_s:g} s", flush=True)
    await asyncio.sleep(QUIET_S)
    before, carried, written = await install(0), await asyncio.to_thread(links.carried), workload.acknowledged
    await asyncio.sleep(silent_s)
    passed, written = await asyncio.to_thread(links.carried) - carried, workload.acknowledged - written
    await asyncio.to_thread(links.heal)
    healed = time.monotonic()
    await install(0, above=before["done_bytes"])
    first_s = time.monotonic() - healed
    row = await install(1)
    return [
        Finding("the partition blocks all data", passed == 0, f"{passed:,} bytes"),
        Finding("the other nodes accept writes", written > 0, f"{written} writes meanwhile"),
        Finding("it goes on soon", first_s <= BACK_S_MAX, f"first byte after {first_s:.1f} s"),
        Finding(
            "little is sent twice", row["resent_bytes"] <= resent_bytes_max(row, 1), f"{row['resent_bytes']:,} bytes"
        ),
        Finding(
            "it is the same transfer", row["id"] == before["id"] and row["resumes"] > 0, f"{row['resumes']} resumes"
        ),
    ]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m lastgood_server.chaos.transfer_cuts.compose",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--seconds", type=float, default=60.0, help="of which the cut takes half, at most 30 (default 60)"
    )
    given = parser.parse_args(arguments)
    if lacking := missing():
        print(f"skipped: the partition experiment on docker compose: {lacking}", file=sys.stderr)
        return EXIT_SKIPPED
    with deployed(), _trust() as trust:
        try:
            findings = asyncio.run(experiment(given.seconds, trust))
        except RuntimeError as error:
            print(f"FAIL  {error}")
            return 1
    for finding in findings:
        print(f"{'ok  ' if finding.holds else 'FAIL'}  {title_of(finding.name)}: {finding.detail}")
    return 0 if all(finding.holds for finding in findings) else 1


if __name__ == "__main__":
    sys.exit(main())
