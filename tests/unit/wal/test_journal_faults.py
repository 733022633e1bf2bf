"""The journal discards torn tails, reports corruption, and stops permanently if the disk fails."""

from __future__ import annotations

import errno
from random import Random

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.wal.checks import Corrupt, FailStop, InvariantViolation
from lastgood_server.wal.frame import SEGMENT_HEADER_BYTES, RecordKind
from lastgood_server.wal.journal import RaftJournal
from lastgood_server.wal.segments import SegmentDirectory
from tests.unit.wal.twin import SMALL

ONE = "/j/0000000000000001.seg"


def filled(disk: SimDisk, count: int, *, each_synced: bool = True) -> RaftJournal:
    journal = RaftJournal.open(disk, "/j", SMALL)
    for index in range(1, count + 1):
        journal.append(b"%03d" % index * 10, index, 1)
        if each_synced:
            journal.sync_now()
    journal.sync_now()
    return journal


def copy_of(disk: SimDisk, path: str, to: SimDisk, content: bytes | None = None) -> None:
    to.makedirs("/j")
    file = to.open(path, create=True)
    file.pwrite(disk.open(path).pread(1 << 20, 0) if content is None else content, 0)
    file.fdatasync()
    to.fsync_dir("/j")


def test_last_record_torn_at_any_byte_is_discarded():
    disk = SimDisk()
    journal = filled(disk, 5)
    segment = journal.segments[0]
    last = segment.offsets[-1]
    raw = disk.open(ONE).pread(1 << 20, 0)
    for stop in range(last, segment.end):
        torn = SimDisk(stop)
        copy_of(disk, ONE, torn, raw[:stop].ljust(len(raw), b"\0"))
        again = RaftJournal.open(torn, "/j", SMALL)
        assert (again.first_index, again.last_index) == (1, 4)
        assert (again.recovery_report.torn_tail is None) == (stop == last)
        if stop > last:
            assert (again.recovery_report.torn_tail.path, again.recovery_report.torn_tail.offset) == (ONE, last)
        again.append(b"new", 5, 2)
        again.close()
        again = RaftJournal.open(torn, "/j", SMALL)
        assert again.recovery_report.torn_tail is None
        assert again.entries(4, 9) == [(b"004" * 10, 4, 1), (b"new", 5, 2)]


def test_malformed_compaction_record_is_corrupt():
    """Where something is damaged, the start looks whether a compaction has given it up: this one says nothing."""
    disk = SimDisk()
    journal = filled(disk, 5)
    journal._append_record(RecordKind.COMPACT, b"short")
    journal.sync_now()
    with pytest.raises(Corrupt, match="a record of kind"):
        RaftJournal.open(disk, "/j", SMALL)


def test_truncated_segment_file_is_corrupt():
    """Segments are allocated as a whole before they get their name: what is missing at the end may be acknowledged."""
    disk = SimDisk()
    segment = filled(disk, 5).segments[0]
    for nbytes in (segment.end - 3, segment.end + 100, segment.capacity - 1):
        short = SimDisk()
        copy_of(disk, ONE, short, disk.open(ONE).pread(nbytes, 0))
        with pytest.raises(Corrupt) as damage:
            RaftJournal.open(short, "/j", SMALL)
        assert (damage.value.path, damage.value.offset) == (ONE, nbytes)


def test_segment_of_another_data_directory_is_rejected():
    disk = SimDisk()
    mine, theirs = b"incarnation of 1", b"incarnation of 2"
    RaftJournal.open(disk, "/j", SMALL, mine).close()
    RaftJournal.open(disk, "/j", SMALL, mine).close()
    with pytest.raises(Corrupt) as damage:
        RaftJournal.open(disk, "/j", SMALL, theirs)
    assert theirs.hex() in str(damage.value) and mine.hex() in str(damage.value)


def test_later_frames_of_torn_write_are_never_replayed():
    """One write of three frames; the disk kept the second and third but not the first. Same sizes come after."""
    disk = SimDisk()
    journal = filled(disk, 3)
    start = journal.segments[0].end
    for index in (4, 5, 6):
        journal.append(b"old" * 10, index, 1)
    journal.sync_now()
    disk.open(ONE).pwrite(bytes(16), start)
    again = RaftJournal.open(disk, "/j", SMALL)
    assert again.last_index == 3 and again.recovery_report.torn_tail is not None
    again.append(b"new" * 10, 4, 2)
    again.sync_now()
    again = RaftJournal.open(disk, "/j", SMALL)
    assert again.entries(4, 9) == [(b"new" * 10, 4, 2)]


