"""The archive's retention tiers, and the interface through which eviction.py frees disk space in both files.

Each tier holds history at one resolution. *Thinning* replaces history with that of the next coarser tier, or deletes it
from the last tier. The SQL tables store the tier in the column `level`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Final, Literal, NamedTuple, Protocol

MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
FOREVER_MS: Final = 1 << 62

IMAGES_TIER: Final = -1  # level of the single changes of large states
TIERS: Final = range(4)  # changes and seconds, minutes, hours, days
DAY_TIER: Final = TIERS[-1]
SPANS_MS: Final = (0, MINUTE_MS, 60 * MINUTE_MS, DAY_MS)  # between two states of each level
KEPT_MS: Final = (DAY_MS, 7 * DAY_MS, 30 * DAY_MS, 365 * DAY_MS)
# Changes and seconds that are older than KEPT_MS[0] are *extra detail*, which occupies only spare space. By default, it
# is retained up to this age.
CHANGES_MS: Final = 7 * DAY_MS
DETAIL_TIERS: Final = (IMAGES_TIER, TIERS[0])
RESOLUTIONS: Final = range(3)  # resolutions whose retention is reported: each change, each second and each minute
# Why retention is shorter than configured; see docs/history.md.
Reason = Literal[
    "archive_full", "disk_full", "write_rate", "gap", "max_age", "upgrade", "unavailable", "no_spare_space", "clock",
    "thinned",
]  # fmt: skip
BATCH_BYTES: Final = 128 << 10  # thinned at a time


class Fate(Enum):
    LIVING = 1
    DELETED = 2  # and can be restored
    PURGED = 3


class TierUsage(NamedTuple):
    """Bytes of one level in one file. `spared_bytes`: those that earlier cuts have left to quiet spaces."""

    nbytes: int = 0
    spaces: int = 0
    spared_bytes: int = 0
    largest_bytes: int = 0
    largest_uid: int = 0


class ThinningRule(NamedTuple):
    """The rows of one level that are thinned, oldest first."""

    tier: int
    uid: int = 0  # of this space only
    spared: bool = False  # what earlier cuts have spared, instead of the rest
    quiet_bytes: int = 0  # spares living spaces that have at most so many bytes at this level
    expired_ms: int = 0  # all that is older than this time, spared or not, and nothing else
    is_extra: bool = False  # these rows have not expired, but are extra detail whose space is needed


class Batch(NamedTuple):
    """The oldest rows that match a rule. `keys` holds their IDs, and `until_ms` is the time of the first."""

    rule: ThinningRule
    until_ms: int
    nbytes: int
    uids: list[int]
    keys: list[int]


class ThinnableFile(Protocol):
    """The operations that eviction needs from each file of the archive."""

    def sizes(self) -> tuple[int, int]:
        """Returns the bytes in use and the size of the file."""

    def usage(self, tier: int) -> TierUsage: ...

    def oldest_batch(self, rule: ThinningRule) -> Batch | None:
        """Returns the next batch, or None if no rows match the rule."""

    def thin(self, batch: Batch, fates: Mapping[int, Fate], now_ms: int) -> int:
        """Thins a batch, so that `oldest_batch` does not return it again.

        Returns the time up to which an existing space has lost states, or 0 if none has.
        """
