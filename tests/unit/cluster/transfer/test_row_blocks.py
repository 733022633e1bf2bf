"""Packed spaces are transferred as blocks of rows, between real state machines over real sockets."""

import random
from pathlib import Path

import pytest

from lastgood_server.cluster.transfer import row_blocks, state_wire
from lastgood_server.cluster.transfer.manifest import UNDO_CHUNK
from lastgood_server.cluster.transfer.row_blocks import BlockWire
from lastgood_server.cluster.transfer.source import StateSource
from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    RollbackOp,
    SetPolicyOp,
    TakeSnapshotsOp,
    Tx,
)
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after
from tests.unit.cluster.transfer.nodes import WIDE, Receiver, Sender, assert_only_windows_live
from tests.unit.node.durable import DurableNode, same


def new_node(folder, **options) -> DurableNode:
    return DurableNode(str(folder), [], **options)


def save(node, rng, numbers, nbytes=100, offset=0) -> None:
    for start in range(0, len(numbers), 50):
        some = numbers[start : start + 50]
        node.apply(*[Tx(f"s{number}", [(offset, rng.randbytes(nbytes))]) for number in some], now_ms=2)


def with_rooms(folder, count, nbytes=1_000) -> DurableNode:
    node = new_node(folder, limits=WIDE)
    node.apply(*[CreateSpaceOp(f"s{number}") for number in range(count)], now_ms=1)
    save(node, random.Random(1), range(count), nbytes)
    return node


def varied(folder) -> DurableNode:
    """Has every kind of row, and spaces that are not sent in blocks."""
    node, rng = with_rooms(folder, 40), random.Random(2)
    node.apply(CreateSpaceOp("empty"), CreateSpaceOp("wide", page_size=16_384), CreateSpaceOp("large"), now_ms=2)
    node.apply(Tx("wide", [(20_000, b"after a hole")]), Tx("large", [(0, rng.randbytes(300_000))]), now_ms=2)
    node.apply(*[TakeSnapshotsOp([f"s{number}"], label="good") for number in range(10)], now_ms=2)
    save(node, rng, [*range(20), *[20] * 200])
    save(node, rng, range(5, 15), 9_000, 100_000)
    node.apply(RollbackOp("s1", snapshot="@good"), RollbackOp("s12", to_lvc=1), DeleteSpaceOp("s2"), now_ms=3)
    node.apply(DeleteSpaceOp("s3"), CreateSpaceOp("s3"), Tx("s3", [(0, b"again")]), now_ms=3)
    return node


def checkpoint_of(node):
    source = StateSource(machine=node.machine, on_loop=lambda work: work(), term_at=lambda _: 1, undo=node.storage.undo)
    return source.choose(1)


@pytest.fixture
def unpacked(monkeypatch):
    """The names of the spaces that were sent on their own."""
    names, encode = [], state_wire._encode_space
    monkeypatch.setattr(state_wire, "_encode_space", lambda *rest: names.append(rest[1].meta.name) or encode(*rest))
    return names


@pytest.mark.promise(of="transfers")
async def test_every_kind_of_row_arrives_and_survives_a_restart(world, tmp_path, calls, monkeypatch, unpacked):
    monkeypatch.setattr(row_blocks, "BLOCK_ROWS", 7)
    monkeypatch.setattr(row_blocks, "BLOB_BYTES", 1_000)
    first, receiver = varied(tmp_path / "first"), Receiver(tmp_path / "second", calls, limits=WIDE)
    await receiver.install(Sender(first, calls, world), 1)
    assert {"large", "s20"} <= set(unpacked) <= {"large", "s20", "s12"}
    same(receiver.node, first)
    assert_only_windows_live(receiver.node)
    receiver.node.close()
    again = DurableNode(str(tmp_path / "second"), list(first.log), limits=WIDE)
    for node in (first, again):
        node.apply(*[RollbackOp(f"s{number}", to_lvc=1) for number in range(40)], now_ms=4)
        node.checkpoint()
    same(again, first)


