"""Creates, opens and verifies the directory of a save."""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.saving.errors import SaveFailed
from lastgood_server.cluster.storage.directory_lock import LOCK_NAME, lock_holder_pid
from lastgood_server.cluster.storage.node_storage import NodeStorage, open_node
from lastgood_server.cluster.storage.save_marker import MARKER_FILE, SaveMarker, read_marker
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import System
from lastgood_server.cluster.threads import Pool, Post
from lastgood_server.node.archive.offline import verify_archive
from lastgood_server.node.checkpoint.verify import VerifyReport, verify
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk

# A directory counts as empty if it has only these entries: those of a fresh file system, or of an interrupted start.
IGNORED_NAMES: Final = frozenset({"lost+found", LOCK_NAME, f"{MARKER_FILE}.new"})
JOURNAL_BYTES: Final = 256 << 10  # the minimum, because the journal of a save holds only a placeholder
UNDO_BYTES: Final = 32 << 20  # determines only the size of the undo log's segments, which are preallocated


def read_existing_marker(disk: Disk, directory: str) -> SaveMarker | None:
    """Returns the marker of an earlier save, or None if the directory is missing or empty. Raises SaveFailed."""
    if not disk.exists(directory):
        return None
    try:
        marker = read_marker(disk, directory)
    except Corrupt as error:
        raise corrupt_save(directory, error) from None
    if marker is not None or IGNORED_NAMES.issuperset(disk.listdir(directory)):
        return marker
    if (pid := lock_holder_pid(directory)) is not None:
        raise SaveFailed(f"{directory} is the data directory of a running node (process {pid}); choose another one")
    raise SaveFailed(f"{directory} is not empty and is not a cluster save; choose an empty or a new directory")


def make_private(disk: Disk, directory: str) -> None:
    """Creates the directory if necessary. Only its owner may read it, because keys may hold secrets."""
    disk.makedirs(directory)
    with suppress(PermissionError):  # The root of a volume can belong to another user. The files are private.
        os.chmod(directory, 0o700)


def open_save(config: NodeConfig, system: System, directory: str, pool: Pool, post: Post) -> NodeStorage:
    """Opens the files of a locked save. `config` is that of the member in whose name it is made. Raises SaveFailed."""
    try:
        identity = identities.read(system.disk, directory)
        # Without peers, a corrupt state is reported instead of being set aside.
        storage_config = NodeConfig(
            id=config.id if identity is None else identity.node_id,
            cluster_id=config.cluster_id,
            data=directory,
            ballast_bytes=0,
            journal_bytes_max=JOURNAL_BYTES,
            undo_bytes_total=UNDO_BYTES,
        )
        _, storage = open_node(storage_config, system, pool, post)
    except Corrupt, FolderDamaged:
        raise corrupt_save(directory, "its files cannot be opened") from None
    if storage.damage is not None:
        storage.close()
        raise corrupt_save(directory, storage.damage)
    return storage


def verify_save(disk: Disk, directory: str, on_progress: Callable[[VerifyReport], None]) -> VerifyReport:
    """Reads all data of a closed save. Raises SaveFailed if any is corrupt."""
    try:
        report = verify(disk, directory, progress=on_progress)
    except Corrupt as error:
        raise corrupt_save(directory, error) from None
    report.archive_bytes, archive_errors = verify_archive(Path(directory))
    if errors := [*report.damages, *archive_errors]:
        raise corrupt_save(directory, errors[0])
    return report


def corrupt_save(directory: str, reason: object) -> SaveFailed:
    return SaveFailed(
        f"the save in {directory} is corrupt: {reason}. `lastgood verify` on that directory lists all corruption. "
        "Check the cluster with `lastgood verify`, and save into a new directory"
    )
