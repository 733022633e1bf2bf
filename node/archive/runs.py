"""The archive's file of changes. A run is the consecutive changes of one space in one period, about a minute.

A run has the time and author of each change, its before-images, and the state after the last one as far as a small
state goes. So it needs no other run. Thinning leaves of a run only the state before it, and its counts by author; a
later level joins the runs of an hour or a day. Blocks hold the runs, and a row for each run finds it.

Nothing is concluded from the absence of rows: two runs follow each other only if their versions do. So a damaged row
or block costs only its own changes.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, islice, pairwise
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import zstandard
from isal.isal_zlib import crc32

from lastgood_server.node.archive import blocks
from lastgood_server.node.archive.blocks import Block, DamagedBlock, Encoded, Entry
from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import I64, BrokenDelta
from lastgood_server.node.archive.records import (
    AT_MS,
    AUTHOR,
    EPOCH,
    FIRST,
    FLAGS,
    INDEX,
    LVC,
    NO_RECORDS,
    SIZE,
    SIZE_BEFORE,
    UID,
    UNDOES_ALL,
    UNDOES_SMALL,
    WRITTEN,
    Records,
    joined,
)
from lastgood_server.node.archive.shelves import (
    BATCH_BYTES,
    DAYS,
    FOREVER_MS,
    IMAGES,
    LEVELS,
    SPANS_MS,
    Batch,
    Cut,
    Fate,
    Shares,
)
from lastgood_server.node.archive.step import Authored, add_authors
from lastgood_server.node.tables.lineage import JUMP
from lastgood_server.node.undo.record import SMALL_BYTES

FORMAT: Final = 1
TABLES: Final = """
CREATE TABLE block(id INTEGER PRIMARY KEY AUTOINCREMENT, level INTEGER NOT NULL, spared INTEGER NOT NULL,
    until_ms INTEGER NOT NULL, bytes INTEGER NOT NULL, heads BLOB NOT NULL, ids BLOB NOT NULL, ranges BLOB NOT NULL,
    images BLOB NOT NULL);
CREATE INDEX block_by_age ON block(level, spared, until_ms, bytes);
CREATE TABLE run(uid INTEGER NOT NULL, lvc INTEGER NOT NULL, first_ms INTEGER NOT NULL, first_index INTEGER NOT NULL,
    level INTEGER NOT NULL, flags INTEGER NOT NULL, block INTEGER NOT NULL, bytes INTEGER NOT NULL, facts BLOB NOT NULL,
    crc INTEGER NOT NULL, PRIMARY KEY(uid, lvc)) WITHOUT ROWID;
CREATE TABLE space(uid INTEGER PRIMARY KEY, lvc INTEGER NOT NULL, made_ms INTEGER NOT NULL, author INTEGER NOT NULL,
    streak INTEGER NOT NULL, crc INTEGER NOT NULL,
    images DEFAULT 0, changes DEFAULT 0, minutes DEFAULT 0, hours DEFAULT 0, days DEFAULT 0);
CREATE TABLE reach(uid INTEGER NOT NULL, level INTEGER NOT NULL, since_ms INTEGER NOT NULL,
    PRIMARY KEY(uid, level)) WITHOUT ROWID;
CREATE TABLE recorded(id INTEGER PRIMARY KEY, position INTEGER NOT NULL, until_ms INTEGER NOT NULL,
    until_index INTEGER NOT NULL, crc INTEGER NOT NULL);
