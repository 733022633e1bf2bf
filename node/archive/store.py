"""Storage of the archive: one SQLite file, which gives disk space back and survives a power cut. Used by one thread.

Deltas have four levels: those recorded each second or so, and merged ones for each minute, hour and day. Going back
uses the longest ones that fit, so a day takes some forty. A level deletes rows only if the level above covers the same
range, so older states stay reachable. For spaces with large deltas there are also whole states from time to time, at
which a chain may begin.

Nothing here may stop a node: callers treat any `sqlite3.Error` as the end of this file, and begin a new one.
"""

from __future__ import annotations

import sqlite3
from array import array
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

import zstandard

from lastgood_server.node.archive.deltas import Chain, Delta, StateRef, decode, encode

FORMAT: Final = 2
MINUTE_MS: Final = 60_000
SPANS_MS: Final = (0, MINUTE_MS, 60 * MINUTE_MS, 24 * 60 * MINUTE_MS)  # of one delta of each level
KEPT_MS: Final = tuple(days * SPANS_MS[3] for days in (1, 7, 30, 365))
FOREVER_MS: Final = 1 << 62
LEVELS: Final = range(len(SPANS_MS))
WHOLE: Final = len(SPANS_MS)  # a whole state is stored at this plus the level of the deltas that it is deleted with
ROW_BYTES: Final = 64  # that a row takes beside its body
GIVEN_ROWS_MAX: Final = 256  # rows deleted at a time
GIVEN_BYTES: Final = 1 << 20  # and about so many bytes
VACUUM_PAGES: Final = 1_024  # returned to the disk at a time
PAGE_BYTES: Final = 4096
WAL_BYTES: Final = 4 << 20

TABLES: Final = """
CREATE TABLE step(id INTEGER PRIMARY KEY, uid INTEGER NOT NULL, level INTEGER NOT NULL, newer_lvc INTEGER NOT NULL,
    lvc INTEGER NOT NULL, until_ms INTEGER NOT NULL, body BLOB NOT NULL);
CREATE INDEX step_of ON step(uid, level, newer_lvc, lvc, until_ms);
CREATE TABLE space(uid INTEGER PRIMARY KEY, page_size INTEGER NOT NULL, lvc INTEGER NOT NULL, made_ms INTEGER NOT NULL,
    bytes INTEGER NOT NULL, merged_ms INTEGER NOT NULL, thinned_ms INTEGER NOT NULL);
CREATE INDEX space_by_bytes ON space(bytes);
"""


AUTHORS: Final = """CREATE TABLE IF NOT EXISTS author(uid INTEGER NOT NULL, lvc INTEGER NOT NULL,
    author INTEGER NOT NULL, PRIMARY KEY(uid, lvc)) WITHOUT ROWID"""


class Place(NamedTuple):
    """A state that can be rebuilt. It was current from `made_ms` to `until_ms`."""

    lvc: int
    made_ms: int
    until_ms: int


