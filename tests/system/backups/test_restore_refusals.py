"""Restores and other irreversible steps stop before they do damage, and their advice leads to the intended result."""

import json
import re
import time

import pytest

import lastgood
from lastgood_server.cluster.config import LOCAL_NODE_VARIABLE
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.fixture
def user(running, tmp_path):
    return User(running, tmp_path)


def advice(output, pattern):
    return re.search(pattern, " ".join(output.split()))[1].split()


@pytest.mark.parametrize("form", ["all", "one", "missing", "receive", "send"])
def test_restore_is_refused_while_its_target_is_in_an_open_update(form, user):
    prefix = f"guild-{form}-"
    name = f"{prefix}1"
    for space in (f"{prefix}0", name):
        user.run("put", space, '{"bank": 5000}')
    user.run("backup", "create", "repo", "--prefix", prefix)
    user.run("send", name, "guild.lgs")
    user.run("space", "create", f"copy-{form}", "--from", name)
    for space in (f"{prefix}0", name):
        user.run("put", space, '{"bank": 0}')
    user.run("update", "open", "--prefix", name, "--label", "hotfix", "--deadline", "30m")
    if form == "missing":
        user.run("space", "delete", name)
    restore = {
        "all": ["backup", "restore", "repo", "--all", "--prefix", prefix, "--replace"],
        "receive": ["receive", "guild.lgs", "--replace"],
        "send": ["send", f"copy-{form}", "--to", user.endpoints[0], "--to-space", name, "--replace"],
    }.get(form, ["backup", "restore", "repo", name, "--replace"])

    refusal = user.run(*restore, code=1)
    assert "update confirm" in " ".join(refusal.split()) and user.json("get", f"{prefix}0") == {"bank": 0}
    user.run("backup", "restore", "repo", name, "--drill")
    user.run(*advice(refusal, r"`lastgood (update abort \S+)`"))
    user.run(*restore)
    assert user.json("get", name) == {"bank": 5000}


@pytest.mark.parametrize("form", ["all", "one"])
def test_backup_from_an_unconfirmed_update_needs_an_option(form, user):
    name = f"account-{form}-1"
    back_up = ["backup", "create", "repo", "--prefix", f"account-{form}-"]
    user.run("put", name, '{"balance": 17}')
    user.run(*back_up)
    time.sleep(1)  # --at has a resolution of one second.
    user.run("update", "open", name, "--label", "v2", "--deadline", "10m")
    user.run("put", name, '{"balance": -1}')
    user.run(*back_up)
    user.run("update", "abort", name)
    user.run("space", "delete", name)
    restore = ["backup", "restore", "repo"]
    selection = ["--all"] if form == "all" else [name]

    refusal = user.run(*restore, *selection, code=1)
    assert "'v2'" in refusal and f") in {name}. " in " ".join(refusal.split()) and name not in user.names()
    assert "unconfirmed changes" in " ".join(user.run(*restore, *selection, "--drill", code=1).split())
    if form == "all":
        user.run(*restore, "--all", *advice(refusal, r"use (--at \S+ --replace)"))
    else:
        user.run(*restore, *advice(refusal, r"specify (\S+)"))
    assert user.json("get", name) == {"balance": 17}
    user.run(*restore, *selection, "--replace", "--unconfirmed")
    assert user.json("get", name) == {"balance": -1}


def test_backup_needs_no_option_once_a_later_run_has_seen_its_update_confirmed(user):
    user.run("put", "settled-1", '{"balance": 17}')
    user.run("update", "open", "settled-1", "--label", "v2", "--deadline", "10m")
    user.run("put", "settled-1", '{"balance": 1700}')
    user.run("backup", "create", "repo", "--prefix", "settled-")
    user.run("update", "confirm", "settled-1")
    user.run("backup", "create", "repo", "--prefix", "settled-")
    user.run("backup", "restore", "repo", "settled-1", "--space", "settled-copy")
    assert user.json("get", "settled-copy") == {"balance": 1700}


def test_updates_of_what_a_restore_leaves_unchanged_do_not_stop_it(user):
    for name in ("stall-lost", "stall-busy"):
        user.run("put", name, '{"gold": 17}')
    user.run("kv", "put", "stalls/limit", "5")
    user.run("update", "open", "stall-busy", "--label", "v2", "--deadline", "10m")
    Client({"n1": user.endpoints[0]}).good("POST", "/v1/updates", {"keys": "stalls/", "label": "v2", "deadline_s": 600})
    user.run("backup", "create", "repo", "--prefix", "stall-")
    for options in ([], ["--replace"]):
        user.run("space", "delete", "stall-lost")
        user.run("backup", "restore", "repo", "--all", *options)
        assert user.json("get", "stall-lost") == {"gold": 17}


