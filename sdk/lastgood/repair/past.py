"""Reads the past of a space for a repair, and keeps it in a temporary file until the space is saved."""

from __future__ import annotations

import os
import zlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from tempfile import TemporaryFile
from typing import Final, NamedTuple, Protocol, TypeAlias

import msgspec
from msgspec import Raw, Struct

from lastgood.connection.calls import PAGE
from lastgood.errors import BadRequest, NotFound, OutsideWindow
from lastgood.repair.outcome import Leave
from lastgood.repair.protocols import RepairClient, RepairHandle
from lastgood.repair.saved import Saved, check_size
from lastgood.requests import GetData, LogState

NULL: Final = b"null"
START_BYTES: Final = 16 << 10
PAGE_BYTES: Final = 2 << 20  # of the states in one answer
JUMP: Final = 1 << 40  # `lastgood recover` raises all versions by a multiple of this
Place: TypeAlias = tuple[int, int]  # offset and length in a `Spool`


class Codec(Protocol):
    """A module that compresses, such as `zlib`."""

    def compress(self, piece: bytes | memoryview, level: int, /) -> bytes: ...
    def decompress(self, piece: bytes, /) -> bytes: ...


class Spool:
    """Temporary file of compressed pieces. Consecutive states are nearly equal, so they take little room."""

    def __init__(self, codec: Codec = zlib) -> None:
        self._codec = codec
        self._file = TemporaryFile(prefix="lastgood-repair-")  # noqa: SIM115

    def put(self, piece: bytes | memoryview) -> Place:
        return self._file.seek(0, os.SEEK_END), self._file.write(self._codec.compress(piece, 1))

    def get(self, place: Place) -> bytes:
        self._file.seek(place[0])
        return self._codec.decompress(self._file.read(place[1]))

    def close(self) -> None:
        self._file.close()


@dataclass(frozen=True)
class FixedMoment:
    """A moment as nodes are told it. `time`: None for a snapshot, an update or a version."""

    text: str
    time: datetime | None

    @classmethod
    async def of(cls, store: RepairClient, given: str | int | datetime | timedelta) -> FixedMoment:
        """Fixes a time such as "10m ago", so that it is the same for all spaces."""
        text = await store.moment_text(given)
        try:
            return cls(text, None if text.isdigit() else datetime.fromisoformat(text.rpartition("=")[2]))
        except ValueError:
            return cls(text, None)

    async def version(self, space: RepairHandle, *, or_before: bool) -> Version | None:
        """Finds the version that the space had; None if it was made later. Raises Leave, Refused."""
        try:
            if self.time is not None:
                return await Version.read(space, self.text)
            found = await space.moment(self.text)
        except NotFound:
            if self.time is None:
                raise
            return None
        except OutsideWindow as error:
            if error.before_lvc is None:
                raise
            if not or_before:
                raise Leave(f"{error.detail} (--or-before uses the earlier one)") from None
            return await Version.read(space, f"lvc:{error.before_lvc}")
        return Version(found.lvc, found.size, snapshot=found.snapshot, made=found.at)


class Version(NamedTuple):
    """A version of a space. `start`: its first bytes, if they were read. `made`: when, if that was asked for."""

    lvc: int
    size: int
    start: bytes = b""
    snapshot: int | None = None
    made: str | None = None

    @classmethod
    async def read(cls, space: RepairHandle, at: str) -> Version:
        """Reads a small state along with its version, so that the node has to rebuild it only once."""
        found = await space.store.ask(GetData(space=space.name, at=at, length=START_BYTES))
        return cls(found.lvc, found.size, found.data)

    async def content(self, space: RepairHandle) -> bytes:
        if len(self.start) == self.size:
            return self.start
        check_size(self.size)
        return await (space.read(at_lvc=self.lvc) if self.snapshot is None else space.read(snapshot=self.snapshot))


@dataclass(frozen=True, slots=True)
class PastStates:
    """All that the user's code gets of one space, except `now`. `before`, `after`: contents. `steps`: JSON of some
    steps each, oldest first; None if they were not asked for."""

    space: str
    spool: Spool
    before: Place
    after: Place
    steps: list[Place] | None

    def states(self) -> list[Saved | None]:
        """Returns the states before and after."""
        return [Saved(content) if content else None for content in map(self.spool.get, (self.before, self.after))]

    def line(self, now: Saved) -> Iterator[bytes]:
        """Yields the JSON of the case in pieces."""
        before, after = (NULL if state is None else state.json for state in self.states())
        yield b'{"space":"%b","before":%b,"after":%b,"now":%b' % (self.space.encode(), before, after, now.json)
        if self.steps is not None:
            yield b',"steps":['
            for number, place in enumerate(self.steps):
                if number:
                    yield b","
                yield self.spool.get(place)
            yield b"]"
        yield b"}"


async def read_past(
    space: RepairHandle, spool: Spool, first: Version | None, last: Version, *, steps: bool
) -> PastStates:
    """Reads the states from version `first` to `last`. Raises Leave, Refused."""
    before, after = [spool.put(b"" if one is None else await one.content(space)) for one in (first, last)]
    past = PastStates(space.name, spool, before, after, [] if steps else None)
    past.states()  # refuses a database before its steps are read
    if past.steps is not None:
        async for some in _steps(space, 0 if first is None else first.lvc, last.lvc, last.size):
            past.steps.insert(0, spool.put(memoryview(msgspec.json.encode(some[::-1]))[1:-1]))
    return past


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


async def _steps(space: RepairHandle, after: int, upto: int, state_bytes: int) -> AsyncIterator[list[_Step]]:
    """Yields steps, newest first, some at a time. The saves of a step are known only with the step before it."""

    def steps(values: list[Value]) -> list[_Step]:
        return [
            _Step(new.at, (new.lvc - old.lvc) % JUMP or 1, new.program, new.tx_id, new.value)
            for new, old in pairwise(values)
        ]

    waiting: list[Value] = []
    async for values in values_between(space, after, upto, state_bytes):
        if len(waiting := waiting + values) > 1:
            yield steps(waiting)
            del waiting[:-1]
    if waiting:
        yield steps([*waiting, Value(after, None)])
