"""Rollbacks: to a snapshot by swapping leaves, to an LVC by undoing the records of the window backwards.

The live state changes only after everything was checked.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from lastgood_server.node.log.commands import Replacement, Tx, writes_of
from lastgood_server.node.log.levels import (
    CACHE_INDEPENDENT_APPLY,
    PREPARED_ROLLBACKS,
    ROLLBACK_HISTORY,
    UNDONE_CHANGE_COUNTS,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal, RollbackDone
from lastgood_server.node.pages.damage import LocalCorruption, Repairable
from lastgood_server.node.pages.page_table import Bools, Leaf, Table, pages_since, shrink, stamp_versions, used_pages
from lastgood_server.node.rollback.count import WHOLE, changes_since, remember
from lastgood_server.node.rollback.undo_records import PastState, slots_to_undo, undo_back
from lastgood_server.node.snapshots.take import EntryTime, resolve_kind, take_snapshot
from lastgood_server.node.state.space import MOMENT, SnapshotState, SpaceState
from lastgood_server.node.tables.events import EventBook
from lastgood_server.node.undo.record import (
    AUTHOR,
    AUTHORED,
    HEAD,
    INTERVAL_MAX,
    RECORD_VERSION,
    ROLLBACK,
    ROLLED_BACK,
    Context,
)
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.node.writes.transact import check_pages, cut, touch_page


def outside_window(space: SpaceState, lvc: int) -> Refusal | None:
    """Returns the refusal of an LVC that can't be reached; None if it can."""
    oldest, newest = space.window.from_lvc, space.lvc
    if oldest <= lvc <= newest:
        return None
    detail = f"LVC {lvc} is outside the undo window, which goes from {oldest} to {newest}"
    return Refusal("outside_window", detail, {"oldest_lvc": oldest, "newest_lvc": newest})


class _Left(NamedTuple):
    """The state that a rollback leaves: its snapshot, the dirtiness before that was taken, and how many of its changes
    the target lacks."""

    taken: SnapshotState
    context: Context
    undone: int | UnsetType


