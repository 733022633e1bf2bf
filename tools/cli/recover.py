"""`lastgood recover`: restores service when a majority of the nodes is lost for good."""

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
@click.argument("folder", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--as", "cluster_id", metavar="ID", help="ID of the new cluster.  [default: random]")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
def recover(folder: Path, cluster_id: str | None, yes: bool, as_json: bool) -> None:
    """Create a new single-member cluster from a stopped node after quorum is permanently lost.

    DIR is the data directory of the surviving node. Changes stored only on the lost nodes are not recovered.
    """
    if not (folder / NAME).is_file():
        raise click.UsageError(f"{folder} is not a node's data directory: it has no file `{NAME}`")
    new = cluster_id or f"recovered-{secrets.token_hex(4)}"
    try:
        lock = DataLock.take(folder)
    except FolderBusy as error:
        raise Failure(f"{error}: stop the node first") from None
    try:
        system = real_system()
        seen = look(system, str(folder))
        _check_id(new, seen)
        _warn(new, seen)
        if not yes:
            click.confirm("Go on?", abort=True, err=True)
        refound(system, str(folder), new)
    except (FolderDamaged, Corrupt, FailStop, OSError) as error:
        raise Failure(str(error)) from None
    finally:
        lock.release()
    document = {"cluster_id": new, "node": seen.node_id, "last_term": seen.last_term, "last_index": seen.last_index}
    text = f'recovered: set cluster_id = "{new}" and join = true in the configuration of {seen.node_id}, then start it'
    Output(as_json=as_json).line(document, text)


def _check_id(new: str, seen: Survivor) -> None:
    if new == seen.cluster_id:
        done = (
            f", and {seen.node_id} is its only member: start it with that ID" if seen.members == (seen.node_id,) else ""
        )
        raise click.UsageError(
            f"--as {new}: the directory already belongs to a cluster with that ID{done}, or choose another ID"
        )
    with wrong_usage(ConfigError, what=f"--as {new}: "):
        NodeConfig(id=seen.node_id, cluster_id=new, data="data")


def _warn(new: str, seen: Survivor) -> None:
    lost = ", ".join(name for name in seen.members if name != seen.node_id) or "other nodes"
    click.echo(
        f"{seen.node_id} becomes the only member of the new cluster {new}, with its log up to term {seen.last_term}, "
        f"entry {seen.last_index}.\nWrites that {lost} acknowledged and {seen.node_id} never received are lost. There "
        "is no way to tell whether any exist.\nClients switch to the new cluster automatically. The old members are "
        "refused until their data directories\nare empty, so do not start them before then.",
        err=True,
    )
    if seen.level < LEAST.level:
        click.echo(
            f"The feature level rises to {LEAST.level}: remove level_max = {seen.level}, if it is set.", err=True
        )
    elif seen.level < LEVEL:  # the node that has kept the level down may be among the lost ones
        pin = f"level_max = {seen.level}"
        click.echo(
            f"The feature level stays at {seen.level} only if the settings of {seen.node_id} have {pin}.", err=True
        )


# ------------------------------------------------------------------
# Makes a stopped survivor of a lost majority the only member of a new cluster.
#
# It appends two ordinary entries to the node's journal: one after which all numbers are new, and a configuration with
# only this member. Then this node alone is a majority, so at its next start it commits and applies everything in its
# journal, including entries that were never acknowledged. The identity is changed first. So if this command is
# interrupted, no old member talks to the node, it has no majority, and the same command can be repeated.

READ_BYTES: Final = 1 << 20
KEY_BYTES: Final = 8
LEAST: Final = Build(UPDATE_HOLDERS, "0.2.0")  # the first level that knows recoveries


@dataclass(frozen=True)
class Survivor:
    """State of the node before anything is changed. `cluster_id`: by its log, as its identity may be that of a cluster
    that was not finished."""

    node_id: str
    cluster_id: str
    members: tuple[str, ...]
    last_term: int
    last_index: int
    level: int  # the feature level, once all of its journal is applied


def look(system: System, folder: str) -> Survivor:
    """Opens the folder as a start would, but appends nothing. Raises FolderDamaged, Corrupt, FailStop or OSError."""
    return _open(system, folder, None)


def refound(system: System, folder: str, cluster_id: str) -> Survivor:
    """Makes the folder part of the new cluster. The caller holds its lock."""
    return _open(system, folder, cluster_id)


def _open(system: System, folder: str, cluster_id: str | None) -> Survivor:
    folder = posixpath.normpath(folder)
    who = identities.read(system.disk, folder)
    if who is None:
        raise FolderDamaged(f"{folder} has no identity file, so it is not a node's data directory")
    config = NodeConfig(id=who.node_id, cluster_id=who.cluster_id, data=folder)
    with ThreadPoolExecutor(1) as pool:
        storage = NodeStorage(config, system, pool, lambda call: call(), owner=bytes.fromhex(who.incarnation))
        try:
            journal, (name, found, level) = storage.journal, _cluster(storage)
            me = found.find(who.node_id)
            if me is None or not me.voter or me.incarnation != who.incarnation:
                raise FolderDamaged(f"{who.node_id} does not vote in its cluster, so it may lack committed data")
            members = tuple(one.id for one in found.members)
            seen = Survivor(who.node_id, name, members, journal.last_term, journal.last_index, level)
            if cluster_id is not None:
                identities.rename_cluster(system.disk, folder, who, cluster_id)
                alone, key = Configuration(found.number + 1, (me,)), system.disk.entropy(KEY_BYTES).hex()
                # The configuration comes last: after a power cut before it, the node has no majority and serves
                # nothing.
                raising = [RaiseLevel(LEAST)] if level < LEAST.level else []
                _append(journal, [*raising, RefoundOp(cluster_id, key), Configure(alone)], system.wall_ms())
        finally:
            storage.close()
    return seen


def _cluster(storage: NodeStorage) -> tuple[str, Configuration, int]:
    """Returns the id of the cluster, the newest configuration from state and journal, which applies as soon as it is in
    the log, and the feature level."""
    found, journal = storage.machine.members(), storage.journal
    name, before = storage.machine.registry.cluster_id or "", b""
    index, level = journal.first_index, storage.machine.registry.level
    while index <= journal.last_index:
        for command, at, _ in journal.entries(index, journal.last_index + 1, READ_BYTES):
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


def _append(journal: RaftJournal, operations: list[LogOperation], wall_ms: int) -> None:
    """Appends these operations in a term of their own, and syncs the journal."""
    term = max(journal.term, journal.last_term) + 1
    journal.set_term(term, None)
    for operation in operations:
        journal.append(encode_command([operation], stamp_ms=RESUMED, wall_ms=wall_ms), journal.last_index + 1, term)
    journal.sync_now()
