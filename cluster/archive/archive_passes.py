"""Schedules the scans of the whole archive (inspection.py and erasure.py in node/archive). Runs on the event loop.

node/archive/__init__.py defines the terms of the archive, such as run, tier, thinning, sample and anchor.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from lastgood_server.cluster.archive.archive_thread import BACKGROUND_PAUSE_FACTOR, ArchiveThread
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.archive import erasure, inspection
from lastgood_server.node.archive.deltas import StateRef
from lastgood_server.node.archive.retention_tiers import DAY_MS, MINUTE_MS, TIER_RETENTION_MS
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.archive.store import ChainHead
from lastgood_server.node.archive.worker import Archive
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.undo.record import unsampled_state_bytes_max

log = get_log("cluster.archivist")

HOUR_MS: Final = 60 * MINUTE_MS
ERASURES_PER_MAX_AGE: Final = 24  # old history is erased this often within its maximum age, and at least every hour
# If history has a maximum age, corrupt files are deleted after this time, because they cannot be erased selectively.
CORRUPT_FILE_AGE_MS_MAX: Final = DAY_MS
REPORTED_FAULTS_MAX: Final = 100  # in one report


def _move_anchor_to_head(samples: SamplesDatabase, head: ChainHead, state: StateRef) -> None:
    """Replaces the anchor of a chain of deltas with `state`, the content of its head, unless the head has changed."""
    is_unchanged = samples.find_chain_head(state.uid, "lvc = ?", head.lvc) == head
    if is_unchanged and samples.try_store_anchor(state._replace(at_ms=head.created_ms)):
        samples.delete_former_anchor(state.uid, head)


class ArchivePasses:
    """Registers the gaps left by older releases, erases history beyond its maximum age, and verifies the archive.

    Used only on the event loop. `state_of(uid, lvc)` rebuilds a sampled state.
    """

    def __init__(
        self,
        machine: StateMachine,
        archive: Archive,
        thread: ArchiveThread,
        state_of: Callable[[int, int], Awaitable[StateRef | None]],
        wall_ms: Callable[[], int],
        age_ms_max: int | None,
        drop_cached_states: Callable[[], None],
    ) -> None:
        self._machine = machine
        self._archive = archive
        self._thread = thread
        self._state_of = state_of
        self._wall_ms = wall_ms
        self.age_ms_max = age_ms_max
        self._drop_cached_states = drop_cached_states
        self._last_erasure_ms = 0
        self._last_scrub_ms = wall_ms() - DAY_MS + HOUR_MS  # the first scrub begins an hour after the start

    @property
    def horizon_ms(self) -> int:
        """The time before which no history is retained.

        It uses this node's clock, because log time stops while idle.
        """
        return max(0, self._wall_ms() - min(self.age_ms_max or TIER_RETENTION_MS[-1], TIER_RETENTION_MS[-1]))

    async def tick(self) -> None:
        archive = self._archive
        runs = self._archive.changes.opened
        if runs is None:
            return
        if not runs.gaps.is_complete:
            await self._thread.run_slices_on_thread(inspection.register_legacy_gaps(archive))
        interval_ms = min(HOUR_MS, (self.age_ms_max or DAY_MS) // ERASURES_PER_MAX_AGE)
        if abs((now_ms := self._wall_ms()) - self._last_erasure_ms) >= interval_ms:
            self._last_erasure_ms = now_ms
            horizon_ms = self.horizon_ms
            await self._thread.do(partial(archive.changes.do, lambda runs: runs.gaps.expire(horizon_ms), None))
            if self.age_ms_max is not None:
                await self._erase(now_ms - self.age_ms_max, now_ms - min(self.age_ms_max, CORRUPT_FILE_AGE_MS_MAX))

    async def _erase(self, before_ms: int, set_aside_before_ms: int) -> None:
        """Erases the history before `before_ms`, after giving a new anchor to each chain that would lose its own."""
        archive = self._archive
        thread = self._thread
        bytes_max = unsampled_state_bytes_max(self._machine.registry.level)
        find_heads = partial(erasure.heads_losing_anchor, before_ms=before_ms, exact_bytes_max=bytes_max)
        heads: list[tuple[int, ChainHead]] = await thread.do(partial(archive.samples.do, find_heads, []))
        for uid, head in heads:
            if head.until_ms >= before_ms and (state := await self._state_of(uid, head.lvc)) is not None:
                await thread.run_throttled(
                    partial(archive.samples.do, partial(_move_anchor_to_head, head=head, state=state), None)
                )
        await thread.run_slices_on_thread(erasure.erase(archive, before_ms, bytes_max))
        self._drop_cached_states()  # an erased state would otherwise stay readable for as long as it is being read
        for file in archive.files:
            await thread.do(partial(file.delete_corrupt_copies, set_aside_before_ms))

    async def scrub(self) -> None:
        """Verifies the archive once a day, so that corrupt history is fetched while other members still have it."""
        if abs(self._wall_ms() - self._last_scrub_ms) >= DAY_MS:
            await self.verify(BACKGROUND_PAUSE_FACTOR)

    async def verify(self, pause_factor: int = 0) -> list[str]:
        """Reads the whole archive and returns a description of each fault."""
        faults: dict[str, None] = {}  # used as an ordered set
        self._last_scrub_ms = self._wall_ms()
        await self._thread.run_slices_on_thread(
            inspection.verify_all_rows(self._archive, faults.setdefault), pause_factor
        )
        if faults:
            log.warning("archive.damaged", reason=next(iter(faults)), damages=len(faults))
        return [*faults][:REPORTED_FAULTS_MAX]
