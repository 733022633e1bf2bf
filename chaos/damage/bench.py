"""A real cluster in which files are damaged between the kill and the restart of a node.

A case passes if the node recovers and returns the acknowledged data, or if it refuses to serve and logs what is lost
and how to proceed. Wrong data, an unexplained exit and a stalled cluster are failures.

Between cases, all three nodes are running and return the acknowledged data.
"""

import json
import random
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

import lastgood
from lastgood_server.chaos.damage.kinds import LEFTOVER, PLANTED, DamageNotApplicable, damage
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import fetch, wait_until

SETTINGS: Final[Mapping[str, Any]] = {
    "journal_bytes_max": 512 << 10,
    "segment_bytes": 64 << 10,
    "checkpoint_bytes": 64 << 10,
    "checkpoint_interval_ms": 200,
    "ballast_bytes": 64 << 10,
    "heap_step_bytes": 64 << 10,
    "undo_bytes_total": 256 << 10,
    # A leader that stalls for three seconds on a busy machine must not be deposed in the middle of a case.
    "election_ms_min": 4_000,
    "election_ms_max": 4_500,
    "leader_fallback_ms": 8_000,
}
SPACE: Final = "room"
PAGE: Final = 4096
PAGES: Final = 96
RECOVERY_TIMEOUT_S: Final = 30.0
WRITES_TO_FORCE_TRANSFER: Final = 160  # more than the journals keep for a node that is down
THROTTLED_TRANSFER_BYTES_PER_S: Final = 100_000
EXPECTED_STATES_MAX: Final = 40
FAILED: Final = "FAILED"


class CheckFailed(AssertionError):
    """The cluster behaved incorrectly. The message describes how."""


@dataclass(frozen=True)
class CaseResult:
    """The result of one case, with a description of the damage and the node's log.

    `outcome` is `repaired` (from other nodes), `whole` (no repair was needed), `refused` (the node does not serve),
    `skipped` (the damage was not applicable) or `FAILED`.
    """

    file: str
    kind: str
    description: str
    outcome: str
    log: str
    seconds: float


