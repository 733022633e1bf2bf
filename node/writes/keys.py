"""Applies changes and rollbacks of keys, and saves and restores the keys that an update covers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from lastgood.api.fleet import is_map
from lastgood.api.operation import APPLIED_KEYS, FLEET_KEYS, FLEET_MAP
from lastgood_server.node.log.commands import KvOp, KvStep, RollbackKvOp, UndoKvOp
from lastgood_server.node.log.levels import FLEET_MAP_VALIDATION, PROTECTED_SYSTEM_KEYS, ROUTE_ROLLBACK_FENCING
from lastgood_server.node.log.limits import POSITION_BITS
from lastgood_server.node.log.results import KeptKeys, KvDone, KvFound, KvRolledBack, KvRow, Refusal, Result, UpdateInfo
from lastgood_server.node.snapshots.take import EntryTime
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkEnd
from lastgood_server.node.tables.keys import (
    BYTES_MAX,
    CHANGES_A_SLICE,
    KEY_BYTES_MAX,
    KEYS_MAX,
    VALUE_BYTES_MAX,
    KvBook,
    KvChange,
    size_of,
)
from lastgood_server.node.tables.log_clock import shown
from lastgood_server.node.writes.catalogue import Catalogue

Slices = Iterator[Result | None]


class KeyChanges:
    """Handles the operations on keys. Each handler yields None between slices, and finally its result."""

    def __init__(self, registry: Registry, catalogue: Catalogue) -> None:
        self.registry = registry
        self.catalogue = catalogue

    def apply(self, operation: KvOp, position: int) -> Slices:
        return self.run(operation.steps, operation.reason)

    def run(self, steps: list[KvStep], reason: str | None) -> Slices:
        """Runs the steps atomically. The client's `reason` is included in the events of changed routes."""
        key_table = self.registry.kv
        entry = self.catalogue.moment
        since_seq = key_table.meta.log_seq
        yield from run_steps(key_table, steps, entry.index, entry.wall_ms)
        emit_route_events(self.registry, entry, since_seq, reason)

    def roll_back(self, operation: RollbackKvOp, position: int) -> Slices:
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
                registry.events.add(entry.index, "kv.rollback", "", entry.wall_ms, body)
            yield result
        emit_route_events(registry, entry, since_seq, operation.reason)

    def _fence_rerouted_spaces(self, since_seq: int) -> None:
        """Gives new epochs to the spaces of changed routes, as `lastgood route rollback` does.

        A service version that no longer serves a space must not be able to write to it.
        """
        registry = self.registry
        for prefix in rerouted_space_prefixes(registry.kv, since_seq):
            registry.counter += 1
            fence = BulkEnd(to=(), back=False, prefix=prefix, fence=registry.counter, **self.catalogue.placed())
            registry.add_bulk(fence)

    def restore(self, covered_keys: KeptKeys, reason: str | None) -> Iterator[None]:
        """Restores the keys that an update covers. This ignores the capacity limits, so that it cannot fail."""
        key_table = self.registry.kv
        entry = self.catalogue.moment
        since_seq = key_table.meta.log_seq
        index = key_table.next_index(entry.index)
        # Keys that were created during the update have no saved row, and are deleted.
        current_keys = dict.fromkeys(key for key, _ in key_table.below(covered_keys.prefix))
        yield from restore_rows(key_table, current_keys | covered_keys.rows, index)
        yield from key_table.commit(index, entry.wall_ms)
        emit_route_events(self.registry, entry, since_seq, reason)


# ------------------------------------------------------------ one atomic list of steps
# Either all steps are applied, or none. Then the answer has the reason for each step that failed.

READ_BYTES_MAX: Final = 8 << 20  # The total size of the values that one list of steps may read.
TREE_VERBS: Final = frozenset({"delete-tree", "get-tree"})
EMPTY_ROW: Final = KvRow(None, 0, 0, 0)  # The result of `get-or-empty` for a key that does not exist.


def check_key(key: str) -> str | None:
    """Returns an error message if the key is invalid."""
    size = len(key.encode())
    if not size:
        return "a key is missing"
    if key.startswith("/"):
        return f"key {key[:80]!r} begins with a slash"
    return f"key {key[:80]!r}… has {size} bytes, at most {KEY_BYTES_MAX}" if size > KEY_BYTES_MAX else None


