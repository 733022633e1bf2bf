"""Saved states over HTTP and the CLI, together with programs that save and load objects."""

import json
import re
import shlex
import subprocess
import sys
import threading
import time
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest

import lastgood.sqlite
import lastgood.sync
from lastgood_server.chaos.game_day.game import Game
from lastgood_server.tools.cli.output import Output
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster
NODES = 3
GOOD = {"players": {"ann": {"gold": 20}}}
BAD = {"players": {"ann": {"gold": -5}, "bob": {}}}


@pytest.fixture
def space(api: Client, request: pytest.FixtureRequest) -> str:
    name = request.node.name.split("[")[0][:100]
    api.good("PUT", f"/v1/spaces/{name}", {})
    return name


@pytest.mark.promise(of="features")
def test_state_is_saved_and_loaded_over_http(api: Client, space: str) -> None:
    place = f"/v1/spaces/{space}/state"
    nothing = api.ask("GET", place)
    assert nothing.status == 404
    written = api.good("PUT", place, GOOD, If_Match=nothing.headers["etag"])
    assert api.ask("PUT", place, BAD, If_Match=nothing.headers["etag"]).status == 412  # who comes second
    assert api.ask("PUT", place, BAD, If_None_Match="*").status == 412
    assert "the body is empty" in api.ask("PUT", place, b"").body["detail"]
    shown = api.ask("GET", f"{place}?path=/players/ann/gold")
    etag = f'"{space_uid(api, space)}-{written["epoch"]}-{written["lvc"]}"'
    assert (shown.status, shown.body, shown.headers["etag"]) == (200, 20, etag)
    assert api.ask("GET", place, If_None_Match=shown.headers["etag"]).status == 304
    api.good("POST", f"/v1/spaces/{space}/snapshots", {"label": "good"})
    assert api.ask("PUT", place, BAD, If_Match='"1-1-99"').status == 412
    api.good("PUT", place, BAD, If_Match=shown.headers["etag"])
    told = api.good("GET", f"{place}/diff?from=@good")
    assert told == {
        "changes": [{"path": "/players/ann/gold", "before": 20, "after": -5}, {"path": "/players/bob", "after": {}}],
        "more": False,
    }
    api.good("POST", f"/v1/spaces/{space}/rollback", {"to": "@good"})
    assert api.good("GET", place) == GOOD
    assert api.good("GET", f"{place}?at=lvc:2") == BAD
    root = api.good("GET", f"/v1/spaces/{space}/snapshots/@good")["root"]
    for at in ("@good", "1") * 3:  # each node once before it knows the root, and once after
        then = api.ask("GET", f"{place}?at={at}")
        assert (then.body, then.headers["etag"], then.headers["x-lastgood-lvc"]) == (GOOD, f'"{root}"', "1")
    assert api.ask("GET", f"{place}?at=@unknown").status == 404


def space_uid(api: Client, space: str) -> int:
    return api.good("GET", f"/v1/spaces/{space}")["uid"]


@pytest.mark.promise(of="features")
def test_retry_does_not_overwrite_a_later_save(api: Client, space: str) -> None:
    place, key = f"/v1/spaces/{space}/state", {"Idempotency_Key": f"{space}-1"}
    first = api.good("PUT", place, GOOD, **key)
    api.good("PUT", place, BAD)
    again = api.ask("PUT", place, GOOD, **key)
    assert (again.body["lvc"], again.headers["idempotency-replayed"]) == (first["lvc"], "true")
    assert api.good("GET", place) == BAD
    assert api.ask("PUT", place, 17, **key).status == 409


@pytest.mark.promise(of="features")
def test_rollback_invalidates_the_last_etag(api: Client, space: str) -> None:
    place = f"/v1/spaces/{space}/state"
    tags = [api.ask("GET", place).headers["etag"]]
    for number in range(3):  # with and without a key, and of a state that a process decodes
        key = {"Idempotency_Key": f"{space}-key"} if number == 1 else {}
        tags.append(api.ask("PUT", place, [number] * 3000 * number, If_Match=tags[-1], **key).headers["etag"])
    assert tags[-1] == api.ask("GET", place).headers["etag"]
    overtaken = api.ask("PUT", place, BAD, If_Match=tags[-2])
    assert (overtaken.status, "epoch" in overtaken.body) == (412, False)
    back = api.good("POST", f"/v1/spaces/{space}/rollback", {"to": "lvc:1"})
    refused = api.ask("PUT", place, BAD, If_Match=tags[-1])
    assert (refused.status, refused.body["epoch"]) == (412, back["epoch"]) and "rollback" in refused.body["detail"]
    assert api.good("GET", place) == []


