"""Changes of keys and values by operations, updates and rollbacks, and the events about them."""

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
    """Handlers of operations on keys. They yield None between two slices, and at last the answer."""

    def __init__(self, registry: Registry, catalogue: Catalogue) -> None:
        self.registry = registry
        self.catalogue = catalogue

    def apply(self, asked: KvOp, position: int) -> Slices:
        return self.run(asked.steps, asked.reason)

    def run(self, steps: list[KvStep], reason: str | None) -> Slices:
        """Runs all steps, or none. `reason`: of the client, for events."""
        book, moment = self.registry.kv, self.catalogue.moment
        since = book.meta.log_seq
        yield from run_steps(book, steps, moment.index, moment.wall_ms)
        tell_routes(self.registry, moment, since, reason)

    def roll_back(self, asked: RollbackKvOp, position: int) -> Slices:
        registry, moment = self.registry, self.catalogue.moment
        since = registry.kv.meta.log_seq
        for done in roll_back_keys(registry, asked, moment.index, moment.wall_ms):
            if isinstance(done, KvRolledBack):
                # As by `lastgood route rollback`: the version that has lost a space must not write to it any more.
                for prefix in moved_spaces(registry.kv, since) if registry.level >= ROUTE_ROLLBACK_FENCING else ():
                    registry.counter += 1
                    end = BulkEnd(to=(), back=False, prefix=prefix, fence=registry.counter, **self.catalogue.placed())
                    registry.add_bulk(end)
                body = {"prefix": asked.prefix, "to_index": done.to_index, "keys": done.keys, "reason": asked.reason}
                registry.events.add(moment.index, "kv.rollback", "", moment.wall_ms, body)
            yield done
        tell_routes(registry, moment, since, asked.reason)

    def put_back(self, kept: KeptKeys, reason: str | None) -> Iterator[None]:
        """Restores all keys that an update covers. Ignores the book's bounds, so that nothing can prevent it."""
        book, moment = self.registry.kv, self.catalogue.moment
        since, index = book.meta.log_seq, book.next_index(moment.index)
        # Keys that were made since have no row in `kept`, and are deleted.
        yield from put_keys_back(book, dict.fromkeys(key for key, _ in book.below(kept.prefix)) | kept.rows, index)
        yield from book.commit(index, moment.wall_ms)
        tell_routes(self.registry, moment, since, reason)


# ------------------------------------------------------------ one atomic list of steps
# Either all steps are applied, or none. Then the answer has the reason for each step that failed.

FOUND_BYTES_MAX: Final = 8 << 20  # of values that one list of steps may read
TREES: Final = frozenset({"delete-tree", "get-tree"})
MISSING: Final = KvRow(None, 0, 0, 0)  # answer of `get-or-empty` for a key that does not exist


def check_key(key: str) -> str | None:
    """Returns the reason why a key is refused, None if it is valid."""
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
        why = None if step.verb in TREES and not step.key else check_key(step.key)
        if why is not None:
            return Refusal("bad_request", why)
    return None


def run_steps(book: KvBook, steps: list[KvStep], log_index: int, at_ms: int) -> Iterator[Result | None]:
    """Runs a list of steps: all or none. Yields None between two slices, and at last the result."""
    refused = check_steps(steps)
    if refused is not None:
        yield refused
        return
    index = book.next_index(log_index)
    found: list[KvFound] = []
    failed = []
    for number, step in enumerate(steps):
        if step.verb == "delete-tree":
            for place, (key, _) in enumerate(book.below(step.key), 1):
                book.delete(key, index)
                if place % CHANGES_A_SLICE == 0:
                    yield None
            continue
        done = _get_tree(book, step) if step.verb == "get-tree" else _one(book, step, index)
        if isinstance(done, str):
            failed.append({"step": number, "why": done})
        else:
            found += done
    refused = _refusal(book, found, failed)
    for _ in book.commit(index, at_ms) if refused is None else book.revert():
        yield None
    yield refused or KvDone(book.meta.newest, found)


def _refusal(book: KvBook, found: list[KvFound], failed: list[dict[str, object]]) -> Refusal | None:
    if failed:
        return Refusal("conflict", str(failed[0]["why"]), {"failed": failed})
    read = sum(len(one.row.value or b"") for one in found)
    if read > FOUND_BYTES_MAX:
        return Refusal("too_large", f"the values that it reads have {read} bytes, at most {FOUND_BYTES_MAX}")
    return over_bounds(book)


