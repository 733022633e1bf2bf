"""After a power failure, a transfer reuses its durable data and never trusts data that was not synced."""

import errno
import random

import numpy as np
import pytest

from lastgood_server.chaos.scenarios.transfer import POWER_RATE, UNSYNCED_BYTES_MAX
from lastgood_server.chaos.sim.disk import PowerCut, SimDisk, SimFile
from lastgood_server.cluster.transfer.manifest import METADATA_CHUNK
from lastgood_server.cluster.transfer.settings import TransferSettings
from tests.tiers import slow_except
from tests.unit.cluster.transfer.durable_receiver import Receiver

pytestmark = pytest.mark.promise(of="transfers")


@pytest.fixture
def held(world):
    source = world.source()
    for leaf_no in range(6):
        source.write(leaf_no, range(leaf_no, 256, 3), 1 + leaf_no)
    return source, source.publish(meta=b"m" * 3000)


@pytest.mark.parametrize("cut", slow_except(range(0, 60, 4), range(60)))
def test_power_cut_during_progress_file_rewrite_loses_no_durable_page(held, world, cut):
    """Before any effect of it: what was durable is there after, in the old file or in the new one."""
    source, checkpoint = held
    disk = SimDisk(cut)
    first = Receiver(disk, world)
    first.run(checkpoint)
    source.write(2, range(7), 50)
    newer = source.publish(index=20, meta=b"n" * 3000)
    first.store._stale_bytes_max = 100
    disk.cut_after = cut
    try:
        first.store.compare(newer.manifest, first.local)
    except PowerCut:
        pass
    disk.cut_after = None
    disk.restart()
    again = Receiver(disk, world)
    again.run(newer)
    assert again.image(newer.manifest) == world.image_of(source)
    assert len(again.asked) <= 7, "a durable page was asked for twice"
    assert next(again.store.chunks(METADATA_CHUNK)) == b"n" * 3000


def test_pages_are_rewritten_after_a_failed_sync(held, world):
    """The system tells of a failed write once, and takes the pages in its memory for written from then on."""
    source, checkpoint = held
    disk = SimDisk(1)
    first = Receiver(disk, world)
    disk.fail_sync = lambda path: "pages" in path
    with pytest.raises(OSError, match="Input/output"):
        first.run(checkpoint)
    disk.fail_sync = None
    disk.kill()
    second = Receiver(disk, world)
    second.run(checkpoint)
    assert second.asked == [], "the second process finds all of them in memory"
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    third = Receiver(disk, world)
    third.run(checkpoint)
    assert third.asked == []
    assert third.image(checkpoint.manifest) == world.image_of(source)


def effects_of_a_whole_run(held, world):
    disk = SimDisk(1)
    effects = []
    disk.effect = lambda *what: effects.append(what)
    Receiver(disk, world).run(held, random.Random(1))
    return len(effects)


@pytest.mark.parametrize("part", range(4))
def test_transfer_resumes_after_a_power_cut_at_any_disk_operation(held, world, part):
    source, checkpoint = held
    image = world.image_of(source)
    total = sum(1 for pages, _, _ in image.values() for page in pages if page)
    saved = 0
    for cut in range(part, effects_of_a_whole_run(checkpoint, world), 4):
        disk = SimDisk(cut)
        first = Receiver(disk, world)
        disk.cut_after = cut
        durable = 0
        try:
            first.run(checkpoint, random.Random(1))
        except PowerCut:
            pool = first.store._pools.get(4096)
            durable = int(np.count_nonzero(pool.durable)) if pool is not None else 0
        disk.cut_after = None
        disk.restart()
        again = Receiver(disk, world)
        again.run(checkpoint)
        assert again.image(checkpoint.manifest) == image
        assert next(again.store.chunks(METADATA_CHUNK)) == b"m" * 3000
        assert len(again.asked) <= total - durable, "a durable page was asked for twice"
        saved += total - len(again.asked)
    assert saved > 0


