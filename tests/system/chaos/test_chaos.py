"""Short chaos runs pass, and they detect each planted bug.

The bug that truncates a matching log needs a batch that is resent with fewer entries, which does not happen on a single
FIFO connection, so tests/sim covers it. test_judge.py covers writes that are applied twice.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.run import run_scenario
from lastgood_server.chaos.scenarios import SCENARIOS
from lastgood_server.tools.local import LocalCluster
from tests.system.users import metric
from tests.waiting import until

pytestmark = pytest.mark.cluster
SLOW_DISK = Path(__file__).parents[1] / "slow_disk"


def hurt(name, seconds, tmp_path, seed=3, plant=None, hear=lambda line: None, **env):
    lines = []

    def out(line):
        lines.append(line)
        hear(line)

    report = run_scenario(
        SCENARIOS[name], seconds=seconds, seed=seed, out=out, env=env, folder=tmp_path / "cluster", plant=plant
    )
    told = "\n".join([*lines, *(f"{row.name}: {row.holds} {row.detail}" for row in report.findings)])
    return report, {row.name for row in report.findings if not row.holds}, told


@pytest.mark.promise(of="durability")
def test_run_with_mixed_faults_passes(tmp_path):
    report, broken, told = hurt("mixed", 5, tmp_path)
    assert report.holds and not broken, told


@pytest.mark.slow
def test_killing_all_nodes_on_slow_disks_loses_nothing(tmp_path):
    _, broken, told = hurt("kill-all", 4, tmp_path, **slow_disk())
    assert not broken, told


@pytest.mark.slow
def test_leader_that_reads_without_a_quorum_is_detected(tmp_path):
    """The leader stays partitioned, without stepping down, until its successor has acknowledged writes."""
    _, broken, told = hurt("partition-leader", 4, tmp_path, plant="stale-read", LASTGOOD_LEADER_FALLBACK_MS="60s")
    assert "linearizable" in broken, told


@pytest.mark.slow
def test_acknowledgement_before_sync_is_detected(tmp_path, monkeypatch):
    """The disks hang before the first client writes, and all nodes are killed after an acknowledgement."""
    # A planted node may never come back. These waits follow the first write after the restart.
    monkeypatch.setattr("lastgood_server.chaos.run.RECOVERY_S_MAX", 5)
    monkeypatch.setattr("lastgood_server.chaos.verdict.judge.RETRY_TIMEOUT_S", 2)
    sign = tmp_path / "hangs"

    def hear(line):
        if "seed 3" in line:
            urls = LocalCluster(tmp_path / "cluster").endpoints
            made = max(metric(url, "commit_index") for url in urls)
            until(lambda: all(metric(url, "checkpoint_index") >= made for url in urls), "the spaces are on no disk")
            sign.touch()

    env = {**slow_disk(), "SLOW_DISK_HANGS": str(sign), "LASTGOOD_CHECKPOINT_INTERVAL_MS": "1s"}
    _, broken, told = hurt("kill-all", 4, tmp_path, plant="no-barrier", hear=hear, **env)
    assert broken & {"linearizable", "acknowledged writes are there"}, told


@pytest.mark.slow
@pytest.mark.parametrize(("plant", "failed_checks"), [(None, set()), ("open-fence", {"former holders are fenced"})])
def test_locks_scenario_fails_only_with_a_broken_fence(tmp_path, plant, failed_checks):
    _, broken, told = hurt("locks", 1, tmp_path, plant=plant)
    assert broken == failed_checks, told
    assert "holders exclude each other: True" in told


@pytest.mark.slow
def test_wrong_page_in_the_transferred_space_fails_the_run(tmp_path):
    """Audits are off, so that only the comparison of the replicas can detect the page."""
    _, broken, told = hurt("transfer-cut", 1, tmp_path, plant="wrong-page", LASTGOOD_AUDIT_INTERVAL_MS="0")
    assert broken == {"nodes are equal", "the scenario's own checks"}, told
    assert "nodes are equal: False chaos-fill:" in told


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["transfer-cut", "transfer-partition"])
def test_transfer_that_restarts_after_a_cut_fails_the_run(tmp_path, scenario):
    report, _, told = hurt(scenario, 1, tmp_path, plant="transfer-restarts")
    assert any("crossed the network" in finding.detail for finding in report.findings if not finding.holds), told


@pytest.mark.slow
def test_transfer_that_skips_pages_fails_the_run_although_they_are_repaired(tmp_path):
    _, broken, told = hurt("transfer-cut", 1, tmp_path, plant="transfer-skips-pages")
    assert "no unexplained repairs" in broken, told
    assert "(page.rotten)" in told


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lost_nodes", "failed_check"), [(["n1"], "every node comes back"), (["n1", "n2", "n3"], "recovers by itself")]
)
def test_run_whose_nodes_do_not_start_again_fails(tmp_path, monkeypatch, lost_nodes, failed_check):
    """The checks must not wait for a lost node once for each space, which would delay the verdict by many minutes."""
    has_quorum = len(lost_nodes) == 1
    monkeypatch.setattr("lastgood_server.chaos.run.RECOVERY_S_MAX", 10)
    if not has_quorum:
        monkeypatch.setattr("lastgood_server.chaos.drill.RECOVERY_S_MAX", 10)
    undo_log_nodes = set()
    get = SingleAttemptClient.get

    def record_undo_log_reads(self, node, path, **options):
        if path.endswith("/wal"):
            undo_log_nodes.add(node)
        return get(self, node, path, **options)

    def prevent_restarts(line):
        if "seed 3" in line:
            for node_id in lost_nodes:
                (tmp_path / "cluster" / node_id / "node.toml").write_text("not a configuration")

    monkeypatch.setattr(SingleAttemptClient, "get", record_undo_log_reads)
    _, broken, told = hurt("kill-all", 1, tmp_path, hear=prevent_restarts)
    assert broken >= {failed_check, "nodes stay up"}, told
    assert ("acknowledged writes are there" in broken) != has_quorum, told
    assert undo_log_nodes == ({"n2"} if has_quorum else set())


def slow_disk():
    path = os.pathsep.join([str(SLOW_DISK), *filter(None, [os.environ.get("PYTHONPATH")])])
    return {"PYTHONPATH": path, "SLOW_DISK_MS": "30"}


@pytest.mark.slow
def test_command_reports_its_result_in_the_exit_status(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    call = [sys.executable, "-c", "from lastgood_server.chaos.cli import chaos; chaos()", "run"]
    good = subprocess.run(
        [*call, "partition-leader", "--seconds", "3", "--json"],
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert good.stdout, good.stderr
    document = json.loads(good.stdout)
    assert (good.returncode, document["holds"]) == (0, True), good.stdout + good.stderr
    assert {row["name"] for row in document["findings"]} >= {"linearizable", "exactly once", "nodes are equal"}
    assert list(tmp_path.glob("lastgood-chaos-*")) == []
    wrong = subprocess.run([*call, "no-such-thing"], capture_output=True, text=True, timeout=60, check=False)
    assert wrong.returncode == 2


def test_run_that_cannot_start_has_no_verdict_and_stops_its_nodes(tmp_path):
    report, _, told = hurt("calm", 2, tmp_path, LASTGOOD_HEARTBEAT_MS="5000")
    assert not report.holds and not report.findings, told
    assert "heartbeat" in report.start_error
    assert LocalCluster(tmp_path / "cluster").running() == []
