"""Detects that a repair was reverted by a rollback, or by a writer that saved its old state without a condition."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any, Final

from lastgood.answers import FieldChange, SpaceInfo
from lastgood.errors import OutsideWindow
from lastgood.memento import exact
from lastgood.repair import record
from lastgood.repair.outcome import Leave
from lastgood.repair.protocols import RepairHandle
from lastgood.repair.saved import Saved
from lastgood.repair.versions import first_saves, rollbacks
from lastgood.states.fields import ABSENT, changes

# A counter also counts as reverted if it has lost this fraction of the repair's delta, but not much more than all of
# it. The save that overwrites a repair usually makes a change of its own.
NEARLY_ALL: Final = 0.75


async def check_not_reverted(space: RepairHandle, info: SpaceInfo, line: record.Repaired) -> None:
    """Raises Leave if the space has lost its repair."""
    if info.lvc == line.lvc:
        return
    why = None
    if any(to < line.lvc for to in await rollbacks(space, line.lvc)):
        why = "it was rolled back to a state before the repair"
    if line.states and (why or not info.policy.conditional):
        repair = RepairedFields(*(Saved(state).shown for state in record.unpack_states(line.states)))
        if repair.is_intact(await _shown(space, info.lvc)):
            return
        why = why or await overwritten(space, info, line.lvc, repair)
    if why:
        raise Leave(f"{why}; to repair it again, use another repair name")


async def overwritten(space: RepairHandle, info: SpaceInfo, lvc: int, repair: RepairedFields) -> str | None:
    """Describes the save that overwrote the repair at version `lvc`, if there is one.

    A writer that has missed the repair reveals that with its first save. Later changes of the same fields are
    ordinary. If those saves are no longer retained, only the current state can tell.
    """
    if info.policy.conditional or info.lvc == lvc:
        return None
    with suppress(OutsideWindow):
        if (saves := await first_saves(space, lvc, info.lvc)) is not None:
            for save in saves:
                if repair.is_lost(await _shown(space, save.lvc)):
                    author = f" by {save.program}" if save.program else ""
                    return f"a save{author} (lvc:{save.lvc}) appears to have overwritten the repair"
            return None
    return "the repaired fields have their old values again" if repair.is_lost(await _shown(space, info.lvc)) else None


async def _shown(space: RepairHandle, lvc: int) -> Any:
    return Saved(await space.read(at_lvc=lvc)).shown


class RepairedFields:
    """The fields that a repair changed. All states are JSON values. No I/O."""

    def __init__(self, old: Any, new: Any) -> None:
        self._old = old
        self._repaired = self._changes(new)

    def _changes(self, state: Any) -> dict[str, FieldChange]:
        return {change.item_path or change.path: change for change in changes(self._old, state, sys.maxsize - 1)[0]}

    def is_intact(self, state: Any) -> bool:
        """Returns whether all of these fields have their repaired values."""
        current = self._changes(state)
        return all(path in current and current[path].after == change.after for path, change in self._repaired.items())

    def is_lost(self, state: Any) -> bool:
        """Returns whether none of these fields has its repaired value, and most have their old one."""
        current, reverted = self._changes(state), 0
        for path, repaired in self._repaired.items():
            if (change := current.get(path)) is None:
                reverted += not any(path[:end] in current for end, char in enumerate(path) if char == "/")
            elif change.after == repaired.after:
                return False
            else:
                reverted += _is_near_old(repaired.before, repaired.after, change.after)
        return 2 * reverted >= len(self._repaired) > 0


def _is_near_old(*values: Any) -> bool:
    old, new, now = numbers = [None if raw is ABSENT else exact.decode(raw) for raw in values]
    if old is None or new is None or now is None or not all(type(number) in exact.NUMBERS for number in numbers):
        return False
    with suppress(OverflowError):
        return bool(abs(now - old) <= abs(new - old) * (1 - NEARLY_ALL))
    return False
