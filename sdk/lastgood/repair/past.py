"""Reads the past of a space for a repair, and keeps it in a temporary file until the space is saved."""

from __future__ import annotations

import os
import zlib
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from tempfile import TemporaryFile
from typing import IO, Final, NamedTuple, Protocol, TypeAlias

import msgspec
from msgspec import Raw, Struct

from lastgood.answers import DeletedSpace, SpaceInfo
from lastgood.connection.calls import PAGE
from lastgood.errors import BadRequest, NotFound, OutsideWindow
from lastgood.repair.deleted import last_contents
from lastgood.repair.outcome import Leave
from lastgood.repair.protocols import RepairClient, RepairHandle
from lastgood.repair.saved import Saved, check_size
from lastgood.repair.thinning import JUMP, ThinningCheck
from lastgood.requests import GetData, ListVersions, LogState

NULL: Final = b"null"
START_BYTES: Final = 16 << 10
PAGE_BYTES: Final = 2 << 20  # of the states in one answer
DATING_SPACES: Final = 8  # in which the time of a label is looked up
Place: TypeAlias = tuple[int, int]  # offset and length in a `Spool`


class Codec(Protocol):
    """A module that compresses, such as `zlib`."""

    def compress(self, piece: bytes | memoryview, level: int, /) -> bytes: ...
    def decompress(self, piece: bytes, /) -> bytes: ...


class Spool:
    """Temporary file of compressed pieces. Consecutive states are nearly equal, so they take little room."""

    def __init__(self, codec: Codec = zlib, file: IO[bytes] | None = None) -> None:
        self._codec = codec
        self._file = file or TemporaryFile(prefix="lastgood-repair-")  # noqa: SIM115

    def put(self, piece: bytes | memoryview) -> Place:
        return self._file.seek(0, os.SEEK_END), self._file.write(self._codec.compress(piece, 1))

    def get(self, place: Place) -> bytes:
        self._file.seek(place[0])
        return self._codec.decompress(self._file.read(place[1]))

    def close(self) -> None:
        self._file.close()


@dataclass(frozen=True)
class FixedMoment:
    """A moment as nodes are told it. `time`: None for a snapshot, an update or a version. `taken`: for a
    snapshot or an update of many spaces, its time, which applies to the spaces that did not exist yet."""

    text: str
    time: datetime | None
    taken: FixedMoment | None = None

    @classmethod
    async def of(cls, store: RepairClient, given: str | int | datetime | timedelta) -> FixedMoment:
        """Fixes a time such as "10m ago", so that it is the same for all spaces."""
        text = await store.moment_text(given)
        try:
            return cls(text, None if text.isdigit() else datetime.fromisoformat(text.rpartition("=")[2]))
        except ValueError:
            return cls(text, None)

    @property
    def as_time(self) -> FixedMoment | None:
        return self if self.time else self.taken

    async def dated(self, store: RepairClient, names: Sequence[str]) -> FixedMoment:
        """Finds `taken` from the first of these spaces, if their snapshots agree."""
        times = set[str]()
        for name in names[:DATING_SPACES] if self.text.startswith(("@", "update:")) else ():
            with suppress(NotFound, OutsideWindow):
                space = await store._plain_handle(await store.space_info(name))
                if (snapshot := (await space.moment(self.text)).snapshot) is not None:
                    times.add((await space.get_snapshot(snapshot)).created)
        if len(times) != 1:
            return self
        return FixedMoment(self.text, None, await FixedMoment.of(store, datetime.fromisoformat(times.pop())))

    async def version(
        self, space: RepairHandle, info: SpaceInfo, *, or_before: bool, was_shared: bool = False
    ) -> Version | None:
        """Finds the version that the name had; None if it referred to no space. For a space that was deleted at that
        time and has been restored, finds the version at its deletion. `was_shared`: another space may have had the
        name in the meantime. Raises Leave, Refused."""
        is_newer = self.time is not None and datetime.fromisoformat(info.created) > self.time
        try:
            if self.time is not None:
                return await Version.read(space, self.text, is_newer=is_newer)
            found = await space.moment(self.text)
        except NotFound:
            if self.time is not None:
                return None if is_newer else await own_version(space, info, self.time, or_before=or_before)
            if self.taken and await self.taken.lacks(space, info):
                return await self.taken.version(space, info, or_before=or_before, was_shared=was_shared)
            raise
        except OutsideWindow as error:
            if is_newer:  # version numbers would refer to the wrong space, so only another time can help
                has_earlier = or_before and error.before_lvc is not None
                earlier = await self._earlier_predecessor(space) if has_earlier else None
                return earlier or Version(0, 1, predecessor_at=self.text)
            if error.before_lvc is None:
                raise
            if not or_before:
                raise Leave(f"{error.detail} (--or-before uses the earlier one)") from None
            if self.time is not None and was_shared:  # the nearest state may be that of another space
                return await own_version(space, info, self.time, or_before=True)
            return (await Version.read(space, f"lvc:{error.before_lvc}"))._replace(is_approximate=True)
        return Version(found.lvc, found.size, snapshot=found.snapshot, made=found.at)

    async def _earlier_predecessor(self, space: RepairHandle) -> Version | None:
        """Thinning retains the state at the beginning of each minute, hour or day."""
        if self.time is None:
            return None
        minute = self.time.astimezone(UTC).replace(second=0, microsecond=0)
        for time in (minute, minute.replace(minute=0), minute.replace(hour=0, minute=0)):
            try:
                return (await Version.read(space, time.isoformat(), is_newer=True))._replace(is_approximate=True)
            except NotFound:  # the nearest earlier state is the empty one with which it was created
                return Version(0, 0, predecessor_at=self.text, is_approximate=True)
            except OutsideWindow:
                continue
        return None

    async def lacks(self, space: RepairHandle, info: SpaceInfo) -> bool:
        """Returns whether a space is known not to have had its name at this time."""
        if self.time is not None and datetime.fromisoformat(info.created) > self.time:
            return True
        try:
            return (await Version.read(space, self.text)).predecessor_at is not None
        except (NotFound, OutsideWindow) as error:
            return isinstance(error, NotFound)


