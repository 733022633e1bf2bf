"""Records whether a node shut down cleanly, so that its next start can log this."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from lastgood_server.wal.disk import Disk, install_file

LAST_RUN: Final = "last-run"
STOPPED: Final = b"stopped\n"
RUNNING: Final = b"running\n"


def begin_run(disk: Disk, directory: str) -> str | None:
    """Records that a node is running in this directory, and returns how the previous run ended.

    The result is `stopped` after a clean shutdown, `cut_off` after an unclean one (a kill, halt or power failure), and
    None if unknown.
    """
    path = f"{directory}/{LAST_RUN}"
    previous_outcome = None
    if disk.exists(path):
        file = disk.open(path)
        try:
            previous_outcome = "stopped" if file.pread(file.size(), 0) == STOPPED else "cut_off"
        finally:
            file.close()
    _write(disk, path, RUNNING)
    return previous_outcome


def end_run(disk: Disk, directory: str) -> None:
    _write(disk, f"{directory}/{LAST_RUN}", STOPPED)


def _write(disk: Disk, path: str, content: bytes) -> None:
    """Writes the record, or deletes it if that fails: a full disk must not keep a node from running."""
    try:
        install_file(disk, path, content)
    except OSError:
        with suppress(OSError):
            disk.unlink(path)
