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
    """The fields correspond to those of `Deadlines`. Times are wall times."""

    existing: int = 0
    expired: int = 0
    first_expiry_ms: int | None = None
    overdue: int = 0
    first_deleted_ms: int | None = None
    last_deleted_ms: int | None = None
    purged_ms: int | None = None


def count_deadlines(
    registry: Registry, prefix: str, is_selected: Callable[[str], bool], since_ms: int, *, is_rollback: bool
) -> Iterator[dict[str, DeadlineCounts] | None]:
    """Returns the counts by prefix. Each group of names has its own, so that it can be restored without the others."""
    counts = defaultdict[str, DeadlineCounts](DeadlineCounts)
    total = DeadlineCounts()

    def rows_of(name: str) -> tuple[DeadlineCounts, DeadlineCounts]:
        return counts[max(prefix, name_group(name), key=len)], total

    deadlines = registry.deadlines
    names = (yield from names_with_prefix(registry, prefix)) if deadlines.space_count else []
    for number, name in enumerate(names, 1):
        uid = registry.spaces.uids.get(name)
        if uid is not None and deadlines.get(uid) is not None and is_selected(name):
            for row in rows_of(name):
                row.existing += 1
        if number % NAMES_PER_SLICE == 0:
            yield None

    start = bisect_left(registry.deleted_spaces, since_ms, key=lambda row: _deleted_ms(registry, row[1]))
    for number, (_, uid, name) in enumerate(registry.deleted_spaces[start:], 1):
        if name.startswith(prefix) and registry.is_overdue(uid) and is_selected(name):
            if registry.has_expired(uid) and not _is_superseded(registry, uid, name):
                for row in rows_of(name):
                    row.expired += 1
                    row.first_expiry_ms = row.first_expiry_ms or _deleted_ms(registry, uid)
            elif _is_kept_deleted_by_later_deadline(registry, uid, since_ms):
                for row in rows_of(name):
                    row.overdue += 1
                    row.last_deleted_ms = _deleted_ms(registry, uid)
                    row.first_deleted_ms = row.first_deleted_ms or row.last_deleted_ms
        if number % NAMES_PER_SLICE == 0:
            yield None

    for group, purge in registry.purges.with_deadline():
        # The empty group stands for all that did not fit. It must not add a warning to a neighbour's report.
        contains_prefix = bool(group) and group == name_group(prefix)
        # A rollback would have deleted the spaces that were created after its moment.
        is_in_period = purge.deleted_ms >= since_ms and not (is_rollback and purge.created_ms > since_ms)
        if is_in_period and (contains_prefix or (group.startswith(prefix) and is_selected(group))):
            for row in rows_of(group):
                row.purged_ms = max(row.purged_ms or 0, purge.deleted_ms)

    yield dict(sorted(counts.items())) if len(counts) <= GROUPS_MAX else {prefix: total}


def _is_superseded(registry: Registry, uid: int, name: str) -> bool:
    """Returns whether a later space of that name has expired or was deleted by a client, as by a logout.

    `space restore --expired` selects by the same rule. It also reports a newer space that still has the name.
    """
    if registry.spaces.uids.get(name, uid) < uid:  # an older space has been restored
        return True
    for _, namesake_uid, _ in reversed(registry.deleted_by_name.get(name, ())):
        if namesake_uid == uid or not _was_deleted_by_rollback(registry, namesake_uid):
            return namesake_uid != uid
    return True


def _is_kept_deleted_by_later_deadline(registry: Registry, uid: int, since_ms: int) -> bool:
    """Returns whether a client has deleted an overdue space that existed at that time, and got its deadline later."""
    deadline, space = registry.deadlines.get(uid), registry.metadata_of(uid)
    if deadline is None or space is None or space.gone is None or deadline.has_expired:
        return False
    set_ms = deadline.wall_ms - deadline.ttl_ms
    return space.created_ms <= since_ms <= set_ms and not _was_deleted_by_rollback(registry, uid)


def _was_deleted_by_rollback(registry: Registry, uid: int) -> bool:
    space = registry.metadata_of(uid)
    if space is None or space.gone is None or registry.has_expired(uid):
        return False
    return bool(space.gone.update) or registry.undo_snapshot_of(space.gone) is not None


def _deleted_ms(registry: Registry, uid: int) -> int:
    space = registry.metadata_of(uid)
    return 0 if space is None or space.gone is None else space.gone.at_ms
