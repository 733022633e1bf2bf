"""The history of a space as a tree: which changes a version has, and which ones were rolled back.

The parent of a version is the one before it, or for a rollback the one that it restored. So the difference of two LVCs
says little. A space remembers its newest rollbacks; below level ROLLBACK_HISTORY only the snapshots that they left tell
of them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from typing import Final, Protocol, TypeAlias
from zlib import crc32

from msgspec import UnsetType

from lastgood.names import pointer
from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.state.image import PastRollback
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.tables.lineage import JUMP

# Apply depends on these: a change needs a new feature level (node/log/levels.py).
ROLLBACKS_MAX: Final = 64  # that a space remembers
# Values of `PastRollback.part`. Any other one is a digest of the path that went back in all members.
WHOLE: Final = 0
SOME_MEMBERS: Final = 1
FORGOTTEN: Final = 2  # stands for all rollbacks up to this one

Run: TypeAlias = tuple[int, int]  # the versions after the first, up to the second


class Taken(Protocol):
    """A snapshot, as far as it was decided when it was taken."""

    @property
    def facts(self) -> SnapshotInfo: ...


class Counted(Protocol):
    """A space as its changes are counted."""

    @property
    def lvc(self) -> int: ...
    @property
    def snapshots(self) -> Mapping[int, Taken]: ...
    @property
    def rollbacks(self) -> tuple[PastRollback, ...]: ...


def part_of(only: str | None, everywhere: bool = True) -> int:
    """Returns the number that stands for a rollback of this part of the state."""
    if only is None:
        return WHOLE
    return 1 << 32 | crc32(pointer(only).encode()) if everywhere else SOME_MEMBERS


def remember(space: SpaceState, to: int, part: int) -> None:
    """Notes the rollback that makes the next version of the space."""
    if to <= space.lvc:  # see `_parents`
        found = (*rollbacks_of(space), PastRollback(space.lvc + 1, to, part))
        if len(found) > ROLLBACKS_MAX:
            found = (PastRollback(found[-ROLLBACKS_MAX].made, 0, FORGOTTEN), *found[1 - ROLLBACKS_MAX :])
        space.rollbacks = found


def rollbacks_of(space: SpaceState) -> tuple[PastRollback, ...]:
    """Returns the known rollbacks of a space, oldest first. If older ones may be forgotten, the first one says so."""
    if space.rollbacks:
        return space.rollbacks
    found, ring = (
        [PastRollback(made, to, WHOLE) for made, to in sorted(_parents(space).items())],
        space.ring("rollback"),
    )
    if found and len(ring) >= space.policy.ring:
        oldest = space.snapshots[ring[0]].facts.lvc
        found = [PastRollback(oldest, 0, FORGOTTEN), *(one for one in found if one.made > oldest)]
    return tuple(found)


def changes_since(space: Counted, lvc: int) -> int | None:
    """How many changes the present state has that the version `lvc` lacks; None if it is that version. A rollback that
    is forgotten counts as a change."""
    runs = runs_between(space, space.lvc, lvc)
    return None if runs is None else count(runs)


def count(runs: list[Run]) -> int:
    return sum(upto - after for after, upto in runs) % JUMP


def runs_between(space: Counted, now: int, then: int, part: int = WHOLE) -> list[Run] | None:
    """Returns the changes that version `now` has and version `then` lacks, newest first; None if both have the same.
    `part`: leave out those whose effect on that part was rolled back."""
    parents = _parents(space, part, now, then)
    made, runs = sorted(parents), list[Run]()
    while now in parents:
        now = parents[now]
    while then in parents:
        then = parents[then]
    if now == then:
        return None
    while now != then:  # both paths lead back to the common ancestor
        high, low = max(now, then), min(now, then)
        before = bisect_right(made, high)
        rollback = made[before - 1] if before else 0
        parent = low if rollback <= low else parents[rollback]
        if now > then:
            runs += [(max(rollback, low), now)] if now > rollback else []
            now = parent
        else:
            then = parent
    return runs


def rollbacks_beyond(space: Counted, now: int, then: int) -> list[Run]:
    """Returns the rollbacks on the way to version `now` that took back changes which version `then` had."""
    return [(upto, upto + 1) for to, upto in rolled_back(space, now) if to < then <= upto]


def rolled_back(space: Counted, lvc: int, part: int = WHOLE) -> list[Run]:
    """Returns the versions before `lvc` that it does not follow from, because they were rolled back, newest first."""
    found = []
    for made, to in sorted(_parents(space, part, lvc).items(), reverse=True):
        if made <= lvc:
            found.append((to, made - 1))
            lvc = to
    return found


def _parents(space: Counted, part: int = WHOLE, *versions: int) -> dict[int, int]:
    """Returns the version that each rollback brought back, by the version that it made. Leaves out versions that the
    space did not have yet: a `RecallOp` names one if the space was made again just before it. Also leaves out
    rollbacks of the part that were undone on the way to one of the `versions`."""
    left = (one.facts for one in space.snapshots.values())
    found = {one.lvc + 1: one.led_to for one in left if not isinstance(one.led_to, UnsetType) and one.led_to <= one.lvc}
    undone = {made for lvc in versions if part != WHOLE for made in _undone(space, part, lvc)}
    kept = (one for one in space.rollbacks if one.part == WHOLE or (one.part == part and one.made not in undone))
    return found | {one.made: one.to for one in kept}


def _undone(space: Counted, part: int, lvc: int) -> set[int]:
    """Returns the rollbacks of parts whose undos that version follows from, by the versions that they made."""
    found = set[int]()
    for one in reversed(space.rollbacks):
        if one.made <= lvc and (one.part == WHOLE or one.made not in found):
            if one.part == SOME_MEMBERS:
                found.add(one.to + 1)
            elif one.part in (WHOLE, part):
                lvc = one.to
    return found
