"""A terminal shows what happened on a real node: what each write replaced, and why each snapshot has its kind."""

import json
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
        ["3", "-", "-", "rollback or import"],
    ]


def test_terminal_states_only_what_a_record_proves(run: Run, tmp_path) -> None:
    run("space", "create", "map")
    for raw in (b"raw bytes", b"RAW"):
        run("write", "map", "--offset", 4, "-", input=raw)
    (tmp_path / "empty").write_bytes(b"")
    run("import", "map", tmp_path / "empty")
    for gold in (1, 2):
        run("put", "map", json.dumps({"gold": gold, "tiles": "x" * 9_000}))
    snapshot = run("snapshot", "create", "map", "--json").text
    run("put", "map", "{}")
    run("rollback", "map", "--to", f"snapshot:{json.loads(snapshot)['id']}")
    *lines, hint = run("wal", "map").text.splitlines()
    rows = [re.split(r" {2,}", line.strip()) for line in lines[1:]]
    replaced = {lvc: {row[3] for row in rows if row[0] == lvc and not row[3].startswith("size")} for lvc in "2357"}
    assert replaced == {
        "2": {'"raw"'},
        "3": {"rollback or import"},
        "5": {"part of a state"},
        "7": {f"rollback to snapshot {json.loads(snapshot)['id']}"},
    }
    assert hint.endswith("lastgood diff map version:5 version:6")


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


def write_pages(run: Run, space: str, count: int, content: bytes) -> None:
    assert run("write", space, "--offset", 0, "-", input=content * 4096 * count).code == 0


def listed_kinds(run: Run, space: str) -> list[str]:
    """Returns the column KIND of `snapshot list`, oldest first."""
    return [re.split(r" {2,}", line.strip())[2] for line in run("snapshot", "list", space).text.splitlines()[:0:-1]]


@pytest.mark.parametrize(
    ("baseline", "dirty_text"), [("hybrid", "20% of the pages changed"), ("full", "dirty page threshold reached")]
)
def test_each_snapshot_explains_its_kind(run: Run, baseline: str, dirty_text: str) -> None:
    space = f"kinds-{baseline}"
    run("space", "create", space, "--lvc-delta", 5)
    write_pages(run, space, 100, b"a")
    assert run("snapshot", "create", space).text == f"snapshot 1 of {space} (full: first snapshot)\n"
    run("space", "set", space, "--baseline", baseline)
    write_pages(run, space, 1, b"b")
    run("snapshot", "create", space)
    for content in (b"c", b"d", b"e", b"f"):
        write_pages(run, space, 1, content)
    assert f"{baseline}: 5 versions since snapshot 1\n" in run("snapshot", "show", space, "latest").text
    write_pages(run, space, 20, b"g")
    run("snapshot", "create", space, "--full")
    run("rollback", space, "--to", "snapshot:2")
    assert listed_kinds(run, space) == [
        "full: first snapshot",
        "incremental: 1 of 100 pages",
        f"{baseline}: 5 versions since snapshot 1",
        f"{baseline}: {dirty_text}",
        "full: new baseline requested or due",
        "incremental: 0 of 100 pages, before a rollback",
    ]
    run("snapshot", "delete", space, "snapshot:1")
    assert listed_kinds(run, space)[1] == f"{baseline}: version threshold reached"


@pytest.mark.slow
def test_snapshot_that_a_long_chain_made_full_is_not_attributed_to_the_request(run: Run) -> None:
    run("space", "create", "long-chain", "--baseline", "full")
    for _ in range(66):  # the first snapshot, and the 65 incremental ones of the threshold
        run("snapshot", "create", "long-chain")
    assert listed_kinds(run, "long-chain")[-1].startswith("incremental")
    created = run("snapshot", "create", "long-chain").text
    assert created == "snapshot 67 of long-chain (full: new baseline requested or due)\n"
    assert listed_kinds(run, "long-chain")[-1] == "full: new baseline requested or due"


def test_only_snapshot_show_reads_latest_as_the_newest_and_a_label_takes_precedence(run: Run) -> None:
    run("space", "create", "attic")
    assert "has no snapshots" in run("snapshot", "show", "attic", "latest").err
    run("snapshot", "create", "attic")
    run("snapshot", "create", "attic")
    assert run("snapshot", "show", "attic", "latest", "--json").json["id"] == 2
    assert run("snapshot", "show", "attic", "@latest").code == 1
    assert run("snapshot", "delete", "attic", "latest").code == 1
    run("snapshot", "create", "attic", "--label", "latest")
    run("snapshot", "create", "attic")
    assert run("snapshot", "show", "attic", "latest", "--json").json["id"] == 3
