"""Copies an arena to its space in the cluster (commit), and back (load).

Only one arena may write to a space at a time. Each transaction requires the version that the one before left. So
another client's write causes a Conflict, and a rollback a StaleEpoch; the space never holds a mixture of two states.
After either, `load()` copies the content of the space into the arena.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from lastgood.answers import RolledBack, Snapshot, SpaceInfo, Written
from lastgood.api.operation import TX_BYTES_MAX, TX_RANGES_MAX
from lastgood.arena.errors import ArenaBusy, ArenaError
from lastgood.arena.history import LocalSnapshot, Table
from lastgood.arena.index import Position
from lastgood.arena.linked import HeldRanges, LinkedArena
from lastgood.errors import Conflict, StaleEpoch, TooLarge
from lastgood.files import in_parallel
from lastgood.files.hidden_spaces import Held, held_snapshot
from lastgood.loaded_states import Memory
from lastgood.space import READ_BYTES_MAX, Space

_LOAD_ATTEMPTS: Final = 5
_SEND_ATTEMPTS: Final = 5
_READS_AT_ONCE: Final = 16
_LEVEL_1_RANGES_MAX: Final = 1024


class Committed(msgspec.Struct, frozen=True):
    """Result of a commit: the space at `lvc` in `epoch` has what the arena had when the call began, or later.

    `pages` were sent, in `parts` transactions, each of them atomic; there is more than one only above 64 MiB.
    `waiting`: newer snapshots are still being sent (`commit(wait=False)`).
    """

    lvc: int
    epoch: int
    pages: int
    parts: int
    waiting: bool = False


class Loaded(msgspec.Struct, frozen=True):
    """Result of a load: the arena has what the space had at `lvc` in `epoch`. `snapshot` is that state, `pages` were
    copied."""

    lvc: int
    epoch: int
    pages: int
    snapshot: LocalSnapshot


class ArenaLink:
    """Sends and fetches the pages of one arena. Belongs to one event loop; does one commit or load at a time."""

    def __init__(self, arena: LinkedArena, space: Space) -> None:
        """Raises ValueError if the pages of the space have another size."""
        if space.page_size != arena.page_size:
            raise ValueError(
                f"the space has pages of {space.page_size} bytes, but the arena page size is {arena.page_size}"
            )
        self.arena = arena
        self.space = space
        self._memory = Memory(space, name=f"arena-{arena.owner:016x}-")
        self._lock = asyncio.Lock()
        self._sure = False
        """Whether the arena's position is surely that of the space: no transaction has an unknown outcome."""
        self._found: int | None = arena.mark
        """Mark with which the arena was opened, until it is known to belong to the state of the space."""
        self._from_files = arena.recovered is not None
        """Whether the memory has pages from files that no load has checked. Old files have no checksums."""
        self._sized = False
        self._behind: asyncio.Task[None] | None = None
        self._next: HeldRanges | None = None
        """Newest snapshot to send. It is taken when `commit` is called: later the memory may be in the middle of a
        change."""
        self._failure: BaseException | None = None

    # ------------------------------------------------------------ commit

    async def commit(self, wait: bool) -> Committed:
        """See `Arena.commit`."""
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure
        self._hold_next(self.arena.hold_for_commit())
        if wait:
            async with self._lock:
                return await self._commit()
        if self._behind is None:
            self._behind = asyncio.create_task(self._follow(), name="lastgood-arena")
        at = self.arena.position
        epoch = at.epoch if at is not None else self.space.epoch
        return Committed(lvc=at.lvc if at is not None else 0, epoch=epoch, pages=0, parts=0, waiting=True)

    async def _follow(self) -> None:
        """Sends the newest snapshot, until there is no newer one. The next call raises its error."""
        try:
            while self._next is not None:
                async with self._lock:
                    await self._commit()
        except Exception as error:
            self._failure = error
        finally:
            self._behind = None

    def _hold_next(self, held: HeldRanges) -> None:
        before, self._next = self._next, held
        if before is not None:
            self.arena.end_hold(before.number)

    async def _commit(self) -> Committed:
        """Sends the pending snapshot. A Conflict may be due to an earlier transaction of this arena that arrived
        late, so it tries again."""
        for _ in range(_SEND_ATTEMPTS - 1):
            position = await self._position()  # raises Conflict if somebody else has written
            with suppress(Conflict):
                return await self._send_next(position)
        return await self._send_next(await self._position())

    async def _send_next(self, position: Position) -> Committed:
        held, self._next = self._next, None
        if held is None:  # another call has sent it
            return Committed(lvc=position.lvc, epoch=position.epoch, pages=0, parts=0)
        try:
            done = await self._send_held(held, position)
        except BaseException:
            if self._next is None:  # other calls wait for it to be sent
                self._next = held
            else:
                self.arena.end_hold(held.number)
            raise
        self.arena.end_hold(held.number)
        return done

    async def _send_held(self, held: HeldRanges, position: Position) -> Committed:
        try:
            return await self._send_parts(held, position, TX_RANGES_MAX)
        except TooLarge as error:
            if "ranges, at most" not in str(error):
                raise
        # The cluster is at feature level 1. It may have taken the first parts.
        return await self._send_parts(held, await self._position(), _LEVEL_1_RANGES_MAX)

    async def _send_parts(self, held: HeldRanges, position: Position, ranges_max: int) -> Committed:
        arena = self.arena
        parts = transactions(held.pages_since(position.number), arena.page_size, ranges_max)
        for place, ranges in enumerate(parts):
            last = place == len(parts) - 1
            number = held.mark if last else position.number
            written = await self._send(position, ranges, held.table, f"{held.mark}-{place + 1}-{len(parts)}")
            self._sized = True
            position = Position(uid=self.space.uid, epoch=written.epoch, lvc=written.lvc, number=number)
            arena.note_committed(position)
        pages = sum(count for ranges in parts for _, count in ranges)
        return Committed(lvc=position.lvc, epoch=position.epoch, pages=pages, parts=len(parts))

    async def _send(self, position: Position, ranges: list[Range], table: Table, name: str) -> Written:
        arena = self.arena
        writes = [(first * arena.page_size, arena.frames_bytes(table, first, count)) for first, count in ranges]
        self._memory.lvc = position.lvc
        try:
            return await self._memory.write(writes, None if self._sized else arena.size, self._memory.epoch, name)
        except BaseException:  # a refusal too: somebody else has written
            self._sure = False
            raise

    # ------------------------------------------------------------ where the cluster is

    async def check(self) -> None:
        """Raises Conflict if somebody else has written to the space, StaleEpoch if it was rolled back."""
        async with self._lock:
            self._sure = False
            await self._position()

    async def _position(self) -> Position:
        """Returns the state that the cluster has of this arena.

        Raises Conflict if the space has content that the arena does not know.
        """
        known = self.arena.position
        if known is not None and self._sure:
            return known
        found = await self.space.info()
        if known is None:  # snapshot 0 is all zeros, as is a new or emptied space
            lvc = 0 if found.size else found.lvc
            known = Position(uid=found.uid, epoch=found.epoch, lvc=lvc, number=0)
        if found.uid != known.uid:
            raise Conflict(f"{self.space.name} now refers to another space (uid {found.uid}); call load() first")
        if found.epoch != self._memory.epoch:
            raise StaleEpoch(f"{self.space.name} was rolled back (epoch {found.epoch}); call load() first")
        if found.lvc != known.lvc:
            known = await self._own_write(known, found)
        self._sized = found.size == self.arena.size
        self._sure = True
        self._found = None
        self.arena.note_committed(known)
        return known

    async def _own_write(self, known: Position, found: SpaceInfo) -> Position:
        """Returns the present position, if a transaction of this arena made it whose answer was lost. Each one names
        the version before, so all since `known` are its own. Raises Conflict."""
        name = await self._memory.wrote(found.lvc)
        if name is None:
            raise Conflict(
                f"another client wrote to {found.name} (LVC {found.lvc}, the arena is at {known.lvc}); call load() "
                "first"
            )
        mark, part, parts = name.split("-")
        if self._found is not None and int(mark) > self._found:
            # The pages of that transaction are not in memory:
            # tests/unit/sdk/arena/test_link.py::test_files_of_an_earlier_time
            raise Conflict("the files are older than the cluster's state; call load() first")
        number = int(mark) if part == parts else known.number
        return Position(uid=found.uid, epoch=found.epoch, lvc=found.lvc, number=number)

    # ------------------------------------------------------------ load

    async def load(self) -> Loaded:
        """See `Arena.load`."""
        async with self._lock:
            found = await self.space._follow()
            if found.page_size != self.arena.page_size:
                raise ArenaError(
                    f"{found.name} has pages of {found.page_size} bytes, but the arena page size is "
                    f"{self.arena.page_size}"
                )
            if found.size > self.arena.size:
                raise ArenaError(f"{found.name} has {found.size} bytes, but the arena has {self.arena.size}")
            self._failure = None
            self._sure = False
            async with held_snapshot(self.space, None) as (source, held):
                known = self.arena.position
                same = known is not None and known.uid == source.uid and known.lvc <= source.lvc
                return await self._load(source, held, known if same and not self._from_files else None)

    async def _load(self, source: Snapshot, held: Held, known: Position | None) -> Loaded:
        """Copies all pages that have changed in the space or the arena since `known`; if that is None, all pages
        with content."""
        arena, fetched = self.arena, dict[int, bytes]()
        since, number = (known.lvc, known.number) if known is not None else (-1, -1)
        there = [page.page async for page in self.space.pages() if page.version > since]
        position = Position(uid=source.uid, epoch=self.space.epoch, lvc=source.lvc, number=0)
        for _ in range(_LOAD_ATTEMPTS):
            wanted = set(there).union(arena.changes_since(number).tolist()).difference(fetched)
            await self._fetch(held, np.array(sorted(wanted), dtype=np.int64), fetched)
            taken = arena.take_over(fetched, number, position)
            if taken is not None:
                self._sure = True
                self._found = None
                self._from_files = False
                self._sized = source.size == arena.size
                self._memory.knows(position.epoch, position.lvc)
                return Loaded(lvc=source.lvc, epoch=self.space.epoch, pages=len(fetched), snapshot=taken)
        raise ArenaBusy(f"the space kept changing during {_LOAD_ATTEMPTS} attempts to read it; pause the writers")

    async def _fetch(self, held: Held, pages: npt.NDArray[np.int64], fetched: dict[int, bytes]) -> None:
        """Reads `pages` of a snapshot, up to 1 MiB at a time. Pages beyond its end are zeros."""
        size = self.arena.page_size
        step = READ_BYTES_MAX // size
        pieces = [
            (first + at, min(step, count - at))
            for ranges in transactions(pages, size)
            for first, count in ranges
            for at in range(0, count, step)
        ]

        async def read(piece: Range) -> None:
            first, count = piece
            content = b""
            if first * size < held.snapshot.size:
                content = await held.space.read(first * size, count * size, snapshot=held.snapshot)
            content = content.ljust(count * size, b"\0")
            for at in range(count):
                fetched[first + at] = content[at * size : (at + 1) * size]

        await in_parallel(pieces, _READS_AT_ONCE, read)

    # ------------------------------------------------------------ life

    def went_back(self, back: RolledBack, to: Position) -> bool:
        """Notes that the program itself has put the arena back to `to`, together with the space.

        Returns False, and changes nothing, if the space went back to another version.
        """
        if back.epoch > self._memory.epoch and back.to_lvc == to.lvc:
            self._memory.knows(back.epoch, back.lvc)
            self.arena.note_committed(msgspec.structs.replace(to, epoch=back.epoch, lvc=back.lvc))
            self._sure = True
        return back.to_lvc == to.lvc

    def forget(self) -> None:
        """Notes that the arena has a state that must not be committed."""
        self._memory.forget()
        self._sure = False

    async def flush(self) -> None:
        """Waits until everything from `commit(wait=False)` is sent. Raises the error that stopped it."""
        while self._behind is not None:
            await asyncio.shield(self._behind)
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure


