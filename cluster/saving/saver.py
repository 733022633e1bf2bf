"""Runs one save: it finds the cluster, receives its state, copies its history, and verifies the result.

Each step leaves a valid data directory and keeps what it has received, so the next run resumes an interrupted one. The
state is replaced atomically. Until the history has caught up, the archive lists the changes in between as gaps.
"""

import asyncio
import posixpath
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from msgspec.structs import replace

from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.core import restart_log_at
from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.saving import directory as save_directory
from lastgood_server.cluster.saving.continuity import Continuity, compare_states
from lastgood_server.cluster.saving.errors import ClusterUnavailable, SaveFailed
from lastgood_server.cluster.saving.hard_links import unshare_files
from lastgood_server.cluster.saving.history import HistoryCopy
from lastgood_server.cluster.saving.members import SourceMembers
from lastgood_server.cluster.saving.messages import Source
from lastgood_server.cluster.security.tls import NodeTls
from lastgood_server.cluster.storage.node_storage import NodeStorage
from lastgood_server.cluster.storage.save_marker import (
    SaveMarker,
    has_refused_cluster,
    set_refused_cluster,
    write_marker,
)
from lastgood_server.cluster.system import System
from lastgood_server.cluster.threads import Pool, in_thread
from lastgood_server.cluster.transfer.fetcher import Fetcher, StateRejected
from lastgood_server.cluster.transfer.frames import SAVE_PURPOSE
from lastgood_server.cluster.transfer.host import PROGRESS_DIRECTORY
from lastgood_server.cluster.transfer.loop_calls import LoopCalls
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.settings import TransferContext, TransferSettings
from lastgood_server.node.checkpoint.verify import VerifyReport
from lastgood_server.node.state.image import FrozenState
from lastgood_server.node.tables.log_clock import format_wall_time

HASH_THREADS: Final = 2
FIRST_CONTACT_TIMEOUT_S: Final = 10.0  # short, because a failure is probably a mistake in the configuration
PROGRESS_INTERVAL_S: Final = 0.2
SUSPENSION_S: Final = 1.0  # a longer interval means that the process was suspended, which is not the members' fault


class SaveProgress(NamedTuple):
    """What a save is doing. `obstacle` is empty unless it is waiting for a member."""

    phase: Literal["state", "history", "verification"]
    done_bytes: int = 0
    total_bytes: int = 0  # 0 if unknown
    obstacle: str = ""


class SaveResult(NamedTuple):
    """Describes a complete save. The two byte counts are what this run has received."""

    log_index: int
    spaces: int
    deleted_spaces: int
    snapshots: int
    stored_bytes: int
    state_received_bytes: int
    history_received_bytes: int
    lost_gaps: int  # ranges of history that no member has
    recorded: bool  # whether a member has recorded the save, for its status and metrics