def test_progress_loaded_after_a_crash_survives_a_later_power_cut(held, world):
    """Seeds 1705 and 2649 of whole clusters: killed before the sync of the progress file, then read from the cache."""
    _, checkpoint = held
    total = sum(1 for pages, _, _ in world.image_of(held[0]).values() for page in pages if page)
    believed = 0
    for cut in range(0, effects_of_a_whole_run(checkpoint, world), 3):
        disk = SimDisk(cut)
        first = Receiver(disk, world)
        disk.cut_after = cut
        try:
            first.run(checkpoint, random.Random(1))
        except PowerCut:
            disk.kill()  # the process went there, not the machine
        second = Receiver(disk, world)
        second.store.open()
        pool = second.store._pools.get(4096)
        durable = int(np.count_nonzero(pool.durable)) if pool is not None else 0
        disk.power_cut()
        disk.restart(keep=0, torn=0)
        third = Receiver(disk, world)
        third.run(checkpoint)
        assert len(third.asked) <= total - durable
        believed += durable
    assert believed > 0


@pytest.mark.parametrize("seed", range(4))
def test_freed_slots_are_not_trusted_after_a_power_cut(held, world, monkeypatch, seed):
    """Other pages had gone there when the power went. Once those were durable and the record about them was not."""
    source, checkpoint = held
    image = world.image_of(source)
    disk = SimDisk(seed)
    Receiver(disk, world).run(checkpoint)
    for leaf_no in range(6):
        source.write(leaf_no, range(leaf_no, 256, 3), 50)
    disk.kill()
    second = Receiver(disk, world)
    second.store._stale_bytes_max = 0
    syncs = iter([second.store.sync])  # before slots are given back; at the next one the power has gone
    monkeypatch.setattr(second.store, "sync", lambda: next(syncs)())
    with pytest.raises(StopIteration):
        second.run(source.publish(index=20))
    disk.power_cut()
    disk.restart(keep=0.2, torn=0)
    third = Receiver(disk, world)
    third.run(checkpoint)
    assert third.image(checkpoint.manifest) == image


def test_corruption_of_received_pages_is_detected_on_first_read(held, world):
    from lastgood_server.node.pages.heap import CorruptSlot

    _, checkpoint = held
    disk = SimDisk(3)
    Receiver(disk, world).run(checkpoint)
    disk.restart()
    again = Receiver(disk, world)
    again.store.open()
    slot = int(again.store._pools[4096].slots[5])
    disk.flip("/n/pages-4096", slot * 4096 + 100)
    fresh = Receiver(disk, world)
    fresh.run(checkpoint)
    with pytest.raises(CorruptSlot):
        fresh.image(checkpoint.manifest)


def test_pages_whose_write_back_failed_are_not_marked_durable(held, world, monkeypatch):
    """The kernel reports such an error once: the sync after it succeeds, and the pages are not there."""
    _, checkpoint = held
    receiver = Receiver(SimDisk(1), world)

    def fails(file, offset, nbytes, wait):
        raise OSError(errno.EIO, "planted", file.path)

    with monkeypatch.context() as broken, pytest.raises(OSError, match="planted"):
        broken.setattr(SimFile, "write_back", fails)
        receiver.run(checkpoint)
    receiver.disk.power_cut()
    receiver.disk.restart()
    again = Receiver(receiver.disk, world)
    again.run(checkpoint)
    assert again.asked == receiver.asked, "a page that never reached the disk was taken for durable"


def test_pages_whose_sync_failed_are_not_marked_durable_by_the_next_sync(held, world):
    _, checkpoint = held
    receiver = Receiver(SimDisk(1), world)
    receiver.disk.fail_sync = lambda path: "pages" in path
    with pytest.raises(OSError, match="error"):
        receiver.run(checkpoint)
    receiver.disk.fail_sync = None
    receiver.store.unsynced_pages.write_back()
    receiver.store.sync()
    assert not receiver.store._pools[4096].durable.any()


def test_synced_pages_survive_a_power_cut_that_loses_all_unsynced_writes(held, world):
    source, checkpoint = held
    disk = SimDisk(1)
    Receiver(disk, world).run(checkpoint)
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    restarted = Receiver(disk, world)
    restarted.run(checkpoint)
    assert restarted.asked == []
    assert restarted.image(checkpoint.manifest) == world.image_of(source)


def test_default_sync_interval_meets_the_limit_of_the_power_cut_scenario() -> None:
    """The scenario detects an interval that is too long only if the power fails shortly before a sync."""
    settings = TransferSettings()
    assert POWER_RATE * (settings.sync_ms + settings.write_back_ms) / 1000 < UNSYNCED_BYTES_MAX
