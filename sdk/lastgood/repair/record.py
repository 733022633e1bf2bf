"""The record of a repair: lines of JSON in the space `repair.NAME`. This module owns their bytes: docs/format.md,
"Record of a repair". Golden file: tests/golden/sdk/repair-record.bin.

Each append has the condition that the record is as this run knows it. So of two runs only one can go on.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator
from typing import Final, NamedTuple, TypeAlias

import msgspec
from msgspec import Struct

from lastgood.connection.calls import if_there
from lastgood.errors import Conflict, NotFound, StaleEpoch, TooLarge
from lastgood.memento.frame import Memento, memento_size
from lastgood.names import is_space_name
from lastgood.repair.outcome import RepairFailed
from lastgood.repair.protocols import RepairClient, RepairHandle
from lastgood.requests import PutSpace

PREFIX: Final = "repair."
NAME_CHARS_MAX: Final = 100
HEAD: Final = b'{"lastgood":"repair","format":1}\n'
PIECE_BYTES: Final = 1 << 20  # read or appended at once, unless one line is longer


class _Line(Struct, tag_field="is", tag=str.lower, frozen=True):
    space: str


class Saving(_Line, frozen=True):
    """A save with this `tx_id` may follow version `lvc` of the space."""

    uid: int
    lvc: int
    tx_id: str


class Repaired(_Line, frozen=True):
    """Version `lvc` is the repair. `states`: see `pack_states`; empty if they were no longer kept."""

    uid: int
    lvc: int
    states: bytes


class Undone(_Line, frozen=True):
    """The repair was taken out again."""


class Unchanged(_Line, frozen=True):
    """The save that was announced has not happened, and never will."""


Line: TypeAlias = Saving | Repaired | Undone | Unchanged
line_of: Final = msgspec.json.Decoder(Line).decode


def check_name(name: str) -> None:
    """Raises ValueError for an invalid name of a repair."""
    if not is_space_name(name) or len(name) > NAME_CHARS_MAX:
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
        self.saving: dict[str, Saving] = {}
        self.repaired: dict[str, _Place] = {}
        self.undone: set[str] = set()

    @property
    def exists(self) -> bool:
        return self._size > 0

    async def load(self) -> None:
        """Raises RepairFailed if the space holds something else."""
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


async def _lines(space: RepairHandle, start: int, stop: int) -> AsyncIterator[bytes]:
    rest = b""
    for offset in range(start, stop, PIECE_BYTES):
        *whole, rest = (rest + await space.read(offset, min(PIECE_BYTES, stop - offset))).split(b"\n")
        for line in whole:
            yield line
    if rest:
        yield rest
