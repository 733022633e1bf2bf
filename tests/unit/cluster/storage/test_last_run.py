"""What a node knows of the run before."""

from __future__ import annotations

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.storage import folder_lock as datalock
from lastgood_server.cluster.storage.folder_lock import begin_run, end_run


def test_a_run_that_did_not_stop_was_cut_off() -> None:
    disk = SimDisk(seed=1)
    disk.makedirs("/n1")
    assert begin_run(disk, "/n1") is None
    assert begin_run(disk, "/n1") == "cut_off"
    end_run(disk, "/n1")
    assert begin_run(disk, "/n1") == "stopped"
    assert begin_run(disk, "/n1") == "cut_off"


def test_on_a_full_disk_a_node_runs_and_nothing_false_is_said(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimDisk(seed=1)
    disk.makedirs("/n1")
    begin_run(disk, "/n1")
    end_run(disk, "/n1")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(datalock, "install_file", full)
        assert begin_run(disk, "/n1") == "stopped"
    assert begin_run(disk, "/n1") is None
