"""The archive's retention tiers, and the interface through which eviction.py frees disk space in both files.

Each tier holds history at one resolution. *Thinning* replaces history with that of the next coarser tier, or deletes it
from the last tier. The SQL tables store the tier in the column `level`.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final, Literal, NamedTuple, Protocol

MINUTE_MS: Final = 60_000
DAY_MS: Final = 24 * 60 * MINUTE_MS
FOREVER_MS: Final = 1 << 62
INFINITE_LVC: Final = 1 << 62  # greater than any version
ANY_SPACE: Final = 0  # in place of a uid

FULL_BEFORE_IMAGES_TIER: Final = -1  # the individual changes of large states, with all their before-images
TIERS: Final = range(4)  # 0: each change or second, 1: minutes, 2: hours, 3: days
CHANGE_TIER: Final = TIERS[0]  # its name in the changes file
SECOND_TIER: Final = TIERS[0]  # its name in the samples file
MINUTE_TIER: Final = TIERS[1]
DAY_TIER: Final = TIERS[-1]
TIER_INTERVAL_MS: Final = (0, MINUTE_MS, 60 * MINUTE_MS, DAY_MS)  # the time between two states in each tier
TIER_RETENTION_MS: Final = (DAY_MS, 7 * DAY_MS, 30 * DAY_MS, 365 * DAY_MS)  # the retention of each tier
# Changes and samples that are older than TIER_RETENTION_MS[0] are *extra detail*, which occupies only spare space. By
# default, it is retained up to this age.
DEFAULT_DETAIL_RETENTION_MS: Final = 7 * DAY_MS
DETAIL_TIERS: Final = (FULL_BEFORE_IMAGES_TIER, TIERS[0])
RESOLUTIONS: Final = range(3)  # resolutions whose retention is reported: each change, each second and each minute
CHANGE_RESOLUTION: Final = RESOLUTIONS[0]
# Why retention is shorter than configured; see docs/history-reference.md.
RetentionReason = Literal[
    "archive_full", "disk_full", "write_rate", "gap", "max_age", "upgrade", "unavailable", "no_spare_space", "clock",
    "thinned",
]  # fmt: skip
BATCH_BYTES: Final = 128 << 10  # the approximate size of a ThinningBatch


class SpaceLifecycle(Enum):
    """The status of a space whose history is in the archive."""

    EXISTING = 1
    DELETED = 2  # deleted, but can still be restored
    PURGED = 3  # deleted permanently


class TierUsage(NamedTuple):
    """The disk usage of one tier in one file."""

    nbytes: int = 0
    space_count: int = 0
    spared_bytes: int = 0  # rows of rarely written spaces, which thinning has skipped so far
    largest_bytes: int = 0  # the usage of the space that occupies the most
    largest_uid: int = 0


class ThinningRule(NamedTuple):
    """Selects the rows of one tier that are to be thinned, oldest first."""

    tier: int
    uid: int = 0  # if set, selects only the rows of this space
    revisits_spared_rows: bool = False  # selects only the rows that earlier rules have spared
    quiet_space_bytes_max: int = 0  # spares the existing spaces that occupy at most this much of the tier
    cutoff_ms: int = 0  # if set, selects exactly the rows that are older than this time, even spared ones
    expires_early: bool = False  # these rows are extra detail whose disk space is needed
    revisits_deploys: bool = False  # selects only protected blocks, because they exceed their share of the capacity

    @property
    def is_by_age(self) -> bool:
        """Whether the rows are selected because of their age, and not because the archive is full."""
        return bool(self.cutoff_ms)

    @property
    def thins_deploys(self) -> bool:
        """Whether the rule also applies to the changes around deploys."""
        return self.revisits_deploys or (self.is_by_age and not self.expires_early)


class ThinningBatch(NamedTuple):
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

    def oldest_batch(self, rule: ThinningRule) -> ThinningBatch | None:
        """Returns the next batch, or None if no rows match the rule."""

    def thin(self, batch: ThinningBatch, lifecycles: Mapping[int, SpaceLifecycle], now_ms: int) -> int:
        """Thins a batch, so that `oldest_batch` does not return it again.

        Returns the time up to which an existing space has lost states, or 0 if none has.
        """
