"""A node does not join a cluster below the serving level, and leaves that cluster and its own directory usable."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import lastgood.sync
from lastgood_server.node.log.levels import LEVEL, SERVING_LEVEL
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster
from lastgood_server.tools.probe import check_details, ready_checks
from tests.compat.releases import LAST, change, environ_of, today
from tests.system.contract_client import get_json
from tests.system.users import COMMAND
from tests.waiting import PATIENT, until

pytestmark = pytest.mark.cluster
LOW_LEVEL = SERVING_LEVEL - 1
# Only the wheel of the latest release is kept. With a lower serving level, it stands in for an older release.
RUN_OLD_NODE = f"""
import runpy
from lastgood_server.node.log import levels
levels.SERVING_LEVEL = {LOW_LEVEL}
levels.OLDEST_MEMBER_BUILD = levels.Build({LOW_LEVEL}, "0.11.0")
runpy.run_module("lastgood_server.cluster.node_main", run_name="__main__", alter_sys=True)
"""
OLD_COMMAND = (sys.executable, "-P", "-c", RUN_OLD_NODE)


def old_environ(level_max: int) -> dict[str, str]:
    return environ_of(LAST) | {"LASTGOOD_LEVEL_MAX": str(level_max)}


@pytest.fixture
def old(tmp_path: Path) -> Iterator[LocalCluster]:
    environ = old_environ(LOW_LEVEL)
    with LocalCluster.create(tmp_path / "c", settings=PATIENT, command=OLD_COMMAND, env=environ).up() as cluster:
        save(cluster, "n1", 1)
        yield cluster


def save(cluster: LocalCluster, node_id: str, gold: int) -> None:
    get_json(f"{cluster.node(node_id).http}/v1/spaces/room/state?create=true", {"gold": gold}, "PUT")


def level_and_gold(cluster: LocalCluster, node_id: str) -> tuple[int, int]:
    with lastgood.sync.connect(cluster.node(node_id).http) as store:
        gold = store.get("room")["gold"]
        return store.cluster().cluster_version, gold


def test_low_level_max_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(f'id = "n1"\ndata = "data"\nlevel_max = {LOW_LEVEL}\n')
    done = subprocess.run([*NODE_COMMAND, "--config", tmp_path / "node.toml"], capture_output=True, text=True)
    assert done.returncode == 2 and f"remove the setting, or set it to {SERVING_LEVEL}" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["node.toml"]


@pytest.mark.slow
def test_node_among_lower_peers_reports_both_remedies_and_can_be_downgraded(old: LocalCluster) -> None:
    with today(old) as new:
        pids = [old.pid_of("n1"), old.pid_of("n2")]
        old.stop(["n3"])
        new.start(["n3"])
        url = new.node("n3").http
        until(lambda: (check_details(url).get("level") or "").count(f"offers only feature level {LOW_LEVEL}") == 2)
        detail = check_details(url)["level"]
        assert "first run 0.12.0 without level_max" in detail and "stop all nodes" in detail
        assert not ready_checks(url)["level"]
        save(old, "n1", 2)
        assert [old.pid_of("n1"), old.pid_of("n2")] == pids

        new.stop(["n3"])
        change(old, "n3")
        assert level_and_gold(old, "n3") == (LOW_LEVEL, 2)


@pytest.mark.slow
def test_follower_of_a_leader_that_cannot_raise_the_level_is_not_ready(old: LocalCluster) -> None:
    """The old leader waits for the absent n3. The new node could raise the level, but its log is too old to win."""
    old.stop(["n1"])
    save(old, "n2", 2)
    old.stop()
    unlimited = LocalCluster(old.folder, command=OLD_COMMAND, env=old_environ(SERVING_LEVEL))
    with today(old) as new:
        unlimited.start(["n2"])
        new.start(["n1"])
        url = new.node("n1").http
        until(lambda: f"still at feature level {LOW_LEVEL}" in (check_details(url).get("level") or ""))
        unlimited.start(["n3"])
        new.wait_ready(timeout_s=60)
        assert level_and_gold(new, "n1") == (SERVING_LEVEL, 2)
        unlimited.stop()


@pytest.mark.slow
def test_up_restarts_no_node_until_all_are_stopped(old: LocalCluster) -> None:
    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*COMMAND, *words, "--data", old.folder], capture_output=True, text=True, timeout=120)

    old.stop(["n3"])
    pids = list(map(old.pid_of, old.ids))
    refused = run("up", "--detach")
    assert refused.returncode == 1 and f"running at feature level {LOW_LEVEL}" in refused.stderr
    assert list(map(old.pid_of, old.ids)) == pids

    assert (run("down").returncode, run("up", "--detach").returncode) == (0, 0)
    until(lambda: level_and_gold(old, "n3") == (LEVEL, 1))
