"""Tracks the checkpoints that a sender pins for its snapshot transfers, and decides when to release them.

An outgoing transfer is in one of these states:

- running: it has a checkpoint and a connection.
- retrying: its connections have ended, and its checkpoint stays pinned for the next one.
- waiting: its checkpoint was released.
- done or failed: it is no longer tracked here.

A pinned checkpoint occupies pages and undo records that the node would otherwise free. It is therefore released if the
receiver reports that it cannot continue, if the transfer makes no progress, or if this node runs out of disk space.
This costs little, because the receiver keeps its data and requests a newer state.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import Threads
from lastgood_server.cluster.transfer.frames import SAVE_PURPOSE, GetManifest, TransferHello
from lastgood_server.cluster.transfer.registry import Tracked, TransferRegistry
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, StateSource
from lastgood_server.cluster.transfer.wire import TransferSocket

log = get_log("cluster.transfer")

STALL_TIMEOUT_S: Final = 60.0  # A checkpoint is released after this long without progress.
BUSY_STALL_TIMEOUT_S: Final = 600.0  # This limit applies instead while the receiver is sending PING frames.
DISK_FULL_HOLD_S: Final = 2.0  # This limit applies despite progress if the node needs the checkpoint's disk space.
# For a connected receiver, the limits double after each timeout, up to this factor, so that a slow one still finishes.
TIMEOUT_FACTOR_MAX: Final = 256
RECONNECT_TIMEOUT_S: Final = 180.0  # A transfer fails after this long without a connection.


@dataclass(eq=False)
class PinnedTransfer:
    """The sender's state of one transfer. Times are in seconds of a monotonic clock."""

    list_entry: Tracked  # its entry in the list of transfers
    checkpoint: PinnedCheckpoint | None = None  # None after a release
    connections: list[TransferSocket] = field(default_factory=list)
    # For each page size and slot, 32 bits of the digest of the page that was last sent from it. They identify resent
    # pages.
    sent_digest_prefixes: dict[int, np.ndarray] = field(default_factory=dict)
    seen_requests: set[tuple[int, int]] = field(default_factory=set)  # the kind and CRC of each request
    receiver_has_chunks: bool = False  # whether the receiver has all metadata and undo records of `checkpoint`
    timeout_factor: int = 1
    pinned_at: float = 0.0
    progressed_at: float = 0.0
    pinged_at: float = -inf
    disconnected_at: float = 0.0  # when the last connection ended


