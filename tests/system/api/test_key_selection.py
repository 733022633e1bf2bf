"""A rollback of keys selects the same keys through the command, Python and HTTP."""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import lastgood
from lastgood.sync import Store
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster

GOOD = {"cfg/limit": b"10", "cfg/limit_max": b"100", "cfg/gone": b"1", "cfg/gone_too": b"1"}
BAD = {"cfg/limit": b"0", "cfg/limit_max": b"500", "cfg/new": b"1", "cfg/newer": b"1"}
SELECTIONS = [  # the name, `recurse`, and the keys that change, or None for a refusal
    ("cfg/limit", False, {"cfg/limit"}),
    ("cfg/new", False, {"cfg/new"}),
    ("cfg/gone", False, {"cfg/gone"}),
    ("cfg/limit", True, {"cfg/limit", "cfg/limit_max"}),
    ("cfg/", False, {*GOOD, *BAD}),
    ("cfg", False, None),
    ("cfg", True, {*GOOD, *BAD}),
]


class Request(NamedTuple):
    name: str
    recurse: bool
    undo: bool
    dry_run: bool
    moment: int | str  # an index or a time


type Interface = Callable[[User, Store, Request], int | str]  # returns the number of keys, or the error message


def through_command(user: User, store: Store, request: Request) -> int | str:
    option = [] if isinstance(request.moment, str) else ["--undo" if request.undo else "--to"]
    flags = ["--recurse"] * request.recurse + ["--dry-run"] * request.dry_run
    result = user.invoke("kv", "rollback", request.name, *option, str(request.moment), *flags, "--json")
    return result.output if result.exit_code else int(json.loads(result.stdout)["keys"])


def through_python(user: User, store: Store, request: Request) -> int | str:
    method = getattr(store.kv, ("undo" if request.undo else "rollback") + "_dry_run" * request.dry_run)
    try:
        return int(method(request.name, request.moment, recurse=request.recurse).keys)
    except lastgood.BadRequest as error:
        return str(error)


def post(user: User, body: dict[str, object]) -> int | str:
    reply = Client({"node": user.endpoints[0]}).ask("POST", "/v1/keys/rollback", body)
    return str(reply.body["detail"]) if reply.status == 400 else int(reply.body["keys"])


def through_http(user: User, store: Store, request: Request) -> int | str:
    selector = "prefix" if request.recurse or request.name.endswith("/") else "key"
    moment = {"at" if isinstance(request.moment, str) else "index": request.moment}
    return post(user, {selector: request.name, "undo": request.undo, "dry_run": request.dry_run, **moment})


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    with lastgood.sync.connect(user.endpoints) as store:
        yield store


def write(store: Store, values: dict[str, bytes]) -> int:
    """Replaces all keys in one change, and returns its index."""
    steps = [lastgood.KeyStep("set", key, value) for key, value in values.items()]
    return store.kv.txn([lastgood.KeyStep("delete-tree", "cfg/"), *steps]).index


def read(store: Store) -> dict[str, bytes]:
    return {entry.key: entry.value for entry in store.kv.list("cfg/").entries}


@pytest.mark.parametrize("interface", [through_command, through_python, through_http])
@pytest.mark.parametrize("target", ["index", "time", "undo"])
def test_name_selects_one_key_unless_it_is_marked_as_a_prefix(
    user: User, store: Store, interface: Interface, target: str
) -> None:
    for name, recurse, changed_keys in SELECTIONS:
        good_index = write(store, GOOD)
        good_time = store.moment_text(timedelta())
        while store.moment_text(timedelta()) == good_time:
            pass
        moments: dict[str, int | str] = {"index": good_index, "time": good_time, "undo": write(store, BAD)}
        for dry_run in (True, False):
            assert read(store) == BAD
            outcome = interface(user, store, Request(name, recurse, target == "undo", dry_run, moments[target]))
            assert "--recurse" in str(outcome) if changed_keys is None else outcome == len(changed_keys), name
        values = {key: (GOOD if key in (changed_keys or ()) else BAD).get(key) for key in GOOD | BAD}
        assert read(store) == {key: value for key, value in values.items() if value is not None}


@pytest.mark.parametrize("selection", [["cfg/limit"], ["cfg/limit", "--recurse"], ["cfg", "--recurse"]])
def test_printed_undo_reverses_the_whole_rollback(user: User, store: Store, selection: list[str]) -> None:
    good_index = write(store, GOOD)
    write(store, BAD)
    output = user.run("kv", "rollback", *selection, "--to", good_index)
    assert read(store) != BAD
    user.run(*shlex.split(output.partition("undo it: lastgood ")[2]))
    assert read(store) == BAD


def test_previous_feature_level_rolls_back_one_key_only_if_no_longer_one_has_changed(started: Any) -> None:
    with lastgood.sync.connect(started(settings={"level_max": 13}).endpoints) as store:
        good_index = write(store, GOOD)
        write(store, BAD)
        for roll_back in (store.kv.rollback, store.kv.rollback_dry_run):
            with pytest.raises(lastgood.Conflict, match="feature level 14"):
                roll_back("cfg/limit", good_index)
        assert store.kv.rollback("cfg/limit_max", good_index).keys == 1
        assert read(store) == BAD | {"cfg/limit_max": b"100"}


def test_previous_feature_level_names_the_command_that_restores_one_key(started: Any, tmp_path: Path) -> None:
    user = User(started(settings={"level_max": 13}), tmp_path)
    with lastgood.sync.connect(user.endpoints) as store:
        good_index = write(store, GOOD | {"cfg/gone": b"-1 isn't much"})
        write(store, BAD)
        for key in ("cfg/limit", "cfg/new", "cfg/gone"):
            refusal = user.run("kv", "rollback", key, "--to", good_index, code=1)
            user.run(*shlex.split(re.findall(r"`lastgood (kv .*?)`", refusal)[0]))
            assert store.kv.rollback(key, good_index).keys == 0
        assert read(store) == {
            "cfg/limit": b"10", "cfg/limit_max": b"500", "cfg/newer": b"1", "cfg/gone": b"-1 isn't much"
        }  # fmt: skip


def test_unknown_name_without_longer_changes_is_no_error(store: Store) -> None:
    assert store.kv.rollback("cfg/lim", write(store, GOOD)).keys == 0


@pytest.mark.parametrize("selection", [{}, {"key": ""}, {"key": "cfg/limit", "prefix": "cfg/"}])
def test_http_needs_either_a_key_or_a_prefix(user: User, store: Store, selection: dict[str, str]) -> None:
    good_index = write(store, GOOD)
    write(store, BAD)
    assert "key" in str(post(user, {**selection, "index": good_index}))
    assert read(store) == BAD
