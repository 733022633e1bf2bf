"""Machines for the nodes of a run, with the parts that can fail: network namespaces, disks, shims, control groups.

    machines = Machines(directory, nodes=3, seed=7, missing=capabilities.missing())
    cluster = LocalCluster.create(directory, host_of=…, launch=machines.launch, …)
    machines.build(cluster)

The methods block, so the drill calls them in threads. After a power cut or a read-only fault, a disk is *broken* until
`repair_disk` remounts it. All other faults can end while the node is running.

A *shim* is a preloaded library that injects sync and clock faults (shim.py).
"""

import os
import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from lastgood_server.chaos.machines.cgroups import ControlGroups
from lastgood_server.chaos.machines.disks import DISK_BYTES, NodeDisk
from lastgood_server.chaos.machines.namespaces import NamespaceError
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.chaos.machines.shim import ShimPage, build_shim
from lastgood_server.tools.local import LocalCluster


class Machines:
    """The emulated machines of one run.

    `missing` names the unavailable capabilities. Requesting an unavailable disk or shim raises NamespaceError.
    """

    fabric_class: ClassVar[type[NamespaceFabric]] = NamespaceFabric

    def __init__(
        self, directory: Path, *, nodes: int, seed: int, missing: Collection[str] = (), disk_bytes: int = DISK_BYTES
    ) -> None:
        self.fabric = self.fabric_class(nodes, seed=seed, switch="switch" not in missing)
        self._directory = directory
        self._missing = frozenset(missing)
        self._disk_bytes = disk_bytes
        self._disks: dict[str, NodeDisk] = {}
        self._broken_disks: dict[str, str] = {}  # node ID -> the fault that requires a remount
        self._shims: dict[str, ShimPage] = {}
        self._shim_library: Path | None = None
        self._groups = ControlGroups(f"lastgood-{os.getpid()}")
        self._data_directories: dict[str, str] = {}

    # ------------------------------------------------------------------ set-up

    def build(self, cluster: LocalCluster) -> None:
        """Mounts a disk at each data directory and prepares the shims. Call it before the nodes first start."""
        if "shim" not in self._missing:
            self._shim_library = build_shim(self._directory)
        for node in cluster.nodes:
            self._data_directories[node.id] = node.data
            if self._shim_library is not None:
                self._shims[node.id] = ShimPage(self._directory / f"{node.id}.page")
            if "disks" not in self._missing:
                image = self._directory / f"{node.id}.ext4"
                self._disks[node.id] = NodeDisk(image, Path(node.data), size_bytes=self._disk_bytes)

    def launch(
        self, node_id: str, command: Sequence[str], environ: Mapping[str, str]
    ) -> tuple[Sequence[str], Mapping[str, str]]:
        """Returns the command and environment with which LocalCluster starts a node in its namespace, with its shim."""
        if self._shim_library is not None:
            environ = {
                **environ,
                **self._shims[node_id].environment(self._shim_library, self._data_directories[node_id]),
            }
        return self.fabric.command_of(node_id, command), environ

    def close(self) -> None:
        """Releases the control groups, shims and loop devices, and deletes the images. The nodes must have exited."""
        self._groups.close()
        for shim in self._shims.values():
            shim.close()
        for disk in self._disks.values():
            try:
                disk.detach()
            except NamespaceError:
                continue  # the mount disappears with the namespace
            disk.image.unlink(missing_ok=True)

    # ------------------------------------------------------------------ disks

    def disk(self, node_id: str) -> NodeDisk:
        if node_id not in self._disks:
            raise NamespaceError("disk faults are unavailable")
        return self._disks[node_id]

    def cut_power(self, node_id: str) -> None:
        self.disk(node_id).cut_power()
        self._broken_disks[node_id] = "cut"

    def fail_read_only(self, node_id: str) -> None:
        self.disk(node_id).fail_read_only()
        self._broken_disks[node_id] = "read-only"

    def broken_disks(self) -> list[str]:
        """Returns the nodes whose disks must be remounted before they can run."""
        return list(self._broken_disks)

    def repair_disk(self, node_id: str) -> None:
        """Remounts the node's disk if it is broken. The node must not be running."""
        if node_id in self._broken_disks:
            self.disk(node_id).remount()
            del self._broken_disks[node_id]

    def save_disk(self, node_id: str, target: Path) -> None:
        """Copies the data directory, for debugging."""
        if node_id in self._data_directories:
            shutil.copytree(
                self._data_directories[node_id], target, dirs_exist_ok=True, ignore=shutil.ignore_patterns("lost+found")
            )

    # ------------------------------------------------------------------ processes and clocks

    def shim(self, node_id: str) -> ShimPage:
        if node_id not in self._shims:
            raise NamespaceError("the fault injection library is unavailable")
        return self._shims[node_id]

    def freeze(self, node_id: str, pid: int) -> None:
        self._groups.freeze(node_id, pid)

    def thaw(self, node_id: str) -> None:
        """Thaws both the node's process and its disk."""
        self._groups.thaw(node_id)
        if node_id in self._disks:
            self._disks[node_id].thaw()

    def limit_cpu(self, node_id: str, pid: int, share: float) -> None:
        self._groups.limit_cpu(node_id, pid, share)

    def free_cpu(self, node_id: str) -> None:
        self._groups.free_cpu(node_id)

    def end_live_faults(self) -> None:
        """Ends all faults except power cuts and read-only disks, which require stopping the node."""
        for node_id in self._data_directories:
            self.thaw(node_id)
            self._groups.free_cpu(node_id)
        for node_id, disk in self._disks.items():
            if node_id not in self._broken_disks:
                disk.remove_filler()
        for shim in self._shims.values():
            shim.clear()
        self.fabric.clear()
