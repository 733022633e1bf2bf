"""Counts the changes that a rollback undoes. The difference of LVCs is too high, because earlier rollbacks raise the
LVC as well."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from typing import Protocol

from msgspec import UnsetType

from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.tables.lineage import JUMP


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


def changes_since(space: Counted, lvc: int) -> int | None:
    """How many changes the present state has that the version `lvc` lacks; None if it is that version.

    The versions form a tree: the parent of a version is the one before it, or for a rollback the one that it restored.
    This follows both paths back to their common ancestor. A rollback's target is recorded in the snapshot that it left.
    If that snapshot is gone, the rollback counts as a change.
    """
    led = _led(space)
    turns, now, then, undone = sorted(led), space.lvc, lvc, 0
    while now in led:
        now = led[now]
    while then in led:
        then = led[then]
    if now == then:
        return None
    while now != then:
        high, low = max(now, then), min(now, then)
        before = bisect_right(turns, high)
        turn = turns[before - 1] if before else 0
        meets = turn <= low
        if now > then:
            undone += now - max(turn, low)
            now = low if meets else led[turn]
        else:
            then = low if meets else led[turn]
    return undone % JUMP


def rolled_back(space: Counted, lvc: int) -> list[tuple[int, int]]:
    """Returns the versions before `lvc` that it does not follow from, because they were rolled back: the first and the
    last of each run."""
    found = []
    for made, to in sorted(_led(space).items(), reverse=True):
        if made <= lvc:
            found.append((to + 1, made - 1))
            lvc = to
    return found


def _led(space: Counted) -> dict[int, int]:
    """Returns the version that each rollback brought back, by the version that it made. Leaves out versions that the
    space did not have yet: a `RecallOp` names one if the space was made again just before it."""
    left = (one.facts for one in space.snapshots.values())
    return {one.lvc + 1: one.led_to for one in left if not isinstance(one.led_to, UnsetType) and one.led_to <= one.lvc}
