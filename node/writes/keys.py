"""Applies changes and rollbacks of keys, and saves and restores the keys that an update covers.

A *route* is the set of keys that assigns users to the versions of a service (routes.py). To *fence* a space is to give
it a new epoch, so that writes with the old epoch are rejected. Generators work in *slices*: they yield None wherever
the event loop may run other tasks. `catalogue.moment` holds the log index and time of the entry that is being applied.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from lastgood_server.node.log.commands import KvOp, KvStep, RollbackKeyOp, RollbackKvOp, UndoKeyOp
from lastgood_server.node.log.levels import ROUTE_ROLLBACK_FENCING
from lastgood_server.node.log.results import CoveredKeys, KvRolledBack, Refusal, Result, UpdateInfo
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkEnd
from lastgood_server.node.tables.keys import (
    KvBook,
    size_of,
)
from lastgood_server.node.writes.catalogue import Catalogue
from lastgood_server.node.writes.key_history import restore_rows, roll_back_keys
from lastgood_server.node.writes.key_steps import check_key, run_steps
from lastgood_server.node.writes.routes import emit_route_events, rerouted_space_prefixes

# Apply depends on these limits, so changing one requires a new feature level.
COVERED_KEYS_MAX: Final = 256  # The number of keys that one update can cover.
COVERED_BYTES_MAX: Final = 256 << 10
KEY_UPDATES_MAX: Final = 64  # The number of open updates that cover keys.

ResultSlices = Iterator[Result | None]


class KeyChanges:
    """Handles the operations on keys. Each handler yields None between slices, and finally its result."""

    def __init__(self, registry: Registry, catalogue: Catalogue) -> None:
        self.registry = registry
        self.catalogue = catalogue

    def apply(self, operation: KvOp, position: int) -> ResultSlices:
        return self.run(operation.steps, operation.reason)

    def run(self, steps: list[KvStep], reason: str | None) -> ResultSlices:
        """Runs the steps atomically. The client's `reason` is included in the events of changed routes."""
        key_table = self.registry.kv
        entry = self.catalogue.moment
        since_seq = key_table.meta.log_seq
        yield from run_steps(key_table, steps, entry.index, entry.wall_ms)
        emit_route_events(self.registry, entry, since_seq, reason)

    def roll_back(self, operation: RollbackKvOp, position: int) -> ResultSlices:
        """Rolls keys back, fences the spaces of the affected routes, and emits the events."""
        registry = self.registry
        entry = self.catalogue.moment
        since_seq = registry.kv.meta.log_seq
        for result in roll_back_keys(registry, operation, entry.index, entry.wall_ms):
            if isinstance(result, KvRolledBack):
                if registry.level >= ROUTE_ROLLBACK_FENCING:
                    self._fence_rerouted_spaces(since_seq)
                body = {
                    "prefix": operation.prefix,
                    "to_index": result.to_index,
                    "keys": result.keys,
                    "reason": operation.reason,
                }
                if isinstance(operation, RollbackKeyOp | UndoKeyOp):
                    body["key"] = operation.prefix
                registry.events.add(entry.index, "kv.rollback", "", entry.wall_ms, body)
            yield result
        emit_route_events(registry, entry, since_seq, operation.reason)

    def _fence_rerouted_spaces(self, since_seq: int) -> None:
        """Gives new epochs to the spaces of changed routes, as `lastgood route rollback` does.

        `since_seq` is the position in the key log before the changes. A service version that no longer serves a space
        must not be able to write to it.
        """
        registry = self.registry
        for prefix in rerouted_space_prefixes(registry.kv, since_seq):
            registry.epoch_counter += 1
            # This bulk operation ends no snapshot and rolls nothing back. It only assigns the epoch.
            fence = BulkEnd(
                to=(),
                is_rollback=False,
                prefix=prefix,
                fence=registry.epoch_counter,
                **self.catalogue.next_bulk_fields(),
            )
            registry.add_bulk_operation(fence)

    def restore(self, covered_keys: CoveredKeys, reason: str | None) -> Iterator[None]:
        """Restores the keys that an update covers. This ignores the capacity limits, so that it cannot fail."""
        key_table = self.registry.kv
        entry = self.catalogue.moment
        since_seq = key_table.meta.log_seq
        index = key_table.next_index(entry.index)
        # Keys that were created during the update have no saved row, and are deleted.
        deletions = dict.fromkeys(key for key, _ in key_table.below(covered_keys.prefix))
        yield from restore_rows(key_table, deletions | covered_keys.rows, index)
        yield from key_table.commit(index, entry.wall_ms)
        emit_route_events(self.registry, entry, since_seq, reason)


def copy_covered_keys(key_table: KvBook, prefix: str, open_updates: Iterable[UpdateInfo]) -> CoveredKeys | Refusal:
    """Copies the keys that a new update will cover, so that its rollback can restore them.

    Returns a refusal if the prefix overlaps that of an open update, or if a limit is exceeded.
    """
    if (error := check_key(prefix)) is not None:
        return Refusal("bad_request", error)
    key_updates = [(info.id, info.keys.prefix) for info in open_updates if isinstance(info.keys, CoveredKeys)]
    for update_id, other_prefix in key_updates:
        if prefix.startswith(other_prefix) or other_prefix.startswith(prefix):
            detail = f"update {update_id} is open over the keys below {other_prefix!r}; confirm or abort it first"
            return Refusal("update_in_progress", detail, {"update": update_id})
    if len(key_updates) >= KEY_UPDATES_MAX:
        return Refusal(
            "rate_limited", f"{len(key_updates)} updates are open over keys, at most {KEY_UPDATES_MAX} may be"
        )
    rows = dict(key_table.existing_below(prefix))
    size = sum(size_of(key, row) for key, row in rows.items())
    if len(rows) > COVERED_KEYS_MAX or size > COVERED_BYTES_MAX:
        detail = (
            f"below {prefix!r} are {len(rows)} keys with {size} bytes, "
            f"at most {COVERED_KEYS_MAX} with {COVERED_BYTES_MAX}"
        )
        return Refusal("too_large", f"{detail} go into an update")
    return CoveredKeys(prefix, rows)
