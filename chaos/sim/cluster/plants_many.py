"""Planted bugs of what one entry decides for many spaces, and of deleted spaces that can come back."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import lastgood_server.node.apply.updates
import lastgood_server.node.rollback.catch_up
import lastgood_server.node.state.freeze
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    CRASHES,
    WIDE,
    planted,
)
from lastgood_server.node.apply.applier import Applier
from lastgood_server.node.rollback.catch_up import CatchUp
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.tables.bulk import BulkBook


@planted("many", sizes=WIDE)
def passed_by(patches: Patches) -> None:
    """A space is passed by in its turn to go back."""
    next_ones = BulkBook.next_ones
    patches.set(BulkBook, "next_ones", lambda self, many: next_ones(self, many)[1:])


@planted("many", sizes=WIDE)
def followed_twice(patches: Patches) -> None:
    """A space follows the newest bulk operation twice."""
    follow = CatchUp.follow

    def forgetful(self: CatchUp, space: SpaceState, key: int = 0) -> None:
        follow(self, space, key)
        space.seen -= 1

    patches.set(CatchUp, "follow", forgetful)


@planted("many", sizes=WIDE)
def wrong_moment(patches: Patches) -> None:
    """A space goes back to the newest bulk snapshot, not to that of the end's."""

    def newest(space: SpaceState, end: Any) -> SnapshotState | None:
        known = [space.snapshots[identity] for _, identity in space.taken if identity in space.snapshots]
        return known[-1] if space.has_any(end.to) else None

    patches.set(lastgood_server.node.rollback.catch_up, "_target", newest)


@planted("many", sizes=WIDE)
def idle_unfenced(patches: Patches) -> None:
    """Spaces that have not changed keep their epoch when many go back."""
    follow = CatchUp._follow

    def lazy(self: CatchUp, space: SpaceState, *rest: Any) -> None:
        before = space.lvc, space.epoch
        follow(self, space, *rest)
        if space.lvc == before[0]:
            space.epoch = before[1]

    patches.set(CatchUp, "_follow", lazy)


@planted("many", sizes=WIDE)
def late_write(patches: Patches) -> None:
    """A write comes before the bulk operation that its space has yet to follow."""
    small, large, find = Applier._small, Applier._tx, Applier.find

    @contextmanager
    def late(self: Applier, space: str) -> Iterator[None]:
        self.__dict__["_follow"] = lambda space: None
        try:
            yield
        finally:
            del self.__dict__["_follow"]
            find(self, space)

    def hasty(self: Applier, operations: Any, outcomes: Any) -> bool:
        position = len(outcomes)
        with late(self, operations[position].space):
            return small(self, operations[: position + 1], outcomes)

    def hasty_too(self: Applier, tx: Any, position: int) -> Iterator[Any]:
        with late(self, tx.space):
            yield from large(self, tx, position)

    patches.set(Applier, "_small", hasty)
    patches.set(Applier, "_tx", hasty_too)


@planted("many", CRASHES, sizes=WIDE)
def table_lost(patches: Patches) -> None:
    """Checkpoints leave out which spaces have a bulk snapshot."""
    find = BulkBook._find
    patches.set(BulkBook, "_find", lambda self, key: None if key[:1] == b"t" else find(self, key))


@planted("many", CRASHES, sizes=WIDE)
def place_lost(patches: Patches) -> None:
    """Checkpoints leave out a bulk snapshot, and when a space was away."""
    kept = lastgood_server.node.state.freeze.kept_policy

    def lossy(policy: Any, removed: Any, seen: int, taken: Any, gone: Any, away: Any, *rest: Any) -> Any:
        return kept(policy, removed, seen, taken[:-1], gone, (), *rest)

    patches.set(lastgood_server.node.state.freeze, "kept_policy", lossy)


@planted("many", CRASHES, sizes=WIDE)
def cover_lost(patches: Patches) -> None:
    """Recovery forgets which snapshots an update over many spaces needs."""
    patches.set(BulkBook, "covers", lambda self, take, seen, opened: False)


@planted("many", sizes=WIDE)
def made_stays(patches: Patches) -> None:
    """A space that was made during an update stays at its end."""
    made = lastgood_server.node.apply.updates.made_under
    patches.set(
        lastgood_server.node.apply.updates, "made_under", lambda registry, info: iter([*made(registry, info)][1:])
    )


@planted("many", sizes=WIDE)
def back_unfenced(patches: Patches) -> None:
    """A deleted space comes back in its old epoch."""
    bring_back = Registry.bring_back

    def careless(self: Registry, space: SpaceState) -> None:
        epoch = space.epoch
        bring_back(self, space)
        space.epoch = epoch

    patches.set(Registry, "bring_back", careless)
