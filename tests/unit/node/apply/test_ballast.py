"""The ballast reserves disk space for checkpoints, and releases some for entries that are applied on a full disk."""

import errno
from typing import Any

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.checkpoint.ballast import Ballast
from lastgood_server.node.checkpoint.recovery import open_storage
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.undo_log import FULL_DISK_SEGMENT_BYTES, UndoConfig


class Tight(RealDisk):
    """Allocates nothing more once `full`."""

    full = False

    def open(self, path: str, **options: Any) -> Any:
        file: Any = super().open(path, **options)
        if self.full:

            def refuse(nbytes: int) -> None:
                raise OSError(errno.ENOSPC, "no space")

            file.fallocate = refuse
        return file


def test_ballast_releases_only_the_requested_bytes_and_refills_when_possible(tmp_path: Any) -> None:
    disk = Tight()
    ballast = Ballast(disk, str(tmp_path / "ballast"), 100_000)
    assert not ballast.release_bytes(1), "nothing is held yet"
    assert ballast.refill() and ballast.held_bytes == 100_000
    assert ballast.release_bytes(30_000) and ballast.held_bytes == 70_000
    assert not ballast.release_bytes(70_001) and ballast.held_bytes == 70_000
    disk.full = True
    assert not ballast.refill() and ballast.held_bytes == 70_000, "what is left stays for the checkpoint"
    disk.full = False
    assert ballast.refill() and ballast.held_bytes == 100_000


def test_undo_record_uses_the_ballast_on_a_full_disk(tmp_path: Any) -> None:
    """The entry is committed: a node that could not write its undo record would have to end."""
    disk = SimDisk()
    disk.makedirs("/n/heap")
    heaps = HeapSet(disk, "/n/heap")
    opened = open_storage(
        disk, "/n", heaps, undo_config=UndoConfig(segment_bytes=1 << 20), ballast_bytes=1 << 20,
        checkpoint_directory=str(tmp_path),
    )  # fmt: skip
    undo, ballast = opened.undo, opened.ballast
    undo.append(b"x" * 1_000_000)
    disk.capacity_bytes = disk.used_bytes()
    positions = [undo.append(bytes([number]) * 200_000) for number in range(3)]
    assert ballast.held_bytes == (1 << 20) - 3 * FULL_DISK_SEGMENT_BYTES
    undo.sync()
    assert [undo.read(position) for position in positions] == [bytes([number]) * 200_000 for number in range(3)]
    disk.capacity_bytes = None
    assert ballast.refill() and ballast.held_bytes == 1 << 20
