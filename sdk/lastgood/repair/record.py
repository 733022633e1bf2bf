"""The record of a repair: lines of JSON in the space `repair.NAME`. This module owns their bytes: docs/format.md,
"Record of a repair". Golden file: tests/golden/sdk/repair-record.bin.

Each append has the condition that the record is as this run knows it. So of two runs only one can go on.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from lastgood.api.events import NAMED
from lastgood.connection.calls import if_there
from lastgood.errors import Conflict, NotFound, StaleEpoch, TooLarge
from lastgood.memento.frame import Memento, memento_size
from lastgood.names import is_simple_name
from lastgood.repair.outcome import RepairFailed
from lastgood.repair.protocols import RepairClient, RepairHandle
from lastgood.requests import PutSpace

PREFIX: Final = "repair."
NAME_CHARS_MAX: Final = 100
HEAD: Final = b'{"lastgood":"repair","format":1}\n'
PIECE_BYTES: Final = 1 << 20  # read or appended at once, unless one line is longer
RUNS_MAX: Final = 16  # the most recent runs, which the history shows
RUNS_BYTES_MAX: Final = 32 << 10
_RUNS: Final = b',"runs":'
_TimeMs = Annotated[int, Meta(gt=0, lt=1 << 47)]


class _Line(Struct, tag_field="is", tag=str.lower, frozen=True):
    space: str


class Saving(_Line, frozen=True, omit_defaults=True):
    """A save with this `tx_id` may follow version `lvc` of the space."""

    uid: int
    lvc: int
    tx_id: str
    period: str = ""


class Repaired(_Line, frozen=True, omit_defaults=True):
    """Version `lvc` is the repair. `states`: see `pack_states`; empty if they were no longer kept. `period`: see
    `Window.period`; empty if it is unknown."""

    uid: int
    lvc: int
    states: bytes
    period: str = ""


class Undone(_Line, frozen=True):
    """The repair was taken out again."""


class Unchanged(_Line, frozen=True):
    """The save that was announced has not happened, and never will."""


Line: TypeAlias = Saving | Repaired | Undone | Unchanged
line_of: Final = msgspec.json.Decoder(Line).decode


class RunSummary(Struct, frozen=True):
    """A run that has changed spaces. `lvc`: a version of the record that it wrote, which identifies its author.
    `named`: its first few spaces."""

    is_undo: bool
    began_ms: _TimeMs
    at_ms: _TimeMs
    lvc: Annotated[int, Meta(gt=0, lt=1 << 62)]
    spaces: int
    named: list[str]


def with_runs(raw: bytes, runs: list[RunSummary]) -> bytes:
    """Adds the runs to an encoded line, as its last member. Nodes find them there without reading the whole line."""
    return b"%b%b%b}\n" % (raw.removesuffix(b"}\n"), _RUNS, msgspec.json.encode(runs)) if runs else raw


def runs_in(tail: bytes) -> list[RunSummary]:
    """Returns the runs that the end of a line or a record lists, if any."""
    _, is_listed, listed = tail[-RUNS_BYTES_MAX:].rpartition(_RUNS)
    try:
        runs = msgspec.json.decode(listed.partition(b"\n")[0][:-1], type=list[RunSummary]) if is_listed else []
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return []
    return runs[-RUNS_MAX:]


def check_name(name: str) -> None:
    """Raises ValueError for an invalid name of a repair."""
    if not is_simple_name(name) or len(name) > NAME_CHARS_MAX:
        raise ValueError(
            f"{name!r:.120} is not a valid repair name; use up to {NAME_CHARS_MAX} letters, digits, '.', '_' or '-'"
        )


def encoded(line: Line) -> bytes:
    return msgspec.json.encode(line) + b"\n"


def pack_states(old: Memento, new: Memento) -> bytes:
    """Packs the states before and after a repair. They are not JSON, which would lose their types."""
    return zlib.compress(bytes(old) + bytes(new))


def unpack_states(states: bytes) -> tuple[bytes, bytes]:
    both = zlib.decompress(states)
    middle = memento_size(both)
    return both[:middle], both[middle:]


class _Place(NamedTuple):
    offset: int
    length: int


class Record:
    """`saving`: spaces whose last line announces a save. `repaired`: where the line of each repaired space is."""

    def __init__(self, store: RepairClient, name: str) -> None:
        self._store, self._name = store, PREFIX + name
        self._space: RepairHandle | None = None
        self._size = self._lvc = 0
        self._waiting: list[Line] = []
        self._added = self._written = 0  # lines of this run
        self._failed: BaseException | None = None
        self._lock = asyncio.Lock()
        self._earlier_runs: list[RunSummary] = []
        self._run: RunSummary | None = None
        self._clock_offset_s = 0.0  # from the event loop's time to the cluster's
        self.saving: dict[str, Saving] = {}
        self.repaired: dict[str, _Place] = {}
        self.undone: set[str] = set()

    @property
    def exists(self) -> bool:
        return self._size > 0

    @property
    def spaces(self) -> list[str]:
        """The sorted names of all spaces that the repair has changed or may have changed."""
        return sorted({*self.repaired, *self.saving, *self.undone})

    @property
    def run_lvc(self) -> int | None:
        """Identifies this run, once it has changed a space."""
        return None if self._run is None else self._run.lvc

    def continue_undo(self, run_lvc: int | None) -> None:
        """Counts further changes as part of that undo, unless another run has followed it. Requires `load`."""
        if self._earlier_runs and self._earlier_runs[-1].is_undo and self._earlier_runs[-1].lvc == run_lvc:
            self._run = self._earlier_runs.pop()

    def now(self) -> datetime:
        """Returns the time of the cluster that stores the record. Requires `load`."""
        return datetime.fromtimestamp(asyncio.get_running_loop().time() + self._clock_offset_s, UTC)

    async def load(self) -> None:
        """Raises RepairFailed if the space holds something else."""
        now = datetime.fromisoformat(await (await self._store.home(self._name)).moment_text(timedelta()))
        self._clock_offset_s = now.timestamp() - asyncio.get_running_loop().time()
        info = await if_there(self._store.space_info(self._name))
        if info is None:
            return
        self._space, self._lvc = await self._store._plain_handle(info), info.lvc
        if info.size and await self._space.read(0, len(HEAD)) != HEAD:
            raise RepairFailed(f"space {self._name} is not a repair record that this release can read")
        self._size = len(HEAD) if info.size else 0
        async for raw in _lines(self._space, self._size, info.size):
            try:
                self._note(line_of(raw), len(raw) + 1)
                self._earlier_runs = runs_in(raw) or self._earlier_runs
            except msgspec.MsgspecError as error:
                raise RepairFailed(
                    f"space {self._name} has an invalid repair record at offset {self._size}: {error}"
                ) from None

    def _note(self, line: Line, nbytes: int) -> None:
        self.saving.pop(line.space, None)
        if isinstance(line, Saving):
            self.saving[line.space] = line
        elif isinstance(line, Repaired):
            self.repaired[line.space] = _Place(self._size, nbytes)
            self.undone.discard(line.space)
        elif isinstance(line, Undone):
            self.repaired.pop(line.space, None)
            self.undone.add(line.space)
        self._size += nbytes

    async def repair_of(self, name: str) -> Repaired:
        """Reads the line of a repaired space."""
        return msgspec.json.decode(await (await self._opened()).read(*self.repaired[name]), type=Repaired)

    async def _opened(self) -> RepairHandle:
        if self._space is None:
            info = await self._store.ask(PutSpace(space=self._name))
            self._space = await self._store._plain_handle(info)
        return self._space

    async def add(self, line: Line) -> None:
        """Appends a line, with those that other tasks add meanwhile. Raises RepairFailed if another run has written,
        and errors of `Space.tx`. After an error it appends nothing more."""
        self._waiting.append(line)
        number = self._added = self._added + 1
        async with self._lock:
            while self._written < number:
                if self._failed is not None:
                    raise self._failed
                try:
                    await self._append()
                except BaseException as error:
                    self._failed = error
                    raise

    async def _append(self) -> None:
        space, head = await self._opened(), b"" if self._size else HEAD
        raws = [encoded(self._waiting[0])]
        for raw in map(encoded, self._waiting[1:]):
            if sum(map(len, raws)) + len(raw) > PIECE_BYTES:
                break
            raws.append(raw)
        self._count(self._waiting[: len(raws)])
        raws[-1] = with_runs(raws[-1], [*self._earlier_runs, *filter(None, [self._run])][-RUNS_MAX:])
        try:
            self._lvc = (await space.tx([(self._size, head + b"".join(raws))], if_lvc=self._lvc)).lvc
        except (Conflict, StaleEpoch):
            raise RepairFailed(f"another run of this repair is under way: it has written to {self._name}") from None
        except (NotFound, TooLarge) as error:  # must not pass for a reason to leave one space
            raise RepairFailed(f"the record {self._name} can't be written: {error}") from None
        self._size += len(head)
        for raw in raws:
            self._note(self._waiting.pop(0), len(raw))
        self._written += len(raws)

    def _count(self, lines: list[Line]) -> None:
        """Adds the changed spaces among these lines to the summary of this run."""
        for line in lines:
            if isinstance(line, Repaired | Undone):
                now_ms = round(self.now().timestamp() * 1000)
                run = self._run or RunSummary(isinstance(line, Undone), now_ms, now_ms, self._lvc + 1, 0, [])
                self._run = replace(run, at_ms=now_ms, spaces=run.spaces + 1, named=[*run.named, line.space][:NAMED])


async def _lines(space: RepairHandle, start: int, stop: int) -> AsyncIterator[bytes]:
    rest = b""
    for offset in range(start, stop, PIECE_BYTES):
        *whole, rest = (rest + await space.read(offset, min(PIECE_BYTES, stop - offset))).split(b"\n")
        for line in whole:
            yield line
    if rest:
        yield rest
