"""Turns a cluster save into the data directory of the only member of a new cluster.

The save's files are copied, and the copy is verified, so the save itself is only read. The entries that `recover` would
leave in the journal are applied and checkpointed here. The node therefore never runs with the saved cluster's key or
members, not even at its first start: it contacts no old address, and a copy accepts no client of the saved cluster.

The journal is copied first and the identity is written last. No node starts on a directory that has a journal but no
identity, so an interrupted restore is harmless.
"""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lastgood.api.fleet import is_fleet_map
from lastgood.api.operation import FLEET_MAP
from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.identity import Identity
from lastgood_server.cluster.saving.mixture import find_newer_archive_files
from lastgood_server.cluster.storage.directory_lock import LOCK_NAME, DirectoryLock
from lastgood_server.cluster.storage.save_marker import MARKER_FILE, SaveMarker, is_save, read_marker
from lastgood_server.cluster.system import System
from lastgood_server.node.archive.worker import CHANGES_FILE, SAMPLES_FILE
from lastgood_server.node.checkpoint.probe import probe_checkpoint
from lastgood_server.node.checkpoint.recovery import (
    CHECKPOINT_DIRECTORY,
    HEAP_DIRECTORY,
    INCARNATION_KEY,
    JOURNAL_DIRECTORY,
    UNDO_DIRECTORY,
    read_header,
)
from lastgood_server.node.checkpoint.rows import (
    OPTIONAL_TABLES,
    STATE,
    TABLES,
    CheckpointHeader,
    decode,
    verify_and_strip_checksum,
)
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.log.commands import Configure, RestoreClusterOp
from lastgood_server.node.log.levels import CLUSTER_RESTORE, THIS_BUILD, require_level
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.node.log.results import KvRow, UpdateInfo
from lastgood_server.node.state.image import KV_ROW
from lastgood_server.node.tables.lineage import RESTORE_EPOCH_OFFSET_LIMIT
from lastgood_server.tools.cli.cluster.offline_node import OfflineNode
from lastgood_server.tools.cli.nodes.recover_storage import LINEAGE_KEY_BYTES
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk, ReadOnlyDisk
from lastgood_server.wal.frame import SEGMENT_HEADER_BYTES, LogKind, pack_segment_header, unpack_segment_header
from lastgood_server.wal.segments import SUFFIX

COPY_CHUNK_BYTES: Final = 8 << 20
UNRELATED_NAMES: Final = (LOCK_NAME, "lost+found")  # a directory that has only these counts as empty
# The files that hold a save's data, with the journal first.
DATA_FILE_PATTERNS: Final = (
    f"{JOURNAL_DIRECTORY}/*{SUFFIX}",
    f"{CHECKPOINT_DIRECTORY}/data.mdb",
    f"{HEAP_DIRECTORY}/pages-*",
    f"{UNDO_DIRECTORY}/*{SUFFIX}",
    *(f"{name}{suffix}" for name in (CHANGES_FILE, SAMPLES_FILE) for suffix in ("", "-wal")),
)

OMITTED_HISTORY: Final = {
    CHANGES_FILE: "the changes of all spaces, except the newest ones, which the undo log has",
    SAMPLES_FILE: "the sampled past states of large spaces",
}


class UnusableSave(Exception):
    """The directory cannot be restored. The message says why."""


@dataclass(frozen=True)
class Save:
    """Describes a save before anything is copied. `files` maps each relative path to the file's size."""

    directory: Path
    marker: SaveMarker
    identity: Identity
    files: dict[Path, int]
    is_fleet_member: bool
    newer_archive_files: list[str]  # come from a later run than the state, and are not among `files`

    def mixture_warnings(self) -> list[str]:
        """Describes the history that a restore omits because the directory mixes the files of two runs."""
        return [
            f"{name} is newer than the saved state, because the cluster save was copied during a run. A restore omits "
            f"that file, and thus {OMITTED_HISTORY[name]}. To keep this history, restore another copy"
            for name in self.newer_archive_files
        ]


@dataclass(frozen=True)
class MissingHistory:
    """The period that contains all gaps in the history of one space. A time of 0 is unknown."""

    space: str
    since_ms: int
    until_ms: int


