"""Samples the states of large spaces for the archive, about once a second.

Each *pass* takes a reference to the state of every large space that has changed, and pairs it with the previous sample.
The archive's thread then writes the delta between the two (node/archive/sampling.py). Under load, passes take longer,
so different nodes may sample different moments.

Invariants:

- The cached samples belong to one registry and one open samples file. If either is replaced, the cache is cleared, and
  the next pass rescans all spaces.
- If the previous sample is not cached, it is rebuilt from the undo window or a snapshot. Failing that, a new chain of
  deltas begins.
- A space that has become small gets one final sample, and its chain gets an *anchor* (a completely stored state), so
  that it no longer depends on the current state.
"""

import asyncio
from array import array
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from math import ceil
from typing import Any, Final

from msgspec import UNSET

from lastgood_server.cluster.archive.archive_thread import (
    BACKGROUND_PAUSE_FACTOR,
    SHORT_PAUSE_FACTOR,
    ArchiveThread,
    ChangeTracker,
    log_time_ms,
)
from lastgood_server.node.archive.deltas import SamplePair, StateRef
from lastgood_server.node.archive.gaps import GAP_TOLERANCES_MS, SAMPLE_INTERVAL_MS_MAX, Gap
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.archive.step import OlderState
from lastgood_server.node.archive.store import VersionInterval
from lastgood_server.node.archive.worker import Archive
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads import at_time
from lastgood_server.node.reads.undo_steps import read_recent_steps
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import DeletedName, SpaceMetadata
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP
from lastgood_server.node.tables.log_clock import Stamp
from lastgood_server.node.undo.record import MEDIUM_BYTES, unsampled_state_bytes_max
from lastgood_server.node.undo.window import UndoWindow
from lastgood_server.node.writes.catalogue import is_receiving

# These two limits apply to states of up to MEDIUM_BYTES, which are sampled only below feature level 7.
CACHED_SAMPLES_MAX: Final = 8_192  # each takes about 12 KiB; evicted samples are rebuilt from the undo window
CACHED_SAMPLE_TTL_MS: Final = 300_000  # how long the sample of an idle space stays cached

SPACES_PER_BATCH: Final = 64  # in one task of the archive's thread
SPACES_PER_YIELD: Final = 16  # few, because each may block the event loop to read an undo record from disk
SIZE_CHECKS_PER_YIELD: Final = 2_048
UNBATCHED_STATE_BYTES: Final = 1 << 20  # a larger state whose predecessor had to be rebuilt is written immediately
BACKLOG_SPACES: Final = 128  # a larger pass is throttled less, because the undo windows would soon overflow
MERGE_TICKS: Final = 16  # each tick does 1/16 of the due merges, so that it does not miss the next second
SPACES_PER_RESCAN_QUERY: Final = 1_024
ANCHORS_PER_PASS: Final = 64  # for chains that an older release has left without an anchor


def lvc_in_undo_window(window: UndoWindow, lvc: int) -> int:
    """Returns the number under which the undo window knows an archived version.

    It differs from `lvc` only after `lastgood recover`, which raises the version at which the window begins by
    RECOVERY_COUNTER_JUMP.
    """
    was_renumbered = window.from_lvc > lvc and (window.from_lvc - lvc) % RECOVERY_COUNTER_JUMP == 0
    return window.from_lvc if was_renumbered else lvc


