"""The journal discards torn tails, reports corruption, and stops permanently if the disk fails."""

import errno
from random import Random

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.wal.checks import Corrupt, FailStop, InvariantViolation
from lastgood_server.wal.frame import SEGMENT_HEADER_BYTES, RecordKind
from lastgood_server.wal.journal import RaftJournal
from lastgood_server.wal.segments import SegmentDirectory
from tests.unit.wal.twin import SMALL

FIRST_SEGMENT_PATH = "/j/0000000000000001.seg"


def filled_journal(disk: SimDisk, count: int, *, sync_each_entry: bool = True) -> RaftJournal:
    journal = RaftJournal.open(disk, "/j", SMALL)
    for index in range(1, count + 1):
        journal.append(b"%03d" % index * 10, index, 1)
        if sync_each_entry:
            journal.sync_now()
    journal.sync_now()
    return journal


def copy_file(disk: SimDisk, path: str, target_disk: SimDisk, content: bytes | None = None) -> None:
    target_disk.makedirs("/j")
    file = target_disk.open(path, create=True)
    file.pwrite(disk.open(path).pread(1 << 20, 0) if content is None else content, 0)
    file.fdatasync()
    target_disk.fsync_dir("/j")


def test_last_record_torn_at_any_byte_is_discarded():
    disk = SimDisk()
    journal = filled_journal(disk, 5)
    segment = journal.segments[0]
    last_offset = segment.offsets[-1]
    raw = disk.open(FIRST_SEGMENT_PATH).pread(1 << 20, 0)
    for stop in range(last_offset, segment.end):
        torn_disk = SimDisk(stop)
        copy_file(disk, FIRST_SEGMENT_PATH, torn_disk, raw[:stop].ljust(len(raw), b"\0"))
        reopened = RaftJournal.open(torn_disk, "/j", SMALL)
        assert (reopened.first_index, reopened.last_index) == (1, 4)
        assert (reopened.torn_tail is None) == (stop == last_offset)
        if stop > last_offset:
            assert (reopened.torn_tail.path, reopened.torn_tail.offset) == (FIRST_SEGMENT_PATH, last_offset)
        reopened.append(b"new", 5, 2)
        reopened.close()
        reopened = RaftJournal.open(torn_disk, "/j", SMALL)
        assert reopened.torn_tail is None
        assert reopened.entries(4, 9) == [(b"004" * 10, 4, 1), (b"new", 5, 2)]


def test_malformed_compaction_record_is_corrupt():
    """Recovery reads compaction records to see whether corrupt data is obsolete. A malformed one must be reported."""
    disk = SimDisk()
    journal = filled_journal(disk, 5)
    journal._append_record(RecordKind.COMPACT, b"short")
    journal.sync_now()
    with pytest.raises(Corrupt, match="a record of kind"):
        RaftJournal.open(disk, "/j", SMALL)


def test_truncated_segment_file_is_corrupt():
    """A segment is fully allocated before it is named, so a shorter file may have lost acknowledged entries."""
    disk = SimDisk()
    segment = filled_journal(disk, 5).segments[0]
    for nbytes in (segment.end - 3, segment.end + 100, segment.capacity - 1):
        truncated_disk = SimDisk()
        copy_file(disk, FIRST_SEGMENT_PATH, truncated_disk, disk.open(FIRST_SEGMENT_PATH).pread(nbytes, 0))
        with pytest.raises(Corrupt) as raised:
            RaftJournal.open(truncated_disk, "/j", SMALL)
        assert (raised.value.path, raised.value.offset) == (FIRST_SEGMENT_PATH, nbytes)


def test_segment_of_another_data_directory_is_rejected():
    disk = SimDisk()
    own_incarnation, other_incarnation = b"incarnation of 1", b"incarnation of 2"
    RaftJournal.open(disk, "/j", SMALL, own_incarnation).close()
    RaftJournal.open(disk, "/j", SMALL, own_incarnation).close()
    with pytest.raises(Corrupt) as raised:
        RaftJournal.open(disk, "/j", SMALL, other_incarnation)
    assert other_incarnation.hex() in str(raised.value) and own_incarnation.hex() in str(raised.value)


def test_later_frames_of_torn_write_are_never_replayed():
    """The disk loses the first of three frames that were written together.

    Its replacement has the same size, so the other two old frames would appear to follow it.
    """
    disk = SimDisk()
    journal = filled_journal(disk, 3)
    start = journal.segments[0].end
    for index in (4, 5, 6):
        journal.append(b"old" * 10, index, 1)
    journal.sync_now()
    disk.open(FIRST_SEGMENT_PATH).pwrite(bytes(16), start)
    reopened = RaftJournal.open(disk, "/j", SMALL)
    assert reopened.last_index == 3 and reopened.torn_tail is not None
    reopened.append(b"new" * 10, 4, 2)
    reopened.sync_now()
    reopened = RaftJournal.open(disk, "/j", SMALL)
    assert reopened.entries(4, 9) == [(b"new" * 10, 4, 2)]