async def own_version(space: RepairHandle, info: SpaceInfo, time: datetime, *, or_before: bool) -> Version:
    """Finds the version of a space at a time at which its name may not have led to it. Raises Leave, Refused."""
    low = 0
    high = info.lvc
    while low < high:
        middle = (low + high + 1) // 2
        if await _is_known_later(space, middle, time):
            high = middle - 1
        else:
            low = middle
    return await FixedMoment(f"lvc:{low}", None).version(space, info, or_before=or_before) or Version(0, 0)


async def _is_known_later(space: RepairHandle, lvc: int, time: datetime) -> bool:
    """A version that has been thinned away takes the time of the nearest retained one before it."""
    for version in await space.store.ask(ListVersions(space=space.name, before=lvc + 1, limit=1)):
        if version.lvc == lvc:
            return datetime.fromisoformat(version.at) > time
    try:
        made_at = (await space.moment(f"lvc:{lvc}")).at
    except OutsideWindow as error:
        return bool(error.before_lvc) and await _is_known_later(space, error.before_lvc or 0, time)
    if made_at is None:
        raise Leave("it was deleted and restored, and its version at the deletion is no longer known")
    return datetime.fromisoformat(made_at) > time


class Version(NamedTuple):
    """A version of a space. `start`: its first bytes, if they were read. `made`: when, if that was asked for.
    `predecessor_at`: for a version of a deleted space with the same name, the time by which it can be read.
    `is_approximate`: it is the nearest retained version before the requested one."""

    lvc: int
    size: int
    start: bytes = b""
    snapshot: int | None = None
    made: str | None = None
    predecessor_at: str | None = None
    is_approximate: bool = False

    @property
    def own_lvc(self) -> int:
        """The version of the current space, which is 0 if that did not exist yet."""
        return 0 if self.predecessor_at else self.lvc

    @classmethod
    async def read(cls, space: RepairHandle, at: str, *, is_newer: bool = False) -> Version:
        """Reads a small state along with its version, so that the node has to rebuild it only once."""
        found = await space.store.ask(GetData(space=space.name, at=at, length=START_BYTES))
        is_predecessor = is_newer or found.uid not in (None, space.uid)
        return cls(found.lvc, found.size, found.data, predecessor_at=at if is_predecessor else None)

    async def content(self, space: RepairHandle) -> bytes:
        if len(self.start) == self.size:
            return self.start
        check_size(self.size)
        if self.predecessor_at:
            return (await space.read_version(at=self.predecessor_at)).data
        return await (space.read(at_lvc=self.lvc) if self.snapshot is None else space.read(snapshot=self.snapshot))


