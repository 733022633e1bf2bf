"""The *ballast*: a file that holds an emergency reserve of disk space.

On a full disk, the reserve lets a node apply the entries that it has accepted, and commit a checkpoint that frees disk
space.
"""

import threading

from lastgood_server.wal.disk import Disk, is_disk_full


class Ballast:
    """A file of up to `nbytes` that reserves disk space, and shrinks to make that space available."""

    def __init__(self, disk: Disk, path: str, nbytes: int) -> None:
        self.path = path
        self.nbytes = nbytes
        self._disk = disk
        self._lock = threading.Lock()  # the apply, journal and checkpoint threads all use the ballast

    @property
    def held_bytes(self) -> int:
        """Bytes that `release` would free."""
        try:
            file = self._disk.open(self.path)
        except FileNotFoundError:
            return 0
        try:
            return file.size()
        finally:
            file.close()

    def refill(self) -> bool:
        """Grows the file to its full size. Returns False if there is not enough disk space."""
        with self._lock:
            return self._refill_locked()

    def _refill_locked(self) -> bool:
        reserved_bytes = self.held_bytes
        if reserved_bytes >= self.nbytes or self.nbytes == 0:
            return True
        file = self._disk.open(self.path, create=True)
        try:
            file.fallocate(self.nbytes)
        except OSError as error:
            file.truncate(reserved_bytes)
            if not is_disk_full(error):
                raise
            return False
        finally:
            file.close()
        return True

    def release_bytes(self, nbytes: int) -> bool:
        """Frees `nbytes` for an accepted entry, and keeps the rest for the checkpoint.

        Returns False, without freeing anything, if less than `nbytes` is reserved.
        """
        with self._lock:
            reserved_bytes = self.held_bytes
            if reserved_bytes < nbytes:
                return False
            file = self._disk.open(self.path)
            try:
                file.truncate(reserved_bytes - nbytes)
            finally:
                file.close()
        return True

    def release(self) -> None:
        """Frees all reserved disk space."""
        with self._lock:
            if self.held_bytes:
                file = self._disk.open(self.path)
                try:
                    file.truncate(0)
                finally:
                    file.close()
