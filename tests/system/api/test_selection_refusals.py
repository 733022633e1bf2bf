"""Operations whose selection or moment may be unintended are refused, and the advice of each refusal works."""

import json
import re
import shlex
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

import lastgood
from lastgood.sync import Store
from lastgood_server.tools.cli.output import Output
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    """A client of a cluster without spaces and keys, because some tests select all of them."""
    with lastgood.sync.connect(user.endpoints) as store:
        store.delete_many(prefix="", all=True, force=True)
        store.kv.delete("", recurse=True, all=True)
        yield store


def damage(store: Store, *names: str) -> str:
    """Saves "good" and then "bad" in each space. Returns a time between the two."""
    for name in names:
        store.put(name, "good")
    moment = store.moment_text(timedelta())
    while store.moment_text(timedelta()) == moment:
        pass
    for name in names:
        store.put(name, "bad")
    return moment


def suggested(output: str) -> list[list[str]]:
    """Returns the arguments of each command in backquotes."""
    return [shlex.split(command) for command in re.findall(r"`lastgood ([^`]+)`", output)]


@pytest.mark.parametrize("dry_run", [[], ["--dry-run"]])
def test_rollback_of_an_empty_prefix_needs_all(user: User, store: Store, dry_run: list[str]) -> None:
    command = "rollback", "--prefix", "", "--to", damage(store, "shop-1")
    assert "add --all" in user.run(*command, *dry_run, code=2)
    assert store.get("shop-1") == "bad"
    undo = user.json(*command, "--all")["undo"]
    assert store.get("shop-1") == "good"
    user.run("rollback", "--prefix", "", "--to", undo)
    assert store.get("shop-1") == "bad"


def test_repair_of_an_empty_prefix_needs_all(user: User, store: Store) -> None:
    script = """sed -u 's/.*/{"space": "shop-1", "now": "fixed"}/'"""
    command = "repair", "fix", "--prefix", "", "--since", damage(store, "shop-1"), "--run", script
    assert "add --all" in user.run(*command, code=2)
    user.run(*command, "--all")
    assert store.get("shop-1") == "fixed"


def test_update_of_an_empty_prefix_needs_all_and_so_does_its_undo(user: User, store: Store) -> None:
    store.put("shop-1", "old")
    command = "update", "open", "--prefix", "", "--label", "v2", "--deadline", "10m"
    assert "add --all" in user.run(*command, code=2)
    user.run(*command, "--all")
    damage(store, "shop-1")
    damage(store, "shop-2")
    output = user.run("update", "abort", "v2")
    assert store.get("shop-1") == "old"
    user.run(*re.findall(r"lastgood (rollback --all \S+)", output)[0].split())
    assert store.get("shop-1") == "bad"


def test_keys_of_an_empty_prefix_need_all(user: User, store: Store) -> None:
    store.kv.put("a", "1")
    index = store.kv.list("").index
    for command in (("kv", "delete", "", "--recurse"), ("kv", "rollback", "", "--to", index)):
        before = store.kv.get("a")
        assert "add --all" in user.run(*command, code=2) and store.kv.get("a") == before
        output = user.run(*command, "--all")
        assert (store.kv.get("a") is None) == (before is not None)
    user.run(*shlex.split(output.partition("undo it: lastgood ")[2]))
    for call in (store.kv.rollback, store.kv.rollback_dry_run):
        with pytest.raises(ValueError, match="all=True"):
            call("", index)
        assert call("", index, all=True).keys == (call.__name__ == "rollback")
    with pytest.raises(ValueError, match="all=True"):
        store.kv.delete("", recurse=True)


def test_pruning_needs_a_prefix_or_all(user: User, store: Store) -> None:
    (user.folder / "spaces.yaml").write_text("spaces:\n  conf-a:\n")
    damage(store, "conf-b", "room-1")
    command = "apply", "spaces.yaml", "--prune"
    assert "add --prefix PREFIX, or --all" in user.run(*command, code=2)
    assert "add --all" in user.run(*command, "--prefix", "", "--dry-run", code=2)
    user.run(*command, "--prefix", "conf-")
    assert user.names() == {"conf-a", "room-1"}
    user.run(*command, "--all")
    assert user.names() == {"conf-a"}


def test_restore_of_an_empty_prefix_is_a_usage_error(user: User, store: Store) -> None:
    store.put("shop-1", "good")
    user.run("backup", "create", "repo", "--prefix", "")
    user.run("delete", "shop-1")
    assert "without --prefix" in user.run("backup", "restore", "repo", "--all", "--prefix", "", code=2)
    user.run("backup", "restore", "repo", "--all")
    assert store.get("shop-1") == "good"


