"""Moves changes from the undo log into the archive (node/archive/runs.py), one *period* of about a minute at a time.

The recorder's cursor keeps the undo log from dropping segments, and normally advances only once a period is durable. A
crash therefore loses nothing: the records before the last checkpoint are still there, and replaying the journal
regenerates the others. No write waits for the recorder.

Changes can still be missed, for example through a snapshot transfer, or if the archive falls too far behind. To find
these gaps, the recorder *reconciles* each space, comparing its version with the archived one. It has three states:

- `_unreconciled` is None: changes may have been missed. This is the initial state, and the next period ends it.
- `_unreconciled` contains uids: no change has been missed since `gapless_since_ms`, but these spaces may have older gaps.
- `_unreconciled` is empty: all gaps are known. Only then does a period advance the time up to which the archived
  versions are known to be current.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, TypeVar

from lastgood_server.cluster.storage.archive_thread import ArchiveThread, ChangeTracker, log_ms
from lastgood_server.node.archive.deltas import I64
from lastgood_server.node.archive.gaps import Gap
from lastgood_server.node.archive.records import NO_RECORDS, NO_UID, Gatherer, HeadReader, LogReader, Records
from lastgood_server.node.archive.run import NewestVersion
from lastgood_server.node.archive.run_lookup import newest_in
from lastgood_server.node.archive.runs import Recorded, Runs, StateCopy, split_into_blocks
from lastgood_server.node.archive.sampling import DiskBudget
from lastgood_server.node.archive.shelves import FOREVER_MS, MINUTE_MS
from lastgood_server.node.archive.worker import LEAST_BYTES, Archive
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.node.pages.page_table import read_leaves
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.undo.record import exact_bytes_max
from lastgood_server.node.writes.catalogue import is_receiving
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.undo_log import Extent, UndoFollower, UndoLog

PERIOD_SHARE: Final = 4  # a period also ends when its records take one part in so many of `undo_bytes_total`
PERIOD_BYTES_MAX: Final = 64 << 20
UNWRITTEN_BYTES_MAX: Final = 2 * PERIOD_BYTES_MAX  # that a search reads: a period that is being written, and the next
# The undo log retains this much for an archive that is behind or unavailable, or the archive's size limit if that is
# larger. Beyond it a gap is recorded.
LAG_BYTES: Final = 256 << 20
# For an unavailable archive on a nearly full disk it retains this much, or the size limit if that is smaller.
SHORT_DISK_LAG_BYTES: Final = 128 << 20
RETRY_MS: Final = 3_000  # after a period has failed
COPIED_BYTES_MAX: Final = 2 << 20  # of states, in one tick of the event loop
EARLY_PERIOD_INTERVAL_MS: Final = 1_000  # reads may end one period in this time,
EARLY_PERIOD_BURST: Final = 16  # and so many after a pause: short periods take more disk space
SPACES_PER_BATCH: Final = 256  # whose states are copied and written
SPACES_PER_RECONCILIATION: Final = 512  # spaces whose versions are compared with the recorded ones

T = TypeVar("T")


def _copy_state(registry: Registry, uid: int) -> StateCopy | None:
    """Returns the present version of a space, and the beginning of its state."""
    if (found := registry.spaces.first_page(uid)) is None:
        return None
    (space, heap, slot), prefix_bytes = found, exact_bytes_max(registry.level)
    with suppress(RottenSlot):
        if not is_receiving(registry.spaces.name_of(uid)):
            if (nbytes := min(space.size, prefix_bytes)) <= heap.page_size:
                return StateCopy(space.lvc, bytes((heap.page(slot) if slot else heap.zeros)[:nbytes]), prefix_bytes)
            present = registry.spaces.present(uid)
            leaves = registry.by_uid[uid].table.leaves if present is None else present[2]
            return StateCopy(space.lvc, read_leaves(heap, leaves, 0, nbytes), prefix_bytes)
    return StateCopy(space.lvc, None)


def _copy_states(registry: Registry, uids: list[int]) -> tuple[list[int], dict[int, StateCopy]]:
    """Copies states until COPIED_BYTES_MAX is exceeded. Returns the uids that were processed, and their copies."""
    copies, nbytes = dict[int, StateCopy](), 0
    for position, uid in enumerate(uids):
        if nbytes > COPIED_BYTES_MAX:
            return uids[:position], copies
        if (copy := _copy_state(registry, uid)) is not None:
            copies[uid], nbytes = copy, nbytes + len(copy.state or b"")
    return uids, copies


def _records_by_block(gatherer: Gatherer, uids: list[int], copies: Mapping[int, StateCopy]) -> list[Records]:
    """Returns the changes of these spaces in small parts, because the event loop rarely gets the GIL during a task."""
    return [*split_into_blocks(gatherer.of(uids[0], uids[-1]), copies)]


class Recorder:
    """Decides when a period ends, and writes its changes to the archive.

    It must be created before the first entry is applied, and is used only on the event loop.
    """

    def __init__(
        self,
        machine: StateMachine,
        undo: UndoLog,
        archive: Archive,
        thread: ArchiveThread,
        change_tracker: ChangeTracker,
        wall_ms: Callable[[], int],
    ) -> None:
        self._machine, self._undo, self._archive, self._thread = machine, undo, archive, thread
        self._change_tracker, self._wall_ms = change_tracker, wall_ms
        self.gapless_since_ms = FOREVER_MS  # no change since this time was missed
        self._registry = machine.registry  # that the next records lead to
        self._invalid_registry: Registry | None = None  # none of its records is written
        self._cursor: UndoFollower | None = undo.follow(0)  # until the file tells from where on
        self._startup_position = undo.tail  # earlier records are of earlier runs of the node
        self._runs: Runs | None = None  # the file that the follower is for
        self._lock = asyncio.Lock()
        self._unwritten_read_lock = asyncio.Lock()  # one read at a time has the current period in memory
        self._uids_being_written: set[int] | None = None  # spaces of the period that is being written; None: maybe any
        self._unreconciled: set[int] | None = None  # spaces that may have changed in a gap; None: all
        self._reconcile_queue: list[int] = []  # those that are compared next
        self._period_ended_ms = self._early_period_ms = self._failed_ms = 0  # by this node's clock
        self._is_behind = False
        self._waiter_count = 0  # reads, or a stop, that wait for a period

    # ------------------------------------------------------------ when

    def update(self, budget: DiskBudget) -> None:
        """Adjusts the cursor to the disk budget and to the changes file, which may have been opened or closed."""
        runs, undo = self._archive.changes.opened, self._undo
        if runs is None and budget.nbytes < LEAST_BYTES:  # nothing is written, so nothing is held
            self._cursor, self._registry, self._change_tracker.unwritten = None, self._machine.registry, set()
            self._invalid_registry = self._invalid_registry if self._invalid_registry is self._registry else None
        elif self._cursor is None:
            self._cursor = undo.follow(undo.tail)
        elif runs is not None and not self._cursor.position:
            self._cursor.position = min(runs.recorded.position or self._startup_position, self._startup_position)
        if runs is not self._runs:
            self._runs = runs
            self._note_possible_gap()
        if self._cursor is not None and not self._lock.locked():
            nbytes = undo.bytes_since(self._cursor.position or self._startup_position)
            is_stuck = budget.free_bytes <= 0 and (runs is None or self._failed_ms > 0)
            if nbytes > (min(budget.nbytes, SHORT_DISK_LAG_BYTES) if is_stuck else max(budget.nbytes, LAG_BYTES)):
                self._cursor.position, self._registry = undo.tail, self._machine.registry
                self._invalid_registry = self._invalid_registry if self._invalid_registry is self._registry else None
                self._note_possible_gap()
            period_bytes = min(self._registry.limits.undo_bytes_total // PERIOD_SHARE, PERIOD_BYTES_MAX)
            self._is_behind = nbytes > (period_bytes if budget.free_bytes > 0 else 0)

    def _note_possible_gap(self) -> None:
        """Notes that changes may have been missed until now."""
        self.gapless_since_ms, self._uids_being_written, self._unreconciled, self._reconcile_queue = (
            FOREVER_MS,
            None,
            None,
            [],
        )

    def discard_unwritten(self) -> None:
        """Discards the unarchived changes, because the node's state is corrupt or has diverged from the other
        members.
        """
        self._invalid_registry = self._machine.registry
        if self._cursor is not None:
            self._cursor = self._undo.follow(self._undo.tail)

    def stop(self) -> None:
        """Lets the undo log drop its segments."""
        self._cursor = None

    def is_due(self, offset_ms: int) -> bool:
        """Returns whether the period should end, which it normally does `offset_ms` after each full minute.

        Thinning keeps the state at the full minute, and then has only a few changes to undo to obtain it.
        """
        if self._cursor is None or self._runs is None or not log_ms(self._machine):
            return False
        if self._has_just_failed:
            return False
        if (
            self._unreconciled
            and not self._reconcile_queue
            and self._wall_ms() - self._period_ended_ms >= EARLY_PERIOD_INTERVAL_MS
        ):
            return True  # they changed before they were met, and the gaps are fetched only when they are known
        if self._is_behind or self._unreconciled is None or self._registry is not self._machine.registry:
            return True
        is_idle = self._runs.recorded.until_index == self._machine.applied_index and not self._unreconciled
        return (
            not is_idle
            and (self._wall_ms() - offset_ms) // MINUTE_MS != (self._period_ended_ms - offset_ms) // MINUTE_MS
        )

    @property
    def _has_just_failed(self) -> bool:
        return 0 <= self._wall_ms() - self._failed_ms < RETRY_MS

    @property
    def is_failing(self) -> bool:
        """Whether the last period could not be written."""
        return self._failed_ms > 0

    @property
    def knows_gaps(self) -> bool:
        """Whether every space has been compared with the archive since changes may last have been missed."""
        return self._registry is self._machine.registry and (self._unreconciled == set() or not self._registry.by_uid)

    def may_lack_changes(self, uid: int) -> bool:
        """Returns whether a space may have changes that the next period will add."""
        if self._uids_being_written is None or self._registry is not self._machine.registry:
            return True
        return (
            uid in self._uids_being_written or uid in self._change_tracker.unwritten or self._machine.is_unrecorded(uid)
        )

    def is_gapless_since(self, at_ms: int) -> bool:
        """Returns whether no change since that time was missed."""
        return self.gapless_since_ms <= at_ms and self._registry is self._machine.registry

    async def end_period(self, *, urgent: bool = False) -> None:
        """Archives all changes so far. With `urgent`, the work is not throttled."""
        async with self._lock_urgently() if urgent else self._lock:
            await self._end_period()

    async def _lacks_any_version(self, versions: Mapping[int, int]) -> bool:
        versions_to_check = {uid: lvc for uid, lvc in versions.items() if self.may_lack_changes(uid)}

        def is_any_missing(runs: Runs) -> bool:
            return any(
                (newest := runs.newest(uid)) is None or newest.lvc < lvc for uid, lvc in versions_to_check.items()
            )

        return bool(versions_to_check) and await self._thread.do(
            partial(self._archive.changes.do, is_any_missing, False)
        )

    async def catch_up(self, versions: Mapping[int, int]) -> None:
        """Ends the period for a read, unless the file has the changes of these spaces up to these versions."""
        if self._has_just_failed or not await self._lacks_any_version(versions):
            return
        async with self._lock_urgently():
            if not await self._lacks_any_version(versions):  # another read has ended it meanwhile
                return
            now_ms = self._wall_ms()
            self._early_period_ms = (
                min(now_ms, max(self._early_period_ms, now_ms - EARLY_PERIOD_BURST * EARLY_PERIOD_INTERVAL_MS))
                + EARLY_PERIOD_INTERVAL_MS
            )
            await asyncio.sleep(max(0, self._early_period_ms - now_ms) / 1000)
            await self._end_period()

    async def unwritten(self, uids: Iterable[int]) -> dict[int, NewestVersion]:
        """Returns the newest versions in the current period by uid, if any of these spaces may have changed in it.

        It reads the undo log directly, which is several times faster than ending the period or waiting for it.
        """
        if self._runs is None or not any(map(self.may_lack_changes, uids)):
            return {}
        heads = await self.unwritten_heads()
        return await self._thread.do(partial(newest_in, heads))

    async def unwritten_heads(self) -> I64:
        """Returns the space, version, time and author of each change of the current period, in order."""
        if self._runs is None:
            return NO_RECORDS.heads
        async with self._unwritten_read_lock:
            if self._cursor is not None and self._undo.bytes_since(self._cursor.position) > UNWRITTEN_BYTES_MAX:
                await self.end_period(urgent=True)
            await self._thread.quiet()
            if (
                self._cursor is None
                or self._registry is not self._machine.registry
                or self._invalid_registry is not None
            ):
                return NO_RECORDS.heads
            held_cursor = self._undo.follow(self._cursor.position)  # the period may end meanwhile
            await self._read(origins := HeadReader(), held_cursor.position, self._thread.do)
            return await self._thread.do(origins.heads)

    @asynccontextmanager
    async def _lock_urgently(self) -> AsyncIterator[None]:
        """Acquires the lock, and suspends throttling both while waiting for it and while holding it."""
        self._waiter_count += 1
        try:
            async with self._lock:
                yield
        finally:
            self._waiter_count -= 1

    async def _run_on_thread(self, work: Callable[[], T]) -> T:
        """Pauses after the work, unless somebody waits or the undo log grows faster than it is archived."""
        cursor = self._cursor
        urgent = self._waiter_count or (cursor and self._undo.bytes_since(cursor.position) > UNWRITTEN_BYTES_MAX)
        return await (self._thread.do if urgent else self._thread.do_gently)(work)

    # ------------------------------------------------------------ a period

    async def _end_period(self) -> None:
        await self._thread.quiet()
        if self._runs is not self._archive.changes.opened:  # it was reopened after an error
            self.update(self._archive.room)
        if self._registry is not self._machine.registry:  # the last records of the old state still lead to it
            await self._write_records(self._registry)
            self._registry = self._machine.registry
            self._invalid_registry = self._invalid_registry if self._invalid_registry is self._registry else None
            self._note_possible_gap()
            await self._thread.quiet()
        machine, cursor, runs, registry = self._machine, self._cursor, self._runs, self._registry
        if cursor is None or runs is None or registry is not machine.registry or registry is self._invalid_registry:
            return
        self._period_ended_ms, self._is_behind = self._wall_ms(), False
        self._change_tracker.collect()
        if self._uids_being_written is not None:
            self._uids_being_written |= self._change_tracker.unwritten
        self._change_tracker.unwritten = set()
        if (
            log_ms(machine) and self._unreconciled is None
        ):  # else the state was just loaded, and the next entry tells the time
            self.gapless_since_ms, self._unreconciled = log_ms(machine), set(registry.by_uid)
        # A bulk rollback has ended the states of spaces that are yet to follow it.
        tail, now, is_settled = self._undo.tail, (log_ms(machine), machine.applied_index), not registry.bulk.pending
        if not runs.recorded.position:  # a new file: a restart within its first period has to begin here again
            await self._commit_progress(runs, cursor.position, runs.recorded[1:])
        reconciled_uids, has_gap = await self._write_records(registry)
        if self._detect_rollback(runs) or registry is not machine.registry:
            return
        if has_gap:
            self._note_possible_gap()
        elif self._unreconciled is not None:
            self._unreconciled.difference_update(reconciled_uids)
            self._reconcile_queue = [*self._unreconciled]
        is_sure = is_settled and self._unreconciled == set()
        await self._commit_progress(runs, tail, now if is_sure else runs.recorded[1:])
        if not self._detect_rollback(runs):
            cursor.position, self._uids_being_written, self._failed_ms = tail, set(), 0

    def _detect_rollback(self, runs: Runs) -> bool:
        """Returns whether an error has rolled the period back, and if so schedules a retry from the same position."""
        has_failed = self._archive.changes.opened is not runs
        if has_failed:
            self._failed_ms = self._wall_ms()
            self._note_possible_gap()
        return has_failed

    async def _commit_progress(self, runs: Runs, position: int, until: tuple[int, int]) -> None:
        """Notes in the file from where on the undo log is read after a restart, and until when it lacks nothing."""
        # After a crash the positions from the last checkpoint on are used again.
        recorded = Recorded(max(1, min(position, self._undo.durable_tail)), *until)

        def record(opened: Runs) -> None:
            if opened is runs:
                runs.record(recorded)

        await self._thread.do(partial(self._archive.changes.do, record, None))

    async def _write_records(self, registry: Registry) -> tuple[list[int], bool]:
        """Archives the records from the cursor up to the versions in `registry`, in as many passes as memory requires.

        Returns the uids that this has reconciled, and whether any records were lost.
        """
        if self._cursor is None or registry is self._invalid_registry:
            return [], True
        reconciled_uids, has_gap, first_uid = list[int](), False, 0
        held_cursor = self._undo.follow(self._cursor.position)
        while first_uid < NO_UID and self._cursor is not None and registry is not self._invalid_registry:
            await self._thread.quiet()
            reconciled_uids += await self._write_pass(registry, gatherer := Gatherer(first_uid), held_cursor.position)
            has_gap, first_uid = has_gap or gatherer.has_gap, gatherer.stop_uid
        return reconciled_uids, has_gap

    async def _write_pass(self, registry: Registry, gatherer: Gatherer, position: int) -> list[int]:
        """Archives the records of as many spaces as the gatherer can hold. Returns the uids that this has
        reconciled.
        """
        position = await self._read(gatherer, position, self._run_on_thread)
        uids, start, reconciled_uids = await self._run_on_thread(gatherer.uids), 0, list[int]()
        while start < len(uids) and uids[start] < gatherer.stop_uid:
            await self._thread.quiet()
            batch_uids, copies = _copy_states(registry, uids[start : start + SPACES_PER_BATCH])
            start += len(batch_uids)
            position = await self._read(gatherer, position, self._run_on_thread)  # the states have moved on
            if gatherer.has_gap:
                self._note_possible_gap()
            for records in await self._run_on_thread(partial(_records_by_block, gatherer, batch_uids, copies)):
                add = partial(Runs.add, records=records, copies=copies, too_large=gatherer.too_large)
                await self._run_and_list_gaps(partial(add, gapless_since_ms=self.gapless_since_ms))
            if self._unreconciled:  # the records of a space may all be from before a gap
                newest = await self._run_on_thread(
                    partial(self._archive.changes.do, partial(Runs.newest_of, uids=copies), {})
                )
                reconciled_uids += [uid for uid in newest if newest[uid].lvc >= copies[uid].lvc]
        return reconciled_uids

    async def _read(
        self, reader: LogReader, position: int, run_task: Callable[[Callable[[], Any]], Awaitable[Any]]
    ) -> int:
        """Feeds the undo log from `position` to the reader, and returns its tail. Call it only between log entries."""
        tail, cursor = self._undo.tail, self._cursor
        for full_extent in self._undo.extents(position):
            extent: Extent | None = full_extent
            try:
                while extent is not None and cursor is self._cursor:
                    extent = await run_task(partial(reader.read, extent))
            except Corrupt:  # or the end of a segment of an earlier run
                reader.has_gap |= full_extent.position >= self._startup_position
        return tail

    async def _run_and_list_gaps(self, work: Callable[[Runs], list[Gap]]) -> None:
        until_ms = min(self.gapless_since_ms, log_ms(self._machine))
        await self._run_on_thread(lambda: self._archive.note_gaps(self._archive.changes.do(work, []), until_ms))

    # ------------------------------------------------------------ after a gap

    async def reconcile_some(self) -> bool:
        """Reconciles a batch of spaces that have not changed since the last gap. Returns whether there were any.

        Recording their versions allows the archive to recognize them as unchanged after the next gap too.
        """
        if not self._reconcile_queue:
            return False
        async with self._lock:
            await self._thread.quiet()
            batch_uids, unreconciled, gapless_since_ms = (
                self._reconcile_queue[-SPACES_PER_RECONCILIATION:],
                self._unreconciled,
                self.gapless_since_ms,
            )
            del self._reconcile_queue[-SPACES_PER_RECONCILIATION:]
            spaces = {uid: self._registry.look_up(uid) for uid in batch_uids if not self.may_lack_changes(uid)}
            versions = {uid: space.lvc for uid, space in spaces.items() if space is not None and space.log_seq}
            await self._run_and_list_gaps(lambda runs: runs.reconcile(versions, gapless_since_ms))
            if unreconciled is not None:
                unreconciled.difference_update(spaces)
        return True
