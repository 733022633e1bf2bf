"""Snapshots and before-images can be listed, read and removed on a real cluster."""

import json
from itertools import cycle
from urllib.request import urlopen
from uuid import uuid4

import pytest
from click.testing import CliRunner

import lastgood.sync
from lastgood_server.tools.cli.main import cli

pytestmark = [pytest.mark.cluster, pytest.mark.promise(of="snapshots")]
NODES = 3


@pytest.fixture
def prefix():
    return f"{uuid4().hex[:8]}:"


@pytest.fixture
def store(contract_cluster):
    with lastgood.sync.connect(contract_cluster.endpoints) as client:
        yield client


def test_pagination_is_stable_across_nodes_while_spaces_are_created_and_deleted(contract_cluster, store, prefix):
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


def test_pages_continue_across_gaps_in_the_snapshot_ids(contract_cluster, store, prefix):
    room = store.space(prefix, create=True, policy=lastgood.Policy(ring=100))
    snapshots = [room.snapshot(f"v{number % 3}") for number in range(45)]
    for snapshot in snapshots[10:14] + snapshots[40:41]:
        room.delete_snapshot(snapshot)
    expected = list(room.snapshots())
    assert list(store.snapshots(prefix)) == expected
    for cursor in (0, 1, 11, 13, 15, 41, 46, 99):
        with urlopen(f"{contract_cluster.endpoints[0]}/v1/snapshots?prefix={prefix}&after={prefix}/{cursor}") as page:
            assert [row["id"] for row in json.load(page)["snapshots"]] == [
                row.id for row in expected if row.id < cursor
            ]


def test_label_is_found_whether_or_not_the_spaces_have_applied_their_bulk_snapshots(store, prefix):
    rooms = [store.space(f"{prefix}{group}-{number}", create=True) for group in "ab" for number in range(150)]
    rooms[7].snapshot("rare")
    store.snapshot_many(prefix=prefix, label="all")
    store.snapshot_many(prefix=f"{prefix}b-", label="rare")
    store.space(f"{prefix}b-later", create=True)
    for label, count in (("rare", 151), ("all", 300), ("none", 0)):
        rows = list(store.snapshots(prefix, label=label))
        assert len(rows) == count
        assert rows == [row for row in store.snapshots(prefix) if row.label == label]


def test_space_reports_the_counters_that_determine_its_next_snapshot(store, prefix):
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


def test_listing_before_images_of_an_evicted_version_raises_gone(store, prefix):
    room = store.space(prefix, create=True, policy=lastgood.Policy(undo_bytes=0))
    for content in (b"a", b"b", b"c"):
        room.write(0, content)
    with pytest.raises(lastgood.Gone, match="no longer in the undo log"):
        list(room.wal(from_lvc=1))


def test_first_page_of_before_images_ignores_the_version_beside_an_old_sequence_number(contract_cluster, store, prefix):
    room = store.space(prefix, create=True, policy=lastgood.Policy(undo_bytes=0))
    for content in (b"a", b"b", b"c"):
        room.write(0, content)
    with urlopen(f"{contract_cluster.endpoints[0]}/v1/spaces/{prefix}/wal?from_seq=1&from_lvc=1") as response:
        assert response.status == 200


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
    all_rows = json.loads(run("snapshot list --json").stdout)
    assert [row["label"] for row in all_rows if row["space"].startswith(prefix)] == ["v2", "v1", "v2", "v1"]
    assert "1 of 65 incremental snapshots" in run(f"space show {prefix}a").stdout


def test_every_node_returns_the_state_of_a_snapshot_by_number_label_and_latest(api, store, prefix):
    path = f"/v1/spaces/{prefix}/snapshots"
    store.put(prefix, {"gold": 1})
    assert "has no snapshots" in api.ask("GET", f"{path}/latest").body["detail"]
    store.space(prefix).snapshot("latest")
    store.put(prefix, {"gold": 2})
    store.space(prefix).snapshot("friday")
    store.put(prefix, {"gold": 3})
    assert api.good("POST", path, {"kind": "temporary", "ttl_s": 600})["id"] == 3
    for node in ("n1", "n2", "n3"):
        states = [api.good("GET", f"{path}/{ref}/state", node=node) for ref in ("1", "@latest", "@friday", "latest")]
        assert states == [{"gold": 1}, {"gold": 1}, {"gold": 2}, {"gold": 2}]
        assert api.good("GET", f"{path}/latest", node=node) == api.good("GET", f"{path}/2")
    field = api.ask("GET", f"{path}/latest/state?path=/gold")
    assert field.body == 2
    assert api.ask("GET", f"{path}/2/state", If_None_Match=field.headers["etag"]).status == 304
    assert api.ask("GET", f"{path}/4/state").status == 404
    assert "or latest" in api.ask("GET", f"{path}/0/state").body["detail"]


