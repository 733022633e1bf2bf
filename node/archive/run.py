"""A run: consecutive changes of one space, and its row in the changes file (docs/format.md, "archive")."""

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
    change_authors, times_ms, first_lvc = heads[:, AUTHOR].tolist(), heads[:, AT_MS].tolist(), int(heads[0, LVC])
    authors = {}
    for author in dict.fromkeys(change_authors):
        oldest, newest = change_authors.index(author), len(change_authors) - 1 - change_authors[::-1].index(author)
        authors[author] = Authored(
            change_authors.count(author), first_lvc + oldest, first_lvc + newest, times_ms[oldest], times_ms[newest]
        )
    return authors


class Run(msgspec.Struct, gc=False):
    """The changes of a space after the version `lvc`, up to `last`. The state of `lvc` was current from `since_ms` at
    the latest. `first_…` and `last_…`: time and log entry of the first and the last change. `authors`: in the order of
    their first changes. `streak`: at least so many changes right before the run have the author of its first one."""

    uid: int
    lvc: int
    last_lvc: int
    since_ms: int
    first_ms: int
    first_index: int
    last_ms: int
    last_index: int
    authors: dict[int, Authored]
    tier: int = 0
    flags: int = 0
    block_id: int = 0
    nbytes: int = 0
    streak: int = 0

    @classmethod
    def of(cls, heads: I64, since_ms: int) -> Run:
        """Describes the changes with these rows of metadata (`Records.heads`)."""
        first, last = heads[0].tolist(), heads[-1].tolist()
        times_and_indexes = first[AT_MS], first[INDEX], last[AT_MS], last[INDEX]
        return cls(first[UID], first[LVC] - 1, last[LVC], since_ms, *times_and_indexes, authors_in(heads))

    def set_predecessor(self, previous: NewestVersion) -> None:
        """Sets `since_ms` and `streak` from the version before the run."""
        self.since_ms = previous.made_ms
        self.streak = previous.streak if previous.lvc == self.lvc and previous.author == next(iter(self.authors)) else 0

    def newest(self) -> NewestVersion:
        """Describes the version after the run."""
        if len(self.authors) == 1:
            return NewestVersion(
                self.last_lvc, self.last_ms, next(iter(self.authors)), self.streak + self.last_lvc - self.lvc
            )
        *_, (before, _), (_, author) = sorted((one.newest, author) for author, one in self.authors.items())
        return NewestVersion(self.last_lvc, self.last_ms, author, self.last_lvc - before)

    @property
    def has_individual_changes(self) -> bool:
        """Whether its block stores the individual changes. A thinned run has at most the state before them."""
        return self.tier <= 0

    def row(self) -> tuple[Any, ...]:
        """Encodes the run as a table row. Versions and times in `facts` are relative, so that they pack into
        few bytes.
        """
        lvc, first_ms = self.lvc, self.first_ms
        numbers = [
            self.last_lvc - lvc,
            first_ms - self.since_ms,
            self.last_ms - first_ms,
            self.last_index - self.first_index,
        ]
        numbers.append(self.streak)
        for author, authored in self.authors.items():
            numbers += (
                author,
                authored.changes,
                authored.oldest - lvc,
                authored.newest - lvc,
                authored.first_ms - first_ms,
                authored.last_ms - first_ms,
            )
        columns, facts = (self.uid, lvc, first_ms, self.first_index, self.tier, self.flags), _pack(numbers)
        return *columns, self.block_id, self.nbytes, facts, crc32(facts, crc_of(columns))

    @classmethod
    def read(cls, row: Sequence[Any]) -> Run | None:
        """Inverse of `row`. None if it is damaged."""
        if not (numbers := facts_of(row)):
            return None
        uid, lvc, at_ms, index, tier, flags, block, nbytes, _, _ = row
        changes, since_ms, last_ms, indexes, streak, *rest = numbers
        authors = {}
        for at in range(0, len(rest), 6):
            author, count, oldest, newest, first, last = rest[at : at + 6]
            authors[author] = Authored(count, lvc + oldest, lvc + newest, at_ms + first, at_ms + last)
        times = at_ms - since_ms, at_ms, index, at_ms + last_ms, index + indexes
        return cls(uid, lvc, lvc + changes, *times, authors, tier, flags, block, nbytes, streak)


def facts_of(row: Sequence[Any]) -> list[int]:
    """Returns the facts of a run's row; none if it is damaged, which SQLite does not notice."""
    facts = row[8]
    return _unpack(facts) if type(facts) is bytes and row[9] == crc32(facts, crc32(_pack(row[:6]))) else []


def crc_of(numbers: Sequence[Any]) -> int:
    return int(crc32(_pack(numbers)))


def is_same_state(lvc: int, later_lvc: int) -> bool:
    """Returns whether two versions name the same state. `lastgood recover` raises all versions by JUMP."""
    return later_lvc >= lvc and (later_lvc - lvc) % JUMP == 0


class NewestVersion(NamedTuple):
    """The newest archived version of a space, which was current from `made_ms` at the latest.

    At least the last `streak` changes were made by `author`.
    """

    lvc: int
    made_ms: int
    author: int = 0
    streak: int = 0
