"""Moves the changes from the undo log into the archive, a period at a time (node/archive/runs.py).

The undo log keeps its segments until their period is durable, so a crash loses nothing: the records before the last
checkpoint are still there, and the replay of the journal makes the others again. No write waits for this.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, TypeVar

from lastgood_server.cluster.storage.archive_thread import ArchiveThread, Changed, log_ms
from lastgood_server.node.archive.deltas import I64
from lastgood_server.node.archive.gaps import Gap
from lastgood_server.node.archive.records import NO_RECORDS, NO_UID, Gatherer, LogReader, Origins, Records
from lastgood_server.node.archive.run import Newest
from lastgood_server.node.archive.run_lookup import newest_in
from lastgood_server.node.archive.runs import Copied, Recorded, Runs, in_blocks
from lastgood_server.node.archive.sampling import Room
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
ASKED_MS: Final = 1_000  # reads may end one period in this time,
ASKED_AT_ONCE: Final = 16  # and so many after a pause: short periods take more disk space
SPACES_AT_ONCE: Final = 256  # whose states are copied and written
MET_AT_ONCE: Final = 512  # spaces whose versions are compared with the recorded ones

T = TypeVar("T")


def _copied(registry: Registry, uid: int) -> Copied | None:
    """Returns the present version of a space, and the beginning of its state."""
    if (found := registry.spaces.first_page(uid)) is None:
        return None
    (space, heap, slot), prefix_bytes = found, exact_bytes_max(registry.level)
    with suppress(RottenSlot):
        if not is_receiving(registry.spaces.name_of(uid)):
            if (nbytes := min(space.size, prefix_bytes)) <= heap.page_size:
                return Copied(space.lvc, bytes((heap.page(slot) if slot else heap.zeros)[:nbytes]), prefix_bytes)
            present = registry.spaces.present(uid)
            leaves = registry.by_uid[uid].table.leaves if present is None else present[2]
            return Copied(space.lvc, read_leaves(heap, leaves, 0, nbytes), prefix_bytes)
    return Copied(space.lvc, None)


def _copies(registry: Registry, uids: list[int]) -> tuple[list[int], dict[int, Copied]]:
    """Copies the states of the first of these spaces. Returns which spaces that were, and their copies."""
    copies, nbytes = dict[int, Copied](), 0
    for number, uid in enumerate(uids):
        if nbytes > COPIED_BYTES_MAX:
            return uids[:number], copies
        if (copied := _copied(registry, uid)) is not None:
            copies[uid], nbytes = copied, nbytes + len(copied.state or b"")
    return uids, copies


def _parts(gatherer: Gatherer, uids: list[int], copies: Mapping[int, Copied]) -> list[Records]:
    """Returns the changes of these spaces in parts. Beside the work on each, the event loop hardly gets the GIL."""
    return [*in_blocks(gatherer.of(uids[0], uids[-1]), copies)]


class Recorder:
    """Loop thread only. Made before the first entry is applied."""

    def __init__(
        self,
        machine: StateMachine,
        undo: UndoLog,
        archive: Archive,
        thread: ArchiveThread,
        changed: Changed,
        wall_ms: Callable[[], int],
    ) -> None:
        self._machine, self._undo, self._archive, self._thread = machine, undo, archive, thread
        self._changed, self._wall_ms = changed, wall_ms
        self.watched_ms = FOREVER_MS  # no change since this time was missed
        self._registry = machine.registry  # that the next records lead to
        self._distrusted: Registry | None = None  # none of its records is written
        self._follower: UndoFollower | None = undo.follow(0)  # until the file tells from where on
        self._first_position = undo.tail  # earlier records are of earlier runs of the node
        self._runs: Runs | None = None  # the file that the follower is for
        self._lock = asyncio.Lock()
        self._looking = asyncio.Lock()  # one read at a time has the present period in memory
        self._writing: set[int] | None = None  # spaces of the period that is being written; None: maybe any
        self._unmet: set[int] | None = None  # spaces that may have changed in a gap; None: all
        self._meeting: list[int] = []  # those that are compared next
        self._ended_ms = self._asked_ms = self._failed_ms = 0  # by this node's clock
        self._is_behind = False
        self._waiting = 0  # reads, or a stop, that wait for a period

    # ------------------------------------------------------------ when

    def follow(self, room: Room) -> None:
        """Takes note of the archive's file, which may have been opened or closed, and of the disk's room."""
        runs, undo = self._archive.changes.opened, self._undo
        if runs is None and room.nbytes < LEAST_BYTES:  # nothing is written, so nothing is held
            self._follower, self._registry, self._changed.unwritten = None, self._machine.registry, set()
            self._distrusted = self._distrusted if self._distrusted is self._registry else None
        elif self._follower is None:
            self._follower = undo.follow(undo.tail)
        elif runs is not None and not self._follower.position:
            self._follower.position = min(runs.recorded.position or self._first_position, self._first_position)
        if runs is not self._runs:
            self._runs = runs
            self._missed()
        if self._follower is not None and not self._lock.locked():
            nbytes = undo.bytes_since(self._follower.position or self._first_position)
            is_stuck = room.free_bytes <= 0 and (runs is None or self._failed_ms > 0)
            if nbytes > (min(room.nbytes, SHORT_DISK_LAG_BYTES) if is_stuck else max(room.nbytes, LAG_BYTES)):
                self._follower.position, self._registry = undo.tail, self._machine.registry
                self._distrusted = self._distrusted if self._distrusted is self._registry else None
                self._missed()
            period_bytes = min(self._registry.limits.undo_bytes_total // PERIOD_SHARE, PERIOD_BYTES_MAX)
            self._is_behind = nbytes > (period_bytes if room.free_bytes > 0 else 0)

    def _missed(self) -> None:
        """Notes that changes may have been missed until now."""
        self.watched_ms, self._writing, self._unmet, self._meeting = FOREVER_MS, None, None, []

    def distrust(self) -> None:
        """Gives up the changes that are not written yet, because the node's state is damaged or differs from the
        others'."""
        self._distrusted = self._machine.registry
        if self._follower is not None:
            self._follower = self._undo.follow(self._undo.tail)

    def stop(self) -> None:
        """Lets the undo log drop its segments."""
        self._follower = None

    def is_due(self, offset_ms: int) -> bool:
        """Tells whether the period should end. It does so long after each full minute: thinning will keep the states of
        that moment, and has to undo the changes since."""
        if self._follower is None or self._runs is None or not log_ms(self._machine):
            return False
        if self._has_just_failed:
            return False
        if self._unmet and not self._meeting and self._wall_ms() - self._ended_ms >= ASKED_MS:
            return True  # they changed before they were met, and the gaps are fetched only when they are known
        if self._is_behind or self._unmet is None or self._registry is not self._machine.registry:
            return True
        is_idle = self._runs.recorded.until_index == self._machine.applied_index and not self._unmet
        return not is_idle and (self._wall_ms() - offset_ms) // MINUTE_MS != (self._ended_ms - offset_ms) // MINUTE_MS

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
        return self._registry is self._machine.registry and (self._unmet == set() or not self._registry.by_uid)

    def lacks(self, uid: int) -> bool:
        """Tells whether a space may have changes that the next period will add."""
        if self._writing is None or self._registry is not self._machine.registry:
            return True
        return uid in self._writing or uid in self._changed.unwritten or self._machine.is_unrecorded(uid)

    def has_watched(self, at_ms: int) -> bool:
        """Tells whether no change since that time was missed."""
        return self.watched_ms <= at_ms and self._registry is self._machine.registry

    async def end_period(self, *, hurries: bool = False) -> None:
        """Writes all changes so far. `hurries`: without pauses for the event loop."""
        async with self._hurrying() if hurries else self._lock:
            await self._end_period()

    async def _lacks_any(self, versions: Mapping[int, int]) -> bool:
        unsure = {uid: lvc for uid, lvc in versions.items() if self.lacks(uid)}

        def look(runs: Runs) -> bool:
            return any((newest := runs.newest(uid)) is None or newest.lvc < lvc for uid, lvc in unsure.items())

        return bool(unsure) and await self._thread.do(partial(self._archive.changes.do, look, False))

    async def catch_up(self, versions: Mapping[int, int]) -> None:
        """Ends the period for a read, unless the file has the changes of these spaces up to these versions."""
        if self._has_just_failed or not await self._lacks_any(versions):
            return
        async with self._hurrying():
            if not await self._lacks_any(versions):  # another read has ended it meanwhile
                return
            now_ms = self._wall_ms()
            self._asked_ms = min(now_ms, max(self._asked_ms, now_ms - ASKED_AT_ONCE * ASKED_MS)) + ASKED_MS
            await asyncio.sleep(max(0, self._asked_ms - now_ms) / 1000)
            await self._end_period()

    async def unwritten(self, uids: Iterable[int]) -> dict[int, Newest]:
        """Returns by uid the newest versions of the present period, if it has any of these spaces. To end it, or to
        wait while it is written, would take several times as long."""
        if self._runs is None or not any(map(self.lacks, uids)):
            return {}
        heads = await self.unwritten_heads()
        return await self._thread.do(partial(newest_in, heads))

    async def unwritten_heads(self) -> I64:
        """Returns the space, version, time and author of each change of the present period, in order."""
        if self._runs is None:
            return NO_RECORDS.heads
        async with self._looking:
            if self._follower is not None and self._undo.bytes_since(self._follower.position) > UNWRITTEN_BYTES_MAX:
                await self.end_period(hurries=True)
            await self._thread.quiet()
            if self._follower is None or self._registry is not self._machine.registry or self._distrusted is not None:
                return NO_RECORDS.heads
            own = self._undo.follow(self._follower.position)  # the period may end meanwhile
            await self._read(origins := Origins(), own.position, self._thread.do)
            return await self._thread.do(origins.heads)

    @asynccontextmanager
    async def _hurrying(self) -> AsyncIterator[None]:
        """Takes the lock. A period that has it goes on without pauses."""
        self._waiting += 1
        try:
            async with self._lock:
                yield
        finally:
            self._waiting -= 1

    async def _do(self, work: Callable[[], T]) -> T:
        """Pauses after the work, unless somebody waits or the undo log grows faster than it is archived."""
        follower = self._follower
        hurries = self._waiting or (follower and self._undo.bytes_since(follower.position) > UNWRITTEN_BYTES_MAX)
        return await (self._thread.do if hurries else self._thread.do_gently)(work)

    # ------------------------------------------------------------ a period

    async def _end_period(self) -> None:
        await self._thread.quiet()
        if self._runs is not self._archive.changes.opened:  # it was reopened after an error
            self.follow(self._archive.room)
        if self._registry is not self._machine.registry:  # the last records of the old state still lead to it
            await self._write(self._registry)
            self._registry = self._machine.registry
            self._distrusted = self._distrusted if self._distrusted is self._registry else None
            self._missed()
            await self._thread.quiet()
        machine, follower, runs, registry = self._machine, self._follower, self._runs, self._registry
        if follower is None or runs is None or registry is not machine.registry or registry is self._distrusted:
            return
        self._ended_ms, self._is_behind = self._wall_ms(), False
        self._changed.collect()
        if self._writing is not None:
            self._writing |= self._changed.unwritten
        self._changed.unwritten = set()
        if log_ms(machine) and self._unmet is None:  # else the state was just loaded, and the next entry tells the time
            self.watched_ms, self._unmet = log_ms(machine), set(registry.by_uid)
        # A bulk rollback has ended the states of spaces that are yet to follow it.
        tail, now, is_settled = self._undo.tail, (log_ms(machine), machine.applied_index), not registry.bulk.pending
        if not runs.recorded.position:  # a new file: a restart within its first period has to begin here again
            await self._record(runs, follower.position, runs.recorded[1:])
        written, has_gap = await self._write(registry)
        if self._has_failed(runs) or registry is not machine.registry:
            return
        if has_gap:
            self._missed()
        elif self._unmet is not None:
            self._unmet.difference_update(written)
            self._meeting = [*self._unmet]
        is_sure = is_settled and self._unmet == set()
        await self._record(runs, tail, now if is_sure else runs.recorded[1:])
        if not self._has_failed(runs):
            follower.position, self._writing, self._failed_ms = tail, set(), 0

    def _has_failed(self, runs: Runs) -> bool:
        """Tells whether an error has rolled the period back. The undo log then retains it for the next attempt."""
        has_failed = self._archive.changes.opened is not runs
        if has_failed:
            self._failed_ms = self._wall_ms()
            self._missed()
        return has_failed

    async def _record(self, runs: Runs, position: int, until: tuple[int, int]) -> None:
        """Notes in the file from where on the undo log is read after a restart, and until when it lacks nothing."""
        # After a crash the positions from the last checkpoint on are used again.
        recorded = Recorded(max(1, min(position, self._undo.durable_tail)), *until)

        def record(opened: Runs) -> None:
            if opened is runs:
                runs.record(recorded)

        await self._thread.do(partial(self._archive.changes.do, record, None))

    async def _write(self, registry: Registry) -> tuple[list[int], bool]:
        """Writes the records from the follower's position on, as far as they lead to this state. Returns the spaces
        that need not be met any more, and whether some records were lost."""
        if self._follower is None or registry is self._distrusted:
            return [], True
        written, has_gap, first_uid = list[int](), False, 0
        own = self._undo.follow(self._follower.position)
        while first_uid < NO_UID and self._follower is not None and registry is not self._distrusted:
            await self._thread.quiet()
            written += await self._write_pass(registry, gatherer := Gatherer(first_uid), own.position)
            has_gap, first_uid = has_gap or gatherer.has_gap, gatherer.stop_uid
        return written, has_gap

    async def _write_pass(self, registry: Registry, gatherer: Gatherer, position: int) -> list[int]:
        """Writes the records of as many spaces as the gatherer can hold. Returns those that the file now knows."""
        position = await self._read(gatherer, position, self._do)
        uids, start, written = await self._do(gatherer.uids), 0, list[int]()
        while start < len(uids) and uids[start] < gatherer.stop_uid:
            await self._thread.quiet()
            some, copies = _copies(registry, uids[start : start + SPACES_AT_ONCE])
            start += len(some)
            position = await self._read(gatherer, position, self._do)  # the states have moved on
            if gatherer.has_gap:
                self._missed()
            for records in await self._do(partial(_parts, gatherer, some, copies)):
                add = partial(Runs.add, records=records, copies=copies, too_large=gatherer.too_large)
                await self._noting_gaps(partial(add, watched_ms=self.watched_ms))
            if self._unmet:  # the records of a space may all be from before a gap
                newest = await self._do(partial(self._archive.changes.do, partial(Runs.newest_of, uids=copies), {}))
                written += [uid for uid in newest if newest[uid].lvc >= copies[uid].lvc]
        return written

    async def _read(self, reader: LogReader, position: int, do: Callable[[Callable[[], Any]], Awaitable[Any]]) -> int:
        """Reads the undo log from that position on, and returns its tail. No entry may be half applied."""
        tail, follower = self._undo.tail, self._follower
        for first in self._undo.extents(position):
            extent: Extent | None = first
            try:
                while extent is not None and follower is self._follower:
                    extent = await do(partial(reader.read, extent))
            except Corrupt:  # or the end of a segment of an earlier run
                reader.has_gap |= first.position >= self._first_position
        return tail

    async def _noting_gaps(self, work: Callable[[Runs], list[Gap]]) -> None:
        until_ms = min(self.watched_ms, log_ms(self._machine))
        await self._do(lambda: self._archive.note_gaps(self._archive.changes.do(work, []), until_ms))

    # ------------------------------------------------------------ after a gap

    async def meet_some(self) -> bool:
        """Records the versions of some spaces that have not changed since the last gap, so that they are known to be
        unchanged after the next one too. Returns whether there were any."""
        if not self._meeting:
            return False
        async with self._lock:
            await self._thread.quiet()
            some, unmet, watched_ms = self._meeting[-MET_AT_ONCE:], self._unmet, self.watched_ms
            del self._meeting[-MET_AT_ONCE:]
            spaces = {uid: self._registry.look_up(uid) for uid in some if not self.lacks(uid)}
            versions = {uid: space.lvc for uid, space in spaces.items() if space is not None and space.log_seq}
            await self._noting_gaps(lambda runs: runs.meet(versions, watched_ms))
            if unmet is not None:
                unmet.difference_update(spaces)
        return True
