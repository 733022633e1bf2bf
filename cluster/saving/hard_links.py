"""Gives a cluster save its own copy of each file that it shares with another directory, as after `cp -al`."""

import shutil
from contextlib import closing
from pathlib import Path
from typing import Final

from lastgood_server.cluster.storage.directory_lock import LOCK_NAME
from lastgood_server.wal.disk import Disk

COPY_NAME: Final = "unshared.new"


def unshare_files(disk: Disk, directory: Path) -> None:
    """Replaces each hard-linked file of a locked directory with a copy, atomically and durably. Raises OSError."""
    copy_path = directory / COPY_NAME
    copy_path.unlink(missing_ok=True)  # An interrupted run may have left it, and it may have been linked since.
    # The lock file is never written, and replacing it would let a second run lock the new one.
    paths = [path for path in directory.rglob("*") if path != directory / LOCK_NAME and path.is_file()]
    try:
        for path in paths:
            if path.stat().st_nlink > 1:
                with closing(disk.open(str(copy_path), create=True, exclusive=True)) as copy_file:
                    shutil.copyfile(path, copy_path)
                    copy_file.fdatasync()
                disk.rename(str(copy_path), str(path))
                disk.fsync_dir(str(path.parent))
    finally:
        copy_path.unlink(missing_ok=True)
