"""Applies bulk operations (node/tables/bulk.py) to a space: when the log next changes it, as pending work, or on a copy
for a reader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from lastgood_server.node.log.levels import STABLE_BULK_LABELS
from lastgood_server.node.rollback.count import WHOLE, part_of
from lastgood_server.node.rollback.revert import Reverter
from lastgood_server.node.snapshots.take import (
    EntryTime,
    end_recreation,
    resolve_kind,
    settle_snapshot,
    snapshot_older_state,
    take_snapshot,
    trim_rings,
)
from lastgood_server.node.state.freeze import cover_taken
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import MOMENT, SnapshotState, SpaceState
from lastgood_server.node.state.space_cache import SpaceFacts
from lastgood_server.node.tables.bulk import BulkEnd, BulkOperation, BulkReplace, BulkReplacePart, BulkSnapshot
from lastgood_server.node.tables.events import NO_EVENTS
from lastgood_server.node.undo.window import NoBook

FOLLOWING_AN_ENTRY: Final = 8  # spaces that follow pending bulk operations with an entry
FOLLOWING_A_TICK: Final = 32  # spaces that follow with an entry that has no other operation


class CatchUp:
    """Brings spaces up to the newest bulk operation. Calls `taken` for each snapshot and `rolled_back` for each
    rollback."""

    def __init__(
        self,
        registry: Registry,
        reverter: Reverter,
        taken: Callable[[SpaceState, SnapshotState, int], object],
        rolled_back: Callable[[SpaceState], object],
    ) -> None:
        self._registry = registry
        self._reverter = reverter
        self._taken = taken
        self._rolled_back = rolled_back

    def follow(self, space: SpaceState, key: int = 0) -> None:
        """Applies all bulk operations that cover the space and that it has yet to follow. `key`: of the undo records
        that this makes."""
        bulk = self._registry.bulk
        seen, space.seen = space.seen, bulk.seq
        over = [operation for operation in bulk.since(seen) if operation.covers(space)]
        ends = [operation for operation in over if isinstance(operation, BulkEnd)]
        for operation in over:
            with self._registry.made_by(operation.by):
                self._follow(space, operation, key, ends)
        space.forget_taken(bulk.operations)

    def follow_packed(self, space: SpaceState, name: str) -> bool:
        """Does what `follow` does, for a space from `Spaces.find` that only has to take snapshots. Returns whether it
        did. To unpack a room and pack it again would take three times as long."""
        registry = self._registry
        pending = registry.bulk.since(space.seen)
        if space.uid in registry.bulk.replacements or registry.updates.is_over(space.uid, name):
            return False
        if not all(type(one) is BulkSnapshot or (type(one) is BulkEnd and not one.back) for one in pending):
            return False

        def change(space: SpaceState) -> None:
            cover_taken(registry, space)
            self.follow(space)

        return registry.spaces.change_snapshots(space, len(pending), change)

    def _follow(self, space: SpaceState, operation: BulkOperation, key: int, ends: list[BulkEnd]) -> None:
        moment = EntryTime(operation.index, operation.now_ms, operation.wall_ms, self._registry.level)
        if isinstance(operation, BulkSnapshot):
            # The snapshot taken before a rollback must not push out the rollback's target.
            following = (end for end in ends if end.index == operation.index and end.seq > operation.seq)
            targets = [
                target for end in following if (target := _target(space, end)) is not None and not target.covered
            ]
            for target in targets:
                space.set_covered(target, covered=True)
            self._take(space, operation, moment)
            for target in targets:
                space.set_covered(target, covered=False)
            # Nor may any other push out a prepared state: the plan has relied on it unseen. Its end uncovers it.
            if (
                operation.reason == MOMENT
                and moment.level >= STABLE_BULK_LABELS
                and any(operation.seq in end.to for end in ends)
            ):
                space.set_covered(space.snapshots[space.taken[-1][1]], covered=True)
        elif isinstance(operation, BulkReplace):
            made = self._registry.bulk.replacements[space.uid][operation.seq]
            part = part_of(operation.only, operation.everywhere) if isinstance(operation, BulkReplacePart) else WHOLE
            self._reverter.to_replacement(space, made, moment, key, operation.reason, epoch=operation.fence, part=part)
            self._rolled_back(space)
        else:
            self._end(space, operation, moment, key)
        space.epoch = max(space.epoch, operation.fence)

    def _take(self, space: SpaceState, operation: BulkSnapshot, moment: EntryTime) -> None:
        registry = self._registry
        if operation.update and space.has_any(registry.bulk.of_update(operation.update)):
            return  # the update has covered the space before, and it goes back to that snapshot
        made = registry.bulk.replacements.get(space.uid, {}).get(operation.seq)
        if made is not None:
            then = self._reverter.made_of(space, made, made.lvc - 1)  # no other page can have that version
            snapshot = snapshot_older_state(space, then, moment, self._reverter.events, registry.limits)
            trim_rings(space, moment, self._reverter.events)
        else:
            snapshot = take_snapshot(
                space,
                moment,
                self._reverter.events,
                registry.limits,
                kind=resolve_kind(space, operation.kind, registry.limits),
                reason=operation.reason,
                label=operation.label,
                ttl_ms=operation.ttl_ms,
                pin=operation.pin,
                covered=operation.update > 0,
                prefix=operation.prefix if operation.whole and operation.reason != "rollback" else None,
            )
        space.taken = (*space.taken, (operation.seq, snapshot.id))
        self._taken(space, snapshot, operation.seq)

    def _end(self, space: SpaceState, operation: BulkEnd, moment: EntryTime, key: int) -> None:
        """Restores the snapshot of the first bulk snapshot that `operation` ends. Does nothing if the space has not
        changed since."""
        target = _target(space, operation)
        if operation.update:
            end_recreation(space, moment, self._reverter.events, back=operation.back, but=target)
        if target is None:
            return
        if operation.back and space.lvc != target.facts.lvc:
            self._reverter.to_snapshot(
                space, target, moment, key, operation.reason, update=operation.update or None, epoch=operation.fence
            )
            self._rolled_back(space)
        if target.covered:
            space.set_covered(target, covered=False)
            if not target.pins:
                settle_snapshot(space, target, moment, self._reverter.events)


def _target(space: SpaceState, end: BulkEnd) -> SnapshotState | None:
    """Returns the snapshot to which the space goes back; None if it has not changed since."""
    for take, identity in space.taken:
        if take in end.to and identity in space.snapshots:
            return space.snapshots[identity]
    return None


def resolved(registry: Registry, space: SpaceState, rolled_back: Callable[[SpaceState], object] = id) -> SpaceState:
    """Returns the space as a reader has to see it: with all bulk operations that cover it applied, on a copy if there
    are any. Its undo window stays that of before. Calls `rolled_back` with the copy after each rollback."""
    if space.seen == registry.bulk.seq or space.gone is not None:  # bulk operations don't cover deleted spaces
        return space
    if not any(operation.covers(space) for operation in registry.bulk.since(space.seen)):
        return space
    twin = space.twin()
    reverter = Reverter(NoBook(), NO_EVENTS, registry.limits)
    CatchUp(registry, reverter, lambda *told: None, rolled_back).follow(twin)
    return twin


def pending_authors(registry: Registry, name: str) -> dict[int, int]:
    """Returns the author of each rollback that the space has yet to follow, by the LVC that it makes."""
    authors: dict[int, int] = {}
    space = registry.by_name.get(name)
    if space is not None and registry.bulk.reverts(space):
        resolved(registry, space, lambda twin: authors.setdefault(twin.lvc, registry.book.author))
    return authors


def brief(registry: Registry, uid: int, *, snapshots: bool = True) -> SpaceFacts | None:
    """Returns a space for reading its facts. A packed one stays packed if possible.

    Without `snapshots`, those that bulk operations have yet to take may be missing.
    """
    found, bulk = registry.look_up(uid), registry.bulk
    if found is not None and found.seen != bulk.seq and (snapshots or bulk.reverts(found)):
        found = registry.by_uid.get(uid)
    return resolved(registry, found) if isinstance(found, SpaceState) else found


def live(registry: Registry, space: SpaceState) -> tuple[SpaceState, int]:
    """Returns a space that has the present bytes, and the epoch. Usually that is the space itself."""
    if registry.bulk.reverts(space):
        space = resolved(registry, space)
    return space, registry.bulk.epoch_of(space)


def find(registry: Registry, name: str) -> SpaceState | None:
    """Returns the space of that name as a reader has to see it."""
    space = registry.by_name.get(name)
    return None if space is None else resolved(registry, space)