def test_every_flipped_bit_in_durable_records_is_detected():
    """A later record proves that each record but the last was durable, so corruption in any byte is reported."""
    disk = SimDisk()
    journal = filled_journal(disk, 12)
    segment = journal.segments[0]
    rng = Random(1)
    for offset in range(SEGMENT_HEADER_BYTES, segment.offsets[-1]):
        mask = 1 << rng.randint(0, 7)
        disk.flip(FIRST_SEGMENT_PATH, offset, mask)
        with pytest.raises(Corrupt) as raised:
            RaftJournal.open(disk, "/j", SMALL)
        record_offset = max(start for start in segment.offsets if start <= offset)
        assert (raised.value.path, raised.value.offset) == (FIRST_SEGMENT_PATH, record_offset)
        disk.flip(FIRST_SEGMENT_PATH, offset, mask)
    RaftJournal.open(disk, "/j", SMALL)


def test_corrupt_last_record_is_detected_after_clean_close():
    disk = SimDisk()
    journal = filled_journal(disk, 3)
    last_offset = journal.segments[0].offsets[-1]
    journal.close()
    disk.flip(FIRST_SEGMENT_PATH, last_offset + 50)
    with pytest.raises(Corrupt) as raised:
        RaftJournal.open(disk, "/j", SMALL)
    assert raised.value.offset == last_offset


def test_corrupt_headers_and_missing_segments_are_reported():
    disk = SimDisk()
    journal = filled_journal(disk, 300)
    journal.close()
    paths = [segment.path for segment in journal.segments]
    assert len(paths) > 3
    for path in paths:
        disk.flip(path, 30)
        with pytest.raises(Corrupt) as raised:
            RaftJournal.open(disk, "/j", SMALL)
        assert (raised.value.path, raised.value.offset) == (path, 0)
        disk.flip(path, 30)
    for missing_path in (paths[0], paths[2]):
        disk.rename(missing_path, "/j/aside")
        with pytest.raises(Corrupt) as raised:
            RaftJournal.open(disk, "/j", SMALL)
        assert raised.value.path == missing_path
        disk.rename("/j/aside", missing_path)
    RaftJournal.open(disk, "/j", SMALL)


def test_corrupt_end_of_closed_segment_is_detected():
    disk = SimDisk()
    journal = filled_journal(disk, 300)
    last_offset = journal.segments[1].offsets[-1]
    disk.flip(journal.segments[1].path, last_offset + 40)
    with pytest.raises(Corrupt) as raised:
        RaftJournal.open(disk, "/j", SMALL)
    assert (raised.value.path, raised.value.offset) == (journal.segments[1].path, last_offset)


def test_reading_corrupt_old_entry_raises():
    disk = SimDisk()
    journal = filled_journal(disk, 300)
    disk.flip(FIRST_SEGMENT_PATH, journal.segments[0].offsets[4] + 60)
    with pytest.raises(Corrupt) as raised:
        journal.entry(5)
    assert (raised.value.path, raised.value.offset) == (FIRST_SEGMENT_PATH, journal.segments[0].offsets[4])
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
    reopened = RaftJournal.open(disk, "/j", SMALL)
    assert reopened.torn_tail is None
    assert reopened.last_index == 199
    assert reopened.entries(1, 999) == journal.entries(1, 999)


def test_failed_fsync_is_never_retried():
    disk = SimDisk()
    journal = filled_journal(disk, 3)
    journal.append(b"x", 4, 1)
    mark = journal.flush()
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop):
        journal.sync(mark)
    disk.fail_sync = None
    sync_count = disk.syncs
    for _ in range(2):
        with pytest.raises(FailStop):
            journal.sync(mark)
    with pytest.raises(InvariantViolation):
        journal.mark_durable(mark)
    journal.close()
    assert disk.syncs == sync_count
    assert journal.durable_lsn == 3


def test_close_releases_files_even_if_sync_fails():
    disk = SimDisk()
    journal = filled_journal(disk, 3)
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
    journal = filled_journal(disk, 3)
    disk.capacity_bytes = disk.used_bytes()
    with pytest.raises(FailStop):
        for index in range(4, 500):
            journal.append(b"x" * 500, index, 1)
            journal.sync_now()
    disk.capacity_bytes = None
    reopened = RaftJournal.open(disk, "/j", SMALL)
    assert reopened.last_index >= journal.durable_lsn


