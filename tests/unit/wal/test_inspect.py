"""Offline inspection reports all corruption in a journal without changing it."""

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.checkpoint.verify import inspect_journal
from lastgood_server.wal.journal import RaftJournal
from tests.unit.wal.twin import SMALL


def filled(disk: SimDisk, count: int) -> RaftJournal:
    journal = RaftJournal.open(disk, "/j", SMALL)
    for index in range(1, count + 1):
        journal.append(b"%03d" % index * 40, index, 1)
        journal.sync_now()
    return journal


def test_intact_journal_has_no_errors_and_is_not_modified():
    disk = SimDisk()
    journal = filled(disk, 200)
    journal.close()
    effects = disk.effects
    report = inspect_journal(disk, "/j")
    assert disk.effects == effects
    assert (report.journal_segments, report.journal_frames) == (len(journal.segments), 201)
    assert report.damages == [] and report.torn is None
    assert report.journal_bytes == sum(segment.end - 4096 for segment in journal.segments)


def test_every_corrupt_frame_and_segment_is_reported():
    disk = SimDisk()
    journal = filled(disk, 200)
    journal.close()
    hurt = []
    for segment, which in ((0, 2), (0, 5), (2, 0), (len(journal.segments) - 1, 0)):
        path, offset = journal.segments[segment].path, journal.segments[segment].offsets[which]
        disk.flip(path, offset + 45)
        hurt.append((path, offset))
    disk.flip(journal.segments[4].path, 9)
    hurt.append((journal.segments[4].path, 0))
    disk.rename(journal.segments[6].path, "/j/aside")
    hurt.append((journal.segments[6].path, 0))
    report = inspect_journal(disk, "/j")
    assert {(damage.path, damage.offset) for damage in report.damages} >= set(hurt)
    assert 140 < report.journal_frames < 160


def test_torn_tail_and_missing_journal_are_not_corruption():
    disk = SimDisk()
    journal = filled(disk, 3)
    disk.flip(journal.segments[0].path, journal.segments[0].offsets[-1] + 40)
    report = inspect_journal(disk, "/j")
    assert report.damages == []
    assert report.torn.offset == journal.segments[0].offsets[-1]
    assert inspect_journal(disk, "/none").journal_segments == 0
