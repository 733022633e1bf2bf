"""Finds sampled states: by time, by LVC, and the deltas that lead to them. Runs on the archive's thread,
and raises what `Store` raises."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple

from lastgood_server.node.archive.deltas import Delta
from lastgood_server.node.archive.shelves import DAYS, LEVELS
from lastgood_server.node.archive.store import ANCHOR, LARGE, WHOLE, Head, Place, Store

DELTA_LEVELS: Final = (*LEVELS, LARGE)


class Route(NamedTuple):
    """The way to a state: from a whole state if there is one, else from the reader's, over these deltas."""

    whole: Delta | None
    deltas: Iterator[Delta]  # raises LookupError where one is missing
    head: Head | None = None  # if the first deltas lead forward, from the anchor to this head


def _row(store: Store, uid: int, which: str, *values: int) -> list[Delta]:
    """Returns the deltas of the first matching row; none if there is no such row."""
    asked = f"SELECT body, checksums FROM step WHERE id = (SELECT id FROM step WHERE uid = ? AND {which} LIMIT 1)"
    row = store.ask(asked, (uid, *values)).fetchone()
    return [] if row is None else store.deltas(*row)


def _first(deltas: list[Delta]) -> Delta | None:
    return deltas[0] if deltas else None


def _older(delta: Delta | Head) -> Place:
    return Place(delta.lvc, delta.made_ms, delta.until_ms)


def around(store: Store, uid: int, at_ms: int) -> tuple[Place | None, Place | None]:
    """Returns the newest state that was current at or before `at_ms`, and the first later one."""
    newest = store.newest(uid)
    if newest is None:
        return None, None
    places = [newest]
    for level in DELTA_LEVELS:
        # The clock may have gone back (node/tables/log_clock.py), so that the rows do not ascend by time.
        last = _row(store, uid, "level = ? AND until_ms < ? ORDER BY newer_lvc DESC", level, at_ms)
        after = last[0].newer_lvc if last else 0
        follows = _row(store, uid, "level = ? AND newer_lvc > ? ORDER BY newer_lvc", level, after)
        soonest = _row(store, uid, "level = ? AND until_ms >= ? ORDER BY until_ms, newer_lvc", level, at_ms)
        places += map(_older, (*last, *follows, *soonest))
    for which in ("made_ms <= ? ORDER BY lvc DESC", "made_ms > ? ORDER BY lvc"):
        if (head := store.head(uid, f"lvc < ? AND {which}", newest.lvc, at_ms)) is not None:
            places.append(_older(head))
    found = max((place for place in places if place.made_ms <= at_ms), default=None)
    later = (place for place in places if place.made_ms > at_ms and (found is None or place > found))
    return found, min(later, default=None)


def chains(store: Store, uid: int, down_to: int = -1) -> Iterator[range]:
    """Yields the LVCs that each chain within reach spans, newest first, as far as one LVC below `down_to`. Other states
    can be reached only from snapshots."""
    head: Place | Head | None = store.newest(uid)
    while head is not None:
        at = head.lvc
        while at >= down_to and (older := _before(store, uid, at)) is not None:
            at = older
        yield range(at, head.lvc + 1)
        head = None if at < down_to else store.head(uid, "lvc < ? AND anchor NOT NULL ORDER BY lvc DESC", at)


def _before(store: Store, uid: int, lvc: int) -> int | None:
    """Returns the oldest LVC to which one row leads from that one."""
    longest = f"SELECT min(lvc) FROM step WHERE uid = ? AND level IN {DELTA_LEVELS} AND newer_lvc = ?"
    (found,) = store.ask(longest, (uid, lvc)).fetchone()
    if found is None:
        within = "SELECT lvc FROM step WHERE uid = ? AND level = 0 AND newer_lvc > ? ORDER BY newer_lvc LIMIT 1"
        (found,) = store.ask(within, (uid, lvc)).fetchone() or (lvc,)
    return int(found) if found < lvc else None


