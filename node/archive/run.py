"""A run: consecutive changes of one space, and its row in the changes file (docs/internals/format.md, "archive").

The table's column `facts` packs the numbers that queries do not filter by. A *thinned* run has lost its individual
changes (retention_tiers.py). A *streak* is a sequence of changes by one author.
"""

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
from lastgood_server.node.archive.retention_tiers import CHANGE_TIER
from lastgood_server.node.archive.step import UNKNOWN_AUTHOR, AuthorSummary
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP

NO_BLOCK: Final = 0  # the `block_id` of a run that is not stored yet

# Flags of a run.
HAS_STATE: Final = 1  # some of its states can be read from this run alone
IS_SELF_CONTAINED: Final = 2  # all of its states can be read from this run alone
HAS_BEFORE_IMAGES: Final = 4  # some of its changes can be undone, starting from a later state
CAN_REBUILD_ALL_STATES: Final = 8  # each of its states can be read in one of these two ways

# Columns of the table `run`. The checksum covers those before BLOCK_COLUMN, and `facts`, a packed list of integers.
LVC_COLUMN: Final = 1
FIRST_MS_COLUMN: Final = 2
BLOCK_COLUMN: Final = 6
FACTS_COLUMN: Final = 8
CRC_COLUMN: Final = 9
NUMBERS_PER_AUTHOR: Final = 6

_pack: Final = msgspec.msgpack.Encoder().encode
_unpack: Final = msgspec.msgpack.Decoder(list[int]).decode


def summarize_authors(metadata: I64) -> dict[int, AuthorSummary]:
    """Counts consecutive changes of one space by author."""
    change_authors = metadata[:, AUTHOR].tolist()
    times_ms = metadata[:, AT_MS].tolist()
    first_lvc = int(metadata[0, LVC])
    authors = {}
    for author in dict.fromkeys(change_authors):
        oldest = change_authors.index(author)
        newest = len(change_authors) - 1 - change_authors[::-1].index(author)
        authors[author] = AuthorSummary(
            change_authors.count(author), first_lvc + oldest, first_lvc + newest, times_ms[oldest], times_ms[newest]
        )
    return authors


