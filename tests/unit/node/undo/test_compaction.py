"""Compaction moves live undo records out of thin segments. Records that cannot be moved stay and are counted once."""

import math

import pytest
from msgspec.structs import replace

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.log.commands import CreateSpaceOp, RollbackOp, Tx
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.frame import FRAME_HEADER_BYTES
from lastgood_server.wal.undo_log import OFFSET_BITS
from tests.unit.node.durable import DurableNode, Looks

SEGMENT = 16_384


def write(name: str, text: bytes) -> Tx:
    return Tx(name, [(0, memoryview(text))])


def with_thin_segments(disk: SimDisk, folder, quiet: int = 1) -> DurableNode:
    """`quiet` spaces of two records each, in segments from which all else has gone."""
    node = DurableNode("/n", [], disk=disk, checkpoint_directory=str(folder))
    names = [f"quiet{number}" for number in range(quiet)]
    node.apply(CreateSpaceOp("busy"), *map(CreateSpaceOp, names), now_ms=1)
    for text in (b"first", b"second"):
        for name in names:
            node.apply(write(name, text), now_ms=1)
            be_busy(node, 10)
    be_busy(node, 40)
    return node


def be_busy(node: DurableNode, times: int) -> None:
    """Writes of about a kilobyte, of which the last 20 can be undone."""
    for number in range(times):
        node.apply(write("busy", b"%04d" % number * 200), now_ms=1)


def living(node: DurableNode) -> dict[int, int]:
    """What the blobs say that lives in each segment."""
    found: dict[int, int] = {}
    for blob in node.machine.registry.undo_index.blobs.values():
        for position, nbytes in blob.pieces:
            segment = position >> OFFSET_BITS
            found[segment] = found.get(segment, 0) + FRAME_HEADER_BYTES + nbytes
    return found


def counted(node: DurableNode) -> dict[int, int]:
    return {number: one.live_bytes for number, one in node.storage.undo._segments.items() if one.live_bytes}


def test_full_disk_leaves_records_in_place(tmp_path):
    """Where nothing fits any more a checkpoint copies nothing, and takes its time."""
    disk = SimDisk()
    node = with_thin_segments(disk, tmp_path / "lmdb")
    undo = node.storage.undo
    while undo._active.capacity - undo._active.end > 200:  # the last segment has no room for a copy
        node.apply(write("busy", b"x" * 100), now_ms=1)
    disk.capacity_bytes = 0
    before = undo.sparse_segments(0.25)
    assert before and node.checkpointer.start()
    node.work()
    assert undo.failure is None and undo.sparse_segments(0.25) == before and counted(node) == living(node)
    disk.capacity_bytes = None
    node.apply(write("busy", b"y" * 100), now_ms=1)
    node.checkpoint()
    assert not set(before) & set(undo.sparse_segments(0.25)) and counted(node) == living(node)
    node.apply(RollbackOp("quiet0", to_lvc=1), now_ms=1)
    assert node.machine.read("quiet0", 0, None).data == b"first"


class FullLog:
    """Appends a few records, then never again."""

    def __init__(self, room: int) -> None:
        self.room, self.records, self.released = room, [], []

    def append(self, record: bytes, content: int = 0) -> int:
        if len(self.records) == self.room:
            raise FailStop("the undo log cannot grow")
        self.records.append(record)
        return len(self.records)

    def read(self, position: int) -> bytes:
        return self.records[position - 1]

    def release(self, position: int, nbytes: int) -> None:
        self.released.append(position)


def test_failed_move_does_not_release_the_blob():
    log = FullLog(1)
    book = UndoBook(log, StateLimits())
    window = book.open(1, 0)
    book.append(window, key=1, record=b"r" * 300, counted=300, seq=1, pages=1, bytes_max=1 << 20)
    book.flush()
    with pytest.raises(FailStop):
        book.move_blob(1, book.needed_parts(1))
    assert log.released == [] and book.blobs[1].pieces == ((1, 300),)
    assert list(book.drop(1))
    assert log.released == [1]