@pytest.mark.promise(of="features")
def test_policy_refuses_writes_without_a_condition(api: Client, space: str) -> None:
    base = f"/v1/spaces/{space}"
    epoch = api.good("PUT", f"{base}/state", GOOD)["epoch"]
    assert api.good("PATCH", base, {"policy": {"conditional": True}})["policy"]["conditional"] is True
    assert api.ask("PUT", base, {"policy": {"conditional": True}}).status == 200
    assert api.ask("PUT", base, {"policy": {"conditional": False}}).status == 409
    refused = [
        api.ask("PUT", f"{base}/state", BAD),
        api.ask("PUT", f"{base}/state", [0] * 9000),
        api.ask("PUT", f"{base}/state", BAD, If_Match="*", Idempotency_Key=f"{space}-key"),
        api.ask("PUT", f"{base}/data?offset=0", b"bad"),
        api.ask("POST", f"{base}/tx", {"size": 0}),
    ]
    assert [(one.status, one.body["code"]) for one in refused] == [(428, "precondition_required")] * 5
    shown = api.ask("GET", f"{base}/state")
    assert shown.body == GOOD
    api.good("PUT", f"{base}/state", 1, If_Match=shown.headers["etag"])
    api.good("PUT", f"{base}/state?epoch={epoch}", 2)
    assert api.good("PATCH", base, {"policy": {"conditional": False}})["policy"]["conditional"] is False
    assert api.good("PUT", f"{base}/state", 3)["lvc"] == 4


def test_keys_and_holders_take_an_idempotency_key(api: Client, space: str) -> None:
    key, place = {"Idempotency_Key": f"{space}-key"}, f"/v1/kv/{space}"
    assert api.good("PUT", f"{place}?cas=0", b"first", **key) is True
    api.good("PUT", place, b"second")
    again = api.ask("PUT", f"{place}?cas=0", b"first", **key)
    assert (again.body, again.headers["idempotency-replayed"]) == (True, "true")
    assert api.raw("DELETE", place, headers={"Idempotency-Key": f"{space}-key"}).status == 409
    assert api.good("GET", f"{place}?raw") in (b"second", "second")
    wish = {"label": "v2", "deadline_s": 60, "holder": {"id": "server-a", "lost_s": 60}}
    update = api.good("POST", f"/v1/spaces/{space}/updates", wish)["id"]
    assert api.good("POST", f"/v1/updates/{update}/hold", **key)["state"] == "open"
    api.good("POST", f"/v1/updates/{update}/confirm")


@pytest.mark.promise(of="features")
def test_overlong_prefix_is_rejected(api: Client) -> None:
    for body in ({"prefix": "x" * 513}, {"prefix": "x", "fence": "x" * 513}):
        refused = api.ask("POST", "/v1/rollbacks", {"to": "@good", **body})
        assert refused.status == 400 and "512" in refused.body["detail"]


def test_concurrent_saves_leave_an_intact_state(api: Client, space: str) -> None:
    """The saves are unconditional, so none is rejected and the last one wins."""
    place = f"/v1/spaces/{space}/state"
    states = [{"writer": number, "rows": [number] * 3000} for number in range(6)]
    threads = [threading.Thread(target=api.good, args=("PUT", place, state)) for state in states]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert api.good("GET", place) in states


def test_raw_bytes_and_invalid_json_are_rejected(api: Client, space: str) -> None:
    place = f"/v1/spaces/{space}/state"
    assert api.ask("PUT", place, b'{"a":', Content_Type="application/json").status == 400
    api.good("PUT", f"/v1/spaces/{space}/data?offset=0", b"no state")
    refused = api.ask("GET", place)
    assert refused.status == 415 and "not a saved state" in refused.body["detail"]


