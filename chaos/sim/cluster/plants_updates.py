"""Planted bugs in updates that must be confirmed. Each docstring describes the faulty behaviour.

`@planted(group, fault weights, sizes=overrides of Scenario fields)` registers a bug for `--plant`, under the name of
its function. The weights and overrides steer a run towards the bug.
"""

from collections.abc import Generator, Iterable, Iterator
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
from lastgood_server.node.tables.updates import UpdateTable

GRACE_MS = 40
LOCAL_DELAY_LIMIT_MS = 50
NO_OPEN_UPDATE = 0  # `SpaceState.update` is otherwise the ID of the open update.


@planted("updates", sizes=UPDATES)
def own_deadline(patches: Patches) -> None:
    """Deadlines of updates follow each node's own clock."""
    apply = StateMachine.apply
    due = UpdateTable.due

    def apply_with_local_delay(self: StateMachine, index: int, term: int, raw: Any) -> Any:
        self.registry.updates.__dict__["late_ms"] = int(self._monotonic_ms()) % LOCAL_DELAY_LIMIT_MS
        return apply(self, index, term, raw)

    def due_after_local_delay(self: UpdateTable, now_ms: int) -> Iterator[UpdateInfo]:
        return due(self, now_ms - self.__dict__.get("late_ms", 0))

    patches.set(StateMachine, "apply", apply_with_local_delay)
    patches.set(UpdateTable, "due", due_after_local_delay)


@planted("updates", sizes=UPDATES)
def late_confirm(patches: Patches) -> None:
    """An update may still be confirmed shortly after its deadline."""
    due = UpdateTable.due
    patches.set(UpdateTable, "due", lambda self, now_ms: due(self, now_ms - GRACE_MS))


@planted("updates", sizes=UPDATES)
def half_group(patches: Patches) -> None:
    """The last space of an update with several spaces is not rolled back."""
    roll_back = Updater._roll_back

    def roll_back_all_but_last(self: Updater, info: UpdateInfo, *rest: Any) -> Any:
        if len(info.parts) > 1:
            part = info.parts[-1]
            # This reference keeps the space from being evicted from the cache during the rollback.
            space = self.registry.by_uid[part.uid]
            self._release(space, part)
            info = msgspec.structs.replace(info, parts=info.parts[:-1])
        yield from roll_back(self, info, *rest)

    patches.set(Updater, "_roll_back", roll_back_all_but_last)


@planted("updates", CRASHES, sizes=UPDATES)
def update_forgotten(patches: Patches) -> None:
    """Recovery forgets open updates."""
    restore = UpdateTable.restore

    def restore_only_ended(self: UpdateTable, infos: Iterable[UpdateInfo], seq: int, chain: bytes) -> None:
        restore(self, [info for info in infos if info.state != OPEN], seq, chain)

    patches.set(UpdateTable, "restore", restore_only_ended)


@planted("updates", sizes=UPDATES)
def not_covered(patches: Patches) -> None:
    """The snapshot of an open update can be evicted like any other snapshot."""
    add = SpaceState.add_snapshot

    def add_unprotected(self: SpaceState, snapshot: SnapshotState) -> None:
        snapshot.covered = False  # no longer protected by its update
        add(self, snapshot)

    patches.set(SpaceState, "add_snapshot", add_unprotected)


@planted("updates", sizes=UPDATES)
def same_epoch(patches: Patches) -> None:
    """The rollback of an update does not increase the epoch."""
    to_snapshot = Reverter.to_snapshot

    def roll_back_keeping_epoch(
        self: Reverter, space: SpaceState, *rest: Any, update: int | None = None, **kwargs: Any
    ) -> Any:
        epoch = space.epoch
        rollback = to_snapshot(self, space, *rest, update=update, **kwargs)
        if update is not None:
            space.epoch = epoch
        return rollback

    patches.set(Reverter, "to_snapshot", roll_back_keeping_epoch)


@planted("updates", sizes=UPDATES)
def opened_twice(patches: Patches) -> None:
    """An update can be opened on a space that already has an open update."""
    select_spaces = Updater._spaces_to_cover

    def ignore_open_updates(
        self: Updater, *args: Any, **kwargs: Any
    ) -> Generator[None, None, list[SpaceState] | Refusal]:
        update_by_space = {space: space.update for space in self.registry.by_uid.values() if space.update}
        for space in update_by_space:
            space.update = NO_OPEN_UPDATE
        spaces_or_refusal = yield from select_spaces(self, *args, **kwargs)
        for space, update in update_by_space.items():
            space.update = update
        return spaces_or_refusal

    patches.set(Updater, "_spaces_to_cover", ignore_open_updates)


@planted("updates", CRASHES, sizes=UPDATES)
def end_forgotten(patches: Patches) -> None:
    """Checkpoints do not record that an update has ended."""
    end = UpdateTable.end

    def end_without_marking_changed(self: UpdateTable, info: UpdateInfo, level: int) -> None:
        end(self, info, level)
        self.table.changed.discard(info.id)

    patches.set(UpdateTable, "end", end_without_marking_changed)
