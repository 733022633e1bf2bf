"""Connects the scrubber and the repair of pages and logs to the rest of a node, and implements `lastgood verify`.

Damage that cannot be repaired in place is escalated: the node first gives up any leadership, and then replaces its
whole state with a peer's. At most one leadership transfer, one probe of the peers and one verification run at a time.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Final

from lastgood.api.cluster import StorageReport
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.integrity.logs import LogRepairer
from lastgood_server.cluster.integrity.pages import PageRepairer
from lastgood_server.cluster.integrity.peer_requests import can_serve_state, fetch_pages
from lastgood_server.cluster.integrity.scrubber import Scrubber
from lastgood_server.cluster.service.status.feed import EventFeed
from lastgood_server.cluster.storage.checkpoint_keeper import CheckpointScheduler
from lastgood_server.cluster.storage.node_storage import NodeStorage
from lastgood_server.cluster.telemetry.logs import format_error_for_user, get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.cluster.threads import Threads, in_thread
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.host import NodeTransfers
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.node.checkpoint.scrub import ScrubReport, Steps, heap_steps, journal_steps, row_steps, undo_steps
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.wal.checks import Corrupt

log = get_log("cluster.repair")
REPAIR_WAIT_S: Final = 10.0  # how long a verification waits for the repair of the corrupt pages that it has found
POLL_INTERVAL_S: Final = 0.05


class NodeRepairs:
    """Checks and repairs one node's storage. It is created on the loop after recovery, before the first apply."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        threads: Threads,
        now: Callable[[], float],
        storage: NodeStorage,
        transfers: NodeTransfers,
        replica: Replica,
        keeper: CheckpointScheduler,
        feed: EventFeed,
        loop: asyncio.AbstractEventLoop,
        on_fatal: Callable[[BaseException], None],
        probe: Callable[[TransferContext, PeerAddress, int], bool] = can_serve_state,
    ) -> None:
        """`probe(context, peer, index)` returns whether a peer can serve a state that includes the entry `index`."""
        self._node_id = config.id
        self._probe = probe
        self._replica = replica
        self._storage = storage
        self._keeper = keeper
        post = loop.call_soon_threadsafe
        self._repair_pool = threads.pool(1, name="repair")  # separate, because a repair may block on a peer
        self._scrub_pool = threads.pool(1, name="scrub")
        self._handover_task: asyncio.Task[bool] | None = None
        self._probe_task: asyncio.Task[None] | None = None
        self._transfers = transfers
        self._post = post
        self._on_fatal = on_fatal
        # Called when this node's state has to be replaced through a snapshot transfer.
        self.on_state_damaged: Callable[[str], object] = lambda reason: None
        self.verify_archive: Callable[[], Awaitable[list[str]]] | None = None
        self._archive_errors: list[str] = []
        self.repairer = PageRepairer(
            machine=storage.machine,
            heaps=storage.heaps,
            peers=transfers.peers,
            fetch=partial(fetch_pages, transfers.transfer_context),
            pool=self._repair_pool,
            post=post,
            emit_event=feed.add_local_event,
            on_fatal=on_fatal,
            on_stuck=self._on_apply_blocked,
        )
        self.log_repairer = LogRepairer(
            journal=storage.journal,
            keeper=keeper,
            drop_segment=replica.drop_journal_through,
            on_undo_damage=self._on_undo_damage,
        )
        self.scrubber = Scrubber(
            plan_pass=self._plan_pass,
            pool=self._scrub_pool,
            post=post,
            now=now,
            bytes_per_s=config.scrub_bytes_per_s,
            pause_s=config.scrub_pause_ms / 1000,
            on_pass=lambda report: self.log_repairer.on_scrub_pass(),
        )
        self._verify_count = 0
        self._verified_index = 0
        self._verify_report = ScrubReport()
        self._verify_error: str | None = None
        self._verify_task: asyncio.Task[None] | None = None

    def _plan_pass(self, report: ScrubReport) -> list[Steps]:
        storage = self._storage
        log_repairer = self.log_repairer
        return [
            journal_steps(storage.journal, report, log_repairer.report_journal_damage),
            row_steps(self._keeper.checkpointer, report, log_repairer.report_checkpoint_damage),
            undo_steps(
                lambda: storage.machine.registry.undo_index,
                storage.stored.undo,
                report,
                log_repairer.report_undo_damage,
            ),
            heap_steps(storage.heaps, report),
        ]

    @property
    def repairing(self) -> bool:
        return self.repairer.repairing or self.log_repairer.unrepaired_count > 0

    def on_damage(self, damage: Corrupt | LocalCorruption) -> None:
        """Handles damage that a read has found.

        The undo log is repaired as if the scrub had found the damage. `LocalCorruption` means that its checksums are
        valid but its records are not those that this node wrote, so the file is outdated or belongs to another node.
        """
        undo = self._storage.stored.undo
        if isinstance(damage, LocalCorruption):
            self.log_repairer.on_damage(Corrupt(undo.path, 0, "this node's undo log", str(damage)))
        elif undo.contains_file(damage.path):
            self.log_repairer.on_damage(damage)

    async def run(self) -> None:
        await asyncio.gather(self.repairer.run(), self.scrubber.run(), self.log_repairer.run())

    def _on_apply_blocked(self, is_page_unobtainable: bool) -> None:
        """Handles an entry that has waited too long for a repair. A leader that cannot apply entries steps down.

        If no peer has the page, this node fetches the whole state of a peer that has applied the entry, where the page
        has been replaced. If there is no such peer, the page is lost everywhere, and a transfer would not help.
        """
        damage = self._storage.machine.waits_for
        is_leader = self._step_down_if_leader(f"an entry waits for a repair: {damage}", answered=False)
        if not is_leader and is_page_unobtainable and self._probe_task is None:
            self._probe_task = self._start_task(self._replace_state_if_peer_is_ahead(str(damage)))

    def _step_down_if_leader(self, reason: str, *, answered: bool = True) -> bool:
        """Starts a leadership transfer if this node is the leader. Returns True while it still is.

        Unless `answered` is False, pending writes get their responses first (see `Replica.move_leadership`).
        """
        if self._replica.role == "leader" and (self._handover_task is None or self._handover_task.done()):
            log.warning("repair.leader_gives_way", reason=reason)
            self._handover_task = self._start_task(self._replica.move_leadership(answered=answered))
        return self._replica.role == "leader"

    def _start_task[T](self, job: Coroutine[None, None, T]) -> asyncio.Task[T]:
        """Starts a task whose failure stops the node, because the repair would otherwise silently never happen."""
        task = asyncio.get_running_loop().create_task(job)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done[T](self, task: asyncio.Task[T]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_fatal(error)

    async def _replace_state_if_peer_is_ahead(self, reason: str) -> None:
        blocked_index = self._storage.machine.applied_index + 1
        try:
            for peer in self._transfers.peers():
                probe = partial(self._probe, self._transfers.transfer_context, peer, blocked_index)
                try:
                    is_peer_ahead = await in_thread(self._repair_pool.submit, self._post, probe)
                except (OSError, InvalidTransferData) as error:
                    log.info("repair.not_probed", peer=peer.id, reason=str(error))
                    continue
                if is_peer_ahead:
                    self.on_state_damaged(f"no peer has what this node needs to apply entry {blocked_index}: {reason}")
                    return
        finally:
            self._probe_task = None

    def _on_undo_damage(self, damage: Corrupt) -> None:
        """Requests a snapshot transfer, which includes the undo log, provided that all peers are reachable.

        `LogRepairer` calls this periodically for as long as the damage exists.
        """
        peers = self._replica.peers()
        if not peers or self._replica.installing or self._step_down_if_leader("the undo log is damaged"):
            return
        if self._replica.leader is not None and all(peer.reachable for peer in peers):
            self.on_state_damaged(f"the undo log is damaged: {damage}")

    def update_repair_metrics(self, metrics: Metrics) -> None:
        repair_counts = self.repairer.counts
        scrub_counts = self.scrubber.counts
        metrics.counters["pages_found_rotten"] = repair_counts.detected
        metrics.counters["pages_repaired"] = repair_counts.repaired
        metrics.counters["scrub_bytes"] = scrub_counts.nbytes
        metrics.counters["scrub_passes"] = scrub_counts.passes
        metrics.set("pages_rotten", len(self.repairer.corrupt_pages))
        metrics.set("scrub_pass_seconds", scrub_counts.last_pass_s)
        metrics.set("scrub_damages", self.log_repairer.unrepaired_count)

    # ------------------------------------------------------------ `lastgood verify` on a running node

    def verify(self) -> None:
        """Starts a verification, which is a scrub pass at full speed, unless one is already running."""
        if self._verify_task is None or self._verify_task.done():
            self._verify_count += 1
            self._verified_index = self._storage.machine.applied_index
            self._verify_report = ScrubReport()
            self._verify_error = None
            self._archive_errors = []
            self._verify_task = asyncio.get_running_loop().create_task(self._verify())

    async def _verify(self) -> None:
        try:
            await self.scrubber.scrub(0, self._verify_report)
            if self.verify_archive is not None:
                self._archive_errors = await self.verify_archive()
            for _ in range(int(REPAIR_WAIT_S / POLL_INTERVAL_S)):
                if not self.repairer.repairing:
                    break
                await asyncio.sleep(POLL_INTERVAL_S)
        except Exception as error:
            log.error("verify.failed", error=error)
            self._verify_error = f"the check did not finish: {format_error_for_user(error)}"

    def report(self) -> StorageReport:
        """Returns the result of the last verification. Its field `whole` (intact) is None until that is complete."""
        report = self._verify_report
        page_errors = [
            f"{page.location}: {page.last_error or 'not repaired yet'}" for page in self.repairer.corrupt_pages
        ]
        damages = [*map(str, report.damages), *page_errors, *self._archive_errors]
        if self._replica.state_invalid:  # The scrub finds nothing wrong with the empty state that replaces it.
            damages.append("this node has rejected its state and has not received another one; see `lastgood status`")
        if self._verify_error:
            damages.append(self._verify_error)
        if self._verify_task is not None and not self._verify_task.done():
            state = "running"
        elif self._verify_count > 0:
            state = "done"
        else:
            state = "none"
        return StorageReport(
            node=self._node_id,
            pass_=self._verify_count,
            state=state,
            whole=not damages if state == "done" else None,
            applied_index=self._verified_index,
            **{**vars(report), "damages": damages},
        )

    def stop(self) -> None:
        """Stops running repairs. The damage will be found again."""
        for task in (self._handover_task, self._probe_task, self._verify_task):
            if task is not None:
                task.cancel()
        for pool in (self._repair_pool, self._scrub_pool):
            pool.shutdown(wait=True, cancel_futures=True)
