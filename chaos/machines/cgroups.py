"""Freezes processes, or limits their CPU time or memory, with control groups. Supports v1, v2 and hybrid systems."""

import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from lastgood_server.cluster.telemetry.memory_usage import control_groups

ROOT: Final = Path("/sys/fs/cgroup")
PERIOD_US: Final = 100_000
FREEZE_WAIT_S: Final = 5.0


def _find_v2_root() -> Path | None:
    for directory in (ROOT, ROOT / "unified"):
        if (directory / "cgroup.controllers").exists():
            return directory
    return None


class ControlGroups:
    """Manages the control groups of one run, and creates each on first use.

    `name` must be unique on the machine. The methods raise OSError.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._created_groups: list[Path] = []

    def freeze(self, node_id: str, pid: int) -> None:
        """Suspends the process. Unlike SIGSTOP, this does not notify its parent."""
        v1_root = ROOT / "freezer"
        if v1_root.is_dir():
            group = self._ensure_group(v1_root, f"{node_id}-freeze")
            (group / "cgroup.procs").write_text(str(pid))
            (group / "freezer.state").write_text("FROZEN")
            self._wait_for_text(group / "freezer.state", "FROZEN")
            return
        group = self._ensure_group(self._require_v2_root(), f"{node_id}-freeze")
        (group / "cgroup.procs").write_text(str(pid))
        (group / "cgroup.freeze").write_text("1")
        self._wait_for_text(group / "cgroup.events", "frozen 1")

    def thaw(self, node_id: str) -> None:
        for group in self._created_groups:
            if group.name == f"{node_id}-freeze":
                if (group / "freezer.state").exists():
                    (group / "freezer.state").write_text("THAWED")
                else:
                    (group / "cgroup.freeze").write_text("0")
                self._move_processes_to_root(group)

    def limit_cpu(self, node_id: str, pid: int, share: float) -> None:
        """Limits the process to this fraction of one core in each period of `PERIOD_US`."""
        quota_us = int(PERIOD_US * share)
        v1_root = ROOT / "cpu"
        if (v1_root / "cpu.cfs_quota_us").exists() or (v1_root / "cpu.shares").exists():
            group = self._ensure_group(v1_root, f"{node_id}-cpu")
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            root = self._require_v2_root()
            (root / "cgroup.subtree_control").write_text("+cpu")
            (self._ensure_group(root, "") / "cgroup.subtree_control").write_text("+cpu")
            group = self._ensure_group(root, f"{node_id}-cpu")
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        (group / "cgroup.procs").write_text(str(pid))

    def free_cpu(self, node_id: str) -> None:
        for group in self._created_groups:
            if group.name == f"{node_id}-cpu":
                self._move_processes_to_root(group)

    def limit_memory(self, node_id: str, limit_bytes: int) -> Path:
        """Returns a group with this limit. A process must enter it before it allocates the memory."""
        if (ROOT / "memory").is_dir():
            # As a child of this process's group, it remains within any limit of the whole run.
            parent = next(group.directory for group in control_groups() if group.directory.is_dir())
            group = self._ensure_group(parent, f"{node_id}-memory")
            (group / "memory.limit_in_bytes").write_text(str(limit_bytes))
        else:
            root = self._require_v2_root()
            (root / "cgroup.subtree_control").write_text("+memory")
            (self._ensure_group(root, "") / "cgroup.subtree_control").write_text("+memory")
            group = self._ensure_group(root, f"{node_id}-memory")
            (group / "memory.max").write_text(str(limit_bytes))
        return group

    def oom_kill_count(self) -> int:
        """Returns how many processes the kernel has killed at the limits of `limit_memory`."""
        file_name = "memory.oom_control" if (ROOT / "memory").is_dir() else "memory.events"
        paths = [group / file_name for group in self._created_groups if group.name.endswith("-memory")]
        return sum(int(count) for path in paths for count in re.findall(r"oom_kill (\d+)", path.read_text()))

    def close(self) -> None:
        """Thaws all processes, moves them to the root group, and removes the groups."""
        for group in reversed(self._created_groups):
            if (group / "freezer.state").exists():
                (group / "freezer.state").write_text("THAWED")
            elif (group / "cgroup.freeze").exists():
                (group / "cgroup.freeze").write_text("0")
            self._move_processes_to_root(group)
            for _ in range(50):
                try:
                    group.rmdir()
                    break
                except FileNotFoundError:
                    break
                except OSError:  # a process that was just moved or killed is still counted
                    time.sleep(0.02)
        self._created_groups.clear()

    def _ensure_group(self, root: Path, name: str) -> Path:
        """Returns the run's child group `name`, or the run's own group if `name` is empty. Creates it if needed."""
        run_group = root / self._name
        for group in (run_group, run_group / name):
            if group not in self._created_groups:
                group.mkdir(exist_ok=True)
                self._created_groups.append(group)
        return run_group / name

    @staticmethod
    def _require_v2_root() -> Path:
        root = _find_v2_root()
        if root is None:
            raise OSError("no control groups are mounted")
        return root

    @staticmethod
    def _wait_for_text(path: Path, text: str) -> None:
        deadline = time.monotonic() + FREEZE_WAIT_S
        while text not in path.read_text():
            if time.monotonic() > deadline:
                raise OSError(f"{path} does not become {text!r}")
            time.sleep(0.005)

    def _move_processes_to_root(self, group: Path) -> None:
        root = group.parent.parent if group.parent.name == self._name else group.parent
        if not group.is_dir():
            return
        for pid in (group / "cgroup.procs").read_text().split():
            try:
                (root / "cgroup.procs").write_text(pid)
            except ProcessLookupError:
                continue


def probe(name: str) -> dict[str, str]:
    """Tries the capabilities `freeze`, `cpu` and `memory`. Maps each to its error, or to "" if it works."""
    reasons = {"freeze": "", "cpu": "", "memory": ""}
    child = subprocess.Popen(["sleep", "60"])
    groups = ControlGroups(name)
    try:
        probes: dict[str, Callable[[], object]] = {
            "freeze": lambda: groups.freeze("probe", child.pid),
            "cpu": lambda: groups.limit_cpu("probe", child.pid, 0.1),
            "memory": lambda: groups.limit_memory("probe", 1 << 30),
        }
        for capability, attempt in probes.items():
            try:
                attempt()
            except OSError as error:
                reasons[capability] = str(error)
    finally:
        groups.close()
        child.kill()
        child.wait()
    return reasons
