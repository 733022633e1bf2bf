"""Counts the spaces that have a deadline or have expired, for the reports of rollbacks and of changes."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from lastgood.api.names import name_group
from lastgood_server.node.reads.scope import names_with_prefix
from lastgood_server.node.state.registry import Registry

GROUPS_MAX: Final = 8  # with more, the result has a single row for the whole prefix
NAMES_PER_SLICE: Final = 1_024


@dataclass(slots=True)
class DeadlineCounts:
    existing: int = 0
    expired: int = 0
    first_expiry_ms: int | None = None


def count_deadlines(
    registry: Registry, prefix: str, is_selected: Callable[[str], bool], since_ms: int
) -> Iterator[dict[str, DeadlineCounts] | None]:
    """Returns the counts by prefix. Each group of names has its own, so that it can be restored without the others.

    An expiry counts if it happened since that time, and no other space has had the name since.
    """
    counts = defaultdict[str, DeadlineCounts](DeadlineCounts)
    deadlines = registry.deadlines
    names = (yield from names_with_prefix(registry, prefix)) if deadlines.space_count else []
    for number, name in enumerate(names, 1):
        uid = registry.spaces.uids.get(name)
        if uid is not None and deadlines.get(uid) is not None and is_selected(name):
            counts[max(prefix, name_group(name), key=len)].existing += 1
        if number % NAMES_PER_SLICE == 0:
            yield None

    start = bisect_left(registry.deleted_spaces, since_ms, key=lambda row: _deleted_ms(registry, row[1]))
    for number, (_, uid, name) in enumerate(registry.deleted_spaces[start:], 1):
        is_expiry = name.startswith(prefix) and registry.has_expired(uid)
        if is_expiry and registry.last_deleted_uid(name) == uid and is_selected(name):
            group_counts = counts[max(prefix, name_group(name), key=len)]
            group_counts.expired += 1
            group_counts.first_expiry_ms = group_counts.first_expiry_ms or _deleted_ms(registry, uid)
        if number % NAMES_PER_SLICE == 0:
            yield None

    if len(counts) <= GROUPS_MAX:
        yield dict(sorted(counts.items()))
        return
    rows = counts.values()
    first_ms = min(filter(None, (row.first_expiry_ms for row in rows)), default=None)
    yield {prefix: DeadlineCounts(sum(row.existing for row in rows), sum(row.expired for row in rows), first_ms)}


def _deleted_ms(registry: Registry, uid: int) -> int:
    space = registry.metadata_of(uid)
    return 0 if space is None or space.gone is None else space.gone.at_ms
