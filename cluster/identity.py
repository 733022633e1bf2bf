"""The identity file, which records the cluster, node and incarnation that a data directory belongs to.

The first start writes the identity to `identity.new`, creates the journal, and then renames the file to `identity`. A
directory that has `identity` but no journal has therefore lost its journal. Only `lastgood recover` changes the file
afterwards.
"""

import posixpath
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from lastgood_server.cluster import checksummed_json
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, install_file

IDENTITY_FILE: Final = "identity"
STAGED_IDENTITY_FILE: Final = "identity.new"
INCARNATION_BYTES: Final = 16


class WrongFolder(Exception):
    """The data directory belongs to another node or cluster. The message names that node and this one."""


@dataclass(frozen=True)
class Identity:
    """Identifies a data directory, and the node and cluster that it belongs to.

    `incarnation` is chosen at random for each new directory, so it changes when a node's disk is replaced.
    """

    cluster_id: str
    node_id: str
    incarnation: str


def load_or_create(disk: Disk, directory: str, *, cluster_id: str, node_id: str) -> Identity:
    """Returns the directory's identity, creating it durably if there is none. Raises WrongFolder or Corrupt."""
    identity = load(disk, directory, cluster_id=cluster_id, node_id=node_id)
    if identity is None:
        identity = stage(disk, directory, cluster_id=cluster_id, node_id=node_id)
        activate_staged(disk, directory)
    return identity


def load(disk: Disk, directory: str, *, cluster_id: str, node_id: str, name: str = IDENTITY_FILE) -> Identity | None:
    """Returns the directory's identity, or None if it has none. Raises WrongFolder or Corrupt."""
    identity = read(disk, directory, name=name)
    if identity is None:
        return None
    if (identity.cluster_id, identity.node_id) != (cluster_id, node_id):
        raise WrongFolder(
            f"{directory} belongs to node {identity.node_id} of cluster {identity.cluster_id}, but this is node "
            f"{node_id} of cluster {cluster_id}. If `lastgood recover` created cluster {identity.cluster_id} from this "
            "directory, or the settings are wrong, correct `id`, `cluster_id` and `data` in the settings. "
            "To add a member of an "
            f"older cluster to {cluster_id}, give it an empty directory. If only the file `{name}` was replaced, "
            "restore the original"
        )
    return identity


def read(disk: Disk, directory: str, *, name: str = IDENTITY_FILE) -> Identity | None:
    """Returns the directory's identity whichever node it names, or None if it has none. Raises Corrupt."""
    return checksummed_json.read(disk, posixpath.join(directory, name), Identity, "an identity")


def rename_cluster(disk: Disk, directory: str, identity: Identity, cluster_id: str) -> None:
    """Assigns the directory to a new cluster. It keeps its journal and incarnation."""
    install(disk, directory, Identity(cluster_id, identity.node_id, identity.incarnation))


def install(disk: Disk, directory: str, identity: Identity) -> None:
    """Writes the identity atomically and durably."""
    install_file(disk, posixpath.join(directory, IDENTITY_FILE), checksummed_json.encode(identity))


def stage(disk: Disk, directory: str, *, cluster_id: str, node_id: str) -> Identity:
    """Durably writes `identity.new`, reusing any identity from an interrupted first start.

    It takes effect when the caller calls `activate_staged`.
    """
    disk.makedirs(directory)
    staged_identity = None
    with suppress(Corrupt):
        staged_identity = load(disk, directory, cluster_id=cluster_id, node_id=node_id, name=STAGED_IDENTITY_FILE)
    identity = staged_identity or Identity(cluster_id, node_id, disk.entropy(INCARNATION_BYTES).hex())
    # A staged identity is written again, because a killed process may have left it only in the page cache.
    # tests/unit/cluster/consensus/test_identity.py::test_identity_from_a_killed_start_survives_a_later_power_cut
    file = disk.open(posixpath.join(directory, STAGED_IDENTITY_FILE), create=True)
    try:
        if staged_identity is None:
            file.truncate(0)  # A valid file is never truncated, because the power may fail before it is rewritten.
        file.pwrite(checksummed_json.encode(identity), 0)
        file.fdatasync()
    finally:
        file.close()
    disk.fsync_dir(directory)
    return identity


def activate_staged(disk: Disk, directory: str) -> None:
    """Renames the staged identity to `identity`, which makes it valid."""
    disk.rename(posixpath.join(directory, STAGED_IDENTITY_FILE), posixpath.join(directory, IDENTITY_FILE))
    disk.fsync_dir(directory)
