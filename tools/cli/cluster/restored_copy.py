"""Decides what `lastgood up` does with a directory that has data but no local cluster.

It starts the result of `cluster restore --copy`. It refuses all other data, beside which a new, empty cluster would
look as if every space had been lost.
"""

import shlex
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.identity import Identity
from lastgood_server.cluster.storage.last_run import LAST_RUN_FILE
from lastgood_server.cluster.storage.save_marker import is_save
from lastgood_server.node.archive.retention_tiers import TIER_RETENTION_MS
from lastgood_server.node.archive.worker import CHANGES_FILE, SAMPLES_FILE
from lastgood_server.node.checkpoint.probe import probe_checkpoint
from lastgood_server.node.checkpoint.recovery import CHECKPOINT_DIRECTORY, JOURNAL_DIRECTORY, read_header
from lastgood_server.node.checkpoint.rows import OPTIONAL_TABLES, TABLES
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.tables.lineage import Lineage
from lastgood_server.tools.local import LocalClusterError, OptionsDiffer
from lastgood_server.tools.localfiles import CLUSTER_FILE
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import ReadOnlyDisk

ARCHIVE_GROWTH_BYTES: Final = 1 << 30  # for the changes that a rehearsal makes


class RestoredCopy(NamedTuple):
    """A restored copy on which no node has run, and the settings that retain its history."""

    identity: Identity
    settings: dict[str, int]


def inspect_directory(root: Path) -> RestoredCopy | None:
    """Returns the restored copy in `root`, or None if a new cluster may be created there.

    Raises OptionsDiffer, with the right command, if it holds other data. Raises LocalClusterError if that is corrupt.
    """
    if is_save(ReadOnlyDisk(), str(root)):
        raise OptionsDiffer(
            f"{root} is a cluster save, on which no node can run. Start a copy of it with "
            f"`{_copy_command(shlex.quote(str(root)))}`, then `lastgood up --data NEW`"
        )
    _refuse_node_of_local_cluster(root)
    try:
        identity = identities.read(ReadOnlyDisk(), str(root))
        has_run = (root / LAST_RUN_FILE).exists()
        lineage = Lineage() if identity is None or has_run else _read_lineage(root)
    except Corrupt as error:
        raise LocalClusterError(str(error)) from None
    if identity is None:
        if (root / JOURNAL_DIRECTORY).is_dir() and (root / CHECKPOINT_DIRECTORY).is_dir():
            raise OptionsDiffer(
                f"{root} holds an incomplete data directory. If a restore was interrupted, empty it and run "
                "`lastgood cluster restore` again"
            )
        return None
    if not lineage.key:
        raise OptionsDiffer(
            f"{root} is the data directory of member {identity.node_id} of cluster {identity.cluster_id}. Start that "
            "member with `lastgood node --config FILE`, or use another --data"
        )
    if lineage.ancestors:
        raise OptionsDiffer(
            f"{root} was restored without --copy, so clients of {lineage.ancestors[-1].name} would switch to it "
            "permanently. To put it into service, run `lastgood node --config FILE` with the settings that the "
            f"restore printed. For a rehearsal, run `{_copy_command('SAVE')}`"
        )
    return RestoredCopy(identity, _archive_settings(root))


def _archive_settings(root: Path) -> dict[str, int]:
    """Returns the settings with which the archive in `root` thins nothing to fit, and keeps every change for a year."""
    used_bytes = sum(path.stat().st_size for name in (CHANGES_FILE, SAMPLES_FILE) for path in root.glob(f"{name}*"))
    return {"archive_bytes": 2 * used_bytes + ARCHIVE_GROWTH_BYTES, "archive_changes_ms": TIER_RETENTION_MS[-1]}


def _copy_command(save_directory: str) -> str:
    return f"lastgood cluster restore {save_directory} --data NEW --as NAME --copy"


def _refuse_node_of_local_cluster(root: Path) -> None:
    """Refuses DIR/<id> and DIR/<id>/data, where DIR holds a local cluster."""
    node_directory = root.parent if root.name == "data" else root
    if (node_directory / "node.toml").exists() and (node_directory.parent / CLUSTER_FILE).exists():
        raise OptionsDiffer(
            f"{root} belongs to member {node_directory.name} of a local cluster. Start that cluster with "
            f"`lastgood up --data {shlex.quote(str(node_directory.parent))}`"
        )


def _read_lineage(root: Path) -> Lineage:
    """Returns the lineage in the checkpoint, which a restore writes before any node runs. Raises Corrupt."""
    directory = root / CHECKPOINT_DIRECTORY
    if not (directory / "data.mdb").exists():
        return Lineage()
    probe_checkpoint(str(directory))
    with closing(CheckpointStore(str(directory), TABLES, readonly=True, optional_tables=OPTIONAL_TABLES)) as store:
        header = read_header(store)
    return Lineage() if header is None else header.meta.extended_meta.lineage
