"""A sender pins a checkpoint only while the transfer makes progress and disk space allows it."""

import weakref

import pytest

from lastgood_server.cluster.threads import REAL_THREADS
from lastgood_server.cluster.transfer.frames import TransferHello
from lastgood_server.cluster.transfer.pins import (
    BUSY_STALL_TIMEOUT_S,
    DISK_FULL_HOLD_S,
    RECONNECT_TIMEOUT_S,
    STALL_TIMEOUT_S,
    CheckpointPins,
)
from lastgood_server.cluster.transfer.source import StateSource
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from tests.unit.cluster.transfer.nodes import new_registry
from tests.unit.node.durable import DurableNode


class Wire:
    closed = False

    def close(self):
        self.closed = True


class Sender:
    """The pins of a node, under a clock that moves by hand."""

    def __init__(self, folder):
        self.node, self.time, self.tight = DurableNode(str(folder), []), 0.0, False
        self.node.apply(CreateSpaceOp("s"), now_ms=1)
        self.write()
        source = StateSource(
            machine=self.node.machine, on_loop=lambda work: work(), term_at=lambda index: 1, undo=self.node.storage.undo
        )
        self.pins = CheckpointPins(
            source,
            new_registry(),
            lambda: self.time,
            REAL_THREADS,
            lambda checkpoint: self.tight and checkpoint.change_counters != source.change_counters,
        )

    def write(self):
        self.node.apply(Tx("s", [(0, b"x")]), now_ms=2)

    def connect(self, transfer="t"):
        checkpoint, wire = self.pins.choose("n2", 1, b""), Wire()
        kept = self.pins.pin(TransferHello("c", "n2", transfer, "install"), wire, checkpoint, False)
        return kept, wire, weakref.ref(checkpoint)

    def wait(self, seconds):
        self.time += seconds
        self.pins.sweep()


@pytest.fixture
def sender(tmp_path):
    return Sender(tmp_path)


@pytest.mark.parametrize(("pings", "seconds"), [(False, STALL_TIMEOUT_S), (True, BUSY_STALL_TIMEOUT_S)])
def test_checkpoint_is_released_without_progress(sender, pings, seconds):
    kept, wire, state = sender.connect()
    for _ in range(int(seconds)):
        kept.pinged_at = sender.time if pings else kept.pinged_at
        sender.wait(1)
    assert state() is not None and sender.pins.receivers() == {"n2"}
    sender.wait(1)
    assert state() is None and wire.closed and not sender.node.storage.undo.pinned_segments
    assert (kept.list_entry.row.state, kept.list_entry.row.reason) == (
        "waiting",
        f"no progress for {seconds + 1:.0f} s",
    )
    sender.pins.disconnect(kept, wire, "closed")
    sender.wait(RECONNECT_TIMEOUT_S + 1)
    assert kept.list_entry.row.state == "failed"


def test_full_disk_releases_outdated_checkpoints_after_increasing_delays(sender):
    """So a copy ends even if the disk stays tight."""
    sender.tight = True
    _, _, state = sender.connect()
    sender.wait(10 * DISK_FULL_HOLD_S)
    assert state() is not None  # nothing has changed, so it takes no room
    sender.write()
    sender.wait(0)
    assert state() is None
    _, _, state = sender.connect()
    sender.write()
    sender.wait(2 * DISK_FULL_HOLD_S)
    assert state() is not None
    sender.wait(1)
    assert state() is None


def test_released_checkpoint_is_not_shared_again(sender):
    (first, _, state), (_, _, shared) = sender.connect("a"), sender.connect("b")
    assert state() is shared()
    sender.write()
    sender.pins.release(first, "no room")
    assert sender.connect("a")[2]().manifest.index > state().manifest.index


def test_undo_records_are_released_when_all_receivers_have_them(sender):
    (first, _, _), (second, _, _) = sender.connect("a"), sender.connect("b")
    sender.pins.record_chunks_received(first)
    assert sender.node.storage.undo.pinned_segments
    sender.pins.record_chunks_received(second)
    assert not sender.node.storage.undo.pinned_segments


def test_unclaimed_checkpoint_is_reused_until_it_expires(sender):
    made = weakref.ref(sender.pins.choose("n2", 1, b""))
    sender.write()
    assert sender.pins.choose("n2", 1, b"") is made()
    sender.wait(STALL_TIMEOUT_S + 1)
    assert made() is None
