"""One real cluster on which files are damaged between SIGKILL and restart, and what came of it is judged from outside.

Right is: the node comes back and answers the bytes that were written, or it ends with a message that names the file,
says what is lost and how to go on. Wrong bytes, an end without explanation, a cluster that stands still are failures.
"""

from __future__ import annotations

import json
import random
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import lastgood
from lastgood_server.chaos.damage.kinds import LEFTOVER, PLANTED, NotPossible, damage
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
}
SPACE: Final = "room"
PAGE: Final = 4096
PAGES: Final = 96
BACK_S: Final = 30.0
OUTRUN_WRITES: Final = 160  # more than the journals keep for a node that is down
SLOW_BYTES_PER_S: Final = 100_000
STATES_KEPT: Final = 40
FAILED: Final = "FAILED"


class Wrong(AssertionError):
    """Something happened that never may; the text says what."""


@dataclass(frozen=True)
class Result:
    """`outcome`: `repaired` (from peers), `whole` (needed nothing), `refused`, FAILED; `said` is the log."""

    file: str
    kind: str
    how: str
    outcome: str
    said: str
    seconds: float


class Bench:
    """Made in an empty folder; `close` stops the nodes. One case after the other, on one node after the other."""

    def __init__(self, folder: Path, *, seed: int = 1) -> None:
        self.rng = random.Random(seed)
        self.folder = folder
        self.cluster = LocalCluster.create(folder / "cluster", nodes=3, settings=SETTINGS)
        self.bytes = bytearray(PAGES * PAGE)
        self.snapshots: dict[int, bytes] = {}
        self.states: dict[int, bytes] = {}  # after each of the newest LVCs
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
        """Acknowledged writes, of which the bench remembers every byte; the last is kept as a snapshot too."""
        for _ in range(count):
            block = self.rng.randbytes(self.rng.randrange(100, 3 * PAGE))
            offset = self.rng.randrange(0, len(self.bytes) - len(block))
            done = self.room.write(offset, block)
            self.bytes[offset : offset + len(block)] = block
            self.states[done.lvc] = bytes(self.bytes)
            while len(self.states) > STATES_KEPT:
                del self.states[min(self.states)]
        self.snapshots[self.room.snapshot().id] = bytes(self.bytes)
        while len(self.snapshots) > 8:
            del self.snapshots[min(self.snapshots)]

    def check_answers(self, node_id: str) -> None:
        """Checks that this node returns the acknowledged data. Raises Wrong."""
        newest = max(self.snapshots)
        for path, expected in (
            (f"/v1/spaces/{SPACE}/data", self.bytes),
            (f"/v1/spaces/{SPACE}/snapshots/{newest}/data", self.snapshots[newest]),
            (f"/v1/spaces/{SPACE}/snapshots/{min(self.snapshots)}/data", self.snapshots[min(self.snapshots)]),
            *((f"/v1/spaces/{SPACE}/data?at_lvc={lvc}", self.states[lvc]) for lvc in sorted(self.states)[::9]),
        ):
            status, body = self.get_whole(node_id, path)
            if status == 410 and "at_lvc" in path and b"outside_window" in body:
                continue  # as in a node that was never damaged: the window has its bounds
            if status != 200:
                raise Wrong(f"{node_id} answers {path} with {status}: {body[:300]!r}")
            if body.ljust(len(expected), b"\0") != bytes(expected):
                at = next(at for at, (left, right) in enumerate(zip(body, expected, strict=False)) if left != right)
                raise Wrong(f"{node_id} returned wrong bytes for {path}, first at {at}")

    def _is_ready(self, node_id: str) -> bool:
        return self.get(node_id, "/readyz", timeout_s=2)[0] == 200

    def get(self, node_id: str, path: str, timeout_s: float = 15.0) -> tuple[int, bytes]:
        """Status and body; 0 when there is no answer."""
        answer = fetch(self.cluster.node(node_id).http, path, timeout_s=timeout_s)
        return (0, b"") if answer is None else (answer.status, answer.body)

    def get_whole(self, node_id: str, path: str) -> tuple[int, bytes]:
        """The same, asked again while the node refuses by name what is damaged here: it must put that right itself."""
        found = (0, b"")

        def answered() -> bool:
            nonlocal found
            found = self.get(node_id, path)
            return found[0] != 503 and not (found[0] == 500 and b"stored on this node is damaged" in found[1])

        wait_until(answered, timeout_s=BACK_S)
        return found

    # ------------------------------------------------------------ one case

    def data(self, node_id: str) -> Path:
        return Path(self.cluster.node(node_id).data)

    def keep_older(self, node_id: str) -> None:
        """A copy of the node's folder as it is now, for later."""
        self.cluster.kill(node_id)
        place = self._older(node_id)
        shutil.rmtree(place, ignore_errors=True)
        shutil.copytree(self.data(node_id), place)
        self.cluster.start([node_id])
        self.cluster.wait_ready(timeout_s=BACK_S)

    def _older(self, node_id: str) -> Path:
        return self.folder / "older" / node_id

    def case(self, node_id: str, file: str, kind: str) -> Result:
        """Damages `file` (or, with "", the whole folder) of a node that was killed, starts it, and judges."""
        started = time.monotonic()
        others = [other for other in self.cluster.ids if other != node_id]
        if file in (LEFTOVER, PLANTED):
            self._keep_leftovers(node_id, others[0])
        self.write(6)
        if file == LEFTOVER:
            self._interrupt(node_id)
        else:
            self.cluster.kill(node_id)
        good = self.folder / "good"
        shutil.rmtree(good, ignore_errors=True)
        shutil.copytree(self.data(node_id), good)
        how, outcome, said = "", FAILED, ""
        try:
            how = self._damage(node_id, file, kind, self.rng.choice(others))
            self.write(3)
            log_from = self.log_bytes(node_id)
            outcome = self._start(node_id)
            self.write(2)
            if outcome != "refused":
                self.check_answers(node_id)
            said = self.said(node_id, log_from)
            if outcome == "whole" and any(f'"{event}"' in said for event in ("state.fetched", "page.repaired")):
                outcome = "repaired"
            if outcome == "refused":
                self._judge_refusal(said)
        except NotPossible as error:
            how, outcome = str(error), "skipped"
        except Wrong as error:
            outcome, said = FAILED, f"{error}\n{self.cluster.log_tail(node_id)}"
        for other in others:
            self.check_answers(other)
        if outcome in ("refused", "skipped", FAILED):
            self._bring_back(node_id, good)
        return Result(file, kind, how, outcome, said, time.monotonic() - started)

    def _kept(self, whose: str) -> Path:
        return self.folder / "leftovers" / whose

    def _keep_leftovers(self, node_id: str, other: str) -> None:
        """Saves, once, the files that a killed install leaves on this node and on another. Both nodes come back
        afterwards."""
        for whose, name in ((node_id, node_id), (other, "other")):
            place = self._kept(name) / LEFTOVER
            if place.exists():
                continue
            self._interrupt(whose)
            place.parent.mkdir(parents=True)
            shutil.copyfile(self.data(whose) / LEFTOVER, place)
            self.cluster.start([whose])
            self.cluster.wait_ready(timeout_s=BACK_S)
            if not wait_until(
                partial(self._is_ready, whose),
                timeout_s=BACK_S,
            ):
                raise Wrong(f"{whose} did not complete the transfer that a kill interrupted")
            self.check_answers(whose)

    def _interrupt(self, node_id: str) -> None:
        """The node is killed in the middle of an install. Raises Wrong when none begins."""
        self.cluster.kill(node_id)
        self.write(OUTRUN_WRITES)
        slow = LocalCluster(self.cluster.folder, env={"LASTGOOD_TRANSFER_BYTES_PER_S_MAX": str(SLOW_BYTES_PER_S)})
        slow.start([node_id])

        def half_way() -> bool:
            status, body = self.get(node_id, "/v1/transfers", timeout_s=2)
            rows = json.loads(body) if status == 200 else []
            return any(row["direction"] == "in" and 4 * row["done_bytes"] > row["total_bytes"] > 0 for row in rows)

        began = wait_until(half_way, timeout_s=BACK_S)
        slow.kill(node_id)
        if not began or not (self.data(node_id) / LEFTOVER).exists():
            raise Wrong(f"no transfer to interrupt on {node_id}")

    def _damage(self, node_id: str, file: str, kind: str, other: str) -> str:
        data, older = self.data(node_id), self._older(node_id)
        if file in (LEFTOVER, PLANTED):
            return damage(kind, self.rng, (data, self._kept(node_id), self._kept("other")), file)
        if file:
            return damage(kind, self.rng, (data, older, self.data(other)), file)
        if kind != "older" or not older.exists():
            raise NotPossible("a whole folder is only replaced by an older copy")
        shutil.rmtree(data)
        shutil.copytree(older, data)
        return "the whole folder replaced by an older copy"

    def _start(self, node_id: str) -> str:
        """`refused` or `whole`. Raises Wrong when it is neither in time."""
        try:
            self.cluster.start([node_id])
        except Exception:  # LocalClusterError: it ended at once; its log says why
            return "refused"
        found: list[str] = []

        def settled() -> bool:
            if self.cluster.pid_of(node_id) is None:
                found.append("refused")
                return True
            status, body = self.get(node_id, "/readyz", timeout_s=2)
            if status == 200:
                found.append("whole")
            elif status == 503 and any(check["name"] == "disk" and not check["ok"] for check in json.loads(body)):
                found.append("refused")  # it runs, but neither votes nor acknowledges, and says so
            return bool(found)

        if not wait_until(settled, timeout_s=BACK_S):
            raise Wrong(f"{node_id} neither became ready nor exited: {self.get(node_id, '/readyz')}")
        return found[0]

    def _judge_refusal(self, said: str) -> None:
        for word in ("lost", "members remove"):
            if word not in said:
                raise Wrong(f"a refusal without {word!r}")

    def log_bytes(self, node_id: str) -> int:
        path = self.cluster.folder / node_id / "node.log"
        return path.stat().st_size if path.exists() else 0

    def said(self, node_id: str, start: int) -> str:
        with open(self.cluster.folder / node_id / "node.log", "rb") as file:
            file.seek(start)
            return file.read().decode(errors="replace")

    def _bring_back(self, node_id: str, good: Path) -> None:
        """The undamaged folder is put back, as the refusal says."""
        if self.cluster.pid_of(node_id) is not None:
            self.cluster.kill(node_id)
        self.cluster.reap(node_id)
        shutil.rmtree(self.data(node_id))
        shutil.copytree(good, self.data(node_id))
        self.cluster.start([node_id])
        self.cluster.wait_ready(timeout_s=BACK_S)
        self.check_answers(node_id)
