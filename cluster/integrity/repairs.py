"""Joins the repair of lost data and the scrub with the other parts of a node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from lastgood.api.cluster import StorageReport
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.integrity.logs import LogDamages
from lastgood_server.cluster.integrity.pages import Repairer, fetch_pages, has_state
from lastgood_server.cluster.service.status.feed import EventFeed
from lastgood_server.cluster.storage.checkpoint_keeper import CheckpointKeeper
from lastgood_server.cluster.storage.node_storage import NodeStorage
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.cluster.threads import Pool, Post, Threads, in_thread
from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.host import NodeTransfers
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.node.checkpoint.scrub import ScrubReport, Steps, heap_steps, journal_steps, row_steps, undo_steps
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.wal.checks import Corrupt

log = get_log("cluster.repair")
T = TypeVar("T")
REPAIR_WAIT_S: Final = 10.0  # time to repair the pages that a requested pass has found
LOOK_S: Final = 0.05


class NodeRepairs:
    """Repairs and checks of one node's storage. Created on the loop after recovery, before the first apply."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        threads: Threads,
        now: Callable[[], float],
        storage: NodeStorage,
        transfers: NodeTransfers,
        replica: Replica,
        keeper: CheckpointKeeper,
        feed: EventFeed,
        loop: asyncio.AbstractEventLoop,
        on_fatal: Callable[[BaseException], None],
        probe: Callable[[TransferContext, PeerAddress, int], bool] = has_state,
    ) -> None:
        """`probe(link, peer, index)`: tells whether that peer serves a state that has applied `index`."""
        self._node = config.id
        self._probe = probe
        self._replica = replica
        self._storage = storage
        self._keeper = keeper
        post = loop.call_soon_threadsafe
        self._pools = [threads.pool(1, name="repair"), threads.pool(1, name="scrub")]  # a repair may wait for peers
        self._moving: asyncio.Task[bool] | None = None
        self._probing: asyncio.Task[None] | None = None
        self._transfers = transfers
        self._post = post
        self._on_fatal = on_fatal
        # Called when another node's state has to be copied.
        self.on_state_damaged: Callable[[str], object] = lambda reason: None
        self.verify_archive: Callable[[], Awaitable[list[str]]] | None = None
        self._archive_damages: list[str] = []
        self.repairer = Repairer(
            machine=storage.machine,
            heaps=storage.heaps,
            peers=transfers.peers,
            fetch=partial(fetch_pages, transfers.link),
            pool=self._pools[0],
            post=post,
            tell=feed.add_own,
            on_fatal=on_fatal,
            on_stuck=self._stuck,
        )
        self.damages = LogDamages(
            journal=storage.journal, keeper=keeper, cut=replica.cut_journal, undo_damaged=self._undo_damaged
        )
        self.scrubber = Scrubber(
            parts=self._parts,
            pool=self._pools[1],
            post=post,
            now=now,
            bytes_per_s=config.scrub_bytes_per_s,
            pause_s=config.scrub_pause_ms / 1000,
            on_pass=lambda report: self.damages.passed(),
        )
        self._verified = 0  # number of requested passes
        self._verified_index = 0
        self._report = ScrubReport()
        self._failure: str | None = None
        self._verifying: asyncio.Task[None] | None = None

    def _parts(self, report: ScrubReport) -> list[Steps]:
        storage, damages = self._storage, self.damages
        return [
            journal_steps(storage.journal, report, damages.in_journal),
            row_steps(self._keeper.checkpointer, report, damages.in_rows),
            undo_steps(lambda: storage.machine.registry.book, storage.stored.undo, report, damages.in_undo),
            heap_steps(storage.heaps, report),
        ]

    @property
    def repairing(self) -> bool:
        return self.repairer.repairing or self.damages.open > 0

    def on_damage(self, damage: Corrupt | LocalCorruption) -> None:
        """Handles damage that a read has found.

        The undo log is repaired as if the scrub had found it. `LocalCorruption`: its checksums are right, but it holds
        other records than this node wrote, so it is another node's file or an older one.
        """
        undo = self._storage.stored.undo
        if isinstance(damage, LocalCorruption):
            self.damages.on_damage(Corrupt(undo.path, 0, "this node's undo log", str(damage)))
        elif undo.holds(damage.path):
            self.damages.on_damage(damage)

    async def run(self) -> None:
        await asyncio.gather(self.repairer.run(), self.scrubber.run(), self.damages.run())

    def _stuck(self, no_peer_has_it: bool) -> None:
        """Reacts to an entry that waits too long for a repair. A leader that can't apply hands the leadership over.

        If no peer has the page any more, this node copies a peer's whole state, but only from one that has applied this
        entry. Then the page was replaced there; otherwise it is lost everywhere, and a copy would not help.
        """
        damage = self._storage.machine.waits_for
        leads = self._hand_over(f"an entry waits for a repair: {damage}", answered=False)
        if not leads and no_peer_has_it and self._probing is None:
            self._probing = self._begin(self._fetch_afresh(str(damage)))

    def _hand_over(self, why: str, *, answered: bool = True) -> bool:
        """Begins to hand the leadership over if this node has it. True: it still leads, so try again later. `answered`:
        see `Replica.move_leadership`."""
        if self._replica.role == "leader" and (self._moving is None or self._moving.done()):
            log.warning("repair.leader_gives_way", reason=why)
            self._moving = self._begin(self._replica.move_leadership(answered=answered))
        return self._replica.role == "leader"

    def _begin(self, job: Coroutine[None, None, T]) -> asyncio.Task[T]:
        """Starts a job. If it fails, the node ends: otherwise the repair would silently never happen."""
        task = asyncio.get_running_loop().create_task(job)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[T]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_fatal(error)

    async def _fetch_afresh(self, reason: str) -> None:
        index = self._storage.machine.applied_index + 1
        try:
            for peer in self._transfers.peers():
                probe = partial(self._probe, self._transfers.link, peer, index)
                try:
                    went_on = await in_thread(self._pools[0].submit, self._post, probe)
                except (OSError, Damaged) as error:
                    log.info("repair.not_probed", peer=peer.id, reason=str(error))
                    continue
                if went_on:
                    self.on_state_damaged(f"no peer has what this node needs to apply entry {index}: {reason}")
                    return
        finally:
            self._probing = None

    def _undo_damaged(self, damage: Corrupt) -> None:
        """Asks for a copy of another node's state, which contains the undo log, once all peers can be reached. Until
        then the scrub repeats the call."""
        peers = self._replica.peers()
        if not peers or self._replica.installing or self._hand_over("the undo log is damaged"):
            return
        if self._replica.leader is not None and all(peer.reachable for peer in peers):
            self.on_state_damaged(f"the undo log is damaged: {damage}")

    def sample(self, metrics: Metrics) -> None:
        counts, scrub = self.repairer.counts, self.scrubber.counts
        metrics.counters["pages_found_rotten"] = counts.found
        metrics.counters["pages_repaired"] = counts.repaired
        metrics.counters["scrub_bytes"] = scrub.nbytes
        metrics.counters["scrub_passes"] = scrub.passes
        metrics.set("pages_rotten", len(self.repairer.lost))
        metrics.set("scrub_pass_seconds", scrub.last_pass_s)
        metrics.set("scrub_damages", self.damages.open)

    # ------------------------------------------------------------ `lastgood verify` on a running node

    def verify(self) -> None:
        """Begins a pass of the scrub at full speed, unless a requested one is running."""
        if self._verifying is None or self._verifying.done():
            self._verified += 1
            self._verified_index, self._report = self._storage.machine.applied_index, ScrubReport()
            self._failure, self._archive_damages = None, []
            self._verifying = asyncio.get_running_loop().create_task(self._verify())

    async def _verify(self) -> None:
        try:
            await self.scrubber.scrub(0, self._report)
            if self.verify_archive is not None:
                self._archive_damages = await self.verify_archive()
            for _ in range(int(REPAIR_WAIT_S / LOOK_S)):
                if not self.repairer.repairing:
                    break
                await asyncio.sleep(LOOK_S)
        except Exception as error:
            log.error("verify.failed", error=error)
            self._failure = str(error)

    def report(self) -> StorageReport:
        """Result of the last requested pass. `whole` is None until it is complete."""
        report, running = self._report, self._verifying is not None and not self._verifying.done()
        lost = [f"{one.where}: {one.why or 'not repaired yet'}" for one in self.repairer.lost]
        damages = [
            *map(str, report.damages),
            *lost,
            *self._archive_damages,
            *([self._failure] if self._failure else []),
        ]
        done = self._verified > 0 and not running
        return StorageReport(
            node=self._node,
            pass_=self._verified,
            state="running" if running else "done" if done else "none",
            whole=not damages if done else None,
            applied_index=self._verified_index,
            **{**vars(report), "damages": damages},
        )

    def stop(self) -> None:
        """Stops running repairs. The damage will be found again."""
        for task in (self._moving, self._probing, self._verifying):
            if task is not None:
                task.cancel()
        for pool in self._pools:
            pool.shutdown(wait=True, cancel_futures=True)


