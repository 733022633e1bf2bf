"""Work of the archive's thread: writes deltas, merges and thins them, and rebuilds older states from them.

The deltas of a space wait in memory until their minute is over, because many together take a third of the room. After a
crash the undo window fills the gap: see `Archive.record`.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple, TypeVar

import zstandard

from lastgood_server.node.archive.deltas import (
    BrokenDelta,
    Chain,
    Delta,
    StateRef,
    TooLarge,
    delta_between,
    moved,
    whole,
)
from lastgood_server.node.archive.step import Back
from lastgood_server.node.archive.store import MINUTE_MS, Place, Store
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.node.pages.page_table import slot_of
from lastgood_server.wal.disk import Disk

WAITING_BYTES_MAX: Final = 256 << 10  # of one space
ALL_WAITING_BYTES_MAX: Final = 32 << 20
SLACK: Final = 8  # one part in this many of the file stays free for new deltas
HEAVY_BYTES: Final = 64 << 10  # more bytes of deltas per minute make long chains slow
WHOLE_EVERY: Final = 8  # a whole state is written when its deltas reach this multiple of its size
MERGED: Final = 32  # spaces whose deltas are merged in one go
LEAST_BYTES: Final = 4 << 20  # with less disk space the node keeps no archive
DAMAGE: Final = (sqlite3.Error, zstandard.ZstdError, struct.error, ValueError, OSError)

T = TypeVar("T")


class Pair(NamedTuple):
    """A state of a space, and the one recorded before it, which was current until `until_ms`; None if that one is not
    in memory."""

    newer: StateRef
    older: StateRef | None
    until_ms: int


class Past(NamedTuple):
    """An older state: these pages, and all others as in `base`."""

    base: StateRef
    lvc: int
    epoch: int
    size: int
    pages: dict[int, bytes]
    checksum: int = 0  # that it must have; 0 if none was recorded


class Waiting:
    """Deltas of one space that are not written yet, oldest first."""

    __slots__ = ("authors", "deltas", "nbytes")

    def __init__(self) -> None:
        self.deltas: list[Delta] = []
        self.authors: list[tuple[int, int]] = []  # see `Store.sign`
        self.nbytes = 0


class Archive:
    """The archive of one node. All calls run on one thread. If the disk or the file fails, no call raises: the archive
    starts empty again and increments `losses`."""

    def __init__(self, disk: Disk, path: str) -> None:
        self.losses = 0
        self.beginnings = 0  # how often the archive has started empty
        self.nbytes = 0  # of the file
        self.thinned = (0, 0)  # newest time before which per-second deltas were deleted, and the uid of that space
        self._disk, self._path = disk, path
        self._store: Store | None = None
        self._room = 0
        self._waiting: dict[int, Waiting] = {}
        self._waiting_bytes = 0
        self._unmerged: dict[int, int] = {}  # uid -> the minute of its newest delta
        # uid -> bytes of deltas since a state was written whole, and `until_ms` of the last of them
        self._heavy: dict[int, tuple[int, int]] = {}

    def _trying(self, work: Callable[[Store], T], otherwise: T) -> T:
        """Runs a task with the file, if there is one."""
        if self._store is None:
            return otherwise
        try:
            return work(self._store)
        except DAMAGE:
            self.losses += 1
            self.drop()
            return otherwise

    def drop(self) -> None:
        """Deletes the archive, which frees its disk space at once."""
        self.beginnings += 1
        self.close()
        for end in ("", "-wal", "-journal"):
            if self._disk.exists(self._path + end):
                self._disk.unlink(self._path + end)
        self.nbytes = 0

    @property
    def is_open(self) -> bool:
        """Whether anything has been written."""
        return self._store is not None

    def close(self) -> None:
        store, self._store = self._store, None
        self._waiting, self._waiting_bytes, self._unmerged, self._heavy = {}, 0, {}, {}
        if store is not None:
            with suppress(sqlite3.Error):
                store.close()

    # ------------------------------------------------------------ recording

    def record(self, pairs: list[Pair]) -> list[tuple[StateRef, Place | None]]:
        """Records the delta from each newer state to the older one. Returns the states without an older one, with the
        place of the state recorded last, which the undo window may still have."""
        return self._trying(lambda store: self._record(store, pairs), [])

    def _record(self, store: Store, pairs: list[Pair]) -> list[tuple[StateRef, Place | None]]:
        apart: list[tuple[StateRef, Place | None]] = []
        for newer, older, until_ms in pairs:
            if older is None:
                self._flush(store, newer.uid)
                apart.append((newer, store.newest(newer.uid)))
                store.begin(newer)
                store.sign(newer.uid, [(newer.lvc, newer.author)])
                continue
            try:
                delta = delta_between(newer, older, until_ms)
            except (RottenSlot, TooLarge):
                continue  # leaves a gap: older states are reachable only from snapshots
            self._keep(store, newer, older, delta)
        return apart

    def _keep(self, store: Store, newer: StateRef, older: StateRef, delta: Delta) -> None:
        uid, minute = older.uid, delta.until_ms // MINUTE_MS
        waiting = self._waiting.get(uid)
        if waiting is not None and (
            waiting.deltas[-1].until_ms // MINUTE_MS != minute or waiting.deltas[-1].newer_lvc != delta.lvc
        ):
            self._flush(store, uid)
            waiting = None
        if waiting is None:
            self._keep_whole(store, older, delta.until_ms)
            waiting = self._waiting[uid] = Waiting()
        nbytes = delta.nbytes
        waiting.deltas.append(delta)
        if newer.author != older.author:
            waiting.authors.append((newer.lvc, newer.author))
        waiting.nbytes += nbytes
        self._waiting_bytes += nbytes
        self._unmerged[uid] = minute
        if waiting.nbytes > WAITING_BYTES_MAX:
            self._flush(store, uid)
        while self._waiting_bytes > ALL_WAITING_BYTES_MAX:
            self._flush(store, next(iter(self._waiting)))

    def _keep_whole(self, store: Store, state: StateRef, until_ms: int) -> None:
        """Writes a whole state as a new starting point for another minute, if the deltas since the last one are
        large."""
        passed, before_ms = self._heavy.get(state.uid, (0, until_ms))
        if before_ms // MINUTE_MS != until_ms // MINUTE_MS and passed >= WHOLE_EVERY * state.size:
            del self._heavy[state.uid]
            with suppress(RottenSlot, TooLarge):
                store.add_whole(state.uid, whole(state, until_ms), before_ms)

    def _flush(self, store: Store, uid: int) -> None:
        waiting = self._waiting.pop(uid, None)
        if waiting is not None:
            self._waiting_bytes -= waiting.nbytes
            store.add(uid, waiting.deltas[::-1])
            store.sign(uid, waiting.authors)
            if waiting.nbytes > HEAVY_BYTES or uid in self._heavy:
                passed, _ = self._heavy.get(uid, (0, 0))
                self._heavy[uid] = passed + waiting.nbytes, waiting.deltas[-1].until_ms

    def flush(self) -> None:
        """Writes all waiting deltas, before a stop."""

        def work(store: Store) -> None:
            for uid in list(self._waiting):
                self._flush(store, uid)

        self._trying(work, None)

    # ------------------------------------------------------------ keeping it small

    def tidy(self, now_ms: int, room: int) -> bool:
        """Does a part of the due merging and thinning. Returns whether more is left. `room`: bytes that the archive may
        take now."""
        if room < LEAST_BYTES:
            if self._store is not None or self.nbytes:
                self.drop()
            return False
        if self._store is None:
            self._open()
        return self._trying(lambda store: self._tidy(store, now_ms, room), False)

    def _open(self) -> None:
        try:
            self._disk.open(self._path, create=True).close()  # private to the node's user, like all its files
            self._store = Store(self._path)
        except DAMAGE:
            self.losses += 1
            self.drop()

    def _tidy(self, store: Store, now_ms: int, room: int) -> bool:
        used, self.nbytes = store.sizes()
        self.thinned = max(((at_ms, uid) for uid, at_ms in store.thinned_ms.items()), default=(0, 0))
        if used > room and not store.thin(now_ms):
            store.commit()
            return False
        if self.nbytes > min(room, used + used // SLACK):
            store.give_back()
            return True
        due = list(islice((uid for uid, minute in self._unmerged.items() if minute < now_ms // MINUTE_MS), MERGED))
        for uid in due:
            del self._unmerged[uid]
            self._flush(store, uid)
            store.merge(uid, now_ms)
        if not due:
            store.commit()
        return bool(due)

    # ------------------------------------------------------------ looking back

    def around(self, uid: int, at_ms: int) -> tuple[Place | None, Place | None]:
        """See `Store.around`."""

        def work(store: Store) -> tuple[Place | None, Place | None]:
            self._flush(store, uid)
            return store.around(uid, at_ms)

        nothing: tuple[Place | None, Place | None] = (None, None)
        return self._trying(work, nothing)

    def newest(self, uid: int) -> Place | None:
        """See `Store.newest`."""

        def work(store: Store) -> Place | None:
            self._flush(store, uid)
            return store.newest(uid)

        return self._trying(work, None)

    def beside(self, uid: int, lvc: int) -> tuple[Place | None, Place | None]:
        """See `Store.beside`."""

        def work(store: Store) -> tuple[Place | None, Place | None]:
            self._flush(store, uid)
            return store.beside(uid, lvc)

        nothing: tuple[Place | None, Place | None] = (None, None)
        return self._trying(work, nothing)

    def author(self, uid: int, lvc: int) -> int:
        """See `Store.author`."""

        def work(store: Store) -> int:
            self._flush(store, uid)
            return store.author(uid, lvc)

        return self._trying(work, 0)

    def authors(self, uid: int, after: int, upto: int) -> list[tuple[int, int]]:
        """See `Store.authors`."""

        def work(store: Store) -> list[tuple[int, int]]:
            self._flush(store, uid)
            return store.authors(uid, after, upto)

        return self._trying(work, [])

    def reach(self, uid: int) -> list[int | None]:
        """See `Store.reach`."""

        def work(store: Store) -> list[int | None]:
            self._flush(store, uid)
            return store.reach(uid)

        return self._trying(work, [])

    def go_back(self, base: StateRef, lvc: int) -> Past | None:
        """Rebuilds the state of `lvc`; None if no chain of deltas leads there, or a checksum is wrong. Raises
        RottenSlot."""

        def read(page: int) -> memoryview:
            return base.heap.page(slot_of(base.leaves, page))

        def work(store: Store) -> Past | None:
            self._flush(store, base.uid)
            try:
                chain = store.chain(base, lvc)
                pages = chain.pages(read)
            except (LookupError, BrokenDelta, TooLarge):
                return None
            if chain.delta is None:
                return Past(base, lvc, base.epoch, base.size, {})
            if chain.is_from_nothing:
                absent = ((page, base.heap.zeros) for page, _, _ in moved(base.leaves, {}) if page not in pages)
                pages = {page: content for page, content in (*pages.items(), *absent) if content != read(page)}
            return Past(base, lvc, chain.delta.epoch, chain.delta.size, pages, chain.delta.checksum)

        return self._trying(work, None)

    def steps_back(self, base: StateRef, *, steps_max: int, bytes_max: int) -> list[Back]:
        """Returns the shortest deltas from `base` on, as far as the checksums are right. Raises RottenSlot."""

        def work(store: Store) -> list[Back]:
            self._flush(store, base.uid)
            now: dict[int, bytes] = {}
            found: list[Back] = []
            left = bytes_max

            def read(page: int) -> memoryview:
                return memoryview(now[page]) if page in now else base.heap.page(slot_of(base.leaves, page))

            for delta in islice(store.steps_from(base.uid, base.lvc), steps_max):
                chain = Chain(base.heap.page_size)
                chain.add(delta)
                try:
                    pages = chain.pages(read)
                except BrokenDelta:
                    break
                now |= pages
                author = store.author(base.uid, delta.newer_lvc)
                found.append(
                    Back(delta.newer_lvc, delta.newer_ms, None, delta.lvc, delta.size, list(pages.items()), author)
                )
                left -= found[-1].nbytes
                if left < 0:
                    break
            return found

        return self._trying(work, [])
