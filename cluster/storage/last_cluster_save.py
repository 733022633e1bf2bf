"""The file in which a node records the last cluster save. This module owns its format (format.md, "Small files")."""

import posixpath
from contextlib import suppress
from typing import Final, Literal

import msgspec

from lastgood_server.cluster import checksummed_json
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, install_file

LAST_CLUSTER_SAVE_FILE: Final = "last-cluster-save"


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    version: Literal[1] = 1
    completed_ms: int


class LastClusterSave:
    """`completed_ms` is the time at which a complete cluster save was last reported to this node, or 0."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._path = posixpath.join(directory, LAST_CLUSTER_SAVE_FILE)
        self.completed_ms = 0
        with suppress(Corrupt, OSError):  # The file must not keep a node from starting. The next run replaces it.
            if (record := checksummed_json.read(disk, self._path, _Record, "a record of version 1")) is not None:
                self.completed_ms = record.completed_ms

    def record(self, completed_ms: int) -> None:
        """Blocks until the time is durable. Raises OSError."""
        install_file(self._disk, self._path, checksummed_json.encode(_Record(completed_ms=completed_ms)))
        self.completed_ms = completed_ms
