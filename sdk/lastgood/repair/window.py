"""Decides which spaces belong to the time window of a repair. A name may have referred to several spaces since then."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple, TypeAlias

from lastgood.answers import SpaceInfo
from lastgood.connection.calls import if_there
from lastgood.errors import BadRequest, OutsideWindow
from lastgood.repair.outcome import Leave
from lastgood.repair.past import FixedMoment, Version
from lastgood.repair.protocols import RepairClient, RepairHandle
from lastgood.requests import GetData

MomentLike: TypeAlias = str | int | datetime | timedelta
Deletions: TypeAlias = dict[str, list[datetime]]  # the times at which spaces of each name were deleted


class Asked(NamedTuple):
    """Which spaces a repair is for, and what its code gets of them: see `Store.repair`."""

    prefix: str | None
    names: Iterable[Any] | None
    since: MomentLike
    until: MomentLike | None = None
    steps: bool = False
    or_before: bool = False
    rolled_back_too: bool = False
    recreated_too: bool = False
    ignore_deleted: bool = False
    merge: bool = False
    add: Iterable[str] = ()


class Window:
    """`last`: None if the window extends to the present. `started`: the time at which the run began."""

    def __init__(
        self, store: RepairClient, asked: Asked, first: FixedMoment, last: FixedMoment | None, started: FixedMoment
    ) -> None:
        self._store, self._asked, self.first, self._last = store, asked, first, last
        self._started = started
        self._began = first.time  # for other kinds of moments, a time that is not later

    @classmethod
    async def of(cls, store: RepairClient, asked: Asked, started: datetime) -> Window:
        first = await FixedMoment.of(store, asked.since)
        last = None if asked.until is None else await FixedMoment.of(store, asked.until)
        if last is not None and first.time and last.time and last.time < first.time:
            raise BadRequest(f"until ({asked.until}) is before since ({asked.since})")
        return cls(store, asked, first, last, await FixedMoment.of(store, started))

    async def date_labels(self, names: Sequence[str]) -> None:
        """Looks up when the snapshots or updates that the moments name were taken. `names`: oldest first."""
        self.first = await self.first.dated(self._store, names)
        self._last = self._last and await self._last.dated(self._store, names)
        self._began = self.first.as_time.time if self.first.as_time else None

    async def versions(self, space: RepairHandle, info: SpaceInfo) -> tuple[Version | None, Version | None] | None:
        """Returns the versions `before` and `after`, or None if the space did not change in the window. Raises
        Leave."""
        first, last, asked = self.first, self._last, self._asked
        end: Version | None = Version(info.lvc, info.size)
        if last is not None:
            end = await last.version(space, info, or_before=asked.or_before)
        if end is not None and end.predecessor_at:  # this space is newer than the window
            return None
        start = await first.version(space, info, or_before=asked.or_before)
        if first.as_time is None and start is not None and start.made:
            self._began = max(filter(None, [self._began, datetime.fromisoformat(start.made)]))
        if start is not None and start.predecessor_at:
            if start.size and asked.recreated_too:
                return start, end
            if start.size and not asked.ignore_deleted:
                raise Leave("it was deleted and recreated (--recreated-too takes `before` from the deleted space)")
            start = None
        if start is not None and end is not None and end.lvc < start.lvc and not (first.time and last and last.time):
            raise Leave(f"its version at until (lvc:{end.lvc}) is before that at since (lvc:{start.lvc})")
        return None if end is None or (not end.size if start is None else end.lvc <= start.lvc) else (start, end)

    async def deletions(self, prefix: str) -> Deletions:
        """Lists the deletions since the beginning of the window."""
        deletions: Deletions = defaultdict(list)
        async for space in self._store.deleted_spaces(prefix):
            if not self._is_after_start(deleted := datetime.fromisoformat(space.deleted)):
                break
            deletions[space.name].append(deleted)
        return deletions

    async def deletions_of(self, name: str) -> list[datetime]:
        """Does the same for one name. Raises Leave if no deleted space is known to have had it."""
        spaces = [space async for space in self._store.deleted_spaces(name) if space.name == name]
        if not spaces:
            raise Leave("there is no such space")
        return [*filter(self._is_after_start, (datetime.fromisoformat(space.deleted) for space in spaces))]

    def _is_after_start(self, time: datetime) -> bool:
        return self._began is None or time > self._began

    async def affects_deleted(self, name: str, deletions: list[datetime]) -> bool:
        """Returns whether a space of this name may have been changed or deleted in the window."""
        since, until = self.first.as_time, (self._last and self._last.as_time) or self._started
        if not deletions or (until.time and min(deletions) <= until.time):
            return bool(deletions)
        try:
            end = await self._identity(name, until)
            return end is not None and (since is None or end != await self._identity(name, since))
        except OutsideWindow:
            return True

    async def _identity(self, name: str, moment: FixedMoment) -> tuple[int | None, int | None] | None:
        """Returns the uid and version of the state that the name had at a time, or None if it had none."""
        read = await if_there(self._store.ask(GetData(space=name, at=moment.text, length=1)))
        return (read.uid, read.lvc) if read is not None and read.size else None
