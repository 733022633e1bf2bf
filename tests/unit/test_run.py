"""`make test` runs each test once, tells of each, and has few clusters at a time."""

from __future__ import annotations

import os
import re
import signal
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

ENV = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # they take most of the time
LATE_ONCE = """import pathlib, pytest
@pytest.mark.cluster
def test_recovers():
    with open("runs", "a") as runs:
        runs.write("x")
    if pathlib.Path("runs").read_text() == "x":
        raise TimeoutError("no leader")
"""
# Those with real nodes end only when all others have run, and the others only when enough of these have begun.
BESIDE = """import os, pathlib, pytest, time
%s
def test_it():
    pathlib.Path(f"%s-{os.getpid()}-{__name__}").touch()
    while len([*pathlib.Path().glob("%s-*")]) < %d:
        time.sleep(0.01)
"""


def run_in(folder, *options):
    command = [sys.executable, "-m", "tests.run", "-p", "pytest_timeout", *options, str(folder)]
    return subprocess.run(command, capture_output=True, text=True, cwd=folder, env=ENV)


def test_a_cluster_that_does_not_recover_fails_the_run(tmp_path):
    (tmp_path / "test_a.py").write_text(LATE_ONCE)
    made = run_in(tmp_path)
    assert made.returncode == 1 and "FAILED test_a.py::test_recovers: TimeoutError: no leader" in made.stdout
    assert (tmp_path / "runs").read_text() == "x"


def test_few_processes_have_real_nodes_and_other_tests_run_meanwhile(tmp_path):
    for number in range(run.PROCESSES + 1):
        (tmp_path / f"test_a{number}.py").write_text(BESIDE % ("@pytest.mark.cluster", "real", "plain", 2))
    for number in range(2):
        (tmp_path / f"test_b{number}.py").write_text(BESIDE % ("", "plain", "real", run.CLUSTERS))
    assert run_in(tmp_path, "--timeout", "120").returncode == 0
    assert len({path.name.split("-")[1] for path in tmp_path.glob("real-*")}) == run.CLUSTERS < run.PROCESSES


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
    made = run_in(tmp_path)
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
    assert 0 < len(unread) < len(paths)
    for path in unread:
        assert not any(name.startswith(path.relative_to(ROOT).as_posix()) for name in soon._named)
        assert not path.relative_to(ROOT).as_posix().startswith(soon._named)
    assert not any(rest.pytest_ignore_collect(path, config) for path in paths)


WAITS = """import os, pathlib, time
def test_first():
    parent = os.getppid()
    try:
        pathlib.Path("begun").touch()
        while os.getppid() == parent:
            time.sleep(0.01)
    except KeyboardInterrupt:
        time.sleep(2)  # while the parent stops listening
def test_second():
    pathlib.Path("second").touch()
"""


@pytest.mark.parametrize("sent", [signal.SIGKILL, signal.SIGTERM])
def test_the_processes_of_a_killed_run_end(tmp_path, sent):
    (tmp_path / "test_a.py").write_text(WAITS)
    command = [sys.executable, "-m", "tests.run", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=tmp_path, env=ENV) as made:
        while not (tmp_path / "begun").exists():
            assert made.poll() is None
            time.sleep(0.01)
        made.send_signal(sent)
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
    assert len(claims) > 5 and all(map(run.PROMISES.get, claims))
    for name in (name for names in run.PROMISES.values() for name in names):
        file, _, test = name.partition("::")
        found = [
            path.read_text() for path in (ROOT / "tests").glob(f"{file}**/test_*.py" if file.endswith("/") else file)
        ]
        assert found and any(f"def {test.partition('[')[0]}" in text for text in found), name
