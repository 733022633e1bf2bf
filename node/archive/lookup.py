"""Finds sampled states by time or version, and the deltas that rebuild them.

A delta leads from a newer state to an older one. Consecutive deltas form a *chain*, whose newest state is its *head*
and whose completely stored state is its *anchor* (store.py). The column `level` holds the tier of a row, or a code
for a complete state, an anchor or a large delta.

The functions run on the archive's thread, and raise the same errors as `SampleStore`.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple

from lastgood_server.node.archive.delta_rows import ROW_SQL
from lastgood_server.node.archive.deltas import Delta
from lastgood_server.node.archive.retention_tiers import DAY_TIER, SECOND_TIER, TIERS
from lastgood_server.node.archive.store import (
    ANCHOR_CODE,
    COMPLETE_STATE_CODE_BASE,
    LARGE_DELTA_CODE,
    ChainHead,
    SampleStore,
    VersionInterval,
)

DELTA_TIERS: Final = (*TIERS, LARGE_DELTA_CODE)


class RebuildPlan(NamedTuple):
    """How to rebuild a state: begin with `complete_state`, or else with the caller's state, and apply `deltas`."""

    complete_state: Delta | None
    deltas: Iterator[Delta]  # raises LookupError where one is missing
    head: ChainHead | None = None  # if the first deltas lead forward, from the anchor to this head


def _deltas_in_row(store: SampleStore, uid: int, condition: str, *values: int) -> list[Delta]:
    """Returns the deltas of the first row that matches an SQL condition, without any large differences."""
    query = f"SELECT {ROW_SQL} FROM step WHERE id = (SELECT id FROM step WHERE uid = ? AND {condition} LIMIT 1)"
    row = store.execute(query, (uid, *values)).fetchone()
    return [] if row is None else store.codec.read(*row)


def _first(deltas: list[Delta]) -> Delta | None:
    return deltas[0] if deltas else None


def _version_interval_of(delta: Delta | ChainHead) -> VersionInterval:
    """Returns the version that a delta leads to, or that a head describes, with the time for which it was current."""
    return VersionInterval(delta.lvc, delta.created_ms, delta.until_ms)


def samples_around_time(
    store: SampleStore, uid: int, at_ms: int
) -> tuple[VersionInterval | None, VersionInterval | None]:
    """Returns the newest state that was current at or before `at_ms`, and the first later one."""
    newest = store.newest(uid)
    if newest is None:
        return None, None
    intervals = [newest]
    for tier in DELTA_TIERS:
        # The clock may have been set back (node/tables/log_clock.py), so version order and time order can differ.
        earlier_row = _deltas_in_row(store, uid, "level = ? AND until_ms < ? ORDER BY newer_lvc DESC", tier, at_ms)
        after_lvc = earlier_row[0].newer_lvc if earlier_row else 0
        next_by_version = _deltas_in_row(store, uid, "level = ? AND newer_lvc > ? ORDER BY newer_lvc", tier, after_lvc)
        next_by_time = _deltas_in_row(
            store, uid, "level = ? AND until_ms >= ? ORDER BY until_ms, newer_lvc", tier, at_ms
        )
        intervals += map(_version_interval_of, (*earlier_row, *next_by_version, *next_by_time))
    for condition in ("made_ms <= ? ORDER BY lvc DESC", "made_ms > ? ORDER BY lvc"):
        if (head := store.find_chain_head(uid, f"lvc < ? AND {condition}", newest.lvc, at_ms)) is not None:
            intervals.append(_version_interval_of(head))
    before = max((interval for interval in intervals if interval.created_ms <= at_ms), default=None)
    later = (
        interval for interval in intervals if interval.created_ms > at_ms and (before is None or interval > before)
    )
    return before, min(later, default=None)


