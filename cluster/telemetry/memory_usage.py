"""Reads the memory usage of processes, and the limits and usage of this process's control groups (v1 and v2)."""

import ctypes
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
PHYSICAL_BYTES: Final = os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES
UNLIMITED: Final = 1 << 63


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


def find_malloc_trim() -> Callable[[int], int] | None:
    """Returns glibc's `malloc_trim`, or None with another C library such as musl, which retains less free memory."""
    return getattr(ctypes.CDLL(None), "malloc_trim", None)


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


def _read_number(path: Path, default: int = UNLIMITED) -> int:
    try:
        return int(path.read_bytes())
    except OSError, ValueError:  # there is no such file, or it says `max`
        return default


@dataclass(frozen=True)
class ControlGroup:
    """A control group that contains this process, directly or through a descendant."""

    directory: Path
    interface: _Interface

    def limit_bytes(self) -> int:
        """Returns the size at which the kernel kills a process, or UNLIMITED."""
        return self._read_limit(self.interface.limit_file, "hierarchical_memory_limit")

    def free_swap_bytes(self) -> int:
        """Returns how much more swap space the group's own limit allows it to use."""
        if self.interface is _V2:
            used_bytes = _read_number(self.directory / "memory.swap.current", default=0)
            return _read_number(self.directory / "memory.swap.max") - used_bytes
        memory_and_swap_bytes = self._read_limit("memory.memsw.limit_in_bytes", "hierarchical_memsw_limit")
        if memory_and_swap_bytes >= UNLIMITED // 2:  # the kernel rounds its value for "unlimited"
            return UNLIMITED
        used_bytes = int(self._read_counters("memory.stat").get("total_swap", 0))
        return memory_and_swap_bytes - self.limit_bytes() - used_bytes

    def _read_limit(self, file_name: str, inherited_key: str) -> int:
        """Reads a limit. In version 1, it includes the limits of the ancestors that a container cannot see."""
        limit_bytes = _read_number(self.directory / file_name)
        is_parent_visible = (self.directory.parent / file_name).exists()
        is_root = (self.directory / "release_agent").exists()
        if self.interface is _V2 or is_parent_visible or is_root:  # old kernels are slow to sum up a large group
            return limit_bytes
        return min(limit_bytes, int(self._read_counters("memory.stat").get(inherited_key, UNLIMITED)))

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


class MemoryLimit(NamedTuple):
    """A limit of a control group."""

    group: ControlGroup
    nbytes: int
    is_soft: bool  # It is `memory.high`, above which the kernel swaps or stalls processes, but kills none.


def memory_limits(root: str = "/") -> list[MemoryLimit]:
    """Returns the limits on the memory of this process that are below the size of the physical memory."""
    limits = []
    for group in control_groups(root):
        limits.append(MemoryLimit(group, group.limit_bytes(), is_soft=False))
        limits.append(MemoryLimit(group, _read_number(group.directory / "memory.high"), is_soft=True))
    return [limit for limit in limits if limit.nbytes < PHYSICAL_BYTES]


def free_swap_bytes(root: str = "/") -> int:
    """Returns how much more memory the kernel may move to swap space when a group of this process is full."""
    try:
        meminfo_words = Path(root, "proc/meminfo").read_text(encoding="ascii").split()
        free_bytes = int(meminfo_words[meminfo_words.index("SwapFree:") + 1]) << 10
    except OSError, ValueError:
        return 0
    groups = control_groups(root)
    swappiness = _read_number(Path(root, "proc/sys/vm/swappiness"))
    for group in reversed(groups):  # in version 1, the innermost group decides
        swappiness = _read_number(group.directory / "memory.swappiness", default=swappiness)
    if swappiness == 0:
        return 0
    return max(0, min([free_bytes, *(group.free_swap_bytes() for group in groups)]))
