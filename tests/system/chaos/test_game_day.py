"""The game day passes, and fails if one of the mechanisms that it is meant to test is disabled."""

import re

import pytest

from lastgood_server.chaos.report.page import render
from lastgood_server.chaos.report.reading import read_run
from lastgood_server.chaos.run import run_scenario
from lastgood_server.chaos.scenarios import SCENARIOS

# The timeout only detects a hang. A complete day can take 25 minutes on two slow cores.
pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(2700)]


def violations(tmp_path, seconds, plant=None, scenario="game-day"):
    directories = {"folder": tmp_path / "cluster", "result": tmp_path / "result"}
    report = run_scenario(SCENARIOS[scenario], seconds=seconds, seed=7, out=print, plant=plant, **directories)
    return "\n".join(f"{finding.name}: {finding.detail}" for finding in report.findings if not finding.holds)


@pytest.mark.promise(of="durability")
def test_game_day_passes(tmp_path):
    assert violations(tmp_path, 300) == ""
    run = read_run(tmp_path / "result")
    assert {path.stem for path in (tmp_path / "result").glob("*.log")} == {*run.nodes} > {"n1", "n2", "n3"}
    assert {span.label for span in run.faults} >= {"replacement", "bad deploy", "rollback", "repair", "disk-full"}
    page = render(run)
    assert ">HOLDS<" in page
    assert "backups are consistent" in page
    assert "the guard stays open" in page


@pytest.mark.promise(of="detection")
@pytest.mark.parametrize(
    ("plant", "evidence"),
    [
        ("gaps-stay-empty", "history|outside_window"),  # depends on which reader reaches the gap first
        ("half-a-trade", "took effect in only one of"),
        ("closed-room-fails-backup", "`lastgood backup run"),
    ],
)
def test_game_day_fails_with_a_planted_bug(tmp_path, plant, evidence):
    assert re.search(evidence, violations(tmp_path, 60, plant))


@pytest.mark.promise(of="detection")
@pytest.mark.parametrize(
    ("plant", "evidence"),
    [
        ("lost-pieces", "archive that does not advance"),
        ("eager-purge", r"has lost \d+ of \d+ deleted rooms"),
        ("recovery-drops-changes", "was saved .* s later|has lost a moment"),
    ],
)
def test_short_game_day_fails_if_history_is_lost(tmp_path, plant, evidence):
    assert re.search(evidence, violations(tmp_path, 20, plant, "game-day-short"))