@dataclass(frozen=True, slots=True)
class PastStates:
    """All that the user's code gets of one space, except `now`. `before`, `after`: contents. `steps`: JSON of some
    steps each, oldest first; None if they were not asked for. `deleted`: the time of deletion and the last content
    of each predecessor. `is_thinned`: steps are missing."""

    space: str
    spool: Spool
    before: Place
    after: Place
    steps: list[Place] | None
    deleted: list[tuple[str, Place]]
    is_thinned: bool = False

    def states(self) -> list[Saved | None]:
        """Returns the states before and after, followed by those of the deleted spaces."""
        places = self.before, self.after, *(place for _, place in self.deleted)
        return [Saved(content) if content else None for content in map(self.spool.get, places)]

    def line(self, states: Sequence[Saved | None], now: Saved) -> Iterator[bytes]:
        """Yields the JSON of the case in pieces. `states`: the result of `states`."""
        before, after, *last_states = (NULL if state is None else state.json for state in states)
        yield b'{"space":"%b","before":%b,"after":%b,"now":%b' % (self.space.encode(), before, after, now.json)
        deleted = [{"at": at, "state": Raw(json)} for (at, _), json in zip(self.deleted, last_states, strict=True)]
        yield b',"deleted":%b' % msgspec.json.encode(deleted)
        if self.steps is not None:
            yield b',"steps":['
            for number, place in enumerate(self.steps):
                if number:
                    yield b","
                yield self.spool.get(place)
            yield b"]"
        yield b"}"


async def read_past(
    space: RepairHandle,
    spool: Spool,
    first: Version | None,
    last: Version | None,
    predecessors: Sequence[DeletedSpace],
    *,
    steps: bool,
) -> PastStates:
    """Reads the states from version `first` to `last`. Raises Leave, Refused."""
    before, after = [spool.put(b"" if one is None else await one.content(space)) for one in (first, last)]
    deleted = [(at, spool.put(content)) async for at, content in last_contents(space, predecessors)]
    past = PastStates(space.name, spool, before, after, [] if steps else None, deleted)
    past.states()  # refuses a database before its steps are read
    if past.steps is None or last is None:
        return past
    first_lvc = 0 if first is None else first.own_lvc
    thinning = ThinningCheck(space, first_lvc)
    async for some in _steps(space, thinning, first_lvc, last.lvc, last.size):
        past.steps.insert(0, spool.put(memoryview(msgspec.json.encode(some[::-1]))[1:-1]))
    return replace(past, is_thinned=thinning.has_found_any)


class Value(Struct, gc=False):
    """A `FieldValue` whose state is not decoded."""

    lvc: int
    at: str | None
    value: Raw = Raw(NULL)
    tx_id: str | None = None
    program: str | None = None


class _Log(Struct):
    values: list[Value]
    next: int | None


class _Step(Struct, gc=False):
    at: str | None
    saves: int
    program: str | None
    tx_id: str | None
    thinned: bool
    state: Raw


_log_of: Final = msgspec.json.Decoder(_Log).decode


async def values_between(
    space: RepairHandle, after: int, upto: int, state_bytes: int = 0
) -> AsyncIterator[list[Value]]:
    """Yields the different states that are kept between two versions, newest first, some at a time."""
    at: int | None = upto
    bound: int | None = after
    limit = min(PAGE, 1 + PAGE_BYTES // max(1, state_bytes))
    while at is not None and at > after:
        asked = LogState(space=space.name, from_=f"lvc:{at}", limit=min(limit, at - after), after=bound)
        try:
            log = _log_of((await space.store.door.ask(asked)).body)
        except BadRequest:
            if bound is None:
                raise
            bound = None  # nodes of 0.5.0 don't know it, and may look further back than is needed
            continue
        values = [one for one in log.values if one.lvc > after]
        if values:
            yield values
        at = log.next if len(values) == len(log.values) else None


async def _steps(
    space: RepairHandle, thinning: ThinningCheck, after: int, upto: int, state_bytes: int
) -> AsyncIterator[list[_Step]]:
    """Yields steps, newest first, some at a time. The saves of a step are known only with the step before it."""

    async def step(new: Value, old_lvc: int) -> _Step:
        is_thinned = await thinning.is_thinned(old_lvc, new.lvc, has_tx_id=new.tx_id is not None)
        return _Step(new.at, (new.lvc - old_lvc) % JUMP or 1, new.program, new.tx_id, is_thinned, new.value)

    waiting: list[Value] = []
    newest_lvc = after
    async for values in values_between(space, after, upto, state_bytes):
        newest_lvc = max(newest_lvc, values[0].lvc)
        if len(waiting := waiting + values) > 1:
            yield [await step(new, old.lvc) for new, old in pairwise(waiting)]
            del waiting[:-1]
    if waiting:
        yield [await step(waiting[0], after)]
    # Thinned saves that cancel each other out at the end of the period leave no step to mark.
    await thinning.is_thinned(newest_lvc, upto, has_tx_id=False)
