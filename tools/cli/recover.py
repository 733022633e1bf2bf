"""`lastgood recover`: restores service after a majority of the nodes has been lost permanently."""

from __future__ import annotations

import posixpath
import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.config import ConfigError, NodeConfig
from lastgood_server.cluster.identity import NAME
from lastgood_server.cluster.storage.folder_lock import DataLock, FolderBusy
from lastgood_server.cluster.storage.node_storage import NodeStorage
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import System, real_system
from lastgood_server.node.log.commands import (
    RESUMED,
    Configure,
    InitCluster,
    LogOperation,
    RaiseLevel,
    RefoundOp,
    configuration_of,
    decode_command,
    encode_command,
    level_of,
)
from lastgood_server.node.log.levels import LEVEL, UPDATE_HOLDERS, Build
from lastgood_server.node.log.members import Configuration
from lastgood_server.tools.cli.client import Failure, json_option, wrong_usage
from lastgood_server.tools.cli.output import Output
from lastgood_server.wal.checks import Corrupt, FailStop
from lastgood_server.wal.journal import RaftJournal


@click.command(epilog="\b\nExample:\n  lastgood recover /var/lib/lastgood --as games-2")
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--as", "cluster_id", metavar="ID", help="ID of the new cluster.  [default: random]")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
def recover(directory: Path, cluster_id: str | None, yes: bool, as_json: bool) -> None:
    """Create a new single-member cluster from a stopped node after quorum is permanently lost.

    DIR is the data directory of the surviving node. Changes stored only on the lost nodes are not recovered.
    """
    if not (directory / NAME).is_file():
        raise click.UsageError(f"{directory} is not a node's data directory: it has no file `{NAME}`")
    new_id = cluster_id or f"recovered-{secrets.token_hex(4)}"
    try:
        lock = DataLock.take(directory)
    except FolderBusy as error:
        raise Failure(f"{error}: stop the node first") from None
    try:
        system = real_system()
        survivor = inspect_survivor(system, str(directory))
        _check_new_id(new_id, survivor)
        _explain_consequences(new_id, survivor)
        if not yes:
            click.confirm("Go on?", abort=True, err=True)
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
    text = f'recovered: set cluster_id = "{new_id}" and join = true in the configuration of {survivor.node_id}, then start it'
    Output(as_json=as_json).line(document, text)


def _check_new_id(new_id: str, survivor: Survivor) -> None:
    if new_id == survivor.cluster_id:
        hint = (
            f", and {survivor.node_id} is its only member: start it with that ID"
            if survivor.members == (survivor.node_id,)
            else ""
        )
        raise click.UsageError(
            f"--as {new_id}: the directory already belongs to a cluster with that ID{hint}, or choose another ID"
        )
    with wrong_usage(ConfigError, what=f"--as {new_id}: "):
        NodeConfig(id=survivor.node_id, cluster_id=new_id, data="data")


def _explain_consequences(new_id: str, survivor: Survivor) -> None:
    lost = ", ".join(name for name in survivor.members if name != survivor.node_id) or "other nodes"
    click.echo(
        f"{survivor.node_id} becomes the only member of the new cluster {new_id}, with its log up to term {survivor.last_term}, "
        f"entry {survivor.last_index}.\nWrites that {lost} acknowledged and {survivor.node_id} never received are lost. There "
        "is no way to tell whether any exist.\nClients switch to the new cluster automatically. The old members are "
        "refused until their data directories\nare empty, so do not start them before then.",
        err=True,
    )
    if survivor.level < RECOVERY_BUILD_MIN.level:
        click.echo(
            f"The feature level rises to {RECOVERY_BUILD_MIN.level}: remove level_max = {survivor.level}, if it is set.",
            err=True,
        )
    elif survivor.level < LEVEL:  # the node that has kept the level down may be among the lost ones
        pin = f"level_max = {survivor.level}"
        click.echo(
            f"The feature level stays at {survivor.level} only if the settings of {survivor.node_id} have {pin}.",
            err=True,
        )


# ------------------------------------------------------------------
# Makes a stopped survivor of a lost majority the only member of a new cluster.
#
# It appends two ordinary entries to the node's journal: one after which all numbers are new, and a configuration with
# only this member. Then this node alone is a majority, so at its next start it commits and applies everything in its
# journal, including entries that were never acknowledged. The identity is changed first. So if this command is
# interrupted, no old member talks to the node, it has no majority, and the same command can be repeated.

