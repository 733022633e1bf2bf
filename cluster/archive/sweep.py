"""A sweep is one attempt to fill all listed gaps. It ends when no reachable member has anything more for them.

- A member that fails gets no further requests in this sweep. If its data is rejected for one space, only that space is
  excluded.
- A gap in the changes is declared lost only after every member has given a final response without data for it.
- The sweep is interrupted if the archive is reopened or full, a gap is added, or the membership changes.

A *gap* is a range of versions that this node's archive lacks. A *run* is a sequence of changes to one space.
*Thinned* history has been reduced to a coarser resolution.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from itertools import product
from typing import Any, Final, Protocol

from lastgood_server.cluster.archive import messages
from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.node.archive import run_copy
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.retention_tiers import SpaceLifecycle
from lastgood_server.node.archive.run_copy import HistoryRejected
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.worker import UNUSED_PAGES_DIVISOR

log = get_log("cluster.history")

GAPS_PER_REQUEST: Final = 512
THROTTLE_RATIO: Final = 1  # after each piece of work, the archive's thread pauses for this multiple of its duration
THINNING_POLL_S: Final = 0.2  # polling interval while an oversized archive is being thinned


class HistorySources(Protocol):
    """The members from which gaps are filled; see `PeerHistory`."""

    copied_bytes: int

    @property
    def members(self) -> list[str]: ...

    async def query(self, peer: str, query: messages.Query) -> Any: ...

    def storing_copy(self, uids: Iterable[int]) -> AbstractContextManager[None]: ...


class SweepInterrupted(Exception):
    """The archive cannot store anything now, or a gap has appeared that the peers may not have reached yet."""


class Sweep:
    """Fills the gaps in the archived changes, and holds the state that `SampleSweep` shares. Runs on the event loop.

    `required_index` is a log index after all listed gaps, and `now_ms` is the wall time. With `waits_for_detail`,
    thinned history is not accepted while a member that may have more detail fails to respond.
    """

    def __init__(
        self,
        archivist: Archivist,
        peers: HistorySources,
        bucket: TokenBucket,
        required_index: int,
        now_ms: int,
        *,
        waits_for_detail: bool = False,
    ) -> None:
        self._waits_for_detail = waits_for_detail
        self.archivist = archivist
        self.peers = peers
        self._bucket = bucket
        self.required_index = required_index
        self._now_ms = now_ms
        self.members = peers.members
        self.waiting_for: set[str] = set()  # members that may have data for the remaining gaps
        self.has_stored = False
        self._failed_peers: set[str] = set()
        self._verified_uids: dict[str, set[int]] = defaultdict(set)  # by member; see `run_copy.store`
        self._rejected_spaces: set[tuple[str, int]] = set()  # (member, uid)
        self._initial_conditions = self._conditions()

    def _conditions(self) -> object:
        archive = self.archivist.archive
        runs = archive.changes.opened
        return runs, runs and runs.gaps.additions, archive.samples.opened, sorted(self.peers.members)

    def raise_if_interrupted(self) -> None:
        """Raises SweepInterrupted if the archive has been reopened, a gap added or the membership changed."""
        if self._conditions() != self._initial_conditions:
            raise SweepInterrupted

    async def request(self, peer: str, query: messages.Query) -> Any:
        """Sends a query as soon as the archive's size and the rate limit allow.

        Returns None if the member has failed.
        """
        archive = self.archivist.archive
        while (
            archive.is_open
            and archive.nbytes > archive.disk_budget.nbytes + archive.disk_budget.nbytes // UNUSED_PAGES_DIVISOR
        ):
            await asyncio.sleep(THINNING_POLL_S)
        if archive.disk_budget.free_bytes <= 0:
            raise SweepInterrupted
        await asyncio.sleep(self._bucket.wait_s())
        before_bytes = self.peers.copied_bytes
        response = None if peer in self._failed_peers else await self.peers.query(peer, query)
        self._bucket.spend(self.peers.copied_bytes - before_bytes)
        if response is None:
            self.mark_failed(peer)
        return response

    def mark_failed(self, peer: str, error: HistoryRejected | None = None) -> None:
        """Excludes a member from the rest of this sweep."""
        if error is not None:
            log.warning("history.rejected", peer=peer, uid=error.uid, reason=str(error))
        self._failed_peers.add(peer)
        self.waiting_for.add(peer)

    async def run_on_changes[T](self, work: Callable[[ChangesDatabase], T], default: Any = None) -> T:
        """Runs throttled work on the archive's thread. Returns `default` if the file of changes is unavailable."""
        return await self.archivist.thread.run_throttled(
            partial(self.archivist.archive.changes.do, work, default), THROTTLE_RATIO
        )

    async def gap_batches(self, kind: GapKind) -> AsyncIterator[list[Gap]]:
        """Yields the listed gaps in batches, and drops those of purged spaces."""
        batch: list[Gap] = []
        while batch := await self.run_on_changes(
            partial(_read_gap_batch, kind=kind, after=batch[-1] if batch else None), []
        ):
            self.raise_if_interrupted()
            lifecycles = await self.archivist.lifecycles_of([gap.uid for gap in batch])
            if purged_uids := [uid for uid, lifecycle in lifecycles.items() if lifecycle is SpaceLifecycle.PURGED]:
                await self.run_on_changes(partial(ChangesDatabase.purge, uids=purged_uids))
            if gaps := [gap for gap in batch if lifecycles[gap.uid] is not SpaceLifecycle.PURGED]:
                yield gaps

    async def fetch_programs(self) -> None:
        """Learns of the deploys before their changes arrive, because a full archive would thin these immediately.

        The members that retain the most of these changes become the preferred sources.
        """
        programs = {peer: await self.request(peer, messages.GetPrograms()) or [] for peer in self.members}
        self.members = sorted(self.members, key=lambda peer: sum(program.thinned_ms for program in programs[peer]))
        for peer in self.members:
            await self.run_on_changes(partial(ChangesDatabase.add_programs, programs=programs[peer]))

    async def fill_changes(self, kind: GapKind) -> None:
        """Fetches some runs for each batch of gaps in turn, so that all spaces get their newest history first."""
        should_continue = True
        while should_continue:
            should_continue = False
            async for gaps in self.gap_batches(kind):
                should_continue |= await self._fetch_runs(kind, gaps)

    async def _fetch_runs(self, kind: GapKind, gaps: list[Gap]) -> bool:
        """Stores runs from the member with the most detail, and returns whether to continue with these gaps."""
        possible_sources: set[str] = set()
        horizon_ms = self.archivist.passes.horizon_ms
        # From most to least detail: every state, every author, not thinned for lack of disk space, and anything.
        detail_requirements = run_copy.WITH_STATES, run_copy.WITH_AUTHORS, self._now_ms, 0
        for unthinned_at_ms, peer in product(detail_requirements, self.members):
            if self._waits_for_detail and self._failed_peers and unthinned_at_ms != run_copy.WITH_STATES:
                break
            requested_gaps = [gap for gap in gaps if (peer, gap.uid) not in self._rejected_spaces]
            response = await self.request(
                peer, messages.GetRuns(self.required_index, requested_gaps, horizon_ms, unthinned_at_ms)
            )
            run_batch, is_final = response or (run_copy.RunBatch([], []), False)
            if run_batch.blocks or not is_final:
                possible_sources.add(peer)
            store = partial(
                run_copy.store, kind=kind, gaps=requested_gaps, batch=run_batch, verified_uids=self._verified_uids[peer]
            )
            has_content = any(run_batch)
            try:
                with self.peers.storing_copy(gap.uid for gap in requested_gaps if has_content):
                    if has_content and await self.run_on_changes(store, 0) > 0:
                        self.has_stored = True
                        return True
            except HistoryRejected as error:
                self.mark_failed(peer, error)
                if error.uid:  # the member's other spaces are still of use
                    self._rejected_spaces.add((peer, error.uid))
                    self._failed_peers.discard(peer)
                    return True
        self.raise_if_interrupted()
        self.waiting_for |= possible_sources
        if not possible_sources and kind is GapKind.CHANGES:
            await self.run_on_changes(partial(self._declare_lost, gaps=gaps, horizon_ms=horizon_ms))
        return False

    def _declare_lost(self, runs: ChangesDatabase, gaps: list[Gap], horizon_ms: int) -> None:
        """Marks the remainder of the gaps as lost, and drops those that end before the retention horizon."""
        lost_gaps = run_copy.shrink_gaps(runs, GapKind.CHANGES, gaps, GapKind.LOST)
        reportable_gaps = [gap for gap in lost_gaps if gap.low and gap.until_ms >= horizon_ms]
        if reportable_gaps:
            self.archivist.archive.abandon_gap(reportable_gaps[0], GapKind.CHANGES)
        runs.gaps.remove(GapKind.LOST, [gap for gap in lost_gaps if gap.until_ms < horizon_ms])
        runs.commit()


def _read_gap_batch(runs: ChangesDatabase, kind: GapKind, after: Gap | None) -> list[Gap]:
    return runs.gaps.page(kind, after, GAPS_PER_REQUEST)