def test_backup_takes_both_of_two_prefixes(user: User, store: Store) -> None:
    damage(store, "room-1", "player-1")
    user.run("backup", "create", "repo", "--prefix", "room-", "--prefix", "player-")
    assert {backup["space"] for backup in user.json("backup", "list", "repo")} == {"room-1", "player-1"}


@pytest.mark.parametrize("is_terminal", [False, True])
def test_undo_of_a_cleanup_restores_only_its_own_spaces(
    user: User, store: Store, monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr(Output, "terminal", property(lambda out: is_terminal, lambda *_: None), raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(user.folder))
    guests = [f"session:{is_terminal}{number}" for number in range(30)]
    since = damage(store, "session:ann", *guests)
    store.space("session:ann").delete()
    output = user.run("delete", "--prefix", "session:")
    (user.folder / "FILE").write_text(output)
    undo = shlex.split(output.replace("\\\n", "").rpartition("lastgood ")[2])
    assert (undo[undo.index("--names") + 1] == "FILE") != is_terminal
    undo[undo.index("--since") + 1] = since  # as if Ann had logged out while the command was running
    user.run(*undo)
    assert [space.name for space in store.spaces()] == sorted(guests)


def test_json_output_of_a_cleanup_names_the_spaces_to_restore(user: User, store: Store) -> None:
    damage(store, "cart:1", "cart:2")
    result = user.json("delete", "--prefix", "cart:")
    (user.folder / "FILE").write_text(json.dumps(result))
    user.run("space", "restore", "--names", "FILE", "--since", result["since"])
    assert [space.name for space in store.spaces("cart:")] == ["cart:1", "cart:2"]


@pytest.fixture
def noon(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Selects a time zone in which it is between 12:00 and 13:00."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", f"ZONE{datetime.now(UTC).hour - 12:+d}")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "command",
    [
        "rollback room-1 --to 15:05",
        "rollback --prefix room- --to 15:05 --dry-run",
        "rollback --prefix room- --where a=1 --since 1m --until 15:05",
        "repair fix --prefix room- --since 15:05 --run false",
        "repair fix --prefix room- --since 1m --until 15:05 --run false",
        "changed --since 15:05",
        "get room-1@15:05",
        "list --at 15:05",
        "kv rollback cfg/ 15:05",
        "backup restore . --all --at 15:05",
        "space restore --prefix room- --since 1m --until 15:05",
    ],
)
def test_time_of_day_that_has_not_come_is_refused(user: User, store: Store, noon: None, command: str) -> None:
    damage(store, "room-1")
    refusal = user.run(*command.split(), code=1)
    assert re.search(r"15:05 is in the future; the current time is \S+ 1[23]:.. ZONE .*'yesterday 15:05' or", refusal)
    assert store.get("room-1") == "bad"


def test_time_with_its_zone_and_label_of_a_future_time_are_accepted(user: User, store: Store, noon: None) -> None:
    store.put("room-1", "labelled")
    store.snapshot_many(prefix="room-", label="15:05")
    store.kv.put("cfg/limit", "1")
    moment = datetime.fromisoformat(damage(store, "room-1")).astimezone().isoformat(timespec="milliseconds")
    for selection in (["room-1"], ["--prefix", "room-"]):
        for target, state in ((moment, "good"), ("15:05", "labelled")):
            user.run("rollback", *selection, "--to", target)
            assert store.get("room-1") == state
    assert store.when("yesterday 15:05") == store.when("15:05") - timedelta(days=1)
    assert f"target time: {moment[:10]} {moment[11:19]}" in user.run("kv", "rollback", "cfg/", moment)


@pytest.mark.parametrize("separator", ["_", "T"])
def test_hour_with_an_offset_is_only_a_label(user: User, store: Store, separator: str) -> None:
    text = f"2026-01-05{separator}14-05"
    store.put("room-1", "good")
    assert store.when(text) is None and store.when("2026-01-05T14:05") is not None
    assert "Did you mean '2026-01-05T14:05'?" in user.run("rollback", "room-1", "--to", text, code=1)
    assert "not a valid time" in user.run("kv", "rollback", "cfg/", text, code=2)
    store.space("room-1").snapshot(text)
    store.put("room-1", "bad")
    user.run("rollback", "room-1", "--to", text)
    assert store.get("room-1") == "good"


def test_label_of_several_prefixes_needs_one_of_them(user: User, store: Store, api: Client) -> None:
    for prefix in ("game-", "till-"):
        store.put(f"{prefix}1", "good")
        store.snapshot_many(prefix=prefix, label="before-deploy")
        store.put(f"{prefix}1", "later")
    with pytest.raises(lastgood.Conflict, match="--prefix till- or --prefix game-"):
        store.rollback(to="before-deploy")
    assert api.ask("POST", "/v1/rollbacks", {"to": "before-deploy"}).status == 409
    assert "--prefix game-" in user.run("rollback", "@before-deploy", "--dry-run", code=1)
    user.run("rollback", "@before-deploy", "--prefix", "game-")
    assert (store.get("game-1"), store.get("till-1")) == ("good", "later")


