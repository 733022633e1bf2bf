"""Applies entries to the data directory of a stopped node, and archives and checkpoints them, without any network."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from lastgood_server.cluster.archive.recorder import UNDO_LOG_START
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.core import restart_log_at
from lastgood_server.cluster.identity import Identity
from lastgood_server.cluster.saving.standalone_archivist import (
    UNLIMITED_BYTES,
    UNLIMITED_CAPACITY,
    make_standalone_archivist,
)
from lastgood_server.cluster.storage.node_storage import NodeStorage
from lastgood_server.cluster.system import System
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sampling import DiskBudget
from lastgood_server.node.log.commands import RESUMED, LogOperation, encode_command
from lastgood_server.node.machine import SlicedEntry
from lastgood_server.wal.checks import FailStop

APPLY_SLICE_MS: Final = 100
CHECKPOINT_POLL_S: Final = 0.01
GAPS_PER_PAGE: Final = 10_000


class OfflineNode:
    """The state and the archive of a stopped node. The caller must hold the directory's lock, and run an event loop.

    The journal's entries after the checkpoint are not applied. The archive only grows: nothing is thinned or erased.
    """

    def __init__(self, system: System, directory: str, identity: Identity) -> None:
        """Raises FolderDamaged, NewerLevel, FailStop or OSError."""
        post = asyncio.get_running_loop().call_soon_threadsafe
        config = NodeConfig(id=identity.node_id, cluster_id=identity.cluster_id, data=directory, ballast_bytes=0)
        self._system = system
        self._directory = directory
        self._failure: BaseException | None = None
        self._pool = system.threads.pool(1, name="offline")
        self._storage = NodeStorage(config, system, self._pool, post, owner=bytes.fromhex(identity.incarnation))
        self.machine = self._storage.machine
        self._checkpointer = self._storage.make_checkpointer(self._pool, post, lambda *_: None, self._record_failure)
        self._term = self._storage.journal.term + 1
        if (base := self._storage.stored.base) is not None:
            self._term = max(self._term, base.term + 1)
        self.archivist = make_standalone_archivist(system, directory, self._storage, UNLIMITED_CAPACITY)

    def _record_failure(self, error: BaseException) -> None:
        self._failure = error

    def apply(self, operations: Sequence[LogOperation]) -> None:
        """Applies each operation as a separate entry. They become durable with the next `checkpoint`."""
        for operation in operations:
            command = encode_command([operation], stamp_ms=RESUMED, wall_ms=self._system.wall_ms())
            entry = self.machine.apply(self.machine.applied_index + 1, self._term, command)
            while isinstance(entry, SlicedEntry) and entry.step(APPLY_SLICE_MS) is None:
                if entry.waiting:
                    raise FailStop("an entry cannot be applied", error=str(entry.waits_for))

    async def checkpoint(self) -> None:
        """Writes a checkpoint, and restarts the journal at it as a snapshot transfer does. Raises FailStop."""
        self._checkpointer.start()
        while self._checkpointer.running and self._failure is None:
            await asyncio.sleep(CHECKPOINT_POLL_S)
        if self._failure is not None:
            raise self._failure
        if self._checkpointer.failures:
            raise FailStop("the checkpoint cannot be written, because the disk is full", path=self._directory)
        if (base := self._checkpointer.base) is not None:
            restart_log_at(self._storage.journal, base)
            self._storage.journal.sync_now()

    @property
    def has_unapplied_entries(self) -> bool:
        return self._storage.journal.last_index > self.machine.applied_index

    @property
    def archive_bytes(self) -> int:
        """The bytes in use in the archive, as of the last `archive_changes`."""
        return self.archivist.archive.used_bytes

    async def archive_changes(self) -> None:
        """Archives every change that only the undo log has, and lists the gaps that remain. Raises FailStop."""
        archivist = self.archivist
        archive = archivist.archive
        recorder = archivist.recorder
        budget = DiskBudget(UNLIMITED_BYTES, self._system.disk.free_bytes(self._directory))
        open_and_measure = partial(archive.apply_budget, budget, self._system.wall_ms())
        is_first_pass = not archive.is_open
        await archivist.thread.do(open_and_measure)
        recorder.leaves_incomplete_as_gaps = is_first_pass  # so that they are reported as missing
        if is_first_pass:
            await archivist.thread.do(partial(archive.changes.do, _rewind_to_undo_log_start, None))
        recorder.update(budget)
        while True:
            await recorder.end_period(urgent=True)
            while await recorder.reconcile_some():
                pass
            if archivist.error or archive.failures:
                raise FailStop("the archive cannot be written", error=archivist.error or archive.last_damage)
            if recorder.knows_all_gaps:
                break
        await archivist.programs()  # records the deploys among the new changes
        await archivist.thread.do(open_and_measure)

    async def missing_periods(self) -> dict[int, tuple[int, int]]:
        """Returns the times at which the first gap in each space's history begins and the last one ends, by uid."""
        return await self.archivist.thread.do(partial(self.archivist.archive.changes.do, _missing_periods, {}))

    def close(self) -> None:
        self._pool.shutdown()
        self.archivist.stop()
        self._storage.close()


def _rewind_to_undo_log_start(runs: ChangesDatabase) -> None:
    """Makes the recorder read the whole undo log. With a new archive, it would begin at the end."""
    runs.record(runs.progress._replace(position=UNDO_LOG_START))


def _missing_periods(runs: ChangesDatabase) -> dict[int, tuple[int, int]]:
    periods: dict[int, tuple[int, int]] = {}
    for kind in GapKind:
        last_gap: Gap | None = None
        while gaps := runs.gaps.page(kind, last_gap, GAPS_PER_PAGE):
            for gap in gaps:
                since_ms, until_ms = periods.get(gap.uid, (gap.since_ms, gap.until_ms))
                periods[gap.uid] = min(since_ms, gap.since_ms), max(until_ms, gap.until_ms)
            last_gap = gaps[-1]
    return periods
