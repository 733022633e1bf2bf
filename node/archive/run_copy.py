"""Copies runs from one node's archive into the gaps of another's. Runs on the archive's thread of each node.

The sender calls `batch_for_gaps`, and the receiver calls `store`. Uids, versions, times and author numbers are
replicated, and no run depends on another. The archives of two nodes differ only in where their runs end, so the
receiver slices each run to fit the ranges of versions that none of its own runs covers.

node/archive/__init__.py defines the terms of the archive, such as run, tier, thinning, sample and anchor.
"""

import heapq
from collections.abc import Iterator, Sequence
from itertools import groupby, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from lastgood_server.node.archive import activity, run_lookup
from lastgood_server.node.archive.blocks import Block, DamagedBlock, EncodedBlock
from lastgood_server.node.archive.deltas import CorruptDelta
from lastgood_server.node.archive.drafts import RunDraft, encode_drafts, slice_draft
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.retention_tiers import (
    ANY_SPACE,
    CHANGE_RESOLUTION,
    CHANGE_TIER,
    RESOLUTIONS,
    TIER_RETENTION_MS,
)
from lastgood_server.node.archive.run import CAN_REBUILD_ALL_STATES, HAS_STATE, Run
from lastgood_server.node.archive.runs import ChangesDatabase

PARCEL_BYTES: Final = 1 << 20  # the size limit of one response, which its last block may exceed
# Special values of `unthinned_at_ms`, which select runs regardless of their age. Release 0.7.0 takes both as times at
# which nothing had expired, and so responds as for WITH_STATES.
WITH_STATES: Final = 1  # runs that have the state after every change
WITH_AUTHORS: Final = 2  # runs that have at least the time and author of every change

# The columns of the table `run`: uid, lvc, first_ms, first_index, level, flags, block, bytes, facts and crc.
type RunRow = tuple[int, int, int, int, int, int, int, int, bytes, int]


class RunBatch(NamedTuple):
    """The history in one response: blocks and the rows of their runs, with their stored checksums.

    `version_times` holds (uid, version, time) for the gaps of which the sender has no run, but knows when they ended.
    """

    blocks: list[tuple[EncodedBlock, list[RunRow]]]
    version_times: list[tuple[int, int, int]]


class HistoryRejected(Exception):
    """Raised if a peer's history is corrupt or contradicts this node's.

    `uid` identifies the space, or is 0 if unknown.
    """

    def __init__(self, reason: str, uid: int = 0) -> None:
        super().__init__(reason)
        self.uid = uid


def _has_requested_detail(run: Run, unthinned_at_ms: int) -> bool:
    """Returns whether a run has the requested detail: by default, what TIER_RETENTION_MS promises for its age."""
    if unthinned_at_ms == WITH_AUTHORS:
        return run.has_individual_changes
    return (
        bool(run.flags & CAN_REBUILD_ALL_STATES)
        or run.last_ms < unthinned_at_ms - TIER_RETENTION_MS[max(0, run.tier - 1)]
    )


def _runs_by_block(runs: ChangesDatabase, gap: Gap, since_ms: int, unthinned_at_ms: int) -> Iterator[list[Run]]:
    """Yields the runs that overlap a gap, newest first, grouped by block."""

    def is_wanted(run: Run) -> bool:
        is_detailed = not unthinned_at_ms or _has_requested_detail(run, unthinned_at_ms)
        return run.last_lvc > gap.low and run.last_ms >= since_ms and is_detailed

    older = (run for run in runs.runs(gap.uid, "lvc < ? ORDER BY lvc DESC", gap.high) if run.last_lvc > run.base_lvc)
    for _, group in groupby(takewhile(is_wanted, older), attrgetter("block_id")):
        yield [*group]


def batch_for_gaps(runs: ChangesDatabase, gaps: Sequence[Gap], since_ms: int, unthinned_at_ms: int) -> RunBatch:
    """Returns the newest runs that overlap these gaps and end at `since_ms` or later. Raises DamagedBlock.

    If `unthinned_at_ms` is set, it omits runs that are coarser than their age at that time requires.
    """
    runs_by_block: dict[int, dict[tuple[int, int], Run]] = {}
    nbytes = 0
    sources = [_runs_by_block(runs, gap, since_ms, unthinned_at_ms) for gap in gaps]
    for group in heapq.merge(
        *sources, key=lambda group: (group[0].has_individual_changes, group[0].block_id), reverse=True
    ):
        block_id = group[0].block_id
        if nbytes >= PARCEL_BYTES and block_id not in runs_by_block:
            break
        runs_by_block.setdefault(block_id, {}).update(((run.uid, run.base_lvc), run) for run in group)
        block, _ = runs.block_of(group[0])
        # In the block of one space, the first run is charged for the state, but any other is sent with a state too.
        is_exclusive = all(uid == group[0].uid for uid, _ in block.run_indexes)
        nbytes += block.nbytes if is_exclusive else sum(run.nbytes for run in group)

    batch = RunBatch([], [])
    for block_id, runs_by_key in runs_by_block.items():
        block = runs.verified_block(block_id)
        selected_runs = [run for _, run in sorted(runs_by_key.items())]
        parts = block.encoded
        if runs_by_key.keys() != block.run_indexes.keys():  # the block also contains runs that were not requested
            parts = encode_drafts([RunDraft.read(run, *runs.block_of(run)) for run in selected_runs], runs.compressor)
        batch.blocks.append((parts, [run.row() for run in selected_runs]))
    if not runs_by_block:
        for uid, _, high, _, until_ms in gaps:
            if 0 < (created_ms := _current_since_ms(runs, uid, high)) < until_ms:
                batch.version_times.append((uid, high, created_ms))
    return batch