def test_long_prefix_is_refused_if_it_may_miss_a_shortened_name(user: User, store: Store) -> None:
    prefix = "d" * 100
    short, shortened = prefix + "a", lastgood.space_name(prefix + "b" * 40)
    moment = damage(store, short)
    assert store.rollback(prefix=prefix, to=moment).changed == 1
    user.run("update", "open", "--prefix", prefix, "--label", "long", "--deadline", "10m")
    user.run("update", "confirm", "long")
    moment = damage(store, short, shortened)
    for command in (["delete"], ["delete", "--dry-run"], ["rollback", moment], ["rollback", moment, "--dry-run"]):
        refusal = user.run(*command, "--prefix", prefix, code=1)
        assert shortened in refusal and store.get(short) == "bad"
    assert shortened in user.run(*suggested(refusal)[0])
    user.run("rollback", "--names", "-", "--to", moment, given=f"{short}\n{shortened}")
    assert store.get(short) == store.get(shortened) == "good"
    undo = store.rollback(prefix=prefix, update="long").undo
    store.rollback(prefix=prefix, to=undo)
    user.run("delete", shortened)
    assert store.delete_many(prefix=prefix).deleted == [short]


def test_python_needs_all_for_an_empty_prefix(store: Store) -> None:
    moment = damage(store, "shop-1")
    calls = [
        partial(store.repair, "fix-all", lambda case: "fixed", since=moment),
        partial(store.rollback, to=moment, dry_run=True),
        partial(store.rollback, to=moment),
        partial(store.guard, label="v2", deadline_s=600),
    ]
    states = []
    for call in calls:
        with pytest.raises(ValueError, match="all=True"):
            call(prefix="")
        call(prefix="", all=True)
        states.append(store.get("shop-1"))
    assert states == ["fixed", "fixed", "good", "good"]
    with pytest.raises(ValueError, match="all=True"):
        store._wrapped.updates.open(prefix="", label="v2", deadline_s=600)


def test_python_refuses_a_bare_number_as_a_moment(store: Store, user: User) -> None:
    room = store.space("room-1", create=True)
    room.put({"gold": 17})
    room.put({"gold": 5})
    snapshot = room.snapshot()
    room.put({"gold": -1})
    for number in (1, "1"):
        for call in (
            room.rollback,
            room.moment,
            room.diff_state,
            lambda at: room.load(at=at),
            lambda to: room.rollback(to, only="gold", dry_run=True),
            lambda to: store.rollback(names=["room-1"], to=to),
            lambda at: store.space("copy", create=True, fork=f"room-1@{at}"),
        ):
            with pytest.raises(lastgood.BadRequest, match=r"'version:1'.*'snapshot:1'"):
                call(number)
    done = room.rollback("version:1")
    assert room.load() == {"gold": 17} and room.load(at="snapshot:1") == {"gold": 5}
    room.rollback(f"snapshot:{done.left_snapshot}")
    assert room.load() == {"gold": -1}

    room.rollback(snapshot, only="gold")
    assert room.load() == store.space("copy", create=True, fork=snapshot).load() == {"gold": 5}
    assert room.export_file(user.folder / "file", snapshot=1).lvc == room.get_snapshot(1).lvc == 2


@pytest.mark.parametrize("options", [[], ["--only", "day"], ["--group-size", "1"]])
def test_prefix_does_not_return_to_an_older_label(user: User, store: Store, options: list[str]) -> None:
    prefix = f"hall{len(''.join(options))}-"
    rooms = [f"{prefix}1", f"{prefix}2"]

    def save(day: str) -> None:
        for name in rooms:
            store.put(name, {"day": day})

    def days() -> set[str]:
        return {store.get(name)["day"] for name in rooms}

    command = "rollback", "--prefix", prefix, "--to", "shared", *options
    save("monday")
    store.snapshot_many(prefix=prefix, label="shared")
    save("corrupt")
    user.run(*command)
    assert days() == {"monday"}
    save("thursday")
    for name in rooms:
        store.space(name).snapshot("shared")
    save("corrupt")
    refusal = user.run(*command, code=1)
    assert "--shared-snapshot" in refusal and "--names" in refusal and rooms[0] in refusal
    assert user.run(*command, "--dry-run", code=1).endswith(refusal)
    with pytest.raises(lastgood.Conflict, match="shared_snapshot=True"):
        store.rollback(prefix=prefix, to="shared")
    assert days() == {"corrupt"}
    user.run("rollback", "--names", "-", "--to", "shared", *options, given="\n".join(rooms))
    assert days() == {"thursday"}
    user.run(*command, "--shared-snapshot")
    assert days() == {"monday"}
