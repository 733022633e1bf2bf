"""`lastgood up` on a directory that has data but no local cluster."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import lastgood.sync
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.storage.last_run import record_clean_shutdown
from lastgood_server.cluster.storage.save_marker import ArchiveLimits
from lastgood_server.node.archive.retention_tiers import DAY_MS
from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.localfiles import CLUSTER_FILE
from lastgood_server.wal.disk import RealDisk
from tests.unit.tools.cli.cluster.restoring import files_of, make_save, restore


@pytest.fixture(autouse=True)
def _isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    yield
    for cluster_file in tmp_path.rglob(CLUSTER_FILE):
        LocalCluster(cluster_file.parent).stop()


def up(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    http, raft, bulk = free_ports(3)
    ports = [f"--http-port={http}", f"--raft-port={raft}", f"--bulk-port={bulk}"]
    port_options = [] if (directory / CLUSTER_FILE).exists() else ports
    command = [sys.executable, "-m", "lastgood_server.tools.cli.main", "up", "--detach", "--data", str(directory)]
    return subprocess.run([*command, *port_options, *options], capture_output=True, text=True, check=False)


def assert_refused(directory: Path, advice: str, *options: str) -> None:
    files_before = files_of(directory)
    result = up(directory, *options)
    assert (result.returncode, advice in result.stderr) == (2, True), result.stderr
    assert files_of(directory) == files_before


@pytest.mark.slow
@pytest.mark.cluster
def test_copy_starts_with_all_history_of_an_old_cluster_save(tmp_path: Path) -> None:
    archive = ArchiveLimits(capacity_bytes=16 << 20, changes_ms=DAY_MS, age_ms_max=2 * DAY_MS)
    history = make_save(tmp_path / "save", age_ms=40 * DAY_MS, archive=archive)
    assert f"lastgood up --data {tmp_path / 'copy'}" in restore(tmp_path / "save", tmp_path / "copy", "--copy").stdout
    assert up(tmp_path / "copy").returncode == 0
    LocalCluster(tmp_path / "copy").stop()
    moved_copy = (tmp_path / "copy").rename(tmp_path / "moved")

    result = up(moved_copy)
    assert result.stdout.startswith("ready http://127.0.0.1:"), result.stderr
    with lastgood.sync.connect(LocalCluster(moved_copy).endpoints) as store:
        assert (store.cluster().cluster_id, store.cluster().leader) == ("games-2", "n2")
        for name, at_ms, content in history:
            assert store.space(name).read(at=rfc3339(at_ms)) == content


@pytest.mark.slow
def test_other_data_is_refused_with_the_right_command(tmp_path: Path) -> None:
    save = tmp_path / "save"
    make_save(save)
    assert_refused(save, f"lastgood cluster restore {save} --data NEW --as NAME --copy")

    restore(save, tmp_path / "successor")
    assert_refused(tmp_path / "successor", "restored without --copy, so clients of games would switch")

    copy = tmp_path / "copy"
    restore(save, copy, "--copy")
    assert_refused(copy, "omit --nodes and --clusters", "--nodes", "2")
    assert_refused(copy, "omit --nodes and --clusters", "--clusters", "2")
    record_clean_shutdown(RealDisk(), str(copy))
    assert_refused(copy, "member n2 of cluster games-2. Start that member with `lastgood node --config FILE`")
    (copy / "identity").unlink()
    assert_refused(copy, "run `lastgood cluster restore` again")

    local = LocalCluster.create(tmp_path / "local", nodes=1).folder
    assert_refused(local / "n1", f"`lastgood up --data {local}`")
    assert_refused(local / "n1" / "data", f"`lastgood up --data {local}`")
