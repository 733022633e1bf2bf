"""Queries of locks and their leases."""

from itertools import islice, takewhile

from lastgood_server.node.log.results import HolderRecord
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.state.locks import Lease, LockRow


class LockReader(Reader):
    """Reads the locks as of the last applied entry."""

    def token_of(self, name: str) -> int:
        """Returns the token of a lock, the number of its space's owner, or 0 if it is free."""
        return self.registry.lock_token(name)

    def find(self, name: str) -> tuple[LockRow, Lease] | None:
        """Returns a lock with its lease, if it is held."""
        locks = self.registry.locks
        row = locks.table.rows.get(name)
        return None if row is None else (row, locks.leases.rows[row.lease])

    def names_after(self, after: str, prefix: str, limit: int) -> list[str]:
        names = (name for name in self.registry.locks.names.since(max(after, prefix)) if name != after)
        return list(islice(takewhile(lambda name: name.startswith(prefix), names), limit))

    def lease_id_of(self, holder: HolderRecord) -> int | None:
        return self.registry.locks.lease_by_holder.get(holder)

    def find_lease(self, lease_id: int) -> tuple[Lease, dict[str, int]] | None:
        """Returns an open lease, and its tokens by name. They are valid until the caller yields."""
        locks = self.registry.locks
        tokens = locks.tokens_by_lease.get(lease_id)
        return None if tokens is None else (locks.leases.rows[lease_id], tokens)
