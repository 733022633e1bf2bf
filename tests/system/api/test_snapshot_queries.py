"""Queries of snapshot state on a real cluster."""

import json
from itertools import cycle
from urllib.request import urlopen
from uuid import uuid4

import pytest
from click.testing import CliRunner

import lastgood.sync
from lastgood_server.tools.cli.main import cli

pytestmark = pytest.mark.cluster


@pytest.fixture
def prefix():
    return f"{uuid4().hex[:8]}:"


@pytest.fixture
def store(contract_cluster):
    with lastgood.sync.connect(contract_cluster.endpoints) as client:
        yield client


def test_pagination_is_stable_across_nodes_while_rooms_open_and_close(contract_cluster, store, prefix):
    rooms = [store.space(f"{prefix}{number}", create=True) for number in range(4)]
    for label in ("v1", "v2"):
        store.snapshot_many(prefix=prefix, label=label)
    expected = [snapshot for room in rooms for snapshot in room.snapshots()]
    assert list(store.snapshots(prefix)) == expected
    assert list(store.snapshots(prefix, label="v1", kind="full")) == expected[1::2]
    endpoints = cycle(contract_cluster.endpoints)
    cursor, rows = "", []
    while cursor is not None:
        with urlopen(f"{next(endpoints)}/v1/snapshots?prefix={prefix}&limit=3&after={cursor}") as response:
            page = json.load(response)
        rows += page["snapshots"]
        cursor = page["next"]
        store.space(f"{prefix}-{uuid4()}", create=True).snapshot()
        if len(rows) > 2 and len(rooms) == 4:
            rooms.pop(0).delete()
    assert [(row["space"], row["id"]) for row in rows] == [(snapshot.space, snapshot.id) for snapshot in expected]


def test_space_reports_its_counters(store, prefix):
    room = store.space(prefix, create=True)
    room.snapshot()
    room.write(0, b"x")
    prediction = room.info().next_snapshot
    assert (prediction.kind, prediction.lvc_delta.value, prediction.lvc_delta.threshold) == ("incremental", 1, 10_000)
    assert "below 16 dirty pages" in prediction.note
    assert list(store.spaces(prefix)) == [room.info()]


def test_before_images_can_be_listed_from_a_version(store, prefix):
    room = store.space(prefix, create=True)
    for gold in range(4):
        room.save({"gold": "x" * 2000 * gold})
    room.rollback(lvc=2)
    records = list(room.wal())
    assert len(records) > 5
    for lvc in range(8):
        assert list(room.wal(from_lvc=lvc)) == [record for record in records if record.lvc >= lvc]


def test_before_images_of_an_evicted_version_are_gone(store, prefix):
    room = store.space(prefix, create=True, policy=lastgood.Policy(undo_bytes=0))
    for content in (b"a", b"b", b"c"):
        room.write(0, content)
    with pytest.raises(lastgood.Gone, match="no longer in the undo log"):
        list(room.wal(from_lvc=1))


def test_commands_list_snapshots_and_show_counters(contract_cluster, store, prefix):
    def run(command):
        return CliRunner().invoke(cli, [*command.split(), "--endpoints", contract_cluster.endpoints[0]])

    def labels(arguments):
        return [row["label"] for row in json.loads(run(f"snapshot list {arguments} --json").stdout)]

    for name in "ab":
        store.put(prefix + name, {"gold": 1})
    for label in ("v1", "v2"):
        store.snapshot_many(prefix=prefix, label=label)
    assert labels(f"--prefix {prefix} --limit 3") == ["v2", "v1", "v2"]
    assert labels(f"--prefix {prefix} --label @v1") == ["v1", "v1"]
    assert labels(f"{prefix}a --kind full") == ["v1"]
    assert run("snapshot list").exit_code == 2
    assert "1 of 65 incremental snapshots" in run(f"space show {prefix}a").stdout
