"""Chaos runs with real faults pass, and a power cut exposes a node that acknowledges writes before syncing them."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from lastgood_server.chaos.scenarios import SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.cluster
MACHINES = sorted(name for name, scenario in SCENARIOS.items() if scenario.needs is not None and not scenario.rolling)
MACHINES.remove("cloud")  # it has its own test
CLOUD_S_MAX = 1700  # only detects a hang


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    def scenario(name, seconds, *more, seed=1, nodes=3, timeout_s=450):
        command = [sys.executable, "-c", "from lastgood_server.chaos.cli import chaos; chaos()", "run", name, "--json"]
        command += ["--seconds", str(seconds), "--seed", str(seed), "--nodes", str(nodes)]
        command += ["--result", str(tmp_path / "result"), *more]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout_s, cwd=ROOT)
        if done.returncode == 5:
            why = json.loads(done.stdout)["skipped"] if done.stdout else done.stderr.strip()
            pytest.skip(f"not possible here: {why}")
        assert done.stdout, f"status {done.returncode}: {done.stderr[-4000:]}"
        document = json.loads(done.stdout)
        broken = {row["name"]: row["detail"] for row in document["findings"] if not row["holds"]}
        return done.returncode, broken, document

    return scenario


def holds(status, broken, document):
    assert (status, broken) == (0, {}), document


@pytest.mark.slow
def test_short_nemesis_run_passes(run, tmp_path):
    status, broken, document = run("nemesis", 8, seed=5)
    holds(status, broken, document)
    rows = [json.loads(line) for line in (tmp_path / "result" / "timeline.jsonl").read_text().splitlines()]
    assert {row["kind"] for row in rows} == {"fault", "leader", "load", "note", "sample", "window"}
    history = (tmp_path / "result" / "history.jsonl").read_text().splitlines()
    assert len(history) > 100 and json.loads(history[-1])["called"] < document["seconds"]
    assert json.loads((tmp_path / "result" / "run.json").read_text())["again"].startswith("lastgood chaos run nemesis")


@pytest.mark.slow
def test_power_cut_exposes_early_acknowledgements(run):
    _, broken, document = run("power-cut-all", 4, "--plant", "no-barrier")
    assert {"linearizable", "acknowledged writes are there"} & set(broken), document


@pytest.mark.slow
def test_transfer_that_discards_its_pages_after_a_power_cut_fails_the_run(run):
    _, _, document = run("transfer-power-cut", 1, "--plant", "leftovers-dropped")
    assert any("crossed the network" in row["detail"] for row in document["findings"] if not row["holds"]), document


def test_power_cut_of_all_nodes_loses_nothing(run):
    holds(*run("power-cut-all", 4))


@pytest.mark.slow
@pytest.mark.parametrize("name", MACHINES)
def test_every_scenario_passes(name, run):
    holds(*run(name, 15))


@pytest.mark.slow
@pytest.mark.timeout(CLOUD_S_MAX + 60)
def test_cloud_passes(run):
    status, broken, document = run("cloud", 20, seed=7, timeout_s=CLOUD_S_MAX)
    holds(status, broken, document)
    checks = {row["name"] for row in document["findings"]}
    assert checks >= {"a distant guard stays open", "a slow upload is sent once", "no leader is deposed"}


@pytest.mark.slow
def test_nemesis_run_passes_on_five_nodes(run):
    holds(*run("nemesis", 60, seed=7, nodes=5))


@pytest.mark.slow
@pytest.mark.promise(of="history")
def test_archive_has_every_change_after_a_power_cut_of_all_nodes(inside):
    inside("tests.root.archive_power", "every_change_survives", "disks")


@pytest.mark.slow
def test_cluster_save_and_restore_survive_power_cuts(inside):
    inside("tests.root.save_power", "saves_and_restores_survive", "disks")
