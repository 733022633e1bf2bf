"""Three etcd nodes on this machine, with real fsync, as processes that can be stopped, wiped and started again."""

import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from benchmarks.harness import processor_s_of
from lastgood_server.tools.local import free_ports

NODES: Final = 3
READY_S: Final = 30.0
NAMES: Final = ("n0", "n1", "n2")


def missing() -> str:
    """Names the missing programs of etcd; empty if none is missing."""
    lacking = [name for name in ("etcd", "etcdctl") if shutil.which(name) is None]
    return f"{' and '.join(lacking)} not on the PATH" if lacking else ""


class EtcdNodes:
    """`options` go to every node; `advertised` replaces peer ports that others dial, by number of the node."""

    def __init__(self, folder: str | None, *, options: tuple[str, ...] = ()) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="etcd-bench-", dir=folder))
        ports = free_ports(2 * NODES)
        self.client, self.peer = ports[:NODES], ports[NODES:]
        self.advertised = dict(enumerate(self.peer))
        self._options = options
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, at: int, *, state: str = "new") -> None:
        """One process; returns at once."""
        url = f"http://127.0.0.1:{self.client[at]}"
        members = ",".join(f"{NAMES[n]}=http://127.0.0.1:{port}" for n, port in self.advertised.items())
        command = ["etcd", "--name", NAMES[at], "--data-dir", str(self.root / NAMES[at])]
        command += ["--initial-cluster", members, "--initial-cluster-state", state, *self._options]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        command += ["--listen-peer-urls", f"http://127.0.0.1:{self.peer[at]}"]
        command += ["--initial-advertise-peer-urls", f"http://127.0.0.1:{self.advertised[at]}"]
        with open(self.root / f"{NAMES[at]}.log", "ab") as log:
            self._processes[at] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, at: int) -> None:
        process = self._processes.pop(at)
        process.kill()
        process.wait(timeout=20)

    def processor_s(self) -> float:
        """Processor time of all nodes since their start."""
        return sum(processor_s_of(process.pid) for process in self._processes.values())

    def leader(self) -> int:
        """Number of the leader, once there is one. Raises TimeoutError."""
        deadline = time.monotonic() + READY_S
        while time.monotonic() < deadline:
            for at, status in self.statuses().items():
                if status["leader"] and status["leader"] == status["header"]["member_id"]:
                    return at
            time.sleep(0.2)
        raise TimeoutError(f"no leader of etcd within {READY_S:.0f} s")

    def statuses(self) -> dict[int, dict[str, Any]]:
        """Returns the status of each node that answers."""
        found = {}
        for at in self._processes:
            asked = self.ctl(at, "endpoint", "status", "--write-out", "json")
            if asked.returncode == 0:
                found[at] = json.loads(asked.stdout)[0]["Status"]
        return found

    def ctl(self, at: int, *arguments: str) -> subprocess.CompletedProcess[str]:
        """etcdctl on that node."""
        command = ["etcdctl", "--endpoints", f"http://127.0.0.1:{self.client[at]}", *arguments]
        return subprocess.run(command, env={**os.environ, "ETCDCTL_API": "3"}, capture_output=True, text=True)

    def __enter__(self) -> Self:
        for at in range(NODES):
            self.start(at)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._processes.values():
            process.terminate()
        for process in self._processes.values():
            process.wait(timeout=20)
        shutil.rmtree(self.root, ignore_errors=True)