def reachable_chains(store: SampleStore, uid: int, down_to_lvc: int = -1) -> Iterator[range]:
    """Yields the version range of each chain that can be rebuilt, newest first, until one passes `down_to_lvc`.

    States outside these chains can be rebuilt only from snapshots.
    """
    head: VersionInterval | ChainHead | None = store.newest(uid)
    while head is not None:
        start_lvc = head.lvc
        while start_lvc >= down_to_lvc and (older_lvc := _oldest_in_one_row(store, uid, start_lvc)) is not None:
            start_lvc = older_lvc
        yield range(start_lvc, head.lvc + 1)
        head = (
            None
            if start_lvc < down_to_lvc
            else store.find_chain_head(uid, "lvc < ? AND anchor NOT NULL ORDER BY lvc DESC", start_lvc)
        )


def _oldest_in_one_row(store: SampleStore, uid: int, lvc: int) -> int | None:
    """Returns the oldest version to which a single row leads from `lvc`, or None if there is no such row."""
    starting_row_query = f"SELECT min(lvc) FROM step WHERE uid = ? AND level IN {DELTA_TIERS} AND newer_lvc = ?"
    (older_lvc,) = store.execute(starting_row_query, (uid, lvc)).fetchone()
    if older_lvc is None:
        containing_row_query = (
            "SELECT lvc FROM step WHERE uid = ? AND level = 0 AND newer_lvc > ? ORDER BY newer_lvc LIMIT 1"
        )
        (older_lvc,) = store.execute(containing_row_query, (uid, lvc)).fetchone() or (lvc,)
    return int(older_lvc) if older_lvc < lvc else None


def samples_around_version(
    store: SampleStore, uid: int, lvc: int
) -> tuple[VersionInterval | None, VersionInterval | None]:
    """Returns the newest reachable sample before the version `lvc`, and the first one after it."""
    spans = list(reachable_chains(store, uid, lvc))
    lvcs_before_newer_chains = [span.start - 1 for span in spans if span.start > lvc]
    intervals: list[VersionInterval] = []
    for tier in DELTA_TIERS:
        deltas = _deltas_in_row(store, uid, "level = ? AND lvc < ? ORDER BY newer_lvc DESC", tier, lvc)
        for after_lvc in {lvc, *lvcs_before_newer_chains[-1:]}:
            deltas += _deltas_in_row(store, uid, "level = ? AND newer_lvc > ? ORDER BY newer_lvc", tier, after_lvc)
        intervals += [VersionInterval(delta.newer_lvc, delta.newer_ms, delta.newer_ms) for delta in deltas]
        intervals += map(_version_interval_of, deltas)
    heads = (
        store.find_chain_head(uid, condition, lvc)
        for condition in ("lvc < ? ORDER BY lvc DESC", "lvc > ? ORDER BY lvc")
    )
    intervals += [_version_interval_of(head) for head in heads if head is not None]
    if (newest := store.newest(uid)) is not None:
        intervals.append(newest._replace(until_ms=newest.created_ms))
    intervals = [interval for interval in intervals if any(interval.lvc in span for span in spans)]
    before = max((interval for interval in intervals if interval.lvc < lvc), default=None)
    return before, min((interval for interval in intervals if interval.lvc > lvc), default=None)


def retained_since(store: SampleStore, uid: int) -> list[int | None]:
    """Returns the times since which there is a sample for each second, minute, hour and day, or None for an empty tier.

    A gap interrupts every tier whose resolution is shorter than the gap.
    """
    oldest_lvc = min((span.start for span in reachable_chains(store, uid)), default=0)
    gap_ends_ms = dict(store.execute("SELECT level, end_ms FROM gap WHERE uid = ?", (uid,)))
    oldest_head = store.find_chain_head(uid, "anchor NOT NULL ORDER BY lvc")
    since_ms: list[int | None] = []
    for tier in TIERS:
        condition = f"level IN ({DAY_TIER}, {LARGE_DELTA_CODE})" if tier == DAY_TIER else f"level = {tier}"
        oldest_row = _deltas_in_row(store, uid, f"{condition} AND newer_lvc > ? ORDER BY newer_lvc", oldest_lvc)
        times_ms = [oldest_row[-1].until_ms] if oldest_row else []
        if oldest_head is not None and tier == DAY_TIER:
            times_ms.append(oldest_head.until_ms)
        since_ms.append(max(min(times_ms), gap_ends_ms.get(tier, 0)) if times_ms else None)
    return since_ms


