"""Identity of a data folder: cluster, node and incarnation. Written at the first start, changed only by `lastgood
recover`."""

from __future__ import annotations

import posixpath
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec
from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, install_file

NAME: Final = "identity"
STAGED: Final = "identity.new"
INCARNATION_BYTES: Final = 16


class WrongFolder(Exception):
    """Raised if the folder belongs to another node or cluster. The text names both."""


@dataclass(frozen=True)
class Identity:
    """Owner of a data folder. `incarnation` is drawn when the folder is made, so a new disk under an old node id has
    another one."""

    cluster_id: str
    node_id: str
    incarnation: str


def load_or_create(disk: Disk, folder: str, *, cluster_id: str, node_id: str) -> Identity:
    """Returns the identity in `folder`; writes a new one, durably, if there is none. Raises WrongFolder or Corrupt."""
    found = load(disk, folder, cluster_id=cluster_id, node_id=node_id)
    if found is None:
        found = stage(disk, folder, cluster_id=cluster_id, node_id=node_id)
        settle(disk, folder)
    return found


def load(disk: Disk, folder: str, *, cluster_id: str, node_id: str, name: str = NAME) -> Identity | None:
    """Returns the identity in `folder`, None if there is none. Raises WrongFolder or Corrupt."""
    found = read(disk, folder, name=name)
    if found is None:
        return None
    if (found.cluster_id, found.node_id) != (cluster_id, node_id):
        raise WrongFolder(
            f"{folder} belongs to node {found.node_id} of cluster {found.cluster_id}, but this is node {node_id} of "
            f"cluster {cluster_id}. If `lastgood recover` created cluster {found.cluster_id} from this directory, or "
            "the settings are wrong, correct `id`, `cluster_id` and `data` in the settings. To add a member of an "
            f"older cluster to {cluster_id}, give it an empty directory. If only the file `{name}` was replaced, "
            "restore the original"
        )
    return found


def read(disk: Disk, folder: str, *, name: str = NAME) -> Identity | None:
    """Reads the identity in `folder`, whatever node it names; None if there is none. Raises Corrupt."""
    path = posixpath.join(folder, name)
    try:
        file = disk.open(path)
    except FileNotFoundError:
        return None
    try:
        raw = file.pread(file.size(), 0)
    finally:
        file.close()
    return _parse(path, raw)


def rename_cluster(disk: Disk, folder: str, was: Identity, cluster_id: str) -> None:
    """Gives the folder to a new cluster. Its journal and incarnation stay."""
    install_file(disk, posixpath.join(folder, NAME), _body(Identity(cluster_id, was.node_id, was.incarnation)))


def stage(disk: Disk, folder: str, *, cluster_id: str, node_id: str) -> Identity:
    """Writes a new identity, durably, as `identity.new`. If an interrupted first start left one, that is used.

    It counts once `settle` has renamed it. The journal is made in between, so a folder with an identity but without a
    journal has always lost its journal.
    """
    disk.makedirs(folder)
    left = None
    with suppress(Corrupt):
        left = load(disk, folder, cluster_id=cluster_id, node_id=node_id, name=STAGED)
    identity = left or Identity(cluster_id, node_id, disk.entropy(INCARNATION_BYTES).hex())
    # A staged identity is written again, because a killed process may have left it only in the page cache.
    # tests/unit/cluster/consensus/test_identity.py::test_identity_from_a_killed_start_survives_a_later_power_cut
    file = disk.open(posixpath.join(folder, STAGED), create=True)
    try:
        if left is None:
            file.truncate(0)  # a valid one is never truncated: the power may fail before it is written again
        file.pwrite(_body(identity), 0)
        file.fdatasync()
    finally:
        file.close()
    disk.fsync_dir(folder)
    return identity


def settle(disk: Disk, folder: str) -> None:
    """Renames the staged identity to `identity`, which makes it valid."""
    disk.rename(posixpath.join(folder, STAGED), posixpath.join(folder, NAME))
    disk.fsync_dir(folder)


def _body(identity: Identity) -> bytes:
    body = msgspec.json.encode(identity)
    return body + b"\n%08x\n" % crc32(body)


def _parse(path: str, raw: bytes) -> Identity:
    body, _, rest = raw.partition(b"\n")
    expected = b"%08x" % crc32(body)
    if rest.strip() != expected:
        raise Corrupt(path, len(body) + 1, expected.decode(), rest.strip().decode(errors="replace"))
    try:
        return msgspec.json.decode(body, type=Identity)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(path, 0, "an identity", str(error)) from error