class Saver:
    """Saves the cluster of the member `config` into `directory`. It must be created on the event loop.

    It gives up once it has been waiting for members for `timeout_s`.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        directory: str,
        system: System,
        tls: NodeTls | None,
        timeout_s: float,
        on_progress: Callable[[SaveProgress], None],
    ) -> None:
        self._config = config
        self._directory = posixpath.normpath(directory)
        self._system = system
        self._timeout_s = timeout_s
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()
        self._context = TransferContext(
            cluster_id=config.cluster_id,
            node=config.id,
            rate_limiter=TokenBucket(config.transfer_bytes_per_s_max, system.now, system.threads),
            now=system.now,
            settings=TransferSettings(frame_bytes=config.transfer_frame_bytes),
            tls=tls.peer_client if tls is not None else None,
            threads=system.threads,
            sockets=system.sockets,
            purpose=SAVE_PURPOSE,
        )
        self._members = SourceMembers(config, self._context)
        self._transfers = TransferRegistry(
            now=system.now, wall_ms=system.wall_ms, emit=lambda _type, _fields: None, threads=system.threads
        )

    async def run(self) -> SaveResult:
        """Raises SaveFailed, FolderBusy, FailStop or OSError."""
        system = self._system
        directory = self._directory
        save_directory.read_existing_marker(system.disk, directory)  # fails before the cluster is contacted
        with ExitStack() as cleanup:
            cleanup.callback(self._members.close)
            source = await self._members.connect(min(self._timeout_s, FIRST_CONTACT_TIMEOUT_S))
            self._require_supported_level(source)
            save_directory.make_private(system.disk, directory)
            cleanup.callback(system.lock_folder(directory).release)
            marker = self._claim_directory(source)
            pool = system.threads.pool(HASH_THREADS, name="hash")
            cleanup.callback(pool.shutdown, wait=False)
            watching = asyncio.create_task(self._members.watch())
            cleanup.callback(watching.cancel)

            space_count, lost_gaps = await self._copy(source, marker, pool)
            self._on_progress(SaveProgress("verification"))
            verify = partial(save_directory.verify_save, system.disk, directory, self._show_verification)
            report = await in_thread(pool.submit, self._loop.call_soon_threadsafe, verify)
            index = report.checkpoint_index
            write_marker(system.disk, directory, replace(marker, completed_index=index, completed_ms=system.wall_ms()))
            is_recorded = await self._members.report_completion()
        return SaveResult(
            log_index=index,
            spaces=space_count,
            deleted_spaces=report.spaces - space_count,
            snapshots=report.snapshots,
            stored_bytes=report.page_bytes + report.undo_bytes + report.archive_bytes,
            state_received_bytes=self._transfers.counters.received_bytes,
            history_received_bytes=self._members.copied_bytes,
            lost_gaps=lost_gaps,
            recorded=is_recorded,
        )

    def _require_supported_level(self, source: Source) -> None:
        if source.level > self._system.build.level:
            raise SaveFailed(
                f"the cluster is at feature level {source.level}, but this release supports only level "
                f"{self._system.build.level}; run the command with the release of the nodes"
            )

    def _claim_directory(self, source: Source) -> SaveMarker:
        """Prepares the locked directory for writing, unless it holds the save of another cluster.

        Returns the marker for this run. That of an earlier save stays in place until the run has completed.
        """
        disk = self._system.disk
        limits = self._members.archive_limits
        marker = save_directory.read_existing_marker(disk, self._directory)
        if marker is not None and marker.cluster_key != source.cluster_key:
            raise SaveFailed(
                f"{self._directory} holds the save of another cluster; choose a new directory. A restored or recovered "
                "cluster also counts as another one"
            )
        unshare_files(disk, Path(self._directory))
        if marker is None:
            marker = SaveMarker(cluster_key=source.cluster_key or "", archive=limits)
            write_marker(disk, self._directory, marker)
        return replace(marker, archive=limits)

    async def _copy(self, source: Source, marker: SaveMarker, pool: Pool) -> tuple[int, int]:
        """Copies the state and then the history. Returns the numbers of existing spaces and of lost gaps."""
        system = self._system
        post = self._loop.call_soon_threadsafe
        with ExitStack() as cleanup:
            storage = save_directory.open_save(self._config, system, self._directory, pool, post)
            cleanup.callback(storage.close)
            saved_index = storage.machine.applied_index
            if saved_index >= source.read_index and not self._is_up_to_date(storage, source):
                raise self._refuse_cluster(storage)
            fetcher = self._make_fetcher(storage, pool)
            history = None
            if marker.archive.capacity_bytes:
                history = HistoryCopy(
                    directory=self._directory,
                    limits=marker.archive,
                    members=self._members,
                    rate_limiter=self._context.rate_limiter,
                    storage=storage,
                    system=system,
                )
                cleanup.callback(history.close)

            if saved_index < source.read_index:
                if history is not None:
                    await history.prepare_for_new_state()
                target = Base(source.read_index, term=0, prev_index=0, prev_term=0, digest=b"")
                fetch = fetcher.fetch(target, preferred_peer="")
                try:
                    await self._supervise(fetch, partial(self._state_progress, fetcher))
                except StateRejected:
                    raise self._refuse_cluster(storage) from None
            set_refused_cluster(system.disk, self._directory, is_refused=False)
            if (base := storage.stored.base) is not None and storage.journal.last_index < base.index:
                restart_log_at(storage.journal, base)
                storage.journal.sync_now()

            space_count = len(storage.machine.registry.by_name)
            if history is None:
                return space_count, 0
            await self._supervise(history.run(), partial(self._history_progress, history))
            return space_count, history.status().lost_gaps

    def _is_up_to_date(self, storage: NodeStorage, source: Source) -> bool:
        """Returns whether the cluster's newest entry is the saved one."""
        machine = storage.machine
        newest_index, _ = source.newest_entry or (0, 0)
        if newest_index == source.read_index:
            return source.newest_entry == machine.registry.clock.newest_row
        # The member has not applied that entry, so only the index is known.
        is_same_index = machine.applied_index == source.read_index
        return is_same_index and not has_refused_cluster(self._system.disk, self._directory)

    def _accepts_state(self, saved: FrozenState, received: FrozenState) -> bool:
        """Only a proof overrides an earlier refusal. Otherwise a timer would succeed once the evidence has expired."""
        if not saved.meta.applied_index:
            return True
        continuity = compare_states(saved, received)
        if continuity is Continuity.PLAUSIBLE:
            return not has_refused_cluster(self._system.disk, self._directory)
        return continuity is Continuity.PROVEN

    def _refuse_cluster(self, storage: NodeStorage) -> SaveFailed:
        """Remembers that the cluster does not continue the save, and returns the error."""
        set_refused_cluster(self._system.disk, self._directory, is_refused=True)
        machine = storage.machine
        return SaveFailed(
            f"the cluster has lost writes that the cluster save in {self._directory} has (up to log entry "
            f"{machine.applied_index} of {format_wall_time(machine.registry.clock.newest_ms)}), as happens after a "
            "return to older disks. The saved data is unchanged. Keep it, and choose a new directory. To read the "
            "lost writes, use `lastgood cluster restore --copy`"
        )

    def _make_fetcher(self, storage: NodeStorage, pool: Pool) -> Fetcher:
        system = self._system
        progress_directory = posixpath.join(self._directory, PROGRESS_DIRECTORY)
        system.disk.makedirs(progress_directory)
        # The checkpointer only installs states, whose errors the fetcher raises, so its callbacks have nothing to do.
        checkpointer = storage.make_checkpointer(
            pool, self._loop.call_soon_threadsafe, on_durable=lambda _base, _seconds: None, on_fatal=lambda _error: None
        )
        return Fetcher(
            machine=storage.machine,
            checkpointer=checkpointer,
            heaps=storage.heaps,
            disk=system.disk,
            directory=progress_directory,
            calls=LoopCalls(self._loop, system.threads),
            peers=self._members.transfer_peers,
            registry=self._transfers,
            context=self._context,
            new_id=lambda: system.rng.randbytes(8).hex(),
            build=system.build,
            accepts_state=self._accepts_state,
        )

    async def _supervise(self, step: Coroutine[Any, Any, object], read_progress: Callable[[], SaveProgress]) -> None:
        """Runs a step, which retries indefinitely, and reports its progress. Ends it if it stays blocked."""
        now = self._system.now
        blocked_s = 0.0
        task = asyncio.create_task(step)
        try:
            while not task.done():
                progress = read_progress()
                self._on_progress(progress)
                if not progress.obstacle:
                    blocked_s = 0.0
                elif blocked_s >= self._timeout_s:
                    raise ClusterUnavailable(f"no progress for {self._timeout_s:g} s: {progress.obstacle}")
                started_s = now()
                await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
                blocked_s += min(now() - started_s, SUSPENSION_S)
            task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _show_verification(self, report: VerifyReport) -> None:
        self._on_progress(SaveProgress("verification", report.page_bytes))

    def _state_progress(self, fetcher: Fetcher) -> SaveProgress:
        if fetcher.disk_full_reason:
            raise SaveFailed(f"the disk is full: {fetcher.disk_full_reason}")
        if (list_entry := fetcher.list_entry) is None:
            return SaveProgress("state")
        row = list_entry.row
        obstacle = (self._members.describe_problems() or row.reason or "") if list_entry.is_stuck else ""
        return SaveProgress("state", row.done_bytes, row.total_bytes or 0, obstacle)

    def _history_progress(self, history: HistoryCopy) -> SaveProgress:
        status = history.status()
        obstacle = ""
        if status.state == "waiting":
            obstacle = self._members.describe_problems() or f"{', '.join(status.waiting_for)} cannot supply history"
        return SaveProgress("history", status.copied_bytes, obstacle=obstacle)