def test_cli_and_sdk_share_a_state(user: User, tmp_path, space: str) -> None:
    (tmp_path / "state.json").write_text(json.dumps(GOOD) + "\r\n", "utf-16")
    user.run("state", "set", space, "state.json")
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        assert room.load() == GOOD
        room.snapshot("good")
        room.put(BAD)
    assert user.run("state", "show", space, "players/ann/gold") == "-5\n"
    assert user.run("state", "diff", space, "@good") == "players/ann/gold: 20 → -5\nplayers/bob: (none) → {}\n"
    assert "players/ann/gold: -5 → 20\n" in user.run("rollback", space, "@good", "--dry-run")
    user.run("rollback", space, "@good")
    assert user.json("state", "show", space) == GOOD


def test_copying_during_an_open_update_prints_a_warning(api: Client, user: User, space: str) -> None:
    api.good("PUT", f"/v1/spaces/{space}/state", GOOD)
    copies = [
        ("export", space, "file"),
        ("send", space, "stream"),
        ("snapshot", "create", space, "--label", "nightly"),
        ("backup", "run", "backups", space),
        ("backup", "run", "backups", "--prefix", space),
    ]
    for over in ([space], ["--prefix", space[:-1]]):
        assert not any("is open" in user.run(*copy) for copy in copies)
        update = user.json("update", "open", *over, "--label", "v2", "--deadline", "10m")["id"]
        api.good("PUT", f"/v1/spaces/{space}/state", BAD)
        assert all("update 'v2' is open" in user.run(*copy) for copy in copies)
        assert "is open" not in user.run("export", f"{space}@update:v2", "file")
        user.run("update", "abort", update)  # other tests of this cluster use that label too


def test_log_lists_the_values_of_a_field(api: Client, user: User, space: str) -> None:
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        for gold in (20, 20, -5):
            room.save({"players": {"ann": {"gold": gold}}})
        done = room.rollback(lvc=2)
        found = list(room.log("players/ann/gold"))
        assert [(one.lvc, one.value) for one in found] == [(done.lvc, 20), (3, -5), (1, 20)]
        assert [one.lvc for one in room.log("players/ann/gold", before="lvc:3", limit=1)] == [3]
        assert list(room.log("players/bob")) == []
        for _ in range(70):  # more than may be open at once
            assert room.read(0, 4, at_lvc=1) == b"LGST"
    lines = user.run("log", space, "players/ann/gold").splitlines()
    assert [line.split()[2:4] for line in lines] == [["version:4", "20"], ["version:3", "-5"], ["version:1", "20"]]
    shown = user.run("log", f"{space}@lvc:3", "players/ann/gold", "--limit", "1", "--json")
    assert json.loads(shown) == msgspec.to_builtins(found[1])
    api.good("PUT", f"/v1/spaces/{space}-bytes", {})
    api.good("PUT", f"/v1/spaces/{space}-bytes/data?offset=0", b"no state")
    assert "not a saved state" in user.run("log", f"{space}-bytes", "gold", code=1)


def test_logged_time_resolves_to_the_logged_value(user: User, tmp_path, space: str) -> None:
    for state in (GOOD, BAD):
        (tmp_path / "state.json").write_text(json.dumps(state))
        user.run("state", "set", space, "state.json")
    for line, gold in zip(user.run("log", space, "players/ann/gold").splitlines(), ("-5\n", "20\n"), strict=True):
        assert user.run("state", "show", f"{space}@{line[:23]}", "players/ann/gold") == gold
        assert user.run("state", "show", f"{space}@{line.split()[1]}", "players/ann/gold") == gold


def test_dry_run_prints_a_moment_only_if_it_has_the_restored_values(user: User, space: str) -> None:
    dry_run = ("rollback", space, "--where", "*/gold < 0", "--only", "*/gold", "--dry-run")
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        room.save({"ann": {"gold": 417}, "bob": {"gold": 1}})
        time.sleep(0.002)
        room.save({"ann": {"gold": -900}, "bob": {"gold": 2}})
        for printed in re.search(r"(version:1)  (.+)  ann/gold: -900 → 417", user.run(*dry_run)).groups():
            assert user.run("state", "show", f"{space}@{printed}", "ann/gold") == "417\n"
        room.save({"ann": {"gold": -900}, "bob": {"gold": -5}})
        assert "2 versions  -      ann/gold: -900 → 417, bob/gold: -5 → 2\n" in user.run(*dry_run)


