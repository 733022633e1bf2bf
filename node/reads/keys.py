"""Queries of the key-value store: current values, changes, and the values that a rollback would restore.

A method whose name ends in `_slices` is a generator that yields None where other work may run, and finally its result.
A *release* is an update that gradually routes users to a new version of a service.
"""

from collections.abc import Iterator

from msgspec import UNSET

from lastgood_server.node.log.results import CoveredKeys, KvRow, Refusal, UpdateInfo
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.tables.keys import BYTES_MAX, KEYS_MAX, KvChange
from lastgood_server.node.tables.lineage import recovery_count
from lastgood_server.node.writes.key_history import (
    OldRows,
    find_key_changes,
    find_key_index_at_time,
    find_rows_at_index,
    find_rows_before_change,
    has_fleet_map,
)
from lastgood_server.node.writes.routes import ROUTE_KEY_PREFIX


class KeyReader(Reader):
    """Reads keys. All indexes belong to the keys' own sequence, which can run ahead of the log index."""

    def get(self, key: str) -> KvRow | None:
        """Returns the row of a key, or None if the key does not exist."""
        return self.registry.kv.get(key)

    def scan_prefix(self, prefix: str, start: str = "") -> Iterator[tuple[str, KvRow]]:
        """Yields (key, row) for the existing keys with a prefix, from the key `start` on."""
        return self.registry.kv.existing_below(prefix, start)

    def index_of(self, key: str) -> int:
        """Returns an index that increases whenever the key changes."""
        return self.registry.kv.index_of(key)

    def index_of_prefix(self, prefix: str) -> int:
        """Returns an index that increases whenever any key with the prefix changes."""
        return self.registry.kv.index_of_prefix(prefix)

    @property
    def newest_index(self) -> int:
        return self.registry.kv.meta.newest

    @property
    def used_ratio(self) -> float:
        """How full the store is, by the number of keys or by their size, whichever is closer to its limit."""
        return max(self.registry.kv.key_count / KEYS_MAX, self.registry.kv.bytes / BYTES_MAX)

    def is_before_recovery(self, index: int) -> bool:
        """Returns whether the cluster has been recovered (`lastgood recover`) since that index."""
        return recovery_count(index) < recovery_count(self.newest_index)

    def author_of(self, index: int) -> tuple[str | None, str | None, str | None]:
        """Returns the token, program and address of the author of a change."""
        return self.registry.authors.response_fields(self.registry.kv.authors.rows.get(index, 0))

    def has_fleet_map(self) -> bool:
        """Returns whether this cluster belongs to a fleet, as shown by a valid cluster map in the key `fleet/map`."""
        return has_fleet_map(self.registry.kv)

    def find_open_release(self, prefix: str, *, exact: bool = False) -> UpdateInfo | None:
        """Returns the open release whose keys overlap `prefix`. With `exact`, that is one key.

        An update is considered only if it has a *holder*, a process that keeps it open. That process advances the
        release automatically, and would not notice if another client changed these keys.
        """
        for update in self.registry.updates.open.values():
            if isinstance(update.keys, CoveredKeys) and update.holder is not UNSET:
                release_prefix = update.keys.prefix
                overlaps = prefix.startswith(release_prefix) or (not exact and release_prefix.startswith(prefix))
                if release_prefix.startswith(ROUTE_KEY_PREFIX) and overlaps:
                    return update
        return None

    def find_changes_in_slices(
        self, prefix: str, limit: int, *, exact: bool
    ) -> Iterator[list[tuple[KvChange, KvRow]] | None]:
        """Finds the newest changes under a prefix, each with its resulting row. With `exact`, `prefix` is one key."""
        return find_key_changes(self.registry.kv, prefix, limit, exact=exact)

    def find_index_at_time_in_slices(self, prefix: str, at_ms: int, *, exact: bool) -> Iterator[int | Refusal | None]:
        """Finds the index of the last change before a time."""
        return find_key_index_at_time(self.registry, prefix, at_ms, exact=exact)

    def find_old_rows_in_slices(
        self, prefix: str, index: int, *, undo: bool, exact: bool
    ) -> Iterator[OldRows | Refusal | None]:
        """Finds the rows that a rollback of the prefix to `index` would restore.

        With `undo`, only the single change with that index is reversed, so the result is the rows that it replaced.
        """
        if undo:
            return find_rows_before_change(self.registry, prefix, index, exact=exact)
        return find_rows_at_index(self.registry, prefix, index, exact=exact)