def check_steps(steps: list[KvStep]) -> Refusal | None:
    """Refuses steps that are invalid in any state."""
    for step in steps:
        if len(step.value) > VALUE_BYTES_MAX:
            detail = f"the value of {step.key!r} has {len(step.value)} bytes, at most {VALUE_BYTES_MAX}"
            return Refusal("too_large", detail)
        error = None if step.verb in TREE_VERBS and not step.key else check_key(step.key)
        if error is not None:
            return Refusal("bad_request", error)
    return None


def run_steps(key_table: KvBook, steps: list[KvStep], log_index: int, at_ms: int) -> Iterator[Result | None]:
    """Runs the steps atomically. Yields None between slices, and finally the result."""
    refusal = check_steps(steps)
    if refusal is not None:
        yield refusal
        return
    index = key_table.next_index(log_index)
    result_rows: list[KvFound] = []
    failures = []
    for step_number, step in enumerate(steps):
        if step.verb == "delete-tree":
            for count, (key, _) in enumerate(key_table.below(step.key), 1):
                key_table.delete(key, index)
                if count % CHANGES_A_SLICE == 0:
                    yield None
            continue
        rows_or_error = _get_tree(key_table, step) if step.verb == "get-tree" else _run_step(key_table, step, index)
        if isinstance(rows_or_error, str):
            failures.append({"step": step_number, "why": rows_or_error})
        else:
            result_rows += rows_or_error
    refusal = _check_outcome(key_table, result_rows, failures)
    yield from key_table.commit(index, at_ms) if refusal is None else key_table.revert()
    yield refusal or KvDone(key_table.meta.newest, result_rows)


def _check_outcome(key_table: KvBook, result_rows: list[KvFound], failures: list[dict[str, object]]) -> Refusal | None:
    """Returns a refusal if a step has failed or a limit is exceeded. The caller then reverts all steps."""
    if failures:
        return Refusal("conflict", str(failures[0]["why"]), {"failed": failures})
    read_bytes = sum(len(item.row.value or b"") for item in result_rows)
    if read_bytes > READ_BYTES_MAX:
        return Refusal("too_large", f"the values that it reads have {read_bytes} bytes, at most {READ_BYTES_MAX}")
    return check_capacity(key_table)


def check_capacity(key_table: KvBook) -> Refusal | None:
    if key_table.living > KEYS_MAX or key_table.bytes > BYTES_MAX:
        detail = (
            f"{key_table.living} keys with {key_table.bytes} bytes, at most {KEYS_MAX} with {BYTES_MAX}: delete some"
        )
        return Refusal("storage_full", detail)
    return None


def _get_tree(key_table: KvBook, step: KvStep) -> list[KvFound]:
    return [KvFound(key, row) for key, row in key_table.below(step.key) if row.value is not None]


def _run_step(key_table: KvBook, step: KvStep, index: int) -> list[KvFound] | str:
    """Runs a step on one key. Returns its result rows, which include the value only for reads, or an error message."""
    verb = step.verb
    key = step.key
    row = key_table.get(step.key)
    if verb in ("cas", "delete-cas", "check-index"):
        current_index = 0 if row is None else row.modify_index
        if verb == "delete-cas" and row is None:
            return []
        if current_index != step.index:
            return f"key {key!r} is at index {current_index}, not {step.index}"
        if verb == "check-index" and row is None:
            return f"key {key!r} does not exist"
    if verb in ("set", "cas"):
        row = key_table.put(key, step.value, step.flags, index)
    elif verb in ("delete", "delete-cas"):
        key_table.delete(key, index)
        return []
    elif verb == "check-not-exists":
        return [] if row is None else f"key {key!r} exists"
    elif verb in ("get", "get-or-empty"):
        if row is None and verb == "get":
            return f"key {key!r} does not exist"
        return [KvFound(key, row or EMPTY_ROW)]
    elif verb != "check-index":
        return f"verb {verb!r} is unknown"
    if row is None:
        return []
    return [KvFound(key, KvRow(None, row.flags, row.create_index, row.modify_index))]


# ------------------------------------------------------------ keys that an update covers
# An update copies all keys below its prefix when it is opened. A rollback restores them together with its spaces.


# Apply depends on these limits, so changing one requires a new feature level.
COVERED_KEYS_MAX: Final = 256  # The number of keys that one update can cover.
COVERED_BYTES_MAX: Final = 256 << 10
KEY_UPDATES_MAX: Final = 64  # The number of open updates that cover keys.


