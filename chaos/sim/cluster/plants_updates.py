"""Planted bugs of commit-confirmed updates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    CRASHES,
    UPDATES,
    planted,
)
from lastgood_server.node.apply.updates import Updater
from lastgood_server.node.log.results import OPEN, Refusal, UpdateInfo
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.rollback.revert import Reverter
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.tables.updates import UpdateBook

GRACE_MS = 40


@planted("updates", sizes=UPDATES)
def own_deadline(patches: Patches) -> None:
    """Deadlines of updates follow each node's own clock."""
    apply, due = StateMachine.apply, UpdateBook.due

    def applied(self: StateMachine, index: int, term: int, raw: Any) -> Any:
        self.registry.updates.__dict__["late_ms"] = int(self._monotonic_ms()) % 50
        return apply(self, index, term, raw)

    def late(self: UpdateBook, now_ms: int) -> Iterator[UpdateInfo]:
        return due(self, now_ms - self.__dict__.get("late_ms", 0))

    patches.set(StateMachine, "apply", applied)
    patches.set(UpdateBook, "due", late)


@planted("updates", sizes=UPDATES)
def late_confirm(patches: Patches) -> None:
    """An update may still be confirmed shortly after its deadline."""
    due = UpdateBook.due
    patches.set(UpdateBook, "due", lambda self, now_ms: due(self, now_ms - GRACE_MS))


@planted("updates", sizes=UPDATES)
def half_group(patches: Patches) -> None:
    """The last space of a group does not go back."""
    go_back = Updater._roll_back

    def half(self: Updater, info: UpdateInfo, *rest: Any) -> Any:
        for part in info.parts[1:][-1:]:
            space = self.registry.by_uid[part.uid]  # in hand until the end, as the others are
            self._release(space, part)
            info = msgspec.structs.replace(info, parts=info.parts[:-1])
        yield from go_back(self, info, *rest)

    patches.set(Updater, "_roll_back", half)


@planted("updates", CRASHES, sizes=UPDATES)
def update_forgotten(patches: Patches) -> None:
    """Recovery forgets open updates."""
    restore = UpdateBook.restore

    def lossy(self: UpdateBook, infos: Iterable[UpdateInfo], seq: int, chain: bytes) -> None:
        restore(self, [info for info in infos if info.state != OPEN], seq, chain)

    patches.set(UpdateBook, "restore", lossy)


@planted("updates", sizes=UPDATES)
def not_covered(patches: Patches) -> None:
    """Rings take the snapshot of an open update."""
    add = SpaceState.add_snapshot

    def careless(self: SpaceState, snapshot: SnapshotState) -> None:
        snapshot.covered = False
        add(self, snapshot)

    patches.set(SpaceState, "add_snapshot", careless)


@planted("updates", sizes=UPDATES)
def same_epoch(patches: Patches) -> None:
    """The end of an update does not raise the epoch."""
    to_snapshot = Reverter.to_snapshot

    def rolled_back(self: Reverter, space: SpaceState, *rest: Any, update: int | None = None, **more: Any) -> Any:
        epoch = space.epoch
        done = to_snapshot(self, space, *rest, update=update, **more)
        if update is not None:
            space.epoch = epoch
        return done

    patches.set(Reverter, "to_snapshot", rolled_back)


@planted("updates", sizes=UPDATES)
def opened_twice(patches: Patches) -> None:
    """A second update is opened over a space."""
    spaces_of = Updater._spaces_to_cover

    def blind(self: Updater, *asked: Any, **more: Any) -> list[SpaceState] | Refusal:
        under = {space: space.update for space in self.registry.by_uid.values() if space.update}
        for space in under:
            space.update = 0
        found = spaces_of(self, *asked, **more)
        for space, update in under.items():
            space.update = update
        return found

    patches.set(Updater, "_spaces_to_cover", blind)


@planted("updates", CRASHES, sizes=UPDATES)
def end_forgotten(patches: Patches) -> None:
    """Checkpoints leave out that an update has ended."""
    end = UpdateBook.end

    def lossy(self: UpdateBook, info: UpdateInfo) -> None:
        end(self, info)
        self.table.changed.discard(info.id)

    patches.set(UpdateBook, "end", lossy)