class Store:
    """The archive's file. All calls on one thread. Each may raise sqlite3.Error, ZstdError or struct.error: the file is
    useless then."""

    def __init__(self, path: str) -> None:
        """Opens or makes the file. Raises sqlite3.Error, also for a file of another format."""
        self._sql = sqlite3.connect(path, cached_statements=64)  # a change begins a transaction
        self._pack = zstandard.ZstdCompressor(level=1, write_checksum=True).compress
        self._unpack = zstandard.ZstdDecompressor().decompress
        ask = self._sql.execute
        ask("PRAGMA locking_mode=EXCLUSIVE")  # so that there is no shared memory beside it
        ask(f"PRAGMA page_size={PAGE_BYTES}")
        ask("PRAGMA auto_vacuum=INCREMENTAL")
        ask("PRAGMA journal_mode=WAL")
        ask("PRAGMA synchronous=NORMAL")
        ask(f"PRAGMA journal_size_limit={WAL_BYTES}")
        (found,) = ask("PRAGMA user_version").fetchone()
        if not found:
            self._sql.executescript(f"BEGIN;{TABLES}PRAGMA user_version={FORMAT};COMMIT")
        elif found != FORMAT:
            raise sqlite3.DatabaseError(f"{path} is of format {found}, known is {FORMAT}")
        self._sql.execute(AUTHORS)  # which files of older releases lack
        if not ask("SELECT 1 FROM pragma_table_info('step') WHERE name = 'checksums'").fetchone():
            ask("ALTER TABLE step ADD COLUMN checksums BLOB")
        # uid -> time before which the space's per-second deltas were deleted to free disk space.
        self.thinned_ms: dict[int, int] = dict(ask("SELECT uid, thinned_ms FROM space WHERE thinned_ms > 0"))

    def _deltas(self, body: bytes, checksums: bytes | None = None) -> Iterator[Delta]:
        return decode(self._unpack(body), array("Q", checksums or b""))

    def commit(self) -> None:
        """Commits all writes, so that they survive a crash. Called seldom, because each commit writes whole pages to
        the disk."""
        self._sql.commit()

    def close(self) -> None:
        try:
            self._sql.commit()
        finally:
            self._sql.close()

    # ------------------------------------------------------------ writing

    def begin(self, first: StateRef) -> None:
        """Records the first state of a space, to which deltas may lead later."""
        row = (first.uid, first.heap.page_size, first.lvc, first.at_ms)
        self._sql.execute("INSERT OR IGNORE INTO space VALUES(?, ?, ?, ?, 0, 0, 0)", row)

    def sign(self, uid: int, authors: list[tuple[int, int]]) -> None:
        """Records authors of versions: (LVC, author) pairs, each valid until the next one."""
        self._sql.executemany("INSERT OR REPLACE INTO author VALUES(?, ?, ?)", [(uid, *row) for row in authors])

    def author(self, uid: int, lvc: int) -> int:
        """Returns the author of that version, 0 if it is not known."""
        asked = "SELECT author FROM author WHERE uid = ? AND lvc <= ? ORDER BY lvc DESC LIMIT 1"
        row = self._sql.execute(asked, (uid, lvc)).fetchone()
        return 0 if row is None else int(row[0])

    def authors(self, uid: int, after: int, upto: int) -> list[tuple[int, int]]:
        """Returns the authors of the changes after one version, up to another, as `sign` takes them; 0 if unknown."""
        (_, first), newest = self.beside(uid, after), self.newest(uid)
        if first is None or newest is None:
            return []
        # Changes that were not recorded count for the next one that was, unless the archive begins there.
        start = first.lvc if self.beside(uid, first.lvc)[0] is None else after + 1
        rows = self._sql.execute(
            "SELECT lvc, author FROM author WHERE uid = ? AND lvc > ? AND lvc <= ? ORDER BY lvc", (uid, first.lvc, upto)
        )
        found = [(start, self.author(uid, first.lvc)), *rows, (newest.lvc + 1, 0)]
        return [(lvc, author) for lvc, author in found if lvc <= upto]

    def add(self, uid: int, deltas: list[Delta]) -> None:
        """Adds consecutive deltas of one space, newest first, as one row of the lowest level."""
        newest, nbytes = deltas[0], self._insert(uid, 0, deltas)
        self._sql.execute(
            "UPDATE space SET bytes = bytes + ?, lvc = max(lvc, ?), made_ms = iif(lvc < ?, ?, made_ms) WHERE uid = ?",
            (nbytes, newest.newer_lvc, newest.newer_lvc, newest.newer_ms, uid),
        )

    def _insert(self, uid: int, level: int, deltas: list[Delta]) -> int:
        """Inserts deltas as one row and returns its size, which the caller counts."""
        body, checksums = self._pack(encode(deltas)), array("Q", [delta.checksum for delta in deltas]).tobytes()
        newest, oldest = deltas[0], deltas[-1]
        self._sql.execute(
            "INSERT INTO step(uid, level, newer_lvc, lvc, until_ms, body, checksums) VALUES(?, ?, ?, ?, ?, ?, ?)",
            (uid, level, newest.newer_lvc, oldest.lvc, newest.until_ms, body, checksums),
        )
        return len(body) + ROW_BYTES

    def add_whole(self, uid: int, whole: Delta, before_ms: int) -> None:
        """Adds a state as a delta from an empty one, so that chains for another minute can begin there. The state
        before it was current until `before_ms`."""
        turned = [level for level in LEVELS[:-1] if _unit(before_ms, level + 1) != _unit(whole.until_ms, level + 1)]
        nbytes = self._insert(uid, WHOLE + turned[-1], [whole])
        self._sql.execute("UPDATE space SET bytes = bytes + ? WHERE uid = ?", (nbytes, uid))

    def merge(self, uid: int, now_ms: int) -> None:
        """Merges the deltas of all completed minutes, hours and days, and deletes expired rows."""
        known = self._sql.execute("SELECT page_size, merged_ms FROM space WHERE uid = ?", (uid,)).fetchone()
        if known is None:
            return
        (page_size, merged_ms), nbytes = known, 0
        for level in LEVELS[1:]:
            if _unit(now_ms, level) == _unit(merged_ms, level):
                break
            nbytes += self._merge_level(uid, page_size, level, now_ms)
            if level == LEVELS[-1]:  # once a day
                for old in LEVELS:
                    self._forget_old(uid, old, now_ms)
                self._forget_authors(uid)
        self._sql.execute("UPDATE space SET merged_ms = ?, bytes = bytes + ? WHERE uid = ?", (now_ms, nbytes, uid))

    def _merge_level(self, uid: int, page_size: int, level: int, now_ms: int) -> int:
        """Merges one level and returns the bytes that this adds."""
        since_lvc, nbytes = self._covered(uid, level), 0
        rows = self._sql.execute(
            "SELECT body, checksums FROM step WHERE uid = ? AND level = ? AND newer_lvc > ? ORDER BY newer_lvc",
            (uid, level - 1, since_lvc),
        )
        deltas = (delta for row in rows.fetchall() for delta in reversed(list(self._deltas(*row))))
        fresh = (delta for delta in deltas if delta.newer_lvc > since_lvc)
        for unit, group in groupby(fresh, key=lambda delta: _unit(delta.until_ms, level)):
            if unit >= _unit(now_ms, level):
                break
            for run in _runs(group):
                if len(run) == 1:  # as with most spaces
                    nbytes += self._insert(uid, level, run)
                    continue
                chain = Chain(page_size)
                for delta in reversed(run):
                    if chain.is_long:
                        nbytes += self._insert(uid, level, [chain.as_delta()])
                        chain = Chain(page_size)
                    chain.add(delta)
                nbytes += self._insert(uid, level, [chain.as_delta()])
        return nbytes

    def _covered(self, uid: int, level: int) -> int:
        """Returns the newest LVC from which a delta of that level leads back."""
        asked = "SELECT max(newer_lvc) FROM step WHERE uid = ? AND level = ?"
        (found,) = self._sql.execute(asked, (uid, level)).fetchone()
        return found or 0

    # ------------------------------------------------------------ freeing disk space

    def sizes(self) -> tuple[int, int]:
        """Returns the bytes in use, and those of the file. `give_back` can free the difference."""
        pages, free = self._sql.execute("SELECT * FROM pragma_page_count, pragma_freelist_count").fetchone()
        return int(pages - free) * PAGE_BYTES, int(pages) * PAGE_BYTES

    def thin(self, now_ms: int) -> int:
        """Deletes some rows of the largest space: its oldest seconds, then minutes, hours and days. Returns its uid, or
        0 if there is nothing to delete."""
        found = self._sql.execute("SELECT uid FROM space WHERE bytes > 0 ORDER BY bytes DESC LIMIT 1").fetchone()
        if found is None:
            return 0
        (uid,) = found
        self.merge(uid, now_ms)  # still unmerged if the space has not changed since a crash
        if not any(self._give(uid, level, None) for level in LEVELS):
            # Only rows that are not merged yet are left: the space writes more in an hour than the archive may take.
            self._sql.execute("DELETE FROM step WHERE uid = ?", (uid,))
            self._sql.execute("UPDATE space SET bytes = 0 WHERE uid = ?", (uid,))
        (first_ms,) = self._sql.execute("SELECT min(until_ms) FROM step WHERE uid = ? AND level = 0", (uid,)).fetchone()
        self.thinned_ms[uid] = now_ms if first_ms is None else first_ms
        self._sql.execute("UPDATE space SET thinned_ms = ? WHERE uid = ?", (self.thinned_ms[uid], uid))
        return int(uid)

    def _forget_old(self, uid: int, level: int, now_ms: int) -> None:
        while self._give(uid, level, now_ms - KEPT_MS[level]):
            pass

    def _forget_authors(self, uid: int) -> None:
        """Deletes authors of versions that are older than the oldest one left."""
        oldest = "SELECT min(newer_lvc) FROM step WHERE uid = ?"
        first = f"SELECT max(lvc) FROM author WHERE uid = ? AND lvc <= ({oldest})"
        self._sql.execute(f"DELETE FROM author WHERE uid = ? AND lvc < ({first})", (uid, uid, uid))

    def _give(self, uid: int, level: int, until_ms: int | None) -> bool:
        """Deletes some of the oldest rows of a level. Returns whether there were any. Keeps rows that the level above
        has not merged yet, because chains to all older states lead over them."""
        covered = self._covered(uid, level + 1) if level + 1 in LEVELS else FOREVER_MS
        rows = self._sql.execute(
            "SELECT id, length(body), newer_lvc FROM step "
            "WHERE uid = ? AND level = ? AND newer_lvc <= ? AND until_ms < ? ORDER BY newer_lvc LIMIT ?",
            (uid, level, covered, FOREVER_MS if until_ms is None else until_ms, GIVEN_ROWS_MAX),
        ).fetchall()
        given: list[tuple[int]] = []
        nbytes = 0
        for row, length, newer_lvc in rows:
            if nbytes >= GIVEN_BYTES:
                break
            given.append((row,))
            nbytes += length + ROW_BYTES
            until_lvc = newer_lvc
        if given:
            wholes = self._sql.execute(
                "SELECT id, length(body) FROM step WHERE uid = ? AND level = ? AND newer_lvc <= ?",
                (uid, WHOLE + level, until_lvc),
            ).fetchall()
            given += [(row,) for row, _ in wholes]
            nbytes += sum(length + ROW_BYTES for _, length in wholes)
        self._sql.executemany("DELETE FROM step WHERE id = ?", given)
        self._sql.execute("UPDATE space SET bytes = bytes - ? WHERE uid = ?", (nbytes, uid))
        return bool(given)

    def give_back(self) -> None:
        """Returns some of the file's free space to the disk."""
        self._sql.commit()
        self._sql.execute(f"PRAGMA incremental_vacuum({VACUUM_PAGES})").fetchall()

    # ------------------------------------------------------------ going back

    def newest(self, uid: int) -> Place | None:
        """Returns the state at which chains begin; None if there is none. Its end is open, as if nothing had
        changed since."""
        row = self._sql.execute("SELECT lvc, made_ms FROM space WHERE uid = ?", (uid,)).fetchone()
        return None if row is None else Place(row[0], row[1], FOREVER_MS)

    def around(self, uid: int, at_ms: int) -> tuple[Place | None, Place | None]:
        """Returns the newest state that was current at or before `at_ms`, and the first later one."""
        before: list[Place] = []
        after: list[Place] = []
        for level in LEVELS:
            # The clock may have gone back (node/tables/log_clock.py), so that the rows do not ascend by time.
            last = self._row(uid, level, "until_ms < ? ORDER BY newer_lvc DESC", at_ms)
            follows = self._row(uid, level, "newer_lvc > ? ORDER BY newer_lvc", last[0] if last else 0)
            soonest = self._row(uid, level, "until_ms >= ? ORDER BY until_ms, newer_lvc", at_ms)
            for _, body in filter(None, {last, follows, soonest}):
                for delta in self._deltas(body):
                    place = Place(delta.lvc, delta.made_ms, delta.until_ms)
                    (before if place.made_ms <= at_ms else after).append(place)
        newest = self.newest(uid)
        if newest is not None:
            (before if newest.made_ms <= at_ms else after).append(newest)
        found = max(before, default=None)
        return found, min((place for place in after if found is None or place > found), default=None)

    def _row(self, uid: int, level: int, which: str, value: int) -> tuple[int, bytes] | None:
        """Returns the first matching row of a level: its newest LVC, and its deltas."""
        asked = f"SELECT id FROM step WHERE uid = ? AND level = ? AND {which} LIMIT 1"
        query = f"SELECT newer_lvc, body FROM step WHERE id = ({asked})"
        return self._sql.execute(query, (uid, level, value)).fetchone()  # type: ignore[no-any-return]

    def linked(self, uid: int) -> int:
        """Returns the oldest LVC that deltas reach from the newest state. Beyond a gap, states can be reached only from
        snapshots."""
        newest = self.newest(uid)
        at = 0 if newest is None else newest.lvc
        while True:
            ends = [
                self._sql.execute(
                    "SELECT min(lvc) FROM step WHERE uid = ? AND level = ? AND newer_lvc = ?", (uid, level, at)
                ).fetchone()[0]
                for level in LEVELS
            ]
            within = self._sql.execute(
                "SELECT lvc FROM step WHERE uid = ? AND level = 0 AND newer_lvc > ? ORDER BY newer_lvc LIMIT 1",
                (uid, at),
            ).fetchone()
            found = [end for end in (*ends, *(within or ())) if end is not None and end < at]
            if not found:
                return at
            at = min(found)

    def reach(self, uid: int) -> list[int | None]:
        """Returns since when there is a state for each second, minute, hour and day."""
        found: list[int | None] = []
        oldest = self.linked(uid)
        for level in LEVELS:
            row = self._sql.execute(
                "SELECT body FROM step WHERE uid = ? AND level = ? AND newer_lvc > ? ORDER BY newer_lvc LIMIT 1",
                (uid, level, oldest),
            ).fetchone()
            found.append(None if row is None else list(self._deltas(*row))[-1].until_ms)
        return found

    def chain(self, base: StateRef, lvc: int) -> Chain:
        """Returns the chain to the state of `lvc` from `base`, which was recorded, or from a whole state. Raises
        LookupError if there is none, TooLarge."""
        chain = Chain(base.heap.page_size)
        at = base.lvc
        whole = self._whole(base.uid, lvc)
        if whole is not None and whole.lvc < at:
            chain.add(whole)
            at = whole.lvc
        group: dict[int, Delta] = {}  # of the lowest level: one row has many
        while at > lvc:
            delta = group.get(at) or self._longest(base.uid, at, lvc, group)
            if delta is None or delta.lvc < lvc:
                raise LookupError(f"no chain leads from LVC {at} to {lvc}")
            chain.add(delta)
            at = delta.lvc
        if at < lvc:
            raise LookupError(f"LVC {lvc} is later than {at}")
        return chain

    def _whole(self, uid: int, lvc: int) -> Delta | None:
        """Returns the first whole state that is not older. Ignores those without a checksum: 0.4.0 left pages out of
        some."""
        rows = [
            self._sql.execute(
                "SELECT newer_lvc, id FROM step WHERE uid = ? AND level = ? AND newer_lvc >= ? "
                "AND checksums NOT NULL ORDER BY newer_lvc LIMIT 1",
                (uid, WHOLE + level, lvc),
            ).fetchone()
            for level in LEVELS
        ]
        first = min((row for row in rows if row is not None), default=None)
        if first is None:
            return None
        row = self._sql.execute("SELECT body, checksums FROM step WHERE id = ?", first[1:]).fetchone()
        return next(self._deltas(*row))

    def _longest(self, uid: int, newer_lvc: int, lvc: int, group: dict[int, Delta]) -> Delta | None:
        for level in reversed(LEVELS[1:]):
            if (delta := self._long(uid, level, newer_lvc, lvc)) is not None:
                return delta
        return self._short(uid, newer_lvc, group)

    def _long(self, uid: int, level: int, newer_lvc: int, lvc: int) -> Delta | None:
        """Returns the delta of a level above the lowest that begins there and does not lead beyond `lvc`."""
        row = self._sql.execute(
            "SELECT body, checksums FROM step WHERE uid = ? AND level = ? AND newer_lvc = ? AND lvc >= ?",
            (uid, level, newer_lvc, lvc),
        ).fetchone()
        return None if row is None else next(self._deltas(*row))

    def _short(self, uid: int, newer_lvc: int, group: dict[int, Delta]) -> Delta | None:
        """Returns the delta of the lowest level that begins there. Fills `group` with all deltas of its row."""
        row = self._sql.execute(
            "SELECT body, checksums FROM step WHERE uid = ? AND level = 0 AND newer_lvc >= ? "
            "ORDER BY newer_lvc LIMIT 1",
            (uid, newer_lvc),
        ).fetchone()
        group.clear()  # longer deltas begin where rows do
        group.update((delta.newer_lvc, delta) for delta in (() if row is None else self._deltas(*row)))
        return group.get(newer_lvc)

    def steps_from(self, uid: int, lvc: int) -> Iterator[Delta]:
        """Yields the shortest consecutive deltas that lead back from the state of `lvc`."""
        group: dict[int, Delta] = {}
        while True:
            delta = group.get(lvc) or self._short(uid, lvc, group)
            for level in LEVELS[1:]:
                delta = delta or self._long(uid, level, lvc, 0)
            if delta is None:
                return
            yield delta
            lvc = delta.lvc

    def beside(self, uid: int, lvc: int) -> tuple[Place | None, Place | None]:
        """Returns the newest reachable state before that LVC, and the first one after it."""
        found: list[Place] = []
        oldest = self.linked(uid)
        lvc = max(lvc, oldest - 1)
        for level in LEVELS:
            for wanted in ("lvc < ? ORDER BY newer_lvc DESC", "newer_lvc > ? ORDER BY newer_lvc"):
                row = self._sql.execute(
                    f"SELECT body FROM step WHERE uid = ? AND level = ? AND {wanted} LIMIT 1", (uid, level, lvc)
                ).fetchone()
                for delta in () if row is None else self._deltas(*row):
                    found.append(Place(delta.newer_lvc, delta.newer_ms, delta.newer_ms))
                    found.append(Place(delta.lvc, delta.made_ms, delta.until_ms))
        newest = self.newest(uid)
        found += [] if newest is None else [newest._replace(until_ms=newest.made_ms)]
        before = max((place for place in found if oldest <= place.lvc < lvc), default=None)
        return before, min((place for place in found if place.lvc > lvc), default=None)


def _unit(at_ms: int, level: int) -> int:
    """Returns the number of the minute, hour or day that a time belongs to."""
    return at_ms // SPANS_MS[level]


def _runs(deltas: Iterable[Delta]) -> Iterator[list[Delta]]:
    """Groups deltas, oldest first, into consecutive runs."""
    run: list[Delta] = []
    for delta in deltas:
        if run and delta.lvc != run[-1].newer_lvc:
            yield run
            run = []
        run.append(delta)
    if run:
        yield run
