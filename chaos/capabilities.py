"""Which real faults can be made on this machine. Each is tried, not guessed, and what is missing has a reason.

python -m lastgood_server.chaos.capabilities      one line each, as `lastgood chaos run` inside its namespaces finds it
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from lastgood_server.chaos.machines import cgroups
from lastgood_server.chaos.machines.disks import NodeDisk
from lastgood_server.chaos.machines.namespaces import NamespaceError, furnish, inside, sh, way_in
from lastgood_server.chaos.machines.netns import RULES
from lastgood_server.chaos.machines.shim import ShimError, build
from lastgood_server.chaos.machines.tapswitch import open_tap

CAPABILITIES: Final = {
    "namespaces": "a separate network namespace for each node",
    "cuts": "links cut on the bridge (nftables)",
    "switch": "delay, reordering, duplication, loss and rate (TAP devices)",
    "disks": "power cuts, full, frozen and read-only disks (ext4 in files)",
    "shim": "failing and slow syncs, skewed wall clocks (a preloaded library)",
    "freeze": "processes frozen by their control group",
    "cpu": "processes limited to 10% of a CPU",
}
PROBE_DISK_BYTES: Final = 16 << 20


def missing() -> dict[str, str]:
    """Reason by capability, for those that are not there. Outside of namespaces only the way in is looked at."""
    if not inside():
        _, reason = way_in()
        return {"namespaces": reason} if reason else {}
    found = {}
    with tempfile.TemporaryDirectory(prefix="lastgood-probe-") as name:
        folder = Path(name)
        probes: dict[str, Callable[[], object]] = {
            "cuts": _probe_cuts,
            "switch": lambda: os.close(open_tap("t-probe")),
            "disks": lambda: _probe_disks(folder),
            "shim": lambda: build(folder),
        }
        for what, probe in probes.items():
            try:
                probe()
            except (NamespaceError, ShimError, OSError) as error:
                found[what] = str(error)
    found |= {what: reason for what, reason in cgroups.probe(f"lastgood-probe-{os.getpid()}").items() if reason}
    return found


def _probe_cuts() -> None:
    if shutil.which("nft") is None:
        raise NamespaceError("nft (nftables) is not installed")
    sh("nft", "-f", "-", stdin=RULES)
    sh("nft", "delete", "table", "bridge", "chaos")


def _probe_disks(folder: Path) -> None:
    if shutil.which("mkfs.ext4") is None:
        raise NamespaceError("mkfs.ext4 (e2fsprogs) is not installed")
    mount = folder / "mount"
    mount.mkdir()
    disk = NodeDisk(folder / "image", mount, size_bytes=PROBE_DISK_BYTES)
    try:
        disk.freeze()
        disk.thaw()
        disk.cut_power()
        disk.remount()
    finally:
        disk.detach()


def lines(reasons: dict[str, str]) -> list[str]:
    """The list for people."""
    return [
        f"{'missing' if name in reasons else 'there  '}  {name}: {reasons.get(name, about)}"
        for name, about in CAPABILITIES.items()
    ]


if __name__ == "__main__":
    if not inside():
        from lastgood_server.chaos.machines.namespaces import enter

        try:
            enter([sys.executable, "-m", "lastgood_server.chaos.capabilities"])
        except NamespaceError as error:
            print(f"missing  namespaces: {error}")
            raise SystemExit(1) from error
    furnish()
    print("\n".join(lines(missing())))
