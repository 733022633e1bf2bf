"""pytest runs what a contributor selects, runs each test once, and leaves no test outside the tiers."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import yaml

from lastgood_server.tools.local import PROXY_PORTS, LocalCluster, free_ports
from tests import workers
from tests.tiers import DEFAULT_SELECTION
from tests.waiting import until

ROOT = Path(__file__).resolve().parents[2]
PLUGINS = ("xdist.plugin", "pytest_timeout", "pytest_asyncio.plugin", "tests.tiers", "tests.workers")
HEADER = """
import os, pathlib, pytest, sys, time
def record(event):
    with open("events", "a") as events:
        events.write(f"{event}\\n")
"""


class Project:
    """A small project with our pytest configuration. Its tests can call `record`."""

    def __init__(self, directory):
        self.directory = directory
        shutil.copy(ROOT / "pyproject.toml", directory)
        (directory / "events").touch()

    def add(self, name, source):
        path = self.directory / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(HEADER + source)

    def start(self, *options):
        command = [sys.executable, "-m", "pytest", *(f"-p{plugin}" for plugin in PLUGINS), *options]
        command.append(f"--basetemp={self.directory / 'tmp'}")
        environ = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        return subprocess.Popen(command, cwd=self.directory, env=environ, stdout=subprocess.PIPE, text=True)

    def run(self, *options, status=0):
        with self.start(*options) as process:
            output = process.communicate()[0]
        assert process.returncode == status, output
        return output

    def events(self):
        return (self.directory / "events").read_text().split()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", "core promise"),
        ("-n 2", "core promise"),
        ("--lf", ""),
        ("tests/test_a.py", "ordinary promise slow"),
        ("-n 2 tests/test_a.py", "ordinary promise slow"),
        ("-k elsewhere", "elsewhere"),
        ("-m slow", "slow"),
    ],
)
def test_default_selection_applies_only_if_nothing_is_selected(project, options, expected):
    project.add(
        "test_a.py",
        "def test_ordinary(): record('ordinary')\n"
        "@pytest.mark.promise\ndef test_promise(): record('promise')\n"
        "@pytest.mark.promise\n@pytest.mark.slow\ndef test_slow(): record('slow')\n",
    )
    project.add("test_b.py", "def test_elsewhere(): record('elsewhere')\n")
    project.add("unit/wal/test_c.py", "def test_core(): record('core')\n")
    project.run(*options.split(), status=0 if expected else pytest.ExitCode.NO_TESTS_COLLECTED)
    assert sorted(project.events()) == expected.split()


def test_all_tests_of_the_working_directory_run_if_it_is_not_the_root(project):
    project.add("test_a.py", "def test_ordinary(): record('ordinary')\n")
    project.directory /= "tests"
    project.run()
    assert project.events() == ["ordinary"]


@pytest.mark.slow
def test_failed_and_crashed_tests_are_reported_and_never_rerun(project):
    project.add(
        "test_a.py",
        "def test_fails(): record('fails'); raise TimeoutError\n"
        "def test_crashes(): record('crashes'); os._exit(3)\n"
        "@pytest.mark.timeout(1, func_only=True)\ndef test_hangs(): record('hangs'); time.sleep(600)\n"
        "def test_passes(): record('passes')\n",
    )
    assert "3 failed, 1 passed" in project.run("-n", "1", "tests", status=1)
    assert project.events() == ["fails", "crashes", "hangs", "passes"]


def test_election_tests_run_alone(project):
    source = "def test_it(): record('start'); time.sleep(1); record('end')\n"
    project.add("test_a.py", source)
    project.add("test_b.py", "@pytest.mark.elections\n" + source)
    project.run("-n", "2", "tests")
    assert project.events() == ["start", "end"] * 2


def test_workers_have_their_own_ports_and_a_hash_seed_that_nodes_do_not_inherit(project):
    source = """
def test_it():
    from lastgood import testing
    from lastgood_server.tools import local
    assert not sys.flags.hash_randomization and "PYTHONHASHSEED" not in os.environ
    assert testing.PORTS == local.FREE_PORTS
    record(local.FREE_PORTS.start)
