"""A sender and a receiver of snapshot transfers, each with a real state machine and storage."""

import asyncio
import random
import time

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.transfer.fetcher import Fetcher
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.cluster.transfer.source import StateSource
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.undo.record import stored_pieces
from lastgood_server.wal.frame import FRAME_HEADER_BYTES
from tests.unit.cluster.transfer.conftest import PATIENT
from tests.unit.node.durable import LIMITS, DurableNode, no_fault

WIDE = StateLimits(undo_bytes_total=1 << 30, undo_records_max=10_000)  # windows as large as their policies say


def new_registry():
    return TransferRegistry(now=time.monotonic, wall_ms=lambda: 0, emit=lambda kind, facts: None)


class Sender:
    """Serves a DurableNode, whose thread is the loop's."""

    def __init__(self, node, calls, world):
        self.source = StateSource(machine=node.machine, on_loop=calls, term_at=lambda index: 1, undo=node.storage.undo)
        self.server = world.serve(self.source)
        self.registry = self.server.registry
        self.peer = PeerAddress("n1", *self.server.address)


class Receiver:
    def __init__(self, folder, calls, log=None, fault=no_fault, limits=LIMITS, rate=0, purpose="install"):
        # A new member has no entries of its own. It gets the feature level from the sender.
        self.node = DurableNode(str(folder), log if log is not None else [], fault=fault, limits=limits, level=1)
        self.registry = new_registry()
        self.peers = []
        self.is_invalid = False
        rate_limiter = TokenBucket(rate, time.monotonic)
        self.fetcher = Fetcher(
            machine=self.node.machine,
            checkpointer=self.node.checkpointer,
            heaps=self.node.heaps,
            disk=self.node.disk,
            directory=str(folder),
            calls=calls,
            peers=lambda: self.peers,
            registry=self.registry,
            context=TransferContext("c", "n2", rate_limiter, time.monotonic, PATIENT, purpose=purpose),
            is_invalid=lambda: self.is_invalid,
            new_id=lambda: f"t{random.randrange(1 << 30)}",
        )

    async def install(self, sender, index):
        self.peers, index = [sender.peer], max(index, self.node.machine.applied_index + 1)
        base = await asyncio.wait_for(self.fetcher.fetch(Base(index, 1, index - 1, 1, b""), "n1"), 60)
        self.node.log.clear()
        return base


def assert_only_windows_live(node):
    """Nothing of an install that came to nothing is kept in the undo log."""
    blobs = node.machine.registry.undo_index.blobs.values()
    assert node.storage.undo.live_bytes == sum(
        FRAME_HEADER_BYTES + size for blob in blobs for _, size in stored_pieces(blob.pieces)
    )