def copy_covered_keys(key_table: KvBook, prefix: str, open_updates: Iterable[UpdateInfo]) -> KeptKeys | Refusal:
    """Copies the keys that a new update will cover, so that its rollback can restore them.

    Returns a refusal if the prefix overlaps that of an open update, or if a limit is exceeded.
    """
    if (error := check_key(prefix)) is not None:
        return Refusal("bad_request", error)
    key_updates = [(info.id, info.keys.prefix) for info in open_updates if isinstance(info.keys, KeptKeys)]
    for update_id, other_prefix in key_updates:
        if prefix.startswith(other_prefix) or other_prefix.startswith(prefix):
            detail = f"update {update_id} is open over the keys below {other_prefix!r}; confirm or abort it first"
            return Refusal("update_in_progress", detail, {"update": update_id})
    if len(key_updates) >= KEY_UPDATES_MAX:
        return Refusal(
            "rate_limited", f"{len(key_updates)} updates are open over keys, at most {KEY_UPDATES_MAX} may be"
        )
    rows = {key: row for key, row in key_table.below(prefix) if row.value is not None}
    size = sum(size_of(key, row) for key, row in rows.items())
    if len(rows) > COVERED_KEYS_MAX or size > COVERED_BYTES_MAX:
        detail = f"below {prefix!r} are {len(rows)} keys with {size} bytes, at most {COVERED_KEYS_MAX} with {COVERED_BYTES_MAX}"
        return Refusal("too_large", f"{detail} go into an update")
    return KeptKeys(prefix, rows)


# ------------------------------------------------------------ history and rollback of keys

SCANNED_PER_SLICE: Final = 10_000


def changes(
    key_table: KvBook, prefix: str, limit: int, *, exact: bool = False
) -> Iterator[list[tuple[KvChange, KvRow]] | None]:
    """Finds the latest changes of the keys with the prefix, or with `exact`, of only that key.

    Yields None between slices, during which keys may change. Finally yields the changes, newest first, each with the
    row that it produced.
    """
    matches = str.__eq__ if exact else str.startswith
    unscanned_log = list(key_table.log)
    start_seq = key_table.meta.log_seq
    matching_changes: list[KvChange] = []
    while unscanned_log and len(matching_changes) < limit:
        matching_changes += [
            change for change in reversed(unscanned_log[-SCANNED_PER_SLICE:]) if matches(change.key, prefix)
        ]
        del unscanned_log[-SCANNED_PER_SLICE:]
        yield None

    # A change stores only the row that it replaced. The row that it produced is the one that the key's next change
    # replaced, or else the current row.
    changes_during_scan = islice(reversed(key_table.log), max(0, key_table.meta.log_seq - start_seq))
    row_before_next_change = {change.key: change.before for change in changes_during_scan}
    history = []
    for change in matching_changes[:limit]:
        if change.key in row_before_next_change:
            new_row = row_before_next_change[change.key]
        else:
            new_row = key_table.rows.get(change.key)
        row_before_next_change[change.key] = change.before
        if new_row is not None:  # Otherwise, the change was a deletion whose tombstone has been evicted.
            history.append((change, new_row))
    yield history


OldRows = dict[str, KvRow | None]  # The earlier row of each key, or None if it had none.


def has_fleet_map(key_table: KvBook) -> bool:
    """Returns whether the cluster belongs to a fleet. If not, the keys below FLEET_KEYS are ordinary user keys."""
    row = key_table.get(FLEET_MAP)
    return row is not None and is_map(row.value)


def _rollback_filter(registry: Registry, prefix: str) -> Callable[[str], bool]:
    """Returns a predicate for the keys that a rollback of the prefix covers.

    The system keys of `lastgood apply` and of a fleet record completed work, which older values would cause to run
    again. They are therefore rolled back only if the prefix selects them explicitly. A deleted key of `lastgood apply`
    is always restored, because its absence would also cause the file to be applied again.
    """
    key_table = registry.kv
    if registry.level >= FLEET_MAP_VALIDATION:
        is_in_fleet = has_fleet_map(key_table)
    else:
        is_in_fleet = key_table.get(FLEET_MAP) is not None
    system_prefixes = (APPLIED_KEYS, FLEET_KEYS) if is_in_fleet else (APPLIED_KEYS,)
    protected_prefixes: tuple[str, ...] = ()
    if registry.level >= PROTECTED_SYSTEM_KEYS:
        protected_prefixes = tuple(
            system_prefix for system_prefix in system_prefixes if not prefix.startswith(system_prefix)
        )

    def is_covered(key: str) -> bool:
        if not key.startswith(prefix):
            return False
        if not key.startswith(protected_prefixes):
            return True
        return key.startswith(APPLIED_KEYS) and key_table.get(key) is None

    return is_covered