def over_bounds(book: KvBook) -> Refusal | None:
    if book.living > KEYS_MAX or book.bytes > BYTES_MAX:
        detail = f"{book.living} keys with {book.bytes} bytes, at most {KEYS_MAX} with {BYTES_MAX}: delete some"
        return Refusal("storage_full", detail)
    return None


def _get_tree(book: KvBook, step: KvStep) -> list[KvFound]:
    return [KvFound(key, row) for key, row in book.below(step.key) if row.value is not None]


def _one(book: KvBook, step: KvStep, index: int) -> list[KvFound] | str:
    """Runs one step. Returns the keys that it found, without values that it wrote or checked, or the reason why it
    failed."""
    verb, key, row = step.verb, step.key, book.get(step.key)
    if verb in ("cas", "delete-cas", "check-index"):
        stands = 0 if row is None else row.modify_index
        if verb == "delete-cas" and row is None:
            return []
        if stands != step.index:
            return f"key {key!r} is at index {stands}, not {step.index}"
        if verb == "check-index" and row is None:
            return f"key {key!r} does not exist"
    if verb in ("set", "cas"):
        row = book.put(key, step.value, step.flags, index)
    elif verb in ("delete", "delete-cas"):
        book.delete(key, index)
        return []
    elif verb == "check-not-exists":
        return [] if row is None else f"key {key!r} exists"
    elif verb in ("get", "get-or-empty"):
        if row is None and verb == "get":
            return f"key {key!r} does not exist"
        return [KvFound(key, row or MISSING)]
    elif verb != "check-index":
        return f"verb {verb!r} is unknown"
    if row is None:
        return []
    return [KvFound(key, KvRow(None, row.flags, row.create_index, row.modify_index))]


# ------------------------------------------------------------ keys that an update covers
# An update copies all keys below its prefix when it is opened. A rollback restores them together with its spaces.


# Apply depends on these, as on those of node/tables/keys.py: a change needs a new feature level.
KEPT_MAX: Final = 256  # keys of one update
KEPT_BYTES_MAX: Final = 256 << 10
KEEPING_MAX: Final = 64  # open updates that cover keys


def keep(book: KvBook, prefix: str, opened: Iterable[UpdateInfo]) -> KeptKeys | Refusal:
    """Returns a copy of the keys that an update shall cover, or a refusal if one of the `opened` updates covers some of
    them."""
    if (why := check_key(prefix)) is not None:
        return Refusal("bad_request", why)
    others = [(info.id, info.keys.prefix) for info in opened if isinstance(info.keys, KeptKeys)]
    for identity, other in others:
        if prefix.startswith(other) or other.startswith(prefix):
            detail = f"update {identity} is open over the keys below {other!r}; confirm or abort it first"
            return Refusal("update_in_progress", detail, {"update": identity})
    if len(others) >= KEEPING_MAX:
        return Refusal("rate_limited", f"{len(others)} updates are open over keys, at most {KEEPING_MAX} may be")
    rows = {key: row for key, row in book.below(prefix) if row.value is not None}
    size = sum(size_of(key, row) for key, row in rows.items())
    if len(rows) > KEPT_MAX or size > KEPT_BYTES_MAX:
        detail = f"below {prefix!r} are {len(rows)} keys with {size} bytes, at most {KEPT_MAX} with {KEPT_BYTES_MAX}"
        return Refusal("too_large", f"{detail} go into an update")
    return KeptKeys(prefix, rows)


# ------------------------------------------------------------ history and rollback of keys

LOOKED_AT_A_SLICE: Final = 10_000


def changes(
    book: KvBook, prefix: str, limit: int, *, exact: bool = False
) -> Iterator[list[tuple[KvChange, KvRow]] | None]:
    """Finds the newest changes below a prefix, newest first, each with the row that it made. Yields None between two
    slices, in which keys may change, and at last the changes. `exact`: not those of longer keys."""
    matches = str.__eq__ if exact else str.startswith
    log, seq = list(book.log), book.meta.log_seq
    found: list[KvChange] = []
    while log and len(found) < limit:
        found += [change for change in reversed(log[-LOOKED_AT_A_SLICE:]) if matches(change.key, prefix)]
        del log[-LOOKED_AT_A_SLICE:]
        yield None
    # By key, the row before the change that was seen last.
    later = {change.key: change.before for change in islice(reversed(book.log), max(0, book.meta.log_seq - seq))}
    made = []
    for change in found[:limit]:
        became = later[change.key] if change.key in later else book.rows.get(change.key)
        later[change.key] = change.before
        if became is not None:  # else the key's deletion, and so its later row, is forgotten
            made.append((change, became))
    yield made


