"""A node builds checkpoints for its peers while it continues to write, and never serves an invalid state."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from lastgood_server.cluster.transfer.loop_calls import LoopCalls
from lastgood_server.cluster.transfer.manifest import UNDO_CHUNK, encode_manifest
from lastgood_server.cluster.transfer.source import StateSource, Unavailable
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from tests.unit.cluster.transfer.nodes import WIDE, Receiver, Sender
from tests.unit.node.durable import DurableNode, same


@pytest.fixture
def here(tmp_path) -> DurableNode:
    made = DurableNode(str(tmp_path / "n"), [])
    made.apply(CreateSpaceOp("a"), now_ms=1)
    return made


def source_of(here: DurableNode, tmp_path, on_loop: Callable[[Callable[[], Any]], Any]) -> StateSource:
    return StateSource(machine=here.machine, on_loop=on_loop, term_at=lambda index: 1, undo=here.storage.undo)


def test_a_manifest_that_the_receiver_would_reject_is_not_served(here: DurableNode, tmp_path, monkeypatch) -> None:
    def manifest_bytes() -> int:
        return len(encode_manifest(source_of(here, tmp_path, lambda work: work()).choose(1).manifest))

    here.apply(Tx("a", [(0, memoryview(b"x"))]), now_ms=2)
    limit, nbytes = "lastgood_server.cluster.transfer.source.MANIFEST_BYTES_MAX", manifest_bytes()
    monkeypatch.setattr(limit, nbytes)
    assert manifest_bytes() == nbytes
    monkeypatch.setattr(limit, nbytes - 1)
    with pytest.raises(Unavailable, match=f"manifest has {nbytes} bytes.*delete snapshots"):
        manifest_bytes()


def test_checkpoint_retains_its_undo_records_but_not_later_ones(here: DurableNode, tmp_path) -> None:
    """The window turns over and a checkpoint is made between the freeze and the first look at the records."""

    def write_on() -> None:
        for _ in range(10):
            here.apply(Tx("a", [(0, memoryview(bytes(8_000)))]), now_ms=2)
        here.checkpoint()

    frozen, freezes = False, 0

    def on_loop(work: Callable[[], Any]) -> Any:
        nonlocal frozen, freezes
        if frozen:
            frozen = False
            write_on()
        found = work()
        if isinstance(found, tuple):
            frozen = True
            freezes += 1
        return found

    write_on()
    held = source_of(here, tmp_path, on_loop).choose(1)
    assert freezes == 1
    undo, sizes = here.storage.undo, []
    for _ in range(6):
        write_on()
        sizes.append(undo.bytes_allocated)
    assert max(sizes[3:]) <= max(sizes[:3])
    numbers = np.flatnonzero(held.manifest.chunks["purpose"] == UNDO_CHUNK).tolist()
    assert numbers and sum(map(len, held.chunks.read(numbers))) > 8_000
    held.undo_hold = None
    here.checkpointer.drop_dead_undo_segments()
    assert undo.bytes_allocated < sizes[-1]
    with pytest.raises(Unavailable):
        held.chunks.read(numbers)


async def test_a_large_transaction_is_read_and_written_in_several_ticks_of_the_loop(world, tmp_path, monkeypatch):
    """Its before-images are one blob, of up to 256 MiB: in one turn that took most of a second, on the leader too."""
    monkeypatch.setattr("lastgood_server.cluster.transfer.undo_reader.BYTES_PER_TICK", 10_000)
    monkeypatch.setattr("lastgood_server.cluster.transfer.state_wire.PIECE_BYTES_MAX", 10_000)
    monkeypatch.setattr("lastgood_server.node.undo.window.CHUNK_BYTES", 10_000)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("a"), now_ms=1)
    for fill in (b"a", b"b"):
        first.apply(Tx("a", [(0, memoryview(fill * 100_000))]), now_ms=2)
    read, written = [0], [0]

    def counted(log, name, turns, nbytes_of):
        call = getattr(log, name)

        def count(value):
            found = call(value)
            turns[-1] += nbytes_of(value, found)
            return found

        monkeypatch.setattr(log, name, count)

    class Calls(LoopCalls):
        def __call__(self, work):
            def turn():
                read.append(0)
                written.append(0)
                return work()

            return super().__call__(turn)

    calls = Calls(asyncio.get_running_loop())
    counted(first.storage.undo, "read", read, lambda position, record: len(record))
    sender, receiver = Sender(first, calls, world), Receiver(tmp_path / "second", calls, limits=WIDE)
    counted(receiver.node.storage.undo, "append", written, lambda record, position: len(record))
    await receiver.install(sender, 3)
    assert 5_000 < max(read) <= 10_000 and 5_000 < max(written) <= 10_000
    same(receiver.node, first)
    calls.close()


def test_invalidated_state_is_forgotten_without_blocking_and_never_served(here: DurableNode, tmp_path) -> None:
    """On the loop, for which whoever makes a state may be waiting."""
    source: StateSource | None = None
    forgotten = threading.Event()

    def on_loop(work: Callable[[], Any]) -> Any:
        if source is not None and not forgotten.is_set():
            loop = threading.Thread(target=lambda: (source.forget(), forgotten.set()), daemon=True)
            loop.start()
            loop.join(10)
        return work()

    source = source_of(here, tmp_path, on_loop)
    with pytest.raises(Unavailable, match="no valid state"):
        source.choose(1)
    assert forgotten.is_set(), "the loop waits for the lock, and its holder for the loop"
    again = source.choose(1)
    assert again is not None and source.choose(1) is again
    source.forget()
    assert source.choose(1) is not again