@pytest.mark.parametrize("seed", slow_after(1, range(12)))
async def test_lagging_node_equals_the_sender_after_random_operations(world, tmp_path, calls, seed):
    random_log = RandomLog(seed).start()
    first = new_node(tmp_path / "first")
    for _ in range(60):
        random_log.step(first)
    receiver = Receiver(tmp_path / "second", calls, list(first.log))
    for _ in range(40):
        random_log.step(first)
    await receiver.install(Sender(first, calls, world), 101)
    same(receiver.node, first)
    assert_only_windows_live(receiver.node)


def test_all_nodes_make_the_same_manifest(tmp_path):
    first = varied(tmp_path / "first")
    second = DurableNode(str(tmp_path / "second"), list(first.log), limits=WIDE)
    second.checkpoint()  # which packs its spaces and computes the roots of their snapshots
    assert checkpoint_of(first).manifest.digest == checkpoint_of(second).manifest.digest


def test_newer_state_has_nearly_the_same_undo_chunks(tmp_path):
    """A transfer that resumes with a newer state, as after a change of leader, does not fetch them again."""
    node, rng = with_rooms(tmp_path / "n", 1_500), random.Random(3)
    save(node, rng, range(1_500), 500)

    def undo_chunks():
        chunks = checkpoint_of(node).manifest.chunks
        return {(row["digest"].tobytes(), int(row["raw_bytes"])) for row in chunks[chunks["purpose"] == UNDO_CHUNK]}

    before = undo_chunks()
    save(node, rng, rng.sample(range(1_500), 300))
    after = undo_chunks()
    assert sum(nbytes for _, nbytes in before) > 1_000_000
    assert len(before - after) <= 1


async def test_unchanged_pages_of_changed_rooms_are_not_sent(world, tmp_path, calls, unpacked):
    first = with_rooms(tmp_path / "first", 20, 100_000)
    first.apply(*[SetPolicyOp(f"s{number}", policy={"undo_bytes": 4_096}) for number in range(20)], now_ms=2)
    save(first, random.Random(1), range(20))
    receiver = Receiver(tmp_path / "second", calls, list(first.log), limits=WIDE)
    save(first, random.Random(2), range(20))
    await receiver.install(sender := Sender(first, calls, world), 1)
    (row,), (sent,) = receiver.registry.rows(), sender.registry.rows()
    assert sent.done_bytes == pytest.approx(row.total_bytes, abs=10)
    assert not unpacked and 20 * 4_096 <= row.total_bytes < 20 * 2 * 4_096
    same(receiver.node, first)


@pytest.mark.parametrize(
    "change",
    [
        lambda block: BlockWire(block.rows, []),
        lambda block: BlockWire([], block.leaf_ids),
        lambda block: BlockWire([row[:100] for row in block.rows], block.leaf_ids),
        lambda block: BlockWire([row[:170] for row in block.rows], block.leaf_ids),
        lambda block: BlockWire([row.replace(b"s7", b"s8") for row in block.rows], block.leaf_ids),
    ],
    ids=["no leaves", "no rows", "no head", "no records", "another name"],
)
async def test_inconsistent_block_is_refused_and_the_transfer_is_retried(world, tmp_path, calls, monkeypatch, change):
    changes = [change]
    monkeypatch.setattr(
        row_blocks, "BlockWire", lambda *fields: changes.pop()(BlockWire(*fields)) if changes else BlockWire(*fields)
    )
    first, receiver = with_rooms(tmp_path / "first", 10), Receiver(tmp_path / "second", calls, limits=WIDE)
    await receiver.install(Sender(first, calls, world), 1)
    assert receiver.registry.counters.snap_save_failures == 1
    same(receiver.node, first)
    assert_only_windows_live(receiver.node)


def test_block_matches_golden_file(tmp_path):
    """docs/internals/format.md, "Row blocks"."""
    node = DurableNode(str(tmp_path / "n"), [], level=7)
    node.apply(CreateSpaceOp("a"), CreateSpaceOp("b"), now_ms=1)
    node.apply(Tx("a", [(0, b"first")]), TakeSnapshotsOp(["a"]), Tx("a", [(4_096, b"second")]), now_ms=2)
    (block,) = state_wire.decode_state(checkpoint_of(node).chunks.read([0])[0]).blocks
    assert bytes(block) == (Path(__file__).parents[3] / "golden" / "transfer" / "row-block.bin").read_bytes()
