"""Rolls back one space: to a snapshot by swapping page table leaves, or to an LVC by applying undo records.

Every rollback builds the target state as a scratch copy and preserves the current state as a snapshot. The live content
changes only in `Reverter._finish`, after all checks have passed.

`snapshot.facts` is the metadata of a snapshot. `snapshot.after` is the state of dirty-page tracking just after it was
taken. A *covered* snapshot is protected from eviction. A snapshot with the reason MOMENT holds an older state that was
prepared as the target of a rollback.

A leaf of the page table maps 256 pages: `page >> 8` selects the leaf, and `page & 255` the page within it.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from lastgood_server.node.log.commands import Replacement, Tx, writes_of
from lastgood_server.node.log.levels import (
    CACHE_INDEPENDENT_APPLY,
    LASTING_COUNTERS,
    PREPARED_ROLLBACKS,
    ROLLBACK_HISTORY,
    UNDONE_CHANGE_COUNTS,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal, RollbackDone
from lastgood_server.node.pages.damage import LocalCorruption, RepairableCorruption
from lastgood_server.node.pages.page_table import (
    Bools,
    Leaf,
    Table,
    pages_since,
    shrink_leaf,
    stamp_versions,
    used_pages,
)
from lastgood_server.node.rollback.count import WHOLE_STATE, changes_since, record_rollback
from lastgood_server.node.rollback.undo_records import PastState, slots_to_undo, undo_to_version
from lastgood_server.node.snapshots.context import ApplyContext
from lastgood_server.node.snapshots.take import resolve_kind, take_snapshot
from lastgood_server.node.state.space import MOMENT, SnapshotState, SpaceState
from lastgood_server.node.tables.events import EventBook
from lastgood_server.node.undo.record import (
    AUTHOR,
    HAS_AUTHOR,
    INTERVAL_MAX,
    RECORD_HEADER,
    RECORD_VERSION,
    ROLLBACK,
    ROLLBACK_BODY,
    Context,
)
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.node.writes.transact import check_pages, touch_page, truncate_pages


def check_in_undo_window(space: SpaceState, lvc: int) -> Refusal | None:
    """Returns a refusal if version `lvc` is outside the undo window of the space."""
    oldest = space.window.from_lvc
    newest = space.lvc
    if oldest <= lvc <= newest:
        return None
    detail = f"LVC {lvc} is outside the undo window, which goes from {oldest} to {newest}"
    return Refusal("outside_window", detail, {"oldest_lvc": oldest, "newest_lvc": newest})


class _ReplacedState(NamedTuple):
    """The state that a rollback replaces."""

    snapshot: SnapshotState
    context: Context  # dirty-page tracking before the snapshot was taken
    undone: int | UnsetType  # number of its changes that the target lacks


class Reverter:
    """Executes rollbacks whose conditions the caller has checked.

    In all methods, `undo_key` is the log position under which the rollback's own undo record is stored.
    """

    def __init__(self, undo_book: UndoBook, events: EventBook, limits: StateLimits) -> None:
        self.undo_book = undo_book
        self.events = events
        self.limits = limits

    def to_snapshot(
        self,
        space: SpaceState,
        target: SnapshotState,
        entry: ApplyContext,
        undo_key: int,
        reason: str | None,
        *,
        update: int | None = None,
        epoch: int = 0,
    ) -> RollbackDone:
        """Rolls a space back to one of its snapshots.

        `update` is the ID of the update that this rollback ends. `epoch` is the new epoch; 0 increments the current
        one.
        """
        info = target.facts
        restored_state = PastState(Table(space.heap, target.leaves), info.size, info.pages, target.after)
        previous = self._preserve_current(space, info.lvc, entry, target)
        # A prepared state was derived from a later one, so even shared leaves can contain later page versions.
        # Comparing with an empty table ensures that no leaf is skipped.
        is_prepared = info.reason == MOMENT and entry.level >= CACHE_INDEPENDENT_APPLY
        changed_pages = pages_since(previous.snapshot.leaves, {}, info.lvc) if is_prepared else None
        return self._finish(
            space, restored_state, previous, info.lvc, target.id, entry, undo_key, reason, changed_pages, update, epoch
        )

    def to_foreign_snapshot(
        self,
        space: SpaceState,
        target: SnapshotState | None,
        entry: ApplyContext,
        undo_key: int,
        reason: str | None,
        *,
        lvc: int | None = None,
    ) -> RollbackDone:
        """Replaces the content with a snapshot of another space that has the same page size, or empties the space.

        `lvc` is the version of this space that the content represents. It is the current version if the content is new.

        The page versions and dirty marks of the other space are meaningless here. Every page therefore gets a version
        of this space, and dirty-page tracking restarts without a baseline.
        """
        leaves: dict[int, Leaf] = {}
        size = page_count = source_interval = 0
        source_lvc = space.lvc
        if target is not None:
            leaves = target.leaves
            size = target.facts.size
            page_count = target.facts.pages
            source_lvc = target.facts.lvc
            source_interval = target.after.interval
        previous = self._preserve_current(space, None if lvc == space.lvc else lvc, entry)
        interval = min(max(space.interval, source_interval) + 1, INTERVAL_MAX)
        restored_state = PastState(Table(space.heap, leaves), size, page_count, Context(interval, interval))
        changed_pages = used_pages(previous.snapshot.leaves, leaves)
        to_lvc = source_lvc if lvc is None else lvc
        return self._finish(space, restored_state, previous, to_lvc, 0, entry, undo_key, reason, changed_pages)

    def to_replacement(
        self,
        space: SpaceState,
        replacement: Replacement,
        entry: ApplyContext,
        undo_key: int,
        reason: str | None,
        *,
        epoch: int,
        part: int,
    ) -> RollbackDone:
        """Installs content that the leader computed from the current state (node/rollback/new_content.py).

        `epoch` is the new epoch. `part` identifies the path that is rolled back, or is WHOLE_STATE (see
        `rollback_part_id`).
        """
        if part != WHOLE_STATE:
            record_rollback(space, replacement.lvc, part)
        previous = self._preserve_current(space, None if replacement.undone is None else replacement.lvc, entry)
        copy = self.copy_with_replacement(space, replacement, space.lvc)
        restored_state = PastState(copy.table, copy.size, copy.pages, copy.context())
        changed_pages = pages_since(copy.table.leaves, previous.snapshot.leaves, space.lvc)
        return self._finish(
            space, restored_state, previous, replacement.lvc, 0, entry, undo_key, reason, changed_pages, epoch=epoch
        )

    def copy_with_replacement(self, space: SpaceState, replacement: Replacement, lvc: int) -> SpaceState:
        """Returns a copy of the space with the replacement applied as version `lvc + 1`.

        Raises LocalCorruption for a corrupt last page, because a space that is catching up with a bulk operation cannot
        wait for a repair and retry.
        """
        space.heap.ensure_free_slots(len(replacement.pages) + 1)
        copy = space.with_content(space, space.epoch, space.table.freeze(), space.context())
        copy.lvc = lvc + 1
        copy.transactions = space.transactions + 1
        for offset, block in writes_of(replacement, space.page_size):
            page = offset // space.page_size
            leaf = copy.table.writable_leaf(page >> 8)
            if old_slot := leaf.slot_of[page & 255]:  # not copied: its bytes are not needed and may be corrupt
                leaf.slot_of[page & 255] = space.heap.alloc()
                space.heap.release_slot(old_slot)
            start = touch_page(copy, leaf, page, copy.lvc, []) * space.page_size
            space.heap.write(start, block)
        if replacement.size < space.size:
            try:
                for _ in check_pages(copy, Tx(space.name, [], size=replacement.size), []):
                    pass
            except RepairableCorruption as error:
                raise LocalCorruption(f"the last page of space {space.name!r} is damaged: {error}") from error
            for _ in truncate_pages(copy, replacement.size, copy.lvc):
                pass
        copy.size = replacement.size
        return copy

    def to_lvc(
        self, space: SpaceState, lvc: int, entry: ApplyContext, undo_key: int, reason: str | None
    ) -> Iterator[RollbackDone | None]:
        """Undoes all changes after `lvc`, which must be in the undo window.

        Yields None where other work may run, and finally the result. If it raises Repairable, nothing has changed.
        """
        space.heap.ensure_free_slots(slots_to_undo(space, lvc))
        space.state = "rolling_back"
        restored_state = PastState.of(space, space.table.freeze())
        try:
            for _ in undo_to_version(restored_state, self.undo_book, space, lvc):
                yield None
        except RepairableCorruption:
            space.state = "active"  # the rollback is retried after the repair
            raise
        previous = self._preserve_current(space, lvc, entry)
        space.state = "active"
        yield self._finish(space, restored_state, previous, lvc, 0, entry, undo_key, reason)

    def _preserve_current(
        self, space: SpaceState, to_lvc: int | None, entry: ApplyContext, target: SnapshotState | None = None
    ) -> _ReplacedState:
        """Takes a snapshot of the state before a rollback, unless a bulk rollback has just taken one.

        `to_lvc` is the version that is restored, or None if the new content is not an earlier version. If the snapshot
        ring is full, `target` is protected from eviction, because it may be needed again.
        """
        undone_count = 0 if to_lvc is None else changes_since(space, to_lvc) or 0
        if to_lvc is not None and entry.level >= ROLLBACK_HISTORY:
            record_rollback(space, to_lvc, WHOLE_STATE)
        context = space.context()
        snapshot = space.snapshots.get(space.snapshot_seq) if entry.level >= PREPARED_ROLLBACKS else None
        snapshot_origin = (
            None if snapshot is None else (snapshot.facts.index, snapshot.facts.reason, snapshot.facts.lvc)
        )
        if snapshot is None or snapshot_origin != (entry.index, "rollback", space.lvc):
            kind = resolve_kind(space, "incremental", self.limits)
            protected_target = target if target is not None and not target.covered else None
            if protected_target is not None:
                space.set_covered(protected_target, covered=True)
            snapshot = take_snapshot(space, entry, self.events, self.limits, kind=kind, reason="rollback")
            if protected_target is not None:
                space.set_covered(protected_target, covered=False)
        if entry.level < UNDONE_CHANGE_COUNTS:
            return _ReplacedState(snapshot, context, UNSET)
        if to_lvc is not None:
            snapshot.facts = replace(snapshot.facts, led_to=to_lvc)
        return _ReplacedState(snapshot, context, undone_count)

    def _finish(
        self,
        space: SpaceState,
        restored_state: PastState,
        previous: _ReplacedState,
        to_lvc: int,
        target_id: int,
        entry: ApplyContext,
        undo_key: int,
        reason: str | None,
        changed_pages: tuple[list[int], Bools] | None = None,
        update: int | None = None,
        epoch: int = 0,
    ) -> RollbackDone:
        """Makes `restored_state` the live state with a new LVC and epoch, and records an undo record and an event.

        `target_id` is the ID of the restored snapshot, or 0. `changed_pages` contains the leaf numbers and the mask of
        the pages that get the new version. By default, these are the pages that changed after `to_lvc`.
        """
        old_leaves = previous.snapshot.leaves
        from_lvc = space.lvc
        size_before = space.size
        pages_before = space.pages
        if changed_pages is None:
            changed_pages = pages_since(old_leaves, restored_state.table.leaves, to_lvc)
        leaf_numbers, page_mask = changed_pages
        pages_reverted = stamp_versions(restored_state.table, leaf_numbers, page_mask, from_lvc + 1)
        if len(old_leaves) == 1 and leaf_numbers:  # shrinking is not worth its cost in a large space
            shrink_leaf(*old_leaves.values())
        space.table = restored_state.table
        space.size = restored_state.size
        space.pages = restored_state.pages
        space.set_context(restored_state.context)
        if entry.level >= LASTING_COUNTERS and not space.last_snapshot:
            space.last_snapshot = previous.snapshot.id  # keeps the counters active, although there is no baseline
        space.lvc = from_lvc + 1
        space.last_change_stamp = entry.stamp
        space.epoch = epoch or space.epoch + 1
        space.log_seq += 1

        author = AUTHOR.pack(self.undo_book.author) if self.undo_book.author else b""
        header = RECORD_HEADER.pack(
            ROLLBACK, HAS_AUTHOR if author else 0, len(author), 0, RECORD_VERSION, 0, space.uid, space.lvc, space.epoch,
            entry.index, entry.wall_ms, space.log_seq, size_before, space.size, pages_before, *previous.context,
        )  # fmt: skip
        record = header + author + ROLLBACK_BODY.pack(from_lvc, to_lvc, target_id, previous.snapshot.id, pages_reverted)
        space.window.retain(space.lvc, old_leaves)
        self.undo_book.log_retained_pages(space.uid, space.lvc, space.heap, old_leaves, range(size_before), entry.level)
        self.undo_book.append(
            space.window,
            key=undo_key,
            record=record,
            counted=pages_reverted * space.page_size + len(record),  # the size charged to the undo log's limits
            seq=space.log_seq,
            pages=0,
            bytes_max=space.policy.undo_bytes,
        )

        response = RollbackDone(
            lvc=space.lvc,
            epoch=space.epoch,
            from_lvc=from_lvc,
            to_lvc=to_lvc,
            snapshot=target_id or None,
            left_snapshot=previous.snapshot.id,  # the snapshot with which this rollback can be undone
            pages_reverted=pages_reverted,
            verified=True,
            undone=previous.undone,
        )
        event_body = {name: value for name, value in asdict(response).items() if value is not UNSET}
        event_body |= {"reason": reason, "uid": space.uid, "update": update}
        self.events.add(entry.index, "rollback.confirmed", space.name, entry.wall_ms, event_body)
        return response
