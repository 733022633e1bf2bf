"""All replicated state of a node: spaces, staged parts, timers, and the tables of other files. Apply changes it, a
checkpoint freezes it, and a recovery restores it."""

from __future__ import annotations

import heapq
import sys
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from typing import Any, Final

import msgspec

from lastgood.files.hidden_spaces import PREFIX
from lastgood_server.node.log.levels import DELETION_HISTORY, FIRST, PURGE_HORIZON, SAFE_BULK_PRUNING, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.members import Configuration
from lastgood_server.node.log.results import PolicyRecord, Refusal
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.pages.page_table import Table
from lastgood_server.node.state.idempotency import IdempotencyBook
from lastgood_server.node.state.image import (
    AUTHOR,
    BLOB,
    BULK,
    CLOCK,
    EVENT,
    KEY,
    KV_AUTHOR,
    KV_LOG,
    KV_ROW,
    SESSION,
    STAGE,
    UPDATE,
    Gone,
    StageImage,
)
from lastgood_server.node.state.packed import Due
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.state.space_cache import ByName, ByUid, SpaceFacts, Spaces
from lastgood_server.node.tables.authors import AuthorBook
from lastgood_server.node.tables.bulk import NEVER, Absences, BulkBook, BulkOperation, BulkSnapshot
from lastgood_server.node.tables.clock_jumps import ClockJumps
from lastgood_server.node.tables.events import EventBook
from lastgood_server.node.tables.keys import KvBook
from lastgood_server.node.tables.lineage import Lineage, key_of
from lastgood_server.node.tables.log_clock import LogClock
from lastgood_server.node.tables.rows import Rows
from lastgood_server.node.tables.updates import UpdateBook
from lastgood_server.node.undo.record import SMALL_BYTES
from lastgood_server.node.undo.window import Deletion, RecordLog, UndoBook, UndoWindow

Writes = list[tuple[int, memoryview]]


class StagedParts:
    """Staged parts with one id. `due_ms`: replicated time at which they are forgotten, counted from the newest part."""

    __slots__ = ("due_ms", "nbytes", "parts")

    def __init__(self) -> None:
        self.parts: dict[int, list[tuple[int, bytes]]] = {}  # immutable, because checkpoints refer to them
        self.nbytes = 0
        self.due_ms = 0


class StageBook:
    """All staged parts, with a common bound in bytes."""

    def __init__(self, limits: StateLimits) -> None:
        self.limits = limits
        self.stages: dict[str, StagedParts] = {}
        self.nbytes = 0
        self.table = Rows[str, StageImage](self._image, self.stages.keys)

    def _image(self, name: str) -> StageImage | None:
        stage = self.stages.get(name)
        # By reference: 64 MiB copied here would hold up heartbeats.
        return None if stage is None else StageImage(stage.due_ms, dict(stage.parts))

    def add(self, name: str, part: int, writes: Writes, now_ms: int) -> Refusal | int:
        """Stores a part; the same part may come twice. Returns when the stage is due."""
        nbytes = sum(len(block) for _, block in writes) + 64 * len(writes)
        stage = self.stages.get(name)
        old = stage.parts.get(part) if stage is not None else None
        old_bytes = sum(len(block) for _, block in old) + 64 * len(old) if old is not None else 0
        if self.nbytes + nbytes - old_bytes > self.limits.stage_bytes_max:
            return Refusal("rate_limited", f"{self.nbytes} bytes are staged, at most {self.limits.stage_bytes_max}")
        if stage is None:
            stage = self.stages[name] = StagedParts()
        # Copies: the views would keep the whole Raft entry in memory.
        stage.parts[part] = [(offset, bytes(block)) for offset, block in writes]
        stage.nbytes += nbytes - old_bytes
        self.nbytes += nbytes - old_bytes
        stage.due_ms = now_ms + self.limits.stage_ttl_ms
        self.table.changed.add(name)
        return stage.due_ms

    def collect(self, name: str, parts: int) -> Writes | Refusal:
        """Returns the writes of parts 0 … parts - 1 in order, or a refusal if one is missing. The stage stays until
        `drop`."""
        stage = self.stages.get(name)
        present = stage.parts if stage is not None else {}
        missing = next((part for part in range(min(parts, len(present) + 1)) if part not in present), None)
        if missing is not None:
            detail = f"part {missing} of {parts} staged under {name!r} went with a former leader; nothing was changed"
            return Refusal("no_leader", detail)
        return [(offset, memoryview(block)) for part in range(parts) for offset, block in present[part]]

    def restore(self, images: dict[str, StageImage]) -> None:
        """Loads the stages of a checkpoint."""
        for name, image in images.items():
            for part, writes in image.parts.items():
                self.add(name, part, [(offset, memoryview(block)) for offset, block in writes], 0)
            self.stages[name].due_ms = image.due_ms
        self.table.take_changed()

    def drop(self, name: str) -> None:
        stage = self.stages.pop(name, None)
        if stage is not None:
            self.nbytes -= stage.nbytes
            self.table.changed.add(name)

    def expire(self, name: str, now_ms: int) -> int | None:
        """Drops the stage if it is due; else returns when to check again."""
        stage = self.stages.get(name)
        if stage is None:
            return None
        if stage.due_ms > now_ms:
            return stage.due_ms
        self.drop(name)
        return None


