"""Checkpoints that a sender keeps for its transfers, and when it lets them go.

A checkpoint keeps pages and undo records that the node has dropped since. So it is released when the receiver says that
it can't go on, when the transfer makes no progress, and when this node lacks room. That costs little: the receiver
keeps what it has, and asks for a newer state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import Threads
from lastgood_server.cluster.transfer.frames import GetManifest, TransferHello
from lastgood_server.cluster.transfer.registry import Tracked, TransferRegistry
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, StateSource
from lastgood_server.cluster.transfer.wire import TransferSocket

log = get_log("cluster.transfer")

STALL_S: Final = 60.0  # a checkpoint is kept for so long without progress …
WORK_S: Final = 600.0  # … or so long, while the receiver says by PING that it works
TIGHT_S: Final = 2.0  # and for so long in all if it takes room that this node lacks
# For a connected receiver these times double with each release, up to this factor. So a slow one ends all the same.
PATIENCE_MAX: Final = 256
LINGER_S: Final = 180.0  # a transfer without a connection counts as failed after this time


@dataclass(eq=False)
class PinnedTransfer:
    """Transfer as the sender knows it. Times are monotonic seconds."""

    tracked: Tracked  # its row in the list of transfers
    checkpoint: PinnedCheckpoint | None = None  # None after a release
    wires: list[TransferSocket] = field(default_factory=list)
    # Page size -> for each slot, a tag of the digest of the page that was sent from it.
    sent: dict[int, np.ndarray] = field(default_factory=dict)
    asked: set[tuple[int, int]] = field(default_factory=set)  # kind and checksum of the requests for `checkpoint`
    has_chunks: bool = False  # the receiver has all chunks of `checkpoint`
    patience: int = 1
    pinned_at: float = 0.0
    moved_at: float = 0.0
    pinged_at: float = -inf
    left_at: float = 0.0  # when the last connection ended


class Pins:
    """Checkpoints in use, by transfer. Any thread. `is_in_the_way(checkpoint)`: it keeps room that this node lacks."""

    def __init__(
        self,
        source: StateSource,
        registry: TransferRegistry,
        now: Callable[[], float],
        threads: Threads,
        is_in_the_way: Callable[[PinnedCheckpoint], bool],
    ) -> None:
        self.now = now
        self._source = source
        self._registry = registry
        self._is_in_the_way = is_in_the_way
        self._lock = threads.lock()
        self._kept: dict[str, PinnedTransfer] = {}
        self._choosing: list[str] = []  # nodes that wait for a checkpoint
        # New checkpoint that no transfer uses yet, and when it was made. Making it may take a minute, and the receiver
        # may be disconnected meanwhile.
        self._unclaimed: tuple[PinnedCheckpoint, float] | None = None

    def receivers(self) -> set[str]:
        """Nodes for which a checkpoint is being made, or is kept while they are connected."""
        with self._lock:
            served = [kept for kept in self._kept.values() if kept.checkpoint is not None and kept.wires]
            return {*self._choosing, *(kept.tracked.row.peer or "" for kept in served)}

    def known_to(self, asked: GetManifest) -> PinnedCheckpoint | None:
        """Returns the checkpoint whose manifest the receiver has, if a transfer still uses it."""
        with self._lock:
            used = (kept.checkpoint for kept in self._kept.values() if kept.checkpoint is not None)
            return next((checkpoint for checkpoint in used if checkpoint.is_known_to(asked)), None)

    def choose(self, node: str, index_min: int, spaces: bytes, *, in_blocks: bool = False) -> PinnedCheckpoint:
        """Returns the newest checkpoint for `node`, as `StateSource.choose` does. Raises Unavailable."""
        with self._lock:
            self._choosing.append(node)
        try:
            made = self._source.choose(index_min, spaces, in_blocks=in_blocks)
            self._unclaimed = made, self.now()
            return made
        finally:
            with self._lock:
                self._choosing.remove(node)

    def keep(
        self, hello: TransferHello, wire: TransferSocket, checkpoint: PinnedCheckpoint, known: bool
    ) -> PinnedTransfer:
        """Keeps `checkpoint` for a transfer. `known`: the receiver already has a manifest."""
        with self._lock:
            tracked = self._registry.start(hello.transfer, purpose=hello.purpose, direction="out", peer=hello.node)
            kept = self._kept.setdefault(hello.transfer, PinnedTransfer(tracked))
            if kept.checkpoint is not checkpoint:
                self._unpin(kept)
                kept.checkpoint, kept.asked, kept.has_chunks = checkpoint, set(), False
                kept.pinned_at = kept.moved_at = self.now()
            again = known or bool(kept.wires) or tracked.row.done_bytes > 0
            if wire not in kept.wires:
                kept.wires.append(wire)
            if self._unclaimed is not None and self._unclaimed[0] is checkpoint:
                self._unclaimed = None
        tracked.doing = f"{hello.node} is not requesting pages; see that node's transfer list for the reason"
        tracked.update(state="running", reason=None, resumes=tracked.row.resumes + again)
        self._registry.event("transfer.resumed" if again else "transfer.started", tracked)
        return kept

    def got_chunks(self, kept: PinnedTransfer) -> None:
        """Notes that the receiver has all chunks. Undo records are let go when no receiver needs them."""
        with self._lock:
            kept.has_chunks, checkpoint = True, kept.checkpoint
            users = [one for one in self._kept.values() if one.checkpoint is checkpoint]
            if checkpoint is not None and all(one.has_chunks for one in users):
                checkpoint.shared, checkpoint.undo_hold = False, None

    def leave(self, kept: PinnedTransfer, wire: TransferSocket, reason: str) -> None:
        """Ends one connection of a transfer. The checkpoint stays for the next one."""
        with self._lock:
            kept.wires.remove(wire)
            kept.left_at = self.now()
            if not kept.wires and kept.checkpoint is not None:
                kept.tracked.update(state="retrying", reason=f"the connection has ended: {reason}")

    def finish(self, kept: PinnedTransfer) -> None:
        """Ends a transfer whose receiver has everything."""
        with self._lock:
            self._end(kept, "done")

    def release(self, kept: PinnedTransfer, reason: str) -> None:
        """Releases the checkpoint of a transfer, and closes its connections. It may go on with a newer one."""
        with self._lock:
            self._release(kept, reason)

    def clear(self, reason: str) -> None:
        """Releases everything, and ends all transfers as failed."""
        with self._lock:
            self._unclaimed = None
            for kept in list(self._kept.values()):
                kept.tracked.update(reason=reason)
                self._unpin(kept)
                kept.tracked.finish("failed")
            self._kept.clear()

    def sweep(self) -> None:
        """Releases checkpoints whose time is over."""
        with self._lock:
            now, unclaimed = self.now(), self._unclaimed
            if unclaimed and now - unclaimed[1] > (TIGHT_S if self._is_in_the_way(unclaimed[0]) else STALL_S):
                unclaimed[0].shared, self._unclaimed = False, None
            for kept in list(self._kept.values()):
                if reason := self._overdue(kept, now):
                    log.warning("transfer.released", peer=kept.tracked.row.peer, reason=reason)
                    kept.patience = min(2 * kept.patience, PATIENCE_MAX)
                    self._release(kept, reason)
                if not kept.wires and now - kept.left_at > LINGER_S:
                    self._end(kept, "failed")

    def _overdue(self, kept: PinnedTransfer, now: float) -> str | None:
        """Why the checkpoint of a transfer has to go; None if it may stay."""
        if kept.checkpoint is None:
            return None
        patience, since = (kept.patience, kept.pinned_at) if kept.wires else (1, kept.left_at)
        works = kept.wires and now - kept.pinged_at < STALL_S
        if now - kept.moved_at > patience * (WORK_S if works else STALL_S):
            return f"no progress for {now - kept.moved_at:.0f} s"
        if now - since > patience * TIGHT_S and self._is_in_the_way(kept.checkpoint):
            return "this node needs the disk space that the transfer's snapshot occupies"
        return None

    def _release(self, kept: PinnedTransfer, reason: str) -> None:
        self._unpin(kept)
        kept.tracked.update(state="waiting", reason=reason)
        for wire in kept.wires:
            wire.close()

    def _unpin(self, kept: PinnedTransfer) -> None:
        if kept.checkpoint is not None:
            kept.checkpoint.shared, kept.checkpoint = False, None

    def _end(self, kept: PinnedTransfer, state: str) -> None:
        self._unpin(kept)
        if self._kept.get(kept.tracked.row.id) is kept:
            del self._kept[kept.tracked.row.id]
            kept.tracked.finish(state)
            self._registry.event("transfer.finished", kept.tracked)
