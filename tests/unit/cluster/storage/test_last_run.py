"""Tests the record of how a node's previous run ended."""

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.storage import last_run
from lastgood_server.cluster.storage.last_run import record_clean_shutdown, record_startup


def test_run_without_clean_shutdown_is_reported_as_cut_off() -> None:
    disk = SimDisk(seed=1)
    disk.makedirs("/n1")
    assert record_startup(disk, "/n1") is None
    assert record_startup(disk, "/n1") == "cut_off"
    record_clean_shutdown(disk, "/n1")
    assert record_startup(disk, "/n1") == "stopped"
    assert record_startup(disk, "/n1") == "cut_off"


def test_full_disk_allows_start_and_leaves_no_stale_record(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimDisk(seed=1)
    disk.makedirs("/n1")
    record_startup(disk, "/n1")
    record_clean_shutdown(disk, "/n1")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(last_run, "install_file", full)
        assert record_startup(disk, "/n1") == "stopped"
    assert record_startup(disk, "/n1") is None
