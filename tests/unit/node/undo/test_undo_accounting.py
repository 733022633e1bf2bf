"""The live bytes of the undo log match the needs of the windows after any failure.

A node applies a leader's log while the global limit evicts records. It undergoes full disks, kills, power failures,
partly applied entries and snapshot transfers, including transfers that the log overtakes. After each step, the live
bytes of each segment must equal those of its blobs, and every record in every window must be readable.
"""

import errno
from collections import Counter
from functools import partial

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.transfer.state_wire import LeafCatalog, build_frozen, decode_state, encode_state
from lastgood_server.cluster.transfer.undo_reader import read_pieces, undo_records
from lastgood_server.node.checkpoint.store import CheckpointDiskFull
from lastgood_server.node.log.levels import LEVEL, SPARSE_UNDO_BLOBS
from lastgood_server.node.pages.heap import HeapFull
from lastgood_server.node.pages.page_table import Leaf
from lastgood_server.node.undo.record import stored_pieces
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.frame import FRAME_HEADER_BYTES
from lastgood_server.wal.undo_log import OFFSET_BITS
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything

SPARE = "/node/undo/spare"
STEPS = ("frozen", "undo synced", "written leaf", "written blob", "before commit")


class Image:
    """A state of `leader` on its way to `node`: slots and undo records are the node's already."""

    def __init__(self, leader: DurableNode, node: DurableNode) -> None:
        frozen = leader.machine.freeze(whole=True)
        book = LeafCatalog()
        wire = decode_state(encode_state(frozen, book))
        made = [copy_leaf(leaf, node) for leaf in book.leaves]
        read = partial(read_blobs, leader)
        stream = bytearray()
        for _, _, record in undo_records(frozen, sorted(frozen.spaces), read):
            stream += record
        self.node, self.index = node, frozen.meta.applied_index

        def take(nbytes: int) -> bytes:
            taken = bytes(stream[:nbytes])
            del stream[:nbytes]
            return taken

        self.frozen = build_frozen(
            wire, made.__getitem__, take, lambda pieces: [node.storage.undo.append(piece) for piece, _ in pieces]
        )

    @property
    def pieces(self) -> list[tuple[int, int]]:
        return [piece for pieces in self.frozen.blobs.values() for piece in pieces]


def read_blobs(node: DurableNode, wanted) -> dict[int, bytes]:
    return read_pieces(node.storage.undo, lambda work: work(), wanted)


def copy_leaf(leaf: Leaf, node: DurableNode) -> Leaf:
    heap, size = node.heaps.get(leaf.heap.page_size), leaf.heap.page_size
    slots = leaf.slots.copy()
    for at, slot in enumerate(leaf.slots.tolist()):
        if slot:
            heap.ensure_free_slots(1)
            slots[at] = own = heap.alloc()
            heap.view[own * size : (own + 1) * size] = bytes(leaf.heap.view[slot * size : (slot + 1) * size])
    made = Leaf.adopt(heap, leaf.versions.tobytes() + slots.tobytes() + leaf.marks.tobytes())
    for slot in slots.tolist():
        if slot:
            heap.release_slot(slot)
    return made


