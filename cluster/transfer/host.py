"""State transfers of one node in both directions: the listener that sends, and installs that receive."""

from __future__ import annotations

import asyncio
import posixpath
import random
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from lastgood.answers import Transfer
from lastgood_server.cluster.config import NodeConfig, split_address
from lastgood_server.cluster.consensus.address_book import AddressBook
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.security.tls import NodeTls
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.cluster.threads import Threads
from lastgood_server.cluster.transfer.fetcher import Fetcher
from lastgood_server.cluster.transfer.kept_journal import KeptJournal
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.server import PageFinder, TransferServer
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, StateSource
from lastgood_server.cluster.transfer.wire import (
    LoopCalls,
    PeerAddress,
    Sockets,
    TokenBucket,
    TransferContext,
    TransferSettings,
)
from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.log.levels import Build
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.wal.disk import Disk
from lastgood_server.wal.journal import RaftJournal

log = get_log("cluster.transfers")
PROGRESS_FOLDER: Final = "transfer"


class NodeTransfers:
    """Transfers of one node. Created on the loop after recovery and before the first apply, so that slots of an
    unfinished install are taken first."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        disk: Disk,
        now: Callable[[], float],
        rng: random.Random,
        threads: Threads,
        sockets: Sockets,
        build: Build,
        machine: StateMachine,
        heaps: HeapSet,
        journal: RaftJournal,
        term_at: Callable[[int], int],
        checkpointer: Checkpointer,
        registry: TransferRegistry,
        addresses: AddressBook,
        loop: asyncio.AbstractEventLoop,
        replica: Replica,
        lacks_room: Callable[[], bool],
        tls: NodeTls | None = None,
    ) -> None:
        """`lacks_room()`: this node's disk is full, or has lately been too full for an entry."""
        self._replica, self._lacks_room, self._now = replica, lacks_room, now
        self._kept_journal = KeptJournal(journal)
        self._kept_from: int | None = None
        self._addresses = addresses
        self.registry = registry
        self._failures_told = 0
        self._calls = LoopCalls(loop, threads)
        folder = posixpath.join(posixpath.normpath(config.data), PROGRESS_FOLDER)
        disk.makedirs(folder)
        self.link = TransferContext(
            cluster_id=config.cluster_id,
            node=config.id,
            bucket=TokenBucket(config.transfer_bytes_per_s_max, now, threads),
            now=now,
            settings=TransferSettings(frame_bytes=config.transfer_frame_bytes),
            tls=tls.between_client if tls is not None else None,
            threads=threads,
            sockets=sockets,
        )
        self.fetcher = Fetcher(
            machine=machine,
            checkpointer=checkpointer,
            heaps=heaps,
            disk=disk,
            folder=folder,
            calls=self._calls,
            peers=self.peers,
            registry=registry,
            link=self.link,
            new_id=lambda: rng.randbytes(8).hex(),
            pause_apply=replica.pause_apply,
            is_invalid=lambda: replica.state_invalid,
            build=build,
        )
        self._source = StateSource(
            machine=machine,
            on_loop=self._calls,
            term_at=term_at,
            undo=checkpointer.storage.undo,
            threads=threads,
            is_invalid=lambda: replica.state_invalid,
        )

        def tell_failed(error: ssl.SSLError) -> None:
            if tls is not None:
                with suppress(RuntimeError):  # the loop has ended, and with it the node
                    loop.call_soon_threadsafe(lambda: tls.on_handshake_failed(error))

        self._server = TransferServer(
            split_address(config.bulk_listen, name="bulk_listen"),
            self._source,
            cluster_id=config.cluster_id,
            node=config.id,
            registry=registry,
            now=now,
            tls=tls.between_server if tls is not None else None,
            threads=threads,
            sockets=sockets,
            find_pages=PageFinder(machine=machine, heaps=heaps, on_loop=self._calls).find,
            on_handshake_failed=tell_failed,
            is_in_the_way=self._is_in_the_way,
        )

    def _is_in_the_way(self, checkpoint: PinnedCheckpoint) -> bool:
        return self._lacks_room() and checkpoint.changes != self._source.changes

    def incoming(self) -> tuple[Transfer | None, bool]:
        """The copy that this node is getting, and whether it is stuck."""
        tracked = self.fetcher.tracked
        with self.registry.lock:
            return (None, False) if tracked is None else (tracked.shown(), tracked.is_stuck)

    def keep_journal(self, spare_bytes: int) -> None:
        """Keeps the journal for followers that copy a state. Called a few times a second, with the free disk space
        that writes don't need."""
        followers = self._replica.peers() if self._replica.role == "leader" else []
        served = self._server.pins.receivers() if any(peer.installing for peer in followers) else set()
        index = self._kept_journal.first_needed(followers, served, spare_bytes=spare_bytes, now=self._now())
        if index != self._kept_from:
            self._kept_from = index
            self._replica.keep_journal(index)

    def start(self) -> None:
        self._server.start()

    def stop_serving(self) -> None:
        """Stops sending this node's state, because it is invalid. Receivers ask another node."""
        self._server.drop_all()
        self._source.forget()

    def drop_leftovers(self) -> None:
        """Drops an unfinished install, because this node has caught up without it."""
        self.fetcher.drop_leftovers()

    def stop(self) -> None:
        """Ends transfers in both directions. Received data is kept for the next start."""
        self.fetcher.stop()
        self._server.stop()

    def sample(self, metrics: Metrics) -> None:
        counters = self.registry.counters
        metrics.transfer_bytes["in"] = counters.received_bytes
        metrics.transfer_bytes["out"] = counters.sent_bytes
        metrics.snapshot_send_rate = self.registry.send_rate()
        metrics.counters["transfer_resent_bytes"] = counters.resent_bytes
        metrics.counters["transfer_resumes"] = counters.resumes
        metrics.counters["transfers_outrun"] = counters.outrun
        metrics.counters["stream_bytes_sent"] = counters.stream_bytes_sent
        metrics.counters["stream_bytes_received"] = counters.stream_bytes_received
        metrics.page_bytes.update(self.registry.page_bytes)
        metrics.raft_snap_save_failures += counters.snap_save_failures - self._failures_told
        self._failures_told = counters.snap_save_failures
        running = [row for row in self.registry.rows() if row.state not in ("done", "failed")]
        metrics.set("transfers_running", len(running))
        metrics.backups = {prefix: at_ms / 1000 for prefix, at_ms in self.registry.backed_up_ms.items()}
        limits = [row.limit_bytes_per_s for row in running if row.limit_bytes_per_s is not None]
        metrics.set("transfer_limit_bytes_per_s", min(limits, default=0))

    def peers(self) -> list[PeerAddress]:
        return [
            PeerAddress(peer.id, *split_address(peer.bulk, name=f"peers.{peer.id}.bulk"))
            for peer in self._addresses.others
        ]