"""
SHARE_OF: Final = dict(zip((IMAGES, *LEVELS), ("images", "changes", "minutes", "hours", "days"), strict=True))
FINENESS: Final = range(3)  # levels of `Runs.reach`: each change, second and minute

# Flags of a run.
HAS_STATE: Final = 1  # some of its states are small, and can be read from it alone
ALL_STATES: Final = 2  # all of them
HAS_IMAGES: Final = 4  # some of its changes can be undone from a later state
ALL_IMAGES: Final = 8  # each of its states can be read in one of these ways

BLOCK_BYTES: Final = 256 << 10  # before compression; larger blocks gain nothing
CHANGE_BYTES: Final = 64  # counted for a change, beside its images
ROW_BYTES: Final = 80  # of a run, beside its block
BATCH_BLOCKS_MAX: Final = 32
CACHED_BLOCKS_MAX: Final = 32
CACHED_BYTES_MAX: Final = 4 << 20  # as they are stored
ZSTD_LEVEL: Final = 3

_pack: Final = msgspec.msgpack.Encoder().encode
_unpack: Final = msgspec.msgpack.Decoder(list[int]).decode


def authors_in(heads: I64) -> dict[int, Authored]:
    """Counts consecutive changes of one space by author."""
    numbers, times, first = heads[:, AUTHOR].tolist(), heads[:, AT_MS].tolist(), int(heads[0, LVC])
    found = {}
    for author in dict.fromkeys(numbers):
        oldest, newest = numbers.index(author), len(numbers) - 1 - numbers[::-1].index(author)
        found[author] = Authored(numbers.count(author), first + oldest, first + newest, times[oldest], times[newest])
    return found


class Run(msgspec.Struct, gc=False):
    """The changes of a space after the version `lvc`, up to `last`. The state of `lvc` was current from `since_ms` at
    the latest. `first_…` and `last_…`: time and log entry of the first and the last change. `authors`: in the order of
    their first changes. `streak`: at least so many changes right before the run have the author of its first one."""

    uid: int
    lvc: int
    last: int
    since_ms: int
    first_ms: int
    first_index: int
    last_ms: int
    last_index: int
    authors: dict[int, Authored]
    level: int = 0
    flags: int = 0
    block: int = 0
    nbytes: int = 0
    streak: int = 0

    @classmethod
    def of(cls, heads: I64, since_ms: int) -> Run:
        first, last = heads[0].tolist(), heads[-1].tolist()
        times = first[AT_MS], first[INDEX], last[AT_MS], last[INDEX]
        return cls(first[UID], first[LVC] - 1, last[LVC], since_ms, *times, authors_in(heads))

    def follow(self, known: Newest) -> None:
        """Takes note of the state before the run."""
        self.since_ms = known.made_ms
        self.streak = known.streak if known.lvc == self.lvc and known.author == next(iter(self.authors)) else 0

    def newest(self) -> Newest:
        """Returns the state after the run."""
        if len(self.authors) == 1:
            return Newest(self.last, self.last_ms, next(iter(self.authors)), self.streak + self.last - self.lvc)
        *_, (before, _), (_, author) = sorted((one.newest, author) for author, one in self.authors.items())
        return Newest(self.last, self.last_ms, author, self.last - before)

    @property
    def has_heads(self) -> bool:
        """Whether its block has each change, or only the state before them."""
        return self.level <= 0

    def row(self) -> tuple[Any, ...]:
        lvc, at_ms = self.lvc, self.first_ms
        numbers = [self.last - lvc, at_ms - self.since_ms, self.last_ms - at_ms, self.last_index - self.first_index]
        numbers.append(self.streak)
        for author, one in self.authors.items():
            numbers += (
                author,
                one.changes,
                one.oldest - lvc,
                one.newest - lvc,
                one.first_ms - at_ms,
                one.last_ms - at_ms,
            )
        columns, facts = (self.uid, lvc, at_ms, self.first_index, self.level, self.flags), _pack(numbers)
        return *columns, self.block, self.nbytes, facts, crc32(facts, _crc(columns))

    @classmethod
    def read(cls, row: Sequence[Any]) -> Run | None:
        """Inverse of `row`. None if it is damaged."""
        if not (numbers := _facts(row)):
            return None
        uid, lvc, at_ms, index, level, flags, block, nbytes, _, _ = row
        changes, since_ms, last_ms, indexes, streak, *rest = numbers
        authors = {}
        for at in range(0, len(rest), 6):
            author, count, oldest, newest, first, last = rest[at : at + 6]
            authors[author] = Authored(count, lvc + oldest, lvc + newest, at_ms + first, at_ms + last)
        times = at_ms - since_ms, at_ms, index, at_ms + last_ms, index + indexes
        return cls(uid, lvc, lvc + changes, *times, authors, level, flags, block, nbytes, streak)


def _facts(row: Sequence[Any]) -> list[int]:
    """Returns the facts of a run's row; none if it is damaged, which SQLite does not notice."""
    facts = row[8]
    return _unpack(facts) if type(facts) is bytes and row[9] == crc32(facts, crc32(_pack(row[:6]))) else []