def beside(store: Store, uid: int, lvc: int) -> tuple[Place | None, Place | None]:
    """Returns the newest state within reach before that LVC, and the first one after it."""
    spans = list(chains(store, uid, lvc))
    above = [one.start - 1 for one in spans if one.start > lvc]
    places: list[Place] = []
    for level in DELTA_LEVELS:
        deltas = _row(store, uid, "level = ? AND lvc < ? ORDER BY newer_lvc DESC", level, lvc)
        for after in {lvc, *above[-1:]}:
            deltas += _row(store, uid, "level = ? AND newer_lvc > ? ORDER BY newer_lvc", level, after)
        places += [Place(delta.newer_lvc, delta.newer_ms, delta.newer_ms) for delta in deltas]
        places += map(_older, deltas)
    heads = (store.head(uid, which, lvc) for which in ("lvc < ? ORDER BY lvc DESC", "lvc > ? ORDER BY lvc"))
    places += [_older(head) for head in heads if head is not None]
    if (newest := store.newest(uid)) is not None:
        places.append(newest._replace(until_ms=newest.made_ms))
    places = [place for place in places if any(place.lvc in one for one in spans)]
    before = max((place for place in places if place.lvc < lvc), default=None)
    return before, min((place for place in places if place.lvc > lvc), default=None)


def reach(store: Store, uid: int) -> list[int | None]:
    """Returns since when there is a state for each second, minute, hour and day. A gap ends the levels that are finer
    than it is long."""
    oldest = min((one.start for one in chains(store, uid)), default=0)
    gaps = dict(store.ask("SELECT level, end_ms FROM gap WHERE uid = ?", (uid,)))
    ended = store.head(uid, "anchor NOT NULL ORDER BY lvc")
    found: list[int | None] = []
    for level in LEVELS:
        which = f"level IN ({DAYS}, {LARGE})" if level == DAYS else f"level = {level}"
        times = [delta.until_ms for delta in _row(store, uid, f"{which} AND newer_lvc > ? ORDER BY newer_lvc", oldest)]
        times = times[-1:] + ([ended.until_ms] if ended is not None and level == DAYS else [])
        found.append(max(min(times), gaps.get(level, 0)) if times else None)
    return found


def route(store: Store, uid: int, start: int | None, lvc: int) -> Route:
    """Returns the way to the state of `lvc` from the recorded state `start`, or without one from an anchor. Raises
    LookupError."""
    # Whole states without a checksum are ignored, because 0.4.0 left pages out of some.
    nearest = "level = ? AND newer_lvc >= ? AND checksums NOT NULL ORDER BY newer_lvc"
    asked = f"SELECT newer_lvc, level FROM step WHERE uid = ? AND {nearest} LIMIT 1"
    wholes = [row for level in LEVELS for row in store.ask(asked, (uid, WHOLE + level, lvc))]
    whole_lvc, level = min(wholes, default=(None, 0))
    head = None if start is not None else store.head(uid, "lvc >= ? AND anchor NOT NULL ORDER BY lvc", lvc)
    newest = start if head is None else head.lvc
    if newest is None or newest < lvc:
        raise LookupError(f"no chain has LVC {lvc}")
    if whole_lvc is not None and whole_lvc < newest:
        return Route(_row(store, uid, nearest, level, lvc)[0], _path(store, uid, whole_lvc, lvc))
    if head is None or head.anchor is None:
        return Route(None, _path(store, uid, newest, lvc))
    anchor = _row(store, uid, "level = ? AND newer_lvc = ?", ANCHOR, head.anchor)[0]
    if lvc <= anchor.lvc:
        return Route(anchor, _path(store, uid, anchor.lvc, lvc))
    # The way leads over the head, because thinning deletes the fine deltas before a state first.
    return Route(anchor, chain(_path(store, uid, newest, anchor.lvc), _path(store, uid, newest, lvc)), head)


def _path(store: Store, uid: int, at: int, lvc: int) -> Iterator[Delta]:
    """Yields the longest deltas that lead from one state to an older one. Raises LookupError."""
    group: dict[int, Delta] = {}  # of the lowest level: one row has many
    longest = f"level IN {DELTA_LEVELS[1:]} AND newer_lvc = ? AND lvc >= ? ORDER BY lvc"
    while at > lvc:
        delta = group.get(at) or _first(_row(store, uid, longest, at, lvc)) or _short(store, uid, at, group)
        if delta is None or delta.lvc < lvc:
            raise LookupError(f"no delta leads from LVC {at} to {lvc}")
        yield delta
        at = delta.lvc