def past(registry: Registry, prefix: str, index: int) -> Iterator[OldRows | Refusal | None]:
    """Finds the rows at `index` of the keys with the prefix that have changed since.

    Yields None between slices, and finally the rows or a refusal. Only the history of these keys must still be
    retained, however often other keys have changed.
    """
    key_table = registry.kv
    is_covered = _rollback_filter(registry, prefix)
    if index > key_table.meta.newest:
        yield Refusal("bad_request", f"index is {index}, the newest change of any key is {key_table.meta.newest}")
        return
    old_rows: OldRows = {}
    for count, change in enumerate(reversed(key_table.log), 1):
        if change.index <= index:
            break
        if is_covered(change.key):
            old_rows[change.key] = change.before
        if count % SCANNED_PER_SLICE == 0:
            yield None
    is_complete = index >= key_table.meta.forgotten
    is_complete = is_complete and all(before is None or before.modify_index <= index for before in old_rows.values())
    for count, (key, row) in enumerate(key_table.below(prefix), 1):
        is_complete = is_complete and (row.modify_index <= index or key in old_rows or not is_covered(key))
        if count % SCANNED_PER_SLICE == 0:
            yield None
    oldest_index = max(key_table.meta.forgotten, key_table.log[0].index if key_table.log else 0)
    detail = f"not every key below {prefix!r} is known as it was at index {index}; from {oldest_index} on all are"
    yield old_rows if is_complete else Refusal("outside_window", detail, {"oldest_index": oldest_index})


def before_change(registry: Registry, prefix: str, index: int) -> Iterator[OldRows | Refusal | None]:
    """Finds the rows with the prefix that the change `index` replaced. Yields like `past`."""
    key_table = registry.kv
    is_covered = _rollback_filter(registry, prefix)
    is_log_truncated = len(key_table.log) < key_table.meta.log_seq
    if is_log_truncated and index <= key_table.log[0].index:  # The oldest retained change may be incomplete.
        oldest_index = key_table.log[0].index + 1
        yield Refusal(
            "outside_window",
            f"change {index} is no longer kept, only from {oldest_index} on",
            {"oldest_index": oldest_index},
        )
        return
    old_rows: OldRows = {}
    for count, change in enumerate(reversed(key_table.log), 1):
        if change.index < index:
            break
        if change.index == index and is_covered(change.key):
            old_rows[change.key] = change.before
        if count % SCANNED_PER_SLICE == 0:
            yield None
    yield old_rows or Refusal("not_found", f"no key below {prefix!r} was changed at index {index}")


def keys_then(registry: Registry, prefix: str, at_ms: int) -> Iterator[int | Refusal | None]:
    """Finds an index at which the keys with the prefix had the same values as at the time `at_ms`.

    Yields None between slices, and finally the index, or a refusal if the retained history cannot prove it. A time
    before the cluster's known history is also refused, because it would look like a time without keys.
    """
    key_table = registry.kv
    log_position = registry.clock.when(at_ms)
    index = key_table.log[0].index - 1 if key_table.log else key_table.meta.newest
    is_retained = len(key_table.log) == key_table.meta.log_seq
    for count, change in enumerate(reversed(key_table.log), 1):
        # The index of a change exceeds that of its log entry after entries with several changes, so it can only prove
        # that the change had happened, never that it had not.
        if change.at_ms <= at_ms or log_position.had(change.index, change.at_ms):
            index = change.index
            is_retained = True
            break
        if count % SCANNED_PER_SLICE == 0:
            yield None
    if not is_retained:
        # The times of dropped changes are unknown. Use the last log entry that had certainly been applied: `past`
        # refuses it if a dropped change below the prefix may have come later.
        earlier_indexes = (event.index for event in reversed(registry.events.other_ring) if event.at_ms <= at_ms)
        index = min(index, max(next(earlier_indexes, 1), (log_position.first >> POSITION_BITS) - 1))
    rows_or_refusal: OldRows | Refusal | None = None
    for rows_or_refusal in past(registry, prefix, index):  # noqa: B007 - The last item is the result.
        yield None
    if isinstance(rows_or_refusal, Refusal) and not is_retained:
        detail = (
            f"the values of the keys below {prefix!r} at {shown(at_ms)} are no longer retained; the oldest retained "
            f"change of any key was made at {shown(key_table.log[0].at_ms)}"
        )
        rows_or_refusal = Refusal(rows_or_refusal.code, detail, rows_or_refusal.extra)
    since_ms = registry.known_since_ms()
    if rows_or_refusal and not isinstance(rows_or_refusal, Refusal) and at_ms < since_ms:
        rows_or_refusal = Refusal(
            "outside_window", f"nothing is known of {shown(at_ms)}, only of what was after {shown(since_ms)}"
        )
    yield rows_or_refusal if isinstance(rows_or_refusal, Refusal) else index


