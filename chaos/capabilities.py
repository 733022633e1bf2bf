"""Determines which kinds of faults this machine can inject, by trying each of them.

    python -m lastgood_server.chaos.capabilities

The command prints one line per capability, as `lastgood chaos run` sees it from inside its namespaces.
"""

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from lastgood_server.chaos.machines import cgroups
from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import (
    NamespaceError,
    in_namespaces,
    set_up_namespaces,
    sh,
    unshare_command,
)
from lastgood_server.chaos.machines.netns import RULES
from lastgood_server.chaos.machines.shim import ShimError, build_shim
from lastgood_server.chaos.machines.tapswitch import open_tap

CAPABILITIES: Final = {
    "namespaces": "a separate network namespace for each node",
    "cuts": "links cut on the bridge (nftables)",
    "switch": "delay, reordering, duplication, loss and rate (TAP devices)",
    "disks": "power cuts, full, frozen and read-only disks (ext4 in files)",
    "shim": "failing and slow syncs, skewed wall clocks (a preloaded library)",
    "freeze": "processes frozen by their control group",
    "cpu": "processes limited to 10% of a CPU",
    "memory": "processes with a memory limit",
}
PROBE_DISK_BYTES: Final = 16 << 20


def missing() -> dict[str, str]:
    """Maps each unavailable capability to the reason.

    Outside the namespaces, this only checks whether they can be created.
    """
    if not in_namespaces():
        _, reason = unshare_command()
        return {"namespaces": reason} if reason else {}
    reasons = {}
    with tempfile.TemporaryDirectory(prefix="lastgood-probe-") as temporary_path:
        directory = Path(temporary_path)
        probes: dict[str, Callable[[], object]] = {
            "cuts": _probe_cuts,
            "switch": lambda: os.close(open_tap("t-probe")),
            "disks": lambda: _probe_disks(directory),
            "shim": lambda: build_shim(directory),
        }
        for capability, probe in probes.items():
            try:
                probe()
            except (NamespaceError, ShimError, OSError) as error:
                reasons[capability] = str(error)
    reasons |= {
        capability: reason for capability, reason in cgroups.probe(f"lastgood-probe-{os.getpid()}").items() if reason
    }
    return reasons


def _probe_cuts() -> None:
    if shutil.which("nft") is None:
        raise NamespaceError("nft (nftables) is not installed")
    sh("nft", "-f", "-", stdin=RULES)
    sh("nft", "delete", "table", "bridge", "chaos")


def _probe_disks(directory: Path) -> None:
    if shutil.which("mkfs.ext4") is None:
        raise NamespaceError("mkfs.ext4 (e2fsprogs) is not installed")
    mount = directory / "mount"
    mount.mkdir()
    disk = NodeDisk(directory / "image", mount, size_bytes=PROBE_DISK_BYTES)
    try:
        disk.freeze()
        disk.thaw()
        disk.cut_power()
        disk.remount()
    finally:
        disk.detach()


def format_capabilities(reasons: dict[str, str]) -> list[str]:
    """Returns one line per capability, with its description or the reason why it is unavailable."""
    return [
        f"{'missing' if name in reasons else 'there  '}  {name}: {reasons.get(name, description)}"
        for name, description in CAPABILITIES.items()
    ]


if __name__ == "__main__":
    if not in_namespaces():
        from lastgood_server.chaos.machines.namespaces import enter_namespaces

        try:
            enter_namespaces([sys.executable, "-P", "-m", "lastgood_server.chaos.capabilities"])
        except NamespaceError as error:
            print(f"missing  namespaces: {error}")
            raise SystemExit(1) from error
    set_up_namespaces()
    print("\n".join(format_capabilities(missing())))
