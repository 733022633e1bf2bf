"""Reads the memory usage of processes, and the limits and usage of this process's control groups (v1 and v2)."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
PHYSICAL_BYTES: Final = os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES


class ProcessMemory(NamedTuple):
    virtual_bytes: int
    resident_bytes: int
    private_bytes: int  # resident and not file-backed, so the kernel cannot reclaim it


def process_memory(pid: int | None = None) -> ProcessMemory:
    """Returns the memory of a process, by default this one. All values are 0 if it has exited, or without /proc."""
    try:
        with open(f"/proc/{pid or 'self'}/statm", "rb") as statm:
            virtual_pages, resident_pages, shared_pages, *_ = map(int, statm.read().split())
    except OSError:
        return ProcessMemory(0, 0, 0)
    private_pages = resident_pages - shared_pages
    return ProcessMemory(virtual_pages * PAGE_BYTES, resident_pages * PAGE_BYTES, private_pages * PAGE_BYTES)


class _Interface(NamedTuple):
    """The names that differ between the two versions of control groups."""

    mount_path: str
    limit_file: str
    events_file: str
    unreclaimable_keys: tuple[str, ...]  # in `memory.stat`


_V1: Final = _Interface(
    "sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.oom_control", ("total_rss", "total_shmem")
)
_V2: Final = _Interface(
    "sys/fs/cgroup",
    "memory.max",
    "memory.events",
    ("anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable"),
)


@dataclass(frozen=True)
class ControlGroup:
    """A control group that contains this process, directly or through a descendant."""

    directory: Path
    interface: _Interface

    def limit_bytes(self) -> int | None:
        """Returns the memory limit, or None if there is none below the size of the physical memory."""
        try:
            limit_bytes = int((self.directory / self.interface.limit_file).read_bytes())
        except (OSError, ValueError):  # there is no such file, or it says `max`
            return None
        return limit_bytes if limit_bytes < PHYSICAL_BYTES else None

    def unreclaimable_bytes(self) -> int:
        """Returns the memory of all processes in the group, excluding the page cache. It is 0 if it is unknown."""
        counters = self._read_counters("memory.stat")
        return sum(int(counters.get(key, 0)) for key in self.interface.unreclaimable_keys)

    def oom_kill_count(self) -> int:
        """Returns how many processes of the group the kernel has killed for lack of memory."""
        return int(self._read_counters(self.interface.events_file).get("oom_kill", 0))

    def _read_counters(self, file_name: str) -> dict[str, str]:
        try:
            words = (self.directory / file_name).read_text(encoding="ascii").split()
        except OSError:
            return {}
        return dict(zip(words[::2], words[1::2], strict=False))


def control_groups(root: str = "/") -> list[ControlGroup]:
    """Returns the memory control group of this process and its ancestors. A container may see only some of them."""
    try:
        lines = Path(root, "proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    except OSError:
        return []
    groups = []
    for line in lines:
        _, controllers, group_path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        interface = _V1 if controllers else _V2
        own_path = PurePosixPath(group_path.lstrip("/"))
        directories = [Path(root, interface.mount_path, path) for path in (own_path, *own_path.parents)]
        groups += [ControlGroup(directory, interface) for directory in directories]
    return groups


def memory_limits(root: str = "/") -> dict[ControlGroup, int]:
    """Returns the limit in bytes of each control group that limits the memory of this process."""
    return {group: limit_bytes for group in control_groups(root) if (limit_bytes := group.limit_bytes()) is not None}