def test_log_without_a_path_shows_differences_on_a_terminal(user: User, space: str, monkeypatch) -> None:
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        for gold in (20, 25, -5):
            room.save({"board": "." * 100, "gold": gold})
    assert [line.split()[3][:9] for line in user.run("log", space).splitlines()] == ['{"board":'] * 3
    monkeypatch.setattr(Output, "terminal", property(lambda _: True, lambda *_: None), raising=False)
    lines = user.run("log", space).splitlines()
    assert [line.split()[2] for line in lines[::2]] == ["version:3", "version:2", "version:1"]
    assert lines[1:4:2] == ["  gold: 25 → -5", "  gold: 20 → 25"]
    for limit in (1, 2, 3):
        assert user.run("log", space, "--limit", str(limit)).splitlines() == lines[: 2 * limit]


def test_log_and_diff_show_a_change_of_type(user: User, space: str, monkeypatch) -> None:
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        room.save({"wallet": Decimal("1.50"), "tags": {1, 2}, "visits": 1})
        room.save({"wallet": "1.50", "tags": [2, 1], "visits": 2})
        newest, oldest = room.log("wallet")
        assert ([change.types for change in newest.type_changes], oldest.lvc) == ([["Decimal", "str"]], 1)
        assert [change.types for change in room.diff_state("version:1").changes if change.path == "/wallet"] == [
            ["Decimal", "str"]
        ]
    assert '"1.50" (Decimal → str)' in user.run("log", space, "wallet").splitlines()[0]
    changes = ["tags: [1,2] → [2,1] (set[int] → list)", "visits: 1 → 2", 'wallet: "1.50" → "1.50" (Decimal → str)']
    assert sorted(user.run("diff", space, "version:1").splitlines()) == changes
    monkeypatch.setattr(Output, "terminal", property(lambda _: True, lambda *_: None), raising=False)
    assert sorted(map(str.strip, user.run("log", space, "--limit", 1).splitlines()[1:])) == changes


def test_bisect_finds_the_first_bad_change(user: User, tmp_path, space: str) -> None:
    sums = []
    (tmp_path / "check.py").write_text("""import json, os, sqlite3, sys
try:
    gold = json.load(sys.stdin)["gold"]
except ValueError:
    (gold,) = sqlite3.connect(sys.argv[1]).execute("select sum(gold) from player").fetchone() or (None,)
sys.exit(125 if gold is None else gold < 0)""")
    check = ("--check", shlex.join([sys.executable, "check.py", "{}"]))
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        for turn in range(11):
            room.save({"turn": turn, "gold": turn if turn < 6 else -turn})
        found = room.bisect(lambda state: sums.append(state["turn"]) or state["gold"] >= 0)
        assert (found.good, found.bad, len(found.changes), len(sums)) == (6, 7, 2, len(set(sums)))
        assert user.json("bisect", space, *check) == msgspec.to_builtins(found)
        told = user.run("bisect", space, *check)
        assert "gold: 5 → -6\n" in told and told.endswith(f"roll back: lastgood rollback {space} --to version:6\n")
        assert "fails the check" in user.run("bisect", space, *check, "--good", "lvc:7", code=1)
        assert "passes the check" in user.run("bisect", space, "--check", "true", code=1)
        with lastgood.sqlite.connect(store, f"{space}-shop") as db:
            db.execute("create table player(gold)")
        for gold in (5, 6, -7, -8):
            with db:
                db.execute("insert into player values(?)", (gold * 10,))
        shown = user.run("bisect", f"{space}-shop", *check)
        assert f"lastgood sql {space}-shop@version:4 --diff" in shown


