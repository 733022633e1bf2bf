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
VALUE_CHARS_MAX: Final = 40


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
        if not why and (suspicion := await overwritten(space, info, line.lvc, repair)):
            raise Leave(f"{suspicion}; only if the repair is really lost, repeat it under another name")
    if why:
        raise Leave(f"{why}; to repair it again, use another repair name")


async def overwritten(space: RepairHandle, info: SpaceInfo, lvc: int, repair: RepairedFields) -> str | None:
    """Describes the save that may have overwritten the repair at version `lvc`, if there is one.

    A writer that has missed the repair reveals that with its first save. Later changes of the same fields are
    ordinary. If those saves are no longer retained, only the current state can tell.
    """
    if info.policy.conditional or info.lvc == lvc:
        return None
    with suppress(OutsideWindow):
        if (saves := await first_saves(space, lvc, info.lvc)) is not None:
            for save in saves:
                if repair.is_lost(state := await _shown(space, save.lvc)):
                    author = f" by {save.program}" if save.program else ""
                    return (
                        f"the repair may have been overwritten: a save{author} (lvc:{save.lvc}) at {save.at} has "
                        f"{repair.describe(state)}. This can also be a valid change, so inspect it first with "
                        f"`lastgood state diff {space.name} lvc:{lvc} lvc:{save.lvc}`"
                    )
            return None
    if not repair.is_lost(state := await _shown(space, info.lvc)):
        return None
    return (
        f"the repair may have been overwritten: the current state (lvc:{info.lvc}) has {repair.describe(state)}. This "
        f"can also be a valid change, so inspect it first with `lastgood log {space.name}`"
    )


async def _shown(space: RepairHandle, lvc: int) -> Any:
    return Saved(await space.read(at_lvc=lvc)).shown


class RepairedFields:
    """The fields that a repair changed. All states are JSON values. No I/O."""

    def __init__(self, old: Any, new: Any) -> None:
        self._old = old
        self._repaired = self._changes(new)

    def _changes(self, state: Any) -> dict[str, FieldChange]:
        return {change.item_path or change.path: change for change in changes(self._old, state, sys.maxsize - 1)[0]}

    def describe(self, state: Any) -> str:
        """Shows how the first of these fields differs from its repaired value, as in `gold: 10 → 100`."""
        path, repaired = next(iter(self._repaired.items()))
        change = self._changes(state).get(path)
        current = repaired.before if change is None else change.after
        return f"{path.removeprefix('/') or '(all)'}: {_short(repaired.after)} → {_short(current)}"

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


def _short(raw: Any) -> str:
    text = "(none)" if raw is ABSENT else bytes(raw).decode()
    return text if len(text) <= VALUE_CHARS_MAX else f"{text[:VALUE_CHARS_MAX]}…"


def _is_near_old(*values: Any) -> bool:
    old, new, now = numbers = [None if raw is ABSENT else exact.decode(raw) for raw in values]
    if old is None or new is None or now is None or not all(type(number) in exact.NUMBERS for number in numbers):
        return False
    with suppress(OverflowError):
        return bool(abs(now - old) <= abs(new - old) * (1 - NEARLY_ALL))
    return False
