"""Scrubbing detects corruption on a running node, tolerates concurrent writes and leaks no references."""

from pathlib import Path
from random import Random

import pytest

from lastgood_server.node.checkpoint.scrub import ScrubReport, heap_steps, journal_steps, row_steps, undo_steps
from lastgood_server.node.checkpoint.verify import verify
from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from lastgood_server.node.pages.heap import HASHED
from lastgood_server.node.undo.record import stored_pieces
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.compat.random_log import RandomLog
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig
from tests.unit.node.rot import Rotter, flip, run, slot_of

PAGE = 4096


@pytest.fixture
def node(tmp_path):
    """A node with a checkpoint of everything, whose folder is known."""
    made = DurableNode(str(tmp_path / "n"), [])
    random_log = RandomLog(2).start()
    for _ in range(60):
        random_log.step(made)
    made.apply(
        CreateSpaceOp("kept"), Tx("kept", [(0, memoryview(b"k" * 70_000))]), TakeSnapshotsOp(["kept"]), now_ms=90_000
    )
    assert made.checkpoint()
    yield made
    made.close()


def test_corrupt_page_is_reported():
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"x" * 300 * PAGE)]), TakeSnapshotsOp(["a"]))
    rig.apply(Tx("a", [(0, b"y")]))
    rig.root(rig.machine.registry.by_name["a"].uid, 1)
    rotter = Rotter(rig.heaps)
    heap, slot = slot_of(rig, "a", 299)
    rotter.rot(heap, slot, unread=False)
    report = ScrubReport()
    run(heap_steps(rig.heaps, report))
    assert heap.rotten == {slot} and heap.flag_of[slot] == HASHED
    assert (report.pages, report.pages_rotten, report.pages_unhashed) == (300, 1, 1)
    assert report.nbytes == 300 * PAGE
    check_references(rig.heaps)
    rotter.repair()
    run(heap_steps(rig.heaps, again := ScrubReport()))
    assert again.pages_rotten == 0
    check_references(rig.heaps)


def test_concurrently_written_pages_are_not_reported_as_corrupt():
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"x" * 30 * PAGE)]), TakeSnapshotsOp(["a"]))
    rig.root(rig.machine.registry.by_name["a"].uid, 1)
    rig.machine.registry.by_name["a"].drop_snapshot(rig.machine.registry.by_name["a"].snapshots[1])
    writes = iter(range(1000))

    def between() -> None:
        for _ in range(20):
            rig.apply(Tx("a", [(next(writes) % 30 * PAGE, b"other")]))

    report = ScrubReport()
    for _ in range(3):
        run(heap_steps(rig.heaps, report), between)
    steps = heap_steps(rig.heaps, report)
    held = next(steps)
    assert held is not None
    between()
    held.cancel()
    assert report.pages_rotten == 0 and not rig.heaps.get(PAGE).rotten
    check_references(rig.heaps)


def test_corrupt_journal_segment_is_reported_and_can_be_dropped(tmp_path):
    config = JournalConfig(bytes_max=1 << 20, segment_bytes=1 << 16)
    journal = RaftJournal.open(RealDisk(), str(tmp_path), config)
    rng = Random(1)
    for index in range(1, 200):
        journal.append(rng.randbytes(1500), index, 1)
        journal.sync_now()
    journal.set_term(3, "n2")
    journal.sync_now()
    report, told = ScrubReport(), []
    run(journal_steps(journal, report, lambda segment, damage: told.append((segment, damage))))
    assert not told and report.journal_segments == len(journal.segments) - 1 >= 4
    assert 150 < report.journal_frames < 200 and report.journal_bytes > 200_000
    victim = journal.segments[2]
    flip(Path(victim.path), victim.offsets[3] + 40)
    run(journal_steps(journal, report, lambda segment, damage: told.append((segment, damage))))
    ((segment, damage),) = told
    assert segment == victim.segment_id and damage.path == victim.path and damage.offset == victim.offsets[3]
    assert not journal.drop_through(segment)  # no checkpoint covers it
    stop = victim.stop_index
    journal.compact_to(stop + 5)
    assert journal.drop_through(segment) and journal.first_index == stop
    journal.sync_now()
    journal.close()
    again = RaftJournal.open(RealDisk(), str(tmp_path), config)
    assert (again.first_index, again.last_index, again.term, again.vote) == (stop, 199, 3, "n2")
    run(journal_steps(again, report := ScrubReport(), lambda segment, damage: told.append((segment, damage))))
    assert len(told) == 1 and report.journal_segments >= 1
    assert again.drop_through(segment)  # it is gone
    again.close()


