"""`lastgood chaos list` shows every scenario with its requirements."""

import json

import pytest
from click.testing import CliRunner, _NamedTextIOWrapper

from lastgood_server.chaos.cli import chaos
from lastgood_server.chaos.scenarios import SCENARIOS


def test_each_scenario_is_listed_once_under_its_requirements():
    rows = {row["name"]: row for row in json.loads(CliRunner().invoke(chaos, ["list", "--json"]).output)}
    assert rows.keys() == SCENARIOS.keys()
    assert rows["partition-leader"]["needs"] == []
    assert rows["transfer-power-cut"]["needs"] == ["cuts", "disks", "namespaces"]
    groups = CliRunner().invoke(chaos, ["list"]).output.partition("\n\n")[0].split("Needs ")[1:]
    listed = [(line.split()[0], group.partition(":")[0]) for group in groups for line in group.splitlines()[1:]]
    assert sorted(listed) == sorted((name, ", ".join(row["needs"]) or "nothing") for name, row in rows.items())


def test_terminal_lists_partitions_first_and_marks_the_scenarios_that_need_root(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True)
    lines = CliRunner().invoke(chaos, ["list"]).output.splitlines()
    assert lines[0] == "Network partitions"
    assert max(map(len, lines)) <= 80
    listed = [(line.split()[0], line.split()[1] == "*") for line in lines if line.startswith("  ")]
    assert sorted(listed) == sorted((name, scenario.needs is not None) for name, scenario in SCENARIOS.items())