# Kinds of timers, in the order in which equal times fire.
SNAPSHOT_TTL: Final = 0
SNAPSHOT_INTERVAL: Final = 1
STAGE_TTL: Final = 2
SPACE_GONE: Final = 3
PREPARED_TTL: Final = 4

# Bounds of deleted spaces that can be restored. Apply depends on them.
GONE_MS: Final = 7 * 86_400_000
GONE_MAX: Final = 262_144  # many, because a bad release may delete all spaces of a service
GONE_BYTES_MAX: Final = 1 << 30
FRESH_MS: Final = 600_000  # for so long a deleted space has the same right to the undo log as a living one
ABSENCES_MAX: Final = 64  # deletions remembered for one space; during older ones it counts as existing

TIMERS_FEW: Final = 4_096  # stale timers that are kept, besides as many as there are current ones
TIMERS_A_SLICE: Final = 256  # checked between two looks at the clock

AFTER_ALL: Final = chr(sys.maxunicode)  # sorts after each character of a name
FIRST_SHOWN: Final = "/"  # sorts after the hidden names, which begin with a dot

INTERVAL_MS_MIN: Final = 100  # shorter intervals of a policy count as this, so that ticks don't crowd the log out

Timer = tuple[int, int, int | str, int]  # due_ms, kind, uid, stage or bulk operation, snapshot id


class _MadeBy(msgspec.Struct):
    """Context of `Registry.made_by`. A class, because a generator is slower."""

    name: Callable[[int | str | None], None]
    by: int | str | None
    before: int | str | None

    def __enter__(self) -> None:
        self.name(self.by)

    def __exit__(self, *raised: object) -> None:
        self.name(self.before)


