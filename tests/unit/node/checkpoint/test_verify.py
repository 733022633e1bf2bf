"""`verify` reads all data of a stopped node and reports any corruption."""

import shutil
from pathlib import Path
from random import Random

import lmdb
import pytest

from lastgood_server.node.checkpoint.rows import TABLES
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.checkpoint.verify import verify
from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.compat.random_log import RandomLog
from tests.unit.node.durable import DurableNode
from tests.unit.node.rot import flip


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """A node's folder with a journal, a checkpoint, snapshots, undo records and two page sizes."""
    folder = tmp_path_factory.mktemp("verify") / "n"
    random_log = RandomLog(2, level=7).start()  # the tests depend on the undo segments of exactly this log
    log = []
    node = DurableNode(str(folder), log, level=7)
    for _ in range(60):
        random_log.step(node)
    node.apply(
        CreateSpaceOp("kept"), Tx("kept", [(0, memoryview(b"k" * 70_000))]), TakeSnapshotsOp(["kept"]), now_ms=90_000
    )
    node.machine.on_root(node.machine.registry.by_name["kept"].uid, 1, lambda root: None)
    node.checkpoint()
    node.close()
    journal = RaftJournal.open(RealDisk(), str(folder / "journal"), JournalConfig(bytes_max=1 << 20))
    for index, raw in enumerate(log, 1):
        journal.append(raw, index, 1)
    journal.close()
    return folder, len(log)


@pytest.fixture
def folder(stopped, tmp_path):
    shutil.copytree(stopped[0], tmp_path / "n")
    return tmp_path / "n"


def content(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}


def test_intact_node_has_no_errors_and_is_not_modified(stopped, folder):
    before = content(folder)
    calls = []
    report = verify(RealDisk(), str(folder), progress=calls.append)
    assert report.damages == [] and report.torn is None
    assert content(folder) == before
    assert report.checkpoint_index == stopped[1] and report.journal_frames == stopped[1] + 1
    assert report.leaves > 5 and report.pages > 30 and report.page_bytes >= 4096 * report.pages
    assert report.spaces >= 2 and report.snapshots >= 2 and report.roots >= 1
    assert report.undo_records > 5 and report.undo_bytes > 1000


def test_empty_directory_has_no_errors(tmp_path):
    report = verify(RealDisk(), str(tmp_path))
    assert (report.rows, report.pages, report.damages) == (0, 0, [])


def test_every_page_is_checked(folder):
    """A bit in each page that the checkpoint refers to; and one in a page that nobody refers to."""
    report = verify(RealDisk(), str(folder))
    heap = folder / "heap" / "pages-4096"
    rng = Random(1)
    named = 0
    for slot in range(heap.stat().st_size // 4096):
        offset = slot * 4096 + rng.randrange(4096)
        flip(heap, offset)
        damages = verify(RealDisk(), str(folder)).damages
        if damages:
            named += 1
            assert {(damage.path, damage.offset) for damage in damages} == {(str(heap), slot * 4096)}
        flip(heap, offset)
        if named >= 10:
            break
    assert named >= 10 and report.pages > 10


def test_undo_records_are_checked(folder):
    segment = max((folder / "undo").glob("*.seg"), key=lambda path: path.stat().st_size)  # with one large record
    for offset in range(4096, segment.stat().st_size, 997):
        flip(segment, offset)
        assert verify(RealDisk(), str(folder)).damages, offset
        flip(segment, offset)
    segment.unlink()
    damages = verify(RealDisk(), str(folder)).damages
    assert damages and all(damage.path == str(segment) for damage in damages)


def test_journal_frames_are_checked(folder):
    segment = next(iter(sorted((folder / "journal").glob("*.seg"))))
    flip(segment, 4096 + 700)
    (damage,) = verify(RealDisk(), str(folder)).damages
    assert damage.path == str(segment)


@pytest.mark.slow
def test_rows_of_the_checkpoint_are_checked(folder):
    """Any byte of the LMDB file: a damage is named, or the byte belongs to nothing that is in use."""
    path = folder / "checkpoint" / "data.mdb"
    store = CheckpointStore(str(path.parent), TABLES, readonly=True)
    used = store.used_bytes
    store.close()
    rng = Random(3)
    named = 0
    for _ in range(200):
        offset = rng.randrange(2 * 4096, used)
        flip(path, offset)
        report = verify(RealDisk(), str(folder))
        named += bool(report.damages)
        flip(path, offset)
    assert named > 20
    assert verify(RealDisk(), str(folder)).damages == []


def test_only_optional_tables_may_be_missing(folder):
    """Only a table that came later may be missing; any other is damage."""
    env = lmdb.open(str(folder / "checkpoint"), max_dbs=32)
    for table, whole in (("update", True), ("key", False)):
        with env.begin(write=True) as txn:
            txn.drop(env.open_db(table.encode(), txn=txn))
        env.close()
        assert (verify(RealDisk(), str(folder)).damages == []) is whole
        env = lmdb.open(str(folder / "checkpoint"), max_dbs=32)
    env.close()


def test_missing_or_truncated_heap_is_reported(folder):
    heap = folder / "heap" / "pages-4096"
    pages = verify(RealDisk(), str(folder)).pages
    raw = heap.read_bytes()
    heap.write_bytes(raw[: 4096 * 3])
    assert 0 < len(verify(RealDisk(), str(folder)).damages) < pages
    heap.unlink()
    damages = verify(RealDisk(), str(folder)).damages
    assert damages and {damage.path for damage in damages} == {str(heap)}
