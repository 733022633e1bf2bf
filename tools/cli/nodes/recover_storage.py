"""Makes a stopped node the only member of a new cluster, after its cluster has lost quorum.

Recovery appends two ordinary entries to the node's journal: a `RefoundOp`, which renames the cluster and advances its
counters, and a configuration with only this member. The node is then a quorum on its own, so at its next start it
commits and applies its entire journal, including entries that were never acknowledged.

The identity file is changed first and the configuration is appended last. If recovery is interrupted in between, the
old members reject the node, it has no quorum and serves nothing, and the command can be run again.
"""

import posixpath
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.storage.node_storage import NodeStorage
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import System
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
    required_build_of,
)
from lastgood_server.node.log.levels import OLDEST_MEMBER_BUILD, SERVING_LEVEL
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.journal import RaftJournal

JOURNAL_READ_BYTES: Final = 1 << 20
LINEAGE_KEY_BYTES: Final = 8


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


def _inspect_and_recover(system: System, directory: str, new_id: str | None) -> Survivor:
    """Returns the node's previous state. Recovers the node only if `new_id` is given."""
    directory = posixpath.normpath(directory)
    identity = identities.read(system.disk, directory)
    if identity is None:
        raise FolderDamaged(f"{directory} has no identity file, so it is not a node's data directory")
    config = NodeConfig(id=identity.node_id, cluster_id=identity.cluster_id, data=directory)
    with ThreadPoolExecutor(1) as pool:
        storage = NodeStorage(config, system, pool, lambda call: call(), owner=bytes.fromhex(identity.incarnation))
        try:
            journal = storage.journal
            old_id, configuration, level = _read_cluster_state(storage)
            own_member = configuration.find(identity.node_id)
            if own_member is None or not own_member.voter or own_member.incarnation != identity.incarnation:
                raise FolderDamaged(f"{identity.node_id} does not vote in its cluster, so it may lack committed data")
            member_ids = tuple(member.id for member in configuration.members)
            survivor = Survivor(identity.node_id, old_id, member_ids, journal.last_term, journal.last_index, level)
            if new_id is not None:
                identities.rename_cluster(system.disk, directory, identity, new_id)
                new_configuration = Configuration(configuration.number + 1, (own_member,))
                lineage_key = system.disk.entropy(LINEAGE_KEY_BYTES).hex()
                operations: list[LogOperation] = []
                if level < SERVING_LEVEL:
                    operations.append(RaiseLevel(OLDEST_MEMBER_BUILD))
                operations += [RefoundOp(new_id, lineage_key), Configure(new_configuration)]
                _append_in_new_term(journal, operations, system.wall_ms())
        finally:
            storage.close()
    return survivor


def _read_cluster_state(storage: NodeStorage) -> tuple[str, Configuration, int]:
    """Returns the cluster ID, the configuration and the feature level as of the end of the journal.

    A configuration takes effect as soon as it is in the log, even if it is not committed.
    """
    configuration = storage.machine.members()
    cluster_id = storage.machine.registry.cluster_id or ""
    level = storage.machine.registry.level
    previous_command = b""
    for command in _read_commands(storage.journal):
        if (level_change := required_build_of(command)) is not None:
            level = max(level, level_change.level)
        change = configuration_of(command)
        if change is not None and (configuration is None or change.configuration.number > configuration.number):
            configuration = change.configuration
            # An earlier recovery is complete only if a configuration directly follows its RefoundOp.
            if isinstance(recovery := _first_operation(previous_command), RefoundOp):
                cluster_id = recovery.cluster_id
        elif configuration is None and isinstance(initialization := _first_operation(command), InitCluster):
            cluster_id = initialization.cluster_id
            configuration = Configuration.initial(initialization.incarnations)
        previous_command = command
    if configuration is None:
        raise FolderDamaged("the cluster was never initialized, so there is nothing to recover")
    return cluster_id, configuration, level


def _read_commands(journal: RaftJournal) -> Iterator[bytes]:
    next_index = journal.first_index
    while next_index <= journal.last_index:
        for command, index, _ in journal.entries(next_index, journal.last_index + 1, JOURNAL_READ_BYTES):
            next_index = index + 1
            yield command


def _first_operation(command: bytes) -> LogOperation | None:
    """Returns None for an empty command, and for the one-byte no-op with which a leader starts its term."""
    return decode_command(command).operations[0] if len(command) > 1 else None


def _append_in_new_term(journal: RaftJournal, operations: list[LogOperation], wall_ms: int) -> None:
    """Appends each operation as a separate entry, and syncs the journal."""
    term = max(journal.term, journal.last_term) + 1
    journal.set_term(term, None)
    for operation in operations:
        journal.append(encode_command([operation], stamp_ms=RESUMED, wall_ms=wall_ms), journal.last_index + 1, term)
    journal.sync_now()