class SampleCache:
    """Holds the last sample of each space, to which the next delta leads back.

    A sample above MEDIUM_BYTES stays for as long as its space exists. A full undo log may evict the next change
    immediately, and a full archive may have no anchor, so all older states can depend on that sample. It shares its
    pages with the space.
    """

    def __init__(self) -> None:
        self._small: OrderedDict[int, StateRef] = OrderedDict()  # newest last
        self._large: OrderedDict[int, StateRef] = OrderedDict()  # in the order in which `expire` checks them

    def get(self, uid: int) -> StateRef | None:
        return self._small.get(uid) or self._large.get(uid)

    def put(self, state: StateRef) -> None:
        self.pop(state.uid)
        samples = self._large if state.size > MEDIUM_BYTES else self._small
        samples[state.uid] = state
        if len(self._small) > CACHED_SAMPLES_MAX:
            self._small.popitem(last=False)

    def pop(self, uid: int) -> None:
        self._large.pop(uid, None)
        self._small.pop(uid, None)

    def expire(self, registry: Registry, now_ms: int) -> None:
        """Drops the samples of idle small spaces and of purged spaces."""
        while self._small and next(iter(self._small.values())).at_ms < now_ms - CACHED_SAMPLE_TTL_MS:
            self._small.popitem(last=False)
        for uid in list(islice(self._large, SIZE_CHECKS_PER_YIELD)):
            if uid in registry.by_uid:
                self._large.move_to_end(uid)
            else:
                del self._large[uid]


