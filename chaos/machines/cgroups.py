"""Control groups around single processes: frozen, or with a tenth of a core. Version 1, 2 or both at once (hybrid)."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

ROOT: Final = Path("/sys/fs/cgroup")
PERIOD_US: Final = 100_000
FREEZE_WAIT_S: Final = 5.0


def _unified() -> Path | None:
    for folder in (ROOT, ROOT / "unified"):
        if (folder / "cgroup.controllers").exists():
            return folder
    return None


class Groups:
    """Groups of one run, made when first used; `name` must be unique on the machine. Raises OSError."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._made: list[Path] = []

    # ------------------------------------------------------------------ freezing

    def freeze(self, node_id: str, pid: int) -> None:
        """The process stands still, and unlike with SIGSTOP no parent is told."""
        old = ROOT / "freezer"
        if old.is_dir():
            group = self._group(old, f"{node_id}-freeze")
            (group / "cgroup.procs").write_text(str(pid))
            (group / "freezer.state").write_text("FROZEN")
            self._wait(group / "freezer.state", "FROZEN")
            return
        group = self._group(self._v2(), f"{node_id}-freeze")
        (group / "cgroup.procs").write_text(str(pid))
        (group / "cgroup.freeze").write_text("1")
        self._wait(group / "cgroup.events", "frozen 1")

    def thaw(self, node_id: str) -> None:
        for group in self._made:
            if group.name == f"{node_id}-freeze":
                if (group / "freezer.state").exists():
                    (group / "freezer.state").write_text("THAWED")
                else:
                    (group / "cgroup.freeze").write_text("0")
                self._release(group)

    # ------------------------------------------------------------------ the processor

    def limit_cpu(self, node_id: str, pid: int, share: float) -> None:
        """At most this share of one core, in slices of 100 ms."""
        quota_us = int(PERIOD_US * share)
        old = ROOT / "cpu"
        if (old / "cpu.cfs_quota_us").exists() or (old / "cpu.shares").exists():
            group = self._group(old, f"{node_id}-cpu")
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            root = self._v2()
            (root / "cgroup.subtree_control").write_text("+cpu")
            (self._group(root, "") / "cgroup.subtree_control").write_text("+cpu")
            group = self._group(root, f"{node_id}-cpu")
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        (group / "cgroup.procs").write_text(str(pid))

    def free_cpu(self, node_id: str) -> None:
        for group in self._made:
            if group.name == f"{node_id}-cpu":
                self._release(group)

    # ------------------------------------------------------------------ the end

    def close(self) -> None:
        """Thaws everything and removes the groups; processes go back to the root group."""
        for group in reversed(self._made):
            if (group / "freezer.state").exists():
                (group / "freezer.state").write_text("THAWED")
            elif (group / "cgroup.freeze").exists():
                (group / "cgroup.freeze").write_text("0")
            self._release(group)
            for _ in range(50):
                try:
                    group.rmdir()
                    break
                except FileNotFoundError:
                    break
                except OSError:  # a process that was just moved or killed is still counted
                    time.sleep(0.02)
        self._made.clear()

    # ------------------------------------------------------------------ hands

    def _group(self, root: Path, name: str) -> Path:
        run = root / self._name
        for group in (run, run / name) if name else (run,):
            if group not in self._made:
                group.mkdir(exist_ok=True)
                self._made.append(group)
        return self._made[self._made.index(run / name if name else run)]

    @staticmethod
    def _v2() -> Path:
        found = _unified()
        if found is None:
            raise OSError("no control groups are mounted")
        return found

    @staticmethod
    def _wait(path: Path, text: str) -> None:
        deadline = time.monotonic() + FREEZE_WAIT_S
        while text not in path.read_text():
            if time.monotonic() > deadline:
                raise OSError(f"{path} does not become {text!r}")
            time.sleep(0.005)

    def _release(self, group: Path) -> None:
        root = group.parent.parent if group.parent.name == self._name else group.parent
        if not group.is_dir():
            return
        for pid in (group / "cgroup.procs").read_text().split():
            try:
                (root / "cgroup.procs").write_text(pid)
            except ProcessLookupError:
                continue


def probe(name: str) -> dict[str, str]:
    """Tries control groups on a child. Returns {"freeze": reason, "cpu": reason}; a reason is empty if that works."""
    missing = {"freeze": "", "cpu": ""}
    child = subprocess.Popen(["sleep", "60"])
    groups = Groups(name)
    try:
        probes: dict[str, Callable[[], object]] = {
            "freeze": lambda: groups.freeze("probe", child.pid),
            "cpu": lambda: groups.limit_cpu("probe", child.pid, 0.1),
        }
        for what, act in probes.items():
            try:
                act()
            except OSError as error:
                missing[what] = str(error)
    finally:
        groups.close()
        child.kill()
        child.wait()
    return missing