def plan_rebuild(store: SampleStore, uid: int, start_lvc: int | None, lvc: int) -> RebuildPlan:
    """Plans how to rebuild the version `lvc` from the sample `start_lvc`, or from an anchor if that is None.

    Raises LookupError if no chain contains the version.
    """
    # Complete states without a checksum are ignored, because release 0.4.0 omitted pages from some of them.
    nearest_complete = "level = ? AND newer_lvc >= ? AND checksums NOT NULL ORDER BY newer_lvc"
    query = f"SELECT newer_lvc, level FROM step WHERE uid = ? AND {nearest_complete} LIMIT 1"
    complete_state_rows = [
        row for tier in TIERS for row in store.execute(query, (uid, COMPLETE_STATE_CODE_BASE + tier, lvc))
    ]
    complete_lvc, complete_code = min(complete_state_rows, default=(None, 0))
    head = (
        None if start_lvc is not None else store.find_chain_head(uid, "lvc >= ? AND anchor NOT NULL ORDER BY lvc", lvc)
    )
    newest_lvc = start_lvc if head is None else head.lvc
    if newest_lvc is None or newest_lvc < lvc:
        raise LookupError(f"no chain of deltas contains LVC {lvc}")
    if complete_lvc is not None and complete_lvc < newest_lvc:
        return RebuildPlan(
            _deltas_in_row(store, uid, nearest_complete, complete_code, lvc)[0],
            _deltas_between(store, uid, complete_lvc, lvc),
        )
    if head is None or head.anchor is None:
        return RebuildPlan(None, _deltas_between(store, uid, newest_lvc, lvc))
    anchor = _deltas_in_row(store, uid, "level = ? AND newer_lvc = ?", ANCHOR_CODE, head.anchor)[0]
    if lvc <= anchor.lvc:
        return RebuildPlan(anchor, _deltas_between(store, uid, anchor.lvc, lvc))
    # XOR deltas work in both directions. The rebuild goes forward from the anchor to the head, and back from there,
    # because thinning may already have deleted the fine deltas between the anchor and the target.
    return RebuildPlan(
        anchor,
        chain(_deltas_between(store, uid, newest_lvc, anchor.lvc), _deltas_between(store, uid, newest_lvc, lvc)),
        head,
    )


def _deltas_between(store: SampleStore, uid: int, from_lvc: int, to_lvc: int) -> Iterator[Delta]:
    """Yields the longest deltas that lead from one state to an older one. Raises LookupError."""
    row_cache: dict[int, Delta] = {}  # a row of tier 0 contains many deltas
    longest_delta = f"level IN {DELTA_TIERS[1:]} AND newer_lvc = ? AND lvc >= ? ORDER BY lvc"
    while from_lvc > to_lvc:
        delta = (
            row_cache.get(from_lvc)
            or _first(_deltas_in_row(store, uid, longest_delta, from_lvc, to_lvc))
            or _finest_delta(store, uid, from_lvc, row_cache)
        )
        if delta is None or delta.lvc < to_lvc:
            raise LookupError(f"no delta leads from LVC {from_lvc} to {to_lvc}")
        yield delta
        from_lvc = delta.lvc


def _finest_delta(store: SampleStore, uid: int, newer_lvc: int, row_cache: dict[int, Delta]) -> Delta | None:
    """Returns the delta of tier 0 that begins at `newer_lvc`. Fills `row_cache` with all deltas of its row."""
    row = _deltas_in_row(store, uid, "level = 0 AND newer_lvc >= ? ORDER BY newer_lvc", newer_lvc)
    row_cache.clear()  # a cache hit never bypasses a merged delta, because those begin only where a row begins
    row_cache.update((delta.newer_lvc, delta) for delta in row)
    return row_cache.get(newer_lvc)


