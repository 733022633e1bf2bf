"""Decides which history the archive thins next, in both of its files.

Expired history is thinned first. Extra detail (changes and samples that are older than a day) is evicted before the
archive counts as full, so it never displaces other history.

A full archive first drops the before-images of large states. It then thins tier 0 if that occupies more than half of
the capacity, and otherwise the largest other tier. Within a tier, a space with a large share loses its own oldest
states. Otherwise, the oldest states of all spaces are thinned, but existing spaces that are *quiet* (rarely written)
are *spared* until last.

Once full, the archive counts as full until it has freed a margin of one *step*. The plan is renewed after every step.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from lastgood_server.node.archive.shelves import (
    DETAIL_TIERS,
    IMAGES_TIER,
    KEPT_MS,
    MINUTE_MS,
    TIERS,
    Batch,
    ThinnableFile,
    ThinningRule,
    TierUsage,
)

LARGE_SHARE: Final = 16  # a space with more than one part in so many of the room, in one level, has a large share
QUIET_SHARE: Final = 2  # one with less than one part in so many of the average is quiet
STEP_SHARE: Final = 32  # one part in so many of the room is thinned by one plan, and stays free afterwards
STEP_BYTES_MAX: Final = 8 << 20


def _eviction_rules(
    tier: int, usages: Sequence[TierUsage], capacity_bytes: int, space_count: int
) -> Iterator[ThinningRule]:
    """Yields the rules for thinning a tier, in order of preference. `usages` has one entry for each file."""
    largest = max(usages, key=lambda usage: usage.largest_bytes)
    if largest.largest_bytes * LARGE_SHARE > capacity_bytes:
        yield ThinningRule(tier, uid=largest.largest_uid)
    nbytes, spaces = sum(usage.nbytes for usage in usages), min(space_count, max(usage.spaces for usage in usages))
    if 2 * sum(usage.spared_bytes for usage in usages) > nbytes:
        yield ThinningRule(tier, spared=True)
    yield ThinningRule(tier, quiet_bytes=0 if tier == IMAGES_TIER else nbytes // (QUIET_SHARE * max(1, spaces)))
    yield ThinningRule(tier, spared=True)


def plan_eviction(files: Sequence[ThinnableFile], capacity_bytes: int, space_count: int) -> list[ThinningRule]:
    """Returns the rules that free disk space, in order of preference. `space_count` excludes deleted spaces."""
    usages = {tier: [file.usage(tier) for file in files] for tier in (IMAGES_TIER, *TIERS)}
    tier_bytes = {tier: sum(usage.nbytes for usage in usages[tier]) for tier in TIERS}
    first_tier = 0 if 2 * tier_bytes[0] > capacity_bytes else max(TIERS[1:], key=tier_bytes.__getitem__)
    tiers = dict.fromkeys((IMAGES_TIER, first_tier, *TIERS))
    return [rule for tier in tiers for rule in _eviction_rules(tier, usages[tier], capacity_bytes, space_count)]


class EvictionPlanner:
    """The cuts that are under way. Used by one thread."""

    def __init__(self) -> None:
        self._expiring: list[ThinningRule] = []
        self._minute = 0  # in which these were made
        self._eviction_rules: list[ThinningRule] = []
        self._left_bytes = 0  # that these may still thin
        self._is_full = False

    def next_batch(
        self,
        files: Sequence[ThinnableFile],
        now_ms: int,
        capacity_bytes: int,
        space_count: int,
        *,
        changes_ms: int,
        extra_limit_bytes: int,
    ) -> tuple[ThinnableFile, Batch] | None:
        """Returns what is to be thinned next, and its file. Extra detail is retained up to the age `changes_ms`, while
        the files use at most `extra_limit_bytes`."""
        if not self._expiring and self._minute != now_ms // MINUTE_MS:
            self._minute = now_ms // MINUTE_MS
            limits = [(tier, now_ms - changes_ms) for tier in DETAIL_TIERS]
            limits += [(tier, now_ms - KEPT_MS[tier]) for tier in TIERS[1:]]
            self._expiring = [ThinningRule(tier, expired_ms=at_ms) for tier, at_ms in limits if at_ms > 0]
        if (found := _oldest_batch(files, self._expiring)) is not None:
            return found
        step_bytes = min(capacity_bytes // STEP_SHARE, STEP_BYTES_MAX)
        used_bytes = sum(file.sizes()[0] for file in files)
        if used_bytes > min(extra_limit_bytes, capacity_bytes - step_bytes) and now_ms > KEPT_MS[0]:
            # Extra detail of more than a week is thinned to minutes that have expired already.
            rules = [
                ThinningRule(tier, expired_ms=now_ms - KEPT_MS[tier])
                for tier in TIERS[1:]
                if KEPT_MS[tier] < changes_ms
            ]
            rules += [ThinningRule(tier, expired_ms=now_ms - KEPT_MS[0], is_extra=True) for tier in DETAIL_TIERS]
            if (extra := _oldest_batch(files, rules)) is not None:
                return extra
        self._is_full = used_bytes > capacity_bytes - step_bytes * self._is_full
        if not self._is_full:
            self._left_bytes = 0
            return None
        if self._left_bytes <= 0:
            self._eviction_rules, self._left_bytes = plan_eviction(files, capacity_bytes, space_count), step_bytes
        found = _oldest_batch(files, self._eviction_rules)
        self._left_bytes -= step_bytes if found is None else found[1].nbytes
        return found


def _oldest_batch(files: Sequence[ThinnableFile], rules: list[ThinningRule]) -> tuple[ThinnableFile, Batch] | None:
    """Returns the oldest batch of the first cut that has any, and removes the cuts before that."""
    while rules:
        batches = [(file, batch) for file in files if (batch := file.oldest_batch(rules[0])) is not None]
        if batches:
            return min(batches, key=lambda found: found[1].until_ms)
        del rules[0]
    return None
