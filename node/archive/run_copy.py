"""Copies runs from one node's archive into the gaps of another's. Runs on the archive's thread of each node.

Uids, versions, times and the numbers of authors are replicated, and a run needs no other run. The archives of two nodes
differ only in where their runs end, so the receiver cuts each run to the versions that it lacks.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from itertools import groupby, takewhile
from operator import attrgetter
from typing import Final, NamedTuple, TypeAlias

from lastgood_server.node.archive import activity, run_lookup
from lastgood_server.node.archive.blocks import Block, DamagedBlock, Encoded
from lastgood_server.node.archive.deltas import BrokenDelta
from lastgood_server.node.archive.drafts import Draft, encoded, part_of
from lastgood_server.node.archive.gaps import Gap, Kind
from lastgood_server.node.archive.run import ALL_IMAGES, HAS_STATE, Run
from lastgood_server.node.archive.runs import Runs
from lastgood_server.node.archive.shelves import FINENESS, KEPT_MS

PARCEL_BYTES: Final = 1 << 20  # a parcel ends with the block that exceeds this
# Special values of `unthinned_at_ms`, which select runs regardless of their age. Release 0.7.0 takes both as times at
# which nothing had expired, and so responds as for WITH_STATES.
WITH_STATES: Final = 1  # runs that have the state after every change
WITH_AUTHORS: Final = 2  # runs that have at least the time and author of every change

RunRow: TypeAlias = tuple[int, int, int, int, int, int, int, int, bytes, int]


class Parcel(NamedTuple):
    """Blocks with the rows of their runs. Both carry the checksums that they have on disk.

    `made`: (uid, version, time) for gaps of which the sender has no run, but knows when they ended.
    """

    blocks: list[tuple[Encoded, list[RunRow]]]
    made: list[tuple[int, int, int]]


class Rejected(Exception):
    """A peer has sent history that is damaged, or that contradicts this node's. `uid`: the space, 0 if unknown."""

    def __init__(self, reason: str, uid: int = 0) -> None:
        super().__init__(reason)
        self.uid = uid


# ------------------------------------------------------------ sending


def _is_unthinned(run: Run, now_ms: int) -> bool:
    """Tells whether a run has the requested detail: by default, what KEPT_MS promises for its age."""
    if now_ms == WITH_AUTHORS:
        return run.has_heads
    return bool(run.flags & ALL_IMAGES) or run.last_ms < now_ms - KEPT_MS[max(0, run.level - 1)]


def _by_block(runs: Runs, gap: Gap, since_ms: int, unthinned_at_ms: int) -> Iterator[list[Run]]:
    """Yields the runs that overlap a gap, newest first, those of one block together."""

    def is_wanted(run: Run) -> bool:
        is_detailed = not unthinned_at_ms or _is_unthinned(run, unthinned_at_ms)
        return run.last > gap.low and run.last_ms >= since_ms and is_detailed

    older = (run for run in runs.runs(gap.uid, "lvc < ? ORDER BY lvc DESC", gap.high) if run.last > run.lvc)
    for _, group in groupby(takewhile(is_wanted, older), attrgetter("block")):
        yield [*group]


def parcel_for(runs: Runs, gaps: Sequence[Gap], since_ms: int, unthinned_at_ms: int) -> Parcel:
    """Returns the newest runs that overlap these gaps and end at `since_ms` or later. With `unthinned_at_ms`, only
    those that were not thinned for lack of space. Raises DamagedBlock."""
    chosen, nbytes = dict[int, dict[tuple[int, int], Run]](), 0
    sources = [_by_block(runs, gap, since_ms, unthinned_at_ms) for gap in gaps]
    for group in heapq.merge(*sources, key=lambda group: (group[0].level <= 0, group[0].block), reverse=True):
        if nbytes >= PARCEL_BYTES and group[0].block not in chosen:
            break
        chosen.setdefault(group[0].block, {}).update(((run.uid, run.lvc), run) for run in group)
        nbytes += sum(run.nbytes for run in group)
    parcel = Parcel([], [])
    for key, wanted in chosen.items():
        block, some = runs.checked(key), [run for _, run in sorted(wanted.items())]
        parts = block.encoded
        if wanted.keys() != block.numbers.keys():
            parts = encoded([Draft.read(run, *runs.block_of(run)) for run in some], runs.compressor)
        parcel.blocks.append((parts, [run.row() for run in some]))
    for uid, _, high, _, until_ms in () if chosen else gaps:
        if 0 < (made_ms := _made_ms(runs, uid, high)) < until_ms:
            parcel.made.append((uid, high, made_ms))
    return parcel


def _made_ms(runs: Runs, uid: int, lvc: int) -> int:
    """Returns a time from which on that version was current, 0 if none is known."""
    if (run := runs.run(uid, "lvc = ?", lvc)) is not None:
        return run.since_ms
    if (origin := run_lookup.origin(runs, uid, lvc)) is not None:
        return origin[0]
    newest = runs.newest(uid)
    return newest.made_ms if newest is not None and newest.lvc == lvc else 0


# ------------------------------------------------------------ receiving


def store(runs: Runs, kind: Kind, gaps: Sequence[Gap], parcel: Parcel, compared: set[int]) -> int:
    """Stores the parts of a parcel that the file lacks, shrinks the gaps accordingly, and commits. Returns the number
    of stored runs. `compared`: uids whose state has been compared with this sender's; it is extended. Raises
    Rejected."""
    tops, stored, touched = {gap.uid: gap.high for gap in sorted(gaps)}, 0, set[int]()
    try:
        for parts, rows in parcel.blocks:
            block, sent = _verified(runs, parts, rows)
            touched.update(run.uid for run in sent)
            stored += _store_block(runs, block, sent, tops, compared)
        for uid, lvc, made_ms in parcel.made:
            touched.add(uid)
            _backdate(runs, uid, lvc, made_ms)
    finally:
        shrink(runs, kind, [gap for gap in gaps if gap.uid in touched])
    runs.commit()
    return stored


