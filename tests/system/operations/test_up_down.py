"""`lastgood up` and `down` as users run them, with real nodes."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from functools import partial

import pytest
from click.testing import CliRunner

from lastgood_server.cluster.storage.directory_lock import lock_holder_pid
from lastgood_server.tools.cli.cluster.local import _run_in_foreground
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster, NotReady, _is_free, free_ports
from lastgood_server.tools.localfiles import ClusterFile, LocalNode, last_endpoints, record_last_cluster, write_cluster
from lastgood_server.tools.probe import why_not_ready
from tests.system.contract_client import get, get_json
from tests.waiting import PATIENT_ENVIRON, until

pytestmark = pytest.mark.cluster


def command(name, *arguments):
    call = f"from lastgood_server.tools.cli.cluster.local import {name}; {name}()"
    return [sys.executable, "-c", call, *map(str, arguments)]


def run(name, *arguments, timeout=240):
    """A pipe's end comes only when nobody holds it: this also shows that nodes inherit no descriptor."""
    return subprocess.run(command(name, *arguments), capture_output=True, text=True, timeout=timeout, check=False)


def foreground(folder, nodes):
    call = command("up", "--data", folder, "--nodes", nodes, *ports())
    return subprocess.Popen(call, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def ports():
    """Each node takes the next port, so those have to be free too."""
    firsts = (port for port in free_ports(200) if port % 10 == 1)
    base = [port for port in firsts if all(map(_is_free, range(port, port + 9)))][:3]
    return ["--http-port", base[0], "--raft-port", base[1], "--bulk-port", base[2]]


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def long_election_timeouts(monkeypatch):
    for name, value in PATIENT_ENVIRON.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def folder(tmp_path, state):
    path = tmp_path / "cluster"
    yield path
    if (path / "cluster.json").exists():
        LocalCluster(path).stop(grace_s=5)


def test_up_and_down_are_idempotent_and_preserve_data(folder, long_election_timeouts):
    chosen = ports()
    first = run("up", "--data", folder, "--detach", *chosen)
    assert first.returncode == 0, first.stderr
    raw = json.loads((folder / "cluster.json").read_text())
    urls = [f"http://127.0.0.1:{chosen[1] + n}" for n in range(3)]
    assert first.stdout == f"ready {','.join(urls)}\n"
    assert [node["http"] for node in raw["nodes"]] == urls
    assert [node["raft"] for node in raw["nodes"]] == [f"127.0.0.1:{chosen[3] + n}" for n in range(3)]
    assert last_endpoints() == urls
    for node in raw["nodes"]:
        assert os.path.exists(f"{folder}/{node['id']}/node.log")
        os.kill(node["pid"], 0)
    get_json(f"{urls[0]}/v1/spaces/s", {}, "PUT")
    get_json(f"{urls[1]}/v1/spaces/s/state", "kept", "PUT")

    os.kill(raw["nodes"][1]["pid"], signal.SIGKILL)
    cluster = LocalCluster(folder)
    until(lambda: "n2" not in cluster.running())
    again = run("up", "--data", folder, "--detach", "--json", "--nodes", 3)
    assert again.returncode == 0, again.stderr
    told = json.loads(again.stdout)
    assert told["ready"] == urls
    pids = [node["pid"] for node in raw["nodes"]]
    assert [row["pid"] == pid for row, pid in zip(told["nodes"], pids, strict=True)] == [True, False, True]

    for wrong in (["--nodes", 5], ["--http-port", 1], ["--raft-port", 2], ["--bulk-port", 3]):
        refused = run("up", "--data", folder, "--detach", *wrong)
        assert (refused.returncode, refused.stdout) == (2, "")
        assert wrong[0] in refused.stderr

    stopped = run("down", "--data", folder)
    assert (stopped.returncode, stopped.stdout) == (0, "stopped n1, n2, n3\n")
    assert cluster.running() == []
    assert json.loads(run("down", "--data", folder, "--json").stdout) == {"stopped": [], "killed": []}

    assert run("up", "--data", folder, "--detach").returncode == 0
    assert get_json(f"{urls[2]}/v1/spaces/s/state") == "kept"

    def nobody_lags():
        view = get_json(f"{urls[0]}/v1/cluster")
        return view["applied_index"] == view["commit_index"] and not any(node["lag_entries"] for node in view["nodes"])

    # Nothing was written since the election: the leader's own first entry counts as applied, so nobody lags.
    until(nobody_lags)


@pytest.mark.slow
def test_down_refuses_if_the_endpoints_name_another_cluster(folder, tmp_path, monkeypatch):
    chosen = ports()
    assert run("up", "--data", folder, "--detach", "--nodes", 1, *chosen).returncode == 0
    for others in ("http://127.0.0.1:1", f"localhost:{chosen[1]},db1.example:7801", "no address"):
        monkeypatch.setenv("LASTGOOD_ENDPOINTS", others)
        refused = run("down")
        assert (refused.returncode, refused.stdout) == (2, "")
        assert "LASTGOOD_ENDPOINTS" in refused.stderr
        assert LocalCluster(folder).running() == ["n1"]
    assert json.loads(run("down", "--json").stdout)["error"]["detail"]
    monkeypatch.setenv("LASTGOOD_ENDPOINTS", f"localhost:{chosen[1]}")
    assert run("down").stdout == f"stopped n1 in {folder}\n"


def test_node_that_lost_its_disk_is_shown_as_down(started):
    cluster = started(nodes=3)
    cluster.kill("n3")
    shutil.rmtree(cluster.node("n3").data)
    cluster.start()

    def seen_from(url):
        return {row["id"]: (row["reachable"], row["state"]) for row in get_json(f"{url}/v1/cluster")["nodes"]}["n3"]

    # It knows nothing of the cluster itself.
    until(lambda: all(seen_from(url) == (True, "down") for url in cluster.endpoints[:2]))
    until(lambda: "members remove" in why_not_ready(cluster.endpoints[2]))  # it listens for clients last
    assert get(f"{cluster.endpoints[2]}/readyz")[0] == 503
    with pytest.raises(NotReady, match=r"not ready: n3 \(.*`lastgood members remove n3`.*\); see"):
        cluster.wait_ready(timeout_s=0.2, node_ids=["n3", "n1"])


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_foreground_up_stops_the_nodes_on_a_signal(folder, number):
    with foreground(folder, 1) as process:
        assert process.stdout.readline().startswith("ready http://")
        cluster = LocalCluster(folder)
        assert cluster.running() == ["n1"]
        process.send_signal(number)
        _, errors = process.communicate(timeout=120)
        assert process.returncode == 0, errors
    assert cluster.running() == []


@pytest.mark.slow
def test_foreground_up_exits_after_down(folder):
    with foreground(folder, 1) as process:
        process.stdout.readline()
        assert run("down", "--data", folder).returncode == 0
        process.communicate(timeout=120)
        assert process.returncode == 0


@pytest.mark.slow
def test_foreground_up_survives_node_restarts(folder, long_election_timeouts):
    with foreground(folder, 2) as process:
        process.stdout.readline()
        cluster = LocalCluster(folder)
        for node_id in cluster.ids:  # as the `up` of a later release does
            cluster.stop([node_id])
            assert process.stderr.readline() == f"node {node_id} has exited; run `lastgood up` to restart it\n"
            cluster.start([node_id])
            until(partial(lock_holder_pid, cluster.node(node_id).data))  # `up` can't find a fork by its command line
        assert run("up", "--data", folder, "--detach").returncode == 0
        assert process.poll() is None and cluster.running() == cluster.ids
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=120)
    assert cluster.running() == []


