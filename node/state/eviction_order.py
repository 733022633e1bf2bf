"""Orders the deleted spaces that have a deadline. They are evicted before all other deleted spaces.

Overdue spaces go first, from the group of names that has the most, so that a busy session store uses up only its own
time for an undo. The others follow, earliest deadline first. The order is derived from the replicated state, and does
not depend on when a node has started.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from lastgood.api.names import name_group
from lastgood_server.node.state.sorted_list import SortedList

STEPS_PER_SLICE: Final = 256

type _Rank = tuple[int, int, int, str]  # the negated number of overdue spaces, the first deadline, its uid, the group


class EvictionOrder:
    """All times are on the clock of deadlines, which never goes back. The caller leaves out covered deletions."""

    def __init__(self) -> None:
        self._rows: dict[int, tuple[int, int, str]] = {}  # (deadline, uid, group) by uid
        self._upcoming = SortedList[tuple[int, int, str]]()  # those rows, until they are found to be overdue
        self._overdue = SortedList[tuple[str, int, int]]()  # (group, deadline, uid)
        self._overdue_counts = Counter[str]()  # by group
        self._ranks = SortedList[_Rank]()
        self._rank_by_group: dict[str, _Rank] = {}
        self._unranked_groups = set[str]()  # their counts have changed since they were ranked

    def add(self, uid: int, name: str, due_ms: int) -> None:
        row = self._rows[uid] = due_ms, uid, name_group(name)
        self._upcoming.add(row)

    def discard(self, uid: int) -> None:
        if (row := self._rows.pop(uid, None)) is None:
            return
        due_ms, _, group = row
        if self._upcoming.first_from(row) is row:
            self._upcoming.remove(row)
        else:
            self._overdue.remove((group, due_ms, uid))
            self._overdue_counts[group] -= 1
            self._unranked_groups.add(group)

    def advance(self, now_ms: int) -> Iterator[None]:
        """Moves the spaces that have become overdue to their groups, in slices."""
        step_count = 0
        while (row := self._upcoming.first_from((0, 0, ""))) is not None and row[0] <= now_ms:
            due_ms, uid, group = row
            self._upcoming.remove(row)
            self._overdue.add((group, due_ms, uid))
            self._overdue_counts[group] += 1
            self._unranked_groups.add(group)
            if (step_count := step_count + 1) % STEPS_PER_SLICE == 0:
                yield
        # The set is replaced because it never shrinks, and one that was large once would stay slow to search.
        unranked_groups, self._unranked_groups = self._unranked_groups, set()
        for group in unranked_groups:
            self._rank(group)
            if (step_count := step_count + 1) % STEPS_PER_SLICE == 0:
                yield

    def _rank(self, group: str) -> None:
        if (old_rank := self._rank_by_group.pop(group, None)) is not None:
            self._ranks.remove(old_rank)
        first = self._overdue.first_from((group, 0, 0))
        if first is None or first[0] != group:
            del self._overdue_counts[group]
            return
        rank = self._rank_by_group[group] = -self._overdue_counts[group], first[1], first[2], group
        self._ranks.add(rank)

    def first_overdue_uid(self) -> int | None:
        """Returns the overdue space that is evicted next. Call `advance` after every change."""
        rank = self._ranks.first_from((-len(self._rows), 0, 0, ""))
        return None if rank is None else rank[2]

    def upcoming_uids(self) -> Iterator[int]:
        """Yields the spaces that were not overdue at the last `advance`, earliest deadline first."""
        return (uid for _, uid, _ in self._upcoming.since((0, 0, "")))

    def count_before(self, due_ms: int) -> int:
        """Returns how many spaces are evicted before one with this future deadline."""
        return len(self._rows) - len(self._upcoming) + self._upcoming.count_before((due_ms, 0, ""))
