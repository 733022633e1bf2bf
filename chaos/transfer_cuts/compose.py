"""Runs `transfer-partition` on the containers of docker-compose.yml: it cuts a node's links during a snapshot transfer.

    python -m lastgood_server.chaos.transfer_cuts.compose [--seconds 60]

This requires root, Docker Engine, Compose and the image (docker build -t lastgood:0.14.0 .). If one is missing, the
command reports it and exits with status 5. Firewall rules in the DOCKER-USER chain cut the transfer links in one
direction, and count the bytes that they carry.
"""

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

from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload, WorkloadShape
from lastgood_server.chaos.machines.netns import PACKET_HEADER_BYTES
from lastgood_server.chaos.transfer_cuts.lag import MIB, resent_bytes_max
from lastgood_server.chaos.transfer_cuts.traffic import TransferTraffic
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.repairs import check_repairs
from lastgood_server.chaos.verdict.replicas import ComparisonFailed, ReplicaComparer
from lastgood_server.chaos.verdict.titles import title_of
from lastgood_server.tools.local_secrets import Secrets

ROOT: Final = Path(__file__).resolve().parents[2]
PROJECT: Final = "lastgood-partition"
IMAGE: Final = "lastgood:0.14.0"
NODE_URLS: Final = {f"n{number}": f"https://127.0.0.1:{7800 + number}" for number in (1, 2, 3)}
SECRETS_DIRECTORY: Final = "/etc/lastgood/secrets"
CREDENTIAL_FILES: Final = ("ca.pem", "admin.token")
TRANSFER_PORT: Final = "7821"
CHAIN: Final = "DOCKER-USER"
DESTINATION_COLUMN: Final = 8  # in the output of `iptables -nvxL`
CHUNK_BYTES: Final = 256 * 1024
WRITE_ATTEMPTS_MAX: Final = 20
LINK_BYTES_PER_S: Final = 6 * MIB  # as configured in deploy/compose/partition.yml
CUT_S_MAX: Final = 30.0
DRAIN_S: Final = 1.0  # the time for data in flight to arrive after a cut
TIMEOUT_S: Final = 120.0
RESUME_S_MAX: Final = 5.0  # from the end of the cut to the next byte
EXIT_SKIPPED: Final = 5


def compose_command() -> list[str]:
    """Returns the Compose command for this experiment, using either `docker-compose` or the Docker plugin."""
    tool = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    return [*tool, "-p", PROJECT, "-f", "docker-compose.yml", "-f", "deploy/compose/partition.yml"]


def missing_requirement() -> str:
    """Returns the reason why the experiment cannot run on this machine, or an empty string if it can."""
    if not (ROOT / "docker-compose.yml").exists():
        return "docker-compose.yml requires a source checkout"
    if os.geteuid() != 0:
        return "firewall rules require root"
    for tool in ("docker", "iptables"):
        if shutil.which(tool) is None:
            return f"no {tool}"
    if _run_for_exit_status("docker", "info"):
        return "the Docker engine does not respond"
    if _run_for_exit_status(*compose_command(), "version"):
        return "no docker compose"
    if _run_for_exit_status("docker", "image", "inspect", IMAGE):
        return f"no image {IMAGE}: docker build -t {IMAGE} ."
    return ""


def _run_for_exit_status(*command: str) -> int:
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode


def _run_for_output(*command: str) -> str:
    """Runs a command and returns its output. Raises RuntimeError if it fails."""
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=180, check=False)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)}: {process.stderr[-1000:]}")
    return process.stdout.strip()


class TransferFirewall:
    """Manages the firewall rules that count and block the transfer traffic to one container."""

    def __init__(self, senders: Sequence[str], receiver: str) -> None:
        """The senders and the receiver are given as IP addresses."""
        self._matches = [["-s", sender, "-d", receiver, "-p", "tcp", "--sport", TRANSFER_PORT] for sender in senders]
        self._receiver = receiver
        self._installed_rules: list[list[str]] = []

    def _run_iptables(self, verb: str, match: Sequence[str], target: str) -> None:
        _run_for_output("iptables", "-w", verb, CHAIN, *match, "-j", target)

    def start_counting(self) -> None:
        """Adds rules that let the traffic pass, because iptables counts the bytes that match each rule."""
        for match in self._matches:
            self._run_iptables("-I", match, "RETURN")
            self._installed_rules.append([*match, "-j", "RETURN"])

    def cut(self) -> None:
        for match in self._matches:
            self._run_iptables("-I", match, "DROP")
            self._installed_rules.append([*match, "-j", "DROP"])

    def heal(self) -> None:
        for rule in [rule for rule in self._installed_rules if rule[-1] == "DROP"]:
            _run_for_output("iptables", "-w", "-D", CHAIN, *rule)
            self._installed_rules.remove(rule)

    def clear(self) -> None:
        for rule in self._installed_rules:
            with suppress(RuntimeError):
                _run_for_output("iptables", "-w", "-D", CHAIN, *rule)
        self._installed_rules.clear()

    def passed_bytes(self) -> int:
        """Returns the number of TCP payload bytes that have passed the firewall since `start_counting`."""
        payload_bytes = 0
        for line in _run_for_output("iptables", "-w", "-nvxL", CHAIN).splitlines():
            columns = line.split()
            if len(columns) <= DESTINATION_COLUMN:
                continue
            packet_count, byte_count, target = columns[:3]
            destination = columns[DESTINATION_COLUMN]
            if target == "RETURN" and destination == self._receiver and TRANSFER_PORT in line:
                payload_bytes += int(byte_count) - PACKET_HEADER_BYTES * int(packet_count)
        return payload_bytes