def test_foreground_up_reports_a_node_that_exits_immediately(folder, capsys):
    _run_in_foreground([LocalCluster.create(folder, nodes=1)], threading.Event())
    assert capsys.readouterr().err == "node n1 has exited; run `lastgood up` to restart it\n"


def test_ctrl_c_during_a_detached_start_stops_the_nodes(folder, monkeypatch):
    monkeypatch.setenv("LASTGOOD_ELECTION_MS_MIN", "1h")  # so it is never ready
    monkeypatch.setenv("LASTGOOD_ELECTION_MS_MAX", "2h")
    monkeypatch.setenv("LASTGOOD_LEADER_FALLBACK_MS", "3h")
    with subprocess.Popen(
        command("up", "--detach", "--data", folder, "--nodes", 3, *ports()), stdout=subprocess.PIPE, text=True
    ) as process:
        while process.poll() is None and not ((folder / "cluster.json").exists() and LocalCluster(folder).running()):
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)
        said, _ = process.communicate(timeout=60)
        assert (process.returncode, said) == (1, "")
    assert LocalCluster(folder).running() == []


@pytest.mark.slow
def test_up_with_a_data_path_tolerates_an_unwritable_state_directory(folder, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "/proc/nowhere")
    done = run("up", "--detach", "--data", folder, "--nodes", 1, *ports())
    assert done.returncode == 0 and "`down` needs --data" in done.stderr
    assert run("down", "--data", folder).stdout == "stopped n1\n"
    refused = run("up", "--detach")
    assert refused.returncode == 1 and refused.stderr.startswith("Error: ")


