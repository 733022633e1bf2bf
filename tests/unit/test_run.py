"""`make test` runs a file once more by itself where real nodes ran out of time, and forgives nothing else."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from lastgood import testing
from lastgood_server.tools import local
from tests import run

ROOT = Path(__file__).resolve().parents[2]


OUT_OF_TIME = "TimeoutError: no leader"
REAL, SIMULATED = "tests/system/test_a.py", "tests/unit/test_a.py"


def report(message="assert 1 == 2", *, file=REAL, failed=True):
    """As much of a pytest.TestReport as is looked at."""
    longrepr = SimpleNamespace(reprcrash=SimpleNamespace(message=message))
    return SimpleNamespace(failed=failed, nodeid=f"{file}::test_it", longrepr=longrepr)


@pytest.mark.parametrize(
    ("reports", "first", "second", "status", "files"),
    [
        ([report(failed=False)], 0, None, 0, []),
        ([report(OUT_OF_TIME), report(OUT_OF_TIME)], 1, 0, 0, [REAL]),
        ([report(OUT_OF_TIME)], 1, 1, 1, [REAL]),
        ([report("Failed: Timeout (>240.0s) from pytest-timeout.")], 1, 0, 0, [REAL]),
        ([report(OUT_OF_TIME, file=SIMULATED)], 1, None, 1, []),
        ([report(OUT_OF_TIME), report("AssertionError: a write is lost")], 1, None, 1, []),
        ([report("the process of this test has ended")], 1, None, 1, []),
        ([report(OUT_OF_TIME)], 2, None, 2, []),
        ([report(OUT_OF_TIME, file=f"tests/system/test_{n}.py") for n in range(run.CHANCES + 1)], 1, None, 1, []),
    ],
    ids=["well", "alone", "again", "hangs", "simulated", "a broken promise", "crashed", "interrupted", "too many"],
)
def test_only_time_that_ran_out_with_real_nodes_is_forgiven(monkeypatch, capsys, reports, first, second, status, files):
    ran = []

    def first_run(arguments, plugins):
        config = SimpleNamespace(rootpath=ROOT)
        paths = {one.nodeid: ROOT / one.nodeid.partition("::")[0] for one in reports}
        items = [
            SimpleNamespace(nodeid=i, path=p, config=config, get_closest_marker=lambda _: None)
            for i, p in paths.items()
        ]
        plugins[0].pytest_collection_finish(SimpleNamespace(items=items))
        for one in reports:
            plugins[0].pytest_runtest_logreport(one)
        return first

    def second_run(command, check):
        ran.extend(command[4:])
        return SimpleNamespace(returncode=second)

    monkeypatch.setattr(run.pytest, "main", first_run)
    monkeypatch.setattr(run.subprocess, "run", second_run)
    assert run.main([]) == status
    assert ran == files
    last = capsys.readouterr().out.splitlines()[-1:]
    assert bool(files) == any(f"{REAL}::test_it" in line for line in last)


def test_several_processes_tell_of_every_test(tmp_path):
    """Also of one whose process dies, of one that hangs, and of the files behind them."""
    for number in range(2 * run.PROCESSES):  # in folders of their own, one after the other in each process
        (tmp_path / f"folder{number}").mkdir()
        (tmp_path / f"folder{number}" / f"test_{number}.py").write_text("def test_well(): pass\n")
    for name in "ab":
        (tmp_path / f"test_{name}.py").write_text("import os\ndef test_dies():\n    os._exit(3)\n")
    (tmp_path / "test_c.py").write_text("def test_well(): pass\ndef test_wrong(): assert 1 == 2\n")
    (tmp_path / "test_d.py").write_text(
        "import pytest, time\n@pytest.mark.timeout(0.1, func_only=True)\ndef test_hangs(): time.sleep(99)\n"
    )
    command = [sys.executable, "-m", "tests.run", "-p", "pytest_timeout", str(tmp_path)]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # they take most of the time
    made = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=env)
    assert made.returncode != 0 and "FAILED test_d.py::test_hangs: Failed: Timeout (>" in made.stdout
    died = [f"FAILED test_{name}.py::test_dies: the process of this test has ended" for name in "ab"]
    for line in (*died, "FAILED test_c.py::test_wrong: assert 1 == 2", f"4 failed, {1 + 2 * run.PROCESSES} passed"):
        assert line in made.stdout


def test_what_make_test_does_not_read_is_left_to_the_rest():
    """A file of other tests would run nowhere."""
    config = SimpleNamespace(args_source=None, ArgsSource=pytest.Config.ArgsSource, rootpath=ROOT)
    soon, rest = run.Choice(rest=False), run.Choice(rest=True)
    paths = list((ROOT / "tests").rglob("test_*.py"))
    unread = [path for path in paths if soon.pytest_ignore_collect(path, config)]
    assert unread and {path.parent.relative_to(ROOT).as_posix() for path in unread} == set(run.REAL)
    for path in unread:
        assert re.search(r"mark\.(cluster|full|install)", path.read_text()) or path.name in run.LATER, path
    assert not any(rest.pytest_ignore_collect(path, config) for path in paths)


WAITS = """import os, pathlib, time
def test_first():
    parent = os.getppid()
    pathlib.Path("begun").touch()
    while os.getppid() == parent:
        time.sleep(0.01)
def test_second():
    pathlib.Path("second").touch()
"""


def test_the_processes_of_a_killed_run_end(tmp_path):
    (tmp_path / "test_a.py").write_text(WAITS)
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "tests.run", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=tmp_path, env=env) as made:
        while not (tmp_path / "begun").exists():
            assert made.poll() is None
            time.sleep(0.01)
        made.kill()
        made.communicate()  # until the last of them has ended
    assert not (tmp_path / "second").exists()


def test_each_process_has_ports_of_its_own(monkeypatch):
    monkeypatch.setattr(local, "FREE_PORTS", local.FREE_PORTS)  # both come back
    monkeypatch.setattr(testing, "PORTS", testing.PORTS)
    drawn = []
    for ports in run.PORTS:
        run.own_ports(ports)
        rows = [int(port) for port in testing._free_ports()[1::2]]
        drawn.append({*local.free_ports(9), *rows})
    assert len(drawn) == run.PROCESSES and len(set().union(*drawn)) == sum(map(len, drawn))
    assert not any(port in ports for ports in run.PORTS for port in (*local.PROXY_PORTS, 12_000, 23_999))


def test_every_promise_has_a_test_that_runs_soon():
    """The first column of the table of evidence, and what `make test` runs for each row."""
    table = (ROOT / "docs" / "testing.md").read_text().partition("## Evidence for each claim")[2].partition("\n## ")[0]
    claims = re.findall(r"^\| ([^|(]+?)(?: \([\d, ]+\))? \|", table, re.M)[1:]
    assert len(claims) > 5 and set(claims) <= run.PROMISES.keys()
    for name in (*run.LATER, *(name for names in run.PROMISES.values() for name in names)):
        file, _, test = name.partition("::")
        found = [path.read_text() for path in (ROOT / "tests").rglob(file)]
        assert found and any(f"def {test.partition('[')[0]}" in text for text in found), name