def finest_deltas_from(store: SampleStore, uid: int, lvc: int) -> Iterator[tuple[int, Delta]]:
    """Yields (tier, delta) for the shortest consecutive deltas back from `lvc`.

    Stops before a delta that is so large that it is stored in pieces.
    """
    row_cache: dict[int, Delta] = {}
    while True:
        tier = SECOND_TIER
        delta = row_cache.get(lvc) or _finest_delta(store, uid, lvc, row_cache)
        while delta is None and tier < DAY_TIER:
            tier += 1
            delta = _first(_deltas_in_row(store, uid, "level = ? AND newer_lvc = ?", tier, lvc))
        if delta is None:
            return
        yield tier, delta
        lvc = delta.lvc


def delta_from(store: SampleStore, uid: int, lvc: int) -> Delta | None:
    """Returns the shortest delta that leads back from that version, even if it is in pieces."""
    _, delta = next(finest_deltas_from(store, uid, lvc), (0, None))
    return delta or _first(_deltas_in_row(store, uid, "level = ? AND newer_lvc = ?", LARGE_DELTA_CODE, lvc))


def can_drop_deltas_across(store: SampleStore, uid: int, lvc: int) -> bool:
    """Returns whether the states before `lvc` are reachable from it without the merged deltas that span it."""
    query = f"SELECT min(lvc) FROM step WHERE uid = ? AND level IN {DELTA_TIERS} AND newer_lvc > ?"
    (oldest_lvc,) = store.execute(query, (uid, lvc)).fetchone()
    reached_lvc: int | None = lvc
    while reached_lvc is not None and reached_lvc > oldest_lvc:
        reached_lvc = _oldest_in_one_row(store, uid, reached_lvc)
    return reached_lvc is not None


def newest_covered_lvc(store: SampleStore, uid: int, lvc: int) -> int:
    """Returns the newest version, at most `lvc`, that the deltas cover. Returns 0 if there is none."""
    query = f"SELECT max(newer_lvc) FROM step WHERE uid = ? AND level IN {DELTA_TIERS} AND lvc < ?"
    return min(lvc, int(store.execute(query, (uid, lvc)).fetchone()[0] or 0))


def legacy_author(store: SampleStore, uid: int, lvc: int) -> int:
    """Returns the author that a release before 0.6.0 recorded for a sampled version, else 0."""
    is_recorded = "? <= (SELECT lvc FROM space WHERE uid = author.uid)"
    query = f"SELECT author FROM author WHERE uid = ? AND lvc <= ? AND {is_recorded} ORDER BY lvc DESC LIMIT 1"
    row = store.execute(query, (uid, lvc, lvc)).fetchone()
    return 0 if row is None else int(row[0])


def legacy_authors(store: SampleStore, uid: int, after_lvc: int, upto_lvc: int) -> list[tuple[int, int, int]]:
    """Returns (version, time, author) for the samples after `after_lvc` and up to `upto_lvc`, oldest first.

    Only releases before 0.6.0 recorded authors in this file. Each row applies from its version up to the next row.
    """
    rows = store.execute(
        "SELECT lvc, author FROM author WHERE uid = ? AND lvc <= ? ORDER BY lvc", (uid, upto_lvc)
    ).fetchall()
    if not rows:
        return []
    start_lvcs, authors = zip(*rows, strict=True)
    if start_lvcs[-1] <= after_lvc and not authors[-1]:  # the recorded authors end before the range
        return []
    times_ms: dict[int, int] = {}  # by version
    for tier in DELTA_TIERS:  # a coarser tier supplies only the versions that the finer ones no longer have
        query = f"SELECT {ROW_SQL} FROM step WHERE uid = ? AND level = ? AND newer_lvc > ? AND lvc < ?"
        for row in store.execute(query, (uid, tier, after_lvc, min(times_ms, default=upto_lvc + 1) - 1)):
            times_ms |= {
                delta.newer_lvc: delta.newer_ms
                for delta in store.codec.read(*row)
                if after_lvc < delta.newer_lvc <= upto_lvc
            }
    return [
        (lvc, times_ms[lvc], authors[bisect_right(start_lvcs, lvc) - 1])
        for lvc in sorted(times_ms)
        if lvc >= start_lvcs[0]
    ]
