"""Records the newest purged deletion of each group of names, so that only the prefixes that it concerns are warned.

Spaces with and without a deadline have separate rows and limits. Sessions with unrelated names, such as UUIDs, would
otherwise push the row of another group into the row that concerns every prefix.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from lastgood.api.names import name_group
from lastgood_server.node.tables.deadlines import SummedRows

GROUPS_MAX: Final = 1_024  # of each kind; apply depends on it
# The name of a row is a kind, followed by a group. The kind alone names the row of the groups that did not fit.
PERMANENT: Final = "p"
WITH_DEADLINE: Final = "d"


class Purge(Struct, array_like=True, frozen=True, gc=False):
    """The maxima over the purged deletions of one row, and the earliest creation of their spaces."""

    deleted_ms: int  # wall time
    counter: int  # the epoch counter at the deletion, which orders deletions exactly; 0 if it is unknown
    due_ms: int = 0  # the deadline, until which a rollback would have restored the space
    created_ms: int = 0  # wall time


class PurgeTable:
    """Only apply modifies the rows."""

    def __init__(self) -> None:
        self.table = SummedRows[str, Purge]()
        self._by_age: dict[str, list[tuple[int, str]]] = {PERMANENT: [], WITH_DEADLINE: []}  # (deleted_ms, row name)

    def record(self, name: str, purge: Purge) -> None:
        kind = WITH_DEADLINE if purge.due_ms else PERMANENT
        row_name = kind + name_group(name)
        by_age = self._by_age[kind]
        if (old_row := self.table.rows.get(row_name)) is not None:
            del by_age[bisect_left(by_age, (old_row.deleted_ms, row_name))]
        elif len(by_age) >= GROUPS_MAX:
            _, oldest_name = by_age.pop(0)
            self._merge(kind, self.table.rows[oldest_name])
            self.table.drop(oldest_name)
        insort(by_age, (self._merge(row_name, purge).deleted_ms, row_name))

    def _merge(self, row_name: str, purge: Purge) -> Purge:
        old = self.table.rows.get(row_name, purge)
        row = Purge(
            max(old.deleted_ms, purge.deleted_ms),
            max(old.counter, purge.counter),
            max(old.due_ms, purge.due_ms),
            min(old.created_ms, purge.created_ms),
        )
        self.table.put(row_name, row)
        return row

    def under(self, prefix: str) -> Iterator[Purge]:
        """Yields the rows that may include a name with this prefix."""
        group = name_group(prefix)
        return (row for name, row in self.table.rows.items() if len(name) == 1 or name.startswith(group, 1))

    def with_deadline(self) -> Iterator[tuple[str, Purge]]:
        """Yields the groups and rows of the spaces that had a deadline."""
        return ((name[1:], row) for name, row in self.table.rows.items() if name.startswith(WITH_DEADLINE))

    def restore(self, rows: dict[str, Purge]) -> None:
        self.table.restore(rows)
        for kind in self._by_age:
            self._by_age[kind] = sorted(
                (row.deleted_ms, name) for name, row in rows.items() if name.startswith(kind) and name != kind
            )
