"""Checks that written pages can be overwritten on a full btrfs. Run in namespaces: `python -m
tests.root.btrfs NAME`."""

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lastgood.arena import ArenaFull, LocalArena, Settings
from lastgood_server.chaos.machines.namespaces import set_up_namespaces, sh
from lastgood_server.wal.disk import RealDisk

PAGE = 4096
PAGES = 64


@contextmanager
def mounted() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        image, mount = Path(name, "image"), Path(name, "mount")
        mount.mkdir()
        with open(image, "wb") as file:
            file.truncate(300 << 20)
        sh("mkfs.btrfs", "-q", "-m", "single", str(image))
        sh("mount", "-o", "loop", str(image), str(mount))
        yield mount
        sh("umount", str(mount))


def fill(mount: Path) -> None:
    sh("sync", "-f", str(mount))  # of all file systems it would keep what the power cuts of other tests have to lose
    for nbytes in (1 << 20, PAGE):
        with suppress(OSError), open(mount / f"fill-{nbytes}", "wb", buffering=0) as file:
            while True:
                file.write(os.urandom(nbytes))
        sh("sync", "-f", str(mount))


def a_mapped_file_of_a_node() -> None:
    """As the heap has them: room is taken, and pages are written again and again."""
    with mounted() as mount:
        disk = RealDisk()
        disk.makedirs(str(mount / "data" / "heap"))
        file = disk.open(str(mount / "data" / "heap" / "pages-4096"), create=True)
        file.fallocate(PAGES * PAGE)
        view = file.map(PAGES * PAGE)
        view[:] = b"1" * len(view)
        fill(mount)
        view[:] = b"2" * len(view)
        file.fdatasync()
        del view
        file.close()


def an_arena() -> None:
    with mounted() as mount:
        with LocalArena(PAGES * PAGE, Settings(path=str(mount / "arena"), ring=3)) as arena:
            for turn in range(20):
                if turn == 10:
                    fill(mount)
                arena.memory[:] = bytes([turn]) * len(arena.memory)
                with suppress(ArenaFull):
                    arena.snapshot()
        del arena


if __name__ == "__main__":
    set_up_namespaces()
    globals()[sys.argv[1]]()
