"""The file that marks a data directory as a cluster save. This module owns its format (format.md, "Small files").

The marker is written before any other file of a save and is never removed, so no node starts on a save, not even on an
incomplete one.
"""

import posixpath
from typing import Final, Literal

import msgspec

from lastgood_server.cluster import checksummed_json
from lastgood_server.cluster.identity import WrongFolder
from lastgood_server.wal.disk import Disk, install_file

MARKER_FILE: Final = "cluster-save"
DIVERGED_FILE: Final = "cluster-diverged"  # an empty file that remembers a refusal


class ArchiveLimits(msgspec.Struct, frozen=True):
    """The limits of a node's archive. `capacity_bytes` is 0 if the node has no archive."""

    capacity_bytes: int
    changes_ms: int
    age_ms_max: int | None = None


class SaveMarker(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a save. `completed_ms` is 0 until a run has completed, and does not change during a later run."""

    version: Literal[1] = 1
    cluster_key: str  # the unique key of the saved cluster (node/tables/lineage.py)
    archive: ArchiveLimits  # the most generous limits among the saved cluster's members
    completed_index: int = 0  # the log index of the state that the last complete run verified
    completed_ms: int = 0  # the time at which that run ended


def is_save(disk: Disk, directory: str) -> bool:
    return disk.exists(posixpath.join(directory, MARKER_FILE))


def refuse_save(disk: Disk, directory: str) -> None:
    """Raises WrongFolder if the directory is a save. A node that ran on it would change it and claim a member's ID."""
    if is_save(disk, directory):
        raise WrongFolder(
            f"{directory} is a cluster save, on which no node can run; create a node's data directory from it with "
            "`lastgood cluster restore`"
        )


def read_marker(disk: Disk, directory: str) -> SaveMarker | None:
    """Returns None if the directory is not a save. Raises Corrupt."""
    path = posixpath.join(directory, MARKER_FILE)
    return checksummed_json.read(disk, path, SaveMarker, "a save marker of version 1")


def has_refused_cluster(disk: Disk, directory: str) -> bool:
    """Returns whether a run has found that the cluster does not continue the saved state."""
    return disk.exists(posixpath.join(directory, DIVERGED_FILE))


def set_refused_cluster(disk: Disk, directory: str, *, is_refused: bool) -> None:
    if is_refused == has_refused_cluster(disk, directory):
        return
    path = posixpath.join(directory, DIVERGED_FILE)
    if is_refused:
        disk.open(path, create=True).close()
    else:
        disk.unlink(path)
    disk.fsync_dir(directory)


def write_marker(disk: Disk, directory: str, marker: SaveMarker) -> None:
    """Replaces the marker atomically and durably."""
    install_file(disk, posixpath.join(directory, MARKER_FILE), checksummed_json.encode(marker))
