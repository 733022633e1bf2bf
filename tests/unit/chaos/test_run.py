"""A run skips unavailable scenarios, ends its faults and saves the complete history."""

import json
from unittest.mock import AsyncMock, MagicMock, Mock

from click.testing import CliRunner

from lastgood_server.chaos import cli, run
from lastgood_server.chaos.machines import setup
from lastgood_server.chaos.network.links import FabricError
from lastgood_server.chaos.scenarios.base import Scenario
from lastgood_server.chaos.timeline import FaultTimeline
from lastgood_server.chaos.verdict.history import Op, OperationHistory


def test_scenario_with_any_needs_is_skipped_outside_namespaces(monkeypatch, tmp_path):
    monkeypatch.setattr(run, "in_namespaces", lambda: False)
    monkeypatch.setattr(run, "_create_cluster", Mock(side_effect=AssertionError("the scenario was not skipped")))
    scenario = Scenario("test", "", AsyncMock(), needs=frozenset({"disks"}))
    report = run.run_scenario(scenario, seconds=1, seed=1, out=print, folder=tmp_path)
    assert report.skipped == "namespaces: not running in separate namespaces"


def test_failure_to_start_is_not_a_verdict(monkeypatch, tmp_path):
    monkeypatch.setattr(run.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(cli, "exit_on_sigterm", Mock())
    monkeypatch.setattr(run, "_create_cluster", Mock(side_effect=FabricError("the network process has exited")))
    outcome = CliRunner().invoke(cli.chaos, ["run", "calm", "--result", str(tmp_path)])
    assert outcome.exit_code == 3 and "did not start: the network process has exited" in outcome.output
    assert "HOLD" not in outcome.output and not (tmp_path / "run.json").exists()


def test_process_faults_end_on_machines_without_disks(monkeypatch, tmp_path):
    groups = Mock()
    monkeypatch.setattr(setup, "ControlGroups", Mock(return_value=groups))
    monkeypatch.setattr(setup.Machines, "fabric_class", Mock())
    machines = setup.Machines(tmp_path, nodes=1, seed=1, missing={"disks", "shim"})
    machines.build(Mock(nodes=[Mock(id="n1", data=str(tmp_path))]))
    machines.end_live_faults()
    groups.thaw.assert_called_once_with("n1")
    groups.free_cpu.assert_called_once_with("n1")


async def test_history_file_includes_the_final_reads(monkeypatch, tmp_path):
    history = OperationHistory()
    history.add(Op(1, "write", "room", {}, called=1.0))

    async def read_everywhere(within_s):
        history.add(Op(2, "read", "room", {}, called=2.0))
        return []

    workload = AsyncMock(history=history, read_everywhere=read_everywhere, stop=Mock())
    monkeypatch.setattr(run, "Workload", Mock(return_value=workload))
    for name in ("SingleAttemptClient", "FaultDrill", "_add_workload_summary", "_add_findings"):
        monkeypatch.setattr(run, name, MagicMock())
    for name in ("Judge", "Sampler"):
        monkeypatch.setattr(run, name, Mock(return_value=AsyncMock(exclude_nodes=Mock())))
    monkeypatch.setattr(run, "_recover", AsyncMock())
    monkeypatch.setattr(run, "WARM_UP_S", 0)
    monkeypatch.setattr(run, "COOL_DOWN_S", 0)
    path = tmp_path / "history.jsonl"
    scenario = Scenario("test", "", AsyncMock())
    context = run._RunContext(
        scenario, Mock(nodes=[]), Mock(), None, FaultTimeline(None), 1, run.Report("test", 1), path, print, None
    )
    await run._run_with_workload(context)
    assert [json.loads(line)["kind"] for line in path.read_text().splitlines()] == ["write", "read"]