def test_failed_sync_during_open_raises_fail_stop(monkeypatch):
    disk = SimDisk()
    filled_journal(disk, 3)
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop):
        RaftJournal.open(disk, "/j", SMALL)


def test_incomplete_reset_is_discarded():
    disk = SimDisk()
    journal = filled_journal(disk, 5)
    start = journal.segments[0].end
    journal.reset([(b"a" * 30, 100, 3), (b"b" * 30, 101, 3)])
    journal.sync_now()
    disk.open(FIRST_SEGMENT_PATH).pwrite(bytes(10), journal.segments[0].offsets[1])
    reopened = RaftJournal.open(disk, "/j", SMALL)
    assert (reopened.first_index, reopened.last_index, reopened.torn_tail.offset) == (1, 5, start)
    reopened.append(b"z", 6, 1)
    reopened.sync_now()
    assert RaftJournal.open(disk, "/j", SMALL).last_index == 6


def test_recovery_removes_files_of_dropped_segments(monkeypatch):
    """The compaction record is durable, but the segment files still exist. The next open must remove them."""
    disk = SimDisk()
    journal = filled_journal(disk, 300)
    journal.set_committed(300)
    journal.compact_to(299)
    monkeypatch.setattr(SegmentDirectory, "drop", lambda self, segment_id: None)
    journal.sync_now()
    monkeypatch.undo()
    first_retained_id = journal.segments[0].segment_id
    assert disk.exists(FIRST_SEGMENT_PATH) and first_retained_id > 2
    reopened = RaftJournal.open(disk, "/j", SMALL)
    assert not disk.exists(FIRST_SEGMENT_PATH)
    assert reopened.first_index == journal.first_index
    assert reopened.entries(1, 999) == journal.entries(1, 999)


def test_restart_after_failed_fsync_rewrites_cached_records():
    """Only the process restarts, so the page cache still holds the unwritten bytes and considers them clean."""
    disk = SimDisk()
    journal = filled_journal(disk, 3)
    journal.append(b"lost?", 4, 1)
    disk.fail_sync = lambda path: True
    with pytest.raises(FailStop):
        journal.sync_now()
    disk.fail_sync = None
    reopened = RaftJournal.open(disk, "/j", SMALL)
    recovered_index = reopened.last_index
    assert recovered_index == 4
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    assert RaftJournal.open(disk, "/j", SMALL).last_index == recovered_index


def test_restart_after_failed_fsync_does_not_reuse_spare_file():
    """The length of the spare file may not be durable, so it must not become a segment after the restart."""
    disk = SimDisk()
    journal = filled_journal(disk, 3)
    initial_segment_id = journal.segments[-1].segment_id
    disk.fail_sync = lambda path: path.endswith("spare")
    with pytest.raises(FailStop):
        for index in range(4, 200):
            journal.append(bytes(100), index, 1)
            journal.sync_now()
    disk.fail_sync = None
    disk.kill()
    reopened = RaftJournal.open(disk, "/j", SMALL)
    last_index = reopened.last_index
    for index in range(last_index + 1, last_index + 100):
        reopened.append(bytes(100), index, 1)
        reopened.sync_now()
    assert reopened.segments[-1].segment_id > initial_segment_id, "the journal did not start a new segment"
    disk.power_cut()
    disk.restart(keep=0, torn=0)
    assert RaftJournal.open(disk, "/j", SMALL).last_index == last_index + 99


@pytest.mark.parametrize("full_errno", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("can_free_space", [True, False])
def test_journal_tries_to_free_disk_space_before_stopping(can_free_space, full_errno):
    """Another process fills the disk after the entries were admitted. Nothing is written yet, so a retry is safe."""
    disk = SimDisk()
    disk.full_errno = full_errno
    journal = RaftJournal.open(disk, "/j", SMALL)
    requested_bytes = []

    def free_disk(nbytes):
        requested_bytes.append(nbytes)
        disk.capacity_bytes = None
        return can_free_space

    journal.set_disk_full_callback(free_disk)
    journal.append(b"first", 1, 1)
    journal.sync_now()
    disk.capacity_bytes = 0
    index = 1
    while not requested_bytes and index < 10_000:
        index += 1
        journal.append(b"%03d" % (index % 1000) * 10, index, 1)
        if can_free_space:
            journal.sync_now()
        else:
            try:
                journal.sync_now()
            except FailStop:
                break
    assert requested_bytes == [journal._directory.segment_bytes]
    if can_free_space:
        assert RaftJournal.open(disk, "/j", SMALL).last_index == index
