"""Gives each node its own ext4 in a file, mounted through a loop device. These disks can lose power, fill up, hang, or
turn read-only, without a second machine.

EXT4_IOC_SHUTDOWN cuts the power without flushing the journal. After the next mount all unsynced data is gone, including
renames whose folder was not synced. This does not show the further losses of a disk with a volatile cache (blocks that
were written but not flushed).
"""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
import time
from pathlib import Path
from typing import Final

from lastgood_server.chaos.machines.namespaces import NamespaceError, sh

EXT4_IOC_SHUTDOWN: Final = 0x8004587D
NO_LOG_FLUSH: Final = struct.pack("I", 2)
FIFREEZE: Final = 0xC0045877
FITHAW: Final = 0xC0045878
DISK_BYTES: Final = 512 << 20
FILLER: Final = "filler-of-the-fault-suite"
SECTOR_ROOM: Final = 64 << 10
UMOUNT_TRIES: Final = 100


class NodeDisk:
    """One image at `image`, mounted at `mount`, which must be an empty folder. Raises NamespaceError."""

    def __init__(self, image: Path, mount: Path, *, size_bytes: int = DISK_BYTES) -> None:
        self.image, self.mount = image, mount
        self._frozen = False
        with open(image, "wb") as file:
            file.truncate(size_bytes)
        sh("mkfs.ext4", "-qF", "-m", "0", "-E", "lazy_itable_init=0,nodiscard", str(image))
        self.attach()

    # ------------------------------------------------------------------ mounting

    def attach(self) -> None:
        """Mounts; the kernel replays the file system's journal."""
        sh("mount", "-o", "loop,errors=remount-ro", str(self.image), str(self.mount))

    def detach(self) -> None:
        """Unmounts. No file may be open. Retries, because a killed process may take a moment to close its files."""
        self.thaw()
        for attempt in range(UMOUNT_TRIES):
            try:
                sh("umount", str(self.mount))
                return
            except NamespaceError:
                if attempt == UMOUNT_TRIES - 1:
                    raise
                time.sleep(0.05)

    def remount(self) -> None:
        """Unmounts and mounts, so that only the data that survived the power cut is left. The node must be dead."""
        self.detach()
        self.attach()

    # ------------------------------------------------------------------ faults

    def cut_power(self) -> None:
        """From now on every operation fails; un-synced bytes and names are lost. Ends with `remount`."""
        folder = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)
        finally:
            os.close(folder)

    def fill(self, leave_bytes: int) -> None:
        """Leaves this many bytes free. Ends with `empty`."""
        path = self.mount / FILLER
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            step = 64 << 20
            # The node takes and frees room meanwhile, so the last steps are small and may fail.
            while step >= SECTOR_ROOM:
                if shutil.disk_usage(self.mount).free - leave_bytes < step:
                    step //= 2
                    continue
                try:
                    os.posix_fallocate(fd, os.fstat(fd).st_size, step)
                except OSError:
                    step //= 2
        finally:
            os.close(fd)

    def empty(self) -> None:
        (self.mount / FILLER).unlink(missing_ok=True)

    def freeze(self) -> None:
        """Writes and syncs wait. Ends with `thaw`."""
        self._ioctl(FIFREEZE)
        self._frozen = True

    def thaw(self) -> None:
        if self._frozen:
            self._frozen = False
            self._ioctl(FITHAW)

    def fail_read_only(self) -> None:
        """The kernel meets an error of the disk and makes the file system read-only, as errors=remount-ro asks.
        Ends with `remount`."""
        source = sh("findmnt", "-no", "SOURCE", str(self.mount)).strip()
        Path(f"/sys/fs/ext4/{Path(source).name}/trigger_fs_error").write_text("fault suite\n", encoding="ascii")

    def _ioctl(self, request: int) -> None:
        folder = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(folder, request, 0)
        finally:
            os.close(folder)