def _short(store: Store, uid: int, newer_lvc: int, group: dict[int, Delta]) -> Delta | None:
    """Returns the delta of the lowest level that begins there. Fills `group` with all deltas of its row."""
    row = _row(store, uid, "level = 0 AND newer_lvc >= ? ORDER BY newer_lvc", newer_lvc)
    group.clear()  # longer deltas begin where rows do
    group.update((delta.newer_lvc, delta) for delta in row)
    return group.get(newer_lvc)


def leveled_steps_from(store: Store, uid: int, lvc: int) -> Iterator[tuple[int, Delta]]:
    """Yields the shortest consecutive deltas that lead back from the state of `lvc` with their levels, as far as none
    is in pieces."""
    group: dict[int, Delta] = {}
    while True:
        level, delta = 0, group.get(lvc) or _short(store, uid, lvc, group)
        while delta is None and level < DAYS:
            level += 1
            delta = _first(_row(store, uid, "level = ? AND newer_lvc = ?", level, lvc))
        if delta is None:
            return
        yield level, delta
        lvc = delta.lvc


def delta_from(store: Store, uid: int, lvc: int) -> Delta | None:
    """Returns the shortest delta that leads back from that version, even if it is in pieces."""
    _, delta = next(leveled_steps_from(store, uid, lvc), (0, None))
    return delta or _first(_row(store, uid, "level = ? AND newer_lvc = ?", LARGE, lvc))


def has_finer_way(store: Store, uid: int, lvc: int) -> bool:
    """Tells whether the states before a version are reachable from it, without the merged deltas that pass over it."""
    asked = f"SELECT min(lvc) FROM step WHERE uid = ? AND level IN {DELTA_LEVELS} AND newer_lvc > ?"
    (oldest,) = store.ask(asked, (uid, lvc)).fetchone()
    at: int | None = lvc
    while at is not None and at > oldest:
        at = _before(store, uid, at)
    return at is not None


def sampled_upto(store: Store, uid: int, lvc: int) -> int:
    """Returns the newest version up to that one from which a delta leads back, 0 if there is none."""
    asked = f"SELECT max(newer_lvc) FROM step WHERE uid = ? AND level IN {DELTA_LEVELS} AND lvc < ?"
    return min(lvc, int(store.ask(asked, (uid, lvc)).fetchone()[0] or 0))


def author(store: Store, uid: int, lvc: int) -> int:
    """Returns the author that a release before 0.6.0 recorded for a sampled version, else 0."""
    newest = "? <= (SELECT lvc FROM space WHERE uid = author.uid)"
    asked = f"SELECT author FROM author WHERE uid = ? AND lvc <= ? AND {newest} ORDER BY lvc DESC LIMIT 1"
    row = store.ask(asked, (uid, lvc, lvc)).fetchone()
    return 0 if row is None else int(row[0])


def authored(store: Store, uid: int, after: int, upto: int) -> list[tuple[int, int, int]]:
    """Returns version, time and author of the sampled versions after one version, up to another, oldest first, as far
    as a release before 0.6.0 recorded authors."""
    rows = store.ask("SELECT lvc, author FROM author WHERE uid = ? AND lvc <= ? ORDER BY lvc", (uid, upto)).fetchall()
    if not rows or (rows[-1][0] <= after and not rows[-1][1]):
        return []
    made: dict[int, int] = {}
    for level in DELTA_LEVELS:  # of coarser levels only what the finer ones no longer have
        asked = "SELECT body FROM step WHERE uid = ? AND level = ? AND newer_lvc > ? AND lvc < ?"
        for (body,) in store.ask(asked, (uid, level, after, min(made, default=upto + 1) - 1)):
            made |= {delta.newer_lvc: delta.newer_ms for delta in store.deltas(body) if after < delta.newer_lvc <= upto}
    starts = [lvc for lvc, _ in rows]
    return [(lvc, made[lvc], rows[bisect_right(starts, lvc) - 1][1]) for lvc in sorted(made) if lvc >= starts[0]]
