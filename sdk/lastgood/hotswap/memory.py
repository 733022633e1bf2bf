"""Keeps the state of a host in an arena: its versions work on the arena's memory, and good ticks are local snapshots.

A version on probation works on a copy, so the arena and its space stay as they were at the switch until it is
confirmed.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from lastgood.answers import Rollback, Update
from lastgood.arena.errors import ArenaError
from lastgood.arena.index import Position
from lastgood.arena.link import ArenaLink
from lastgood.arena.linked import LinkedArena
from lastgood.errors import Conflict, StaleEpoch
from lastgood.hotswap.core import InCharge, check_invariant
from lastgood.hotswap.lineage import Lineage
from lastgood.hotswap.loading import Code
from lastgood.hotswap.state_sync import Saved, StateSync, last_rollback
from lastgood.hotswap.swap import Swap
from lastgood.memento import Unsavable

if TYPE_CHECKING:
    from lastgood.hotswap.base import BaseHost


class MemoryCodec:
    """Copies states that are blocks of memory. Its mementos are plain bytes, which may be larger than others."""

    def __init__(self, size: int) -> None:
        self._size = size

    def pack(self, state: Any) -> Any:
        """Returns a copy, with zeros at its end up to the size of the arena. Raises Unsavable."""
        try:
            copy = memoryview(state).tobytes()
        except TypeError:
            raise Unsavable(f"a state in an arena must be bytes, not a {type(state).__name__}") from None
        if len(copy) > self._size:
            raise Unsavable(f"the state has {len(copy)} bytes, but the arena has {self._size}")
        return copy.ljust(self._size, b"\0")

    def unpack(self, memento: Any) -> Any:
        return memoryview(bytearray(memento))

    def _as_memory(self, state: Any) -> Any:
        """Makes writable memory of the arena's size from what `migrate` returned, as from `new_state`."""
        is_flat = isinstance(state, memoryview) and (state.format, state.shape) == ("B", (self._size,))
        return state if is_flat and not state.readonly else self.unpack(self.pack(state))


class MemorySync(StateSync):
    """Loads, saves and checks the state of one host in an arena."""

    def __init__(self, host: BaseHost[Any], arena: LinkedArena, link: ArenaLink, every_s: float) -> None:
        super().__init__(host, link.space, every_s)
        self._arena = arena
        self._link = link
        self._at_switch: Position | None = None
        """State of the space at the last switch."""

    def _own(self, state: Any) -> None:
        """Copies a state into the arena. Writes only pages that differ, because all written ones are sent."""
        size = self._arena.page_size
        live, new = (np.frombuffer(memory, np.uint8).reshape(-1, size) for memory in (self._arena.memory, state))
        changed = np.flatnonzero((live != new).any(axis=1))
        live[changed] = new[changed]

    # ------------------------------------------------------------ saving

    async def _put(self, saved: Saved, limit_s: float | None = None) -> int:
        self._own(saved.memento)
        self._arena.snapshot()
        lvc: int = (await self.ask(lambda: self._link.commit(True), limit_s)).lvc
        return lvc

    async def _capture(self, charge: InCharge) -> None:
        await self.ask(lambda: self._link.commit(False))

    async def _send(self, saved: Saved) -> None:
        await self.ask(self._link.flush)
        now = await self.ask(self.room.info)
        if now.epoch != self._position.epoch:
            raise StaleEpoch("it was rolled back")
        if now.lvc != self._position.lvc:
            await self.ask(self._link.check)  # it may be a commit by the program itself

    @property
    def _position(self) -> Position:
        position = self._arena.position
        if position is None:
            raise RuntimeError("the arena was neither committed nor loaded")
        return position

    async def _get(self) -> Saved | None:
        """Loads the state of the space into the arena, unless the arena has a newer state from a killed process."""

        async def get() -> int:
            now, known = await self.room.store.settled(self.room.name), self._arena.position
            # Another epoch: the space was rolled back, perhaps from a version that was never confirmed.
            same = known is None or (known.uid, known.epoch) == (now.uid, now.epoch)
            if same and not self.begun and self._arena.recovered is not None:
                with suppress(StaleEpoch, Conflict):
                    await self._link.commit(True)
                    return (await self.room.info()).size
            await self._link.load()
            return (await self.room.info()).size

        return Saved(self._arena.memory, None) if await self.ask(get) else None

    async def mark(self, swap: Swap, memento: Any, limit_s: float) -> int:
        lvc = await super().mark(swap, memento, limit_s)
        self._at_switch = self._position
        return lvc

    def confirmed(self, swap: Swap, memento: Any, update: Update) -> None:
        super().confirmed(swap, memento, update)
        self._host._charge = self._in_arena(self._host._charge)  # it has made ticks since `save_new`
        self._good = Saved(self._arena.memory, None)
        self.holds(self._host._charge)

    def not_confirmed(self) -> None:
        if self._good is not None:
            self.adopted(self._host._charge._replace(state=self._good.memento))

    def adopted(self, old: InCharge) -> InCharge:
        self._held(old := self._in_arena(old))
        return old

    def _in_arena(self, charge: InCharge) -> InCharge:
        self._own(charge.state)
        return charge._replace(state=self._arena.memory)

    def went_back(self, update: Update) -> None:
        if update.rollback is not None and self._at_switch is not None:
            self._link.went_back(update.rollback, self._at_switch)

    # ------------------------------------------------------------ watching

    def _held(self, charge: InCharge) -> None:
        if charge.state is self._arena.memory:
            try:
                self._arena.snapshot()
            except ArenaError as error:
                self.tell_save(error)

    def _restore(self, charge: InCharge) -> None:
        self._arena.rollback()

    def tick_raised(self, charge: InCharge, error: Exception) -> None:
        """Counts the failure, and takes back what the tick has written."""
        if self._is_new(charge):
            super().tick_raised(charge, error)
        else:
            self.failed(charge, error)
            self._restore(charge)

    # ------------------------------------------------------------ going back

    async def _follow(self, why: str) -> None:
        left, at_switch = self._position, self._at_switch

        async def look() -> Rollback | None:
            await self.room._follow()
            return await last_rollback(self.room, left.epoch)

        async with self._host._ticking:  # the memory changes in place
            back = await self.ask(look)
            if (
                back is not None
                and at_switch is not None
                and self._is_ours(back)
                and self._link.went_back(back, at_switch)
            ):
                return
            before = self._arena.snapshot()
            try:
                self._take_over(await self._get() or Saved(None, None), back, why)
            except BaseException:
                self._link.forget()  # the game continues with its old state, which must not be saved
                self._arena.note_committed(left)  # not after a restart either
                self._arena.rollback(before)
                raise

    def _install(self, code: Code, saved: Saved, then: Lineage | None = None) -> None:
        charge = InCharge(code, self._arena.memory, then or self._host._charge.lineage)
        check_invariant(charge)
        self._host._charge, self._good = charge, Saved(charge.state, None)
