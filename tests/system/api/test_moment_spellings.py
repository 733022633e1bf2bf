"""One table of spellings of moments, which every reader of HTTP, Python and the command line must interpret alike."""

import json
from collections.abc import Iterator
from datetime import timedelta
from urllib.parse import urlencode
from uuid import uuid4

import pytest

import lastgood.sync
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster
NODES = 1

ORDINARY_LABELS = ["good", "v2.3.0", "a=b", "before-rollback-friday", "before-rollback-v2"]
NUMBERED_LABELS = ["version:1", "snapshot:1"]
TIME_LABELS = ["00:00", "yesterday", "2026-01-05T14:05:00Z"]
SPECIAL_LABELS = ["live", "latest", "lvc:2", "update:v9", "deleted:1", "a=2026-01-05T14:05:00Z", "1h ago"]
LABELS = [*ORDINARY_LABELS, *NUMBERED_LABELS, *TIME_LABELS, *SPECIAL_LABELS]
# Version N has N gold. The labels begin at version 4, so that the numbers of snapshots and versions differ.
GOLD = {label: version for version, label in enumerate(LABELS, start=4)}
BEFORE_UPDATE = len(LABELS) + 4
CURRENT = BEFORE_UPDATE + 1

# These spellings also select a moment of several spaces.
SHARED = {f"@{label}": GOLD[label] for label in LABELS}
SHARED |= {label: GOLD[label] for label in (*ORDINARY_LABELS, *NUMBERED_LABELS, "1h ago")}
SHARED |= {"update:v9": BEFORE_UPDATE, "0s ago": CURRENT}
OF_ONE_SPACE = {"version:2": 2, "lvc:2": 2, "snapshot:2": 5}
NOT_OVER_HTTP = {label: GOLD[label] for label in TIME_LABELS}  # HTTP needs the @


@pytest.fixture(scope="module")
def store(running) -> Iterator[lastgood.sync.Store]:
    with lastgood.sync.connect(running.endpoints) as client:
        yield client


@pytest.fixture(scope="module")
def contents(store) -> dict[bytes, int]:
    """Creates the space `cave`, and returns the gold of each of its contents."""
    space, gold_by_content = store.space("cave", create=True), {}
    labels = {version: label for label, version in GOLD.items()}
    for version in range(1, CURRENT):
        space.save({"gold": version})
        gold_by_content[space.read()] = version
        if version in labels:
            store.snapshot_many(prefix="cave", label=labels[version])
    with space.guard("v9", 60):
        space.save({"gold": CURRENT})
    return gold_by_content | {space.read(): CURRENT}


def gold_before(changes):
    return changes[0]["before"] if changes else CURRENT


def http_readers(api, contents):
    def get(route, **query):
        return api.good("GET", f"/v1{route}?{urlencode(query)}")

    def fork(at):
        name = f"fork-{uuid4().hex}"
        api.good("PUT", f"/v1/spaces/{name}", {"from": {"space": "cave", "snapshot": at}})
        return get(f"/spaces/{name}/state")["gold"]

    def roll_back_field(at):
        report = api.good("POST", "/v1/rollbacks", {"names": ["cave"], "to": at, "only": "gold", "dry_run": True})
        return report["spaces"][0]["lvc"] if report["changed"] else CURRENT

    return {
        "state": lambda at: get("/spaces/cave/state", at=at)["gold"],
        "data": lambda at: contents[get("/spaces/cave/data", at=at)],
        "moment": lambda at: get("/spaces/cave/moment", at=at)["lvc"],
        "log": lambda at: get("/spaces/cave/state/log", path="gold", limit=1, **{"from": at})["values"][0]["value"],
        "diff": lambda at: gold_before(get("/spaces/cave/state/diff", **{"from": at})["changes"]),
        "fork": fork,
        "rollback": lambda at: api.good("POST", "/v1/spaces/cave/rollback", {"to": at, "dry_run": True})["to_lvc"],
        "rollback of a field": roll_back_field,
        "listing": lambda at: get("/states", prefix="cave", at=at)["states"][0]["state"]["gold"],
    }


