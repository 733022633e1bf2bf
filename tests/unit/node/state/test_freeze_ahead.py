"""Capturing images in advance, while entries are applied, produces the same checkpoint as a single freeze."""

import gc
from collections.abc import Iterator
from random import Random

import pytest

import lastgood_server.node.state.freeze
import lastgood_server.node.state.freeze_ahead
from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    Key,
    OpenSessionOp,
    SessionRequestId,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import FAIR_EVICTION
from lastgood_server.node.pages.heap import COLLECT_BATCH_LEAVES
from lastgood_server.node.state import idempotency
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, Looks, everything, same


@pytest.fixture(autouse=True)
def little_at_a_time(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for part in ("SPACES_AHEAD", "ROWS_PER_TICK"):
        monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, part, 1)
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "ROWS_PER_TICK_BY_TABLE", {})
    yield


@pytest.mark.parametrize("seed", slow_after(1, range(6)))
def test_prepared_checkpoint_restores_the_same_state_as_replay(tmp_path, seed):
    """Parts of the freeze at random moments, entries between them, checkpoints, audits and restarts."""
    random_log = RandomLog(seed).start()
    log = []
    rng = Random(seed)
    here = DurableNode(str(tmp_path / "n"), log)
    for _ in range(150):
        random_log.step(here)
        while rng.random() < 0.6 and here.machine.prepare_freeze():
            pass
        if rng.random() < 0.12:
            here.checkpoint()
        if rng.random() < 0.05:
            here.machine.freeze(whole=True)
        if rng.random() < 0.05:
            here.close()
            here = DurableNode(str(tmp_path / "n"), log)
    here.checkpoint()
    here.close()
    here = DurableNode(str(tmp_path / "n"), log)
    assert here.replayed == 0
    same(here, DurableNode(str(tmp_path / "fresh"), list(log)))


@pytest.mark.parametrize("seed", slow_after(1, range(4)))
def test_prepared_whole_freeze_contains_the_current_state(tmp_path, seed):
    """Whatever was written, made ahead for checkpoints, frozen and audited since its images were made."""
    random_log = RandomLog(seed).start()
    rng = Random(seed)
    here = DurableNode(str(tmp_path / "n"), [])
    for _ in range(120):
        random_log.step(here)
        if rng.random() < 0.5:
            here.machine.prepare_freeze(whole=True)
        if rng.random() < 0.3:
            here.machine.prepare_freeze()
        if rng.random() < 0.05:
            here.checkpoint()
    expected = everything(here)
    here.machine.restore(here.machine.freeze(whole=True))
    assert everything(here) == expected


def test_changed_sessions_and_shortened_windows_are_captured_in_advance(tmp_path, monkeypatch):
    here = DurableNode(
        str(tmp_path / "n"), [], level=FAIR_EVICTION - 1
    )  # one space can evict the records of all others
    here.apply(*[CreateSpaceOp(f"s{number}") for number in range(20)], now_ms=1)
    here.apply(*[Tx(f"s{number}", [(0, b"x")]) for number in range(20)], now_ms=1)
    here.apply(*[OpenSessionOp() for _ in range(20)], now_ms=1)
    here.checkpoint()
    here.apply(CreateSpaceOp("large", policy={"undo_bytes": 1 << 20}), now_ms=2)
    for _ in range(4):
        here.apply(Tx("large", [(0, bytes(30_000))]), now_ms=2)  # so the records of all others go
    here.apply(*[Tx("large", [(0, b"x")], ident=SessionRequestId(number, 1, 1)) for number in range(1, 21)], now_ms=2)
    while here.machine.prepare_freeze():
        pass
    made: list[int] = []
    for module, image in ((lastgood_server.node.state.freeze, "_space_image"), (idempotency, "SessionImage")):
        of = getattr(module, image)
        monkeypatch.setattr(module, image, lambda *a, of=of: made.append(1) or of(*a))
    frozen = here.machine.freeze()
    assert len(made) <= 2 and len(frozen.spaces) == 21 and len(frozen.tables["session"].rows) == 20


def test_preparation_ends_despite_continuous_changes(tmp_path, monkeypatch):
    """After as many turns as it may need for what there was, and some more."""
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "TICK_BUDGET_MIN", 3)
    here = DurableNode(str(tmp_path / "n"), [])
    here.apply(*[CreateSpaceOp(f"s{number}") for number in range(20)], now_ms=1)
    turns = 0
    while here.machine.prepare_freeze():
        turns += 1
        here.apply(*[Tx(f"s{number}", [(0, b"x")]) for number in range(20)], now_ms=2)
    assert 20 <= turns <= 3 + 2 * 20
    assert len(here.machine.freeze().spaces) == 20


