"""After a failed fdatasync, recovery must rewrite the bytes that exist only in the page cache."""

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.journal import JournalConfig, RaftJournal

SMALL = JournalConfig(bytes_max=64 * 1024)


def test_entries_recovered_after_failed_sync_survive_power_failure() -> None:
    disk = SimDisk(1)
    journal = RaftJournal.open(disk, "journal", SMALL)
    for index in range(1, 6):
        journal.append(b"durable %d" % index, index, 1)
    journal.sync_now()
    for index in range(6, 9):
        journal.append(b"in the cache only %d" % index, index, 1)
    disk.fail_sync = lambda _path: True
    with pytest.raises(FailStop):
        journal.sync_now()
    disk.fail_sync = None

    reopened = RaftJournal.open(disk, "journal", SMALL)  # the process stopped and started again, the machine did not
    assert reopened.last_index == 8
    assert reopened.lsn_of(8) <= reopened.durable_lsn, "so it may be acknowledged"
    disk.power_cut()
    disk.restart(keep=0.0, torn=0.0)

    after = RaftJournal.open(disk, "journal", SMALL)
    assert after.last_index == 8
    assert after.entry(8) == (b"in the cache only 8", 8, 1)