def _crc(numbers: Sequence[Any]) -> int:
    return int(crc32(_pack(numbers)))


def is_same_state(lvc: int, later: int) -> bool:
    """Tells whether two versions name the same state. `lastgood recover` raises all versions by JUMP."""
    return later >= lvc and (later - lvc) % JUMP == 0


class Newest(NamedTuple):
    """The newest version of a space that the file knows, and a time from which on it was current. At least the last
    `streak` changes are those of `author`."""

    lvc: int
    made_ms: int
    author: int = 0
    streak: int = 0


class Recorded(NamedTuple):
    """How far the file has all changes. `position`: in the undo log, where the next ones are; 0 if the file is new.
    Each space was at its newest version here until the log entry `until_index`, made at `until_ms`, or longer."""

    position: int = 0
    until_ms: int = 0
    until_index: int = 0


class Copied(NamedTuple):
    """A version of a space, and its first SMALL_BYTES. None if they are damaged, or its changes are not to be kept."""

    lvc: int
    state: bytes | None


class Gap(NamedTuple):
    """Changes of a space that the archive has missed, up to the version `lvc`. `is_known`: it has earlier ones."""

    uid: int
    lvc: int
    is_known: bool


class _Draft(NamedTuple):
    """A run on its way into a block."""

    run: Run
    epoch: int
    state: bytes | None
    records: Records = NO_RECORDS


def _draft(run: Run, records: Records, state: bytes | None, *, has_images: bool) -> _Draft:
    """Decides what is kept of these changes. `state`: after them. `has_images`: those of large states are kept."""
    heads, epoch = records.heads, int(records.heads[-1, EPOCH])
    sizes, flags = [*heads[:, SIZE_BEFORE].tolist(), int(heads[-1, SIZE])], heads[:, FLAGS].tolist()
    is_small = max(sizes) <= SMALL_BYTES
    state = state if min(sizes) <= SMALL_BYTES else None
    run.level, run.flags = 0, 0 if state is None else HAS_STATE
    if state is None and (is_small or not has_images):
        return _Draft(run, epoch, None, records.without_images())
    if is_small:
        run.flags |= HAS_IMAGES | (ALL_STATES | ALL_IMAGES) * all(map(UNDOES_SMALL.__and__, flags))
    elif has_images:
        wanted = (UNDOES_SMALL if size <= SMALL_BYTES and state is not None else UNDOES_ALL for size in sizes)
        run.level = IMAGES
        run.flags |= HAS_IMAGES | ALL_IMAGES * all(map(int.__and__, flags, wanted))
    else:
        for number in range(len(heads)):
            records.clip(number)
    return _Draft(run, epoch, state, records)


def in_blocks(records: Records, copies: Mapping[int, Copied]) -> Iterator[Records]:
    """Splits changes that are in order between spaces, into parts that fill about one block."""
    uids = records.heads[:, UID]
    stops = np.flatnonzero(np.diff(uids, append=-1)) + 1
    sums = (records.heads[:, WRITTEN] + CHANGE_BYTES).cumsum()[stops - 1]
    start = taken = states = 0
    for uid, stop, changes in zip(uids[stops - 1].tolist(), stops.tolist(), sums.tolist(), strict=True):
        states += CHANGE_BYTES + (len(copies[uid].state or b"") if uid in copies else 0)
        if changes + states - taken >= BLOCK_BYTES or stop == len(uids):
            yield records.take(slice(start, stop))
            start, taken = stop, changes + states


