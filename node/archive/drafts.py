"""Creates, slices and thins drafts: runs of changes with their content, before they are encoded in a block.

A run stores a prefix of its last state: SMALL_STATE_BYTES_MAX (4 KiB) or MEDIUM_BYTES (384 KiB). Its earlier states
that fit into the prefix are rebuilt by undoing changes. A thinned run has lost its individual changes, and stores only
the state before them.

`metadata` is a table with one row of numbers for each change (records.py). The RESTORES_* flags of a change say how
much of the previous state its before-images (`records.images`) can restore.

The tiers are consecutive numbers: FULL_BEFORE_IMAGES_TIER, CHANGE_TIER (before-images only within the prefix),
and then the thinned tiers of minutes, hours and days.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import zstandard

from lastgood_server.node.archive import blocks
from lastgood_server.node.archive.blocks import Block, BlockRun, EncodedBlock, ExtensibleBlock
from lastgood_server.node.archive.deltas import CorruptDelta
from lastgood_server.node.archive.records import (
    AT_MS,
    EPOCH,
    FLAGS,
    NO_RECORDS,
    RESTORES_MEDIUM_PREFIX,
    RESTORES_SMALL_PREFIX,
    RESTORES_WHOLE_STATE,
    SIZE,
    SIZE_BEFORE,
    WRITTEN_BYTES,
    Records,
    concatenate,
    prefix_bytes_of,
)
from lastgood_server.node.archive.retention_tiers import (
    CHANGE_TIER,
    FULL_BEFORE_IMAGES_TIER,
    MINUTE_TIER,
    TIER_INTERVAL_MS,
)
from lastgood_server.node.archive.run import (
    CAN_REBUILD_ALL_STATES,
    HAS_BEFORE_IMAGES,
    HAS_STATE,
    IS_SELF_CONTAINED,
    NO_BLOCK,
    NewestVersion,
    Run,
)
from lastgood_server.node.archive.step import UNKNOWN_AUTHOR, AuthorSummary, add_authors
from lastgood_server.node.archive.undoing import undo_in_prefix
from lastgood_server.node.undo.record import MEDIUM_BYTES, SMALL_STATE_BYTES_MAX

CHANGE_BYTES: Final = 64  # the estimated size of a change without its before-images
RUN_BYTES: Final = 4 << 20  # a run with more before-images is split, because a read decompresses all of them


class RunDraft(NamedTuple):
    """A run with its decoded content.

    `state` holds the leading bytes of the state after its changes, or the state before them if the run is thinned.
    """

    run: Run
    epoch: int
    state: bytes | None
    records: Records = NO_RECORDS

    @classmethod
    def read(cls, run: Run, block: Block, run_index: int) -> RunDraft:
        stored_run = block.stored_run(run_index)
        return cls(
            run, stored_run.epoch, stored_run.state, block.records(run_index) if stored_run.change_count else NO_RECORDS
        )

    @property
    def nbytes(self) -> int:
        """Approximate size before compression."""
        before_images = self.records.images.tolist()
        return len(self.state or b"") + sum(map(len, before_images)) + CHANGE_BYTES * (1 + len(before_images))


def encode_drafts(
    drafts: Sequence[RunDraft], compressor: zstandard.ZstdCompressor, after: ExtensibleBlock | None = None
) -> EncodedBlock:
    """Encodes runs of the same tier as one block, which begins with the runs of `after`."""
    stored_runs = [
        BlockRun(run.uid, run.base_lvc, len(records.metadata), epoch, state) for run, epoch, state, records in drafts
    ]
    changes = concatenate([draft.records for draft in drafts if draft.records is not NO_RECORDS])
    encode = blocks.encode if after is None else after.encode_with
    return encode(stored_runs, changes, compressor)


def make_draft(
    run: Run, records: Records, state: bytes | None, *, keep_beyond_prefix: bool, prefix_bytes: int
) -> RunDraft:
    """Creates the draft of a run from the before-images that are worth storing, and sets the run's tier and flags.

    `state` holds the first `prefix_bytes` of the state after the changes. With `keep_beyond_prefix`, the before-images
    beyond that prefix are stored too.
    """
    metadata = records.metadata
    epoch = int(records.metadata[-1, EPOCH])
    sizes = [*metadata[:, SIZE_BEFORE].tolist(), int(metadata[-1, SIZE])]
    change_flags = metadata[:, FLAGS].tolist()
    # `map` tests a flag of every change without running Python code for each.
    can_use_medium_prefix = max(sizes) > SMALL_STATE_BYTES_MAX and all(
        map(RESTORES_MEDIUM_PREFIX.__and__, change_flags)
    )
    if not (can_use_medium_prefix and prefix_bytes == MEDIUM_BYTES):
        prefix_bytes = SMALL_STATE_BYTES_MAX
        metadata[:, FLAGS] &= ~RESTORES_MEDIUM_PREFIX
    all_states_fit = max(sizes) <= prefix_bytes
    state = state[:prefix_bytes] if state is not None and min(sizes) <= prefix_bytes else None
    run.tier = CHANGE_TIER
    run.flags = 0 if state is None else HAS_STATE
    if state is None and (all_states_fit or not keep_beyond_prefix):
        return RunDraft(run, epoch, None, records.without_images())
    if all_states_fit:
        run.flags |= HAS_BEFORE_IMAGES
        if all(map(RESTORES_SMALL_PREFIX.__and__, change_flags)):
            run.flags |= IS_SELF_CONTAINED | CAN_REBUILD_ALL_STATES
    elif keep_beyond_prefix:
        # A state that fits is rebuilt from the stored prefix, and any other from a later complete state.
        required_flags = (
            RESTORES_SMALL_PREFIX if size <= prefix_bytes and state is not None else RESTORES_WHOLE_STATE
            for size in sizes
        )
        run.tier = FULL_BEFORE_IMAGES_TIER
        run.flags |= HAS_BEFORE_IMAGES
        if all(map(int.__and__, change_flags, required_flags, strict=False)):
            run.flags |= CAN_REBUILD_ALL_STATES
    else:
        for change_index in range(len(metadata)):
            records.clip(change_index, prefix_bytes)
    return RunDraft(run, epoch, state, records)


def state_before(records: Records, state: bytes, prefix_bytes: int) -> bytes | None:
    """Undoes consecutive changes in the first `prefix_bytes` of the state after them. Returns None if it cannot."""
    metadata = records.metadata
    is_small = min(prefix_bytes, int(metadata[:, [SIZE_BEFORE, SIZE]].max())) <= SMALL_STATE_BYTES_MAX
    if not (metadata[:, FLAGS] & (RESTORES_SMALL_PREFIX if is_small else RESTORES_MEDIUM_PREFIX)).all():
        return None
    prefix = memoryview(bytearray(state.ljust(SMALL_STATE_BYTES_MAX if is_small else prefix_bytes, b"\0")))
    try:
        for ranges, images in zip(records.ranges[::-1], records.images[::-1], strict=True):
            undo_in_prefix(prefix, ranges, images)
    except CorruptDelta:
        return None
    return bytes(prefix[: int(metadata[0, SIZE_BEFORE])])


def clip_to_prefix(draft: RunDraft) -> RunDraft:
    """Drops the before-images that lie beyond the stored prefix of the state."""
    prefix_bytes = prefix_bytes_of(draft.records.metadata)
    return make_draft(draft.run, draft.records, draft.state, keep_beyond_prefix=False, prefix_bytes=prefix_bytes)


def slice_draft(draft: RunDraft, low: int, high: int) -> RunDraft:
    """Returns the changes of a run after the version `low`, up to `high`. Raises CorruptDelta."""
    run, _, state, records = draft
    if (low, high) == (run.base_lvc, run.last_lvc):
        return draft
    if not run.has_individual_changes:
        return _slice_thinned(draft, low, high)
    start = low - run.base_lvc
    stop = high - run.base_lvc
    metadata = records.metadata
    prefix_bytes = prefix_bytes_of(metadata)
    if state is not None and (metadata[stop:, FLAGS] & RESTORES_SMALL_PREFIX).all():
        older = memoryview(bytearray(state.ljust(prefix_bytes, b"\0")))
        for change_index in range(len(metadata) - 1, stop - 1, -1):
            undo_in_prefix(older, records.ranges[change_index], records.images[change_index])
        state = bytes(older[: int(metadata[stop - 1, SIZE])])
    else:
        state = None
    changes = records.take(np.arange(start, stop))
    part = Run.of(changes.metadata, int(metadata[start - 1, AT_MS]) if start else run.base_since_ms)
    part.prior_same_author_changes = 0 if start else run.prior_same_author_changes
    return make_draft(
        part, changes, state, keep_beyond_prefix=bool(run.flags & HAS_BEFORE_IMAGES), prefix_bytes=prefix_bytes
    )


def _slice_thinned(draft: RunDraft, low: int, high: int) -> RunDraft:
    """Returns a part of a thinned run.

    The individual changes are unknown, so the part keeps the times of the whole run as bounds. Changes that cannot be
    attributed to either side of a boundary get UNKNOWN_AUTHOR.
    """
    run = draft.run
    authors = {
        author: summary for author, summary in run.authors.items() if low < summary.oldest and summary.newest <= high
    }
    if unattributed_changes := high - low - sum(summary.changes for summary in authors.values()):
        author = next(iter(run.authors)) if len(run.authors) == 1 else UNKNOWN_AUTHOR
        add_authors(authors, [(author, AuthorSummary(unattributed_changes, low + 1, high, run.first_ms, run.last_ms))])
    part = msgspec.structs.replace(run, base_lvc=low, last_lvc=high, authors=authors, prior_same_author_changes=0)
    if low == run.base_lvc:
        if high == low + 1:
            part.last_ms = run.first_ms
            part.last_index = run.first_index
        return draft._replace(run=part)
    if low + 1 == run.last_lvc:
        part.first_ms = run.last_ms
        part.first_index = run.last_index
    part.flags = 0
    part.base_since_ms = part.first_ms
    return RunDraft(part, draft.epoch, None)


def split(draft: RunDraft) -> list[RunDraft]:
    """Splits a run into parts of about RUN_BYTES, oldest first."""
    if int(draft.records.metadata[:, WRITTEN_BYTES].sum()) <= RUN_BYTES:
        return [draft]
    part_of_change = np.cumsum([*map(len, draft.records.images)]) // RUN_BYTES
    parts: list[RunDraft] = []
    base_lvc = draft.run.base_lvc
    boundary_lvcs = base_lvc + 1 + np.flatnonzero(np.diff(part_of_change))
    with suppress(CorruptDelta):  # the rest stays in one part, and a read of the corrupt change reports it
        for boundary_lvc in boundary_lvcs[::-1].tolist():
            newer = slice_draft(draft, boundary_lvc, draft.run.last_lvc)
            draft = slice_draft(draft, base_lvc, boundary_lvc)
            parts.append(newer)
    return [draft, *parts[::-1]]


def _interval_of(at_ms: Any, tier: int) -> Any:
    """Returns the last minute, hour or day that began strictly before `at_ms`, which may be an array."""
    return (at_ms - 1) // TIER_INTERVAL_MS[tier]


def coarsen(run: Run, block: Block, run_index: int) -> list[Run]:
    """Converts a run to the next coarser tier. A run of individual changes is divided into one run per minute.

    `block` stores the run at `run_index`. The run itself may be modified.
    """
    if not run.has_individual_changes or _interval_of(run.first_ms, MINUTE_TIER) == _interval_of(
        run.last_ms, MINUTE_TIER
    ):
        run.tier += 1
        run.block_id = NO_BLOCK
        return [run]
    metadata = block.metadata[block.change_rows(run_index)]
    minutes = _interval_of(metadata[:, AT_MS], MINUTE_TIER)
    minute_starts = ((minutes[1:] != minutes[:-1]).nonzero()[0] + 1).tolist()
    parts = []
    previous = NewestVersion(run.base_lvc, run.base_since_ms, next(iter(run.authors)), run.prior_same_author_changes)
    for start, stop in pairwise([0, *minute_starts, len(metadata)]):
        part = Run.of(metadata[start:stop], base_since_ms=0)
        part.set_predecessor(previous)
        part.tier = MINUTE_TIER
        parts.append(part)
        previous = part.newest()
    return parts


def drafts_with_initial_states(parts: Sequence[Run], block: Block, run_index: int) -> list[RunDraft]:
    """Creates drafts for the thinned parts of a run, each with the state before it if that can be rebuilt."""
    states: dict[int, bytes] = {}
    needed_lvcs = {part.base_lvc for part in parts}
    if 0 in needed_lvcs and block.begins_empty(run_index):  # avoids undoing every change of a short-lived space
        states[0] = b""
        needed_lvcs.remove(0)
    if needed_lvcs:
        with suppress(CorruptDelta):
            for lvc, size, state in block.states_newest_first(run_index, min(needed_lvcs)):
                if lvc in needed_lvcs and size <= len(state):
                    states[lvc] = bytes(state[:size])
    for part in parts:
        part.flags = HAS_STATE if part.base_lvc in states else 0
    return [RunDraft(part, block.epoch(run_index, part.base_lvc), states.get(part.base_lvc)) for part in parts]


def try_append(previous: Run, run: Run) -> bool:
    """Appends a thinned run to `previous` if both begin in the same minute, hour or day. Returns whether it did."""
    if previous.tier < run.tier or previous.last_lvc != run.base_lvc:
        return False
    if _interval_of(previous.first_ms, run.tier) != _interval_of(run.first_ms, run.tier):
        return False
    previous.last_lvc = run.last_lvc
    previous.last_ms = run.last_ms
    previous.last_index = run.last_index
    add_authors(previous.authors, run.authors.items())
    return True
