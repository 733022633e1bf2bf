"""Records whether a node shut down cleanly, so that its next start can log this."""

from contextlib import suppress
from typing import Final

from lastgood_server.wal.disk import Disk, install_file

LAST_RUN_FILE: Final = "last-run"
STOPPED: Final = b"stopped\n"
RUNNING: Final = b"running\n"


def record_startup(disk: Disk, directory: str) -> str | None:
    """Records that a node is running in this directory, and returns how the previous run ended.

    The result is `stopped` after a clean shutdown, `cut_off` after an unclean one (a kill, halt or power failure), and
    None if unknown.
    """
    path = f"{directory}/{LAST_RUN_FILE}"
    previous_outcome = None
    if disk.exists(path):
        file = disk.open(path)
        try:
            previous_outcome = "stopped" if file.pread(file.size(), 0) == STOPPED else "cut_off"
        finally:
            file.close()
    _write(disk, path, RUNNING)
    return previous_outcome


def record_clean_shutdown(disk: Disk, directory: str) -> None:
    _write(disk, f"{directory}/{LAST_RUN_FILE}", STOPPED)


def _write(disk: Disk, path: str, content: bytes) -> None:
    """Writes the record, or deletes it if that fails: a full disk must not keep a node from running."""
    try:
        install_file(disk, path, content)
    except OSError:
        with suppress(OSError):
            disk.unlink(path)
