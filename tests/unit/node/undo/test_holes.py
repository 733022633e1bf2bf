"""Compaction copies only the live records of a blob, and all readers handle the resulting holes."""

import random
from functools import partial

import pytest

from lastgood_server.cluster.transfer.undo_chunks import read_chunks, undo_chunks
from lastgood_server.cluster.transfer.undo_reader import read_pieces
from lastgood_server.node.checkpoint.scrub import ScrubReport, undo_steps
from lastgood_server.node.checkpoint.verify import verify
from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, RollbackOp, Tx
from lastgood_server.node.log.levels import SPARSE_UNDO_BLOBS
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.undo import window
from lastgood_server.node.undo.record import HOLE_POSITION
from lastgood_server.wal.undo_log import OFFSET_BITS, OFFSET_MASK, UndoConfig
from tests.unit.node import durable
from tests.unit.node.durable import DurableNode, same

TOTAL = 512 << 10
LIMITS = StateLimits(undo_bytes_total=TOTAL)


@pytest.fixture(autouse=True)
def segments_of_an_eighth(monkeypatch):
    monkeypatch.setattr(durable, "UNDO", UndoConfig(segment_bytes=TOTAL // 8))


def opened(folder, level: int = SPARSE_UNDO_BLOBS) -> DurableNode:
    return DurableNode(str(folder), [], limits=LIMITS, level=level)


def play(node: DurableNode, rounds: int) -> int:
    """Saves 40 rooms together, each for some 20 rounds, while a follower lags by a quarter of the bound. Returns the
    most bytes that the undo log had on disk."""
    rng, rooms, made, most = random.Random(1), [], 0, 0
    undo = node.storage.undo
    follower, tails = undo.open_cursor(undo.tail), []
    node.machine.registry.spaces.objects_max = 60
    for turn in range(rounds):
        new = [f"room-{number}" for number in range(made, made + 40 - len(rooms))]
        rooms, made = rooms + new, made + len(new)
        rng.shuffle(rooms)
        saves = [Tx(name, [(0, rng.randbytes(1_000))]) for name in rooms]
        ends = [RollbackOp(rooms[0], to_lvc=1), DeleteSpaceOp(rooms.pop()), DeleteSpaceOp(rooms.pop())]
        node.apply(*map(CreateSpaceOp, new), *saves, *ends, now_ms=turn)
        tails.append(undo.tail)
        while undo.bytes_since(follower.position) > TOTAL // 4:
            follower.position = tails.pop(0)
        undo.prepare_spare()
        node.checkpointer.compact_undo_log()
        most = max(most, undo.bytes_allocated_with_spare)
        if turn % 2:
            node.checkpoint()
    return most


def holes(node: DurableNode) -> int:
    return sum(
        position == HOLE_POSITION
        for blob in node.machine.registry.undo_index.blobs.values()
        for position, _ in blob.pieces
    )


def scrubbed(node: DurableNode) -> list[int]:
    """Returns the damaged blobs."""
    damaged, book = [], node.machine.registry.undo_index
    for step in undo_steps(lambda: book, node.storage.undo, ScrubReport(), lambda blob, _: damaged.append(blob)):
        step.finish(step.read_data())
    return damaged


def sent(node: DurableNode) -> list[bytes]:
    """Returns the undo records as another node gets them."""
    frozen, undo = node.machine.freeze(whole=True), node.storage.undo
    chunks = list(undo_chunks(frozen, frozen.spaces, partial(read_pieces, undo, lambda work: work())))
    again = read_chunks(
        frozen, lambda parts: [undo.read_part(*part) for part in parts], [one.location for one in chunks]
    )
    assert again == [one.raw for one in chunks]
    return again


def test_compaction_keeps_disk_usage_within_three_times_the_limit_without_loss(tmp_path):
    node = opened(tmp_path / "n")
    assert play(node, 100) <= 3 * TOTAL
    assert holes(node) > 20 and not scrubbed(node)
    node.close()
    assert not verify(node.disk, str(tmp_path / "n")).damages
    node = DurableNode(str(tmp_path / "n"), node.log, limits=LIMITS)
    uncompacted = DurableNode(str(tmp_path / "twin"), node.log, limits=LIMITS)
    assert node.replayed == 0 and sent(node) == sent(uncompacted)
    same(node, uncompacted)
    number, blob = next(one for one in node.machine.registry.undo_index.blobs.items() if one[1].leading_hole_bytes)
    with (tmp_path / "n" / "undo" / f"{blob.position >> OFFSET_BITS:016x}.seg").open("r+b") as segment:
        segment.seek((blob.position & OFFSET_MASK) + 40)
        segment.write(b"rotten")
    assert scrubbed(node) == [number]
    node.close()
    uncompacted.close()


def test_blobs_have_no_holes_at_older_feature_levels(tmp_path):
    node = opened(tmp_path, SPARSE_UNDO_BLOBS - 1)
    play(node, 40)
    assert node.storage.undo.tail >> OFFSET_BITS > 24 and not holes(node)
    node.close()


def test_long_blob_is_read_correctly_during_compaction(tmp_path, monkeypatch):
    monkeypatch.setattr(window, "BLOB_BYTES", 100)
    monkeypatch.setattr(window, "CHUNK_BYTES", 1_000)
    node = opened(tmp_path)
    node.apply(*(CreateSpaceOp(name, policy={"undo_bytes": 0}) for name in "abcde"), now_ms=1)
    for names in ("abcde", "abcde", "ace"):  # of the second entry, only the records of b and d stay
        node.apply(*(Tx(name, [(0, name.encode() * 1_500)]) for name in names), now_ms=2)
    book, space = node.machine.registry.undo_index, node.machine.registry.by_name["d"]
    number = space.window.entry(0).blob
    reading = book.read_ahead(space.window, 2)
    for _ in range(2):
        next(reading)
    book.move_blob(number, book.needed_parts(number))
    list(reading)
    assert holes(node) == 2 and book.read(space.window, 2).ranges[0].before == b"d" * 1_500
    node.close()