class Follower:
    """One node that everything happens to, and the leader whose log it follows."""

    def __init__(self, seed: int, tmp_path) -> None:
        level = LEVEL if seed % 2 else SPARSE_UNDO_BLOBS - 1
        self.random_log = RandomLog(seed, level).start()
        self.random_log.weights[self.random_log.kinds.index(self.random_log.rollback)] += (
            10  # rollbacks are applied in slices
        )
        self.rng = self.random_log.rng
        self.leader = DurableNode(
            "/leader",
            [],
            disk=SimDisk(seed),
            checkpoint_directory=str(tmp_path / "leader"),
            level=level,
        )
        self.disk, self.folder = SimDisk(seed + 1), str(tmp_path / "node")
        self.full_at: str | None = None  # the checkpoint finds no room at this step
        self.image: Image | None = None
        self.job = None
        self.did: Counter[str] = Counter()
        self.open([])

    def open(self, log: list[bytes]) -> None:
        self.disk.capacity_bytes = None
        self.full_at = None
        self.image = self.job = None
        self.node = DurableNode(
            "/node", log, disk=self.disk, fault=self.fault, checkpoint_directory=self.folder, level=1
        )

    def fault(self, step: str) -> None:
        if step == self.full_at:
            raise OSError(errno.ENOSPC, "No space left on device")

    # ------------------------------------------------------------ what happens

    def step(self) -> None:
        rng = self.rng
        for _ in range(rng.choice([1, 2, 6])):
            self.random_log.step(self.leader)
        what = rng.choice([
            self.follow, self.follow, self.follow, self.start, self.start, self.work, self.work, self.fill, self.empty,
            self.receive, self.install, self.overtake, self.crash if rng.random() < 0.4 else self.start,
            self.start_full,
        ])  # fmt: skip
        try:
            what()
        except FailStop, HeapFull:
            self.did[f"{what.__name__} fails"] += 1
            assert what not in (self.start, self.start_full)  # a checkpoint never fails for want of room
            self.restart()
        else:
            self.did[what.__name__] += 1
            self.check()

    def follow(self, until: int | None = None) -> None:
        """Entries, the last one maybe only in part."""
        node, log = self.node, self.leader.log
        stop = until or min(len(log), node.machine.applied_index + self.rng.choice([1, 3, 12]))
        while self.job is not None or node.machine.applied_index < stop:
            if self.job is None:
                index = node.machine.applied_index
                answer = node.machine.apply(index + 1, 1, log[index])
                self.job = answer if hasattr(answer, "step") else None
            elif self.job.step(0.0) is not None:
                self.job = None
            elif until is None and self.rng.random() < 0.3:
                self.did["in slices"] += 1
                return  # goes on another time
            node.machine.poll()

    def start(self) -> None:
        if self.node.machine.busy:
            return
        if self.rng.random() < 0.3:
            self.node.machine.prepare_freeze()  # and the checkpoint comes later
        elif self.node.checkpointer.start():
            self.full_at = self.rng.choice([None, None, None, *STEPS[2:]])

    def start_full(self) -> None:
        """Somebody took the last byte, the spare segment's too."""
        self.disk.capacity_bytes = 0
        if self.disk.exists(SPARE) and not self.node.storage.undo._directory.is_spare_allocated:
            self.disk.unlink(SPARE)
        self.start()
        self.disk.capacity_bytes = self.rng.choice([None, None, None, 0])

    def work(self) -> None:
        self.node.work()
        self.full_at = None

    def fill(self) -> None:
        self.disk.capacity_bytes = self.disk.used_bytes() + self.rng.choice([0, 0, 20_000, 300_000])

    def empty(self) -> None:
        self.disk.capacity_bytes = None

    def receive(self) -> None:
        """A state comes, and waits here for its install."""
        if self.image is None and self.leader.machine.applied_index > self.node.machine.applied_index:
            self.disk.capacity_bytes = None
            self.image = Image(self.leader, self.node)

    def install(self) -> None:
        image, checkpointer = self.image, self.node.checkpointer
        if image is None or image.index <= self.node.machine.applied_index or checkpointer.running:
            return
        if self.node.machine.busy:
            self.node.machine.abandon()  # the state was void, and the entry that was half applied with it
        elif self.rng.random() < 0.3:
            self.full_at = "before commit"
        run = checkpointer.begin_install(image.frozen, prev_index=image.index - 1, prev_term=1, digest=b"d")
        try:
            checkpointer.commit_install(run)
        except CheckpointDiskFull:
            self.full_at = None
            checkpointer.abort_install()
            return
        checkpointer.finish_install(run)
        self.image = None
        if self.job is not None:
            self.did["abandon"] += 1
            for _ in range(20):
                assert self.job.step(0.0) is None  # who steps it has not heard yet
            self.job = None

    def overtake(self) -> None:
        """The log is faster: what came is let go."""
        if self.image is not None:
            self.follow(self.image.index)
            self.let_go()

    def let_go(self) -> None:
        for piece in self.image.pieces if self.image is not None else ():
            self.node.storage.undo.release(*piece)
        self.image = None

    def crash(self) -> None:
        self.restart()

    def restart(self) -> None:
        log = self.leader.log
        if self.rng.random() < 0.5:
            self.disk.power_cut()
            self.disk.restart(keep=0.5, torn=0.5)
        else:
            self.disk.kill()
        self.node.close()
        base = self.node.storage.base
        self.open(log[: base.index if base else 0])
        self.check()

    # ------------------------------------------------------------ what holds

    def check(self) -> None:
        book, undo = self.node.machine.registry.undo_index, self.node.storage.undo
        wanted: Counter[int] = Counter()
        pieces = [piece for blob in book.blobs.values() for piece in stored_pieces(blob.pieces)]
        for position, nbytes in [*pieces, *(self.image.pieces if self.image is not None else ())]:
            wanted[position >> OFFSET_BITS] += FRAME_HEADER_BYTES + nbytes
        assert {
            number: segment.live_bytes for number, segment in undo._segments.items() if segment.live_bytes
        } == wanted
        if self.node.machine.busy:
            return
        living: Counter[int] = Counter()
        for space in self.node.machine.registry.by_uid.values():
            for lvc in range(space.window.first_lvc, space.window.newest_lvc + 1):
                book.read(space.window, lvc)
                living[space.window.find(lvc).blob] += space.window.find(lvc).length
        assert {number: blob.live_bytes for number, blob in book.blobs.items()} == living
        dead: Counter[int] = Counter()
        for blob in book.blobs.values():
            dead[blob.position >> OFFSET_BITS] += blob.stored_bytes - blob.live_bytes
        assert book._dead_bytes == +dead

    def end(self) -> None:
        """With room again the node is the leader's equal, and the undo log keeps hardly more than lives."""
        self.empty()
        self.work()
        self.let_go()
        self.follow(len(self.leader.log))
        for _ in range(12):
            self.random_log.step(self.leader)
            self.follow(len(self.leader.log))
            self.node.checkpoint()
            self.check()
        left, right = everything(self.node), everything(self.leader)
        for part in left:
            assert left[part] == right[part], part


@pytest.mark.parametrize("seed", slow_after(1, [10, 12, 13, 15]))
def test_live_bytes_match_the_windows_after_failures(tmp_path, seed):
    """Covers a compaction that meets a full disk, and an install that interrupts a partly applied entry."""
    follower = Follower(seed, tmp_path)
    for _ in range(120):
        follower.step()
    follower.end()