def test_corrupt_record_stays_while_others_are_moved(tmp_path):
    disk = SimDisk()
    node = with_thin_segments(disk, tmp_path / "lmdb", quiet=3)
    undo = node.storage.undo
    thin = set(undo.sparse_segments(0.25))
    book = node.machine.registry.undo_index
    blobs = [blob for blob in book.blobs.values() if blob.pieces[0][0] >> OFFSET_BITS in thin]
    assert len(blobs) >= 2
    position, nbytes = blobs[0].pieces[0]
    disk.flip(
        undo._segments[position >> OFFSET_BITS].file.path, (position & 0xFFFFFFFF) + FRAME_HEADER_BYTES + nbytes // 2
    )
    node.checkpoint()
    assert node.storage.base.index == len(node.log)
    assert blobs[0].pieces == ((position, nbytes),)
    assert [blob for blob in book.blobs.values() if blob.position >> OFFSET_BITS in thin] == blobs[:1]
    assert counted(node) == living(node)


def test_compaction_does_not_scan_blobs_before_a_thin_segment(tmp_path):
    disk = SimDisk()
    node = DurableNode("/n", [], disk=disk, checkpoint_directory=str(tmp_path / "lmdb"))
    names = [f"idle{number}" for number in range(30)]
    node.apply(CreateSpaceOp("busy"), CreateSpaceOp("quiet"), *map(CreateSpaceOp, names), now_ms=1)
    for name in names * 8:
        node.apply(write(name, b"x" * 40), now_ms=1)
    node.checkpoint()
    for _ in range(3):
        be_busy(node, 15)
        node.apply(write("quiet", b"quiet"), now_ms=1)
    be_busy(node, 30)
    assert node.storage.undo.sparse_segments(0.25)
    book = node.machine.registry.undo_index
    looks = book.blobs = Looks(book.blobs)
    assert node.checkpointer.start()
    assert not node.storage.undo.sparse_segments(0.25)
    assert 1 + 8 * len(names) < looks.lowest < math.inf, "no blob of an idle space"
    node.work()


def test_thin_segments_are_compacted_after_a_restart(tmp_path):
    """A checkpoint names blobs space by space; the book looks for the oldest in the order of positions."""
    disk = SimDisk()
    node = with_thin_segments(disk, tmp_path / "lmdb", quiet=4)
    node.checkpoint()
    node.close()
    disk.kill()
    node = DurableNode("/n", node.log, disk=disk, checkpoint_directory=str(tmp_path / "lmdb"))
    positions = [blob.pieces[0][0] for blob in node.machine.registry.undo_index.blobs.values()]
    assert positions == sorted(positions)
    for _ in range(6):
        be_busy(node, 60)
        node.checkpoint()
    assert node.storage.undo.bytes_allocated <= 6 * SEGMENT


def test_idle_space_does_not_keep_a_large_record_of_the_same_entry_alive(tmp_path):
    limits = StateLimits(undo_records_max=10)
    node = DurableNode("/n", [], disk=SimDisk(), checkpoint_directory=str(tmp_path / "lmdb"), limits=limits)
    names = [f"quiet{number}" for number in range(30)]
    node.apply(CreateSpaceOp("busy"), *map(CreateSpaceOp, names), now_ms=1)
    for name in names:
        node.apply(write("busy", name.encode() * 4_000), write(name, b"x"), now_ms=1)
    assert node.machine.registry.undo_index.bytes > 200_000  # ten records of the one, and one of each other
    assert node.storage.undo.live_bytes < 300_000


def test_oversized_log_is_compacted_between_checkpoints(tmp_path):
    node = with_thin_segments(SimDisk(), tmp_path / "lmdb", quiet=8)
    undo, book = node.storage.undo, node.machine.registry.undo_index
    before = undo.bytes_in_live_segments
    book.limits = replace(book.limits, undo_bytes_total=before)
    node.checkpointer.compact_undo_log()
    assert undo.bytes_in_live_segments == before
    book.limits = replace(book.limits, undo_bytes_total=SEGMENT)
    node.checkpointer.compact_undo_log()
    assert undo.bytes_in_live_segments <= 3 * SEGMENT < before and counted(node) == living(node)
    node.checkpoint()
    assert undo.bytes_allocated <= 3 * SEGMENT