def _current_since_ms(runs: ChangesDatabase, uid: int, lvc: int) -> int:
    """Returns the earliest time at which a version is known to have been current, or 0 if none is known."""
    if (run := runs.run(uid, "lvc = ?", lvc)) is not None:
        return run.base_since_ms
    if (time_and_author := run_lookup.time_and_author(runs, uid, lvc)) is not None:
        created_ms, _ = time_and_author
        return created_ms
    newest = runs.newest(uid)
    return newest.created_ms if newest is not None and newest.lvc == lvc else 0


def store(runs: ChangesDatabase, kind: GapKind, gaps: Sequence[Gap], batch: RunBatch, verified_uids: set[int]) -> int:
    """Stores the received runs that the file lacks, shrinks the gaps, and commits. Returns their number.

    `verified_uids` holds the uids whose state has already been compared with this sender's, and is updated. Raises
    HistoryRejected.
    """
    lvc_limits = {gap.uid: gap.high for gap in sorted(gaps)}
    stored_count = 0
    affected_uids: set[int] = set()
    try:
        for parts, rows in batch.blocks:
            block, received_runs = _decode_and_verify(runs, parts, rows)
            affected_uids.update(run.uid for run in received_runs)
            stored_count += _store_block(runs, block, received_runs, lvc_limits, verified_uids)
        for uid, lvc, created_ms in batch.version_times:
            affected_uids.add(uid)
            _correct_creation_time(runs, uid, lvc, created_ms)
    finally:
        shrink_gaps(runs, kind, [gap for gap in gaps if gap.uid in affected_uids])
    runs.commit()
    return stored_count


def shrink_gaps(
    runs: ChangesDatabase, kind: GapKind, gaps: Sequence[Gap], new_kind: GapKind | None = None
) -> list[Gap]:
    """Replaces listed gaps with their parts that are still missing, optionally of a new kind, and returns these."""
    remaining = []
    for gap in gaps:
        for missing_range in runs.missing_ranges(gap.uid, gap.low, gap.high):
            until_ms = min(
                gap.until_ms,
                missing_range.until_ms or _current_since_ms(runs, gap.uid, missing_range.high) or gap.until_ms,
            )
            remaining.append(
                missing_range._replace(since_ms=max(gap.since_ms, missing_range.since_ms), until_ms=until_ms)
            )
    runs.gaps.remove(kind, gaps)
    runs.gaps.put(kind if new_kind is None else new_kind, remaining)
    return remaining


def _decode_and_verify(runs: ChangesDatabase, parts: EncodedBlock, rows: Sequence[RunRow]) -> tuple[Block, list[Run]]:
    try:
        block = Block(parts, runs.decompressor)
        block.check()
    except DamagedBlock as error:
        raise HistoryRejected(f"a block is damaged: {error}") from error
    received_runs = [*filter(None, map(Run.read, rows))]
    if {(run.uid, run.base_lvc) for run in received_runs} != block.run_indexes.keys():
        raise HistoryRejected("the rows of a block are damaged")
    return block, received_runs