def test_every_flipped_bit_in_durable_records_is_found():
    """All but the last record are vouched for by a later one. Header, payload, any byte: named, never swallowed."""
    disk = SimDisk()
    journal = filled(disk, 12)
    segment = journal.segments[0]
    rng = Random(1)
    for offset in range(SEGMENT_HEADER_BYTES, segment.offsets[-1]):
        mask = 1 << rng.randint(0, 7)
        disk.flip(ONE, offset, mask)
        with pytest.raises(Corrupt) as damage:
            RaftJournal.open(disk, "/j", SMALL)
        record = max(at for at in segment.offsets if at <= offset)
        assert (damage.value.path, damage.value.offset) == (ONE, record)
        disk.flip(ONE, offset, mask)
    RaftJournal.open(disk, "/j", SMALL)


def test_corrupt_last_record_is_detected_after_clean_close():
    disk = SimDisk()
    journal = filled(disk, 3)
    last = journal.segments[0].offsets[-1]
    journal.close()
    disk.flip(ONE, last + 50)
    with pytest.raises(Corrupt) as damage:
        RaftJournal.open(disk, "/j", SMALL)
    assert damage.value.offset == last


def test_corrupt_headers_and_missing_segments_are_reported():
    disk = SimDisk()
    journal = filled(disk, 300)
    journal.close()
    paths = [segment.path for segment in journal.segments]
    assert len(paths) > 3
    for path in paths:
        disk.flip(path, 30)
        with pytest.raises(Corrupt) as damage:
            RaftJournal.open(disk, "/j", SMALL)
        assert (damage.value.path, damage.value.offset) == (path, 0)
        disk.flip(path, 30)
    for gone in (paths[0], paths[2]):
        disk.rename(gone, "/j/aside")
        with pytest.raises(Corrupt) as damage:
            RaftJournal.open(disk, "/j", SMALL)
        assert damage.value.path == gone
        disk.rename("/j/aside", gone)
    RaftJournal.open(disk, "/j", SMALL)


def test_corrupt_end_of_closed_segment_is_detected():
    disk = SimDisk()
    journal = filled(disk, 300)
    last = journal.segments[1].offsets[-1]
    disk.flip(journal.segments[1].path, last + 40)
    with pytest.raises(Corrupt) as damage:
        RaftJournal.open(disk, "/j", SMALL)
    assert (damage.value.path, damage.value.offset) == (journal.segments[1].path, last)


def test_reading_corrupt_old_entry_raises():
    disk = SimDisk()
    journal = filled(disk, 300)
    disk.flip(ONE, journal.segments[0].offsets[4] + 60)
    with pytest.raises(Corrupt) as damage:
        journal.entry(5)
    assert (damage.value.path, damage.value.offset) == (ONE, journal.segments[0].offsets[4])
    assert journal.entry(4)[1] == 4


def test_frames_of_a_recycled_segment_are_not_replayed():
    disk = SimDisk()
    journal = RaftJournal.open(disk, "/j", SMALL)
    for index in range(1, 200):
        journal.append(b"%03d" % index * 100, index, 1)
        journal.set_committed(index)
        journal.sync_now()
        if index > 1:
            journal.compact_to(index - 1)
    journal.sync_now()
    assert journal.segments[-1].segment_id > 8
    again = RaftJournal.open(disk, "/j", SMALL)
    assert again.recovery_report.torn_tail is None
    assert again.last_index == 199
    assert again.entries(1, 999) == journal.entries(1, 999)


def test_failed_fsync_is_never_retried():
    disk = SimDisk()
    journal = filled(disk, 3)
    journal.append(b"x", 4, 1)
    mark = journal.flush()
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop):
        journal.sync(mark)
    disk.fail_sync = None
    syncs = disk.syncs
    for _ in range(2):
        with pytest.raises(FailStop):
            journal.sync(mark)
    with pytest.raises(InvariantViolation):
        journal.mark_durable(mark)
    journal.close()
    assert disk.syncs == syncs
    assert journal.durable_lsn == 3


def test_close_releases_files_even_if_sync_fails():
    disk = SimDisk()
    journal = filled(disk, 3)
    files = [segment.file for segment in journal.segments if segment.file is not None]
    journal.append(b"x", 4, 1)
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop, match="cannot be made durable"):
        journal.close()
    for file in files:
        with pytest.raises(OSError, match="Bad file descriptor"):
            file.size()
    disk.fail_sync = None
    assert RaftJournal.open(disk, "/j", SMALL).last_index >= 3


