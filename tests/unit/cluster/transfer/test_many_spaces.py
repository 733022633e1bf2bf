"""A state of many spaces is frozen and read for a transfer in small parts: no tick of the loop grows with it."""

from __future__ import annotations

import pytest

import lastgood_server.node.state.freeze
import lastgood_server.node.state.freeze_ahead
from lastgood_server.cluster.transfer import bulk_client
from lastgood_server.cluster.transfer.bulk_client import FrameReader
from lastgood_server.cluster.transfer.frames import HEADER, Damaged, decode_header, encode_wait
from lastgood_server.cluster.transfer.source import StateSource
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from tests.unit.cluster.transfer.nodes import Receiver
from tests.unit.node.durable import DurableNode

SPACES = 60
PART = 4


class Turns:
    """The loop, as transfer threads see it. Counts what each turn images; one write comes between two turns."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.imaged: list[int] = []
        self.node: DurableNode | None = None
        image = lastgood_server.node.state.freeze._window_image  # of which each space's image has one
        monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "SPACES_AHEAD", PART)
        monkeypatch.setattr(
            lastgood_server.node.state.freeze, "_window_image", lambda *rest: self._count() or image(*rest)
        )

    def _count(self) -> None:
        if self.imaged:
            self.imaged[-1] += 1

    def __call__(self, work):
        if self.node is not None:
            self.node.apply(Tx(f"s{len(self.imaged) % SPACES}", [(0, b"between")]), now_ms=3)
        self.imaged.append(0)
        return work()


def filled(folder, entries: int = 3) -> DurableNode:
    made = DurableNode(str(folder), [])
    made.apply(*[CreateSpaceOp(f"s{number}") for number in range(SPACES)], now_ms=1)
    for entry in range(entries):
        made.apply(*[Tx(f"s{number}", [(0, b"%d" % entry)]) for number in range(SPACES)], now_ms=2)
    return made


def source_of(here, turns, folder):
    return StateSource(machine=here.machine, on_loop=turns, term_at=lambda index: 1, undo=here.storage.undo)


def test_who_serves_a_state_freezes_it_in_parts(tmp_path, monkeypatch):
    here, turns = filled(tmp_path / "n"), Turns(monkeypatch)
    turns.node = here
    held = source_of(here, turns, tmp_path).choose(1)
    assert sum(turns.imaged) >= SPACES and max(turns.imaged) <= 2 * PART  # the last part, and the freeze
    then = DurableNode(str(tmp_path / "then"), here.log[: held.manifest.index])
    assert held.manifest.digest == source_of(then, lambda work: work(), tmp_path).choose(1).manifest.digest


def test_who_fetches_a_state_freezes_its_own_in_parts(tmp_path, monkeypatch):
    turns = Turns(monkeypatch)
    receiver = Receiver(tmp_path / "n", turns, filled(tmp_path / "other").log)
    turns.imaged.clear()
    turns.node = receiver.node
    receiver.fetcher.freeze_local()
    assert sum(turns.imaged) >= SPACES and max(turns.imaged) <= 2 * PART


def test_undo_records_of_many_spaces_are_read_together(tmp_path, monkeypatch):
    """Each entry's once, though all spaces have some in it."""
    here, turns = filled(tmp_path / "n"), Turns(monkeypatch)
    log, reads = here.machine.registry.book.log, []
    read = log.read
    monkeypatch.setattr(log, "read", lambda position: reads.append(position) or read(position))
    source_of(here, turns, tmp_path).choose(1)
    blobs = here.machine.registry.book.blobs.values()
    assert reads == [position for blob in blobs for position, _ in blob.pieces] and len(reads) == 3
    assert turns.imaged[-1] == 0 and turns.imaged[-2] > 0  # one call for all


class Waiting:
    """A connection on which these WAITs come, and the transfer that reads them."""

    def __init__(self, steps: list[int]) -> None:
        self._frames = [encode_wait(1, step) for step in steps]

    def await_bytes(self, wire):
        return bool(self._frames)

    def peer_works(self, nbytes):
        pass

    def receive_header(self):
        return decode_header(self._frames[0][: HEADER.size])

    def receive_body(self, header):
        return self._frames.pop(0)[HEADER.size :]

    @property
    def left(self):
        return len(self._frames)


def test_a_peer_that_gets_further_is_waited_for(monkeypatch):
    monkeypatch.setattr(bulk_client, "WAITS_MAX", 3)
    moving, stuck = Waiting([step // 3 for step in range(40)]), Waiting([7] * 40)
    FrameReader(moving, moving).run()
    assert moving.left == 0
    with pytest.raises(Damaged):
        FrameReader(stuck, stuck).run()
    assert stuck.left >= 35


def test_the_steps_of_a_source_go_up_while_it_works(tmp_path, monkeypatch):
    """With each part of the freeze, each leaf and each call for undo records."""
    here, seen = filled(tmp_path / "n"), []
    source = source_of(here, lambda work: seen.append(source.steps) or work(), tmp_path)
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "SPACES_AHEAD", PART)
    source.choose(1)
    assert len(set(seen)) == len(seen) >= SPACES // PART and seen[-1] > SPACES
