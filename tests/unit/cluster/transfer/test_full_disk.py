"""A receiver frees the data of outdated manifests, and keeps as much progress as it can on a full disk."""

import os
import threading

import numpy as np
import pytest

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.plants_storage import unverified_page
from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.transfer.fetcher import Fetcher
from lastgood_server.cluster.transfer.progress_file import ProgressFile, ProgressRecord
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.settings import TransferContext
from lastgood_server.cluster.transfer.slot_pool import allocate_slots
from lastgood_server.node.checkpoint.store import CheckpointDiskFull
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import HeapSet
from tests.unit.cluster.transfer.conftest import image_of

KIB = 1024


def receive(world, node, source, index):
    """One manifest with all that it names, as far as `client.run` goes."""
    held = source.publish(index=index, meta=b"state", undo=os.urandom(300 * KIB))
    server = world.serve(source)
    client = node.client([server.address], world.base_of(held))
    return client.run(), client


def test_chunks_missing_from_the_newest_manifest_count_as_stale(world):
    source, node = world.source().fill(2), world.node().open()
    receive(world, node, source, 10)
    assert node.store.stale_bytes == 0
    receive(world, node, source, 11)
    assert node.store.stale_bytes == 300 * KIB


def fetcher_of(node, attempts):
    """A fetcher whose transfers do what `attempts` say, one after the other."""
    fetcher = Fetcher.__new__(Fetcher)
    fetcher._store, fetcher._on_loop, fetcher._stopping = node.store, node.on_loop, threading.Event()
    fetcher.list_entry, fetcher._new_id = None, lambda: "t"
    fetcher._context = TransferContext("c", "me", TokenBucket(0, float), float)
    fetcher._registry = TransferRegistry(now=float, wall_ms=lambda: 0, emit=lambda kind, facts: None)
    fetcher._receive = lambda want, source, avoid, name: next(attempts)()[0]
    fetcher._check_needed = fetcher._wait_for_disk_space = lambda *_: None
    fetcher._install = lambda manifest: manifest.index
    return fetcher


def full():
    raise CheckpointDiskFull("no space left")


@pytest.mark.parametrize("refusals", [0, 1, 2])
def test_full_disk_discards_as_little_progress_as_possible(world, monkeypatch, refusals):
    """The pages stay, unless the file has no room to be written anew even without any chunk. Once a node that waited
    for room fetched its whole state again every other second."""
    source, node = world.source().fill(2), world.node().open()
    rewrite, refused = ProgressFile.rewrite, []

    def rewrite_if_it_fits(self, records):
        if len(refused) < refusals:
            refused.append(records)
            full()
        return rewrite(self, records)

    monkeypatch.setattr(ProgressFile, "rewrite", rewrite_if_it_fits)
    receive(world, node, source, 10)
    kept = []

    def full_and_look():
        kept.append(node.store.stored_manifest is not None)
        full()

    attempts = iter([full_and_look, lambda: receive(world, node, source, 11), full_and_look, full_and_look])
    fetcher = fetcher_of(node, attempts)
    assert fetcher._fetch(None, "") == 11
    assert kept == [True] and node.store.stored_manifest is not None  # nothing was outdated then: all of it stayed

    last = receive if refusals < 2 else reopened
    again = fetcher_of(node, iter([full_and_look, full_and_look, lambda: last(world, node, source, 12)]))
    assert again._fetch(None, "") == 12
    assert kept == [True, True, refusals < 2]  # the first full disk made room, the second found nothing more to give
    assert node.store.stale_bytes == (300 * KIB if refusals == 0 else 0)  # those of index 11
    pages_came = 1 if refusals < 2 else 2  # times: 2 MiB each
    assert pages_came * 2 << 20 < node.registry.counters.received_bytes < (pages_came + 1) * 2 << 20


def test_progress_file_can_be_created_once_the_disk_has_space():
    """Once it ended the node: the first byte of the progress file found none."""
    disk = SimDisk(seed=1, capacity_bytes=10)
    disk.makedirs("/d")
    progress = ProgressFile(disk, "/d")
    for _ in range(2):
        with pytest.raises(CheckpointDiskFull):
            progress.open()
        assert not progress.is_open and progress.exists
    disk.capacity_bytes = 1000
    assert progress.open() == [] and progress.is_open
    progress.append(ProgressRecord.NAME, b"one")
    progress.close()
    assert [row.kind for row in ProgressFile(disk, "/d").open()] == [ProgressRecord.NAME]


def test_pages_are_recorded_later_if_their_record_did_not_fit(world, monkeypatch):
    """They count as verified, so nobody asks for them again; unrecorded they were in no page table that was made."""
    source, node = world.source().fill(2), world.node().open()
    append, refused = ProgressFile.append, []

    def full_once(self, kind, *parts):
        if kind is ProgressRecord.DURABLE and not refused:
            refused.append(kind)
            full()
        return append(self, kind, *parts)

    monkeypatch.setattr(ProgressFile, "append", full_once)
    with pytest.raises(CheckpointDiskFull):
        receive(world, node, source, 10)
    assert refused
    manifest, _ = receive(world, node, source, 10)
    assert node.image(manifest) == image_of(source)