# ------------------------------------------------------------------
# Scrub: reads everything that is stored again, slowly in the background, or at once on request.
#
# Steps are made and finished on the loop, and executed in a thread of the pool. In between it sleeps as the rate limit
# requires. There is one pass at a time; a requested pass begins after the running one, which then hurries too.

BUSY_S: Final = 0.01  # pause before a part is tried again that has nothing to check just now
TOLD_EVERY_S: Final = 86_400  # for passes that found nothing

Parts = Callable[[ScrubReport], list[Steps]]  # makes the steps of one pass


@dataclass
class ScrubCounts:
    nbytes: int = 0
    passes: int = 0
    last_pass_s: float = 0.0


class Scrubber:
    def __init__(
        self,
        *,
        parts: Parts,
        pool: Pool,
        post: Post,
        now: Callable[[], float],
        bytes_per_s: int,
        pause_s: float,
        on_pass: Callable[[ScrubReport], None],
    ) -> None:
        """`bytes_per_s` 0: only on request. `on_pass` is called after every complete pass."""
        self.counts = ScrubCounts()
        self._parts = parts
        self._pool = pool
        self._post = post
        self._now = now
        self._bytes_per_s = bytes_per_s
        self._pause_s = pause_s
        self._on_pass = on_pass
        self._lock = asyncio.Lock()
        self._hurry = asyncio.Event()  # set while a requested pass runs or waits
        self._told_at: float | None = None

    async def run(self) -> None:
        if not self._bytes_per_s:
            return
        while True:
            await self.scrub(self._bytes_per_s)
            await asyncio.sleep(max(self._pause_s, BUSY_S))

    async def scrub(self, bytes_per_s: int, report: ScrubReport | None = None) -> ScrubReport:
        """Runs one whole pass at that rate (0 = full speed). Returns what it has read and found, in `report` if
        given."""
        report = report if report is not None else ScrubReport()
        if not bytes_per_s:
            self._hurry.set()
        try:
            async with self._lock:
                started = self._now()
                for steps in self._parts(report):
                    await self._go(steps, report, started, bytes_per_s)
                self.counts.passes += 1
                self.counts.last_pass_s = self._now() - started
        finally:
            if not bytes_per_s:
                self._hurry.clear()
        self._tell(report)
        self._on_pass(report)
        return report

    def _tell(self, report: ScrubReport) -> None:
        now, found = self._now(), report.pages_rotten or report.damages
        if not found and self._told_at is not None and now - self._told_at < TOLD_EVERY_S:
            return
        self._told_at = now
        log.info(
            "scrub.pass",
            passes=self.counts.passes,
            seconds=round(self.counts.last_pass_s, 3),
            bytes=report.nbytes,
            pages_rotten=report.pages_rotten,
            damages=len(report.damages),
        )

    async def _go(self, steps: Steps, report: ScrubReport, started: float, bytes_per_s: int) -> None:
        for step in steps:
            if step is None:
                await asyncio.sleep(BUSY_S)
                continue
            before = report.nbytes
            try:
                found = await in_thread(self._pool.submit, self._post, step.look)
            except BaseException:
                step.drop()
                raise
            step.finish(found)
            self.counts.nbytes += report.nbytes - before
            if bytes_per_s:
                ahead_s = started + report.paced_bytes / bytes_per_s - self._now()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._hurry.wait(), max(ahead_s, 0))
