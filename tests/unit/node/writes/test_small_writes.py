"""The fast path for small transactions produces the same results as the general path."""

from random import Random

import pytest

import lastgood_server.node.writes.small_writes
from lastgood.api.operation import Author
from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.log.commands import (
    Authored,
    CreateSpaceOp,
    OpenSessionOp,
    RollbackOp,
    SessionRequestId,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.writes.small_writes import is_small
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything

PAGE = 4096


def some_tx(rng: Random, space, ident: SessionRequestId | None = None) -> Tx:
    """What `is_small` is asked for, and what is nearly that."""
    writes = []
    for _ in range(rng.choice([0, 1, 1, 2, 2, 3, 8, 9])):
        offset = rng.choice([0, 0, 1, PAGE - 3, PAGE, rng.randrange(40 * PAGE), 255 * PAGE, 256 * PAGE])
        writes.append((offset, memoryview(rng.randbytes(rng.choice([1, 2, 3, 90, PAGE])))))
    end = max((offset + len(block) for offset, block in writes), default=0)
    shorter = max(0, space.size - rng.randrange(1, 400))
    return Tx(
        space.name,
        writes,
        ident,
        size=rng.choice(
            [None, None, end, space.size, max(end, space.size), max(end, space.size) + 5_000, shorter, shorter]
        ),
        lvc=rng.choice([None, space.lvc, space.lvc, space.lvc + 1]),
        epoch=rng.choice([None, space.epoch, space.epoch, space.epoch + 1]),
        tx_id=rng.choice([None, None, "mine", "", "x" * 128, "x" * 129]),
    )


@pytest.mark.parametrize("seed", slow_after(2, range(20)))
def test_fast_and_general_paths_produce_the_same_state(tmp_path, monkeypatch, seed):
    """Alone and with others in an entry, some of them twice; undo windows reach each of their bounds."""
    rng, small, seq = Random(seed), 0, 0
    level = LEVEL if seed % 4 < 2 else 1
    short, long = (DurableNode(str(tmp_path / name), [], level=level) for name in ("short", "long"))
    short.machine.registry.spaces.objects_max = seed % 3
    for node in (short, long):
        if seed % 2:
            node.machine.registry.set_limits(StateLimits(undo_records_max=30, undo_bytes_total=200_000))
        node.apply(OpenSessionOp(), now_ms=0)
        policy = {"undo_bytes": 60_000, "lvc_delta": 12}
        node.apply(*[CreateSpaceOp(name, policy=policy) for name in ("room", "hall")], now_ms=0)
    for number in range(200):
        operations = []
        for _ in range(rng.choice([1, 1, 2, 9])):
            registry = long.machine.registry
            space = registry.by_name[rng.choice(["room", "room", "room", "hall"])]
            seq += rng.choice([0, 1, 1, 1, 1])
            ident = SessionRequestId(1, max(1, seq), max(1, seq - 20)) if rng.random() < 0.8 else None
            operations.append(some_tx(rng, space, ident))
            small += is_small(space, operations[-1], registry.limits, registry.level)
        if rng.random() < 0.05:
            space = long.machine.registry.by_name["room"]
            other = rng.choice([TakeSnapshotsOp(["room"]), RollbackOp("room", to_lvc=max(0, space.lvc - 3))])
            operations.insert(rng.randrange(len(operations) + 1), other)
        results = [short.apply(*operations, now_ms=number)]
        with monkeypatch.context() as patches:
            patches.setattr(lastgood_server.node.writes.small_writes, "is_small", lambda *asked: False)
            results.append(long.apply(*operations, now_ms=number))
        assert results[0] == results[1]
        short.machine.registry.spaces.pack_oldest()
    assert everything(short) == everything(long)
    assert small > 50


@pytest.mark.parametrize("small", [True, False])
def test_shrinking_state_logs_only_the_truncated_bytes(tmp_path, monkeypatch, small):
    """Every state is there again, by reading and by going back, and a save counts some hundred bytes."""
    if not small:
        monkeypatch.setattr(lastgood_server.node.writes.small_writes, "is_small", lambda *asked: False)
    rng, states = Random(7), [b""]
    node = DurableNode(str(tmp_path), [], limits=StateLimits())
    node.apply(CreateSpaceOp("room"), now_ms=0)
    machine = node.machine
    for number in range(200):
        state = rng.randbytes(rng.randrange(1, 600) + PAGE * (number % 50 == 49))
        start = rng.randrange(len(state))
        kept = states[-1][:start].ljust(start, b"\0")
        node.apply(Tx("room", [(start, memoryview(state[start:]))], size=len(state)), now_ms=number)
        states.append(kept + state[start:])
    window = machine.registry.by_name["room"].window
    assert len(window.retained) == 3  # those that cut a whole page off
    assert window.bytes - window.retained_bytes < 200 * 1_000
    node.checkpoint()
    for lvc, state in enumerate(states):
        assert machine.read("room", 0, None, at_lvc=lvc).data == state
    rows = machine.wal("room", limit=1_000)
    assert [row.log_seq for row in rows] == [*range(1, 401)]
    assert {(row.kind, row.before is None) for row in rows} == {("write", False), ("size", True)}
    for lvc in (199, 120, 3):
        node.apply(RollbackOp("room", to_lvc=lvc), now_ms=1_000)
        assert machine.read("room", 0, None).data == states[lvc]


@pytest.mark.parametrize("seed", range(3))
def test_history_of_shrinking_states_survives_a_power_cut(tmp_path, seed):
    """Before, during and after a checkpoint: the undo log is cut back to it, and made again from the journal."""
    rng, states, log, disk = Random(seed), [b""], [], SimDisk(seed)
    options = {"disk": disk, "checkpoint_directory": str(tmp_path), "limits": StateLimits()}
    node = DurableNode("/n", log, **options)
    node.apply(CreateSpaceOp("room"), now_ms=0)
    for number in range(150):
        state = rng.randbytes(rng.randrange(1, 900))
        node.apply(Tx("room", [(0, memoryview(state))], size=len(state)), now_ms=number)
        states.append(state)
        if rng.random() < 0.1:
            node.checkpointer.start()
        if rng.random() < 0.1:
            node.work()
        if rng.random() < 0.1:
            disk.power_cut()
            disk.restart(keep=0.5, torn=0.5)
            node.close()
            node = DurableNode("/n", log, **options)
    assert [node.machine.read("room", 0, None, at_lvc=lvc).data for lvc in range(len(states))] == states


def test_long_entry_of_small_writes_yields_to_the_event_loop(tmp_path):
    node, outcomes = DurableNode(str(tmp_path), []), []
    node.apply(CreateSpaceOp("room"), now_ms=0)
    writes = [Tx("room", [(0, memoryview(b"x"))]) for _ in range(200)]
    assert [len(outcomes) for _ in node.machine.applier.run(writes, outcomes)] == [64, 128, 192]


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize(("offsets", "program"), [([], "game"), ([256 * PAGE], None)])
def test_an_automatic_snapshot_at_level_5_has_the_author_of_that_release(tmp_path, is_packed, offsets, program):
    node = DurableNode(str(tmp_path), [], level=5)
    node.apply(CreateSpaceOp("room", policy={"lvc_delta": 1}), Tx("room", [(0, b"abc")]), now_ms=0)
    node.apply(TakeSnapshotsOp(["room"]), now_ms=0)
    if is_packed:
        node.checkpoint()
    writes, by = [(offset, b"x") for offset in offsets], Authored(Author(None, "game", "here"), None)
    node.apply(Tx("room", writes, by, size=None if writes else 3), now_ms=0)
    body = node.machine.events(0)[-1].body
    assert (body["reason"], body.get("program")) == ("lvc_delta", program)