# ------------------------------------------------------------ from written pages to transactions


Range = tuple[int, int]
"""First page, and number of pages."""


def transactions(pages: npt.NDArray[np.int64], page_size: int, ranges_max: int = TX_RANGES_MAX) -> list[list[Range]]:
    """Groups `pages` (ascending, each once) into ranges, with one list for each transaction, in order.

    TX_RANGES_MAX is enough for any 64 MiB. With a lower `ranges_max`, the smallest gaps are sent too if that makes it a
    single transaction.
    """
    step = TX_BYTES_MAX // page_size
    ranges = _ranges(pages) if ranges_max < len(pages) <= step else []
    if len(ranges) > ranges_max:
        gaps = sorted((range(first + count, after) for (first, count), (after, _) in pairwise(ranges)), key=len)
        filled = gaps[: len(ranges) - ranges_max]
        if len(pages) + sum(map(len, filled)) <= step:
            pages = np.union1d(pages, [page for gap in filled for page in gap])
    parts = [_ranges(pages[at : at + step]) for at in range(0, len(pages), step)]
    return [part[at : at + ranges_max] for part in parts for at in range(0, len(part), ranges_max)]


def _ranges(pages: npt.NDArray[np.int64]) -> list[Range]:
    starts = np.concatenate(([0], np.flatnonzero(np.diff(pages) > 1) + 1))
    return list(zip(pages[starts].tolist(), np.diff(starts, append=len(pages)).tolist(), strict=True))
