"""Machines for the nodes of a run, with the parts that can fail: network namespaces, disks, shims, control groups.

    machines = Machines(folder, nodes=3, seed=7, missing=capabilities.missing())
    cluster = LocalCluster.create(folder, host_of=…, launch=machines.launch, …)
    machines.build(cluster)

Blocking calls; the arena runs them in threads. `make_whole` ends all open faults.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from lastgood_server.chaos.machines.cgroups import Groups
from lastgood_server.chaos.machines.disks import DISK_BYTES, NodeDisk
from lastgood_server.chaos.machines.namespaces import NamespaceError
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.chaos.machines.shim import ShimPage, build
from lastgood_server.tools.local import LocalCluster


class Machines:
    """One a run. `missing` names capabilities that are not there; asking for one of them raises NamespaceError."""

    def __init__(
        self, folder: Path, *, nodes: int, seed: int, missing: Collection[str] = (), disk_bytes: int = DISK_BYTES
    ) -> None:
        self.fabric = NamespaceFabric(nodes, seed=seed, switch="switch" not in missing)
        self._folder = folder
        self._missing = frozenset(missing)
        self._disk_bytes = disk_bytes
        self._disks: dict[str, NodeDisk] = {}
        self._broken: dict[str, str] = {}  # node -> what its disk needs a mount for
        self._pages: dict[str, ShimPage] = {}
        self._library: Path | None = None
        self._groups = Groups(f"lastgood-{os.getpid()}")
        self._data: dict[str, str] = {}

    # ------------------------------------------------------------------ set-up

    def build(self, cluster: LocalCluster) -> None:
        """Disks under the data folders, shims; to be called before the first start."""
        if "shim" not in self._missing:
            self._library = build(self._folder)
        for node in cluster.nodes:
            self._data[node.id] = node.data
            if self._library is not None:
                self._pages[node.id] = ShimPage(self._folder / f"{node.id}.page")
            if "disks" not in self._missing:
                image = self._folder / f"{node.id}.ext4"
                self._disks[node.id] = NodeDisk(image, Path(node.data), size_bytes=self._disk_bytes)

    def launch(
        self, node_id: str, command: Sequence[str], environ: Mapping[str, str]
    ) -> tuple[Sequence[str], Mapping[str, str]]:
        """For LocalCluster: the node's namespace and its shim."""
        if self._library is not None:
            environ = {**environ, **self._pages[node_id].environment(self._library, self._data[node_id])}
        return self.fabric.command_of(node_id, command), environ

    def close(self) -> None:
        """After the nodes have ended: gives the loop devices back and frees their blocks."""
        self._groups.close()
        for page in self._pages.values():
            page.close()
        for disk in self._disks.values():
            try:
                disk.detach()
            except NamespaceError:
                continue  # it goes with the mount namespace
            disk.image.unlink(missing_ok=True)

    # ------------------------------------------------------------------ disks

    def disk(self, node_id: str) -> NodeDisk:
        if node_id not in self._disks:
            raise NamespaceError("disk faults are unavailable")
        return self._disks[node_id]

    def cut_power(self, node_id: str) -> None:
        self.disk(node_id).cut_power()
        self._broken[node_id] = "cut"

    def fail_read_only(self, node_id: str) -> None:
        self.disk(node_id).fail_read_only()
        self._broken[node_id] = "read-only"

    def broken(self) -> list[str]:
        """Nodes whose disk must be mounted again before they can run."""
        return list(self._broken)

    def repair_disk(self, node_id: str) -> None:
        """Mounts it again. The node must be dead."""
        if node_id in self._broken:
            self.disk(node_id).remount()
            del self._broken[node_id]

    def save_disk(self, node_id: str, target: Path) -> None:
        """Copies the data folder, for debugging."""
        if node_id in self._data:
            shutil.copytree(
                self._data[node_id], target, dirs_exist_ok=True, ignore=shutil.ignore_patterns("lost+found")
            )

    # ------------------------------------------------------------------ processes and clocks

    def page(self, node_id: str) -> ShimPage:
        if node_id not in self._pages:
            raise NamespaceError("the fault injection library is unavailable")
        return self._pages[node_id]

    def freeze(self, node_id: str, pid: int) -> None:
        self._groups.freeze(node_id, pid)

    def thaw(self, node_id: str) -> None:
        """The process and its disk."""
        self._groups.thaw(node_id)
        if node_id in self._disks:
            self._disks[node_id].thaw()

    def limit_cpu(self, node_id: str, pid: int, share: float) -> None:
        self._groups.limit_cpu(node_id, pid, share)

    def free_cpu(self, node_id: str) -> None:
        self._groups.free_cpu(node_id)

    # ------------------------------------------------------------------ the end of faults

    def ease(self) -> None:
        """Ends what can be ended while nodes run: all but power cuts and read-only disks."""
        for node_id, disk in self._disks.items():
            self.thaw(node_id)
            self._groups.free_cpu(node_id)
            if node_id not in self._broken:
                disk.empty()
        for page in self._pages.values():
            page.clear()
        self.fabric.clear()
