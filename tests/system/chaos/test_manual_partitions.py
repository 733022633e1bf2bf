"""`lastgood up --chaos`, `lastgood chaos partition` and `lastgood chaos heal`, with real nodes and proxies."""

import json
import os
import signal
import subprocess

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import get, get_json
from tests.system.users import COMMAND
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.elections]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    path = tmp_path / ("longer than a socket path " * 5).strip()
    yield path
    if (path / "cluster.json").exists():
        LocalCluster(path).stop(grace_s=5)


def run(*arguments, code=0, env=None):
    result = CliRunner().invoke(cli, list(map(str, arguments)), env=env)
    assert result.exit_code == code, (result.output, result.exception)
    return result.output


def up(folder, *options, code=0):
    """Uses a separate process, because the proxies must outlive it without holding its pipes open."""
    command = [*COMMAND, "up", "--detach", "--data", folder, *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert result.returncode == code, result.stderr
    return result.stderr


def configurations(cluster):
    return [(cluster.folder / node_id / "node.toml").read_text() for node_id in cluster.ids]


@pytest.mark.slow
def test_minority_refuses_writes_and_catches_up_after_healing(folder):
    cluster = LocalCluster.create(folder)
    direct = configurations(cluster)
    up(folder, "--chaos")
    states = {node.id: f"{node.http}/v1/spaces/room/state" for node in cluster.nodes}
    get_json(states["n1"].removesuffix("/state"), {}, "PUT")
    for gold in (1, 2):  # the second partition replaces the first
        isolated = cluster.leader()
        others = [node_id for node_id in cluster.ids if node_id != isolated]
        assert json.loads(run("chaos", "partition", isolated, "--json")) == {"isolated": [isolated], "others": others}
        assert get(states[isolated], {"gold": -1}, "PUT")[0] == 503
        get_json(states[others[0]], {"gold": gold}, "PUT")
    assert "lastgood chaos heal" in up(folder, code=1)
    assert "--data" in run("chaos", "heal", code=2, env={"LASTGOOD_ENDPOINTS": "127.0.0.1:1"})
    assert run("chaos", "heal", "--data", folder) == "connected n1, n2, n3\n"
    assert get_json(states[isolated]) == {"gold": 2}

    run("chaos", "partition", "n1", "n2")
    assert get(states["n3"])[0] == 503
    os.kill(cluster.proxies.pid(), signal.SIGKILL)
    until(lambda: cluster.proxies.pid() is None)
    assert "`lastgood up` restarts them" in run("chaos", "heal", code=1)
    up(folder)
    assert get_json(states["n3"]) == {"gold": 2}

    run("chaos", "partition", "n3")
    run("down")
    assert cluster.proxies.pid() is None and configurations(cluster) == direct
    up(folder)
    assert "running without --chaos" in up(folder, "--chaos", code=2)
    assert cluster.proxies.pid() is None and configurations(cluster) == direct
    assert get_json(states["n3"]) == {"gold": 2}


@pytest.mark.slow
def test_secure_cluster_is_partitioned_and_ctrl_c_stops_the_proxies(folder):
    cluster = LocalCluster.create(folder, secure=True)
    with subprocess.Popen([*COMMAND, "up", "--chaos", "--data", folder], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline().startswith(b"ready https://")
            run("chaos", "partition", "n1")
            run("space", "create", "room")
            run("chaos", "heal")
            assert "room" in run("space", "list")
        finally:
            process.send_signal(signal.SIGINT)
    assert cluster.running() == [] and cluster.proxies.pid() is None


def test_invalid_partitions_change_nothing(folder):
    cluster = LocalCluster.create(folder)
    cluster.start([], chaos=True)
    try:
        assert "unknown node 'n9'" in run("chaos", "partition", "n1", "n9", "--data", folder, code=2)
        assert "other side" in run("chaos", "partition", *cluster.ids, "--data", folder, code=2)
        assert not cluster.proxies.is_partitioned()
        assert run("chaos", "partition", "n3", "--data", folder) == "isolated n3 from n1, n2\n"
        assert cluster.proxies.is_partitioned()
    finally:
        cluster.stop()
    assert cluster.proxies.pid() is None


@pytest.mark.parametrize("command", [("partition", "n3"), ("heal",)])
def test_without_chaos_the_commands_fail_with_a_hint(folder, command):
    assert "lastgood up --chaos" in run("chaos", *command, code=1)
    LocalCluster.create(folder)
    assert "lastgood up --chaos --data" in run("chaos", *command, "--data", folder, code=1)


def test_chaos_is_refused_for_a_fleet(folder):
    assert "not a fleet of 2" in up(folder, "--chaos", "--clusters", "2", code=2)
    assert not folder.exists()
