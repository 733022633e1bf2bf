"""A corrupt, restored or foreign progress file neither changes slots in use nor prevents the node from starting."""

import errno
import random
import struct
import threading
import tracemalloc

import numpy as np
import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.transfer.digest_index import NO_SLOT
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.manifest import METADATA_CHUNK
from lastgood_server.cluster.transfer.progress_file import (
    FILE_NAME,
    ProgressFile,
    ProgressRecord,
    SlotPlan,
    encode_plan,
)
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.cluster.transfer.store import TransferStore
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import HASHED, VERIFIED, HeapSet
from lastgood_server.wal.disk import RealDisk
from tests.unit.cluster.transfer.columns import Columns
from tests.unit.cluster.transfer.durable_receiver import OPTIONS, Receiver

PAGE = 4096
PATH = f"/n/{FILE_NAME}"


@pytest.fixture
def checkpoint(world):
    source = world.source()
    for leaf_no in range(3):
        source.write(leaf_no, range(leaf_no, 256, 16), 1 + leaf_no)
    return source.publish(meta=b"m" * 3000)


def interrupted(checkpoint, world, seed: int = 3) -> SimDisk:
    """A disk on which everything has come and nothing is installed yet."""
    disk = SimDisk(seed)
    Receiver(disk, world).run(checkpoint)
    disk.restart()
    return disk


def content(disk: SimDisk, put: bytes | None = None) -> bytes:
    file = disk.open(PATH, create=True)
    if put is not None:
        file.truncate(0)
        file.pwrite(put, 0)
        file.fdatasync()
    return file.pread(file.size(), 0)


def in_use(heaps: HeapSet, slots, page: bytes) -> None:
    """A recovered state refers to these slots, which hold `page`."""
    heap = heaps.get(PAGE)
    for slot in slots:
        heap.view[slot * PAGE : (slot + 1) * PAGE] = page
        heap.refs[slot] = 1
        heap.digests[slot] = list(page_digest(page))
        heap.flags[slot] = HASHED
    heap.rebuild_free_lists()


def test_slots_in_use_keep_their_digests(checkpoint, world):
    """A file that was put back names slots that a newer state uses: repairs would write older pages over newer ones."""
    disk = interrupted(checkpoint, world)
    receiver = Receiver(disk, world)
    in_use(receiver.heaps, [5], b"n" * PAGE)
    assert not receiver.store.open()
    heap = receiver.heaps.get(PAGE)
    assert heap.digests[5].tobytes() == page_digest(b"n" * PAGE)
    assert bytes(heap.page(5)) == b"n" * PAGE and heap.refs[5] == 1
    assert int(heap.refs[1 : heap.slots].sum()) == 1, "nothing is held"
    assert not disk.exists(PATH) and not receiver.store.exists
    receiver.run(checkpoint)  # everything is asked for again, beside what is in use
    receiver.image(checkpoint.manifest)
    assert bytes(heap.page(5)) == b"n" * PAGE


def test_slots_used_by_the_committed_install_are_not_conflicts(checkpoint, world):
    """Killed between the commit and the end of the file: the state uses just what was durable."""
    disk = interrupted(checkpoint, world)
    first = Receiver(disk, world)
    first.store.open()
    pool = first.store._pools[PAGE]
    slots, digests = pool.slots.copy(), pool.digests.copy()
    again = Receiver(disk, world)
    heap = again.heaps.get(PAGE)
    heap.retain(slots)
    heap.adopt(slots, digests)
    heap.rebuild_free_lists()
    assert again.store.open()
    assert (heap.refs[slots] == 2).all()
    again.store.discard()
    assert (heap.refs[slots] == 1).all() and (heap.digests[slots] == digests).all()


def test_plan_for_a_used_slot_without_a_durable_record_is_discarded(world):
    """`search` counts what it does not find as bytes of no meaning: a rotten page in use would be read as it is."""
    disk = SimDisk(1)
    receiver = Receiver(disk, world)
    in_use(receiver.heaps, [2], b"a" * PAGE)
    heap = receiver.heaps.get(PAGE)
    progress = ProgressFile(disk, "/n")
    progress.open()
    progress.append(ProgressRecord.PLAN, plan([2], [b"a" * PAGE]))
    progress.close()
    heap.view[2 * PAGE] ^= 1
    assert not receiver.store.open()
    assert heap.flags[2] == HASHED and not heap.flags[2] & VERIFIED


def plan(slots, pages, page_size: int = PAGE) -> bytes:
    import numpy as np

    digests = np.frombuffer(b"".join(page_digest(page) for page in pages), np.uint8).reshape(-1, 16)
    return encode_plan(SlotPlan(page_size, np.array(slots, np.uint32), digests))


BAD = {
    "a name that is no text": (ProgressRecord.NAME, b"\xff\xfe"),
    "a manifest of another version": (ProgressRecord.MANIFEST, bytes(200)),
    "a leaf without entries": (ProgressRecord.LEAF, bytes(10)),
    "a leaf that ends": (ProgressRecord.LEAF, bytes(32) + b"\1\2\3"),
    "a chunk without digest": (ProgressRecord.CHUNK, b"abc"),
    "a plan that ends": (ProgressRecord.PLAN, struct.pack(">II", PAGE, 9)),
    "a plan of odd pages": (ProgressRecord.PLAN, plan([1], [b"a"], page_size=5000)),
    "a slot twice": (ProgressRecord.PLAN, plan([1, 1], [b"a", b"b"])),
    "pages that nobody planned": (ProgressRecord.DURABLE, struct.pack(">I", PAGE) + struct.pack("<II", 0, 9)),
    "half a span": (ProgressRecord.DURABLE, struct.pack(">I", PAGE) + b"\1\0\0"),
}