def held_bytes(node):
    heap = node.heaps.get(4096)
    return int(np.count_nonzero(heap.refs[1 : heap.slots])) * 4096


@pytest.mark.parametrize("tight", [False, True])
def test_heap_usage_stays_bounded_across_newer_checkpoints(world, tight):
    """Once each took slots for all that had changed and gave none back, until the disk was full and the plan waited for
    ever. Either there is a bound, or the heap has room for two such states and a little."""
    source, node = world.source().fill(4), world.node()
    if tight:
        node.heaps = HeapSet(node.disk, str(node.folder), address_bytes=9 << 20)
        node.local = world.local(node.heaps)
    node.open()
    node.store._stale_bytes_max = 64 << 20 if tight else 2 << 20
    for index in range(10, 18):
        manifest, _ = receive(world, node, source, index)
        assert node.image(manifest) == world.image_of(source)
        assert held_bytes(node) <= 9 << 20
        source.fill(4, version=index)
    held = node.store._pools[4096].slots
    node.heaps.close()
    node.progress.close()
    again = world.node().open()
    assert held_bytes(again) == np.count_nonzero(held) * 4096  # what was given back is not claimed after a restart
    manifest, _ = receive(world, again, source, 20)
    assert again.image(manifest) == world.image_of(source)


def test_planted_unverified_page_bug_stores_wrong_bytes(world):
    """It called a method that was gone, so simulations found an exception in place of the bug."""
    pool = world.node().open().store._pool(4096)
    wrong = bytes([1]) * 4096
    with Patches() as patches:
        unverified_page(patches)
        slot = pool.heap.take(1)
        pool.add(slot, digests_of([bytes([2]) * 4096]))
        pool.write(np.arange(1), memoryview(wrong))
    assert pool.verified[0] and bytes(pool._file.pread(4096, int(slot[0]) * 4096)) == wrong


def test_pages_synced_during_planning_are_marked_durable(world, monkeypatch):
    """The plan of a re-base lengthens the columns. Unmarked pages were in no page table, and that ended the node."""
    node = world.node().open()
    store, pool = node.store, node.store._pool(4096)
    pages = [bytes([number]) * 4096 for number in range(1, 5)]
    store._assign_ordinals(pool, digests_of(pages))
    pool.write(np.arange(4), memoryview(b"".join(pages)))
    store.unsynced_pages.add(pool, np.arange(4))
    written, goes_on = threading.Event(), threading.Event()
    monkeypatch.setattr(node.progress, "sync", lambda: (written.set(), goes_on.wait()))
    syncing = threading.Thread(target=store.sync)
    syncing.start()
    written.wait()
    with store._lock:  # as a plan does it
        longer = np.concatenate((pool.durable, np.zeros(1, bool)))
        goes_on.set()
        syncing.join(0.1)
        pool.durable = longer
    syncing.join()
    assert pool.durable[:4].all()


def digests_of(pages):
    return np.frombuffer(b"".join(map(page_digest, pages)), np.uint8).reshape(-1, 16)


def test_slots_of_unused_leaves_are_freed_over_several_ticks(world, monkeypatch):
    """A state that an install has just replaced leaves very many, and the next install looks for room."""
    monkeypatch.setattr("lastgood_server.node.pages.heap.COLLECT_BATCH_LEAVES", 1)
    node = world.node().open()
    heap = node.heaps.get(4096)
    for row in heap.take(20 * 256).reshape(-1, 256):
        block = bytearray(16 * 256)
        np.frombuffer(block, np.uint32)[512:768] = row
        heap.pending_releases.append(block)
    slots, turns = heap.slots, [len(heap.pending_releases)]

    def on_loop(work):
        found = work()
        turns.append(len(heap.pending_releases))
        return found

    assert len(allocate_slots(on_loop, heap, heap.free_slots + 19 * 256, lambda nbytes: None)) and heap.slots == slots
    assert max(np.diff(turns) * -1) == 1 and turns[-1] == 1


def reopened(world, node, source, index):
    node.store.open()
    return receive(world, node, source, index)


def test_stale_chunks_above_the_limit_are_compacted_away(world):
    """The file is written anew when more than so much of it is outdated; nothing that came is lost by that."""
    source, node = world.source().fill(4), world.node().open()
    node.store._stale_bytes_max = 500 * KIB
    for index in range(10, 20):
        receive(world, node, source, index)
        assert node.store.stale_bytes <= 500 * KIB
    assert node.progress.nbytes < 1200 * KIB
    assert sum(row.done_bytes for row in node.registry.rows()) < (4 * 1024 + 11 * 300) * KIB  # pages came once
    node.heaps.close()
    node.progress.close()
    again = world.node().open()
    assert again.store.stored_manifest.index == 19
    manifest, _ = receive(world, again, source, 20)
    assert again.image(manifest) == world.image_of(source)
