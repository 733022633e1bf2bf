"""The list of tests that fail by chance excuses what was seen, and never a cluster that does not recover."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.by_chance import LISTED_MAX, ByChance, Entry

ROOT = Path(__file__).resolve().parents[2]
CONFTEST = """from tests.by_chance import ByChance, Entry
def pytest_configure(config):
    listed = [Entry(f"test_a.py::test_{name}", "the odd thing", "twice in May") for name in %r]
    config.pluginmanager.register(ByChance(listed, config.rootpath))
"""
TESTS = """def test_seen(): assert False, "the odd thing again"
def test_well(): pass
def test_other(): assert False, "another thing"
def test_late(): raise TimeoutError("the odd thing")
def test_unlisted(): assert False, "the odd thing"
"""


def test_only_the_failure_that_was_seen_is_excused_and_the_run_names_it(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST % ["seen", "well", "other", "late"])
    (tmp_path / "test_a.py").write_text(TESTS)
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "tests.run", str(tmp_path)]
    made = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=env)
    assert made.returncode == 1 and "3 failed, 1 passed, 1 xfailed" in made.stdout
    assert [line for line in made.stdout.splitlines() if line.startswith("listed")] == [
        "listed as failing by chance, and FAILED in this run: test_a.py::test_seen: twice in May",
        *(f"listed as failing by chance: test_a.py::test_{name}: twice in May" for name in ("well", "other", "late")),
    ]


@pytest.mark.parametrize(
    "test",
    [
        "tests/system/test_chaos.py::test_holds",
        "tests/system/test_partitions.py::test_resets_are_survived",
        "tests/system/test_overload.py::test_ten_times_the_load",
        "tests/system/test_full_disk.py::test_each_combination_of_full_disks_under_load[leader]",
        "tests/system/test_members.py::test_three_five_three_under_load",
        "tests/system/test_updates.py::test_the_leader_dies_before_the_deadline",
        "tests/root/test_machines.py::test_a_slice_of_the_nemesis_holds",
        "tests/sim/test_older_copy.py::test_a_lost_write_is_there_or_told_of",
    ],
)
def test_a_check_that_a_cluster_recovers_can_not_be_listed(test):
    with pytest.raises(pytest.UsageError, match=r"can't be listed as failing by chance: .* recover"):
        ByChance([Entry(test, "no write", "once")], ROOT)


@pytest.mark.parametrize(
    ("listed", "reason"),
    [
        ([Entry("test_a.py::test_gone", "odd", "once")], "there is no such test"),
        ([Entry("test_a.py::test_seen", "", "once")], "must say what was seen"),
        ([Entry("test_a.py::test_seen", "odd", "once")] * (LISTED_MAX + 1), f"at most {LISTED_MAX}"),
    ],
)
def test_the_list_stays_short_and_true(tmp_path, listed, reason):
    (tmp_path / "test_a.py").write_text(TESTS)
    with pytest.raises(pytest.UsageError, match=reason):
        ByChance(listed, tmp_path)
