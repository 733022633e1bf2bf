"""Tests when a running sync counts as hung, and what is logged about it."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from lastgood_server.cluster.storage import hung_syncs
from lastgood_server.cluster.system import real_system
from lastgood_server.wal.running_syncs import RunningSync, oldest_sync, syncing


def monitor_of(syncs, quorum_timeout_s=1.4):
    return hung_syncs.HungSyncMonitor(
        journal_path="/data/journal",
        journal_running_s=lambda: syncs.journal_s,
        oldest_sync=lambda: syncs.oldest,
        quorum_timeout_s=quorum_timeout_s,
    )


@pytest.mark.parametrize(
    ("journal_s", "heap_s", "quorum_timeout_s", "expected"),
    [
        (4.0, 4.5, 1.4, None),
        (6.0, 0.1, 1.4, "a sync of /data/journal has been running for 6 s"),
        (6.0, 9.0, 1.4, "a sync of /data/journal has been running for 6 s"),
        (0.1, 9.0, 1.4, "a sync of /data/heap has been running for 9 s"),
        (6.0, 0.1, 8.0, None),
    ],
)
def test_sync_is_hung_after_several_seconds(journal_s, heap_s, quorum_timeout_s, expected):
    syncs = SimpleNamespace(journal_s=journal_s, oldest=RunningSync("/data/heap", heap_s))
    monitor = monitor_of(syncs, quorum_timeout_s)
    monitor.check()
    assert monitor.description == expected
    assert monitor.is_journal_hung is ("journal" in (expected or ""))
    assert monitor.longest_running_s == max(journal_s, heap_s)


def test_hung_sync_is_logged_once_and_forgotten_when_it_returns(monkeypatch):
    log = MagicMock()
    monkeypatch.setattr(hung_syncs, "log", log)
    syncs = SimpleNamespace(journal_s=None, oldest=None)
    monitor = monitor_of(syncs)
    for running_s in (6.0, 7.0, None, None):
        syncs.journal_s = running_s
        monitor.check()
    log.error.assert_called_once_with("disk.sync_hung", path="/data/journal", running_s=6.0)
    log.info.assert_called_once_with("disk.sync_returned", path="/data/journal", running_s=7.0)
    assert (monitor.description, monitor.is_journal_hung, monitor.longest_running_s) == (None, False, 0)


def test_oldest_sync_is_reported_until_it_ends_even_with_an_error():
    with pytest.raises(OSError, match="failed"), syncing("/first"), syncing("/second"):
        assert oldest_sync().path == "/first"
        raise OSError("failed")
    assert oldest_sync() is None


def test_commit_of_an_archive_file_counts_as_a_sync(tmp_path):
    system = real_system()
    path = str(tmp_path / "changes.sqlite")
    syncs = []
    with closing(system.open_sqlite(path)) as connection:
        connection.execute("CREATE TABLE run (id)")
        connection.execute("INSERT INTO run VALUES (1)")
        connection.set_trace_callback(lambda statement: syncs.append(system.oldest_sync()))
        connection.commit()
    assert [sync.path for sync in syncs] == [path]
