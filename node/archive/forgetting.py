"""Decides what the archive forgets, in both of its files: what has expired, and more when it is full.

Extra detail is evicted before the archive counts as full, so it never displaces other history.

When it is full, the single changes of large states go first. Then changes and seconds, as long as they take over half
of the room; else the largest other level. Within a level, a space with a large share loses its own oldest states.
Otherwise the oldest of all spaces go, living or deleted, but those of quiet living spaces are spared.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from lastgood_server.node.archive.shelves import (
    DETAIL_LEVELS,
    IMAGES,
    KEPT_MS,
    LEVELS,
    MINUTE_MS,
    Batch,
    Cut,
    Shares,
    Shelves,
)

LARGE_SHARE: Final = 16  # a space with more than one part in so many of the room, in one level, has a large share
QUIET_SHARE: Final = 2  # one with less than one part in so many of the average is quiet
STEP_SHARE: Final = 32  # one part in so many of the room is thinned by one plan, and stays free afterwards
STEP_BYTES_MAX: Final = 8 << 20


def _cuts(level: int, shares: Sequence[Shares], room_bytes: int, living: int) -> Iterator[Cut]:
    """Yields the ways to thin a level, in their order."""
    largest = max(shares, key=lambda one: one.largest_bytes)
    if largest.largest_bytes * LARGE_SHARE > room_bytes:
        yield Cut(level, uid=largest.largest_uid)
    nbytes, spaces = sum(one.nbytes for one in shares), min(living, max(one.spaces for one in shares))
    if 2 * sum(one.spared_bytes for one in shares) > nbytes:
        yield Cut(level, spared=True)
    yield Cut(level, quiet_bytes=0 if level == IMAGES else nbytes // (QUIET_SHARE * max(1, spaces)))
    yield Cut(level, spared=True)


def plan(files: Sequence[Shelves], room_bytes: int, living: int) -> list[Cut]:
    """Returns the cuts that free disk space, in their order. `living`: the number of living spaces."""
    shares = {level: [file.shares(level) for file in files] for level in (IMAGES, *LEVELS)}
    sizes = {level: sum(one.nbytes for one in shares[level]) for level in LEVELS}
    first = 0 if 2 * sizes[0] > room_bytes else max(LEVELS[1:], key=sizes.__getitem__)
    levels = dict.fromkeys((IMAGES, first, *LEVELS))
    return [cut for level in levels for cut in _cuts(level, shares[level], room_bytes, living)]


class Forgetting:
    """The cuts that are under way. Used by one thread."""

    def __init__(self) -> None:
        self._expiring: list[Cut] = []
        self._minute = 0  # in which these were made
        self._cuts: list[Cut] = []
        self._left_bytes = 0  # that these may still thin
        self._is_full = False

    def next_batch(
        self,
        files: Sequence[Shelves],
        now_ms: int,
        room_bytes: int,
        living: int,
        *,
        changes_ms: int,
        extra_limit_bytes: int,
    ) -> tuple[Shelves, Batch] | None:
        """Returns what is to be thinned next, and its file. Extra detail is retained up to the age `changes_ms`, while
        the files use at most `extra_limit_bytes`."""
        if not self._expiring and self._minute != now_ms // MINUTE_MS:
            self._minute = now_ms // MINUTE_MS
            limits = [(level, now_ms - changes_ms) for level in DETAIL_LEVELS]
            limits += [(level, now_ms - KEPT_MS[level]) for level in LEVELS[1:]]
            self._expiring = [Cut(level, expired_ms=at_ms) for level, at_ms in limits if at_ms > 0]
        if (found := _oldest(files, self._expiring)) is not None:
            return found
        step_bytes = min(room_bytes // STEP_SHARE, STEP_BYTES_MAX)
        used_bytes = sum(file.sizes()[0] for file in files)
        if used_bytes > min(extra_limit_bytes, room_bytes - step_bytes) and now_ms > KEPT_MS[0]:
            # Extra detail of more than a week is thinned to minutes that have expired already.
            cuts = [
                Cut(level, expired_ms=now_ms - KEPT_MS[level]) for level in LEVELS[1:] if KEPT_MS[level] < changes_ms
            ]
            cuts += [Cut(level, expired_ms=now_ms - KEPT_MS[0], is_extra=True) for level in DETAIL_LEVELS]
            if (extra := _oldest(files, cuts)) is not None:
                return extra
        self._is_full = used_bytes > room_bytes - step_bytes * self._is_full
        if not self._is_full:
            self._left_bytes = 0
            return None
        if self._left_bytes <= 0:
            self._cuts, self._left_bytes = plan(files, room_bytes, living), step_bytes
        found = _oldest(files, self._cuts)
        self._left_bytes -= step_bytes if found is None else found[1].nbytes
        return found


def _oldest(files: Sequence[Shelves], cuts: list[Cut]) -> tuple[Shelves, Batch] | None:
    """Returns the oldest batch of the first cut that has any, and removes the cuts before that."""
    while cuts:
        batches = [(file, batch) for file in files if (batch := file.oldest(cuts[0])) is not None]
        if batches:
            return min(batches, key=lambda found: found[1].until_ms)
        del cuts[0]
    return None