class Runs(Database):
    """`changes.sqlite`. node/archive/run_lookup.py finds changes and states in it."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__(connection, TABLES, FORMAT)
        self.ask("PRAGMA synchronous=FULL")  # the undo log drops what a commit has stored
        self._compressor = zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_checksum=True)
        self._decompressor = zstandard.ZstdDecompressor()
        self._cached: OrderedDict[int, Block] = OrderedDict()
        *recorded, crc = self.ask("SELECT position, until_ms, until_index, crc FROM recorded").fetchone() or (None,)
        self.recorded = Recorded(*recorded) if crc == _crc(recorded) else Recorded()
        # (uid, level) -> time before which that space, or with uid 0 any, lacks states of that level
        self.reach: dict[tuple[int, int], int] = {
            (uid, level): at for uid, level, at in self.ask("SELECT * FROM reach")
        }

    # ------------------------------------------------------------ reading rows

    def runs(self, uid: int, which: str, *values: int) -> Iterator[Run]:
        """Yields the matching runs of a space."""
        return filter(None, map(Run.read, self.ask(f"SELECT * FROM run WHERE uid = ? AND {which}", (uid, *values))))

    def run(self, uid: int, which: str, *values: int) -> Run | None:
        """Returns the first matching run."""
        row = self.ask(f"SELECT * FROM run WHERE uid = ? AND {which} LIMIT 1", (uid, *values)).fetchone()
        return None if row is None else Run.read(row)

    def authors(self, uid: int, after: int, upto: int) -> tuple[dict[int, Authored], list[Run]]:
        """Counts by author the changes of the runs that lie between two versions, and returns the runs that reach
        beyond these. Passes over streaks, and makes no objects of the other rows."""
        sums, ends = dict[int, list[int]](), list[Any]()
        older = "SELECT * FROM run WHERE uid = ? AND lvc < ? ORDER BY lvc DESC"
        rows, reached = self.ask(older, (uid, upto)), upto
        while reached > after and (row := rows.fetchone()) is not None:
            if not (numbers := _facts(row)):
                continue
            lvc, at_ms, (changes, since_ms, _, _, streak, *authors) = row[1], row[2], numbers
            reached = lvc
            if lvc < after or lvc + changes > upto:
                ends.append(row)
                del authors[:]
            if streak > changes and lvc > after:
                start = self.run(uid, "lvc >= ? ORDER BY lvc", max(after, lvc - streak))
                if start is not None and (skipped := lvc - start.lvc) > 0:
                    authors[:0] = numbers[5], skipped, 1 - skipped, 0, start.first_ms - at_ms, -since_ms
                    if start.lvc > after:  # with a second cursor, SQLite would compile the query again
                        rows.execute(older, (uid, start.lvc))
                    reached = start.lvc
            for at in range(len(authors) - 6, -1, -6):  # newest first
                author, changes, oldest, newest, first, last = authors[at : at + 6]
                own = sums.get(author) or sums.setdefault(author, [0, 0, lvc + newest, 0, at_ms + last])
                own[0], own[1], own[3] = own[0] + changes, lvc + oldest, at_ms + first
        return {author: Authored(*own) for author, own in sums.items()}, [*filter(None, map(Run.read, ends))]

    def newest(self, uid: int) -> Newest | None:
        return self.newest_of([uid]).get(uid)

    def newest_of(self, uids: Collection[int]) -> dict[int, Newest]:
        rows = self.among("SELECT uid, lvc, made_ms, author, streak, crc FROM space WHERE uid", uids)
        return {row[0]: Newest._make(row[1:-1]) for row in rows if row[-1] == _crc(row[:-1])}

    def block_of(self, run: Run) -> tuple[Block, int]:
        """Returns the block of a run, and the run's number there. Raises DamagedBlock."""
        block = self._block(run.block)
        if (run.uid, run.lvc) not in block.numbers:
            raise DamagedBlock(f"block {run.block} lacks the run of uid {run.uid} after LVC {run.lvc}")
        return block, block.numbers[run.uid, run.lvc]

    def _block(self, key: int) -> Block:
        is_cached, block = key in self._cached, self._cached.pop(key, None)
        if block is None:
            row = self.ask("SELECT heads, ids, ranges, images FROM block WHERE id = ?", (key,)).fetchone()
            if row is None:
                raise DamagedBlock(f"block {key} is missing")
            block = Block(Encoded(*row), self._decompressor)
        self._cached[key] = block
        if not is_cached:
            nbytes = sum(one.nbytes for one in self._cached.values())
            while len(self._cached) > CACHED_BLOCKS_MAX or (nbytes > CACHED_BYTES_MAX and len(self._cached) > 1):
                nbytes -= self._cached.popitem(last=False)[1].nbytes
        return block

    # ------------------------------------------------------------ writing

    def add(self, records: Records, copies: Mapping[int, Copied], too_large: set[int], watched_ms: int) -> list[Gap]:
        """Adds the changes of these spaces that lead to their copied versions, unless the file has them. `records`: in
        order. `too_large`: spaces whose large images are not kept. `watched_ms`: no change since then was missed."""
        uids, lvcs = records.heads[:, UID], records.heads[:, LVC]
        begins = np.ones(len(uids), bool)
        begins[1:] = (uids[1:] != uids[:-1]) | (lvcs[1:] != lvcs[:-1] + 1)
        jumps = begins.nonzero()[0]
        drafts, gaps, newest = list[_Draft](), list[Gap](), dict[int, Newest]()
        stored = self.newest_of(spaces := uids[jumps].tolist())
        for uid, lvc, (start, stop) in zip(
            spaces, lvcs[jumps].tolist(), pairwise([*jumps.tolist(), len(uids)]), strict=True
        ):
            known, copied = newest.get(uid) or stored.get(uid), copies.get(uid)
            if copied is None:
                continue
            skipped = 0 if known is None else max(0, known.lvc + 1 - lvc)  # a replay of the journal repeats them
            start, stop = start + skipped, min(stop, start + copied.lvc + 1 - lvc)
            if start >= stop:
                continue
            some = records.take(slice(start, stop))
            run = Run.of(some.heads, watched_ms)
            if known is not None and is_same_state(known.lvc, run.lvc):
                run.follow(known)
            elif some.heads[0, FLAGS] & FIRST:
                run.since_ms = 0
            else:
                run.since_ms = min(watched_ms, run.first_ms)
                gaps.append(Gap(uid, run.lvc, known is not None))
                drafts += [] if known is None or uid in newest else self._last_before_gap(uid, known)
            state = copied.state if is_same_state(run.last, copied.lvc) else None
            drafts.append(_draft(run, some, state, has_images=copied.state is not None and uid not in too_large))
            if uid in too_large:
                self.shorten(uid, 0, run.last_ms)
            newest[uid] = run.newest()
        self._set_newest(newest)
        for level in (IMAGES, 0, 1):
            self._write([draft for draft in drafts if draft.run.level == level], spared=False)
        return gaps

    def meet(self, versions: Mapping[int, int], watched_ms: int) -> list[Gap]:
        """Notes that these spaces have had these versions since that time, unless the file knows them."""
        known = dict.fromkeys(versions) | self.newest_of(versions)
        missed = {uid: one for uid, one in known.items() if one is None or one.lvc < versions[uid]}
        missed = {uid: one for uid, one in missed.items() if one is None or not is_same_state(one.lvc, versions[uid])}
        self._set_newest({uid: Newest(versions[uid], watched_ms) for uid in missed})
        self._write(
            [draft for uid, one in missed.items() if one for draft in self._last_before_gap(uid, one)], spared=False
        )
        return [Gap(uid, versions[uid], one is not None) for uid, one in missed.items()]

    def _last_before_gap(self, uid: int, newest: Newest) -> list[_Draft]:
        """Returns a thinned run without changes, which tells how long the newest state has lasted at least, and keeps
        it when its own run is thinned."""
        run, (_, until_ms, index), epoch, state = self.run(uid, "true ORDER BY lvc DESC"), self.recorded, 0, None
        if run is not None and run.last == newest.lvc:
            until_ms, index = max(until_ms, run.last_ms), max(index, run.last_index)
            with suppress(DamagedBlock):
                block, number = self.block_of(run)
                for _, size, small in islice(block.small_states(number), run.has_heads):
                    epoch, state = block.entry(number).epoch, bytes(small[:size]) if size <= SMALL_BYTES else None
        elif until_ms < newest.made_ms:
            return []
        ended = until_ms + 1, index + 1
        last = Run(uid, newest.lvc, newest.lvc, newest.made_ms, *ended, *ended, {}, 1, HAS_STATE * (state is not None))
        return [_Draft(last, epoch, state)]

    def _set_newest(self, newest: Mapping[int, Newest]) -> None:
        self.with_rows(
            "INSERT INTO space(uid, lvc, made_ms, author, streak, crc) VALUES {} "
            "ON CONFLICT(uid) DO UPDATE SET (lvc, made_ms, author, streak, crc) = "
            "(excluded.lvc, excluded.made_ms, excluded.author, excluded.streak, excluded.crc)",
            [(uid, *one, _crc((uid, *one))) for uid, one in newest.items()],
        )

    def _write(self, drafts: Sequence[_Draft], *, spared: bool) -> None:
        """Writes runs of one level, in as many blocks as they fill."""
        sizes: list[int] = []
        start = nbytes = 0
        for stop, draft in enumerate(drafts, 1):
            images = draft.records.images.tolist()
            sizes.append(len(draft.state or b"") + sum(map(len, images)) + CHANGE_BYTES * (1 + len(images)))
            nbytes += sizes[-1]
            if nbytes >= BLOCK_BYTES or stop == len(drafts):
                self._write_block(drafts[start:stop], sizes, spared=spared)
                sizes, start, nbytes = [], stop, 0

    def _write_block(self, drafts: Sequence[_Draft], sizes: Sequence[int], *, spared: bool) -> None:
        entries = [Entry(run.uid, run.lvc, len(records.heads), epoch, state) for run, epoch, state, records in drafts]
        changes = joined([draft.records for draft in drafts if draft.records is not NO_RECORDS])
        encoded, level = blocks.encode(entries, changes, self._compressor), drafts[0].run.level
        nbytes, whole, until_ms = sum(map(len, encoded)), sum(sizes), max(draft.run.last_ms for draft in drafts)
        row = (level, spared, until_ms, nbytes + ROW_BYTES * len(drafts), *encoded)
        key = self.ask("INSERT INTO block VALUES(NULL, ?, ?, ?, ?, ?, ?, ?, ?)", row).lastrowid or 0
        for draft, size in zip(drafts, sizes, strict=True):
            draft.run.block, draft.run.nbytes = key, ROW_BYTES + nbytes * size // whole
        self._put(draft.run for draft in drafts)
        self._count(level, [(draft.run.nbytes, draft.run.uid) for draft in drafts])

    def _put(self, runs: Iterable[Run]) -> None:
        self.with_rows("INSERT OR REPLACE INTO run VALUES {}", map(Run.row, runs))

    def _count(self, level: int, added: Iterable[tuple[int, int]]) -> None:
        """Adds to the shares of spaces: (bytes, uid)."""
        share = SHARE_OF[level]
        self.with_rows(
            f"INSERT INTO space(uid, lvc, made_ms, author, streak, crc, {share}) "
            "SELECT uid, 0, 0, 0, 0, 0, column1 FROM (VALUES {}) CROSS JOIN space WHERE uid = column2 "
            f"ON CONFLICT(uid) DO UPDATE SET {share} = {share} + excluded.{share}",
            added,
        )

    def record(self, recorded: Recorded) -> None:
        """Makes all runs durable."""
        self.recorded = recorded
        self.ask("INSERT OR REPLACE INTO recorded VALUES(1, ?, ?, ?, ?)", (*recorded, _crc(recorded)))
        self.commit()

    def shorten(self, uid: int, level: int, since_ms: int) -> None:
        """Notes that a space, or with uid 0 any, lacks states of that level before that time."""
        if since_ms > max(self.reach.get((0, level), 0), self.reach.get((uid, level), 0)):
            self.reach = self.reach | {(uid, level): since_ms}  # a new one, because the loop reads it
            self.ask("INSERT OR REPLACE INTO reach VALUES(?, ?, ?)", (uid, level, since_ms))

    def purge(self, uids: Sequence[int]) -> None:
        """Forgets spaces that can't come back. Their runs go when their blocks are thinned."""
        gone = set(uids)
        self.reach = {key: since_ms for key, since_ms in self.reach.items() if key[0] not in gone}
        keys, shares = [(uid,) for uid in uids], " + ".join(SHARE_OF.values())
        self._sql.executemany("DELETE FROM reach WHERE uid = ?", keys)
        self._sql.executemany(f"DELETE FROM space WHERE uid = ? AND {shares} = 0", keys)

    # ------------------------------------------------------------ thinning: see `Shelves`

    def shares(self, level: int) -> Shares:
        if self.ask("SELECT 1 FROM block WHERE level = ? LIMIT 1", (level,)).fetchone() is None:
            return Shares()  # without reading the rows of all spaces
        column = SHARE_OF[level]
        asked = (
            f"SELECT ifnull(sum({column}), 0), count(*), ifnull(max({column}), 0), uid FROM space WHERE {column} > 0"
        )
        nbytes, spaces, largest, uid = self.ask(asked).fetchone()
        (spared,) = self.ask("SELECT total(bytes) FROM block WHERE level = ? AND spared = 1", (level,)).fetchone()
        return Shares(nbytes, spaces, int(spared), largest, uid or 0)

    def oldest(self, cut: Cut) -> Batch | None:
        of_level = "level = ? AND spared = ? AND until_ms < ?"
        if cut.uid:
            own = f"SELECT block FROM run WHERE uid = ? AND level = ? ORDER BY lvc LIMIT {BATCH_BLOCKS_MAX}"
            choices: list[tuple[str, tuple[int, ...]]] = [(f"id IN ({own})", (cut.uid, cut.level))]
        elif cut.expired_ms:
            choices = [(of_level, (cut.level, spared, cut.expired_ms)) for spared in (False, True)]
        else:
            choices = [(of_level, (cut.level, cut.spared, FOREVER_MS))]
        for which, values in choices:
            asked = f"SELECT id, until_ms, bytes FROM block WHERE {which} ORDER BY until_ms LIMIT {BATCH_BLOCKS_MAX}"
            rows = self.ask(asked, values).fetchall()
            many = 1 + bisect_left([*accumulate(nbytes for _, _, nbytes in rows)], BATCH_BYTES)
            if keys := [key for key, _, _ in rows[:many]]:
                uids = {uid for key in keys for uid, _ in self._checked(key, whole=False).numbers}
                nbytes = sum(nbytes for _, _, nbytes in rows[:many])
                return Batch(cut, rows[0][1], nbytes, [cut.uid] if cut.uid else sorted(uids), keys)
        return None

    def _checked(self, key: int, *, whole: bool) -> Block:
        """Returns a block. If its heads are damaged, or with `whole` any part, deletes it with its runs and raises
        DamagedBlock."""
        try:
            block = self._block(key)
            if whole:
                block.check()
        except DamagedBlock:
            for uid, level, nbytes in self.ask("SELECT uid, level, bytes FROM run WHERE block = ?", (key,)).fetchall():
                self._count(level, [(-nbytes, uid)])
            (until_ms,) = self.ask("SELECT until_ms FROM block WHERE id = ?", (key,)).fetchone() or (0,)
            for level in FINENESS:
                self.shorten(0, level, until_ms)
            self.ask("DELETE FROM run WHERE block = ?", (key,))
            self.ask("DELETE FROM block WHERE id = ?", (key,))
            raise
        return block

    def thin(self, batch: Batch, fates: Mapping[int, Fate], now_ms: int) -> int:
        cut, lost_ms = batch.cut, 0
        quiet = self._quiet_ones([uid for uid, fate in fates.items() if fate is Fate.LIVING], cut)
        spared, thinned = list[_Draft](), list[_Draft]()
        previous: dict[int, Run | None] = {}  # by uid: the run that the next one may join
        joined_runs: dict[tuple[int, int], Run] = {}
        for key, block in self._to_rewrite(batch.keys, quiet).items():
            (was_spared,) = self.ask("SELECT spared FROM block WHERE id = ?", (key,)).fetchone()
            staying = list[_Draft]()
            for run, number in self._take_out(key, block, cut.level):
                fate = fates.get(run.uid)
                if fate is None or run.uid in quiet:
                    entry = block.entry(number)
                    records = block.records(number) if entry.changes else NO_RECORDS
                    (staying if fate is None else spared).append(_Draft(run, entry.epoch, entry.state, records))
                    continue
                if fate is Fate.LIVING and run.flags:
                    lost_ms = max(lost_ms, run.last_ms)
                if fate is Fate.PURGED or cut.level == DAYS:
                    continue
                if cut.level == IMAGES:
                    thinned.append(_draft(run, block.records(number), block.entry(number).state, has_images=False))
                    continue
                if run.uid not in previous:
                    previous[run.uid] = self.run(run.uid, "lvc < ? ORDER BY lvc DESC", run.lvc) if run.lvc else None
                parts = []
                for part in _coarser(run, block, number):
                    if (before := previous[run.uid]) is not None and _joins(before, part):
                        joined_runs[before.uid, before.lvc] = before
                    else:
                        parts.append(part)
                        previous[run.uid] = part
                thinned += _with_states(parts, block, number)
            self._write(staying, spared=was_spared)
        self._write(spared, spared=True)
        self._put(run for run in joined_runs.values() if run.block)
        self._write(thinned, spared=False)
        return lost_ms

    def _quiet_ones(self, uids: Sequence[int], cut: Cut) -> set[int]:
        rows = self.among(f"SELECT uid, {SHARE_OF[cut.level]} FROM space WHERE uid", uids if cut.quiet_bytes else ())
        return {uid for uid, nbytes in rows if type(nbytes) is int and nbytes <= cut.quiet_bytes}

    def _to_rewrite(self, keys: Sequence[int], quiet: set[int]) -> dict[int, Block]:
        """Spares the blocks that have only runs of quiet spaces as they are, and returns the others."""
        others = {}
        for key in keys:
            if all(uid in quiet for uid, _ in self._checked(key, whole=False).numbers):
                self.ask("UPDATE block SET spared = 1 WHERE id = ?", (key,))
            else:
                others[key] = self._checked(key, whole=True)
        return others

    def _take_out(self, key: int, block: Block, level: int) -> list[tuple[Run, int]]:
        """Deletes a block and its runs. Returns these in its order, with their numbers."""
        of_block, freed = "FROM run WHERE (uid, lvc) IN (SELECT * FROM (VALUES {}))", Counter[int]()
        runs = filter(None, map(Run.read, self.with_rows(f"SELECT * {of_block}", block.numbers)))
        found = sorted(((run, block.numbers[run.uid, run.lvc]) for run in runs), key=itemgetter(1))
        for run, _ in found:
            freed[run.uid] -= run.nbytes
        self._count(level, [(nbytes, uid) for uid, nbytes in freed.items()])
        self.with_rows(f"DELETE {of_block}", block.numbers)
        self.ask("DELETE FROM block WHERE id = ?", (key,))
        self._cached.pop(key, None)
        return found