def roll_back_keys(registry: Registry, operation: RollbackKvOp, log_index: int, at_ms: int) -> Iterator[Result | None]:
    """Rolls keys back with an ordinary change, which can itself be rolled back.

    Yields None between slices, and finally the result.
    """
    key_table = registry.kv
    undoes_one_change = isinstance(operation, UndoKvOp)
    find_old_rows = before_change if undoes_one_change else past
    old_rows: OldRows | Refusal | None = None
    for old_rows in find_old_rows(registry, operation.prefix, operation.index):
        if old_rows is None:
            yield None
    if old_rows is None or isinstance(old_rows, Refusal):
        yield old_rows
        return

    index = key_table.next_index(log_index)
    yield from restore_rows(key_table, old_rows, index)
    refusal = check_capacity(key_table)
    if refusal is not None:
        yield from key_table.revert()
        yield refusal
        return
    changed_count = key_table.changing
    yield from key_table.commit(index, at_ms)
    target_index = operation.index - 1 if undoes_one_change else operation.index
    yield KvRolledBack(key_table.meta.newest, target_index, changed_count)


def restore_rows(key_table: KvBook, old_rows: Mapping[str, KvRow | None], index: int) -> Iterator[None]:
    """Sets the keys to these rows, and deletes those without a value. The caller commits or reverts the change."""
    for count, (key, row) in enumerate(old_rows.items(), 1):
        if row is None or row.value is None:
            key_table.delete(key, index)
        else:
            key_table.put(key, row.value, row.flags, index)
        if count % CHANGES_A_SLICE == 0:
            yield None


# ------------------------------------------------------------ events of routes
# Keys `route/<service>/…` decide which version serves a user, so each change gets an event with its author.

ROUTES: Final = "route/"


def rerouted_space_prefixes(key_table: KvBook, since_seq: int) -> list[str]:
    """Returns the space prefixes of the routes whose version or rules have changed since `since_seq` in the key log."""
    new_changes = islice(reversed(key_table.log), key_table.meta.log_seq - since_seq)
    old_rows = {change.key: change.before for change in new_changes}

    def old_and_new_values(key: str) -> set[str]:
        rows = (old_rows.get(key), key_table.get(key))
        return {row.value.decode("utf-8", "replace") for row in rows if row is not None and row.value is not None}

    changed_routes = {"/".join(key.split("/")[:2]) for key in old_rows if key.startswith(ROUTES)}
    prefixes = set[str]()
    for route in changed_routes:
        versions = old_and_new_values(f"{route}/current")
        routing_keys = [f"{route}/current", *(f"{route}/{version}/rules" for version in versions)]
        if any(key in old_rows for key in routing_keys):
            prefixes |= old_and_new_values(f"{route}/spaces")
    return sorted(prefixes)


def emit_route_events(registry: Registry, entry: EntryTime, since_seq: int, reason: str | None) -> None:
    """Emits one event for each service whose route keys have changed since `since_seq` in the key log."""
    key_table = registry.kv
    changed_keys = (change.key for change in islice(reversed(key_table.log), key_table.meta.log_seq - since_seq))
    key_paths = [key.split("/", 2) for key in changed_keys if key.startswith(ROUTES)]
    for service in sorted({path[1] for path in key_paths if len(path) > 2}):
        row = key_table.get(f"{ROUTES}{service}/current")
        version = None if row is None or row.value is None else row.value[:128].decode("utf-8", "replace")
        body = {"service": service, "version": version, "reason": reason}
        registry.events.add(entry.index, "route.changed", "", entry.wall_ms, body)