class DamageBench:
    """Starts a cluster in an empty directory, and runs damage cases on it one at a time. `close` stops the nodes."""

    def __init__(self, directory: Path, *, seed: int = 1) -> None:
        self.rng = random.Random(seed)
        self.directory = directory
        self.cluster = LocalCluster.create(directory / "cluster", nodes=3, settings=SETTINGS)
        self.content = bytearray(PAGES * PAGE)
        self.snapshots: dict[int, bytes] = {}
        self.states: dict[int, bytes] = {}  # the expected content at each recent LVC
        self.cluster.start()
        self.cluster.wait_ready()
        self.store = lastgood.sync.connect(self.cluster.endpoints)
        self.room = self.store.space(SPACE, create=True)
        self.write(30)

    def close(self) -> None:
        self.store.close()
        self.cluster.stop(grace_s=5)

    # ------------------------------------------------------------ clients

    def write(self, count: int) -> None:
        """Makes `count` random writes and then a snapshot, and records the expected content after each."""
        for _ in range(count):
            block = self.rng.randbytes(self.rng.randrange(100, 3 * PAGE))
            offset = self.rng.randrange(0, len(self.content) - len(block))
            receipt = self.room.write(offset, block)
            self.content[offset : offset + len(block)] = block
            self.states[receipt.lvc] = bytes(self.content)
            while len(self.states) > EXPECTED_STATES_MAX:
                del self.states[min(self.states)]
        self.snapshots[self.room.snapshot().id] = bytes(self.content)
        while len(self.snapshots) > 8:
            del self.snapshots[min(self.snapshots)]

    def check_reads(self, node_id: str) -> None:
        """Checks that this node returns the acknowledged data. Raises CheckFailed."""
        newest_id = max(self.snapshots)
        oldest_id = min(self.snapshots)
        for path, expected in (
            (f"/v1/spaces/{SPACE}/data", self.content),
            (f"/v1/spaces/{SPACE}/snapshots/{newest_id}/data", self.snapshots[newest_id]),
            (f"/v1/spaces/{SPACE}/snapshots/{oldest_id}/data", self.snapshots[oldest_id]),
            *((f"/v1/spaces/{SPACE}/data?at_lvc={lvc}", self.states[lvc]) for lvc in sorted(self.states)[::9]),
        ):
            status, body = self.get_after_repair(node_id, path)
            if status == 410 and "at_lvc" in path and b"outside_window" in body:
                continue  # the undo window is bounded, even on an undamaged node
            if status != 200:
                raise CheckFailed(f"{node_id} answers {path} with {status}: {body[:300]!r}")
            padded_body = body.ljust(len(expected), b"\0")
            if padded_body != bytes(expected):
                offset = next(
                    offset
                    for offset, (actual_byte, expected_byte) in enumerate(zip_longest(padded_body, expected))
                    if actual_byte != expected_byte
                )
                raise CheckFailed(f"{node_id} returned wrong bytes for {path}, first at {offset}")

    def _is_ready(self, node_id: str) -> bool:
        status, _ = self.get(node_id, "/readyz", timeout_s=2)
        return status == 200

    def get(self, node_id: str, path: str, timeout_s: float = 15.0) -> tuple[int, bytes]:
        """Returns the status and the body of the response. The status is 0 if the node does not respond."""
        response = fetch(self.cluster.node(node_id).http, path, timeout_s=timeout_s)
        return (0, b"") if response is None else (response.status, response.body)

    def get_after_repair(self, node_id: str, path: str) -> tuple[int, bytes]:
        """Like `get`, but retries while the node is unavailable or reports damage, which it must repair itself."""
        status = 0
        body = b""

        def has_final_response() -> bool:
            nonlocal status, body
            status, body = self.get(node_id, path)
            reports_damage = status == 500 and b"stored on this node is damaged" in body
            return status != 503 and not reports_damage

        wait_until(has_final_response, timeout_s=RECOVERY_TIMEOUT_S)
        return status, body

    # ------------------------------------------------------------ one case

    def data_directory(self, node_id: str) -> Path:
        return Path(self.cluster.node(node_id).data)

    def save_older_copy(self, node_id: str) -> None:
        """Copies the node's data directory, for the cases that replace files with outdated versions."""
        self.cluster.kill(node_id)
        copy_path = self._older_copy_path(node_id)
        shutil.rmtree(copy_path, ignore_errors=True)
        shutil.copytree(self.data_directory(node_id), copy_path)
        self.cluster.start([node_id])
        self.cluster.wait_ready(timeout_s=RECOVERY_TIMEOUT_S)

    def _older_copy_path(self, node_id: str) -> Path:
        return self.directory / "older" / node_id

    def run_case(self, node_id: str, file: str, kind: str) -> CaseResult:
        """Kills the node, damages `file` (the whole directory if it is ""), restarts the node and checks it."""
        started = time.monotonic()
        others = [other for other in self.cluster.ids if other != node_id]
        if file in (LEFTOVER, PLANTED):
            self._save_leftovers(node_id, others[0])
        self.write(6)
        if file == LEFTOVER:
            self._kill_during_transfer(node_id)
        else:
            self.cluster.kill(node_id)
        intact_copy = self.directory / "good"
        shutil.rmtree(intact_copy, ignore_errors=True)
        shutil.copytree(self.data_directory(node_id), intact_copy)
        description = ""
        outcome = FAILED
        log = ""
        try:
            description = self._damage(node_id, file, kind, self.rng.choice(others))
            self.write(3)
            log_offset = self.log_bytes(node_id)
            outcome = self._start(node_id)
            self.write(2)
            if outcome != "refused":
                self.check_reads(node_id)
            log = self.read_log(node_id, log_offset)
            if outcome == "whole" and any(f'"{event}"' in log for event in ("state.fetched", "page.repaired")):
                outcome = "repaired"
            if outcome == "refused":
                self._check_refusal_message(log)
        except DamageNotApplicable as error:
            description = str(error)
            outcome = "skipped"
        except CheckFailed as error:
            outcome = FAILED
            log = f"{error}\n{self.cluster.log_tail(node_id)}"
        for other in others:
            self.check_reads(other)
        if outcome in ("refused", "skipped", FAILED):
            self._restore_node(node_id, intact_copy)
        return CaseResult(file, kind, description, outcome, log, time.monotonic() - started)

    def _leftovers_path(self, owner: str) -> Path:
        return self.directory / "leftovers" / owner

    def _save_leftovers(self, node_id: str, other: str) -> None:
        """Saves the file that an interrupted snapshot transfer leaves behind, once for this node and for another.

        Both nodes are running again afterwards.
        """
        for victim, owner in ((node_id, node_id), (other, "other")):
            copy_path = self._leftovers_path(owner) / LEFTOVER
            if copy_path.exists():
                continue
            self._kill_during_transfer(victim)
            copy_path.parent.mkdir(parents=True)
            shutil.copyfile(self.data_directory(victim) / LEFTOVER, copy_path)
            self.cluster.start([victim])
            self.cluster.wait_ready(timeout_s=RECOVERY_TIMEOUT_S)
            if not wait_until(partial(self._is_ready, victim), timeout_s=RECOVERY_TIMEOUT_S):
                raise CheckFailed(f"{victim} did not complete the transfer that a kill interrupted")
            self.check_reads(victim)

    def _kill_during_transfer(self, node_id: str) -> None:
        """Forces a snapshot transfer to the node and kills it partway. Raises CheckFailed if no transfer begins."""
        self.cluster.kill(node_id)
        self.write(WRITES_TO_FORCE_TRANSFER)
        throttled_cluster = LocalCluster(
            self.cluster.folder, env={"LASTGOOD_TRANSFER_BYTES_PER_S_MAX": str(THROTTLED_TRANSFER_BYTES_PER_S)}
        )
        throttled_cluster.start([node_id])

        def is_quarter_done() -> bool:
            status, body = self.get(node_id, "/v1/transfers", timeout_s=2)
            rows = json.loads(body) if status == 200 else []
            return any(row["direction"] == "in" and 4 * row["done_bytes"] > row["total_bytes"] > 0 for row in rows)

        transfer_progressed = wait_until(is_quarter_done, timeout_s=RECOVERY_TIMEOUT_S)
        throttled_cluster.kill(node_id)
        if not transfer_progressed or not (self.data_directory(node_id) / LEFTOVER).exists():
            raise CheckFailed(f"no transfer to interrupt on {node_id}")

    def _damage(self, node_id: str, file: str, kind: str, other_node: str) -> str:
        """Applies the damage and returns a description of it."""
        data_directory = self.data_directory(node_id)
        older_copy = self._older_copy_path(node_id)
        if file in (LEFTOVER, PLANTED):
            return damage(
                kind, self.rng, (data_directory, self._leftovers_path(node_id), self._leftovers_path("other")), file
            )
        if file:
            return damage(kind, self.rng, (data_directory, older_copy, self.data_directory(other_node)), file)
        if kind != "older" or not older_copy.exists():
            raise DamageNotApplicable("a whole folder is only replaced by an older copy")
        shutil.rmtree(data_directory)
        shutil.copytree(older_copy, data_directory)
        return "the whole folder replaced by an older copy"

    def _start(self, node_id: str) -> str:
        """Starts the node. Returns `whole` if it becomes ready, or `refused`. Raises CheckFailed on timeout."""
        self.cluster.start([node_id])
        outcomes: list[str] = []

        def has_outcome() -> bool:
            if self.cluster.pid_of(node_id) is None:
                outcomes.append("refused")
                return True
            status, body = self.get(node_id, "/readyz", timeout_s=2)
            if status == 200:
                outcomes.append("whole")
            elif status == 503 and any(check["name"] == "disk" and not check["ok"] for check in json.loads(body)):
                outcomes.append("refused")  # the node runs, but reports that it neither votes nor acknowledges writes
            return bool(outcomes)

        if not wait_until(has_outcome, timeout_s=RECOVERY_TIMEOUT_S):
            raise CheckFailed(f"{node_id} neither became ready nor exited: {self.get(node_id, '/readyz')}")
        return outcomes[0]

    def _check_refusal_message(self, log: str) -> None:
        for word in ("lost", "members remove"):
            if word not in log:
                raise CheckFailed(f"a refusal without {word!r}")

    def log_bytes(self, node_id: str) -> int:
        path = self.cluster.folder / node_id / "node.log"
        return path.stat().st_size if path.exists() else 0

    def read_log(self, node_id: str, start: int) -> str:
        with open(self.cluster.folder / node_id / "node.log", "rb") as file:
            file.seek(start)
            return file.read().decode(errors="replace")

    def _restore_node(self, node_id: str, intact_copy: Path) -> None:
        """Restarts the node on the undamaged copy of its data directory, and checks its data."""
        if self.cluster.pid_of(node_id) is not None:
            self.cluster.kill(node_id)
        self.cluster.reap(node_id)
        shutil.rmtree(self.data_directory(node_id))
        shutil.copytree(intact_copy, self.data_directory(node_id))
        self.cluster.start([node_id])
        self.cluster.wait_ready(timeout_s=RECOVERY_TIMEOUT_S)
        self.check_reads(node_id)
