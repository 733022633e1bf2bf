"""The LMDB checkpoint store and its simulated counterpart behave identically and survive crashes."""

import random

import pytest

from lastgood_server.chaos.sim.cluster.store import SimCheckpointStore
from lastgood_server.chaos.sim.disk import PowerCut, SimDisk
from lastgood_server.node.checkpoint import store as checkpoint_store
from lastgood_server.node.checkpoint.store import CheckpointDiskFull, CheckpointStore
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


def test_rows_are_returned_in_key_order(open_store):
    store = open_store()
    store.write(lambda: [("a", [(b"2", b"two"), (b"1", b"one")]), ("b", [(b"x", b"y")])])
    assert store.get("a", b"1") == b"one" and store.get("a", b"3") is None
    assert [(bytes(key), bytes(value)) for key, value in store.rows("a")] == [(b"1", b"one"), (b"2", b"two")]
    store.close()
    again = open_store()
    assert [bytes(key) for key, _ in again.rows("a")] == [b"1", b"2"] and again.get("b", b"x") == b"y"
    again.close()


def test_rows_can_be_replaced_or_deleted_and_tables_cleared(open_store):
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
def test_failure_before_the_commit_preserves_the_old_rows(open_store, step):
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


def test_power_cut_anywhere_leaves_the_old_rows_or_the_new():
    seen = set()
    for seed in range(40):
        for cuts in range(6):
            value, whole = after_a_cut(seed, cuts)
            assert value in (b"first", b"second" * 400)
            assert value == b"second" * 400 or not whole, "a commit that returned is durable"
            seen.add(value)
    assert len(seen) == 2


def test_power_cut_check_detects_in_place_overwrites():
    """This planted bug shows that the preceding test can fail."""
    with pytest.raises((Corrupt, AssertionError)):
        for seed in range(40):
            for cuts in range(6):
                value, _ = after_a_cut(seed, cuts, in_place=True)
                assert value in (b"first", b"second" * 400)


def test_full_disk_preserves_the_old_rows_and_failed_sync_is_fatal():
    disk = SimDisk(3)
    store = written(disk)
    disk.capacity_bytes = disk.used_bytes() + 10
    with pytest.raises(CheckpointDiskFull):
        store.write(lambda: [("a", [(b"k", b"much" * 5000)])])
    assert store.get("a", b"k") == b"first"
    disk.capacity_bytes = None
    store.write(lambda: [("a", [(b"k", b"fits")])])
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop, match=r"checkpoint"):
        store.write(lambda: [("a", [(b"k", b"lost")])])


def test_failed_commit_stays_invisible_after_a_restart_or_power_cut():
    """Found by seed 1223 of the cluster simulation. LMDB restores the old header in the page cache, which would
    otherwise still show the new one."""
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


def test_rows_visible_after_opening_survive_a_power_cut():
    """Found by seed 1703 of the cluster simulation. A node was killed between the last write of a commit and its sync.
    After the restart, it reused slots that only the previous checkpoint needed, and a power cut then revived that
    checkpoint."""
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


def test_lmdb_store_syncs_when_opened_for_writing(tmp_path, monkeypatch):
    """A test cannot discard the page cache of a real disk, so this one observes the call to LMDB."""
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


def test_corruption_error_names_the_file():
    for seed in range(30):
        disk = SimDisk(seed)
        written(disk).close()
        found = disk.rot(random.Random(seed), "/c/image-1")
        assert found is not None
        with pytest.raises(Corrupt, match=r"/c/data\.mdb"):
            SimCheckpointStore(disk, "/c", TABLES)
