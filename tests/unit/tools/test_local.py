"""Tests the files, ports, locks and signals of local clusters, using a stub instead of a real node."""

import errno
import io
import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from lastgood_server.cluster.config import load_config
from lastgood_server.cluster.storage.directory_lock import DirectoryLock, FolderBusy, lock_holder_pid
from lastgood_server.tools import local
from lastgood_server.tools.local import (
    NODE_COMMAND,
    LocalCluster,
    LocalClusterError,
    NotReady,
    choose_ports,
    free_ports,
)
from lastgood_server.tools.localfiles import BadClusterFile, last_endpoints, read_cluster, record_last_cluster
from lastgood_server.tools.probe import cluster_view, is_ready_or_installing

DUMMY = (sys.executable, str(Path(__file__).with_name("dummy_node.py")))
HOLD = """
import sys
from lastgood_server.cluster.storage.directory_lock import DirectoryLock
lock = DirectoryLock.take(sys.argv[1])
print("held", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def cluster(tmp_path):
    made = LocalCluster.create(tmp_path / "c", command=DUMMY)
    yield made
    made.stop(grace_s=0.2)


def test_lock_identifies_its_holder_and_is_released_on_exit(tmp_path):
    assert lock_holder_pid(tmp_path) is None
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        assert lock_holder_pid(tmp_path) == child.pid
        with pytest.raises(FolderBusy) as caught:
            DirectoryLock.take(tmp_path)
        assert caught.value.pid == child.pid
        child.kill()
        child.wait()
    assert lock_holder_pid(tmp_path) is None


def test_querying_the_holder_does_not_release_the_lock(tmp_path):
    lock = DirectoryLock.take(tmp_path)
    assert lock_holder_pid(tmp_path) == os.getpid()
    ask = (
        "import sys; from lastgood_server.cluster.storage.directory_lock import lock_holder_pid; "
        "print(lock_holder_pid(sys.argv[1]))"
    )
    for _ in range(2):
        seen = subprocess.run([sys.executable, "-c", ask, tmp_path], capture_output=True, text=True, check=True)
        assert int(seen.stdout) == os.getpid()
    with pytest.raises(FolderBusy):
        DirectoryLock.take(tmp_path)
    lock.release()
    assert lock_holder_pid(tmp_path) is None


def test_create_writes_cluster_and_node_files(cluster):
    raw = json.loads((cluster.folder / "cluster.json").read_text())
    assert [row["id"] for row in raw["nodes"]] == ["n1", "n2", "n3"]
    assert set(raw["nodes"][0]) == {"id", "pid", "http", "raft", "bulk", "data"}
    assert raw["nodes"][0]["http"].startswith("http://127.0.0.1:")
    config = load_config(str(cluster.folder / "n2" / "node.toml"), {})
    assert (config.id, config.data) == ("n2", cluster.node("n2").data)
    assert [peer.id for peer in config.other_peers] == ["n1", "n3"]
    with pytest.raises(LocalClusterError, match="already holds"):
        LocalCluster.create(cluster.folder)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        taken = listening.getsockname()[1]
        with pytest.raises(LocalClusterError, match=f"port {taken} on 127.0.0.1 is in use"):
            LocalCluster.create(cluster.folder.parent / "refused", nodes=1, http_port=taken)
    assert not (cluster.folder.parent / "refused").exists()


def test_cluster_works_after_its_directory_is_moved(tmp_path):
    """Also one whose files an older release wrote, with whole paths."""
    cluster = LocalCluster.create(tmp_path / "c", command=DUMMY)
    own = cluster.folder / "n2" / "node.toml"
    own.write_text("# mine\n" + own.read_text().replace('"../', f'"{cluster.folder}/'))
    assert f'"{cluster.folder}/n2/data"' in own.read_text()
    (cluster.folder / "n2" / "data" / "kept").touch()
    cluster.folder.rename(tmp_path / "new")
    moved = LocalCluster(tmp_path / "new", command=DUMMY)
    try:
        moved.start()
        moved.wait_ready(timeout_s=20)
        assert moved.cluster_id == cluster.cluster_id
        assert moved.pid_of("n2") == lock_holder_pid(tmp_path / "new" / "n2" / "data")
        own = tmp_path / "new" / "n2" / "node.toml"
        assert own.read_text().startswith("# mine\n") and Path(load_config(str(own), {}).data, "kept").exists()
        assert json.loads((moved.folder / "cluster.json").read_text())["nodes"][1]["data"] == moved.node("n2").data
        assert not cluster.folder.exists()
    finally:
        moved.stop(grace_s=5)


def test_copied_directory_cannot_control_the_original_cluster(tmp_path):
    cluster = LocalCluster.create(tmp_path / "c", nodes=2, command=DUMMY)
    cluster.start()
    cluster.wait_ready(timeout_s=20)
    shutil.copytree(cluster.folder, tmp_path / "trial")
    copy = LocalCluster(tmp_path / "trial", command=DUMMY)
    assert copy.running() == [] and copy.stop() == []
    for change in (copy.start, copy.add_node):
        with pytest.raises(LocalClusterError, match=f"copy of the cluster in {cluster.folder}, which still exists"):
            change()
    assert cluster.running() == cluster.ids
    cluster.stop(grace_s=5)
    cluster.folder.rename(tmp_path / "put away")  # as the message says
    assert copy.start() == copy.ids
    copy.wait_ready(timeout_s=20)
    assert copy.stop(grace_s=5) == []


def test_added_node_does_not_reuse_the_ports_of_stopped_nodes(tmp_path, monkeypatch):
    start = free_ports(1)[0]
    monkeypatch.setattr(local, "FREE_PORTS", [port for port in range(start, start + 40) if local._is_free(port)][:10])
    cluster = LocalCluster.create(tmp_path / "c", nodes=2, command=DUMMY)
    cluster.add_node()
    assert len({at.rpartition(":")[2] for node in cluster.nodes for at in (node.http, node.raft, node.bulk)}) == 9


def test_the_node_limit_counts_current_nodes_and_not_replaced_ones(tmp_path):
    cluster = LocalCluster.create(tmp_path / "c", nodes=local.NODES_MAX, command=DUMMY)
    with pytest.raises(LocalClusterError, match="1 to 9 nodes"):
        cluster.add_node()
    for old_id, new_id in (("n1", "n10"), ("n2", "n11")):
        cluster.forget(old_id)
        assert cluster.add_node() == new_id
    assert LocalCluster(cluster.folder, command=DUMMY).ids == [f"n{number}" for number in range(3, 12)]


def test_link_to_the_directory_is_not_treated_as_a_copy(cluster, tmp_path):
    (tmp_path / "link").symlink_to(cluster.folder)
    linked = LocalCluster(tmp_path / "link", command=DUMMY)
    assert linked.start() == cluster.ids
    linked.wait_ready(timeout_s=20)
    assert cluster.running() == cluster.ids
    linked.stop(grace_s=5)


def test_nodes_can_be_started_killed_restarted_and_stopped(cluster):
    assert cluster.start() == ["n1", "n2", "n3"]
    cluster.wait_ready(timeout_s=20)
    assert cluster.start() == []
    assert cluster.leader() == "n1"
    pids = [cluster.pid_of(node_id) for node_id in cluster.ids]
    assert pids == [lock_holder_pid(node.data) for node in cluster.nodes]
    assert [node.pid for node in read_cluster(cluster.folder).nodes] == pids
    cluster.kill("n2")
    assert cluster.running() == ["n1", "n3"]
    other = LocalCluster(cluster.folder, command=DUMMY)
    assert other.start() == ["n2"]
    other.wait_ready(timeout_s=20)
    assert other.stop() == []
    assert cluster.running() == []


def test_a_paused_node_is_stopped_too(cluster):
    cluster.start()
    cluster.wait_ready(timeout_s=20)
    cluster.pause("n3")
    assert cluster_view(cluster.node("n3").http, timeout_s=0.2) is None
    assert cluster.stop(grace_s=10) == []


def test_a_node_that_ignores_sigterm_is_killed(tmp_path):
    cluster = LocalCluster.create(tmp_path, nodes=1, command=DUMMY, env={"DUMMY_STUBBORN": "1"})
    cluster.start()
    cluster.wait_ready(timeout_s=20)
    assert cluster.stop(grace_s=0.2) == ["n1"]
    assert cluster.running() == []


def test_a_node_that_has_no_lock_yet_is_seen_and_stopped(tmp_path):
    cluster = LocalCluster.create(tmp_path, nodes=2, command=DUMMY, env={"DUMMY_LOADS": "1"})
    cluster.start()
    other = LocalCluster(tmp_path, command=DUMMY)
    assert other.running() == ["n1", "n2"] and other.start() == []
    assert other.stop(["n2"]) == [] and cluster.running() == ["n1"]
    assert other.stop([]) == [] and cluster.running() == ["n1"]
    assert cluster.stop() == []


def test_process_that_exits_during_the_node_search_is_skipped(tmp_path, monkeypatch):
    def ending(look):
        """Linux answers ESRCH, not ENOENT, if the process ends while a path below its folder is resolved."""

        def looking(path, *more, **named):
            if str(path).startswith("/proc/1/"):
                raise ProcessLookupError(errno.ESRCH, "No such process", str(path))
            return look(path, *more, **named)

        return looking

    cluster = LocalCluster.create(tmp_path, nodes=2, command=DUMMY, env={"DUMMY_LOADS": "1"})
    cluster.start(["n2"])
    try:
        with monkeypatch.context() as patched:
            for module, name in ((os, "stat"), (os, "lstat"), (io, "open")):
                patched.setattr(module, name, ending(getattr(module, name)))
            assert LocalCluster(tmp_path).running() == ["n2"]
    finally:
        cluster.stop()


def test_partly_failed_start_leaves_no_node_running(tmp_path):
    cluster = LocalCluster.create(tmp_path, nodes=2, command=DUMMY)
    (tmp_path / "n2" / "node.log").mkdir()
    with pytest.raises(IsADirectoryError):
        cluster.start()
    assert cluster.running() == []


def test_exited_node_is_reported_with_its_log(tmp_path):
    cluster = LocalCluster.create(tmp_path, nodes=2, command=DUMMY, env={"DUMMY_FAILS": "n2"})
    cluster.start()
    try:
        with pytest.raises(LocalClusterError, match="n2 has ended with status 1") as caught:
            cluster.wait_ready(timeout_s=20)
        assert "does not want to start" in str(caught.value)
    finally:
        cluster.stop()


def test_an_installing_node_is_not_waited_for_but_a_missing_one_is(tmp_path):
    cluster = LocalCluster.create(tmp_path, nodes=2, command=DUMMY, env={"DUMMY_INSTALLS": "n2"})
    cluster.start()
    try:
        cluster.wait_ready(timeout_s=20)
        cluster.pause("n2")
        with pytest.raises(NotReady, match="n2"):
            cluster.wait_ready(timeout_s=0.1)
    finally:
        cluster.stop()


@pytest.mark.parametrize("name", ["cluster", "node", "wal"])
def test_node_does_not_import_modules_from_the_working_directory(tmp_path, name):
    """`-m` alone would find a project's own cluster.py first."""
    (tmp_path / f"{name}.py").write_text("raise SystemExit('not yours')")
    ended = subprocess.run([*NODE_COMMAND, "--help"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 0 and "--config" in ended.stdout, ended.stderr


def test_per_node_settings_are_not_inherited_from_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("LASTGOOD_ID", "evil")
    monkeypatch.setenv("LASTGOOD_ENV", "staging")
    env_check = "import os, time; print(os.environ.get('LASTGOOD_ID'), os.environ['LASTGOOD_ENV'], flush=True)"
    cluster = LocalCluster.create(tmp_path, nodes=1, command=(sys.executable, "-c", env_check))
    cluster.start()
    with pytest.raises(LocalClusterError, match="None staging"):
        cluster.wait_ready(timeout_s=20)
    cluster.stop()


def test_ports_are_consecutive_and_conflicts_are_rejected():
    assert choose_ports(2, (20001, 20011, 20021)) == [(20001, 20011, 20021), (20002, 20012, 20022)]
    with pytest.raises(LocalClusterError, match="overlap"):
        choose_ports(3, (20001, 20002, 20021))
    with pytest.raises(LocalClusterError, match="65535"):
        choose_ports(3, (65534, 20002, 20021))
    assert len(set(free_ports(30))) == 30


def test_the_port_of_a_stopped_node_is_not_handed_out_again():
    drawn = [port for _ in range(100) for port in free_ports(3, range(7_000, 7_700))]
    assert len(set(drawn)) == 300


def test_the_last_cluster_is_remembered(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    assert last_endpoints() == []
    record_last_cluster(cluster.folder)
    assert last_endpoints() == cluster.endpoints


def test_a_damaged_cluster_file_is_refused(tmp_path):
    (tmp_path / "cluster.json").write_text('{"nodes": 3}')
    with pytest.raises(BadClusterFile, match=r"cluster\.json"):
        LocalCluster(tmp_path)


@pytest.mark.parametrize(
    ("checks", "expected"),
    [
        ({"leader": True, "installing": True}, True),
        ({"leader": True, "installing": False}, True),
        ({"leader": False, "installing": True}, False),
        ({}, False),
    ],
)
def test_ready_or_installing_node_is_usable(checks, expected):
    assert is_ready_or_installing(checks) is expected