"""
    project.add("test_a.py", source)
    project.add("test_b.py", source)
    first_ports = free_ports(2, PROXY_PORTS)  # The workers of the outer run may have reserved all the usual ranges.
    ranges = [range(port, port + 10) for port in first_ports]
    project.add("../conftest.py", f"from tests import workers\nworkers.PORT_RANGES = {ranges}\n")
    project.run("-n", "2", "tests")
    assert set(map(int, project.events())) == {port + 1 for port in first_ports}


def test_port_range_is_reserved_until_its_owner_releases_it(monkeypatch):
    (port,) = free_ports(1, PROXY_PORTS)
    monkeypatch.setattr(workers, "PORT_RANGES", [range(port, port + 10)])
    with socket.socket() as first, socket.socket() as second:
        assert workers.reserve_ports(first) == range(port + 1, port + 10)
        assert workers.reserve_ports(second) is None
        first.close()
        assert workers.reserve_ports(second) == range(port + 1, port + 10)


@pytest.mark.slow
@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGKILL])
def test_workers_of_a_killed_run_tear_down_their_fixtures(project, signal_number):
    project.add(
        "test_a.py",
        "@pytest.fixture\ndef nodes(): yield; record('stopped')\n"
        "def test_first(nodes): record('started'); time.sleep(600)\n"
        "def test_second(): record('second')\n",
    )
    with project.start("-n", "1", "tests") as process:
        until(project.events)
        process.send_signal(signal_number)
        process.communicate()
    until(lambda: len(project.events()) > 1)
    assert project.events() == ["started", "stopped"]


@pytest.mark.cluster
def test_nodes_do_not_outlive_a_crashed_run(project):
    project.add(
        "test_a.py",
        "from tests.system.conftest import nodes_start_as_forks, started\n"
        "def test_crashes(started): record(started().folder.relative_to(os.getcwd())); os._exit(3)\n",
    )
    project.run("tests", status=3)
    cluster = LocalCluster(project.directory / project.events()[0])
    try:
        until(lambda: not cluster.running(), "the node is still running")
    finally:
        cluster.stop()


def output_lines(*command):
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()


def collect(*command):
    return Counter(line for line in output_lines(*command, "--collect-only") if re.match(r"tests/\S+::", line))


def test_workflow_runs_every_part():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert workflow["jobs"]["full"]["strategy"]["matrix"]["part"] == output_lines("bash", ".ci/full", "--list")


@pytest.fixture
def repository(tmp_path):
    """Returns a function that runs a shell command in a repository that has only our CI scripts."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")

    def run(command):
        git = 'git() { command git -c user.name=test -c user.email=test@localhost -c commit.gpgsign=false "$@"; }'
        return subprocess.run(["bash", "-c", f"{git}; {command}"], cwd=tmp_path, capture_output=True, text=True)

    run("git init -b main && git add . && git commit -m base").check_returncode()
    return run


def test_changed_selects_the_areas_of_committed_and_uncommitted_files(repository):
    assert repository(".ci/full --changed --list").stdout == ""
    repository("git switch -c work && touch constraints.txt && git add . && git commit -m pins").check_returncode()
    repository("mkdir -p cluster/ui && touch cluster/ui/main.js").check_returncode()
    console = "tests/system/operations/test_console.py"
    assert repository(".ci/full --changed --list").stdout.split() == ["install", "pythons", console]
    assert repository(".ci/full --changed HEAD --list").stdout.split() == [console]
    repository("touch cluster/config.py").check_returncode()
    areas = repository(".ci/full --changed HEAD --list").stdout.split()
    assert "tests/system/operations" in areas and console not in areas
    assert repository(".ci/full --changed no-such-branch --list").returncode == 2


def test_changed_selects_only_areas_that_exist(repository, tmp_path):
    for top in ("wal", "node", "cluster", "sdk", "tools", "chaos", "deploy", "examples", "benchmarks", "docs", "tests"):
        for directory, _, _ in os.walk(ROOT / top):
            copy = tmp_path / Path(directory).relative_to(ROOT)
            copy.mkdir(exist_ok=True)
            (copy / "changed").touch()
    areas = set(repository(".ci/full --changed --list").stdout.split())
    paths = areas - set(output_lines("bash", ".ci/full", "--list"))
    assert {"unit", "sim", "compat", "sqlite", "tests/system/backups"} <= areas
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.slow
def test_every_test_belongs_to_exactly_one_part():
    in_parts = sum((collect(".ci/full", part) for part in output_lines(".ci/full", "--list")), Counter())
    assert in_parts and in_parts == collect(sys.executable, "-m", "pytest", "-q", "tests")


@pytest.mark.slow
def test_files_that_the_default_selection_ignores_contain_no_promise():
    """The parentheses give an equivalent selection for which all files are imported."""
    command = (sys.executable, "-m", "pytest", "-q")
    assert collect(*command) == collect(*command, "-m", f"({DEFAULT_SELECTION})")


def test_make_test_covers_every_documented_promise():
    """With -P, as with the `pytest` command, Python does not import from the working directory."""
    program = """
import pytest, sys
class Printer:
    def pytest_collection_finish(self, session):
        print("promises:", *{mark.kwargs["of"] for item in session.items for mark in item.iter_markers("promise")})
sys.exit(pytest.main(["-qq", "--collect-only"], plugins=[Printer()]))
"""
    (line,) = (line for line in output_lines(sys.executable, "-P", "-c", program) if line.startswith("promises:"))
    table = (
        (ROOT / "docs/internals/testing.md")
        .read_text()
        .partition("## Evidence for each claim")[2]
        .partition("\n## ")[0]
    )
    assert set(line.split()[1:]) == set(re.findall(r"^\| `(\w+)` \|", table, re.M))
