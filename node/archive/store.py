"""Storage of the archive: one SQLite file, which gives disk space back and survives a power cut. Used by one thread.

Deltas have four levels: those recorded each second or so, and merged ones for each minute, hour and day. Going back
uses the longest ones that fit, so a day takes some forty. A level deletes rows only if the level above covers the same
range, so older states stay reachable. For spaces with large deltas there are also whole states from time to time, at
which a read may begin.

Consecutive deltas form a chain, and its newest state is its head. Where changes were missed, a new chain begins. No
delta leads from the present state to an older chain, so each chain has one of its states stored whole: its anchor.

Older releases open the file too, after a downgrade. They ignore tables, columns and levels that they don't know.
Nothing here may stop a node: callers treat any `sqlite3.Error` as the end of this file, and begin a new one.
"""

from __future__ import annotations

import sqlite3
from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import count, groupby
from typing import Final, NamedTuple

import zstandard

from lastgood_server.node.archive.deltas import Delta, Differences, StateRef, decode, encode, merged

FORMAT: Final = 2
MINUTE_MS: Final = 60_000
SPANS_MS: Final = (0, MINUTE_MS, 60 * MINUTE_MS, 24 * 60 * MINUTE_MS)  # of one delta of each level
KEPT_MS: Final = tuple(days * SPANS_MS[3] for days in (1, 7, 30, 365))
FOREVER_MS: Final = 1 << 62
LEVELS: Final = range(len(SPANS_MS))
DAYS: Final = LEVELS[-1]
WHOLE: Final = 4  # a whole state is stored at this plus the level of the deltas that it is deleted with
LARGE: Final = 8  # level of a delta in pieces. It is never merged, and is kept as long as the days
ANCHOR: Final = 9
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
LATER_TABLES: Final = """
CREATE TABLE IF NOT EXISTS author(uid INTEGER NOT NULL, lvc INTEGER NOT NULL, author INTEGER NOT NULL,
    PRIMARY KEY(uid, lvc)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS head(uid INTEGER NOT NULL, lvc INTEGER NOT NULL, epoch INTEGER NOT NULL,
    size INTEGER NOT NULL, checksum INTEGER NOT NULL, made_ms INTEGER NOT NULL, until_ms INTEGER NOT NULL,
    anchor INTEGER, PRIMARY KEY(uid, lvc)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS piece(uid INTEGER NOT NULL, newer_lvc INTEGER NOT NULL, lvc INTEGER NOT NULL,
    number INTEGER NOT NULL, body BLOB NOT NULL, PRIMARY KEY(uid, newer_lvc, lvc, number));
CREATE TABLE IF NOT EXISTS gap(uid INTEGER NOT NULL, level INTEGER NOT NULL, end_ms INTEGER NOT NULL,
    PRIMARY KEY(uid, level)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS recorded(id INTEGER PRIMARY KEY, until_ms INTEGER NOT NULL);
"""
OF_DELTA: Final = "uid = ? AND newer_lvc = ? AND lvc = ?"


class TooLarge(Exception):
    """A delta takes more disk space than it may."""


class Place(NamedTuple):
    """A state that can be rebuilt. It was current from `made_ms` to `until_ms`."""

    lvc: int
    made_ms: int
    until_ms: int


class Head(NamedTuple):
    """The newest state of a chain, and the LVC of the chain's anchor, if it has one."""

    lvc: int
    epoch: int
    size: int
    checksum: int
    made_ms: int
    until_ms: int
    anchor: int | None


class Row(NamedTuple):
    """Consecutive deltas, encoded, newest first."""

    newer_lvc: int
    lvc: int
    until_ms: int
    raw: bytes
    checksums: Sequence[int]

    @classmethod
    def of(cls, delta: Delta) -> Row:
        return cls(delta.newer_lvc, delta.lvc, delta.until_ms, encode(delta), [delta.checksum])


