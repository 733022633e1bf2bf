"""Finds the changes of all spaces below a prefix since a time, for the leader, which prepares a rollback to that time.

In slices, as in node/reads/long_reads.py. The result is outdated at once: a `BulkSnapshotOp` in the log before it
covers spaces that change later (node/rollback/many_spaces.py).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from math import inf
from typing import Final, NamedTuple

from lastgood_server.node.log.commands import CLOCKS_MS, PastMoment
from lastgood_server.node.log.levels import DELETION_HISTORY
from lastgood_server.node.log.limits import POSITION_BITS
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.rollback.resolve import none
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import Deleted, SpaceFacts
from lastgood_server.node.tables.bulk import NEVER, BulkSnapshot
from lastgood_server.node.tables.log_clock import EVER, LogTime

RECALLED_MAX: Final = 131_072  # most spaces changed since; the log must carry the old state of each
A_SLICE: Final = 128  # spaces of which only a number is looked at


class Since(NamedTuple):
    """`changed`: names of spaces that existed then and may have changed, including `Deleted` ones. `unsure`: other
    spaces, whose last change is too old to have a time (name, uid, LVC); they may have changed too. `then`: the time as
    `PastMoment`."""

    changed: list[str]
    unsure: list[tuple[str, int, int]]
    then: PastMoment


def counter_at(registry: Registry, at_ms: int) -> Iterator[int | None]:
    """Finds the counter's value at a time, which tells which spaces existed. For times that the log's clock no longer
    knows: the newest uid of then, 0 if there was none."""
    then = registry.clock.when(at_ms)
    if then.low == then.high:
        yield min(then.low, registry.counter)
        return
    for number, uid in enumerate(reversed(registry.by_uid)):
        if then.has(uid, registry.by_uid[uid].created_ms):
            yield uid
            return
        if number % A_SLICE == 0:
            yield None
    yield 0


def since(
    registry: Registry, prefix: str, at_ms: int, counter: int, snapshot_index: int, or_none: bool
) -> Iterator[Since | Refusal | None]:
    """Finds the spaces that have changed since a time. `counter` and `snapshot_index`: as in `PastMoment`.
    `or_none`: accept a time at which there was no such space."""
    then, there = BulkSnapshot(seq=0, prefix=prefix, counter=counter, index=0, now_ms=0, wall_ms=at_ms), or_none
    changed, unsure = dict[str, None](), list[tuple[str, int, int]]()
    place = registry.clock.when(at_ms)
    # A space may still be deleted in this millisecond. Below that level, apply cannot tell it from one that already is.
    now_ms = registry.now_ms + (registry.level < DELETION_HISTORY)
    for when, uid, name in (yield from deleted_since(registry, prefix, then.has, at_ms)):
        space = registry.by_uid.get(uid)
        if space is None or space.gone is None:  # purged or restored meanwhile
            continue
        now_ms = when
        if then.covers(space):
            there = True
            key = space.window.newest_key
            is_older = 0 < key < place.first or is_unchanged(registry, space, place)
            if not is_older and (key >= place.stop or (yield from _changed_ms(registry, space)) > at_ms):
                changed[Deleted(name, uid)] = None
            if len(changed) > RECALLED_MAX:
                yield too_many(prefix)
                return
        yield None
    for work in registry.bulk.pending:  # pending spaces have changed, but their undo windows don't show it yet
        if registry.bulk.operations[work.seq].wall_ms > at_ms - CLOCKS_MS:
            for uid in registry.bulk.taken[work.take][work.place :]:
                late = registry.look_up(uid)
                if late is not None and late.gone is None and then.covers(late):
                    changed[late.name] = None
                if len(changed) > RECALLED_MAX:
                    yield Refusal("rate_limited", "a rollback of many spaces is still being carried out: try it again")
                    return
                yield None
    keys, by_entry, later = list[tuple[int, str]](), dict[int, list[str]](), 0
    for number, name in enumerate([*registry.shown_from("", prefix)]):
        uid = registry.spaces.uids.get(name, 0)
        if uid <= counter and not (uid in registry.returned and then.misses(registry.by_uid[uid].away)):
            there = True
            key = registry.spaces.newest_key(uid)
            if name in changed:
                pass  # none counts twice
            elif not key:
                bare = registry.look_up(uid)  # it has no undo records
                if bare is not None and not is_unchanged(registry, bare, place):
                    if bare.changed is None:
                        unsure.append((name, uid, bare.lvc))
                    else:
                        changed[name] = None
            elif key >= place.stop:
                by_entry.setdefault(key >> POSITION_BITS, []).append(name)
                later += 1
            elif key >= place.first:
                keys.append((key, name))
        if len(changed) + later > RECALLED_MAX:
            yield too_many(prefix)
            return
        if number % A_SLICE == 0:
            yield None
    if not there:  # the rollback would delete every space
        yield none(registry, f"there was no space then whose name begins with {prefix!r}")
        return
    for names in by_entry.values():  # the undo records of an entry are read together
        changed |= dict.fromkeys(names)
        yield None
    keys.sort(reverse=True)
    for _, name in keys:  # only the undo record has the time of the change
        yield None  # each may have to be unpacked
        known = registry.by_name.get(name)
        if known is None or not then.covers(known):
            continue
        changed_ms = yield from _changed_ms(registry, known)
        if changed_ms > at_ms:
            changed[name] = None
        elif changed_ms <= at_ms - CLOCKS_MS:
            break
        if len(changed) > RECALLED_MAX:
            yield too_many(prefix)
            return
    yield Since(list(changed), unsure, PastMoment(snapshot_index, counter, now_ms))


def deleted_since(
    registry: Registry, prefix: str, has: Callable[[int, int], bool], at_ms: int
) -> Generator[None, None, list[tuple[int, int, str]]]:
    """Returns the rows of `Registry.gone` below a prefix that came after a time, newest first. `has`: see `is_away`."""
    found, oldest_ms = [], 0
    for number, (when, uid, name) in enumerate(registry.gone[::-1], 1):
        if when < oldest_ms:
            break
        if (space := registry.look_up(uid)) is not None and space.gone is not None:
            if has_gone(space, has, at_ms):
                oldest_ms = when  # rows of one replicated time are sorted by uid, so a later deletion may follow
            elif name.startswith(prefix):
                found.append((when, uid, name))
        if number % A_SLICE == 0:
            yield None
    return found


def too_many(prefix: str) -> Refusal:
    detail = (
        f"more than {RECALLED_MAX:,} spaces under {prefix!r} have changed since then; select fewer, or roll back to a "
        "label"
    )
    return Refusal("too_large", detail)


def has_gone(space: SpaceFacts, has: Callable[[int, int], bool], at_ms: int) -> bool:
    """Tells whether the space was deleted by then and has not been restored since. `has`: see `is_away`."""
    if space.away and space.away[-1][1] == NEVER:
        deleted, _, deleted_ms, _ = space.away[-1]
        return has(deleted, deleted_ms)
    return space.gone is not None and space.gone.at_ms <= at_ms  # below level DELETION_HISTORY


def is_unchanged(registry: Registry, space: SpaceFacts, then: LogTime) -> bool:
    """True if the space has certainly not changed since a time at which it existed. Needs no undo record. Bulk
    operations that it has yet to follow don't count."""
    if then.first == EVER or not space.log_seq:
        return True
    latest = space.changed or registry.book.meta.stamped_since
    return latest is not None and then.had(*latest)


def _changed_ms(registry: Registry, space: SpaceState) -> Generator[None, None, float]:
    """Returns when the space changed last; infinity if the undo window does not know."""
    window, lvc = space.window, space.window.newest_lvc
    if len(window):
        for _ in registry.book.read_ahead(window, lvc):
            yield None
    if lvc > window.from_lvc and space.uid in registry.by_uid:
        return registry.book.read(window, lvc).head.at_ms
    return inf if space.lvc else 0