def test_port_conflict_is_reported(folder):
    chosen = ports()
    with socket.create_server(("127.0.0.1", chosen[1] + 1)):
        refused = run("up", "--data", folder, "--detach", *chosen)
    assert refused.returncode == 1
    assert str(chosen[1] + 1) in refused.stderr
    assert not (folder / "cluster.json").exists()


def test_down_fails_without_a_cluster(folder):
    refused = run("down", "--data", folder)
    assert refused.returncode == 1
    assert "holds no cluster" in refused.stderr


def test_down_defaults_to_the_most_recently_started_cluster(folder, tmp_path):
    usual = tmp_path / "state" / "lastgood"
    for where in (usual, folder):
        row = LocalNode("n1", None, "http://127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", str(where / "n1" / "data"))
        where.mkdir(parents=True)
        write_cluster(where, ClusterFile("c", [row]))
    record_last_cluster(folder)
    assert run("down").stdout == f"nothing was running in {folder}\n"
    (folder / "cluster.json").unlink()  # thrown away by its user: what is left is the usual one
    assert run("down").stdout == f"nothing was running in {usual}\n"


def test_failed_node_start_is_reported_with_its_reason(folder, monkeypatch):
    monkeypatch.setenv("LASTGOOD_HEARTBEAT_MS", "5000")
    refused = run("up", "--data", folder, "--detach", "--nodes", 1, *ports())
    assert refused.returncode == 1
    assert "n1 has ended with status 2: " in refused.stderr and "heartbeat_ms" in refused.stderr.splitlines()[0]


@pytest.mark.slow
def test_up_starts_and_restarts_a_secure_fleet(tmp_path, state):
    """Every command finds all clusters, with one token and one CA."""
    folder, rooms = tmp_path / "fleet", [f"room-{number}" for number in range(8)]
    try:
        first = run("up", "--data", folder, "--clusters", 2, "--secure", "--detach", *ports())
        assert first.returncode == 0, first.stderr
        for name in rooms:
            assert CliRunner().invoke(cli, ["space", "create", name]).exit_code == 0
        assert run("down").stdout.startswith("stopped a/n1, b/n1")
        again = run("up", "--data", folder, "--detach")
        assert again.stdout == first.stdout, again.stderr
        for words, there in (((), lambda found: found == 8), (("--cluster", "b"), lambda found: 0 < found < 8)):
            listed = CliRunner().invoke(cli, ["space", "list", "--json", *words])
            assert there(len(json.loads(listed.stdout)))
        assert run("up", "--data", folder, "--clusters", 3).returncode == 2
    finally:
        run("down", "--data", folder)