def _unit(at_ms: Any, level: int) -> Any:
    """Returns the minute, hour or day at whose beginning a change at that time had not happened yet."""
    return (at_ms - 1) // SPANS_MS[level]


def _coarser(run: Run, block: Block, number: int) -> list[Run]:
    """Returns a run as runs of the next level: one for each minute that it touches."""
    if not run.has_heads or _unit(run.first_ms, 1) == _unit(run.last_ms, 1):
        run.level, run.block = run.level + 1, 0
        return [run]
    heads = block.heads[block.changes(number)]
    units, found = _unit(heads[:, AT_MS], 1), []
    before = Newest(run.lvc, run.since_ms, next(iter(run.authors)), run.streak)
    for start, stop in pairwise([0, *((units[1:] != units[:-1]).nonzero()[0] + 1).tolist(), len(heads)]):
        found.append(part := Run.of(heads[start:stop], 0))
        part.follow(before)
        part.level, before = 1, part.newest()
    return found


def _with_states(parts: Sequence[Run], block: Block, number: int) -> list[_Draft]:
    """Gives the thinned parts of a run the state before each, if that is small."""
    states, wanted = dict[int, bytes](), {part.lvc for part in parts}
    if 0 in wanted and block.begins_empty(number):  # a short game: none of its changes has to be undone
        states[0] = b""
        wanted.remove(0)
    with suppress(BrokenDelta):
        for lvc, size, state in block.small_states(number, min(wanted)) if wanted else ():
            if lvc in wanted and size <= SMALL_BYTES:
                states[lvc] = bytes(state[:size])
    for part in parts:
        part.flags = HAS_STATE * (part.lvc in states)
    return [_Draft(part, block.epoch(number, part.lvc), states.get(part.lvc)) for part in parts]


def _joins(before: Run, run: Run) -> bool:
    """Makes a thinned run a part of the one before it, if that begins in the same minute, hour or day."""
    level = run.level
    if before.level < level or before.last != run.lvc or _unit(before.first_ms, level) != _unit(run.first_ms, level):
        return False
    before.last, before.last_ms, before.last_index = run.last, run.last_ms, run.last_index
    add_authors(before.authors, run.authors.items())
    return True
