"""A state with many spaces is frozen and read in small batches, and unchanged spaces are not transferred."""

import pytest

import lastgood_server.node.state.freeze
import lastgood_server.node.state.freeze_ahead
from lastgood_server.cluster.transfer import row_blocks
from lastgood_server.cluster.transfer.frame_reader import FrameReader
from lastgood_server.cluster.transfer.frames import HEADER, InvalidTransferData, decode_header, encode_wait
from lastgood_server.cluster.transfer.manifest import leaf_row
from lastgood_server.cluster.transfer.source import StateSource
from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, RollbackOp, Tx
from lastgood_server.node.pages.page_table import CompactLeaf, compact_block
from lastgood_server.node.state.packed import retain_slots
from lastgood_server.node.state.packed_batches import PackedRowBatch
from tests.unit.cluster.transfer.nodes import WIDE, Receiver, Sender, assert_only_windows_live
from tests.unit.node.durable import DurableNode, same

SPACES = 60
PART = 4


class Turns:
    """The loop, as transfer threads see it. Counts what each turn images; one write comes between two turns."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.imaged: list[int] = []
        self.node: DurableNode | None = None
        image = lastgood_server.node.state.freeze.pack
        monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "SPACES_AHEAD", PART)
        monkeypatch.setattr(lastgood_server.node.state.freeze, "pack", lambda *rest: self._count() or image(*rest))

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


def test_sender_freezes_its_state_in_batches(tmp_path, monkeypatch):
    here, turns = filled(tmp_path / "n"), Turns(monkeypatch)
    turns.node = here
    held = source_of(here, turns, tmp_path).choose(1)
    assert sum(turns.imaged) >= SPACES and max(turns.imaged) <= 2 * PART  # the last part, and the freeze
    then = DurableNode(str(tmp_path / "then"), here.log[: held.manifest.index])
    assert held.manifest.digest == source_of(then, lambda work: work(), tmp_path).choose(1).manifest.digest


def test_receiver_freezes_its_state_in_batches(tmp_path, monkeypatch):
    turns = Turns(monkeypatch)
    receiver = Receiver(tmp_path / "n", turns, filled(tmp_path / "other").log)
    turns.imaged.clear()
    turns.node = receiver.node
    receiver.fetcher.freeze_local()
    assert sum(turns.imaged) >= SPACES and max(turns.imaged) <= 2 * PART


def test_undo_records_of_many_spaces_are_read_together(tmp_path, monkeypatch):
    """Each entry's once, though all spaces have some in it."""
    here, turns = filled(tmp_path / "n"), Turns(monkeypatch)
    log, reads = here.machine.registry.undo_index.log, []
    read = log.read
    monkeypatch.setattr(log, "read", lambda position: reads.append(position) or read(position))
    source_of(here, turns, tmp_path).choose(1)
    blobs = here.machine.registry.undo_index.blobs.values()
    assert reads == [position for blob in blobs for position, _ in blob.pieces] and len(reads) == 3
    assert turns.imaged[-1] == 0 and turns.imaged[-2] > 0  # one call for all


def rooms(tmp_path, calls, monkeypatch):
    """A sender of packed spaces, and a receiver that has missed changes of three."""
    monkeypatch.setattr("lastgood_server.node.state.space_cache.OBJECTS_MAX", 1)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(*[CreateSpaceOp(f"s{number}") for number in range(SPACES)], now_ms=1)
    for entry in range(3):
        first.apply(*[Tx(f"s{number}", [(0, b"%d %d" % (number, entry))]) for number in range(SPACES)], now_ms=2)
    receiver = Receiver(tmp_path / "second", calls, list(first.log), limits=WIDE)
    receiver.node.checkpoint()
    first.apply(Tx("s7", [(0, b"later")]), DeleteSpaceOp("s8"), CreateSpaceOp("new"), now_ms=3)
    first.checkpoint()
    encoded, without_roots = [], row_blocks.without_roots
    monkeypatch.setattr(
        row_blocks, "without_roots", lambda raw: encoded.extend(PackedRowBatch([raw]).names()) or without_roots(raw)
    )
    return first, receiver, encoded


