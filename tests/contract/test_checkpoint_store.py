"""One behaviour for the checkpoint store on LMDB and its twin on a simulated disk; then what crashes may leave."""

from __future__ import annotations

import random

import pytest

from lastgood_server.chaos.sim.cluster.store import SimCheckpointStore
from lastgood_server.chaos.sim.disk import PowerCut, SimDisk
from lastgood_server.node.checkpoint import store as checkpoint_store
from lastgood_server.node.checkpoint.store import CheckpointStore, NoRoom
from lastgood_server.wal.checks import Corrupt, FailStop

TABLES = ("a", "b")


@pytest.fixture(params=["lmdb", "sim"])
def open_store(request, tmp_path):
    """A function that opens the same store again and again."""
    disk = SimDisk(1)

    def opened(**options):
        if request.param == "lmdb":
            return CheckpointStore(str(tmp_path / "c"), TABLES, **options)
        return SimCheckpointStore(disk, "/c", TABLES, **options)

    return opened


def test_rows_come_back_in_the_order_of_their_keys(open_store):
    store = open_store()
    store.write(lambda: [("a", [(b"2", b"two"), (b"1", b"one")]), ("b", [(b"x", b"y")])])
    assert store.get("a", b"1") == b"one" and store.get("a", b"3") is None
    assert [(bytes(key), bytes(value)) for key, value in store.rows("a")] == [(b"1", b"one"), (b"2", b"two")]
    store.close()
    again = open_store()
    assert [bytes(key) for key, _ in again.rows("a")] == [b"1", b"2"] and again.get("b", b"x") == b"y"
    again.close()


def test_rows_are_replaced_removed_and_emptied(open_store):
    store = open_store()
    store.write(lambda: [("a", [(b"1", b"one"), (b"2", b"two")]), ("b", [(b"x", b"y")])])
    store.write(lambda: [("a", [(b"1", None), (b"2", b"zwei"), (b"9", None)]), ("b", None), ("b", [(b"n", b"new")])])
    store.close()
    again = open_store()
    assert [(bytes(k), bytes(v)) for k, v in again.rows("a")] == [(b"2", b"zwei")]
    assert [(bytes(k), bytes(v)) for k, v in again.rows("b")] == [(b"n", b"new")]
    assert again.used_bytes > 0
    again.close()


@pytest.mark.parametrize("step", ["written a", "before commit"])
def test_what_stops_before_the_commit_leaves_the_old_rows(open_store, step):
    store = open_store()
    store.write(lambda: [("a", [(b"1", b"old")])])
    store.close()

    def fault(at):
        if at == step:
            raise KeyError(at)

    broken = open_store(fault=fault)
    with pytest.raises(KeyError):
        broken.write(lambda: [("a", [(b"1", b"new")])])
    assert broken.get("a", b"1") == b"old"
    broken.close()
    again = open_store()
    assert again.get("a", b"1") == b"old"
    again.close()


# ---------------------------------------------------------------- the twin's disk


def written(disk, **options):
    store = SimCheckpointStore(disk, "/c", TABLES, **options)
    store.write(lambda: [("a", [(b"k", b"first")])])
    return store


def after_a_cut(seed, cuts, **options):
    """What is there after a power cut before effect `cuts` of the second commit, and whether it was reached."""
    disk = SimDisk(seed)
    store = written(disk, **options)
    disk.cut_after = disk.effects + cuts
    try:
        store.write(lambda: [("a", [(b"k", b"second" * 400)])])
        disk.power_cut()
        whole = True
    except PowerCut:
        whole = False
    disk.restart(keep=0.4, torn=0.7)
    return SimCheckpointStore(disk, "/c", TABLES, **options).get("a", b"k"), whole


def test_a_power_cut_anywhere_leaves_the_old_rows_or_the_new():
    seen = set()
    for seed in range(40):
        for cuts in range(6):
            value, whole = after_a_cut(seed, cuts)
            assert value in (b"first", b"second" * 400)
            assert value == b"second" * 400 or not whole, "a commit that returned is durable"
            seen.add(value)
    assert len(seen) == 2


def test_an_image_that_is_overwritten_in_place_is_lost_by_some_cut():
    """The planted bug: the suite above would not pass with it."""
    with pytest.raises((Corrupt, AssertionError)):
        for seed in range(40):
            for cuts in range(6):
                value, _ = after_a_cut(seed, cuts, in_place=True)
                assert value in (b"first", b"second" * 400)


def test_a_full_disk_leaves_the_old_rows_and_a_failed_sync_stops():
    disk = SimDisk(3)
    store = written(disk)
    disk.capacity_bytes = disk.used_bytes() + 10
    with pytest.raises(NoRoom):
        store.write(lambda: [("a", [(b"k", b"much" * 5000)])])
    assert store.get("a", b"k") == b"first"
    disk.capacity_bytes = None
    store.write(lambda: [("a", [(b"k", b"fits")])])
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop, match=r"checkpoint"):
        store.write(lambda: [("a", [(b"k", b"lost")])])


def test_a_commit_that_failed_is_no_checkpoint_to_the_next_process_nor_after_a_power_cut():
    """Seed 1223 of whole clusters. LMDB puts the old head back into the cache, which still shows the new one."""
    disk = SimDisk(3)
    store = written(disk)
    disk.fail_sync = lambda path: path.endswith("data.mdb")
    with pytest.raises(FailStop):
        store.write(lambda: [("a", [(b"k", b"second")])])
    disk.fail_sync = None
    assert SimCheckpointStore(disk, "/c", TABLES).get("a", b"k") == b"first"
    disk.power_cut()
    disk.restart()
    assert SimCheckpointStore(disk, "/c", TABLES).get("a", b"k") == b"first"


def test_what_an_opened_store_shows_survives_a_power_cut():
    """Seed 1703 of whole clusters: a node was killed between a commit's last write and its sync, and its next process
    gave slots away that only the checkpoint before needed; then the power went, and that one was back."""
    disk = SimDisk(3)
    store = written(disk)

    def killed(path):
        if path.endswith("data.mdb"):
            raise KeyboardInterrupt

    disk.before_sync = killed
    with pytest.raises(KeyboardInterrupt):
        store.write(lambda: [("a", [(b"k", b"second")])])
    disk.before_sync = None
    disk.kill()
    shown = SimCheckpointStore(disk, "/c", TABLES).get("a", b"k")
    assert shown == b"second"
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    assert SimCheckpointStore(disk, "/c", TABLES).get("a", b"k") == shown


def test_the_real_store_syncs_what_it_finds(tmp_path, monkeypatch):
    """What is in the cache after a kill can't be lost by a test on a real disk: this one sees the call to LMDB."""
    synced = []
    real = checkpoint_store.lmdb.open

    class Watched:
        def __init__(self, path, **options):
            self.path, self.inner = path, real(path, **options)

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def sync(self, force):
            synced.append((self.path, force))
            self.inner.sync(force)

    monkeypatch.setattr(checkpoint_store.lmdb, "open", Watched)
    CheckpointStore(str(tmp_path / "c"), TABLES).close()
    CheckpointStore(str(tmp_path / "c"), TABLES, readonly=True).close()
    assert synced == [(str(tmp_path / "c"), True)]


def test_rot_is_named():
    for seed in range(30):
        disk = SimDisk(seed)
        written(disk).close()
        found = disk.rot(random.Random(seed), "/c/image-1")
        assert found is not None
        with pytest.raises(Corrupt, match=r"/c/data\.mdb"):
            SimCheckpointStore(disk, "/c", TABLES)
