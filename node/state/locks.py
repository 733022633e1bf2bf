"""Holds the locks, and the *leases* that tie them to their holders.

A lease has all locks of one holder and one timeout. It begins with the first of them and ends with the last. Its ID is
the token of its first lock, so it never equals the ID of an update.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

import msgspec

from lastgood.api.locks import LOCK_TOKEN_BASE
from lastgood.api.operation import Author
from lastgood_server.node.log.results import HolderRecord
from lastgood_server.node.state.sorted_list import SortedList
from lastgood_server.node.tables.deadlines import SummedRows

# Apply depends on these two: a change needs a new feature level.
LOCKS_MAX: Final = 262_144
LEASES_MAX: Final = 4_096
COUNTER_ROW: Final = 0  # No lease has this ID. The `id` of this row is the newest token.
RELEASES_PER_SLICE: Final = 256

type LockListener = Callable[[Collection[str] | None], None]


class LockRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    token: int
    lease: int
    since_ms: int  # wall time


class Lease(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The monitor of holders treats it like an update, by `id` and `holder`."""

    id: int
    holder: HolderRecord
    author: Author | None = None  # of its first lock; not a number, because the lease may outlive the author's row
    broken_count: int = 0  # how many of its locks were broken


class LockTable:
    """Maps names to locks, and IDs to leases. Only apply modifies it."""

    def __init__(self) -> None:
        self.table = SummedRows[str, LockRow]()
        self.leases = SummedRows[int, Lease]()
        self.names = SortedList[str]()
        self.tokens_by_lease: dict[int, dict[str, int]] = {}  # the tokens of each lease, by name
        self.lease_by_holder: dict[HolderRecord, int] = {}
        self.listener: LockListener = lambda names: None  # receives the names whose token has changed
        # The tokens that the operations of the current log entry require, by position and name.
        self.entry_fences: dict[int, dict[str, int]] = {}

    def open_leases(self) -> list[Lease]:
        return [self.leases.rows[lease_id] for lease_id in self.tokens_by_lease]

    def acquire(
        self, name: str, holder: HolderRecord, author: Author | None, *, epoch_counter: int, wall_ms: int
    ) -> LockRow:
        """Takes a free lock. Tokens stay above `epoch_counter`, which a recovery advances beyond all lost ones."""
        counter = self.leases.rows.get(COUNTER_ROW)
        token = max(counter.id if counter else 0, LOCK_TOKEN_BASE + epoch_counter) + 1
        self.leases.put(COUNTER_ROW, Lease(token, HolderRecord("", 0)))
        lease_id = self.lease_by_holder.setdefault(holder, token)
        if lease_id == token:
            self.leases.put(lease_id, Lease(lease_id, holder, author))
        row = LockRow(token, lease_id, wall_ms)
        self.table.put(name, row)
        self.names.add(name)
        self.tokens_by_lease.setdefault(lease_id, {})[name] = token
        self.listener((name,))
        return row

    def release(self, name: str, *, is_broken: bool = False) -> None:
        """Frees a lock, if it is held."""
        if (row := self.table.rows.get(name)) is None:
            return
        self.table.drop(name)
        self.names.remove(name)
        lease = self.leases.rows[row.lease]
        del self.tokens_by_lease[lease.id][name]
        if not self.tokens_by_lease[lease.id]:
            del self.tokens_by_lease[lease.id], self.lease_by_holder[lease.holder]
            self.leases.drop(lease.id)
        elif is_broken:
            self.leases.put(lease.id, msgspec.structs.replace(lease, broken_count=lease.broken_count + 1))
        self.listener((name,))

    def end_lease(self, lease_id: int) -> Iterator[None]:
        """Frees all locks of a lease, if it still exists."""
        for count, name in enumerate(list(self.tokens_by_lease.get(lease_id, ())), 1):
            self.release(name)
            if count % RELEASES_PER_SLICE == 0:
                yield None

    def restore(self, locks: dict[str, LockRow], leases: dict[int, Lease]) -> None:
        """Loads the rows of a checkpoint."""
        self.table.restore(locks)
        self.leases.restore(leases)
        self.names = SortedList(locks)
        for name, row in locks.items():
            self.tokens_by_lease.setdefault(row.lease, {})[name] = row.token
        self.lease_by_holder = {lease.holder: lease.id for lease in self.open_leases()}