JOURNAL_READ_BYTES: Final = 1 << 20
LINEAGE_KEY_BYTES: Final = 8
RECOVERY_BUILD_MIN: Final = Build(UPDATE_HOLDERS, "0.2.0")  # the first level that knows recoveries


@dataclass(frozen=True)
class Survivor:
    """Describes the surviving node before recovery changes anything.

    `cluster_id` comes from the log, because an interrupted recovery may already have changed the identity file.
    """

    node_id: str
    cluster_id: str
    members: tuple[str, ...]
    last_term: int
    last_index: int
    level: int  # the feature level, once all of its journal is applied


def inspect_survivor(system: System, directory: str) -> Survivor:
    """Opens the directory as a starting node would, but appends nothing to the journal.

    Raises FolderDamaged, Corrupt, FailStop or OSError.
    """
    return _inspect_and_recover(system, directory, None)


def recover_as_new_cluster(system: System, directory: str, cluster_id: str) -> Survivor:
    """Makes the node the only member of a new cluster. The caller must hold the directory's lock."""
    return _inspect_and_recover(system, directory, cluster_id)


def _inspect_and_recover(system: System, directory: str, cluster_id: str | None) -> Survivor:
    directory = posixpath.normpath(directory)
    who = identities.read(system.disk, directory)
    if who is None:
        raise FolderDamaged(f"{directory} has no identity file, so it is not a node's data directory")
    config = NodeConfig(id=who.node_id, cluster_id=who.cluster_id, data=directory)
    with ThreadPoolExecutor(1) as pool:
        storage = NodeStorage(config, system, pool, lambda call: call(), owner=bytes.fromhex(who.incarnation))
        try:
            journal, (name, found, level) = storage.journal, _read_cluster_state(storage)
            me = found.find(who.node_id)
            if me is None or not me.voter or me.incarnation != who.incarnation:
                raise FolderDamaged(f"{who.node_id} does not vote in its cluster, so it may lack committed data")
            members = tuple(one.id for one in found.members)
            survivor = Survivor(who.node_id, name, members, journal.last_term, journal.last_index, level)
            if cluster_id is not None:
                identities.rename_cluster(system.disk, directory, who, cluster_id)
                alone, key = Configuration(found.number + 1, (me,)), system.disk.entropy(LINEAGE_KEY_BYTES).hex()
                # The configuration comes last: after a power cut before it, the node has no majority and serves
                # nothing.
                raising = [RaiseLevel(RECOVERY_BUILD_MIN)] if level < RECOVERY_BUILD_MIN.level else []
                _append_in_new_term(journal, [*raising, RefoundOp(cluster_id, key), Configure(alone)], system.wall_ms())
        finally:
            storage.close()
    return survivor


def _read_cluster_state(storage: NodeStorage) -> tuple[str, Configuration, int]:
    """Returns the id of the cluster, the newest configuration from state and journal, which applies as soon as it is in
    the log, and the feature level."""
    found, journal = storage.machine.members(), storage.journal
    name, before = storage.machine.registry.cluster_id or "", b""
    index, level = journal.first_index, storage.machine.registry.level
    while index <= journal.last_index:
        for command, at, _ in journal.entries(index, journal.last_index + 1, JOURNAL_READ_BYTES):
            index = at + 1
            if (raised := level_of(command)) is not None:
                level = max(level, raised.level)
            later = configuration_of(command)
            if later is not None and (found is None or later.configuration.number > found.number):
                found = later.configuration
                if len(before) > 1 and isinstance(renamed := decode_command(before).operations[0], RefoundOp):
                    name = renamed.cluster_id
            elif found is None and len(command) > 1:
                first = decode_command(command).operations[0]
                if isinstance(first, InitCluster):
                    name, found = first.cluster_id, Configuration.initial(first.incarnations)
            before = command
    if found is None:
        raise FolderDamaged("the cluster was never initialized, so there is nothing to recover")
    return name, found, level


def _append_in_new_term(journal: RaftJournal, operations: list[LogOperation], wall_ms: int) -> None:
    """Appends each operation as a separate entry, and syncs the journal."""
    term = max(journal.term, journal.last_term) + 1
    journal.set_term(term, None)
    for operation in operations:
        journal.append(encode_command([operation], stamp_ms=RESUMED, wall_ms=wall_ms), journal.last_index + 1, term)
    journal.sync_now()