def _store_block(
    runs: ChangesDatabase, block: Block, received_runs: list[Run], lvc_limits: dict[int, int], verified_uids: set[int]
) -> int:
    """Stores the parts of a received block that the file lacks, and returns their number.

    `lvc_limits` maps each uid to the highest version that may be fetched. This node records later versions itself.
    """
    runs_and_ranges = [
        (run, missing_range)
        for run in received_runs
        for missing_range in runs.missing_ranges(run.uid, run.base_lvc, min(run.last_lvc, lvc_limits[run.uid]))[::-1]
    ]
    # A marker is a run without changes that holds the last state before a gap. It must be removed, because it has the
    # same primary key as the fetched run.
    markers = {
        missing_range: marker
        for _, missing_range in runs_and_ranges
        if (marker := runs.run(missing_range.uid, "lvc = ?", missing_range.low)) is not None
    }
    received_ranges = [(run.uid, run.base_lvc, run.last_lvc) for run in received_runs]
    needs_entire_block = received_ranges == [
        (missing_range.uid, missing_range.low, missing_range.high) for _, missing_range in runs_and_ranges
    ]
    for run, missing_range in runs_and_ranges[::-1]:
        if run.has_individual_changes and run.uid not in verified_uids:
            _require_same_state(runs, block, run, missing_range.high)
            verified_uids.add(run.uid)
    drafts = (
        []
        if needs_entire_block
        else [
            _slice_to_range(runs, block, run, missing_range, markers.get(missing_range))
            for run, missing_range in runs_and_ranges
        ]
    )
    runs.remove([*markers.values()])
    if needs_entire_block:
        runs.write_block(block.encoded, received_runs, [max(1, run.nbytes) for run in received_runs], spared=False)
    runs.write(drafts, spared=False)
    stored_runs = received_runs if needs_entire_block else [draft.run for draft in drafts]
    activity.count_runs(runs, stored_runs)
    runs.deploys.note_authors(stored_runs)
    # Only the first and last change of a thinned run have known times. It may have none in between.
    thinned_runs = [run for run in stored_runs if not run.has_individual_changes]
    runs.deploys.note_thinned((at_ms, at_ms) for run in thinned_runs for at_ms in (run.first_ms, run.last_ms))
    for run in stored_runs:
        _correct_creation_time(runs, run.uid, run.last_lvc, run.last_ms)
        # The sender may have had less detail than this node would have kept. A run without flags has no states.
        if run.tier > CHANGE_TIER and run.flags:
            for resolution in RESOLUTIONS[: run.tier + 1]:
                runs.limit_retention(ANY_SPACE, resolution, run.last_ms, "thinned")
        elif run.tier == CHANGE_TIER and not run.flags:
            runs.limit_retention(run.uid, CHANGE_RESOLUTION, run.last_ms, "thinned")
    return len(runs_and_ranges)


def _require_same_state(runs: ChangesDatabase, block: Block, run: Run, lvc: int) -> None:
    """Rejects a run whose state differs from this node's at the version where the two histories meet."""
    try:
        local_state = run_lookup.stored_state(runs, run.uid, lvc)
        if local_state is None:
            return
        _, local_content = local_state
        for version, size, state in block.states_newest_first(block.run_indexes[run.uid, run.base_lvc], lvc):
            if version == lvc and size <= len(state) and state[:size] != local_content:
                raise HistoryRejected(f"version {lvc} differs from the one on this node", run.uid)
    except CorruptDelta as error:
        raise HistoryRejected(str(error), run.uid) from error


def _slice_to_range(runs: ChangesDatabase, block: Block, run: Run, missing_range: Gap, marker: Run | None) -> RunDraft:
    """Returns the part of a received run that fills a missing range. Raises HistoryRejected.

    `marker` is this node's run without changes that holds the last state before that range, if there is one.
    """
    try:
        draft = slice_draft(
            RunDraft.read(run, block, block.run_indexes[run.uid, run.base_lvc]), missing_range.low, missing_range.high
        )
    except CorruptDelta as error:
        raise HistoryRejected(str(error), run.uid) from error
    if run.has_individual_changes:
        return draft
    # The times of a thinned part are only bounds, which must not reach into this node's own runs.
    part = draft.run
    if missing_range.high < run.last_lvc and (next_run := runs.run(run.uid, "lvc = ?", missing_range.high)) is not None:
        part.last_ms = min(part.last_ms, next_run.base_since_ms)
        part.last_index = min(part.last_index, next_run.first_index)
    if (
        missing_range.low > run.base_lvc
        and (previous_run := runs.run(run.uid, "lvc <= ? ORDER BY lvc DESC", missing_range.low)) is not None
    ):
        increment = 1 if marker is None else 0  # a marker already ends after the last known moment
        part.first_ms = max(part.first_ms, previous_run.last_ms + increment)
        part.first_index = max(part.first_index, previous_run.last_index + increment)
        part.base_since_ms = previous_run.last_ms if marker is None else marker.base_since_ms
        if marker is not None:
            part.flags = marker.flags & HAS_STATE
            return RunDraft.read(marker, *runs.block_of(marker))._replace(run=part)
    return draft


def _correct_creation_time(runs: ChangesDatabase, uid: int, lvc: int, created_ms: int) -> None:
    """Records that version `lvc`, which follows a gap, was created at `created_ms`, if that is earlier than assumed."""
    if (next_run := runs.run(uid, "lvc = ?", lvc)) is not None:
        if created_ms < next_run.base_since_ms:
            next_run.base_since_ms = created_ms
            runs.put([next_run])
    elif (newest := runs.newest(uid)) is not None and newest.lvc == lvc and created_ms < newest.created_ms:
        runs.set_newest({uid: newest._replace(created_ms=created_ms)})
