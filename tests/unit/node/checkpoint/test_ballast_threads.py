"""The ballast can be used by several threads at once."""

from pathlib import Path
from threading import Thread
from unittest.mock import Mock

from lastgood_server.node.checkpoint.ballast import Ballast
from lastgood_server.wal.disk import File, RealDisk


def test_release_during_give_leaves_the_file_empty(tmp_path: Path) -> None:
    disk = Mock(wraps=RealDisk())
    ballast = Ballast(disk, str(tmp_path / "ballast"), 100_000)
    assert ballast.refill()
    releaser = Thread(target=ballast.release)

    def open_file(path: str) -> File:
        if disk.open.call_count == 2:  # `give` has read the size, and is about to truncate
            releaser.start()
            releaser.join(0.2)
        return RealDisk().open(path)

    disk.open = Mock(side_effect=open_file)
    assert ballast.release_bytes(4_096)
    releaser.join()
    assert ballast.held_bytes == 0
