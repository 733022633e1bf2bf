"""Opens a node's journal, page heaps, undo log and checkpoint, and the state machine that uses them.

A corrupt state is set aside at startup. The node then replays its journal, or fetches another node's state.
"""

import posixpath
import struct
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.identity import Identity
from lastgood_server.cluster.storage import lost_state, startup_errors
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import Pool, Post
from lastgood_server.node.checkpoint.checkpointer import Checkpointer, Storage
from lastgood_server.node.checkpoint.recovery import (
    CHECKPOINT_DIRECTORY,
    HEAP_DIRECTORY,
    JOURNAL_DIRECTORY,
    open_storage,
    verify_heap_sample,
)
from lastgood_server.node.checkpoint.store import CheckpointBackend
from lastgood_server.node.log.commands import COMMAND_BYTES_MAX
from lastgood_server.node.log.levels import THIS_BUILD, Build
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.state.image import Base
from lastgood_server.wal.checks import Corrupt, InvariantViolation
from lastgood_server.wal.disk import Disk
from lastgood_server.wal.frame import NO_INCARNATION
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from lastgood_server.wal.segments import SUFFIX
from lastgood_server.wal.undo_log import UndoConfig

log = get_log("cluster.storage")
# Writes are refused when the free disk space, not counting the emergency reserve, is less than this many segments each
# of journal and undo log, plus this many times the size of all batches that may be in flight.
SPARE_SEGMENTS: Final = 2
SPARE_BATCHES: Final = 6


@dataclass(frozen=True, kw_only=True)
class StorageSystem:
    """The operating system services that a node's storage uses, which the simulation replaces."""

    disk: Disk
    now: Callable[[], float]  # monotonic seconds
    work_ms: Callable[[], float]  # a clock with an arbitrary origin, which times the slices of apply
    open_store: Callable[..., CheckpointBackend]
    heap_options: dict[str, Any]
    build: Build = THIS_BUILD
    on_opening: Callable[[str], None] = lambda path: None  # receives each part of the data directory before it is read


def open_node(config: NodeConfig, system: StorageSystem, pool: Pool, post: Post) -> tuple[Identity, NodeStorage]:
    """Opens a data directory, and returns the node's identity and storage.

    At the first start, the identity is staged, and renamed into place only after the journal exists. A directory with
    an identity but no journal has therefore lost its journal. Raises WrongFolder, FolderDamaged, FailStop or OSError.
    """
    directory = posixpath.normpath(config.data)
    disk = system.disk
    ids = {"cluster_id": config.cluster_id, "node_id": config.id}
    try:
        identity = identities.load(disk, directory, **ids)
    except Corrupt as damage:
        raise startup_errors.identity_damaged(config.id, directory, f"The identity is damaged: {damage}") from damage
    had_identity = identity is not None
    has_journal = any(
        name.endswith(SUFFIX) for name in lost_state.list_if_exists(disk, f"{directory}/{JOURNAL_DIRECTORY}")
    )
    if had_identity and not has_journal:
        raise startup_errors.journal_missing(config.id, directory)
    if identity is None:
        if has_journal and not disk.exists(f"{directory}/{identities.STAGED_IDENTITY_FILE}"):
            raise startup_errors.identity_damaged(
                config.id, directory, f"{directory}/{identities.IDENTITY_FILE} is missing"
            )
        identity = identities.stage(disk, directory, **ids)
    storage = NodeStorage(config, system, pool, post, owner=bytes.fromhex(identity.incarnation))
    if not had_identity:
        identities.activate_staged(disk, directory)
    return identity, storage


