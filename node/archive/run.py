"""A run: consecutive changes of one space, and its row in the file of changes (docs/format.md, "archive")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from isal.isal_zlib import crc32

from lastgood_server.node.archive.deltas import I64
from lastgood_server.node.archive.records import (
    AT_MS,
    AUTHOR,
    INDEX,
    LVC,
    UID,
)
from lastgood_server.node.archive.step import Authored
from lastgood_server.node.tables.lineage import JUMP

# Flags of a run.
HAS_STATE: Final = 1  # some of its states are small, and can be read from it alone
ALL_STATES: Final = 2  # all of them
HAS_IMAGES: Final = 4  # some of its changes can be undone from a later state
ALL_IMAGES: Final = 8  # each of its states can be read in one of these ways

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
        return *columns, self.block, self.nbytes, facts, crc32(facts, crc_of(columns))

    @classmethod
    def read(cls, row: Sequence[Any]) -> Run | None:
        """Inverse of `row`. None if it is damaged."""
        if not (numbers := facts_of(row)):
            return None
        uid, lvc, at_ms, index, level, flags, block, nbytes, _, _ = row
        changes, since_ms, last_ms, indexes, streak, *rest = numbers
        authors = {}
        for at in range(0, len(rest), 6):
            author, count, oldest, newest, first, last = rest[at : at + 6]
            authors[author] = Authored(count, lvc + oldest, lvc + newest, at_ms + first, at_ms + last)
        times = at_ms - since_ms, at_ms, index, at_ms + last_ms, index + indexes
        return cls(uid, lvc, lvc + changes, *times, authors, level, flags, block, nbytes, streak)


def facts_of(row: Sequence[Any]) -> list[int]:
    """Returns the facts of a run's row; none if it is damaged, which SQLite does not notice."""
    facts = row[8]
    return _unpack(facts) if type(facts) is bytes and row[9] == crc32(facts, crc32(_pack(row[:6]))) else []


def crc_of(numbers: Sequence[Any]) -> int:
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