class CheckpointPins:
    """Holds the checkpoint of each outgoing transfer. It is thread-safe.

    `occupies_needed_space` returns whether a checkpoint holds disk space that this node needs.
    """

    def __init__(
        self,
        source: StateSource,
        registry: TransferRegistry,
        now: Callable[[], float],
        threads: Threads,
        occupies_needed_space: Callable[[PinnedCheckpoint], bool],
    ) -> None:
        self.now = now
        self._source = source
        self._registry = registry
        self._occupies_needed_space = occupies_needed_space
        self._lock = threads.lock()
        self._transfers: dict[str, PinnedTransfer] = {}  # by transfer ID
        self._waiting_nodes: list[str] = []  # nodes for which a checkpoint is being built
        # A new checkpoint that no transfer uses yet, and the time when it was built. Building it can take a minute,
        # during which the receiver may lose its connection.
        self._unclaimed_checkpoint: tuple[PinnedCheckpoint, float] | None = None

    def receivers(self) -> set[str]:
        """Returns the nodes that are waiting for a checkpoint, or have one and are connected."""
        with self._lock:
            active_transfers = [
                transfer
                for transfer in self._transfers.values()
                if transfer.checkpoint is not None and transfer.connections
            ]
            return {*self._waiting_nodes, *(transfer.list_entry.row.peer or "" for transfer in active_transfers)}

    def find_known_checkpoint(self, request: GetManifest) -> PinnedCheckpoint | None:
        """Returns the checkpoint whose manifest the receiver has, if a transfer still uses it."""
        with self._lock:
            checkpoints = (
                transfer.checkpoint for transfer in self._transfers.values() if transfer.checkpoint is not None
            )
            return next((checkpoint for checkpoint in checkpoints if checkpoint.is_known_to(request)), None)

    def choose(self, node: str, index_min: int, space_digests: bytes) -> PinnedCheckpoint:
        """Returns the newest checkpoint for `node`, as `StateSource.choose` does. Raises Unavailable."""
        with self._lock:
            self._waiting_nodes.append(node)
        try:
            checkpoint = self._source.choose(index_min, space_digests)
            self._unclaimed_checkpoint = checkpoint, self.now()
            return checkpoint
        finally:
            with self._lock:
                self._waiting_nodes.remove(node)

    def pin(
        self,
        hello: TransferHello,
        connection: TransferSocket,
        checkpoint: PinnedCheckpoint,
        receiver_has_manifest: bool,
    ) -> PinnedTransfer:
        """Pins `checkpoint` for a transfer, and registers the connection."""
        with self._lock:
            # A save uses the name of a member, but that member receives nothing.
            peer = hello.purpose if hello.purpose == SAVE_PURPOSE else hello.node
            list_entry = self._registry.start(hello.transfer, purpose=hello.purpose, direction="out", peer=peer)
            transfer = self._transfers.setdefault(hello.transfer, PinnedTransfer(list_entry))
            if transfer.checkpoint is not checkpoint:
                self._unpin(transfer)
                transfer.checkpoint = checkpoint
                transfer.seen_requests = set()
                transfer.receiver_has_chunks = False
                transfer.pinned_at = transfer.progressed_at = self.now()
            is_resumed = receiver_has_manifest or bool(transfer.connections) or list_entry.row.done_bytes > 0
            if connection not in transfer.connections:
                transfer.connections.append(connection)
            if self._unclaimed_checkpoint is not None:
                unclaimed_checkpoint, _ = self._unclaimed_checkpoint
                if unclaimed_checkpoint is checkpoint:
                    self._unclaimed_checkpoint = None
        list_entry.activity = f"{peer} is not requesting pages; see its transfer list or its output for the reason"
        list_entry.update(state="running", reason=None, resumes=list_entry.row.resumes + is_resumed)
        self._registry.emit_event("transfer.resumed" if is_resumed else "transfer.started", list_entry)
        return transfer

    def record_chunks_received(self, transfer: PinnedTransfer) -> None:
        """Records that the receiver has all chunks, and releases the undo records if no other receiver needs them."""
        with self._lock:
            transfer.receiver_has_chunks = True
            checkpoint = transfer.checkpoint
            sharing_transfers = [other for other in self._transfers.values() if other.checkpoint is checkpoint]
            if checkpoint is not None and all(other.receiver_has_chunks for other in sharing_transfers):
                checkpoint.is_shareable = False
                checkpoint.undo_hold = None

    def disconnect(self, transfer: PinnedTransfer, connection: TransferSocket, reason: str) -> None:
        """Removes a connection from a transfer. The checkpoint stays pinned for the next connection."""
        with self._lock:
            transfer.connections.remove(connection)
            transfer.disconnected_at = self.now()
            if not transfer.connections and transfer.checkpoint is not None:
                transfer.list_entry.update(state="retrying", reason=f"the connection has ended: {reason}")

    def finish(self, transfer: PinnedTransfer) -> None:
        """Ends a transfer whose receiver has everything."""
        with self._lock:
            self._finish_as(transfer, "done")

    def release(self, transfer: PinnedTransfer, reason: str) -> None:
        """Releases a transfer's checkpoint and closes its connections. The transfer can resume with a newer one."""
        with self._lock:
            self._release(transfer, reason)

    def clear(self, reason: str) -> None:
        """Releases everything, and ends all transfers as failed."""
        with self._lock:
            self._unclaimed_checkpoint = None
            for transfer in list(self._transfers.values()):
                transfer.list_entry.update(reason=reason)
                self._unpin(transfer)
                transfer.list_entry.finish("failed")
            self._transfers.clear()

    def sweep(self) -> None:
        """Releases the checkpoints that have timed out, and fails the transfers whose receivers have not returned."""
        with self._lock:
            now = self.now()
            if self._unclaimed_checkpoint is not None:
                checkpoint, built_at = self._unclaimed_checkpoint
                timeout_s = DISK_FULL_HOLD_S if self._occupies_needed_space(checkpoint) else STALL_TIMEOUT_S
                if now - built_at > timeout_s:
                    checkpoint.is_shareable = False
                    self._unclaimed_checkpoint = None
            for transfer in list(self._transfers.values()):
                if reason := self._release_reason(transfer, now):
                    log.warning("transfer.released", peer=transfer.list_entry.row.peer, reason=reason)
                    transfer.timeout_factor = min(2 * transfer.timeout_factor, TIMEOUT_FACTOR_MAX)
                    self._release(transfer, reason)
                if not transfer.connections and now - transfer.disconnected_at > RECONNECT_TIMEOUT_S:
                    self._finish_as(transfer, "failed")

    def _release_reason(self, transfer: PinnedTransfer, now: float) -> str | None:
        """Returns why a transfer's checkpoint must be released, or None if it may stay pinned."""
        if transfer.checkpoint is None:
            return None
        if transfer.connections:
            timeout_factor = transfer.timeout_factor
            hold_started_at = transfer.pinned_at
        else:
            timeout_factor = 1
            hold_started_at = transfer.disconnected_at
        is_receiver_busy = transfer.connections and now - transfer.pinged_at < STALL_TIMEOUT_S
        stall_timeout_s = BUSY_STALL_TIMEOUT_S if is_receiver_busy else STALL_TIMEOUT_S
        if now - transfer.progressed_at > timeout_factor * stall_timeout_s:
            return f"no progress for {now - transfer.progressed_at:.0f} s"
        has_hold_expired = now - hold_started_at > timeout_factor * DISK_FULL_HOLD_S
        if has_hold_expired and self._occupies_needed_space(transfer.checkpoint):
            return "this node needs the disk space that the transfer's snapshot occupies"
        return None

    def _release(self, transfer: PinnedTransfer, reason: str) -> None:
        self._unpin(transfer)
        transfer.list_entry.update(state="waiting", reason=reason)
        for connection in transfer.connections:
            connection.close()

    def _unpin(self, transfer: PinnedTransfer) -> None:
        if transfer.checkpoint is not None:
            transfer.checkpoint.is_shareable = False
            transfer.checkpoint = None

    def _finish_as(self, transfer: PinnedTransfer, state: str) -> None:
        self._unpin(transfer)
        if self._transfers.get(transfer.list_entry.row.id) is transfer:
            del self._transfers[transfer.list_entry.row.id]
            transfer.list_entry.finish(state)
            self._registry.emit_event("transfer.finished", transfer.list_entry)