class Store:
    """The archive's file. All calls on one thread. Each may raise sqlite3.Error, ZstdError or struct.error: the file is
    useless then. node/archive/lookup.py finds states in it."""

    def __init__(self, path: str) -> None:
        """Opens or makes the file. Raises sqlite3.Error, also for a file of another format."""
        self._sql = sqlite3.connect(path, cached_statements=128)  # a change begins a transaction
        self._pack = zstandard.ZstdCompressor(level=1, write_checksum=True).compress
        self._unpack = zstandard.ZstdDecompressor().decompress
        ask = self.ask = self._sql.execute
        ask("PRAGMA locking_mode=EXCLUSIVE")  # so that there is no shared memory beside it
        ask(f"PRAGMA page_size={PAGE_BYTES}")
        ask("PRAGMA auto_vacuum=INCREMENTAL")
        ask("PRAGMA journal_mode=WAL")
        ask("PRAGMA synchronous=NORMAL")
        ask(f"PRAGMA journal_size_limit={WAL_BYTES}")
        (found,) = ask("PRAGMA user_version").fetchone()
        if found not in (0, FORMAT):
            raise sqlite3.DatabaseError(f"{path} is of format {found}, known is {FORMAT}")
        first = "" if found else f"{TABLES}PRAGMA user_version={FORMAT};"
        has_checksums = ask("SELECT 1 FROM pragma_table_info('step') WHERE name = 'checksums'").fetchone()
        column = "" if has_checksums else "ALTER TABLE step ADD COLUMN checksums BLOB;"
        self._sql.executescript(f"BEGIN;{first}{column}{LATER_TABLES}COMMIT")
        ask(  # what a crash has left of a large delta
            "DELETE FROM piece WHERE NOT EXISTS (SELECT 1 FROM step WHERE uid = piece.uid AND level IN (?, ?) "
            "AND newer_lvc = piece.newer_lvc AND lvc = piece.lvc)",
            (LARGE, ANCHOR),
        )
        # uid -> time before which the space's per-second deltas were deleted to free disk space.
        self.thinned_ms: dict[int, int] = dict(ask("SELECT uid, thinned_ms FROM space WHERE thinned_ms > 0"))
        # The newest state of each space in the file was current until this time, at least.
        (self.recorded_ms,) = ask("SELECT ifnull(max(until_ms), 0) FROM recorded").fetchone()

    def commit(self, recorded_ms: int | None = None) -> None:
        """Commits all writes, so that they survive a crash. Called seldom, because each commit writes whole pages to
        the disk. `recorded_ms`: all changes up to this time are written."""
        if recorded_ms not in (None, self.recorded_ms):
            self.recorded_ms = recorded_ms
            self.ask("INSERT OR REPLACE INTO recorded VALUES(1, ?)", (recorded_ms,))
        self._sql.commit()

    def close(self) -> None:
        try:
            self._sql.commit()
        finally:
            self._sql.close()

    # ------------------------------------------------------------ reading rows

    def deltas(self, body: bytes, checksums: bytes | None = None) -> list[Delta]:
        """Decodes a row."""
        return decode(self._unpack(body), array("Q", checksums or b""))

    def pieces(self, uid: int, delta: Delta) -> Iterator[Differences]:
        """Yields the differences of a delta: its own, or those that are stored apart."""
        if delta.differences.pages:
            yield delta.differences
            return
        for number in count():
            asked = f"SELECT body FROM piece WHERE {OF_DELTA} AND number = ?"
            row = self.ask(asked, (uid, delta.newer_lvc, delta.lvc, number)).fetchone()
            if row is None:
                return
            yield self.deltas(*row)[0].differences

    def newest(self, uid: int) -> Place | None:
        """Returns the state that was recorded last; None if there is none. Its end is open, as if nothing had changed
        since."""
        row = self.ask("SELECT lvc, made_ms FROM space WHERE uid = ?", (uid,)).fetchone()
        return None if row is None else Place(row[0], row[1], FOREVER_MS)

    def head(self, uid: int, which: str, *values: int) -> Head | None:
        """Returns the first matching head."""
        asked = f"SELECT lvc, epoch, size, checksum, made_ms, until_ms, anchor FROM head WHERE uid = ? AND {which}"
        row = self.ask(f"{asked} LIMIT 1", (uid, *values)).fetchone()
        return None if row is None else Head._make(row)

    def spaces(self, after_uid: int, limit: int) -> list[tuple[int, int, bool]]:
        """Returns uid and newest LVC of the next spaces, and whether an older release recorded that state."""
        lacks_head = "NOT EXISTS (SELECT 1 FROM head WHERE uid = space.uid AND lvc = space.lvc)"
        asked = f"SELECT uid, lvc, {lacks_head} FROM space WHERE uid > ? ORDER BY uid LIMIT ?"
        return self.ask(asked, (after_uid, limit)).fetchall()

    # ------------------------------------------------------------ writing

    def begin(self, first: StateRef, checksum: int) -> None:
        """Records a head to which no delta of this release leads."""
        self.ask(
            "INSERT INTO space VALUES(?, ?, ?, ?, 0, 0, 0) "
            "ON CONFLICT(uid) DO UPDATE SET lvc = excluded.lvc, made_ms = excluded.made_ms",
            (first.uid, first.heap.page_size, first.lvc, first.at_ms),
        )
        row = (first.uid, first.lvc, first.epoch, first.size, checksum, first.at_ms, first.at_ms)
        self.ask("INSERT INTO head VALUES(?, ?, ?, ?, ?, ?, ?, NULL)", row)

    def end(self, uid: int, lvc: int, until_ms: int) -> bool:
        """Ends a chain whose head was current until that time. Returns whether its states can still be rebuilt."""
        self.ask("DELETE FROM head WHERE uid = ? AND anchor IS NULL", (uid,))
        return self.ask("UPDATE head SET until_ms = ? WHERE uid = ? AND lvc = ?", (until_ms, uid, lvc)).rowcount > 0

    def note_gaps(self, uid: int, gaps: Iterable[tuple[int, int]]) -> None:
        """Records times (from, to), oldest first, of which no state is known. Only the last one of each level
        counts."""
        ends = {level: stop for start, stop in gaps for level in LEVELS if stop - start > SPANS_MS[level]}
        self._sql.executemany("INSERT OR REPLACE INTO gap VALUES(?, ?, ?)", [(uid, *row) for row in ends.items()])

    def sign(self, uid: int, authors: list[tuple[int, int]]) -> None:
        """Records authors of versions: (LVC, author) pairs, each valid until the next one."""
        self._sql.executemany("INSERT OR REPLACE INTO author VALUES(?, ?, ?)", [(uid, *row) for row in authors])

    def add(self, newest: StateRef, checksum: int, row: Row, level: int = 0) -> None:
        """Adds deltas that lead from this state to the head, and makes it the head."""
        uid, lvc, at_ms = newest.uid, newest.lvc, newest.at_ms
        self.ask(
            "UPDATE space SET bytes = bytes + ?, lvc = ?, made_ms = ? WHERE uid = ?",
            (self._insert(uid, level, row), lvc, at_ms, uid),
        )
        self.ask(
            "UPDATE head SET lvc = ?, epoch = ?, size = ?, checksum = ?, made_ms = ?, until_ms = ? "
            "WHERE uid = ? AND lvc = ?",
            (lvc, newest.epoch, newest.size, checksum, at_ms, at_ms, uid, row.lvc),
        )

    def _insert(self, uid: int, level: int, row: Row) -> int:
        """Inserts a row and returns its size, which the caller counts."""
        body, checksums = self._pack(row.raw), array("Q", row.checksums).tobytes()
        self.ask(
            "INSERT INTO step(uid, level, newer_lvc, lvc, until_ms, body, checksums) VALUES(?, ?, ?, ?, ?, ?, ?)",
            (uid, level, row.newer_lvc, row.lvc, row.until_ms, body, checksums),
        )
        return len(body) + ROW_BYTES + (self._bytes_of_pieces(uid, row.newer_lvc, row.lvc) if level >= LARGE else 0)

    def _bytes_of_pieces(self, uid: int, newer_lvc: int, lvc: int) -> int:
        asked = f"SELECT ifnull(sum(length(body)), 0) FROM piece WHERE {OF_DELTA}"
        return int(self.ask(asked, (uid, newer_lvc, lvc)).fetchone()[0])

    def _count(self, uid: int, nbytes: int) -> None:
        self.ask("UPDATE space SET bytes = bytes + ? WHERE uid = ?", (nbytes, uid))

    def add_pieces(self, uid: int, delta: Delta, pieces: Iterable[Differences], *, bytes_max: int) -> None:
        """Stores the differences of a large delta, before its row is added. Stores nothing if it raises TooLarge, or
        what `pieces` raises."""
        key = (uid, delta.newer_lvc, delta.lvc)
        try:
            for number, piece in enumerate(pieces):
                body = self._pack(encode(delta._replace(differences=piece)))
                bytes_max -= len(body)
                if bytes_max < 0:
                    raise TooLarge(f"the delta to LVC {delta.lvc} does not fit")
                self.ask("INSERT INTO piece VALUES(?, ?, ?, ?, ?)", (*key, number, body))
                self.commit()  # or SQLite's log would take as much disk space again
        except Exception:
            self.ask(f"DELETE FROM piece WHERE {OF_DELTA}", key)
            raise

    def add_anchor(self, uid: int, whole: Row) -> None:
        """Adds the head as a delta from an empty state, and makes it the anchor of its chain."""
        self._count(uid, self._insert(uid, ANCHOR, whole))
        self.ask("UPDATE head SET anchor = lvc WHERE uid = ? AND lvc = ?", (uid, whole.lvc))

    def add_whole(self, uid: int, whole: Delta, before_ms: int) -> None:
        """Adds a state as a delta from an empty one, so that reads of another minute can begin there. The state before
        it was current until `before_ms`."""
        turned = [level for level in LEVELS[:-1] if _unit(before_ms, level + 1) != _unit(whole.until_ms, level + 1)]
        self._count(uid, self._insert(uid, WHOLE + turned[-1], Row.of(whole)))

    def merge(self, uid: int, now_ms: int) -> None:
        """Merges the deltas of all completed minutes, hours and days, and deletes expired rows."""
        known = self.ask("SELECT page_size, merged_ms FROM space WHERE uid = ?", (uid,)).fetchone()
        if known is None:
            return
        (page_size, merged_ms), nbytes = known, 0
        anchors = {lvc for (lvc,) in self.ask("SELECT anchor FROM head WHERE uid = ?", (uid,))}
        for level in LEVELS[1:]:
            if _unit(now_ms, level) == _unit(merged_ms, level):
                break
            nbytes += self._merge_level(uid, page_size, level, now_ms, anchors)
            if level == DAYS:
                self._forget_old(uid, now_ms)
        self.ask("UPDATE space SET merged_ms = ?, bytes = bytes + ? WHERE uid = ?", (now_ms, nbytes, uid))

    def _merge_level(self, uid: int, page_size: int, level: int, now_ms: int, anchors: Collection[int]) -> int:
        """Merges one level and returns the bytes that this adds."""
        since_lvc, nbytes, span_ms = self._covered(uid, level), 0, SPANS_MS[level]
        rows = self.ask(
            "SELECT body, checksums FROM step WHERE uid = ? AND level = ? AND newer_lvc > ? ORDER BY newer_lvc",
            (uid, level - 1, since_lvc),
        )
        fresh = (delta for row in rows.fetchall() for delta in self.deltas(*row)[::-1] if delta.newer_lvc > since_lvc)
        for unit, group in groupby(fresh, key=lambda delta: delta.until_ms // span_ms):
            if unit >= now_ms // span_ms:
                break
            for run in _runs(group, anchors):
                nbytes += sum(self._insert(uid, level, Row.of(delta)) for delta in merged(run, page_size))
        return nbytes

    def _covered(self, uid: int, level: int) -> int:
        """Returns the newest LVC from which a delta of that level leads back."""
        (found,) = self.ask("SELECT max(newer_lvc) FROM step WHERE uid = ? AND level = ?", (uid, level)).fetchone()
        return found or 0

    # ------------------------------------------------------------ freeing disk space

    def sizes(self) -> tuple[int, int]:
        """Returns the bytes in use, and those of the file. `give_back` can free the difference."""
        pages, free = self.ask("SELECT * FROM pragma_page_count, pragma_freelist_count").fetchone()
        return int(pages - free) * PAGE_BYTES, int(pages) * PAGE_BYTES

    def thin(self, now_ms: int) -> tuple[int, int | None] | None:
        """Deletes some rows of the largest space: a large anchor that is not needed yet, else its oldest seconds, then
        minutes, hours and days. Returns its uid and the level that lost states; None if there is nothing to delete."""
        found = self.ask("SELECT uid, lvc, bytes FROM space WHERE bytes > 0 ORDER BY bytes DESC LIMIT 1").fetchone()
        if found is None:
            return None
        uid, lvc, nbytes = found
        if self._give_anchor(uid, lvc, max(GIVEN_BYTES, nbytes // 2)):
            return uid, None
        self.merge(uid, now_ms)  # still unmerged if the space has not changed since a crash
        level = next((level for level in LEVELS if self._give(uid, level, FOREVER_MS)), None)
        if level is None and (ended := self.head(uid, "lvc < ? ORDER BY lvc", lvc)) is not None:
            self._delete(uid, "newer_lvc <= ?", ended.lvc)
            self._drop_anchors(uid, "lvc = ?", ended.lvc)
        elif level is None:
            # Only rows that are not merged yet are left: the space writes more in an hour than the archive may take.
            self._delete(uid, "true")
            self._drop_anchors(uid, "true")
            self.ask("UPDATE space SET bytes = 0 WHERE uid = ?", (uid,))
        (first_ms,) = self.ask("SELECT min(until_ms) FROM step WHERE uid = ? AND level = 0", (uid,)).fetchone()
        self.thinned_ms[uid] = now_ms if first_ms is None else first_ms
        self.ask("UPDATE space SET thinned_ms = ? WHERE uid = ?", (self.thinned_ms[uid], uid))
        return uid, DAYS if level is None else level

    def _give_anchor(self, uid: int, lvc: int, bytes_min: int) -> bool:
        """Deletes the anchor of the newest chain if it is so large. Returns whether it did."""
        head = self.head(uid, "lvc = ?", lvc)
        if head is None or head.anchor is None:
            return False
        asked = f"SELECT total(length(body)) FROM step WHERE {OF_DELTA} AND level = {ANCHOR}"
        key = (uid, head.anchor, head.anchor)
        if self.ask(asked, key).fetchone()[0] + self._bytes_of_pieces(*key) < bytes_min:
            return False
        self._drop_anchors(uid, "lvc = ?", lvc)
        return True

    def _forget_old(self, uid: int, now_ms: int) -> None:
        """Deletes what has expired. A chain that has ended needs all days since its anchor, until its head expires."""
        ended = "lvc < (SELECT lvc FROM space WHERE uid = head.uid)"
        self._drop_anchors(uid, f"{ended} AND until_ms < ?", now_ms - KEPT_MS[DAYS])
        (needed,) = self.ask(f"SELECT min(anchor) FROM head WHERE uid = ? AND {ended}", (uid,)).fetchone()
        for level in LEVELS:
            while self._give(uid, level, now_ms - KEPT_MS[level], FOREVER_MS if needed is None else needed):
                pass
        oldest = "SELECT min(newer_lvc) FROM step WHERE uid = ?"
        first = f"SELECT max(lvc) FROM author WHERE uid = ? AND lvc <= ({oldest})"
        self.ask(f"DELETE FROM author WHERE uid = ? AND lvc < ({first})", (uid, uid, uid))

    def _give(self, uid: int, level: int, until_ms: int, days_lvc_max: int = FOREVER_MS) -> bool:
        """Deletes some of the oldest rows of a level. Returns whether there were any. Keeps rows that the level above
        has not merged yet, because the ways to all older states lead over them."""
        covered = days_lvc_max if level == DAYS else self._covered(uid, level + 1)
        which = f"level IN ({DAYS}, {LARGE})" if level == DAYS else f"level = {level}"
        rows = self.ask(
            f"SELECT newer_lvc, length(body), level FROM step WHERE uid = ? AND {which} AND newer_lvc <= ? "
            "AND until_ms < ? ORDER BY newer_lvc LIMIT ?",
            (uid, covered, until_ms, GIVEN_ROWS_MAX),
        ).fetchall()
        nbytes = until_lvc = 0
        for newer_lvc, length, found in rows:
            if nbytes < GIVEN_BYTES:
                nbytes, until_lvc = nbytes + (GIVEN_BYTES if found == LARGE else length + ROW_BYTES), newer_lvc
        if rows:
            self._delete(uid, f"{which} AND newer_lvc <= ? AND until_ms < ?", until_lvc, until_ms)
            self._delete(uid, "level = ? AND newer_lvc <= ?", WHOLE + level, until_lvc)
        if rows and level == DAYS:
            self._drop_anchors(uid, "anchor < ?", until_lvc)
        return bool(rows)

    def _delete(self, uid: int, which: str, *values: int) -> None:
        """Deletes the matching rows, with their pieces."""
        rows = f"FROM step WHERE uid = ? AND {which}"
        nbytes = 0
        for length, level, *key in self.ask(f"SELECT length(body), level, uid, newer_lvc, lvc {rows}", (uid, *values)):
            nbytes += length + ROW_BYTES
            if level >= LARGE:
                nbytes += self._bytes_of_pieces(*key)
                self.ask(f"DELETE FROM piece WHERE {OF_DELTA}", key)
        self.ask(f"DELETE {rows}", (uid, *values))
        self._count(uid, -nbytes)

    def _drop_anchors(self, uid: int, which: str, *values: int) -> None:
        """Deletes the anchors of the matching heads. The newest chain gets another one with its next delta; others are
        out of reach."""
        heads = f"WHERE uid = ? AND {which}"
        for (anchor,) in self.ask(f"SELECT anchor FROM head {heads}", (uid, *values)).fetchall():
            self._delete(uid, "level = ? AND newer_lvc = ?", ANCHOR, anchor)
        self.ask(f"UPDATE head SET anchor = NULL {heads}", (uid, *values))
        newest = "SELECT lvc FROM space WHERE uid = head.uid"
        self.ask(f"DELETE FROM head WHERE uid = ? AND anchor IS NULL AND lvc < ({newest})", (uid,))

    def give_back(self) -> None:
        """Returns some of the file's free space to the disk."""
        self._sql.commit()
        self.ask(f"PRAGMA incremental_vacuum({VACUUM_PAGES})").fetchall()


def _unit(at_ms: int, level: int) -> int:
    """Returns the number of the minute, hour or day that a time belongs to."""
    return at_ms // SPANS_MS[level]


def _runs(deltas: Iterable[Delta], anchors: Collection[int]) -> Iterator[list[Delta]]:
    """Groups deltas, oldest first, into consecutive runs. None leads past an anchor, which must stay within reach."""
    run: list[Delta] = []
    for delta in deltas:
        if run and (delta.lvc != run[-1].newer_lvc or delta.lvc in anchors):
            yield run
            run = []
        run.append(delta)
    if run:
        yield run