OldRows = dict[str, KvRow | None]


def has_fleet_map(book: KvBook) -> bool:
    """Tells whether the cluster belongs to a fleet. Otherwise the keys below FLEET_KEYS are a user's."""
    row = book.get(FLEET_MAP)
    return row is not None and is_map(row.value)


def _going_back(registry: Registry, prefix: str) -> Callable[[str], bool]:
    """Returns a test of whether a rollback of that prefix covers a key.

    The keys that `lastgood apply` and a fleet keep for themselves record what has been done. With older values it would
    be done again, so they go back only if the prefix names them. A deleted key of `apply` does come back: without it,
    the file would be applied again too.
    """
    book = registry.kv
    in_fleet = has_fleet_map(book) if registry.level >= FLEET_MAP_VALIDATION else book.get(FLEET_MAP) is not None
    own = (APPLIED_KEYS, FLEET_KEYS) if in_fleet else (APPLIED_KEYS,)
    stay = tuple(one for one in own if registry.level >= PROTECTED_SYSTEM_KEYS and not prefix.startswith(one))
    return lambda key: (
        key.startswith(prefix)
        and (not key.startswith(stay) or (key.startswith(APPLIED_KEYS) and book.get(key) is None))
    )


def past(registry: Registry, prefix: str, index: int) -> Iterator[OldRows | Refusal | None]:
    """Finds the rows that keys below a prefix had at that index, for keys that have changed since. Yields None between
    two slices, and at last the rows or a refusal.

    Refused only if a key below the prefix is no longer known as it was. Other keys may have changed a million times.
    """
    book, covers = registry.kv, _going_back(registry, prefix)
    if index > book.meta.newest:
        yield Refusal("bad_request", f"index is {index}, the newest change of any key is {book.meta.newest}")
        return
    found: OldRows = {}
    for number, change in enumerate(reversed(book.log), 1):
        if change.index <= index:
            break
        if covers(change.key):
            found[change.key] = change.before
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    known = index >= book.meta.forgotten
    known = known and all(before is None or before.modify_index <= index for before in found.values())
    for number, (key, row) in enumerate(book.below(prefix), 1):
        known = known and (row.modify_index <= index or key in found or not covers(key))
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    oldest = max(book.meta.forgotten, book.log[0].index if book.log else 0)
    detail = f"not every key below {prefix!r} is known as it was at index {index}; from {oldest} on all are"
    yield found if known else Refusal("outside_window", detail, {"oldest_index": oldest})


def before_change(registry: Registry, prefix: str, index: int) -> Iterator[OldRows | Refusal | None]:
    """Finds the rows that the change with that index replaced below a prefix. Yields as `past` does."""
    book, covers = registry.kv, _going_back(registry, prefix)
    if len(book.log) < book.meta.log_seq and index <= book.log[0].index:  # a part of it may be dropped
        oldest = book.log[0].index + 1
        yield Refusal(
            "outside_window", f"change {index} is no longer kept, only from {oldest} on", {"oldest_index": oldest}
        )
        return
    found: OldRows = {}
    for number, change in enumerate(reversed(book.log), 1):
        if change.index < index:
            break
        if change.index == index and covers(change.key):
            found[change.key] = change.before
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    yield found or Refusal("not_found", f"no key below {prefix!r} was changed at index {index}")


