"""`lastgood recover`: restores service after a majority of the nodes has been lost permanently."""

import secrets
from pathlib import Path

import click

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.config import ConfigError, NodeConfig
from lastgood_server.cluster.storage.directory_lock import DirectoryLock, FolderBusy
from lastgood_server.cluster.storage.save_marker import is_save
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import real_system
from lastgood_server.node.archive.file import DAMAGED_DIRECTORY
from lastgood_server.node.archive.offline import read_newest_changes
from lastgood_server.node.log.levels import LEVEL, SERVING_LEVEL
from lastgood_server.tools.cli.client import Failure, as_usage_error, json_option
from lastgood_server.tools.cli.inputs import confirm_or_abort
from lastgood_server.tools.cli.nodes.recover_storage import Survivor, inspect_survivor, recover_as_new_cluster
from lastgood_server.tools.cli.output import Output, warn
from lastgood_server.wal.checks import Corrupt, FailStop
from lastgood_server.wal.disk import RealDisk


@click.command(epilog="\b\nExample:\n  lastgood recover /var/lib/lastgood --as games-2")
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--as", "cluster_id", metavar="ID", help="ID of the new cluster.  [default: random]")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
def recover(directory: Path, cluster_id: str | None, yes: bool, as_json: bool) -> None:
    """Create a new single-member cluster from a stopped node after quorum is permanently lost.

    DIR is the data directory of the surviving node. Changes stored only on the lost nodes are not recovered.
    """
    if not (directory / identities.IDENTITY_FILE).is_file():
        raise click.UsageError(
            f"{directory} is not a node's data directory: it has no file `{identities.IDENTITY_FILE}`"
        )
    if is_save(RealDisk(), str(directory)):
        raise Failure(f"{directory} is a cluster save, which must not be modified; use `lastgood cluster restore`")
    new_id = cluster_id or f"recovered-{secrets.token_hex(4)}"
    try:
        lock = DirectoryLock.take(directory)
    except FolderBusy as error:
        raise Failure(f"{error}: stop the node first") from None
    try:
        system = real_system()
        survivor = inspect_survivor(system, str(directory))
        _check_new_id(new_id, survivor)
        _explain_consequences(new_id, survivor)
        if any(index > survivor.last_index for index, _ in read_newest_changes(directory).values()):
            warn(
                f"the archive of {survivor.node_id} is newer than its journal, so the new cluster loses all archived "
                f"history: the node will move its archive to {DAMAGED_DIRECTORY}/. Spaces and snapshots are preserved. "
                "To keep the history, recover another node, or a copy that was made while the node was stopped"
            )
        if not yes:
            confirm_or_abort("Continue?")
        recover_as_new_cluster(system, str(directory), new_id)
    except (FolderDamaged, Corrupt, FailStop, OSError) as error:
        raise Failure(str(error)) from None
    finally:
        lock.release()
    document = {
        "cluster_id": new_id,
        "node": survivor.node_id,
        "last_term": survivor.last_term,
        "last_index": survivor.last_index,
    }
    text = (
        f'recovered: set cluster_id = "{new_id}" and join = true in the configuration of {survivor.node_id}, '
        "then start it"
    )
    Output(as_json=as_json).line(document, text)


def _check_new_id(new_id: str, survivor: Survivor) -> None:
    if new_id == survivor.cluster_id:
        is_recovered = survivor.members == (survivor.node_id,)
        hint = f", and {survivor.node_id} is its only member: start it with that ID" if is_recovered else ""
        raise click.UsageError(
            f"--as {new_id}: the directory already belongs to a cluster with that ID{hint}, or choose another ID"
        )
    with as_usage_error(ConfigError, message_prefix=f"--as {new_id}: "):
        NodeConfig(id=survivor.node_id, cluster_id=new_id, data="data")  # The constructor validates the ID.


def _explain_consequences(new_id: str, survivor: Survivor) -> None:
    node_id = survivor.node_id
    level = survivor.level
    lost_nodes = ", ".join(member for member in survivor.members if member != node_id) or "other nodes"
    click.echo(
        f"{node_id} becomes the only member of the new cluster {new_id}, with its log up to term {survivor.last_term}, "
        f"entry {survivor.last_index}.\n"
        f"Writes that {lost_nodes} acknowledged and {node_id} never received are lost. "
        "There is no way to tell whether any exist.\n"
        "Clients switch to the new cluster automatically. The old members are refused until their data directories\n"
        "are empty, so do not start them before then.",
        err=True,
    )
    if level < SERVING_LEVEL:
        click.echo(
            f"The feature level rises from {level} to at least {SERVING_LEVEL}, which cannot be undone. "
            f"If the settings of {node_id} have a lower level_max, remove it.",
            err=True,
        )
    elif level < LEVEL:  # The node that limited the feature level may be among the lost ones.
        setting = f"level_max = {level}"
        click.echo(f"The feature level stays at {level} only if the settings of {node_id} have {setting}.", err=True)