def test_object_changed_after_capture_is_captured_again(tmp_path):
    log: list[bytes] = []
    here = DurableNode(str(tmp_path / "n"), log)
    here.apply(*[CreateSpaceOp(name, ident=Key(f"make {name}", b"f")) for name in "abcd"], now_ms=1)
    here.apply(*[Tx(name, [(0, b"first")]) for name in "abcd"], now_ms=2)
    while here.machine.prepare_freeze():
        pass
    here.apply(Tx("a", [(0, b"second")]), DeleteSpaceOp("b"), CreateSpaceOp("e"), now_ms=3)
    here.apply(Tx("c", [(0, b"other")], ident=Key("late", b"f")), now_ms=4)
    expected = everything(here)
    here.checkpoint()
    here.close()
    here = DurableNode(str(tmp_path / "n"), log)
    assert here.replayed == 0 and everything(here) == expected


def test_key_that_expires_after_capture_is_recorded_as_deleted(tmp_path):
    log: list[bytes] = []
    here = DurableNode(str(tmp_path / "n"), log)
    here.apply(CreateSpaceOp("a", ident=Key("one", b"f")), now_ms=1_000)
    here.checkpoint()
    here.apply(Tx("a", [(0, b"x")], ident=Key("two", b"f")), now_ms=1_001)
    while here.machine.prepare_freeze():
        pass
    here.apply(Tick(), now_ms=100_000)
    frozen = here.machine.freeze()
    assert frozen.tables["key"] == ({}, {"one", "two"})


def test_each_tick_captures_a_bounded_number_of_images(tmp_path, monkeypatch):
    """However much has changed; the freeze after it has no more to do than any other turn."""
    here = DurableNode(str(tmp_path / "n"), [])
    here.apply(*[CreateSpaceOp(f"s{number}", ident=Key(f"k{number}", b"f")) for number in range(40)], now_ms=1)
    made: list[int] = []
    image, key_image = lastgood_server.node.state.freeze.pack, idempotency.IdempotencyKeyImage
    monkeypatch.setattr(lastgood_server.node.state.freeze, "pack", lambda *a: made.append(1) or image(*a))
    monkeypatch.setattr(idempotency, "IdempotencyKeyImage", lambda *a: made.append(1) or key_image(*a))
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "SPACES_AHEAD", 7)
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "ROWS_PER_TICK", 7)
    turns = []
    more = True
    while more:
        made.clear()
        more = here.machine.prepare_freeze()
        turns.append(len(made))
    made.clear()
    frozen = here.machine.freeze()
    assert max([*turns, len(made)]) <= 14 and sum(turns) + len(made) == 80
    assert len(frozen.spaces) == 40 and len(frozen.tables["key"].rows) == 40


def test_whole_freeze_captures_blob_locations_in_batches(tmp_path, monkeypatch):
    """After weeks of one small write an entry there are a million, and the leader may be who is asked for the state."""
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "ROWS_PER_TICK_BY_TABLE", {"blob": 7})
    here = DurableNode(str(tmp_path / "n"), [])
    here.apply(*map(CreateSpaceOp, "abcd"), now_ms=1)
    for number in range(60):
        here.apply(Tx("abcd"[number % 4], [(number, b"x")]), now_ms=1)
    book = here.machine.registry.undo_index
    looks = book.blobs = Looks(book.blobs)
    turns = []
    more = True
    while more:
        here.apply(Tx("a", [(0, b"y")]), now_ms=1)  # the oldest record of a full window goes for it
        before = looks.count
        more = here.machine.prepare_freeze(whole=True)
        turns.append(looks.count - before)
    before = looks.count
    frozen = here.machine.freeze(whole=True)
    assert max([*turns, looks.count - before]) <= 7 + 2
    assert frozen.blobs == {number: blob.pieces for number, blob in looks.items()}


def test_garbage_collector_does_not_track_blobs(tmp_path):
    """At a million of them it would take so long that a leader loses its office."""
    here = DurableNode(str(tmp_path / "n"), [])
    here.apply(CreateSpaceOp("a"), now_ms=1)
    here.apply(Tx("a", [(0, b"x")]), now_ms=1)
    for _ in range(2):  # it forgets tuples of numbers as it meets them, those around them the next time
        gc.collect()
    (blob,) = here.machine.registry.undo_index.blobs.values()
    assert not gc.is_tracked(blob) and not gc.is_tracked(blob.later_pieces)


def test_slots_of_released_leaves_are_freed_in_batches(tmp_path):
    """Of a few thousand that a checkpoint let go no entry takes more than a part, and an entry that needs them all gets
    them."""
    here = DurableNode(str(tmp_path / "n"), [])
    here.apply(CreateSpaceOp("a"), now_ms=1)
    heap = here.machine.registry.by_name["a"].heap
    for _ in range(10 * COLLECT_BATCH_LEAVES):
        heap.pending_releases.append(bytearray(4096))
    heap.collect_some()
    assert len(heap.pending_releases) == 9 * COLLECT_BATCH_LEAVES
    heap.collect(heap.free_slots)
    assert len(heap.pending_releases) == 9 * COLLECT_BATCH_LEAVES
    heap.collect()
    assert not heap.pending_releases
