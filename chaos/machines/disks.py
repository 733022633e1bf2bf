"""Gives each node an ext4 file system on a loop device, which can lose power, fill up, hang or become read-only.

EXT4_IOC_SHUTDOWN cuts the power without flushing the file system's journal. After the next mount, all unsynced data is
lost, including renames whose directory was not synced. This does not reproduce the additional losses of a disk with a
volatile cache (blocks that were written but not flushed).
"""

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
FILLER_FILE: Final = "filler-of-the-fault-suite"
FILL_STEP_BYTES_MIN: Final = 64 << 10
UMOUNT_TRIES: Final = 100


class NodeDisk:
    """A new file system in the file `image`, mounted at the empty directory `mount`.

    The methods raise NamespaceError if a command fails.
    """

    def __init__(self, image: Path, mount: Path, *, size_bytes: int = DISK_BYTES) -> None:
        self.image = image
        self.mount = mount
        self._frozen = False
        with open(image, "wb") as file:
            file.truncate(size_bytes)
        sh("mkfs.ext4", "-qF", "-m", "0", "-E", "lazy_itable_init=0,nodiscard", str(image))
        self.attach()

    # ------------------------------------------------------------------ mounting

    def attach(self) -> None:
        """Mounts the file system, which makes the kernel replay its journal."""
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
        """Discards unsynced data and directory entries, and makes every operation fail until `remount`."""
        directory_fd = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(directory_fd, EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)
        finally:
            os.close(directory_fd)

    def fill(self, leave_bytes: int) -> None:
        """Fills the disk until about `leave_bytes` are free. `remove_filler` reverses this."""
        path = self.mount / FILLER_FILE
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            step_bytes = 64 << 20
            # The node allocates and frees disk space concurrently, so the last steps are small and may fail.
            while step_bytes >= FILL_STEP_BYTES_MIN:
                if shutil.disk_usage(self.mount).free - leave_bytes < step_bytes:
                    step_bytes //= 2
                    continue
                try:
                    os.posix_fallocate(fd, os.fstat(fd).st_size, step_bytes)
                except OSError:
                    step_bytes //= 2
        finally:
            os.close(fd)

    def remove_filler(self) -> None:
        (self.mount / FILLER_FILE).unlink(missing_ok=True)

    def freeze(self) -> None:
        """Blocks writes and syncs until `thaw`."""
        self._ioctl(FIFREEZE)
        self._frozen = True

    def thaw(self) -> None:
        if self._frozen:
            self._frozen = False
            self._ioctl(FITHAW)

    def fail_read_only(self) -> None:
        """Triggers a file system error. Because of `errors=remount-ro`, the disk is read-only until `remount`."""
        device = sh("findmnt", "-no", "SOURCE", str(self.mount)).strip()
        Path(f"/sys/fs/ext4/{Path(device).name}/trigger_fs_error").write_text("fault suite\n", encoding="ascii")

    def _ioctl(self, request: int) -> None:
        directory_fd = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(directory_fd, request, 0)
        finally:
            os.close(directory_fd)