class Run(msgspec.Struct, gc=False):
    """Describes consecutive changes of one space. Their content is stored in a compressed block."""

    uid: int
    base_lvc: int  # the version before the first change
    last_lvc: int  # the version after the last change
    base_since_ms: int  # the version `base_lvc` was current from this time at the latest
    first_ms: int  # the time and log index of the first change
    first_index: int
    last_ms: int  # the time and log index of the last change
    last_index: int
    authors: dict[int, AuthorSummary]  # in the order of their first changes
    tier: int = CHANGE_TIER
    flags: int = 0
    block_id: int = NO_BLOCK
    nbytes: int = 0  # its share of the disk space
    prior_same_author_changes: int = 0  # its first author made at least this many changes directly before it

    @classmethod
    def of(cls, metadata: I64, base_since_ms: int) -> Run:
        """Creates a run from rows of `Records.metadata`. The version before them dates from `base_since_ms`."""
        first = metadata[0].tolist()
        last = metadata[-1].tolist()
        times_and_indexes = first[AT_MS], first[INDEX], last[AT_MS], last[INDEX]
        return cls(
            first[UID], first[LVC] - 1, last[LVC], base_since_ms, *times_and_indexes, summarize_authors(metadata)
        )

    def set_predecessor(self, previous: NewestVersion) -> None:
        """Sets `base_since_ms` and `prior_same_author_changes` from the version before the run."""
        self.base_since_ms = previous.created_ms
        continues_streak = previous.lvc == self.base_lvc and previous.author == next(iter(self.authors))
        self.prior_same_author_changes = previous.streak_length if continues_streak else 0

    def newest(self) -> NewestVersion:
        """Describes the version after the run."""
        if len(self.authors) == 1:
            return NewestVersion(
                self.last_lvc,
                self.last_ms,
                next(iter(self.authors)),
                self.prior_same_author_changes + self.last_lvc - self.base_lvc,
            )
        last_changes = sorted((summary.newest, author) for author, summary in self.authors.items())
        lvc_before_streak, _ = last_changes[-2]
        _, last_author = last_changes[-1]
        return NewestVersion(self.last_lvc, self.last_ms, last_author, self.last_lvc - lvc_before_streak)

    @property
    def has_individual_changes(self) -> bool:
        """Whether its block stores the individual changes. A thinned run has at most the state before them."""
        return self.tier <= CHANGE_TIER

    def row(self) -> tuple[Any, ...]:
        """Encodes the run as a table row.

        Versions and times in `facts` are relative, so that they pack into few bytes.
        """
        lvc = self.base_lvc
        first_ms = self.first_ms
        numbers = [
            self.last_lvc - lvc,
            first_ms - self.base_since_ms,
            self.last_ms - first_ms,
            self.last_index - self.first_index,
        ]
        numbers.append(self.prior_same_author_changes)
        for author, summary in self.authors.items():
            numbers += (
                author,
                summary.changes,
                summary.oldest - lvc,
                summary.newest - lvc,
                summary.first_ms - first_ms,
                summary.last_ms - first_ms,
            )
        columns = (self.uid, lvc, first_ms, self.first_index, self.tier, self.flags)
        packed_numbers = _pack(numbers)
        return *columns, self.block_id, self.nbytes, packed_numbers, crc32(packed_numbers, crc_of(columns))

    @classmethod
    def read(cls, row: Sequence[Any]) -> Run | None:
        """Decodes a table row. Returns None if it is corrupt."""
        if not (numbers := unpack_run_numbers(row)):
            return None
        uid, lvc, first_ms, first_index, tier, flags, block_id, nbytes, _, _ = row
        change_count, idle_ms, duration_ms, index_span, prior_same_author_changes, *author_numbers = numbers
        authors = {}
        for start in range(0, len(author_numbers), NUMBERS_PER_AUTHOR):
            author, count, oldest, newest, oldest_ms, newest_ms = author_numbers[start : start + NUMBERS_PER_AUTHOR]
            authors[author] = AuthorSummary(
                count, lvc + oldest, lvc + newest, first_ms + oldest_ms, first_ms + newest_ms
            )
        times_and_indexes = first_ms - idle_ms, first_ms, first_index, first_ms + duration_ms, first_index + index_span
        return cls(
            uid,
            lvc,
            lvc + change_count,
            *times_and_indexes,
            authors,
            tier,
            flags,
            block_id,
            nbytes,
            prior_same_author_changes,
        )


def unpack_run_numbers(row: Sequence[Any]) -> list[int]:
    """Unpacks the column `facts`. Returns an empty list if the row is corrupt, which SQLite does not detect."""
    packed_numbers = row[FACTS_COLUMN]
    is_intact = type(packed_numbers) is bytes and row[CRC_COLUMN] == crc32(
        packed_numbers, crc32(_pack(row[:BLOCK_COLUMN]))
    )
    return _unpack(packed_numbers) if is_intact else []


def crc_of(numbers: Sequence[Any]) -> int:
    return int(crc32(_pack(numbers)))


def is_same_state(lvc: int, later_lvc: int) -> bool:
    """Returns whether two versions name the same state.

    `lastgood recover` raises all versions by RECOVERY_COUNTER_JUMP.
    """
    return later_lvc >= lvc and (later_lvc - lvc) % RECOVERY_COUNTER_JUMP == 0


class NewestVersion(NamedTuple):
    """The newest archived version of a space, which was current from `created_ms` at the latest.

    At least the last `streak_length` changes were made by `author`.
    """

    lvc: int
    created_ms: int
    author: int = UNKNOWN_AUTHOR
    streak_length: int = 0
