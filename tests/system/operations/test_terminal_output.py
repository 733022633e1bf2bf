"""A terminal shows what happened on a real node: what each write replaced, and why each snapshot has its kind."""

import re

import pytest

from lastgood_server.tools.local import LocalCluster
from tests.unit.tools.cli.conftest import Run, run, terminal  # noqa: F401 - fixtures

# ruff: noqa: F811 - The tests name the imported fixtures as arguments.
pytestmark = pytest.mark.usefixtures("terminal")


@pytest.fixture
def url(running: LocalCluster) -> str:
    return running.endpoints[0]


def test_terminal_shows_what_each_record_replaced(run: Run) -> None:
    run("space", "create", "cave")
    run("write", "cave", "--offset", 0, "-", input=b"door=shut")
    run("write", "cave", "--offset", 0, "-", input=b"door=open")
    run("rollback", "cave", "--to", "version:1")
    rows = [re.split(r" {2,}", line.strip())[:4] for line in run("wal", "cave").text.splitlines()]
    assert rows == [
        ["VERSION", "OFFSET", "LENGTH", "BEFORE"],
        ["1", "0", "9 B", "nothing (appended)"],
        ["2", "0", "9 B", '"door=shut"'],
        ["3", "-", "-", "rollback to version 1"],
    ]


def test_tail_shows_the_newest_records(run: Run) -> None:
    run("space", "create", "hall")
    assert run("wal", "hall", "--tail", 2, "--json").lines == []
    for gold in range(4):  # A save writes several ranges.
        run("put", "hall", f'{{"gold": {gold}, "name": "{"x" * 500 * gold}"}}')
    records = run("wal", "hall", "--json").lines
    assert len(records) > 4
    for count in range(1, len(records) + 2):
        assert run("wal", "hall", "--tail", count, "--json").lines == records[-count:]
    assert run("wal", "hall", "--tail", 1, "--limit", 1).code == 2
