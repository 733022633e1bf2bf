"""Files of an arena: in a folder that one process owns at a time, or only in memory."""

from __future__ import annotations

import errno
import fcntl
import os
import sys

from lastgood import linux
from lastgood.arena.errors import ArenaBusy, ArenaError
from lastgood.arena.index import NAMES
from lastgood.files.durable import overwrite_in_place, sync_folder, write_at


def memory_file(name: str) -> int:
    """Creates a file in memory that can be sealed but not executed: `vm.memfd_noexec` = 2 allows no others."""
    flags = linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING
    try:
        return linux.memfd_create(name, flags | linux.MFD_NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return linux.memfd_create(name, flags)  # an older kernel


class Folder:
    """Opens the files of one arena. `index` is None if the arena is only in memory."""

    def __init__(self, path: str | None) -> None:
        """Creates the folder if needed; its parent must exist. Raises ArenaBusy, OSError."""
        self.path = path
        self.index: tuple[int, int] | None = None
        self._fds: list[int] = []
        if path is None:
            if sys.platform != "linux":
                raise ArenaError(f"arenas require Linux, but the platform is {sys.platform}")
            self.pages = self._keep(memory_file("lastgood-arena"))
            return
        try:
            os.makedirs(path, mode=0o700, exist_ok=True)
            lock = self._open("lock")
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ArenaBusy(f"another process, or another arena in this process, owns {path}") from None
            self.index = (self._open(NAMES[0]), self._open(NAMES[1]))
            self.pages = self._open("pages")
        except BaseException:
            self.close()
            raise

    def _open(self, name: str) -> int:
        fd = self._keep(os.open(os.path.join(self.path or "", name), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        if not os.fstat(fd).st_size:
            overwrite_in_place(fd)
        return fd

    def _keep(self, fd: int) -> int:
        self._fds.append(fd)
        return fd

    def looked_at(self) -> bool:
        """Tells whether readers of an earlier owner still map the frames. Each of them holds a lock."""
        if self.path is None:
            return False
        try:
            fcntl.flock(self.pages, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(self.pages, fcntl.LOCK_UN)
        return False

    def renew_pages(self, frames: list[int], page_size: int, *, durable: bool) -> None:
        """Copies these frames to a new file, which replaces the old one. Readers keep the old one. Raises OSError."""
        new = self._open("pages.new")
        os.ftruncate(new, 0)
        for frame in frames:
            write_at(new, os.pread(self.pages, page_size, frame * page_size), frame * page_size)
        if durable:
            os.fdatasync(new)
        os.rename(os.path.join(self.path or "", "pages.new"), os.path.join(self.path or "", "pages"))
        self._fds.remove(self.pages)
        os.close(self.pages)
        self.pages = new

    def sync(self) -> None:
        """Syncs the names in the folder, for arenas that must survive a power cut."""
        if self.path is not None:
            sync_folder(self.path)

    def close(self) -> None:
        """Closes the files, and releases the lock. Idempotent."""
        fds, self._fds = self._fds, []
        for fd in fds:
            os.close(fd)