def test_corrupt_undo_record_is_reported(node, tmp_path):
    book = node.machine.registry.undo_index
    report, told = ScrubReport(), []

    def damaged(blob, damage):
        told.append((blob, damage))

    run(undo_steps(lambda: book, node.storage.undo, report, damaged))
    assert (
        not told and report.undo_records == sum(len([*stored_pieces(blob.pieces)]) for blob in book.blobs.values()) > 5
    )
    number = sorted(book.blobs)[1]
    position, size = next(iter(stored_pieces(book.blobs[number].pieces)))
    segment = Path(tmp_path / "n" / "undo" / f"{position >> 32:016x}.seg")
    flip(segment, (position & 0xFFFFFFFF) + 32 + size // 2)
    run(undo_steps(lambda: book, node.storage.undo, report, damaged))
    assert [blob for blob, _ in told] == [number] and told[0][1].path == str(segment)


def test_corrupt_rows_are_reported_and_repaired_by_rewrite(node, tmp_path):
    report, told = ScrubReport(), []
    run(row_steps(node.checkpointer, report, told.append))
    assert not told and report.rows > 50 and report.row_bytes > 10_000
    path = tmp_path / "n" / "checkpoint" / "data.mdb"
    before, expected, rng = path.read_bytes(), everything(node), Random(4)
    while not told:
        flip(path, rng.randrange(2 * 4096, len(before)))
        run(row_steps(node.checkpointer, report, told.append))
    assert str(path) in told[0].path
    node.checkpointer.needs_rewrite, old_file = True, path.stat().st_ino
    assert node.checkpoint()
    assert path.stat().st_ino != old_file  # nothing of the damaged one is read, not even where its rows lie
    told.clear()
    run(row_steps(node.checkpointer, report, told.append))
    assert not told and not node.checkpointer.needs_rewrite
    node.apply(Tx("kept", [(5, memoryview(b"after"))]), now_ms=91_000)
    assert node.checkpoint()
    node.close()
    assert verify(RealDisk(), str(tmp_path / "n")).damages == []
    again = DurableNode(str(tmp_path / "n"), node.log)
    assert again.replayed == 0
    assert everything(again)["spaces"].keys() == expected["spaces"].keys()
    assert everything(again) == everything_of(node.log, tmp_path / "twin")
    again.close()


def everything_of(log: list[bytes], folder: Path) -> dict[str, object]:
    """What a node that never saw a disk knows."""
    twin = DurableNode(str(folder), list(log))
    try:
        return everything(twin)
    finally:
        twin.close()


def test_missing_leaf_is_reported(node):
    store, told = node.storage.store, []
    key, _ = next(iter(store.rows("leaf")))
    store.write(lambda: [("leaf", [(key, None)])])
    run(row_steps(node.checkpointer, ScrubReport(), told.append))
    assert [damage.found for damage in told] == ["no such row"]


def test_checkpoint_and_row_scrub_exclude_each_other(node):
    node.apply(Tx("kept", [(5, memoryview(b"more"))]), now_ms=91_000)
    steps = row_steps(node.checkpointer, ScrubReport(), lambda damage: None)
    step = next(steps)
    assert step is not None and not node.checkpointer.start()
    step.cancel()
    assert node.checkpointer.start()
    assert next(row_steps(node.checkpointer, ScrubReport(), lambda damage: None)) is None
    node.work()


def test_crash_during_rewrite_keeps_old_checkpoint(tmp_path):
    class Cut(BaseException):
        pass

    def fault(step: str) -> None:
        if step == "written anew":
            raise Cut

    node = DurableNode(str(tmp_path / "n"), [], fault=fault)
    node.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(b"old"))]), now_ms=1)
    assert node.checkpoint()
    node.apply(Tx("a", [(0, memoryview(b"new"))]), now_ms=2)
    node.checkpointer.needs_rewrite = True
    with pytest.raises(Cut):
        node.checkpoint()
    node.close()
    again = DurableNode(str(tmp_path / "n"), node.log)
    assert again.replayed == 1 and again.machine.read("a", 0, 3).data == b"new"
    again.checkpointer.needs_rewrite = True
    assert again.checkpoint() and not (tmp_path / "n" / "checkpoint.new").exists()
    again.close()
