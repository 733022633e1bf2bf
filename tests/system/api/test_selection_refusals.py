"""Operations whose selection or moment may be unintended are refused, and the advice of each refusal works."""

import re
import shlex
from collections.abc import Iterator
from datetime import timedelta

import pytest

import lastgood
from lastgood.sync import Store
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