def shrink(runs: Runs, kind: Kind, gaps: Sequence[Gap], becomes: Kind | None = None) -> list[Gap]:
    """Replaces listed gaps by what is still missing of them, and returns that."""
    remaining = []
    for gap in gaps:
        for hole in runs.holes(*gap[:3]):
            until_ms = min(gap.until_ms, hole.until_ms or _made_ms(runs, gap.uid, hole.high) or gap.until_ms)
            remaining.append(hole._replace(since_ms=max(gap.since_ms, hole.since_ms), until_ms=until_ms))
    runs.gaps.remove(kind, gaps)
    runs.gaps.put(kind if becomes is None else becomes, remaining)
    return remaining


def _verified(runs: Runs, parts: Encoded, rows: Sequence[RunRow]) -> tuple[Block, list[Run]]:
    try:
        block = Block(parts, runs.decompressor)
        block.check()
    except DamagedBlock as error:
        raise Rejected(f"a block is damaged: {error}") from error
    sent = [*filter(None, map(Run.read, rows))]
    if {(run.uid, run.lvc) for run in sent} != block.numbers.keys():
        raise Rejected("the rows of a block are damaged")
    return block, sent


def _store_block(runs: Runs, block: Block, sent: list[Run], tops: dict[int, int], compared: set[int]) -> int:
    """`tops`: by uid, the highest version that may be fetched. Later ones are left to this node's own recorder."""
    wanted = [(run, hole) for run in sent for hole in runs.holes(run.uid, run.lvc, min(run.last, tops[run.uid]))[::-1]]
    # A run without changes marks the last state before a gap. It has the key that the fetched run needs.
    markers = {hole: marker for _, hole in wanted if (marker := runs.run(hole.uid, "lvc = ?", hole.low)) is not None}
    is_whole = [(run.uid, run.lvc, run.last) for run in sent] == [hole[:3] for _, hole in wanted]
    for run, hole in wanted[::-1]:
        if run.has_heads and run.uid not in compared:
            _compare(runs, block, run, hole.high)
            compared.add(run.uid)
    drafts = [] if is_whole else [_cut(runs, block, run, hole, markers.get(hole)) for run, hole in wanted]
    runs.remove([*markers.values()])
    if is_whole:
        runs.write_block(block.encoded, sent, [max(1, run.nbytes) for run in sent], spared=False)
    runs.write(drafts, spared=False)
    stored = sent if is_whole else [draft.run for draft in drafts]
    activity.count_runs(runs, stored)
    for run in stored:
        _backdate(runs, run.uid, run.last, run.last_ms)
        if run.level > 0 and run.flags:
            for fineness in FINENESS[: run.level + 1]:
                runs.shorten(0, fineness, run.last_ms, "thinned")
        elif run.level == 0 and not run.flags:
            runs.shorten(run.uid, 0, run.last_ms, "thinned")
    return len(wanted)


def _compare(runs: Runs, block: Block, run: Run, lvc: int) -> None:
    """Rejects a run whose state differs from this node's at the version where the two histories meet."""
    try:
        own = run_lookup.small_state(runs, run.uid, lvc)
        for version, size, state in block.small_states(block.numbers[run.uid, run.lvc], lvc) if own else ():
            if own and version == lvc and size <= len(state) and state[:size] != own[1]:
                raise Rejected(f"version {lvc} differs from the one on this node", run.uid)
    except BrokenDelta as error:
        raise Rejected(str(error), run.uid) from error


def _cut(runs: Runs, block: Block, run: Run, hole: Gap, marker: Run | None) -> Draft:
    try:
        draft = part_of(Draft.read(run, block, block.numbers[run.uid, run.lvc]), hole.low, hole.high)
    except BrokenDelta as error:
        raise Rejected(str(error), run.uid) from error
    if run.has_heads:
        return draft
    # The times of a thinned part are only bounds, which must not reach into this node's own runs.
    part = draft.run
    if hole.high < run.last and (after := runs.run(run.uid, "lvc = ?", hole.high)) is not None:
        part.last_ms, part.last_index = min(part.last_ms, after.since_ms), min(part.last_index, after.first_index)
    if hole.low > run.lvc and (before := runs.run(run.uid, "lvc <= ? ORDER BY lvc DESC", hole.low)) is not None:
        later = marker is None  # a marker already ends after the last known moment
        part.first_ms = max(part.first_ms, before.last_ms + later)
        part.first_index = max(part.first_index, before.last_index + later)
        part.since_ms = before.last_ms if marker is None else marker.since_ms
        if marker is not None:
            part.flags = marker.flags & HAS_STATE
            return Draft.read(marker, *runs.block_of(marker))._replace(run=part)
    return draft


def _backdate(runs: Runs, uid: int, lvc: int, made_ms: int) -> None:
    """Notes when the version after a gap was made. Until now, only the end of the gap was known."""
    if (after := runs.run(uid, "lvc = ?", lvc)) is not None:
        if made_ms < after.since_ms:
            after.since_ms = made_ms
            runs.put([after])
    elif (newest := runs.newest(uid)) is not None and newest.lvc == lvc and made_ms < newest.made_ms:
        runs.set_newest({uid: newest._replace(made_ms=made_ms)})