@pytest.mark.parametrize("name", BAD)
def test_undecodable_record_discards_the_whole_file(name, world):
    disk = SimDisk(1)
    receiver = Receiver(disk, world)
    progress = ProgressFile(disk, "/n")
    progress.open()
    progress.append(ProgressRecord.NAME, b"t1")
    progress.append(ProgressRecord.PLAN, plan([3], [b"c" * PAGE]))
    progress.append(*BAD[name])
    progress.sync()
    progress.close()
    assert not receiver.store.open()
    assert not disk.exists(PATH) and receiver.store.transfer is None
    heap = receiver.heaps.get(PAGE)
    assert not heap.refs[1 : heap.slots].any()
    assert "/n/pages-5000" not in disk.listdir("/n")


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("kind", ["flip", "truncate", "empty"])
def test_transfer_completes_despite_a_corrupt_progress_file(seed, kind, checkpoint, world):
    disk, rng = interrupted(checkpoint, world), random.Random(seed)
    raw = bytearray(content(disk))
    if kind == "flip":
        for _ in range(rng.randint(1, 8)):
            raw[rng.randrange(len(raw))] ^= 1 << rng.randrange(8)
    else:
        raw = raw[: rng.randrange(len(raw))] if kind == "truncate" else bytearray()
    content(disk, bytes(raw))
    receiver = Receiver(disk, world)
    in_use(receiver.heaps, [receiver.heaps.get(PAGE).slots - 1], b"u" * PAGE)
    receiver.run(checkpoint)
    receiver.image(checkpoint.manifest)  # reads every page
    assert next(receiver.store.chunks(METADATA_CHUNK)) == b"m" * 3000


@pytest.mark.parametrize("what", ["older", "swapped"])
def test_outdated_or_foreign_progress_file_never_yields_wrong_bytes(what, checkpoint, world):
    """Another file says that pages lie where they don't: never wrong bytes, at worst a page that is repaired."""
    disk, other = interrupted(checkpoint, world), SimDisk(8)
    theirs = Receiver(other, world)
    theirs.heaps.get(PAGE).ensure_free_slots(200)
    held = [theirs.heaps.get(PAGE).alloc() for _ in range(20)]  # so that slots differ
    theirs.run(checkpoint)
    assert held
    content(disk, content(other) if what == "swapped" else content(disk)[:-40])
    receiver = Receiver(disk, world)
    receiver.run(checkpoint)
    heap = receiver.heaps.get(PAGE)
    for leaf_id, row in enumerate(checkpoint.manifest.leaves):
        entries, slots = receiver.store.leaves([leaf_id])[0]
        for position, slot in enumerate(slots.tolist()):
            if slot != NO_SLOT:
                assert heap.digests[slot].tobytes() == Columns.of(entries).digests[position].tobytes(), row
                if heap.reverify_slot(slot):
                    assert page_digest(heap.page(slot)) == Columns.of(entries).digests[position].tobytes()


def test_corrupt_stored_chunk_is_requested_again(checkpoint, world):
    disk = SimDisk(2)
    receiver = Receiver(disk, world)
    receiver.run(checkpoint)
    offset, _ = next(iter(receiver.store._chunks.values()))
    disk.flip(PATH, offset + 7)
    with pytest.raises(InvalidTransferData, match="does not read back"):
        next(receiver.store.chunks(METADATA_CHUNK))
    asks = receiver.store.compare(checkpoint.manifest, receiver.local)
    assert len(asks) == 1, "that chunk and nothing else"


def test_opening_the_progress_file_does_not_keep_chunks_in_memory(tmp_path):
    """A node with little memory that was killed in an install was killed at each start after it, too."""
    progress = ProgressFile(RealDisk(), str(tmp_path))
    progress.open()
    for number in range(64):
        progress.append(ProgressRecord.CHUNK, number.to_bytes(16, "big"), bytes(256 << 10))
    progress.close()
    tracemalloc.start()
    records = ProgressFile(RealDisk(), str(tmp_path)).open()
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert [int.from_bytes(record.payload, "big") for record in records] == list(range(64))
    assert most < 2 << 20, "16 MiB are in the file"


def test_unreadable_progress_file_is_reinitialized(checkpoint, world):
    disk = interrupted(checkpoint, world)

    class BadSectors(ProgressFile):
        def open(self):
            self._file = self._disk.open(self.path)
            self._file.pread = lambda nbytes, offset: (_ for _ in ()).throw(OSError(errno.EIO, "bad"))
            self._disk = OneFile(self._disk, self._file)
            return super().open()

    class OneFile:
        def __init__(self, disk, file):
            self._inner, self._file = disk, file

        def open(self, path, *, create=False):
            return self._file

        def __getattr__(self, name):
            return getattr(self._inner, name)

    heaps = HeapSet(disk, "/n", **OPTIONS)
    store = TransferStore(heaps=heaps, progress=BadSectors(disk, "/n"), on_loop=lambda work: work())
    assert not store.open() and store.transfer is None and store.is_open


def test_response_without_any_pages_is_accepted_only_if_empty():
    disk = SimDisk(1)
    disk.makedirs("/n")
    pool = SlotPool(HeapSet(disk, "/n", **OPTIONS).get(PAGE), threading.Lock())
    pool.write(np.empty(0, np.int64), memoryview(b""))
    with pytest.raises(InvalidTransferData):
        pool.write(np.empty(0, np.int64), memoryview(bytes(PAGE)))
    pool.close()