def test_replacing_restore_treats_an_owner_as_a_rollback_does(user):
    with lastgood.sync.connect(user.endpoints) as store:
        partition = store.space("words-1", create=True)
        partition.take_over()
        partition.load(default={})
        partition.put({"count": 100})
        user.run("backup", "create", "repo", "--prefix", "words-")
        partition.put({"count": -1})
        assert "--replace" in user.run("backup", "restore", "repo", "--all", code=1)
        user.run("backup", "restore", "repo", "--all", "--replace")
        with pytest.raises(lastgood.StaleEpoch):
            partition.put({"count": -2})
        assert partition.load() == {"count": 100}
        partition.put({"count": 101})


@pytest.mark.parametrize(("command", "options"), [("import", []), ("write", ["--offset=0"]), ("write", ["--offset=2"])])
def test_raw_bytes_do_not_replace_the_start_of_a_state(command, options, user):
    name = "".join(["raw", *options]).replace("=", "-")
    (user.folder / "room.json").write_text('{"gold": 18}')
    user.run("put", name, '{"gold": 17}')
    user.run("export", name, "exported")
    refusal = user.run(command, name, "room.json", *options, code=1)
    assert user.json("space", "show", name)["lvc"] == 1 and not user.json("space", "show", name)["last_snapshot"]

    user.run(*advice(refusal, r"`lastgood (put \S+) FILE`"), "room.json")
    assert user.json("get", name) == {"gold": 18}
    user.run("import", name, "exported")
    assert user.json("get", name) == {"gold": 17}
    user.run(*advice(refusal, r"`lastgood (space delete \S+)`"))
    user.run("import", name, "room.json")


def test_prune_is_refused_beside_a_broken_link(user):
    for directory, space in (("config", "conf-games"), ("checkout", "conf-shop")):
        (user.folder / directory).mkdir()
        (user.folder / directory / "spaces.yaml").write_text(f"spaces:\n  {space}:\n")
    (user.folder / "config/shop").symlink_to("../checkout")
    user.run("apply", "config")
    (user.folder / "checkout").rename(user.folder / "elsewhere")
    for options in ([], ["--dry-run"]):
        assert "broken link" in user.run("apply", "config", "--prune", "--prefix", "conf-", *options, code=2)
    user.run("apply", "config")
    assert "conf-shop" in user.names()


def test_support_file_hides_names_even_in_messages(user):
    user.run("put", "session:listed-secret", "{}")
    details = ["space 'session:deleted-secret' is busy", "GET /v1/kv/tokens/key-secret?raw failed"]
    (user.folder / "node.log").write_text("\n".join(json.dumps({"event": "e", "detail": text}) for text in details))
    for options, expected_count in (([], 0), (["--hide-names"], 0), (["--show-names"], 3)):
        user.run("diagnose", "report.json", "--log", "node.log", *options)
        assert len(set(re.findall(r"\w+-secret", (user.folder / "report.json").read_text()))) == expected_count


def test_short_names_do_not_garble_the_support_file(user):
    for name in ("0", "1", "leader"):
        user.run("put", name, "{}")
    user.run("diagnose", "report.json")
    (node,) = json.loads((user.folder / "report.json").read_text())["nodes"].values()
    assert node["cluster"]["nodes"][0]["role"] == "leader" and "space-" not in str(node["metrics"])
    assert all(space["name"].startswith("space-") for space in node["spaces"])


def test_only_member_grows_once_its_file_says_to_join(started, tmp_path):
    cluster = started(env={LOCAL_NODE_VARIABLE: ""})
    user = User(cluster, tmp_path)
    node = cluster.node(cluster.add_node())
    add = ["members", "add", node.id, "--raft", node.raft, "--bulk", node.bulk, "--http", node.http]
    (path,) = advice(user.run(*add, code=1), r"set `join = true` in (\S+), above")
    assert len(user.json("status")["nodes"]) == 1
    settings = cluster.folder / "n1/node.toml"
    assert settings.samefile(path)
    settings.write_text(f"join = true\n{settings.read_text()}")
    user.run(*add)
