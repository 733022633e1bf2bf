"""Records the syncs that the threads of this process are waiting for, so that a node can report one that hangs.

The record is per process, because the syncs of LMDB and SQLite do not pass through a `Disk`.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple


class RunningSync(NamedTuple):
    """A sync that has not returned yet."""

    path: str
    running_s: float


# Holds the path and the monotonic start time of each sync. Single operations on a dictionary need no lock.
_syncs: Final[dict[object, tuple[str, float]]] = {}


@contextmanager
def syncing(path: str) -> Iterator[None]:
    """Encloses a call that waits until the disk has stored `path`."""
    key = object()
    _syncs[key] = path, time.monotonic()
    try:
        yield
    finally:
        del _syncs[key]


def oldest_sync() -> RunningSync | None:
    """Returns the sync that has been running longest, or None if none is running."""
    for path, started_at in _syncs.copy().values():  # in the order in which they began
        return RunningSync(path, time.monotonic() - started_at)
    return None