def keys_then(registry: Registry, prefix: str, at_ms: int) -> Iterator[int | Refusal | None]:
    """Returns an index at which the keys below a prefix were as at that time, or a refusal if that cannot be proved.
    Also refuses times before everything known about the cluster, which would look like a time without keys."""
    book, then = registry.kv, registry.clock.when(at_ms)
    index = book.log[0].index - 1 if book.log else book.meta.newest
    is_retained = len(book.log) == book.meta.log_seq
    for number, change in enumerate(reversed(book.log), 1):
        # The index of a change exceeds that of its log entry after entries with several changes, so it can only prove
        # that the change had happened, never that it had not.
        if change.at_ms <= at_ms or then.had(change.index, change.at_ms):
            index, is_retained = change.index, True
            break
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    if not is_retained:
        # The times of dropped changes are unknown. Use the last log entry that had certainly been applied: `past`
        # refuses it if a dropped change below the prefix may have come later.
        earlier = (event.index for event in reversed(registry.events.other_ring) if event.at_ms <= at_ms)
        index = min(index, max(next(earlier, 1), (then.first >> POSITION_BITS) - 1))
    found: OldRows | Refusal | None = None
    for found in past(registry, prefix, index):  # noqa: B007 - the last one is the answer
        yield None
    if isinstance(found, Refusal) and not is_retained:
        detail = (
            f"the values of the keys below {prefix!r} at {shown(at_ms)} are no longer retained; the oldest retained "
            f"change of any key was made at {shown(book.log[0].at_ms)}"
        )
        found = Refusal(found.code, detail, found.extra)
    since_ms = registry.known_since_ms()
    if found and not isinstance(found, Refusal) and at_ms < since_ms:
        found = Refusal(
            "outside_window", f"nothing is known of {shown(at_ms)}, only of what was after {shown(since_ms)}"
        )
    yield found if isinstance(found, Refusal) else index


def roll_back_keys(registry: Registry, asked: RollbackKvOp, log_index: int, at_ms: int) -> Iterator[Result | None]:
    """Rolls keys back. Yields None between two slices, and at last the result. It is a change like any other, so it can
    be rolled back too."""
    found: OldRows | Refusal | None = None
    book, undoes = registry.kv, isinstance(asked, UndoKvOp)
    for found in (before_change if undoes else past)(registry, asked.prefix, asked.index):
        if found is None:
            yield None
    if found is None or isinstance(found, Refusal):
        yield found
        return
    index = book.next_index(log_index)
    yield from put_keys_back(book, found, index)
    refused, changed = over_bounds(book), book.changing
    for _ in book.commit(index, at_ms) if refused is None else book.revert():
        yield None
    yield refused or KvRolledBack(book.meta.newest, asked.index - undoes, changed)


def put_keys_back(book: KvBook, found: Mapping[str, KvRow | None], index: int) -> Iterator[None]:
    """Sets these keys to the given rows, or deletes them. The caller commits or reverts."""
    for number, (key, row) in enumerate(found.items(), 1):
        if row is None or row.value is None:
            book.delete(key, index)
        else:
            book.put(key, row.value, row.flags, index)
        if number % CHANGES_A_SLICE == 0:
            yield None


# ------------------------------------------------------------ events of routes
# Keys `route/<service>/…` decide which version serves a user, so each change gets an event with its author.

ROUTES: Final = "route/"


def moved_spaces(book: KvBook, since: int) -> list[str]:
    """Returns the prefixes of spaces that move with a route whose version or rules have changed since `log_seq` of the
    book."""
    changed = {change.key: change.before for change in islice(reversed(book.log), book.meta.log_seq - since)}

    def values(key: str) -> set[str]:
        rows = changed.get(key), book.get(key)
        return {row.value.decode("utf-8", "replace") for row in rows if row is not None and row.value is not None}

    found = set[str]()
    for route in {"/".join(key.split("/")[:2]) for key in changed if key.startswith(ROUTES)}:
        deciding = [f"{route}/current", *(f"{route}/{version}/rules" for version in values(f"{route}/current"))]
        if any(key in changed for key in deciding):
            found |= values(f"{route}/spaces")
    return sorted(found)


def tell_routes(registry: Registry, moment: EntryTime, since: int, reason: str | None) -> None:
    """Adds one event for each service whose keys have changed since `log_seq` of the book."""
    book = registry.kv
    changed = (change.key for change in islice(reversed(book.log), book.meta.log_seq - since))
    parts = [key.split("/", 2) for key in changed if key.startswith(ROUTES)]
    for service in sorted({part[1] for part in parts if len(part) > 2}):
        row = book.get(f"{ROUTES}{service}/current")
        version = None if row is None or row.value is None else row.value[:128].decode("utf-8", "replace")
        body = {"service": service, "version": version, "reason": reason}
        registry.events.add(moment.index, "route.changed", "", moment.wall_ms, body)
