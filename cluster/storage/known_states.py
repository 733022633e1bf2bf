"""The state that the archive recorded last, for the spaces that changed lately. The next delta leads back to it."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from typing import Final

from lastgood_server.node.archive.deltas import SMALL_BYTES, Pair, StateRef, copy_of
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.undo.record import summary_of

KNOWN_BYTES_MAX: Final = 96 << 20  # for other spaces the undo window has that state
KNOWN_MS: Final = 300_000  # how long a state stays if its space does not change
TABLE_BYTES: Final = 12 << 10  # counted for a state that has a page table
COPY_BYTES: Final = 600  # counted for a copied state, beside its bytes
LARGE_LEAVES: Final = 4  # a state with more always stays: the undo log may have no room for one change of it


def _counted(state: StateRef) -> int:
    return TABLE_BYTES if state.copy is None else COPY_BYTES + len(state.copy)


def copied(state: StateRef) -> StateRef:
    """Returns a small state as a copy, and any other as it is."""
    if state.size <= SMALL_BYTES and state.copy is None:
        with suppress(RottenSlot):
            return state._replace(leaves={}, copy=copy_of(state.heap, state.leaves, state.size))
    return state


class KnownStates:
    """Known states by uid. Loop thread only, and only while no entry is half applied."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._states: OrderedDict[int, StateRef] = OrderedDict()  # newest last
        self._large: dict[int, StateRef] = {}
        self._nbytes = 0
        self._records = registry.book.followed

    def get(self, uid: int) -> StateRef | None:
        return self._states.get(uid) or self._large.get(uid)

    def put(self, state: StateRef) -> None:
        """Keeps the present state of a space."""
        self.pop(state.uid)
        if len(state.leaves) > LARGE_LEAVES:
            self._large[state.uid] = state
            return
        self._states[state.uid], self._records[state.uid] = state, []
        self._nbytes += _counted(state)
        self._keep_bound()

    def _keep_bound(self) -> None:
        while self._nbytes > KNOWN_BYTES_MAX and len(self._states) > 1:
            self.pop(next(iter(self._states)))

    def pop(self, uid: int) -> None:
        self._large.pop(uid, None)
        self._records.pop(uid, None)
        if (state := self._states.pop(uid, None)) is not None:
            self._nbytes -= _counted(state)

    def clear(self) -> None:
        for kept in (self._states, self._large, self._records):
            kept.clear()
        self._nbytes = 0

    def expire(self, now_ms: int) -> None:
        """Drops the states of spaces that rest, or have gone."""
        self._keep_bound()
        while self._states and next(iter(self._states.values())).at_ms < now_ms - KNOWN_MS:
            self.pop(next(iter(self._states)))
        for uid in [uid for uid in self._large if uid not in self._registry.by_uid]:
            self.pop(uid)

    def after_small_saves(self, uid: int) -> Pair | None:
        """Keeps the present state of a small space that only transactions have changed, and returns it with the known
        one. Freezes no table and reads no undo log. None for any other space."""
        older, records = self._states.get(uid), self._records.get(uid)
        if older is None or not records:
            return None
        lvc, epoch, at_ms, size, author = last = summary_of(records[-1])
        first = last if len(records) == 1 else summary_of(records[0])
        if first[0] != older.lvc + 1 or epoch != older.epoch or size > SMALL_BYTES:  # a rollback raises the epoch
            return None
        spaces = self._registry.spaces
        if (space := spaces.objects.get(uid)) is not None and space.lvc == lvc:
            leaves = space.table.leaves
        elif (packed := spaces.packed(uid)) is not None and packed.row.lvc == lvc:
            leaves = packed.leaves()
        else:
            return None
        try:
            copy = copy_of(older.heap, leaves, size)
        except RottenSlot:
            return None
        newer = self._states[uid] = StateRef(uid, older.name, lvc, epoch, size, at_ms, older.heap, {}, author, copy)
        self._states.move_to_end(uid)
        self._nbytes += COPY_BYTES + size - _counted(older)
        records.clear()
        return Pair(newer, older, max(older.at_ms, first[2] - 1))
