"""A full copy-on-write file system does not crash a process that writes to mapped pages."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["a_mapped_file_of_a_node", "an_arena"])
def test_full_btrfs_accepts_overwrites(name: str, inside: Callable[..., None]) -> None:
    if shutil.which("mkfs.btrfs") is None or "btrfs" not in Path("/proc/filesystems").read_text(encoding="ascii"):
        pytest.skip("mkfs.btrfs (btrfs-progs), or btrfs in the kernel, is missing")
    inside("tests.root.btrfs", name, "disks")