def test_latest_is_accepted_only_for_reading_a_snapshot_or_its_state(api, store, prefix):
    store.put(prefix, {"gold": 1})
    room = store.space(prefix)
    labelled = room.snapshot("latest")
    room.snapshot()
    for method, suffix in (("DELETE", ""), ("POST", "/pin"), ("POST", "/unpin"), ("GET", "/data")):
        assert api.ask(method, f"/v1/spaces/{prefix}/snapshots/latest{suffix}").status == 400
    assert api.ask("POST", f"/v1/spaces/{prefix}/rollback", {"to": "latest"}).status == 400
    assert room.get_snapshot("latest").id == labelled.id


@pytest.mark.parametrize("count", [3, pytest.param(1_100, marks=pytest.mark.slow)])
def test_label_is_unpinned_and_deleted_under_a_prefix(api, store, user, prefix, count):
    names = [f"{prefix}room-{number:04}" for number in range(count)]
    for batch in (names[:500], [*names[500:], f"{prefix}shop"]):
        saves = [{"space": name, "state": 1, "create": True} for name in batch]
        api.good("POST", "/v1/states", {"atomic": False, "saves": saves})
    store.snapshot_many(prefix=prefix, label="monday")
    store.snapshot_many(prefix=prefix, label="friday", pin=True)
    audit_snapshot = store.space(names[1]).pin("friday", "audit")
    selection = ("--prefix", f"{prefix}room-", "--label", "@friday")
    protected = [{"space": names[1], "id": audit_snapshot.id, "reason": "it is pinned by audit"}]
    assert api.good("GET", f"/v1/spaces/{names[-1]}/snapshots/latest")["label"] == "friday"

    def pins():
        return [snapshot.pins for snapshot in store.snapshots(prefix, label="friday")]

    original_pins = pins()
    refusal = user.json("snapshot", "delete", *selection, code=1)
    assert (refusal["changed"], len(refusal["protected"])) == (0, count)
    preview = user.json("snapshot", "unpin", *selection, "--dry-run")
    assert preview == {"dry_run": True, "matched": count, "changed": count, "protected": protected}
    assert pins() == original_pins
    assert user.json("snapshot", "unpin", *selection) == preview | {"dry_run": False}
    preview = user.json("snapshot", "delete", *selection, "--dry-run", code=1)
    assert (preview["changed"], preview["protected"], len(pins())) == (count - 1, protected, count + 1)
    assert user.json("snapshot", "delete", *selection, code=1) == preview | {"dry_run": False}
    assert pins() == [["audit"], ["default"]]
    assert user.run("snapshot", "unpin", *selection, "--holder", "audit") == "unpinned 1 of 1 snapshot\n"
    assert user.run("snapshot", "delete", *selection) == "deleted 1 of 1 snapshot\n"
    assert "has a snapshot 'friday'" in user.run("snapshot", "delete", *selection, code=1)
    assert len(list(store.snapshots(prefix, label="monday"))) == count + 1


def test_dry_run_of_a_deletion_reports_that_an_open_update_needs_the_snapshot(api, store, user, prefix):
    store.put(prefix, 1)
    store.space(prefix).snapshot()
    api.good("POST", f"/v1/spaces/{prefix}/updates", {"label": "v2", "deadline_s": 600})
    assert user.run("snapshot", "delete", prefix, 1, "--dry-run") == "would delete 1 of 1 snapshot\n"
    assert "an open update needs it" in user.run("snapshot", "delete", prefix, 2, "--dry-run", code=1)
    assert len(list(store.snapshots(prefix))) == 2


@pytest.mark.parametrize("command", ["delete", "unpin"])
@pytest.mark.parametrize("arguments", ["", "--prefix room-", "--label good", "room 1 --prefix room- --label good"])
def test_removal_needs_one_snapshot_or_both_a_prefix_and_a_label(user, command, arguments):
    assert "both --prefix and --label" in user.run("snapshot", command, *arguments.split(), code=2)


def test_removal_skips_a_space_that_was_recreated_after_the_listing(store, user, prefix, monkeypatch):
    store.space(prefix, create=True).snapshot("old")
    listed = list(store.snapshots(prefix))
    store.space(prefix).delete()
    new_snapshot = store.space(prefix, create=True).snapshot("new")

    async def outdated_listing(*_arguments, **_filters):
        yield listed[0]

    monkeypatch.setattr(lastgood.Store, "snapshots", outdated_listing)
    assert user.json("snapshot", "delete", "--prefix", prefix, "--label", "old")["changed"] == 0
    assert store.space(prefix).get_snapshot(listed[0].id) == new_snapshot