class NodeStorage:
    """The open files in the directory `config.data`, and a state machine restored from the newest durable checkpoint.

    If the state was corrupt, `damage` is the reason, and `needs_snapshot_transfer` is True if a snapshot transfer is
    needed before any entry is applied. Opening raises FolderDamaged for corruption that no peer can repair, FailStop or
    OSError.
    """

    def __init__(
        self,
        config: NodeConfig,
        system: StorageSystem,
        pool: Pool | Executor,
        post: Post,
        *,
        owner: bytes = NO_INCARNATION,
    ) -> None:
        """`post` runs a call on the event loop, and `owner` is the unique ID (incarnation) of the data directory."""
        directory = self._directory = posixpath.normpath(config.data)
        self._config = config
        self._system = system
        self._disk = system.disk
        self._incarnation = owner
        self._now = system.now
        segment_bytes = config.journal_segment_bytes()
        journal_config = JournalConfig(bytes_max=config.journal_bytes_max, segment_bytes=segment_bytes)
        system.on_opening(f"{directory}/{JOURNAL_DIRECTORY}")
        try:
            self.journal = RaftJournal.open(self._disk, f"{directory}/{JOURNAL_DIRECTORY}", journal_config, owner)
        except Corrupt as damage:
            raise startup_errors.journal_damaged(config.id, directory, damage) from damage
        undo_config = UndoConfig(segment_bytes=config.undo_segment_bytes())
        self._undo_config = undo_config
        self.damage: str | None = None  # why the stored state is not used
        self._open_state()
        self.machine = StateMachine(
            heaps=self.heaps,
            undo=self.stored.undo,
            submit=pool.submit,
            post=post,
            monotonic_ms=system.work_ms,
            limits=config.limits(),
            spare_bytes=SPARE_SEGMENTS * (max(segment_bytes, COMMAND_BYTES_MAX) + undo_config.segment_bytes)
            + SPARE_BATCHES * config.batches_in_flight_max * config.batch_bytes_max,
        )
        self.machine.checkpoint_base = lambda: self.stored.base
        if self.stored.recovered_state is not None:
            self.machine.restore(self.stored.recovered_state)

    @property
    def needs_snapshot_transfer(self) -> bool:
        """Whether a snapshot transfer is needed, because the state is corrupt and the journal cannot rebuild it."""
        return self.damage is not None and self._is_journal_compacted

    @property
    def _is_journal_compacted(self) -> bool:
        """Whether the journal lacks its first entries or may drop them, so that it cannot rebuild the state alone."""
        return self.journal.first_index > 1 or self.journal.base > 1

    def _open_state(self) -> None:
        """Opens checkpoint, heaps and undo log. If they are corrupt, sets them aside and begins with empty ones."""
        self.damage = lost_state.invalid_reason(self._disk, self._directory)
        if self.damage is None:
            try:
                self._open_files()
                self._require_current_checkpoint()
                return
            except Corrupt as damage:
                self.damage = str(damage)
            except (ValueError, LookupError, InvariantViolation, struct.error) as error:
                # The checksums are right, but the parts contradict each other: written by another version, or a mix of
                # two copies.
                self.damage = f"{self._directory}/{CHECKPOINT_DIRECTORY} does not fit together: {error}"
            self._close_files()
        if not self._config.other_peers and self._is_journal_compacted:
            raise startup_errors.only_copy_damaged(self._config.id, self._directory, self.damage)
        advice = f"if no other node is ready, keep all data directories and {lost_state.NO_STATE_GUIDE}"
        log.error("node.state_damaged", damage=self.damage, fetches=self._is_journal_compacted, advice=advice)
        lost_state.mark_invalid(self._disk, self._directory, self.damage)
        lost_state.set_aside(self._disk, self._directory)
        self._open_files()

    def _open_files(self) -> None:
        disk = self._disk
        directory = self._directory
        disk.makedirs(f"{directory}/{HEAP_DIRECTORY}")
        self.heaps = HeapSet(disk, f"{directory}/{HEAP_DIRECTORY}", **self._system.heap_options)
        self.stored = open_storage(
            disk,
            directory,
            self.heaps,
            undo_config=self._undo_config,
            ballast_bytes=self._config.ballast_bytes,
            incarnation=self._incarnation,
            open_store=self._system.open_store,
            build=self._system.build,
            on_opening=self._system.on_opening,
        )
        # The ballast is a file that reserves disk space for emergencies.
        self.journal.set_disk_full_callback(self.stored.ballast.release_bytes)
        self._system.on_opening(self.heaps.directory)
        verify_heap_sample(self.heaps)
        self._system.on_opening(directory)

    def _close_files(self) -> None:
        stored: Storage | None = getattr(self, "stored", None)
        if stored is not None:
            stored.undo.close()
            stored.store.close()
        self.heaps.close()

    def _require_current_checkpoint(self) -> None:
        """Raises Corrupt if the checkpoint is a stale copy, older than the one that the journal knows to be durable."""
        base = self.stored.base
        journal = self.journal
        path = self.stored.store.path
        index_min = max(journal.base, journal.first_index)
        if base is None:
            if journal.first_index > 1:
                raise Corrupt(path, 0, f"a checkpoint of index {index_min} or later", "no checkpoint")
        elif base.index < index_min:
            raise Corrupt(path, 0, f"a checkpoint of index {index_min} or later", f"a checkpoint of index {base.index}")

    def monotonic_ms(self) -> float:
        return self._now() * 1000

    def term_at(self, index: int) -> int:
        """Returns the term of an entry, or 0 if the journal no longer knows it.

        A short journal may immediately drop the entry before a checkpoint. That is harmless, because the term of that
        entry is only informational.
        """
        return self.journal.term_at(index) or 0

    def make_checkpointer(
        self,
        pool: Pool,
        post: Post,
        on_durable: Callable[[Base, float], None],
        on_fatal: Callable[[BaseException], None],
    ) -> Checkpointer:
        """Creates the machine's only checkpointer. The callbacks run on the event loop."""
        return Checkpointer(
            machine=self.machine,
            storage=self.stored,
            term_at=self.term_at,
            submit=pool.submit,
            post=post,
            monotonic_ms=self.monotonic_ms,
            on_durable=on_durable,
            on_fatal=on_fatal,
        )

    def close(self) -> None:
        """Closes all files. Durability does not depend on this, because a node may be killed at any time.

        Raises FailStop if the journal's last records cannot be made durable, but closes all files even then.
        """
        with ExitStack() as closing:
            closing.callback(self.heaps.close)
            closing.callback(self.stored.store.close)
            closing.callback(self.stored.undo.close)
            self.journal.close()