@dataclass(frozen=True)
class RestoredState:
    """Describes the state that was restored."""

    last_index: int
    last_entry_ms: int
    space_count: int
    archive_bytes: int
    missing_history: list[MissingHistory]
    expired_updates: list[UpdateInfo]  # were open in the save, and have been rolled back
    open_updates: list[UpdateInfo]


@contextmanager
def open_save(directory: Path) -> Iterator[Save]:
    """Reads a save without modifying it, and keeps `lastgood cluster save` from changing it during the block.

    Raises UnusableSave, FolderBusy, Corrupt, NewerLevel or OSError.
    """
    with ExitStack() as locks:
        if is_save(ReadOnlyDisk(), str(directory)):
            with suppress(FileNotFoundError):  # A running save would have created the lock file.
                locks.callback(DirectoryLock.take(directory, shared=True).release)
        yield _inspect_save(directory)


def _inspect_save(directory: Path) -> Save:
    disk = ReadOnlyDisk()
    marker = read_marker(disk, str(directory))
    if marker is None:
        is_data_directory = (directory / identities.IDENTITY_FILE).exists()
        advice = "; to make a cluster of a node's data directory, use `lastgood recover`" if is_data_directory else ""
        raise UnusableSave(f"{directory} is not a cluster save, because it has no file `{MARKER_FILE}`{advice}")
    if not marker.completed_ms:
        raise UnusableSave(f"the first save into {directory} has not completed: run `lastgood cluster save` again")
    identity = identities.read(disk, str(directory))
    if identity is None:
        raise Corrupt(str(directory / identities.IDENTITY_FILE), 0, "an identity", "no file")
    files = {
        path.relative_to(directory): path.stat().st_size
        for pattern in DATA_FILE_PATTERNS
        for path in sorted(directory.glob(pattern))
    }
    required_patterns = [f"{JOURNAL_DIRECTORY}/*{SUFFIX}", f"{CHECKPOINT_DIRECTORY}/data.mdb"]
    if marker.archive.capacity_bytes:
        required_patterns += [CHANGES_FILE, SAMPLES_FILE]
    for pattern in required_patterns:
        if not any(path.match(pattern) and nbytes for path, nbytes in files.items()):
            raise Corrupt(str(directory / pattern), 0, "a file with content", "none")
    checkpoint_directory = str(directory / CHECKPOINT_DIRECTORY)
    probe_checkpoint(checkpoint_directory)
    with closing(
        CheckpointStore(checkpoint_directory, TABLES, readonly=True, optional_tables=OPTIONAL_TABLES)
    ) as store:
        header = _check_checkpoint(store, marker)
        newer_names = find_newer_archive_files(directory, store, header)
        files = {path: nbytes for path, nbytes in files.items() if path.name.removesuffix("-wal") not in newer_names}
        return Save(directory, marker, identity, files, _has_fleet_map(store), newer_names)


def _check_checkpoint(store: CheckpointStore, marker: SaveMarker) -> CheckpointHeader:
    header = read_header(store)
    if header is None or header.index < marker.completed_index:
        actual = "no checkpoint" if header is None else f"index {header.index}"
        raise Corrupt(store.path, 0, f"a checkpoint of index {marker.completed_index} or later", actual)
    required_build = header.meta.extended_meta.required_build
    require_level(required_build, THIS_BUILD)
    if required_build.level < CLUSTER_RESTORE:
        raise UnusableSave(f"the save has feature level {required_build.level}, but a restore needs {CLUSTER_RESTORE}")
    return header


def _has_fleet_map(store: CheckpointStore) -> bool:
    key = KV_ROW.names.encode(FLEET_MAP)
    stored_row = store.get(KV_ROW.name, key)
    if stored_row is None:
        return False
    row: KvRow = decode(verify_and_strip_checksum(store.path, KV_ROW.name, key, stored_row), KvRow, store.path)
    return is_fleet_map(row.value)


def content_of(directory: Path) -> list[Path]:
    """Returns what keeps a directory from counting as empty."""
    return sorted(path for path in directory.iterdir() if path.name not in UNRELATED_NAMES)