def test_appending_beyond_disk_capacity_stops_without_losing_durable_entries():
    disk = SimDisk()
    journal = filled(disk, 3)
    disk.capacity_bytes = disk.used_bytes()
    with pytest.raises(FailStop):
        for index in range(4, 500):
            journal.append(b"x" * 500, index, 1)
            journal.sync_now()
    disk.capacity_bytes = None
    again = RaftJournal.open(disk, "/j", SMALL)
    assert again.last_index >= journal.durable_lsn


def test_failed_sync_during_open_raises_fail_stop(monkeypatch):
    disk = SimDisk()
    filled(disk, 3)
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop):
        RaftJournal.open(disk, "/j", SMALL)


def test_incomplete_reset_is_discarded():
    disk = SimDisk()
    journal = filled(disk, 5)
    start = journal.segments[0].end
    journal.reset([(b"a" * 30, 100, 3), (b"b" * 30, 101, 3)])
    journal.sync_now()
    disk.open(ONE).pwrite(bytes(10), journal.segments[0].offsets[1])
    again = RaftJournal.open(disk, "/j", SMALL)
    assert (again.first_index, again.last_index, again.recovery_report.torn_tail.offset) == (1, 5, start)
    again.append(b"z", 6, 1)
    again.sync_now()
    assert RaftJournal.open(disk, "/j", SMALL).last_index == 6


def test_recovery_removes_files_of_dropped_segments(monkeypatch):
    """The record that gives segments up is durable, the files are still there: the next open removes them."""
    disk = SimDisk()
    journal = filled(disk, 300)
    journal.set_committed(300)
    journal.compact_to(299)
    monkeypatch.setattr(SegmentDirectory, "drop", lambda self, segment_id: None)
    journal.sync_now()
    monkeypatch.undo()
    dropped = journal.segments[0].segment_id
    assert disk.exists(ONE) and dropped > 2
    again = RaftJournal.open(disk, "/j", SMALL)
    assert not disk.exists(ONE)
    assert again.first_index == journal.first_index
    assert again.entries(1, 999) == journal.entries(1, 999)


def test_restart_after_failed_fsync_rewrites_cached_records():
    """The process stops, the machine does not: the page cache still has the bytes, and calls them clean."""
    disk = SimDisk()
    journal = filled(disk, 3)
    journal.append(b"lost?", 4, 1)
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop):
        journal.sync_now()
    disk.fail_sync = None
    again = RaftJournal.open(disk, "/j", SMALL)
    believed = again.last_index
    assert believed == 4
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    assert RaftJournal.open(disk, "/j", SMALL).last_index == believed


def test_restart_after_failed_fsync_does_not_reuse_spare_file():
    """Seeds 695 and 1398 of whole clusters of five nodes: a spare whose length was lost became a segment."""
    disk = SimDisk()
    journal = filled(disk, 3)
    first = journal.segments[-1].segment_id
    disk.fail_sync = lambda path: path.endswith("spare")
    with pytest.raises(FailStop):
        for index in range(4, 200):
            journal.append(bytes(100), index, 1)
            journal.sync_now()
    disk.fail_sync = None
    disk.kill()
    again = RaftJournal.open(disk, "/j", SMALL)
    last = again.last_index
    for index in range(last + 1, last + 100):
        again.append(bytes(100), index, 1)
        again.sync_now()
    assert again.segments[-1].segment_id > first, "the spare was used"
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    assert RaftJournal.open(disk, "/j", SMALL).last_index == last + 99


@pytest.mark.parametrize("full_errno", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("helped", [True, False])
def test_full_disk_calls_free_disk_before_stopping(helped, full_errno):
    """Entries were judged to fit, then somebody else took the room: nothing is written yet, so a second try is safe."""
    disk = SimDisk()
    disk.full_errno = full_errno
    journal = RaftJournal.open(disk, "/j", SMALL)
    asked = []

    def free_disk(nbytes):
        asked.append(nbytes)
        disk.capacity_bytes = None
        return helped

    journal.set_disk_full_callback(free_disk)
    journal.append(b"first", 1, 1)
    journal.sync_now()
    disk.capacity_bytes = 0
    index = 1
    while not asked and index < 10_000:
        index += 1
        journal.append(b"%03d" % (index % 1000) * 10, index, 1)
        if helped:
            journal.sync_now()
        else:
            try:
                journal.sync_now()
            except FailStop:
                break
    assert asked == [journal._directory.segment_bytes]
    if helped:
        assert RaftJournal.open(disk, "/j", SMALL).last_index == index