def python_readers(store, contents, folder):
    space = store.space("cave")

    def export(at):
        space.export_file(folder / "export", snapshot=at)
        return contents[(folder / "export").read_bytes()]

    def roll_back_field(at):
        report = space.rollback(at, only="gold", dry_run=True)
        return report.spaces[0].lvc if report.changed else CURRENT

    return {
        "get": lambda at: store.get("cave", at=at)["gold"],
        "load": lambda at: space.load(at=at)["gold"],
        "read": lambda at: contents[space.read(at=at)],
        "moment": lambda at: space.moment(at).lvc,
        "log": lambda at: next(iter(space.log("gold", before=at, limit=1))).value,
        "diff": lambda at: gold_before([{"before": change.before} for change in space.diff_state(at).changes]),
        "fork": lambda at: store.space(f"fork-{uuid4().hex}", create=True, fork=("cave", at)).load()["gold"],
        "export": export,
        "rollback": lambda at: space.rollback(at, dry_run=True).to_lvc,
        "rollback of a field": roll_back_field,
        "listing": lambda at: next(iter(store.states("cave", at=at))).state["gold"],
    }


def command_readers(user, store, contents):
    def read(*words):
        user.run(*words)
        return contents[(user.folder / "content").read_bytes()]

    def fork(at):
        name = f"fork-{uuid4().hex}"
        user.run("space", "create", name, "--from", f"cave@{at}")
        return store.get(name)["gold"]

    def roll_back_field(at):
        report = user.json("rollback", "cave", "--to", at, "--only", "gold", "--dry-run")
        return report["spaces"][0]["lvc"] if report["changed"] else CURRENT

    return {
        "get --at": lambda at: user.json("get", "cave", "--at", at)["gold"],
        "get NAME@": lambda at: user.json("get", f"cave@{at}")["gold"],
        "read": lambda at: read("read", "cave", "--at", at, "-o", "content"),
        "log": lambda at: user.json("log", f"cave@{at}", "gold", "--limit", 1)["value"],
        "diff": lambda at: gold_before(user.json("diff", "cave", at)["changes"]),
        "fork": fork,
        "export": lambda at: read("export", f"cave@{at}", "content"),
        "rollback": lambda at: user.json("rollback", "cave", at, "--dry-run")["to_lvc"],
        "rollback of a field": roll_back_field,
        "listing": lambda at: user.json("list", "cave", "--at", at)["state"]["gold"],
    }


@pytest.mark.parametrize("interface", ["http", "python", "command"])
def test_every_reader_selects_the_same_version(interface, running, store, contents, tmp_path):
    readers = {
        "http": http_readers(Client({node.id: node.http for node in running.nodes}), contents),
        "python": python_readers(store, contents, tmp_path),
        "command": command_readers(User(running, tmp_path), store, contents),
    }[interface]
    for name, read_gold in readers.items():
        expected = SHARED | ({} if name == "listing" else OF_ONE_SPACE) | ({} if interface == "http" else NOT_OVER_HTTP)
        assert {spelling: read_gold(spelling) for spelling in expected} == expected, name


@pytest.mark.parametrize("label", ["good", "before-rollback-friday", "@before-rollback-v2"])
def test_empty_prefix_is_refused_for_a_label_that_only_resembles_an_undo(label, running, store, contents, tmp_path):
    needs_node = label == "@before-rollback-v2"  # it has the form of an undo in cluster v of a fleet
    with pytest.raises(lastgood.BadRequest if needs_node else ValueError, match="an empty prefix selects every space"):
        store.rollback(prefix="", to=label)
    assert "add --all" in User(running, tmp_path).run(
        "rollback", "--prefix", "", "--to", label, code=1 if needs_node else 2
    )
    assert store.get("cave") == {"gold": CURRENT}


def test_time_selects_a_deleted_space_in_every_interface(running, store, tmp_path):
    api, user = Client({node.id: node.http for node in running.nodes}), User(running, tmp_path)
    scores = list(range(1, 1_006))  # more than one page of the log
    match = store.space("match", create=True)
    for score in scores:
        match.save({"score": score})
    store.put("bystander", {})
    time = store.moment_text(timedelta())
    store.put("bystander", {"later": True})
    store.delete("match")

    assert store.get("match", at=time) == user.json("get", "match", "--at", time) == {"score": scores[-1]}
    lines = user.run("log", f"match@{time}", "score", "--json").splitlines()
    assert [json.loads(line).get("value") for line in lines][: len(scores)] == scores[::-1]
    pages = api.all_pages(f"/v1/spaces/match/state/log?path=score&limit=400&from={time}")
    assert [entry.get("value") for page in pages for entry in page["values"]][: len(scores)] == scores[::-1]

    source = f"match@{time}"
    for words in (["read", source], ["export", source, "file"], ["send", source, "file"], ["sql", source, "select 1"]):
        assert "lastgood space restore match" in user.run(*words, code=1), words
    user.run("space", "create", "copy", "--from", source)
    assert store.get("copy") == {"score": scores[-1]}
    with pytest.raises(lastgood.NotFound):
        store.get("never-created", at=time, default={})