async def test_unchanged_spaces_and_their_undo_records_are_reused(world, tmp_path, calls, monkeypatch):
    first, receiver, encoded = rooms(tmp_path, calls, monkeypatch)
    await receiver.install(Sender(first, calls, world), 1)
    assert sorted(encoded) == ["new", "s7", "s8"]
    assert_only_windows_live(receiver.node)
    receiver.node.close()
    again = DurableNode(str(tmp_path / "second"), list(first.log), limits=WIDE)
    for node in (first, again):
        node.apply(RollbackOp("s3", to_lvc=1), RollbackOp("s7", to_lvc=1), now_ms=4)
        node.checkpoint()
    same(again, first)


async def test_the_list_of_spaces_is_sent_again_to_a_sender_that_has_released_its_state(
    world, tmp_path, calls, monkeypatch
):
    first, receiver, encoded = rooms(tmp_path, calls, monkeypatch)
    sender, store = Sender(first, calls, world), receiver.fetcher._store
    compare = store.compare

    def released_once(manifest, local):
        store.compare = compare
        sender.server.drop_all()
        return compare(manifest, local)

    store.compare = released_once
    await receiver.install(sender, 1)
    assert sorted(encoded) == sorted(2 * ["new", "s7", "s8"])
    same(receiver.node, first)


async def test_all_spaces_are_sent_to_an_invalid_node(world, tmp_path, calls, monkeypatch):
    first, receiver, encoded = rooms(tmp_path, calls, monkeypatch)
    receiver.fetcher._is_invalid = lambda: True
    await receiver.install(Sender(first, calls, world), 1)
    assert len(encoded) == SPACES + 1
    same(receiver.node, first)


@pytest.mark.parametrize("positions", [[], [0], [1, 2], [0, 9, 31]])
def test_small_and_full_leaves_have_the_same_manifest_row(world, positions):
    source = world.source()
    source.write(0, positions, version=3)
    slots, facts = compact_block(source.leaves[0].block)
    retain_slots(source.heap, slots)
    assert leaf_row(CompactLeaf(source.heap, slots, facts), 5, 6) == leaf_row(source.leaves[0], 5, 6)


class Waiting:
    """A connection on which these WAITs come, and the transfer that reads them."""

    def __init__(self, steps: list[int]) -> None:
        self._frames = [encode_wait(1, step) for step in steps]

    def wait_until_response_expected(self, wire):
        return bool(self._frames)

    def record_peer_progress(self, nbytes):
        pass

    def receive_header(self):
        return decode_header(self._frames[0][: HEADER.size])

    def receive_body(self, header):
        return self._frames.pop(0)[HEADER.size :]

    @property
    def left(self):
        return len(self._frames)


def test_receiver_waits_only_while_the_sender_reports_progress(monkeypatch):
    monkeypatch.setattr("lastgood_server.cluster.transfer.frame_reader.WAIT_FRAMES_MAX", 3)
    moving, stuck = Waiting([step // 3 for step in range(40)]), Waiting([7] * 40)
    FrameReader(moving, moving).run()
    assert moving.left == 0
    with pytest.raises(InvalidTransferData):
        FrameReader(stuck, stuck).run()
    assert stuck.left >= 35


def test_progress_counter_increases_while_a_checkpoint_is_built(tmp_path, monkeypatch):
    """With each part of the freeze, each leaf and each call for undo records."""
    here, seen = filled(tmp_path / "n"), []
    source = source_of(here, lambda work: seen.append(source.progress_count) or work(), tmp_path)
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "SPACES_AHEAD", PART)
    monkeypatch.setattr(row_blocks, "UNDO_BYTES_MAX", -1)  # spaces in row blocks share their leaves
    source.choose(1)
    assert len(set(seen)) == len(seen) >= SPACES // PART and seen[-1] > SPACES