def test_json_save_preserves_python_types(api: Client, user: User, space: str) -> None:
    place = f"/v1/spaces/{space}"
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        room.save({"tiles": {(3, 4): "water"}, "players": {17: {1, 2}}})
        assert user.json("state", "show", space) == {"tiles": {"[3,4]": "water"}, "players": {"17": [1, 2]}}
        api.good("PUT", f"{place}/state", {"tiles": {"[3,4]": "sand"}, "players": {"17": [2, 3]}, "wei": 10**21})
        assert room.load() == {"tiles": {(3, 4): "sand"}, "players": {17: {2, 3}}, "wei": 10**21}
    for number in (2**63, -(2**64)):
        refused = api.ask("POST", f"{place}/sql", {"query": "select :a", "params": {"a": number}})
        assert refused.code == "bad_request" and f"parameter a is {number}:" in refused.body["detail"]


@pytest.fixture
def editor(tmp_path, monkeypatch) -> Path:
    """What is written into this file, $EDITOR makes of what it is given, a line each time."""
    texts, program = tmp_path / "texts", tmp_path / "an editor.py"
    program.write_text(f"""import sys
first, _, rest = open({str(texts)!r}).read().partition("\\n")
open({str(texts)!r}, "w").write(rest)
if first: open(sys.argv[1], "w").write(first)
""")
    monkeypatch.delenv("VISUAL", raising=False)
    monkeypatch.setenv("EDITOR", shlex.join([sys.executable, str(program)]))
    return texts


def test_edit_retries_after_invalid_json(user: User, tmp_path, editor: Path, space: str) -> None:
    (tmp_path / "state.json").write_text('{"ann": 1}')
    user.run("state", "set", space, "state.json", "--if-lvc", "0")
    editor.write_text("\n")
    assert "nothing was changed" in user.run("state", "edit", space)
    editor.write_text('{"ann": 2 "bob": 3}\n{"ann": 2, "bob": 3}\n')
    editing = user.start("state", "edit", space, stdin=subprocess.PIPE)
    said = editing.communicate(b"y\n", timeout=60)
    assert b"version 2" in said[0] and b"Expecting ',' delimiter: line 1 column 11" in said[1], said
    assert user.json("state", "show", space) == {"ann": 2, "bob": 3}
    assert "is no longer at version 1" in user.run("state", "set", space, "state.json", "--if-lvc", "1", code=1)


def test_edit_is_rejected_after_a_concurrent_save(
    user: User, tmp_path, editor: Path, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(space)
        room.save({"ann": 1})
        monkeypatch.setattr("click.edit", lambda filename: (room.save({"ann": 7}), Path(filename).write_text("[2]")))
        said = user.run("state", "edit", space, code=1)
        assert "no longer at version 1" in said
        assert Path(said.partition("your text is in ")[2].splitlines()[0]).read_text() == "[2]"
        assert room.load() == {"ann": 7}


def test_log_can_be_limited_to_later_versions(api: Client, space: str) -> None:
    place = f"/v1/spaces/{space}/state"
    for gold in (1, 2, 2, 2, 3, 4):
        api.good("PUT", place, {"gold": gold})

    def listed(query: str) -> tuple[list[int], int | None]:
        found = api.good("GET", f"{place}/log?{query}")
        return [one["lvc"] for one in found["values"]], found["next"]

    assert [listed(f"after={lvc}") for lvc in (0, 1, 3, 6)] == [
        ([6, 5, 2, 1], None),
        ([6, 5, 2], None),
        ([6, 5], None),
        ([], None),
    ]
    assert listed("after=1&from=lvc:5&limit=1") == ([5], 4)


def test_state_that_nearly_fills_its_space_can_be_saved(api: Client) -> None:
    """Its cells would need more than `max_pages`."""
    game, path = Game(1, 30_000), "/v1/spaces/tight/state"
    api.good("PUT", "/v1/spaces/tight", {"max_pages": 8})
    for _ in range(5):
        api.good("PUT", path, game.step())
    assert api.good("GET", path) == game.state
    with lastgood.sync.connect([*api.endpoints.values()]) as store:
        room = store.space("tight-sdk", create=True, max_pages=6)
        for _ in range(5):
            room.save(game.step())
        assert room.load() == game.state