class Reverter:
    """Carries out rollbacks that were decided. `key`: the place of the undo record in the log."""

    def __init__(self, book: UndoBook, events: EventBook, limits: StateLimits) -> None:
        self.book = book
        self.events = events
        self.limits = limits

    def to_snapshot(
        self,
        space: SpaceState,
        target: SnapshotState,
        moment: EntryTime,
        key: int,
        reason: str | None,
        *,
        update: int | None = None,
        epoch: int = 0,
    ) -> RollbackDone:
        """Rolls a space back to one of its snapshots by swapping the leaves. Keeps the state before as a snapshot.
        `update`: the update whose end this is. `epoch`: the new one, if it is not the next."""
        facts = target.facts
        past = PastState(Table(space.heap, target.leaves), facts.size, facts.pages, target.after)
        left = self._keep_left(space, facts.lvc, moment, target)
        # A prepared state was made from a later one. A leaf that both share may have later versions: skip none.
        is_prepared = facts.reason == MOMENT and moment.level >= CACHE_INDEPENDENT_APPLY
        changed = pages_since(left.taken.leaves, {}, facts.lvc) if is_prepared else None
        return self._finish(space, past, left, facts.lvc, target.id, moment, key, reason, changed, update, epoch)

    def to_foreign(
        self,
        space: SpaceState,
        target: SnapshotState | None,
        moment: EntryTime,
        key: int,
        reason: str | None,
        *,
        lvc: int | None = None,
    ) -> RollbackDone:
        """Like `to_snapshot`, for a snapshot of another space with the same page size. `lvc`: the version of this space
        that it goes back to; the present one if it only gets new content. Without a target the space becomes empty.

        Versions and marks of the other space mean nothing here: every page gets a version of this one, and dirtiness
        begins anew, without a baseline.
        """
        leaves, size, pages, from_lvc, its_interval = dict[int, Leaf](), 0, 0, space.lvc, 0
        if target is not None:
            facts, its_interval = target.facts, target.after.interval
            leaves, size, pages, from_lvc = target.leaves, facts.size, facts.pages, facts.lvc
        left = self._keep_left(space, None if lvc == space.lvc else lvc, moment)
        interval = min(max(space.interval, its_interval) + 1, INTERVAL_MAX)
        past = PastState(Table(space.heap, leaves), size, pages, Context(interval, interval))
        changed = used_pages(left.taken.leaves, leaves)
        to_lvc = from_lvc if lvc is None else lvc
        return self._finish(space, past, left, to_lvc, 0, moment, key, reason, changed)

    def to_replacement(
        self,
        space: SpaceState,
        made: Replacement,
        moment: EntryTime,
        key: int,
        reason: str | None,
        *,
        epoch: int,
        part: int,
    ) -> RollbackDone:
        """Changes the content to what was made from the present state: see node/rollback/new_content.py."""
        if part != WHOLE:
            remember(space, made.lvc, part)
        left = self._keep_left(space, None if made.undone is None else made.lvc, moment)
        then = self.made_of(space, made, space.lvc)
        past = PastState(then.table, then.size, then.pages, then.context())
        changed = pages_since(then.table.leaves, left.taken.leaves, space.lvc)
        return self._finish(space, past, left, made.lvc, 0, moment, key, reason, changed, epoch=epoch)

    def made_of(self, space: SpaceState, made: Replacement, lvc: int) -> SpaceState:
        """Returns the space with the content that was made from its present state, and with the LVC after `lvc`.

        Raises LocalCorruption: a space that follows a bulk operation can't wait for a repair and begin again.
        """
        space.heap.ensure(len(made.pages) + 1)
        then = space.with_content(space, space.epoch, space.table.freeze(), space.context())
        then.lvc, then.transactions = lvc + 1, space.transactions + 1
        for offset, block in writes_of(made, space.page_size):
            page = offset // space.page_size
            leaf = then.table.own(page >> 8)
            if old := leaf.slot_of[page & 255]:  # its bytes are not needed, and may have rotted
                leaf.slot_of[page & 255] = space.heap.alloc()
                space.heap.drop(old)
            start = touch_page(then, leaf, page, then.lvc, []) * space.page_size
            space.heap.view[start : start + space.page_size] = block
        if made.size < space.size:
            try:
                for _ in check_pages(then, Tx(space.name, [], size=made.size), []):
                    pass
            except Repairable as error:
                raise LocalCorruption(f"the last page of space {space.name!r} is damaged: {error}") from error
            for _ in cut(then, made.size, then.lvc):
                pass
        then.size = made.size
        return then

    def to_lvc(
        self, space: SpaceState, lvc: int, moment: EntryTime, key: int, reason: str | None
    ) -> Iterator[RollbackDone | None]:
        """Undoes all changes after `lvc`, which is in the window. Yields None between slices, and at last the answer.

        Raises Repairable with nothing changed.
        """
        space.heap.ensure(slots_to_undo(space, lvc))
        space.state = "rolling_back"
        past = PastState.of(space, space.table.freeze())
        try:
            for _ in undo_back(past, self.book, space, lvc):
                yield None
        except Repairable:
            space.state = "active"  # nothing was changed: it is tried again when the bytes are right
            raise
        left = self._keep_left(space, lvc, moment)
        space.state = "active"
        yield self._finish(space, past, left, lvc, 0, moment, key, reason)

    def _keep_left(
        self, space: SpaceState, led_to: int | None, moment: EntryTime, target: SnapshotState | None = None
    ) -> _Left:
        """Takes a snapshot of the state before a rollback, unless a bulk rollback has just taken one. If the ring is
        full, `target` is not the one dropped, because it may be needed again. `led_to`: the version that comes back;
        None if the new content is not that of a version."""
        undone = 0 if led_to is None else changes_since(space, led_to) or 0
        if led_to is not None and moment.level >= ROLLBACK_HISTORY:
            remember(space, led_to, WHOLE)
        context = space.context()
        taken = space.snapshots.get(space.snapshot_seq) if moment.level >= PREPARED_ROLLBACKS else None
        facts = None if taken is None else (taken.facts.index, taken.facts.reason, taken.facts.lvc)
        if taken is None or facts != (moment.index, "rollback", space.lvc):
            kind = resolve_kind(space, "incremental", self.limits)
            covered = target if target is not None and not target.covered else None
            if covered is not None:
                space.set_covered(covered, covered=True)
            taken = take_snapshot(space, moment, self.events, self.limits, kind=kind, reason="rollback")
            if covered is not None:
                space.set_covered(covered, covered=False)
        if moment.level < UNDONE_CHANGE_COUNTS:
            return _Left(taken, context, UNSET)
        if led_to is not None:
            taken.facts = replace(taken.facts, led_to=led_to)
        return _Left(taken, context, undone)

    def _finish(
        self,
        space: SpaceState,
        past: PastState,
        left: _Left,
        to_lvc: int,
        target: int,
        moment: EntryTime,
        key: int,
        reason: str | None,
        changed: tuple[list[int], Bools] | None = None,
        update: int | None = None,
        epoch: int = 0,
    ) -> RollbackDone:
        """Makes the past state the present one, with the next LVC and epoch, an undo record and an event."""
        leaves, from_lvc = left.taken.leaves, space.lvc
        size_before, pages_before = space.size, space.pages
        numbers, differ = pages_since(leaves, past.table.leaves, to_lvc) if changed is None else changed
        reverted = stamp_versions(past.table, numbers, differ, from_lvc + 1)
        if len(leaves) == 1 and numbers:  # in a large space it would not pay
            shrink(*leaves.values())
        space.table = past.table
        space.size = past.size
        space.pages = past.pages
        space.set_context(past.context)
        space.lvc, space.changed = from_lvc + 1, moment.stamp
        space.epoch = epoch or space.epoch + 1
        space.log_seq += 1
        author = AUTHOR.pack(self.book.author) if self.book.author else b""
        head = HEAD.pack(
            ROLLBACK, AUTHORED if author else 0, len(author), 0, RECORD_VERSION, 0, space.uid, space.lvc, space.epoch,
            moment.index, moment.wall_ms, space.log_seq, size_before, space.size, pages_before, *left.context,
        )  # fmt: skip
        record = head + author + ROLLED_BACK.pack(from_lvc, to_lvc, target, left.taken.id, reverted)
        space.window.retain(space.lvc, leaves)
        self.book.show_retained(space.uid, space.lvc, space.heap, leaves, range(size_before), moment.level)
        self.book.append(
            space.window,
            key=key,
            record=record,
            counted=reverted * space.page_size + len(record),
            seq=space.log_seq,
            pages=0,
            bytes_max=space.policy.undo_bytes,
        )
        done = RollbackDone(
            lvc=space.lvc,
            epoch=space.epoch,
            from_lvc=from_lvc,
            to_lvc=to_lvc,
            snapshot=target or None,
            left_snapshot=left.taken.id,
            pages_reverted=reverted,
            verified=True,
            undone=left.undone,
        )
        body = {name: value for name, value in asdict(done).items() if value is not UNSET}
        body |= {"reason": reason, "uid": space.uid, "update": update}
        self.events.add(moment.index, "rollback.confirmed", space.name, moment.wall_ms, body)
        return done