class Registry:
    """Spaces, books and counters. Changed only by apply."""

    def __init__(self, heaps: HeapSet, undo: RecordLog, limits: StateLimits) -> None:
        self.heaps = heaps
        self.limits = limits
        self.needs: Build = FIRST  # the level that a node needs to apply this state's log
        self.cluster_id: str | None = None
        self.incarnations: dict[str, str] = {}  # of the initial members
        self.lineage = Lineage()
        self.configuration: Configuration | None = None  # the newest configuration that was applied
        self.applied_index = 0
        self.applied_term = 0
        self.now_ms = 0  # replicated time
        self.clock = LogClock()
        self.jumps = ClockJumps()
        self.counter = 0  # raised by every creation and every rollback: uids, and an upper bound of all epochs
        self.spaces = Spaces()
        self.by_name = ByName(self.spaces)
        self.by_uid = ByUid(self.spaces)  # including deleted ones that can be restored; uids ascend
        self.gone: list[tuple[int, int, str]] = []  # (when, uid, name) of these, ascending
        self.gone_bytes = 0  # of their pages
        self.has_atomic_saves = False  # until the first one, rollbacks need not search the history for them
        self.purged_ms = 0  # wall time of the newest deletion that can no longer be undone
        # name -> uid of a deleted space that an open update restores if it is aborted, and id of that update
        self.covered: dict[str, tuple[int, int]] = {}
        self.covered_bytes = 0
        self.gone_max = GONE_MAX
        self.returned: set[int] = set()  # uids of living spaces that came back
        self.book = UndoBook(undo, limits)
        self.book.weigh, self.book.use = self.spaces.weigh, self.spaces.use
        self.book.packed_entry, self.book.long_deleted = self.spaces.entry, self._long_deleted
        self.authors = AuthorBook()
        self.events = EventBook(limits.events_max)
        self.events.author_of, self.events.level = self.authors.get, lambda: self.level
        self.idempotency = IdempotencyBook(limits)
        self.stages = StageBook(limits)
        self.updates = UpdateBook(limits)
        self.bulk = BulkBook()
        self.kv = KvBook()
        self.tables: dict[str, Rows[Any, Any]] = {
            KEY.name: self.idempotency.key_table,
            SESSION.name: self.idempotency.session_table,
            STAGE.name: self.stages.table,
            UPDATE.name: self.updates.table,
            EVENT.name: self.events.table,
            BLOB.name: self.book.table,
            KV_ROW.name: self.kv.table,
            KV_LOG.name: self.kv.log_table,
            KV_AUTHOR.name: self.kv.authors,
            BULK.name: self.bulk.table,
            CLOCK.name: self.clock.table,
            AUTHOR.name: self.authors.table,
        }
        self.timers: list[Timer] = []
        self._timers_max = TIMERS_FEW
        self.restored_bytes = 0  # of all pages that were restored: after an install equal ones share a slot
        self.changed: set[int] = set()  # uids of spaces that changed since the last freeze, gone ones too
        self.unfinished: deque[Table] = deque()  # of rollbacks whose leaves may be unfinished

    @property
    def cluster_key(self) -> str | None:
        """Key that no other cluster has; None before the cluster's first entry."""
        return None if self.cluster_id is None else self.lineage.key or key_of(self.cluster_id, self.incarnations)

    @property
    def level(self) -> int:
        """The cluster's feature level: apply does what this level says, so that nodes of two releases do the same."""
        return self.needs.level

    def set_limits(self, limits: StateLimits) -> None:
        """Sets the limits from the cluster's first entry."""
        self.limits = self.book.limits = self.idempotency.limits = limits
        self.stages.limits = self.updates.limits = limits
        self.events.events_max = limits.events_max

    def made_by(self, by: int | str | None) -> _MadeBy:
        """Context in which events and changes get the author of that number. Before level CHANGE_AUTHORS only events
        do, and `by` is the name of a token."""
        return _MadeBy(self._name, by, self.events.by)

    def _name(self, by: int | str | None) -> None:
        self.events.by = by
        self.book.author = self.kv.author = by if isinstance(by, int) else 0

    # ------------------------------------------------------------ spaces

    def names_from(self, start: str, prefix: str) -> Iterator[str]:
        """Yields names with `prefix`, from `start` on."""
        return takewhile((prefix + AFTER_ALL).__gt__, self.spaces.names.since(max(start, prefix)))

    def shown_from(self, start: str, prefix: str) -> Iterator[str]:
        """Like `names_from`, without hidden spaces, which receive streams, unless `prefix` asks for them."""
        names = self.names_from(start, prefix)
        return names if prefix else (name for name in names if name[:1] != ".")

    def count(self, prefix: str) -> int:
        """Returns how many names `shown_from` yields for the prefix."""
        names = self.spaces.names
        return names.below(prefix + AFTER_ALL) - names.below(prefix or FIRST_SHOWN)

    def knows_label(self, label: str, prefix: str | None, named: Sequence[str] | None = None) -> bool:
        """True if the named spaces, or those below the prefix, have or lately had snapshots `@label`. Checks only the
        first of these spaces."""
        if prefix is not None and self.bulk.labelled(label[1:], prefix):
            return True
        names = list(islice(named or self.shown_from("", prefix or ""), self.limits.update_spaces_max or 1))
        spaces = (self.by_name[name] for name in names if name in self.by_name)
        lazy = [take for take in self.bulk.labelled(label[1:], None) if named]
        return any(space.knows(label) or any(take.covers(space) for take in lazy) for space in spaces)

    def known_since_ms(self) -> int:
        """Returns the oldest time that the state knows anything about. May be later after a restart."""
        known = [self.clock.since_ms]
        known += [change.at_ms for change in islice(self.kv.log, 1)]
        known += [event.at_ms for event in islice(self.events.other_ring, 1)]
        known += [self.by_uid[uid].created_ms for uid in islice(self.by_uid, 1)]
        return min(known)

    def made_since(self, operations: Sequence[BulkOperation]) -> Iterator[SpaceState]:
        """Yields living spaces that were made since the first of these bulk operations, newest first, and then those
        that were deleted at one of them and have come back."""
        counter = min((operation.counter for operation in operations), default=self.counter)
        for uid in reversed(self.by_uid):
            if uid <= counter:
                break
            if (space := self.by_uid[uid]).gone is None:
                yield space
        for uid in sorted(self.returned):
            space = self.by_uid[uid]
            if uid <= counter and any(operation.misses(space.away) for operation in operations):
                yield space

    def living(self, uids: Iterable[int]) -> Iterator[SpaceState]:
        """Yields those of these spaces that are not deleted."""
        return (space for uid in uids if (space := self.by_uid.get(uid)) is not None and space.gone is None)

    def add_space(self, space: SpaceState) -> None:
        self.changed.add(space.uid)
        self.spaces.add(space)
        self.file_space(space.uid, space.name, space.pages * space.page_size, space.gone, space.away)

    def file_space(self, uid: int, name: str, nbytes: int, gone: Gone | None, away: Absences) -> None:
        """Files a space under its name, or among the deleted ones that can be restored. `nbytes`: of its pages."""
        if gone is None:
            self.spaces.name(name, uid)
            if away:
                self.returned.add(uid)
        else:
            insort(self.gone, (gone.now_ms, uid, name))
            self.gone_bytes += nbytes
            if gone.covered_by:
                self.covered[name] = uid, gone.covered_by
                self.covered_bytes += nbytes

    def remove_space(self, space: SpaceState) -> Iterator[None]:
        """Removes a space for good. In slices, because it may have many undo records."""
        if space.gone is None:
            self.spaces.unname(space.name)
            self.returned.discard(space.uid)
        else:
            self._unfile(space, space.gone)
            if self.level >= PURGE_HORIZON:
                self.purged_ms = max(self.purged_ms, space.gone.at_ms)
        self.changed.add(space.uid)
        self.spaces.remove(space)
        yield from self.book.drop(space.uid)

    def _unfile(self, space: SpaceState, gone: Gone) -> None:
        """Removes a space from the deleted ones that can be restored."""
        del self.gone[bisect_left(self.gone, (gone.now_ms, space.uid, space.name))]
        self.gone_bytes -= space.pages * space.page_size
        if gone.covered_by:
            del self.covered[space.name]
            self.covered_bytes -= space.pages * space.page_size

    def can_cover(self, space: SpaceState) -> bool:
        """True if there is room to keep this deleted space until its update has ended, whatever else is deleted."""
        nbytes = self.covered_bytes + space.pages * space.page_size
        return len(self.covered) < self.gone_max and nbytes <= GONE_BYTES_MAX

    def uncover(self, space: SpaceState, gone: Gone) -> None:
        """Treats a deleted space like any other, after the update that covered it has ended without restoring it."""
        self._unfile(space, gone)
        space.gone = gone._replace(covered_by=0)
        self.changed.add(space.uid)
        self.file_space(space.uid, space.name, space.pages * space.page_size, space.gone, space.away)
        self.set_timer(gone.now_ms + GONE_MS, SPACE_GONE, space.uid)

    def set_aside(self, space: SpaceState, at_ms: int, *, update: int = 0, covered_by: int = 0) -> Iterator[None]:
        """Deletes a space, which can be restored until it is too old or `drop_oldest` needs the room. In slices.
        `at_ms`: wall time. `update`: the update whose end deletes it. `covered_by`: the open update that covers it."""
        self.spaces.unname(space.name)
        self.returned.discard(space.uid)
        space.gone = Gone(self.now_ms, at_ms, self.bulk.seq, update, covered_by)
        if self.level >= DELETION_HISTORY:
            self.counter += 1
            space.away = (*space.away[1 - ABSENCES_MAX :], (self.counter, NEVER, at_ms, NEVER))
        space.interval_due_ms = None
        self.changed.add(space.uid)
        self.file_space(space.uid, space.name, space.pages * space.page_size, space.gone, space.away)
        self.set_timer(self.now_ms + GONE_MS, SPACE_GONE, space.uid)
        if space.pages * space.page_size > GONE_BYTES_MAX:
            yield from self.remove_space(space)

    def drop_oldest(self) -> Iterator[None]:
        """Removes the oldest deleted spaces for good while there are too many. Called after everything that one entry
        deletes and restores, because that may need the oldest one. Spaces that an open update may restore stay. In
        slices."""
        while len(self.gone) > self.gone_max or self.gone_bytes > GONE_BYTES_MAX:
            yield from self.remove_space(self.by_uid[next(self.removable())])

    def removable(self) -> Iterator[int]:
        """Yields uids of deleted spaces that no open update covers, the oldest first."""
        return (uid for _, uid, name in self.gone if self.covered.get(name, (0,))[0] != uid)

    def _long_deleted(self, after: Deletion) -> Deletion | None:
        """Returns the next deletion after that one, if it was more than FRESH_MS ago."""
        at = bisect_left(self.gone, (after[0], after[1] + 1, ""))
        return self.gone[at][:2] if at < len(self.gone) and self.gone[at][0] < self.now_ms - FRESH_MS else None

    def seen_by_update(self, name: str) -> SpaceState | None:
        """Returns the space of that name as the open update sees it, even if it was deleted since and comes back with
        the update."""
        uid, _ = self.covered.get(name, (0, 0))
        return self.by_uid[uid] if uid else self.by_name.get(name)

    def count_made(self, name: str) -> None:
        """Counts a space that was made or restored: the open update that covers its name deletes it if it is
        aborted."""
        update = self.updates.covering(name)
        if update is not None:
            self.bulk.count_made(update.id)

    def bring_back(self, space: SpaceState) -> None:
        """Restores a deleted space. Its name must be free. It gets a new epoch, so that clients that knew it before
        can't write."""
        gone = space.gone
        self.counter += 1
        if gone is not None:
            self._unfile(space, gone)
            space.away = self._ended(space.away, gone)
        space.gone, space.epoch, space.seen = None, self.counter, self.bulk.seq
        self.set_policy(space, space.policy)
        self.add_space(space)
        if gone is None or not gone.covered_by:
            self.count_made(space.name)

    def _ended(self, absences: Absences, gone: Gone) -> Absences:
        """Adds the end of the last absence, and drops absences that no kept bulk operation refers to."""
        oldest = next(iter(self.bulk.operations), 0)
        kept = tuple(one for one in absences if len(one) > 2 or one[1] >= oldest)
        if not kept or kept[-1][1] != NEVER:  # it was deleted below level DELETION_HISTORY
            return (*kept, (gone.followed, self.bulk.seq))
        deleted, _, deleted_ms, _ = kept[-1]
        return (*kept[:-1], (deleted, self.counter, deleted_ms, self.clock.wall_ms))

    def set_policy(self, space: SpaceState, policy: PolicyRecord) -> None:
        """Sets the policy. If the interval has changed, it begins anew, and the timer set before is ignored."""
        before, space.policy = space.policy, policy
        if policy.interval_s != before.interval_s or space.interval_due_ms is None:
            space.interval_due_ms = None
            if policy.interval_s:
                space.interval_due_ms = self.now_ms + interval_ms(policy)
                self.set_timer(space.interval_due_ms, SNAPSHOT_INTERVAL, space.uid)

    def look_up(self, uid: int | None) -> SpaceFacts | None:
        """Returns a space for reading its fields, without pending bulk operations applied. A packed one stays
        packed."""
        return None if uid is None else self.spaces.brief(uid) or self.by_uid.get(uid)

    def window_of(self, uid: int) -> UndoWindow:
        """Returns the undo window of an existing space, for reading it in this slice."""
        packed = None if uid in self.spaces.objects else self.spaces.packed(uid)
        return self.spaces.objects[uid].window if packed is None else packed.window()

    def is_room(self, space: SpaceState) -> bool:
        """Tells whether a whole object is better packed, because probably only small writes will follow. An open update
        may have to roll it back in a hurry, and a hidden space gets one snapshot after the other."""
        if space.left is not None or not 0 < space.size <= SMALL_BYTES or space.window.retained:
            return False
        is_plain = space.state == "active" and not space.name.startswith(PREFIX)
        return is_plain and not self.updates.is_over(space.uid, space.name)

    def let_rest(self, uid: int) -> None:
        """Packs a room that was just changed, if many are whole: the garbage collector has to visit these. The caller
        must not refer to it any more."""
        space = self.spaces.objects.get(uid)
        if space is not None and self.spaces.has_many_whole and self.is_room(space):
            del space
            self.spaces.put_away(uid)

    def update_over(self, space: SpaceState) -> int:
        """Returns the id of the open update that covers the space, 0 if there is none. A space that was made since the
        update was opened is not covered."""
        info = None if space.update else self.updates.covering(space.name)
        if info is None:
            return space.update
        takes = map(self.bulk.operations.__getitem__, self.bulk.of_update(info.id))
        return info.id if any(take.covers(space) for take in takes) else 0

    def add_bulk(self, operation: BulkOperation) -> None:
        """Adds a bulk operation. The spaces that it covers follow later: see node/rollback/catch_up.py."""
        self.bulk.add(operation)
        self.updates.link(operation)
        if self.level < SAFE_BULK_PRUNING:
            self.bulk.forget(self.updates.open, self.level)

    def next_uid(self) -> int:
        self.counter += 1
        return self.counter

    def finish_some(self) -> None:
        """Finishes some leaves that rollbacks have replaced, for half a millisecond or so."""
        if not self.unfinished[0].finish_some():
            self.unfinished.popleft()

    # ------------------------------------------------------------ timers

    def next_due_ms(self) -> int | None:
        """Returns the replicated time at which something is due next, None if nothing is."""
        if self.bulk.pending:
            return self.now_ms
        timer = self.timers[0][0] if self.timers else None
        update = self.updates.next_due_ms
        return timer if update is None else update if timer is None else min(timer, update)

    def set_timer(self, due_ms: int, kind: int, what: int | str, identity: int = 0) -> None:
        """Sets a timer for that replicated time. It is ignored if its object has gone or has a later timer by then."""
        heapq.heappush(self.timers, (due_ms, kind, what, identity))

    def watch_ttl(self, space: SpaceState, snapshot: SnapshotState) -> None:
        """Sets the timer for the end of a snapshot, if it has a TTL."""
        if snapshot.due_ms is not None:
            self.set_timer(snapshot.due_ms, SNAPSHOT_TTL, space.uid, snapshot.id)

    @property
    def has_stale_timers(self) -> bool:
        """True if the number of timers has doubled since the last clean-up. Rings drop snapshots long before their
        timers are due."""
        return len(self.timers) > self._timers_max

    def drop_stale_timers(self) -> Iterator[None]:
        """Removes timers whose object has gone or has a later timer. In slices."""
        left = []
        for number, timer in enumerate(self.timers, 1):
            if self._is_current(timer):
                left.append(timer)
            if number % TIMERS_A_SLICE == 0:
                yield
        self._take_timers(left)

    def _is_current(self, timer: Timer) -> bool:
        """False if the timer's object has gone or has a later timer."""
        due_ms, kind, what, identity = timer
        if kind == STAGE_TTL:
            return what in self.stages.stages
        if kind == PREPARED_TTL:
            return what in self.bulk.waiting
        uid = int(what)
        space = self.spaces.objects.get(uid)
        if space is None or space.left is not None:
            packed = self.spaces.last_packed(uid)
            return packed is not None and packed.is_special and timer in _timers_of(packed.due())
        if kind == SPACE_GONE:
            return space.gone is not None and space.gone.now_ms + GONE_MS == due_ms
        return space.interval_due_ms == due_ms if kind == SNAPSHOT_INTERVAL else identity in space.snapshots

    def _take_timers(self, timers: list[Timer]) -> None:
        heapq.heapify(timers)
        self.timers = timers
        self._timers_max = 2 * len(timers) + TIMERS_FEW

    def rebuild_timers(self, packed: Iterable[Due] = ()) -> None:
        """Makes all timers after a restore, from the rest of the state. `packed`: what is due for packed spaces."""
        timers: list[Timer] = []
        for space in self.spaces.objects.values():
            if space.interval_due_ms is not None:
                timers.append((space.interval_due_ms, SNAPSHOT_INTERVAL, space.uid, 0))
            if space.gone is not None:
                timers.append((space.gone.now_ms + GONE_MS, SPACE_GONE, space.uid, 0))
            timers.extend(
                (snapshot.due_ms, SNAPSHOT_TTL, space.uid, snapshot.id)
                for snapshot in space.snapshots.values()
                if snapshot.due_ms is not None
            )
        for due in packed:
            timers += _timers_of(due)
        for name, stage in self.stages.stages.items():
            timers.append((stage.due_ms, STAGE_TTL, name, 0))
        for seq in self.bulk.waiting:
            if isinstance(take := self.bulk.operations[seq], BulkSnapshot):
                timers.append((take.now_ms + (take.ttl_ms or 0), PREPARED_TTL, seq, 0))
        self._take_timers(timers)


def interval_ms(policy: PolicyRecord) -> int:
    return max(INTERVAL_MS_MIN, int(policy.interval_s * 1000))


def _timers_of(due: Due) -> list[Timer]:
    uid, interval_ms, gone, _, snapshots = due
    timers: list[Timer] = [] if interval_ms is None else [(interval_ms, SNAPSHOT_INTERVAL, uid, 0)]
    if gone is not None:
        timers.append((gone.now_ms + GONE_MS, SPACE_GONE, uid, 0))
    return timers + [(due_ms, SNAPSHOT_TTL, uid, identity) for due_ms, identity in snapshots]
