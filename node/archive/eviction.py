"""Decides which history the archive thins next, in both of its files.

A *tier* holds history at one resolution, and *thinning* moves history to the next coarser tier (retention_tiers.py).

Expired history is thinned first. Extra detail (changes and samples that are older than a day) is evicted before the
archive counts as full, so it never displaces other history.

A full archive first drops the before-images of large states. It then thins tier 0 if that occupies more than half of
the capacity, and otherwise the largest other tier. Within a tier, a space with a large share loses its own oldest
states. Otherwise, the oldest states of all spaces are thinned, but existing spaces that are *quiet* (rarely written)
are *spared* until last.

The changes around deploys are set aside instead of thinned (runs.py), and then no longer count towards their tier.

Once full, the archive counts as full until it has freed a margin of one *step*. The plan is renewed after every step.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from lastgood_server.node.archive.retention_tiers import (
    CHANGE_TIER,
    DETAIL_TIERS,
    FULL_BEFORE_IMAGES_TIER,
    MINUTE_MS,
    TIER_RETENTION_MS,
    TIERS,
    ThinnableFile,
    ThinningBatch,
    ThinningRule,
    TierUsage,
)

LARGE_SHARE_DIVISOR: Final = 16  # a space has a large share if one of its tiers exceeds 1/16 of the capacity
QUIET_DIVISOR: Final = 2  # a space is quiet if it occupies at most 1/2 of the average
EVICTION_STEP_DIVISOR: Final = 32  # a step is 1/32 of the capacity
STEP_BYTES_MAX: Final = 8 << 20


class ChosenBatch(NamedTuple):
    file: ThinnableFile
    batch: ThinningBatch


def _eviction_rules(
    tier: int, usages: Sequence[TierUsage], capacity_bytes: int, space_count: int
) -> Iterator[ThinningRule]:
    """Yields the rules for thinning a tier, in order of preference. `usages` has one entry for each file."""
    largest = max(usages, key=lambda usage: usage.largest_bytes)
    if largest.largest_bytes * LARGE_SHARE_DIVISOR > capacity_bytes:
        yield ThinningRule(tier, uid=largest.largest_uid)
    nbytes = sum(usage.nbytes for usage in usages)
    tier_space_count = min(space_count, max(usage.space_count for usage in usages))
    is_mostly_spared = 2 * sum(usage.spared_bytes for usage in usages) > nbytes
    if is_mostly_spared:
        yield ThinningRule(tier, revisits_spared_rows=True)
    yield ThinningRule(
        tier,
        quiet_space_bytes_max=0
        if tier == FULL_BEFORE_IMAGES_TIER
        else nbytes // (QUIET_DIVISOR * max(1, tier_space_count)),
    )
    yield ThinningRule(tier, revisits_spared_rows=True)


def plan_eviction(files: Sequence[ThinnableFile], capacity_bytes: int, space_count: int) -> list[ThinningRule]:
    """Returns the rules that free disk space, in order of preference. `space_count` excludes deleted spaces."""
    usages = {tier: [file.usage(tier) for file in files] for tier in (FULL_BEFORE_IMAGES_TIER, *TIERS)}
    tier_bytes = {tier: sum(usage.nbytes for usage in usages[tier]) for tier in TIERS}
    first_tier = (
        CHANGE_TIER if 2 * tier_bytes[CHANGE_TIER] > capacity_bytes else max(TIERS[1:], key=tier_bytes.__getitem__)
    )
    tiers = dict.fromkeys((FULL_BEFORE_IMAGES_TIER, first_tier, *TIERS))
    return [rule for tier in tiers for rule in _eviction_rules(tier, usages[tier], capacity_bytes, space_count)]


class EvictionPlanner:
    """Chooses the batches to thin, and remembers the rules that are in progress. Used by one thread."""

    def __init__(self) -> None:
        self._expiry_rules: list[ThinningRule] = []
        self._expiry_minute = 0  # the minute in which the expiry rules were created
        self._plan: list[ThinningRule] = []
        self._plan_bytes_remaining = 0  # the plan is renewed after it has thinned this much more
        self._is_full = False

    def next_batch(
        self,
        files: Sequence[ThinnableFile],
        now_ms: int,
        capacity_bytes: int,
        space_count: int,
        *,
        detail_retention_ms: int,
        extra_limit_bytes: int,
    ) -> ChosenBatch | None:
        """Returns the file and the batch to thin next, or None if nothing needs to be thinned.

        Extra detail is retained up to the age `detail_retention_ms`, while the files use at most `extra_limit_bytes`.
        """
        if (choice := self._next_expired_batch(files, now_ms, detail_retention_ms)) is not None:
            return choice
        step_bytes = min(capacity_bytes // EVICTION_STEP_DIVISOR, STEP_BYTES_MAX)
        used_bytes = total_used_bytes(files)
        if used_bytes > min(extra_limit_bytes, capacity_bytes - step_bytes) and now_ms > TIER_RETENTION_MS[0]:
            choice = _oldest_batch(files, _extra_detail_rules(now_ms, detail_retention_ms))
            if choice is not None:
                return choice

        margin_bytes = step_bytes if self._is_full else 0
        self._is_full = used_bytes > capacity_bytes - margin_bytes
        if not self._is_full:
            self._plan_bytes_remaining = 0
            return None
        if self._plan_bytes_remaining <= 0:
            self._plan = plan_eviction(files, capacity_bytes, space_count)
            self._plan_bytes_remaining = step_bytes
        choice = _oldest_batch(files, self._plan)
        self._plan_bytes_remaining -= step_bytes if choice is None else choice.batch.nbytes
        return choice

    def _next_expired_batch(
        self, files: Sequence[ThinnableFile], now_ms: int, detail_retention_ms: int
    ) -> ChosenBatch | None:
        """Continues the search for expired history. A new search begins at most once per minute."""
        if not self._expiry_rules and self._expiry_minute != now_ms // MINUTE_MS:
            self._expiry_minute = now_ms // MINUTE_MS
            cutoffs = [(tier, now_ms - detail_retention_ms) for tier in DETAIL_TIERS]
            cutoffs += [(tier, now_ms - TIER_RETENTION_MS[tier]) for tier in TIERS[1:]]
            self._expiry_rules = [
                ThinningRule(tier, cutoff_ms=cutoff_ms) for tier, cutoff_ms in cutoffs if cutoff_ms > 0
            ]
        return _oldest_batch(files, self._expiry_rules)


def total_used_bytes(files: Sequence[ThinnableFile]) -> int:
    sizes = (file.sizes() for file in files)
    return sum(used_bytes for used_bytes, _ in sizes)


def _extra_detail_rules(now_ms: int, detail_retention_ms: int) -> list[ThinningRule]:
    # Thinning detail that is over a week old yields per-minute states that have expired; they are removed first.
    rules = [
        ThinningRule(tier, cutoff_ms=now_ms - TIER_RETENTION_MS[tier])
        for tier in TIERS[1:]
        if TIER_RETENTION_MS[tier] < detail_retention_ms
    ]
    rules += [ThinningRule(tier, cutoff_ms=now_ms - TIER_RETENTION_MS[0], expires_early=True) for tier in DETAIL_TIERS]
    return rules


def _oldest_batch(files: Sequence[ThinnableFile], rules: list[ThinningRule]) -> ChosenBatch | None:
    """Returns the oldest batch of the first rule that matches any rows. Removes earlier rules from `rules`."""
    while rules:
        choices = [ChosenBatch(file, batch) for file in files if (batch := file.oldest_batch(rules[0])) is not None]
        if choices:
            return min(choices, key=lambda choice: choice.batch.until_ms)
        del rules[0]
    return None
