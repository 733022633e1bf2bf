"""Work of the archive's thread: writes deltas, merges and thins them, and rebuilds older states from them.

The deltas of a space wait in memory until their minute is over, because many together take a third of the room. After a
crash the undo window fills the gap, or a new chain begins: see node/archive/store.py.
"""

from __future__ import annotations

import sqlite3
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Final, Literal, NamedTuple, TypeVar

import zstandard

from lastgood_server.node.archive import lookup
from lastgood_server.node.archive.deltas import (
    BrokenDelta,
    Chain,
    Delta,
    Pair,
    StateRef,
    delta_of,
    differences_between,
    encode,
    encode_small,
    pages_max,
)
from lastgood_server.node.archive.rebuild import Past, Rebuild
from lastgood_server.node.archive.step import Back
from lastgood_server.node.archive.store import DAYS, LARGE, MINUTE_MS, Place, Row, Store, TooLarge
from lastgood_server.node.pages.digest import Buffer
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.wal.disk import Disk

WAITING_BYTES_MAX: Final = 256 << 10  # of one space
ALL_WAITING_BYTES_MAX: Final = 64 << 20
SPACE_BYTES: Final = 600  # of memory for a space whose deltas wait, beside these
DELTA_BYTES: Final = 80  # and for each delta, beside its encoding
SLACK: Final = 8  # one part in this many of the file stays free for new deltas
HEAVY_BYTES: Final = 64 << 10  # more bytes of deltas per minute make long chains slow
WHOLE_EVERY: Final = 8  # a whole state is written when its deltas reach this multiple of its size
FLUSHED: Final = 128  # spaces whose deltas are written in one go
MERGED: Final = 32  # spaces whose deltas are merged in one go
LEAST_BYTES: Final = 4 << 20  # with less disk space the node keeps no archive
GAP_MS: Final = 2_000  # between two states that are further apart, some second has none
ANCHOR_BYTES_FEW: Final = 1 << 20  # a larger state becomes an anchor only while half of the room stays free
ANCHOR_BYTES_MAX: Final = 1 << 30  # to write more would keep the thread from all other spaces for too long
DAMAGE: Final = (sqlite3.Error, zstandard.ZstdError, struct.error, ValueError, OSError)
NOWHERE: Final[tuple[Place | None, Place | None]] = (None, None)

T = TypeVar("T")


class Loss(NamedTuple):
    """History that was lost before its time: that of a space, or with uid 0 of all. Times are 0 where open or
    unknown."""

    reason: Literal["gap", "no_room", "damaged"]
    uid: int = 0
    since_ms: int = 0
    until_ms: int = 0


class Room(NamedTuple):
    """Bytes that the archive may take in all, and that it may add on the disk for a short time."""

    nbytes: int
    free_bytes: int


class Waiting:
    """Deltas of one space and one minute that are not written yet, oldest first. They lead from `newest` to `lvc`."""

    __slots__ = ("authors", "checksums", "encoded", "gaps", "lvc", "minute", "nbytes", "newest", "until_ms")

    def __init__(self, oldest: StateRef, until_ms: int) -> None:
        self.newest, self.lvc, self.until_ms, self.minute = oldest, oldest.lvc, until_ms, until_ms // MINUTE_MS
        self.encoded: list[bytes] = []
        self.checksums: list[int] = []
        self.authors: list[tuple[int, int]] = []  # see `Store.sign`
        self.gaps: list[tuple[int, int]] = []  # see `Store.note_gaps`
        self.nbytes = SPACE_BYTES


def _checksum(state: StateRef) -> int:
    """Returns the checksum of a state, 0 if a page of it is rotten."""
    try:
        return state.checksum()
    except RottenSlot:
        return 0