def discard_content(directory: Path) -> None:
    """Removes the files of a failed restore. The identity goes first and the journal last, so that no node starts."""
    (directory / identities.IDENTITY_FILE).unlink(missing_ok=True)
    for path in sorted(content_of(directory), key=lambda path: path.name == JOURNAL_DIRECTORY):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def copy_files(disk: Disk, save: Save, target: Path, on_progress: Callable[[int, int], None] | None = None) -> None:
    """Copies the data of a save durably. `on_progress` receives the copied and the total bytes."""
    total_bytes = sum(save.files.values())
    copied_bytes = 0
    for relative_path in save.files:
        target_path = target / relative_path
        disk.makedirs(str(target_path.parent))
        with (
            (save.directory / relative_path).open("rb") as source_file,
            closing(disk.open(str(target_path), create=True, exclusive=True)) as target_file,
        ):
            offset = 0
            while chunk := source_file.read(COPY_CHUNK_BYTES):
                target_file.pwrite(chunk, offset)
                offset += len(chunk)
                if on_progress is not None:
                    on_progress(copied_bytes + offset, total_bytes)
            target_file.fdatasync()
        disk.fsync_dir(str(target_path.parent))
        copied_bytes += offset


def start_new_cluster(system: System, target: Path, node_id: str, cluster_id: str, *, is_copy: bool) -> RestoredState:
    """Makes the verified copy in `target` the directory of a new cluster's only member.

    Raises UnusableSave, FolderDamaged, Corrupt, FailStop or OSError.
    """
    disk = system.disk
    identity = Identity(cluster_id, node_id, disk.entropy(identities.INCARNATION_BYTES).hex())
    _assign_incarnation(disk, target, bytes.fromhex(identity.incarnation))
    restored_state = asyncio.run(_apply_restore(system, target, identity, is_copy=is_copy))
    identities.install(disk, str(target), identity)
    return restored_state


def _assign_incarnation(disk: Disk, directory: Path, incarnation: bytes) -> None:
    """Makes the copied files belong to a new data directory, so that two restores are not mistaken for one node."""
    for name, log_kind in ((JOURNAL_DIRECTORY, LogKind.JOURNAL), (UNDO_DIRECTORY, LogKind.UNDO)):
        for path in (directory / name).glob(f"*{SUFFIX}"):
            with closing(disk.open(str(path))) as file:
                try:
                    header = unpack_segment_header(file.pread(SEGMENT_HEADER_BYTES, 0), str(path), log_kind)
                except Corrupt:  # Verification has passed, so this is an unused segment of an interrupted save.
                    continue
                file.pwrite(pack_segment_header(header._replace(incarnation=incarnation)), 0)
                file.fdatasync()
    with closing(CheckpointStore(str(directory / CHECKPOINT_DIRECTORY), TABLES)) as store:
        store.write(lambda: [(STATE, [(INCARNATION_KEY, None)])])  # Opening the storage writes the new row.


async def _apply_restore(system: System, target: Path, identity: Identity, *, is_copy: bool) -> RestoredState:
    with closing(OfflineNode(system, str(target), identity)) as node:
        registry = node.machine.registry
        saved_configuration = registry.configuration
        if saved_configuration is None or node.has_unapplied_entries:
            raise UnusableSave("the save's journal does not match its checkpoint; has a node run on it?")
        last_index = registry.applied_index
        last_entry_ms = registry.clock.newest_ms
        saved_updates = list(registry.updates.open.values())

        await node.archive_changes()  # The restore drops the undo windows.
        missing_history = [
            MissingHistory(space.name, since_ms, until_ms)
            for uid, (since_ms, until_ms) in (await node.missing_periods()).items()
            if (space := registry.metadata_of(uid)) is not None
        ]

        lineage_key = system.disk.entropy(LINEAGE_KEY_BYTES).hex()
        epoch_offset = system.rng.randrange(RESTORE_EPOCH_OFFSET_LIMIT)
        # The record has no addresses, so the node uses those of its own settings.
        only_member = MemberRecord(identity.node_id, identity.incarnation)
        node.apply(
            [
                RestoreClusterOp(identity.cluster_id, lineage_key, epoch_offset, is_copy),
                Configure(Configuration(saved_configuration.number + 1, (only_member,))),
            ]
        )
        await node.checkpoint()
        await node.archive_changes()  # Overdue updates have been rolled back.
        return RestoredState(
            last_index=last_index,
            last_entry_ms=last_entry_ms,
            space_count=len(registry.by_name),
            archive_bytes=node.archive_bytes,
            missing_history=missing_history,
            expired_updates=[update for update in saved_updates if update.id not in registry.updates.open],
            open_updates=list(registry.updates.open.values()),
        )