class Sampler:
    """Takes samples of the large spaces that have changed, and passes them to the archive.

    Used only on the event loop.
    """

    def __init__(
        self,
        machine: StateMachine,
        archive: Archive,
        thread: ArchiveThread,
        change_tracker: ChangeTracker,
        wall_ms: Callable[[], int],
    ) -> None:
        self._wall_ms = wall_ms
        self._machine = machine
        self._archive = archive
        self._thread = thread
        self._change_tracker = change_tracker
        self._registry = machine.registry
        self._samples = archive.samples.opened
        self._cache = SampleCache()
        # The newest sample of these spaces is or may be large, so their next state is sampled whatever its size.
        self._open_chain_uids: set[int] = set()
        self._pass_ms = 0  # the log time at the start of the last pass
        self._pass_index = machine.applied_index  # the log index at the start of the last pass
        self._newest_change: Stamp = (0, 0)  # the latest log entry that has created a sampled state
        self._sampled_ms_before_pass: int | None = None  # set only during a pass
        self._pause_factor = BACKGROUND_PAUSE_FACTOR
        self._needs_rescan = True  # apply does not report changes from before a restart or in a transferred state
        self._unanchored_uids = array("Q")  # uids of the spaces whose chain still needs an anchor
        self._requested_uids: set[int] = set()

    @property
    def _exact_bytes_max(self) -> int:
        return unsampled_state_bytes_max(self._registry.level)

    def request(self, uid: int) -> None:
        """Samples a space at the next tick even if it is small or idle, so that a peer's samples can be attached."""
        self._requested_uids.add(uid)

    def clear_cache(self) -> None:
        """Drops all cached samples and schedules a rescan, because changes may have been missed."""
        self._cache = SampleCache()
        self._needs_rescan = True
        self._sampled_ms_before_pass = None

    def last_sample(self, uid: int) -> StateRef | None:
        """Returns the most recently sampled state of a space, if it is still cached."""
        self._reset_if_replaced()
        return self._cache.get(uid)

    async def large_states(self) -> list[StateRef]:
        """Returns the current state of every space that is large enough to be sampled."""
        await self._wait_until_readable()
        registry = self._registry
        states = []
        for uid in sorted(await self._larger_than(self._exact_bytes_max, registry.spaces.sorted_uids[:])):
            while registry.spaces.materialize_table_batch(uid):
                await self._wait_until_readable(yield_first=True)
            if (space := registry.metadata_of(uid)) is not None and not is_receiving(space.name):
                state = at_time.current_state_ref(registry, space, log_time_ms(self._machine))
                states.append(self._with_creation_time(space, state))
        return states

    @property
    def sampled_until_ms(self) -> int:
        """The log time up to which every change has been sampled. It does not advance during a pass."""
        if self._sampled_ms_before_pass is not None:
            return self._sampled_ms_before_pass
        return max(self._pass_ms, self._change_tracker.first_unsampled_ms - 1)

    def _reset_if_replaced(self) -> None:
        """Clears the cache if a snapshot transfer replaced the state, or if the archive was reopened."""
        if self._machine.registry is not self._registry or self._archive.samples.opened is not self._samples:
            self._registry = self._machine.registry
            self._samples = self._archive.samples.opened
            self.clear_cache()

    async def _wait_until_readable(self, *, yield_first: bool = False) -> None:
        """Waits until no log entry is partly applied. Any other `await` ends that guarantee."""
        if yield_first:
            await asyncio.sleep(0)
        await self._thread.wait_until_readable()
        self._reset_if_replaced()

    async def _run_on_samples[T](self, work: Callable[[SamplesDatabase], T], *, default: Any = None) -> T:
        """Runs throttled work on the archive's thread. Returns `default` if the archive is unavailable."""
        return await self._thread.run_throttled(partial(self._archive.samples.do, work, default), self._pause_factor)

    async def tick(self) -> None:
        """Compacts the deltas of completed minutes, then samples the spaces that have changed."""
        await self._flush_and_merge()
        await self._wait_until_readable()
        if self._samples is None:
            self._change_tracker.take_unsampled()  # discarded: reopening the archive triggers a rescan
        elif log_time_ms(self._machine) or self._requested_uids:
            # This does not wait for the first entry after a start, because that entry may overwrite a large state.
            await self._run_pass()

    async def _flush_and_merge(self) -> None:
        while await self._run_on_samples(partial(SamplesDatabase.flush_some, now_ms=self._pass_ms), default=False):
            pass
        samples = self._archive.samples.opened
        if samples is not None:
            for _ in range(ceil(samples.due_merge_count / MERGE_TICKS)):
                await self._run_on_samples(
                    partial(SamplesDatabase.merge_some, now_ms=min(self._pass_ms, self._wall_ms()))
                )

    async def _run_pass(self) -> None:
        """Samples each space that is due. Under load this takes minutes, while entries continue to be applied."""
        missed_uids = await self._rescan() if self._needs_rescan else set()
        previous_pass_ms = self._sampled_ms_before_pass = self.sampled_until_ms
        previous_pass_index = self._pass_index
        self._pass_ms = log_time_ms(self._machine)  # can decrease, if the leader's clock was corrected
        self._pass_index = self._machine.applied_index

        due_uids = await self._take_due_spaces(missed_uids)
        self._pause_factor = BACKGROUND_PAUSE_FACTOR if len(due_uids) <= BACKLOG_SPACES else SHORT_PAUSE_FACTOR
        batch: list[SamplePair] = []
        for count, uid in enumerate(due_uids, 1):
            await self._wait_until_readable(yield_first=count % SPACES_PER_YIELD == 0)
            while self._registry.spaces.materialize_table_batch(uid):  # page table work that a rollback has deferred
                await self._wait_until_readable(yield_first=True)
            batch += self._take_sample(uid, previous_pass_ms)
            if count % SPACES_PER_BATCH == 0 or count == len(due_uids):
                await self._record(batch, previous_pass_index, previous_pass_ms)
                batch = []

        self._sampled_ms_before_pass = None
        self._cache.expire(self._registry, self._pass_ms)

    async def _take_due_spaces(self, missed_uids: set[int]) -> set[int]:
        """Dequeues the large spaces that changed, the requested ones, and a few that still lack an anchor."""
        large_uids = await self._filter_large(self._change_tracker.take_unsampled())
        due_uids = large_uids | missed_uids | set(self._unanchored_uids[-ANCHORS_PER_PASS:]) | self._requested_uids
        del self._unanchored_uids[-ANCHORS_PER_PASS:]
        self._requested_uids = set()
        return due_uids

    async def _filter_large(self, changed_uids: set[int]) -> set[int]:
        """Selects the spaces that are large now or were at their last sample, whose chain needs a final sample."""
        return (changed_uids & self._open_chain_uids) | await self._larger_than(self._exact_bytes_max, [*changed_uids])

    async def _larger_than(self, size_bytes: int, uids: Sequence[int]) -> set[int]:
        larger_uids = set()
        for start in range(0, len(uids), SIZE_CHECKS_PER_YIELD):
            await self._wait_until_readable(yield_first=start > 0)
            spaces = self._registry.spaces
            for uid in uids[start : start + SIZE_CHECKS_PER_YIELD]:
                space = spaces.counters(uid)
                if space and space.size > size_bytes:
                    larger_uids.add(uid)
        return larger_uids

    async def _rescan(self) -> set[int]:
        """Compares the samples file with the registry, and returns the spaces that need a sample.

        These are the spaces that have changed since their last sample, and all spaces above MEDIUM_BYTES, whose state
        must be cached before they change.
        """
        self._needs_rescan = False
        self._unanchored_uids = array("Q")
        self._open_chain_uids = set()
        await self._run_on_samples(SamplesDatabase.flush_all)
        changed_uids = set()
        uid = 0  # each query continues after the last uid of the previous one
        while rows := await self._run_on_samples(
            partial(SamplesDatabase.newest_samples, after_uid=uid, limit=SPACES_PER_RESCAN_QUERY), default=[]
        ):
            await self._wait_until_readable()
            spaces = self._registry.spaces
            for uid, lvc, size, is_anchored in rows:
                if size is not None and size <= self._exact_bytes_max and is_anchored:  # its chain needs no later state
                    continue
                if space := spaces.counters(uid):
                    self._open_chain_uids.add(uid)
                    if space.lvc != lvc:
                        changed_uids.add(uid)
                    elif size is None or size <= self._exact_bytes_max:
                        self._unanchored_uids.append(uid)
        await self._wait_until_readable()
        return changed_uids | await self._larger_than(MEDIUM_BYTES, self._registry.spaces.sorted_uids[:])

    def _take_sample(self, uid: int, previous_pass_ms: int) -> list[SamplePair]:
        """Samples and caches the current state of a space, and returns the pairs of states to record."""
        registry = self._registry
        space = registry.metadata_of(uid)
        older = self._cache.get(uid)
        if space is None or is_receiving(space.name):
            self._cache.pop(uid)
            self._open_chain_uids.discard(uid)
            return []
        if older is not None and older.lvc == space.lvc:
            return []
        newer = self._with_creation_time(space, at_time.current_state_ref(registry, space, log_time_ms(self._machine)))
        self._cache.put(newer)
        self._open_chain_uids.add(uid)
        if space.last_change_stamp is not None:
            self._newest_change = max(self._newest_change, space.last_change_stamp)
        if older is None:
            return [SamplePair(newer, None, 0)]
        until_ms = self._current_until_ms(space, older, previous_pass_ms)
        rollback_snapshot = next(at_time.replaced_states_since(space, older.lvc + 1), None)
        if rollback_snapshot is None:
            return [SamplePair(newer, older, until_ms)]
        # Records the state before a rollback separately. Its difference to the present state may be too large, and
        # users need it to find out what went wrong.
        before_rollback = self._with_creation_time(
            space, at_time.snapshot_state_ref(registry.by_uid[uid], rollback_snapshot)
        )
        return [
            SamplePair(before_rollback, older, until_ms),
            SamplePair(
                newer, before_rollback, self._current_until_ms(space, before_rollback, rollback_snapshot.created_ms)
            ),
        ]

    def _with_creation_time(self, space: SpaceMetadata, state: StateRef) -> StateRef:
        """Sets the time at which a state was created, if that is known. A slow pass may sample it much later."""
        window = self._registry.window_of(state.uid)
        # If the undo window is empty, the last change may have been a recovery.
        if state.lvc == space.lvc and space.last_change_stamp and len(window):
            _, changed_ms = space.last_change_stamp
            return state._replace(at_ms=changed_ms)
        if (created_ms := at_time.change_time_ms(self._registry, window, state.lvc)) is not None:
            return state._replace(at_ms=created_ms)
        rollback_snapshot = at_time.replaced_state_at(space, state.lvc - 1)
        return (
            state
            if rollback_snapshot is None or rollback_snapshot.led_to is UNSET
            else state._replace(at_ms=rollback_snapshot.created_ms)
        )

    def _current_until_ms(self, space: SpaceMetadata, older: StateRef, unchanged_ms: int) -> int:
        """Returns the latest time at which an older state is known to have been current.

        Apply had not modified the space by `unchanged_ms`. An earlier bulk rollback may nevertheless have replaced the
        state, because it is applied to each space lazily.
        """
        until_ms = max(unchanged_ms, older.at_ms)
        window = self._registry.window_of(older.uid)
        rollback_snapshot = at_time.replaced_state_at(space, older.lvc)
        if rollback_snapshot or self._pass_ms - until_ms > SAMPLE_INTERVAL_MS_MAX:
            if (changed_ms := at_time.change_time_ms(self._registry, window, older.lvc + 1)) is not None:
                return max(older.at_ms, changed_ms - 1)
            if rollback_snapshot and older.lvc < window.from_lvc:  # otherwise a large write followed the snapshot
                return max(older.at_ms, rollback_snapshot.created_ms - 1)
        return until_ms

    async def _record(self, pairs: list[SamplePair], previous_pass_index: int, previous_pass_ms: int) -> None:
        """Records pairs of samples, after looking up in the archive the predecessors that were not cached."""
        unpaired_states = [newer for newer, older, _ in pairs if older is None]
        newest_states = {pair.newer.uid: pair.newer for pair in pairs}
        pairs = [pair for pair in pairs if pair.older is not None]
        archived_samples: list[VersionInterval | None] = []
        if unpaired_states:
            archived_samples = await self._run_on_samples(
                lambda samples: [samples.resume(state.uid) for state in unpaired_states], default=[]
            )
        for count, (newer, last_archived) in enumerate(zip(unpaired_states, archived_samples, strict=False), 1):
            await self._wait_until_readable(yield_first=count % SPACES_PER_YIELD == 0)
            if (gap := self._gap_before(newer, last_archived, previous_pass_ms)) is not None:
                await self._thread.do(partial(self._archive.register_sample_gap, gap))
            pairs += await self._resume_chain(newer, last_archived, previous_pass_index, previous_pass_ms)
            if newer.size > UNBATCHED_STATE_BYTES:  # the rebuilt predecessor occupies disk space until it is written
                await self._write_pairs(pairs)
                pairs = []
        for uid, state in newest_states.items():
            if state.size <= self._exact_bytes_max and self._cache.get(uid) is not None:
                # The space has become small, so its chain ends here. A pair without a predecessor anchors the chain.
                pairs.append(SamplePair(state, None, 0))
                self._cache.pop(uid)
                self._open_chain_uids.discard(uid)
        if pairs:
            await self._write_pairs(pairs)

    async def _write_pairs(self, pairs: list[SamplePair]) -> None:
        await self._thread.run_throttled(
            partial(self._archive.record_samples, pairs, self._exact_bytes_max, self._newest_change), self._pause_factor
        )

    def _gap_before(self, newer: StateRef, last_archived: VersionInterval | None, previous_pass_ms: int) -> Gap | None:
        """Returns the unsampled range before a state, if over a minute of the log was applied since the last pass."""
        space = self._registry.metadata_of(newer.uid)
        low = 0 if last_archived is None else last_archived.lvc
        has_skipped_versions = newer.lvc - low >= 2
        if space is None or not previous_pass_ms or newer.size <= self._exact_bytes_max or not has_skipped_versions:
            return None
        since_ms = max(previous_pass_ms, space.created_ms, 0 if last_archived is None else last_archived.created_ms)
        if newer.at_ms - since_ms <= GAP_TOLERANCES_MS[-1]:
            return None
        return Gap(newer.uid, low, newer.lvc, since_ms, newer.at_ms)

    async def _resume_chain(
        self, newer: StateRef, last_archived: VersionInterval | None, previous_pass_index: int, previous_pass_ms: int
    ) -> list[SamplePair]:
        """Returns the pairs that connect a state to the last archived sample, or that begin a new chain."""
        if last_archived is not None and last_archived.lvc > newer.lvc:  # the node replays its journal
            self._cache.pop(newer.uid)
            return []
        if last_archived is not None and last_archived.lvc == newer.lvc:
            newer = newer._replace(at_ms=last_archived.created_ms)
            if self._cache.get(newer.uid) is not None:
                self._cache.put(newer)
            return [SamplePair(newer, None, 0)]
        pair = await self._pair_with_predecessor(newer, last_archived, previous_pass_index, previous_pass_ms)
        if pair is None or pair.older is None:
            return [SamplePair(newer, None, 0)]
        return [SamplePair(pair.older, None, 0), pair]

    async def _pair_with_predecessor(
        self, newer: StateRef, last_archived: VersionInterval | None, previous_pass_index: int, previous_pass_ms: int
    ) -> SamplePair | None:
        """Rebuilds the predecessor of a sample from a rollback's snapshot or from the undo window, if possible.

        The predecessor is not cached if the node has just started, or if the space has been idle for a long time.
        """
        registry = self._registry
        space = registry.metadata_of(newer.uid)
        if space is None:
            return None
        window = registry.window_of(newer.uid)
        if (
            last_archived is not None
            and (rollback_snapshot := at_time.replaced_state_at(space, last_archived.lvc)) is not None
        ):
            predecessor = at_time.snapshot_state_ref(registry.by_uid[newer.uid], rollback_snapshot)._replace(
                at_ms=last_archived.created_ms
            )
            return SamplePair(
                newer, predecessor, self._current_until_ms(space, predecessor, rollback_snapshot.created_ms - 1)
            )
        if last_archived is None or lvc_in_undo_window(window, last_archived.lvc) < window.from_lvc:
            # A new chain of deltas begins, with the state that the space had at the previous pass.
            lvc = at_time.lvc_at_index(space, window, previous_pass_index)
            if lvc is None or lvc >= newer.lvc or space.created_ms > newer.at_ms - SAMPLE_INTERVAL_MS_MAX:
                return None
            created_ms = at_time.change_time_ms(registry, window, lvc) or (
                previous_pass_ms if lvc else space.created_ms
            )
            return await self._pair_from_window(newer, VersionInterval(lvc, created_ms, 0), window)
        return await self._pair_from_window(newer, last_archived, window)

    async def _pair_from_window(
        self, newer: StateRef, previous: VersionInterval, window: UndoWindow
    ) -> SamplePair | None:
        """Pairs a sample with an earlier version, which it rebuilds from the undo window."""
        registry = self._registry
        lvc = lvc_in_undo_window(window, previous.lvc)
        steps = read_recent_steps(registry, newer, lvc)
        if steps and steps[-1].lvc == lvc:  # the usual case with very many spaces; it avoids unpacking the space
            pages = {page: content for step in steps for page, content in step.pages}
            older_state = OlderState(newer, previous.lvc, newer.epoch, steps[-1].size, pages)
            pinned = await self._thread.read_slices_on_loop(lambda: at_time.pin_older_state(registry, older_state))
            if isinstance(pinned, Refusal):
                return None
            predecessor = newer._replace(
                lvc=older_state.lvc, size=older_state.size, at_ms=previous.created_ms, leaves=pinned.leaves
            )
            return SamplePair(newer, predecessor, max(steps[-1].newer_ms - 1, predecessor.at_ms))
        changed_ms = at_time.change_time_ms(registry, window, lvc + 1)
        older = await self.rebuild_from_undo_window(registry.by_uid[newer.uid], previous)
        if older is None:
            return None
        if changed_ms is None:  # after a recovery only the LVC has changed
            changed_ms = older.at_ms + 1 if lvc == older.lvc else newer.at_ms
        return SamplePair(newer, older, max(changed_ms - 1, older.at_ms))

    async def rebuild_from_undo_window(self, space: SpaceState, version: VersionInterval) -> StateRef | None:
        """Rebuilds a version from the undo window. Returns None if that fails."""
        lvc = lvc_in_undo_window(space.window, version.lvc)
        # A deleted space is addressed by its uid, because another space may have its name.
        name = space.name if space.gone is None else DeletedName(space.name, space.uid)
        pinned = await self._thread.read_slices_on_loop(
            lambda: self._machine.version_reader.pin_version_in_slices(name, lvc)
        )
        if isinstance(pinned, Refusal) or pinned.uid != space.uid:
            return None
        return StateRef(
            space.uid,
            space.name,
            version.lvc,
            pinned.epoch,
            pinned.size,
            version.created_ms,
            pinned.heap,
            pinned.leaves,
        )