@contextmanager
def running_containers() -> Iterator[None]:
    """Starts the containers with empty volumes, and removes both at the end of the block."""
    _run_for_exit_status(*compose_command(), "down", "-v", "--remove-orphans")
    try:
        _run_for_output(*compose_command(), "up", "-d", "--no-build")
        yield
    finally:
        _run_for_exit_status(*compose_command(), "down", "-v")


def _container_id(node: str) -> str:
    return _run_for_output(*compose_command(), "ps", "-q", "-a", node) or f"{PROJECT}_{node}_1"


@contextmanager
def _client_credentials() -> Iterator[Secrets]:
    """Yields the credentials that the containers made for their clients."""
    ca, token = (
        _run_for_output("docker", "exec", _container_id("n1"), "cat", f"{SECRETS_DIRECTORY}/{name}")
        for name in CREDENTIAL_FILES
    )
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(ca)
        file.flush()
        yield Secrets(file.name, token)


def _ip_address(node: str) -> str:
    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return _run_for_output("docker", "inspect", "-f", template, _container_id(node))


def _read_log(node: str) -> str:
    command = ["docker", "logs", _container_id(node)]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True).stdout


async def _wait_until_ready(client: SingleAttemptClient, nodes: Sequence[str]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    for node in nodes:
        while (await client.get(node, "/readyz")).outcome != "ok":
            if time.monotonic() > deadline:
                raise RuntimeError(f"{node} is not ready after {TIMEOUT_S:g} s")
            await asyncio.sleep(0.1)


async def _write_random_data(client: SingleAttemptClient, nodes: Sequence[str], size: int) -> None:
    """Writes `size` random bytes through the two running nodes. Raises RuntimeError if a write keeps failing."""
    rng = random.Random("fill")
    await client.put(nodes[0], "/v1/spaces/fill", {})
    for offset in range(0, size, CHUNK_BYTES):
        body = {"writes": [{"offset": offset, "data": rng.randbytes(CHUNK_BYTES)}]}
        for attempt in range(WRITE_ATTEMPTS_MAX):
            response = await client.post(nodes[attempt % 2], "/v1/spaces/fill/tx", body, key=f"f{offset}")
            if response.outcome == "ok":
                break
            await asyncio.sleep(0.2)
        else:
            raise RuntimeError(f"no node accepted the write at {offset}")


async def run_experiment(seconds: float, trust: Secrets) -> list[Finding]:
    """Forces a snapshot transfer and cuts it halfway. Raises RuntimeError if a step fails or times out."""
    half_s = seconds / 2
    async with SingleAttemptClient(NODE_URLS, trust=trust) as client:
        await _wait_until_ready(client, list(NODE_URLS))
        status = (await client.get("n1", "/v1/cluster")).body
        victim = next(node for node in NODE_URLS if node != status["leader"])
        others = [node for node in NODE_URLS if node != victim]
        print(f"{victim} is stopped until the log that it needs is gone", flush=True)
        _run_for_output("docker", "stop", _container_id(victim))
        missed_bytes = int(LINK_BYTES_PER_S * half_s)
        await _write_random_data(client, others, missed_bytes)
        workload = Workload(client, seed=1, shape=WorkloadShape(clients=6, think_s=0.05))
        await workload.prepare()
        workload_task = asyncio.create_task(workload.run())
        _run_for_output("docker", "start", _container_id(victim))
        firewall = TransferFirewall([_ip_address(node) for node in others], _ip_address(victim))
        try:
            firewall.start_counting()
            cut_s = min(half_s, CUT_S_MAX)
            findings = await _interrupt_transfer(client, workload, firewall, victim, cut_s, missed_bytes)
        finally:
            firewall.clear()
            workload.stop()
            await workload_task
        findings.append(await _compare_replicas(client))
        findings.append(check_repairs({node: _read_log(node) for node in NODE_URLS}))
        return findings


async def _compare_replicas(client: SingleAttemptClient) -> Finding:
    """Reads the transferred space on every node, which also makes the receiver verify each of its pages."""
    try:
        size_bytes = await ReplicaComparer(client, TIMEOUT_S).compare("fill")
    except ComparisonFailed as error:
        return Finding("nodes are equal", False, str(error))
    return Finding("nodes are equal", True, f"{size_bytes:,} bytes")


async def _wait_for_progress(
    client: SingleAttemptClient, victim: str, fraction: float, above_bytes: int = 0
) -> dict[str, Any]:
    """Returns the victim's first incoming transfer once it has `fraction` of its bytes, and more than `above_bytes`."""
    deadline = time.monotonic() + TIMEOUT_S
    response = None
    while time.monotonic() < deadline:
        response = await client.get(victim, "/v1/transfers")
        rows = response.body if response.outcome == "ok" else ()
        incoming_rows = (row for row in rows if row["direction"] == "in")
        transfer = min(incoming_rows, key=lambda row: row["started"], default=None)
        if transfer:
            received_bytes = transfer["done_bytes"]
            if received_bytes > above_bytes and received_bytes >= fraction * transfer["total_bytes"]:
                return dict(transfer)
        await asyncio.sleep(0.05)
    raise RuntimeError(f"no {fraction:.0%} of a transfer to {victim} in {TIMEOUT_S:g} s: {response}")


async def _interrupt_transfer(
    client: SingleAttemptClient,
    workload: Workload,
    firewall: TransferFirewall,
    victim: str,
    cut_s: float,
    missed_bytes: int,
) -> list[Finding]:
    """Cuts the victim's transfer halfway for `cut_s`, and checks that it resumes afterwards."""
    await _wait_for_progress(client, victim, fraction=0.5)
    await asyncio.to_thread(firewall.cut)
    print(f"transfer links towards {victim} are silent for {cut_s:g} s", flush=True)
    await asyncio.sleep(DRAIN_S)

    stalled_transfer = await _wait_for_progress(client, victim, fraction=0)
    bytes_before = await asyncio.to_thread(firewall.passed_bytes)
    writes_before = workload.acknowledged_writes
    await asyncio.sleep(cut_s)
    bytes_during_cut = await asyncio.to_thread(firewall.passed_bytes) - bytes_before
    writes_during_cut = workload.acknowledged_writes - writes_before

    await asyncio.to_thread(firewall.heal)
    healed_at = time.monotonic()
    await _wait_for_progress(client, victim, fraction=0, above_bytes=stalled_transfer["done_bytes"])
    first_byte_s = time.monotonic() - healed_at
    transfer = await _wait_for_progress(client, victim, fraction=1)
    resent_bytes = transfer["resent_bytes"]
    resent_bytes_limit = resent_bytes_max(transfer, cuts=1)
    wire_bytes = await asyncio.to_thread(firewall.passed_bytes)
    has_resumed = transfer["id"] == stalled_transfer["id"] and transfer["resumes"] > 0
    return [
        Finding("the partition blocks all data", bytes_during_cut == 0, f"{bytes_during_cut:,} bytes"),
        Finding("the other nodes accept writes", writes_during_cut > 0, f"{writes_during_cut} writes meanwhile"),
        Finding("it goes on soon", first_byte_s <= RESUME_S_MAX, f"first byte after {first_byte_s:.1f} s"),
        Finding("little is sent twice", resent_bytes <= resent_bytes_limit, f"at most {resent_bytes:,} bytes"),
        TransferTraffic(wire_bytes, missed_bytes, workload.acknowledged_writes).check(resent_bytes_limit),
        Finding("it is the same transfer", has_resumed, f"{transfer['resumes']} resumes"),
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
    options = parser.parse_args(arguments)
    if reason := missing_requirement():
        print(f"skipped: the partition experiment on docker compose: {reason}", file=sys.stderr)
        return EXIT_SKIPPED
    with running_containers(), _client_credentials() as trust:
        try:
            findings = asyncio.run(run_experiment(options.seconds, trust))
        except RuntimeError as error:
            print(f"FAIL  {error}")
            return 1
    for finding in findings:
        print(f"{'ok  ' if finding.holds else 'FAIL'}  {title_of(finding.name)}: {finding.detail}")
    return 0 if all(finding.holds for finding in findings) else 1


if __name__ == "__main__":
    sys.exit(main())