class Archive:
    """The archive of one node. All calls run on one thread. If the disk or the file fails, no call raises: the archive
    starts empty again."""

    def __init__(self, disk: Disk, path: str) -> None:
        self.losses = 0  # how often history was lost before its time
        self.last_loss: Loss | None = None
        self.beginnings = 0  # how often the archive has started empty
        self.nbytes = 0  # of the file
        self.thinned = (0, 0)  # newest time before which per-second deltas were deleted, and the uid of that space
        self._disk, self._path = disk, path
        self._store: Store | None = None
        self._room = Room(0, 0)
        self._waiting: OrderedDict[int, Waiting] = OrderedDict()
        self._waiting_bytes = 0
        self._changed: dict[int, set[int]] = {}  # minute that is not written yet -> uids with deltas of it
        self._unmerged: OrderedDict[int, None] = OrderedDict()  # uids with deltas of completed minutes
        # uid -> bytes of deltas since a state was written whole, and `until_ms` of the last of them
        self._heavy: dict[int, tuple[int, int]] = {}

    def _trying(self, work: Callable[[Store], T], otherwise: T) -> T:
        """Runs a task with the file, if there is one."""
        if self._store is None:
            return otherwise
        try:
            return work(self._store)
        except DAMAGE:
            self.lose(Loss("damaged"))
            self.drop()
            return otherwise

    def lose(self, loss: Loss) -> None:
        """Counts a loss."""
        self.last_loss = loss
        self.losses += 1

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
        self._waiting_bytes = 0
        for kept in (self._waiting, self._changed, self._unmerged, self._heavy):
            kept.clear()
        if store is not None:
            with suppress(sqlite3.Error):
                store.close()

    # ------------------------------------------------------------ recording

    def meet(self, states: list[StateRef]) -> list[Place | None]:
        """Returns the state that was recorded last for the space of each of these, and records their authors."""

        def work(store: Store, state: StateRef) -> Place | None:
            self._flush(store, state.uid)
            store.sign(state.uid, [(state.lvc, state.author)])
            return store.newest(state.uid)

        return self._trying(lambda store: [work(store, state) for state in states], [None] * len(states))

    def record(self, pairs: list[Pair]) -> None:
        """Records the delta from each newer state to the older one. Without an older one, a chain begins."""
        self._trying(lambda store: self._record(store, pairs), None)

    def _record(self, store: Store, pairs: list[Pair]) -> None:
        small = []
        for newer, older, until_ms in pairs:
            if older is None:
                self._begin(store, newer, until_ms)
            elif newer.copy is not None and older.copy is not None:
                small.append((newer, older, until_ms))
            else:
                try:
                    self._record_delta(store, newer, older, until_ms)
                except (RottenSlot, TooLarge):
                    self._begin(store, newer, until_ms)
        for (newer, older, until_ms), delta in zip(small, encode_small(small) if small else (), strict=True):
            self._keep(store, newer, older, until_ms, *delta)
        while self._waiting_bytes > ALL_WAITING_BYTES_MAX:
            self._flush(store, next(iter(self._waiting)))

    def _record_delta(self, store: Store, newer: StateRef, older: StateRef, until_ms: int) -> None:
        """Raises RottenSlot, TooLarge."""
        delta, is_large = self._delta(store, newer, older, until_ms)
        if not is_large:
            self._keep(store, newer, older, until_ms, encode(delta), delta.checksum)
            return
        self._begin(store, older, 0, anchored=False)
        store.add(newer, _checksum(newer), Row.of(delta), LARGE)
        store.sign(newer.uid, [(newer.lvc, newer.author)])
        store.note_gaps(newer.uid, self._gaps(newer, until_ms))
        store.commit()

    def _delta(self, store: Store, newer: StateRef, older: StateRef, until_ms: int) -> tuple[Delta, bool]:
        """Makes a delta, and tells whether it is so large that it was stored in pieces. Raises RottenSlot, TooLarge."""
        pieces = differences_between(newer, older)
        delta, first = delta_of(newer, older, until_ms), list(islice(pieces, 2))
        if len(first) == 1:
            return delta._replace(differences=first[0]), False
        bytes_max = min(self._room.nbytes // 2, self._room.free_bytes)
        store.add_pieces(newer.uid, delta, chain((first.pop(0) for _ in range(2)), pieces), bytes_max=bytes_max)
        return delta, True

    def _gaps(self, newer: StateRef, until_ms: int) -> list[tuple[int, int]]:
        """Returns the time between two recorded states if it is a gap. One of more than a minute counts as a loss."""
        if newer.at_ms - until_ms > MINUTE_MS + GAP_MS:
            self.lose(Loss("gap", newer.uid, until_ms, newer.at_ms))
        return [(until_ms, newer.at_ms)] if newer.at_ms - until_ms > GAP_MS else []

    def _begin(self, store: Store, state: StateRef, until_ms: int, *, anchored: bool = True) -> bool:
        """Makes a state the head of its space. If another one was, its chain ends at `until_ms`. Returns whether the
        state's chain has an anchor."""
        self._flush(store, state.uid)
        head = store.head(state.uid, "lvc = ?", state.lvc)
        if head is None:
            ended = store.newest(state.uid)
            if ended is not None and ended.lvc != state.lvc:
                until_ms = max(ended.made_ms, until_ms if until_ms <= state.at_ms else 0)  # or the clock went back
                is_kept = store.end(state.uid, ended.lvc, until_ms)
                store.note_gaps(state.uid, self._gaps(state, until_ms if is_kept else 0))
            store.begin(state, _checksum(state))
        return (head is not None and head.anchor is not None) or (anchored and self._anchor(store, state))

    def _anchor(self, store: Store, head: StateRef) -> bool:
        """Writes the head whole, if there is room. Returns whether it did."""
        if head.size > min(ANCHOR_BYTES_FEW, self._room.nbytes // 64) and (
            head.size > ANCHOR_BYTES_MAX or store.sizes()[0] + head.size > self._room.nbytes // 2
        ):
            return False
        if head.copy is not None:
            ((raw, checksum),) = encode_small([(head.emptied(), head, head.at_ms)])
            row = Row(head.lvc, head.lvc, head.at_ms, raw, [checksum])
        else:
            try:
                row = Row.of(self._delta(store, head.emptied(), head, head.at_ms)[0])
            except (RottenSlot, TooLarge):
                return False
        store.add_anchor(head.uid, row)
        return True

    def _keep(self, store: Store, newer: StateRef, older: StateRef, until_ms: int, raw: bytes, checksum: int) -> None:
        """Lets an encoded delta wait."""
        uid, may_wait = newer.uid, True
        waiting = self._waiting.get(uid)
        if waiting is None or waiting.minute != until_ms // MINUTE_MS or waiting.newest.lvc != older.lvc:
            # Without an anchor, a crash may cost all older states as long as a delta waits.
            may_wait = self._begin(store, older, 0) or older.size <= ANCHOR_BYTES_FEW
            self._keep_whole(store, older, until_ms)
            waiting = self._waiting[uid] = Waiting(older, until_ms)
            self._waiting_bytes += waiting.nbytes
            self._changed.setdefault(waiting.minute, set()).add(uid)
        waiting.newest, waiting.until_ms = newer, until_ms
        waiting.encoded.append(raw)
        waiting.checksums.append(checksum)
        if newer.author != older.author:
            waiting.authors.append((newer.lvc, newer.author))
        if newer.at_ms - until_ms > GAP_MS:
            waiting.gaps += self._gaps(newer, until_ms)
        nbytes = len(raw) + DELTA_BYTES
        waiting.nbytes += nbytes
        self._waiting_bytes += nbytes
        if waiting.nbytes > WAITING_BYTES_MAX or not may_wait:
            self._flush(store, uid)

    def _keep_whole(self, store: Store, state: StateRef, until_ms: int) -> None:
        """Writes a whole state as a new starting point for another minute, if the deltas since the last one are
        large."""
        passed, before_ms = self._heavy.get(state.uid, (0, until_ms))
        if before_ms // MINUTE_MS != until_ms // MINUTE_MS and passed >= WHOLE_EVERY * state.size:
            del self._heavy[state.uid]
            page_size = state.heap.page_size
            if state.size <= pages_max(page_size) * page_size:  # one piece
                with suppress(RottenSlot):
                    store.add_whole(state.uid, self._delta(store, state.emptied(), state, until_ms)[0], before_ms)

    def _flush(self, store: Store, uid: int) -> None:
        waiting = self._waiting.pop(uid, None)
        if waiting is None:
            return
        self._waiting_bytes -= waiting.nbytes
        newest, raw = waiting.newest, b"".join(waiting.encoded[::-1])
        row = Row(newest.lvc, waiting.lvc, waiting.until_ms, raw, waiting.checksums[::-1])
        store.add(newest, _checksum(newest), row)
        if waiting.authors:
            store.sign(uid, waiting.authors)
        if waiting.gaps:
            store.note_gaps(uid, waiting.gaps)
        if len(raw) > HEAVY_BYTES or uid in self._heavy:
            self._heavy[uid] = self._heavy.get(uid, (0, 0))[0] + len(raw), waiting.until_ms

    def flush(self, recorded_ms: int = 0) -> int:
        """Writes all waiting deltas. `recorded_ms`: all changes up to this time were given to `record`; 0 if that is
        not known. Returns that time as the file has it."""

        def work(store: Store) -> int:
            for uid in list(self._waiting):
                self._flush(store, uid)
            store.commit(recorded_ms or None)
            return int(store.recorded_ms)

        return self._trying(work, 0)

    # ------------------------------------------------------------ keeping it small

    def tidy(self, now_ms: int, room: Room, recorded_ms: int) -> bool:
        """Does a part of the due writing and thinning. Returns whether more is left. `recorded_ms`: see `flush`."""
        self._room = room
        if room.nbytes < LEAST_BYTES:
            if self._store is not None or self.nbytes:
                self.lose(Loss("no_room"))
                self.drop()
            return False
        if self._store is None:
            self._open()
        return self._trying(lambda store: self._thin(store, now_ms) or self._write(store, now_ms, recorded_ms), False)

    def _open(self) -> None:
        try:
            self._disk.open(self._path, create=True).close()  # private to the node's user, like all its files
            self._store = Store(self._path)
        except DAMAGE:
            self.lose(Loss("damaged"))
            self.drop()

    def _thin(self, store: Store, now_ms: int) -> bool:
        """Frees some disk space, if the archive takes too much. Returns whether it did."""
        room, (used, self.nbytes) = self._room.nbytes, store.sizes()
        self.thinned = max(((at_ms, uid) for uid, at_ms in store.thinned_ms.items()), default=(0, 0))
        if used > room:
            thinned = store.thin(now_ms)
            if thinned is None:
                return False
            if thinned[1] == DAYS:
                self.lose(Loss("no_room", thinned[0]))
        if self.nbytes <= min(room, used + used // SLACK):
            return False
        store.give_back()
        return True

    def _write(self, store: Store, now_ms: int, recorded_ms: int) -> bool:
        """Writes some deltas of completed minutes. Returns False, and commits, if there were none."""
        now = now_ms // MINUTE_MS
        minute = min(self._changed, default=now)
        if minute >= now:
            store.commit((min(recorded_ms, now * MINUTE_MS) if self._waiting else recorded_ms) or None)
            return False
        uids = self._changed[minute]
        for uid in sorted(islice(_popped(uids), FLUSHED)):
            if (waiting := self._waiting.get(uid)) is not None and waiting.minute < now:
                self._flush(store, uid)
            self._unmerged[uid] = None
        if not uids:
            del self._changed[minute]
        return True

    @property
    def merges_due(self) -> int:
        """How many calls of `merge` would finish it."""
        return -(-len(self._unmerged) // MERGED)

    def merge(self, now_ms: int) -> None:
        """Merges the completed minutes of some spaces."""

        def work(store: Store) -> None:
            for _ in range(min(MERGED, len(self._unmerged))):
                store.merge(self._unmerged.popitem(last=False)[0], now_ms)

        self._trying(work, None)

    # ------------------------------------------------------------ looking back

    def _asking(self, uid: int, ask: Callable[[Store], T], otherwise: T) -> T:
        """Looks something up, after the waiting deltas of that space are written."""

        def work(store: Store) -> T:
            self._flush(store, uid)
            return ask(store)

        return self._trying(work, otherwise)

    def spaces(self, after_uid: int, limit: int) -> list[tuple[int, int, bool]]:
        """See `Store.spaces`. Waiting deltas don't count."""
        return self._trying(lambda store: store.spaces(after_uid, limit), [])

    def newest(self, uid: int) -> Place | None:
        """See `Store.newest`."""
        return self._asking(uid, lambda store: store.newest(uid), None)

    def around(self, uid: int, at_ms: int) -> tuple[Place | None, Place | None]:
        """See `lookup.around`."""
        return self._asking(uid, lambda store: lookup.around(store, uid, at_ms), NOWHERE)

    def beside(self, uid: int, lvc: int) -> tuple[Place | None, Place | None]:
        """See `lookup.beside`."""
        return self._asking(uid, lambda store: lookup.beside(store, uid, lvc), NOWHERE)

    def author(self, uid: int, lvc: int) -> int:
        """See `lookup.author`."""
        return self._asking(uid, lambda store: lookup.author(store, uid, lvc), 0)

    def authors(self, uid: int, after: int, upto: int) -> list[tuple[int, int]]:
        """See `lookup.authors`."""
        return self._asking(uid, lambda store: lookup.authors(store, uid, after, upto), [])

    def reach(self, uid: int) -> list[int | None]:
        """See `lookup.reach`."""
        return self._asking(uid, lambda store: lookup.reach(store, uid), [])

    def step(self, rebuild: Rebuild) -> Past | None:
        """Returns the next step; None if no deltas lead to the state, or a checksum is wrong. Raises RottenSlot."""

        def work(store: Store) -> Past | None:
            try:
                return rebuild.step(store)
            except LookupError:
                return None
            except BrokenDelta:
                self.lose(Loss("damaged", rebuild.base.uid))
                return None

        return self._asking(rebuild.base.uid, work, None)

    def steps_back(self, base: StateRef, *, steps_max: int, bytes_max: int) -> list[Back]:
        """Returns the shortest deltas from `base` on, as far as the checksums are right. Raises RottenSlot."""

        def work(store: Store) -> list[Back]:
            now: dict[int, bytes] = {}
            found: list[Back] = []
            left = bytes_max

            def read(page: int) -> Buffer:
                return now[page] if page in now else base.page(page)

            for delta in islice(lookup.steps_from(store, base.uid, base.lvc), steps_max):
                one = Chain(base.heap.page_size)
                one.add(delta.differences)
                try:
                    pages = one.pages(read)
                except BrokenDelta:
                    break
                now |= pages
                author = lookup.author(store, base.uid, delta.newer_lvc)
                found.append(
                    Back(delta.newer_lvc, delta.newer_ms, None, delta.lvc, delta.size, list(pages.items()), author)
                )
                left -= found[-1].nbytes
                if left < 0:
                    break
            return found

        return self._asking(base.uid, work, [])


def _popped(uids: set[int]) -> Iterator[int]:
    while uids:
        yield uids.pop()
