"""A selective rollback or a repair skips what it might get wrong, and the advice of each reason works."""

import re
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest

import lastgood
from lastgood.sync import Store
from tests.system.repair_scene import now
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    with lastgood.sync.connect(user.endpoints) as store:
        yield store


def run_refused(user: User, *command: str) -> str:
    """Runs a command and its dry run, which must both exit with status 1 and skip the same spaces."""
    outputs = [user.run(*command, *dry_run, code=1) for dry_run in (["--dry-run"], [])]
    preview, result = (re.findall(r"^(?:not rolled back:|skipped) .*", output, re.M) for output in outputs)
    assert preview == result
    return "\n".join(result)


def ranks(*pairs: tuple[int, int]) -> dict[str, Any]:
    return {"ranks": [{"user": user, "gold": gold} for user, gold in pairs]}


def test_item_without_an_id_is_skipped_if_its_other_fields_differ(user: User, store: Store) -> None:
    store.put("board-sorted", ranks((102, 50), (101, 0)))  # at the position that it has now, but long ago
    store.put("board-sorted", ranks((101, 900), (102, 50)))
    store.put("board-sorted", ranks((102, 50), (101, -1)))
    for name, first in (("board-still", (101, 900)), ("board-renamed", (7, 900))):
        store.put(name, ranks(first, (102, 50)))
        store.put(name, ranks((101, -1), (102, 51)))
    selection = "--where", "ranks/*/gold < 0", "--only", "ranks/*/gold"
    skipped = run_refused(user, "rollback", "--prefix", "board-", *selection)
    assert "board-sorted: ranks/1 (" in skipped and "put its index in place of * in both --where" in skipped
    assert store.get("board-sorted") == ranks((102, 50), (101, -1))
    assert store.get("board-still") == ranks((101, 900), (102, 51))
    user.run("rollback", "board-renamed", "--where", "ranks/0/gold < 0", "--only", "ranks/0/gold")
    assert store.get("board-renamed") == ranks((101, 900), (102, 51))


@pytest.mark.parametrize(
    ("good", "bad", "path", "is_restored"),
    [
        ([{"gold": 1}], [{"gold": -1}], "items/*/gold", True),
        ([{"gold": 1}, {"gold": 2}], [{"gold": 1}, {"gold": -2}], "items/*/gold", False),
        ([1, 2], [-1, -2], "items/*", True),
        ([[1, 2], [3, 4]], [[-1, 2], [3, -4]], "items/*/*", True),
        ([{"bag": {"x": 1, "gold": 1}}, None], [{"bag": {"x": 1, "gold": -1}}, None], "items/*/bag/gold", True),
        ([{"x": 1, "bag": [1]}, {"x": 2}], [{"x": 1, "bag": [-1]}, {"x": 2}], "items/*/bag/*", True),
        ([{"x": 1, "gold": 1}, {"x": 2}], [{"x": 1, "gold": -1}, {"x": 2}], "items/*", False),
    ],
    ids=["one item", "no other field", "numbers", "grid", "nested field", "nested list", "whole objects"],
)
def test_what_a_position_identifies(store: Store, good: Any, bad: Any, path: str, is_restored: bool) -> None:
    store.put("positions", {"items": good})
    moment = now(store)
    store.put("positions", {"items": bad})
    with nullcontext() if is_restored else pytest.raises(lastgood.Incomplete):
        assert not store.rollback(names=["positions"], to=moment, only=path).without
    assert store.get("positions")["items"] == (good if is_restored else bad)


@pytest.mark.parametrize(
    ("old_seats", "new_seats", "is_restored"),
    [
        ([(1, 7, 0), (2, 8, 0)], [(1, 7, 10), (2, 8, 20)], True),
        ([(1, 7, 0), None, (3, 8, 0)], [(1, 7, 10), None, (3, 8, 20)], True),
        ([(1, 7, 0), (2, 8, 0)], [(1, 8, 10), (2, 7, 20)], False),
        ([(1, 7, 0), (2, 8, 0), (3, None, 0)], [(1, 8, 0), (2, 7, 0), (3, None, 5)], False),
        ([(1, {"name": "ann"}, 0), (2, {"name": "bob"}, 0)], [(1, {"name": "bob"}, 0), (2, {"name": "ann"}, 0)], False),
        ([(1, 7, 0), (2, 8, 0)], [(1, 99, 0), (2, 8, 5)], False),
        ([(1, 7, 0), None], [(1, 99, 0), None], False),
        ([(0, "oil", 0), (1, "oil", 0), (2, "axe", 0)], [(0, "axe", 0), (1, "oil", 5), (2, "oil", 0)], False),
        ([(1, 1, 0), (1, 1, 0)], [(1, 1, 10), (1, 1, 20)], False),
        ([(True, 1, 0), (False, 1, 0)], [(True, 1, 10), (False, 1, 20)], False),
    ],
    ids=[
        *("numbered", "empty seat", "users have moved", "moved beside no user", "nested users", "new user"),
        *("new user alone", "sorted slots", "not unique", "booleans"),
    ],
)
def test_unique_integers_confirm_positions(store: Store, old_seats: Any, new_seats: Any, is_restored: bool) -> None:
    def table(seats: Any, chips: int) -> dict[str, Any]:
        return {
            "seats": [seat and dict(zip(("seat", "user", "bet"), seat, strict=True), chips=chips) for seat in seats]
        }

    store.delete("table")
    store.put("table", table(old_seats, 900))
    store.put("table", table(new_seats, -1))
    with nullcontext() if is_restored else pytest.raises(lastgood.Incomplete):
        store.rollback(names=["table"], where="seats/*/chips < 0", only="seats/*/chips")
    assert store.get("table") == table(new_seats, 900 if is_restored else -1)


def test_undo_trusts_positions(user: User, store: Store) -> None:
    store.put("undone-board", ranks((101, 900), (102, 50)))
    store.put("undone-board", ranks((101, -1), (102, 50)))
    undo = store.rollback(names=["undone-board"], where="ranks/*/gold < 0", only="ranks/*/gold").undo
    store.put("undone-board", ranks((7, 900), (102, 50)))
    user.run("rollback", undo)
    assert store.get("undone-board") == ranks((7, -1), (102, 50))


def test_field_is_rolled_back_across_a_migration_only_on_request(user: User, store: Store) -> None:
    for name, count in (("farm-migrated", 1), ("farm-other", 0)):
        store.put(name, {"money": 500, "migrations_applied": 0})
        store.put(name, {"money": -1, "migrations_applied": count})
    command = "rollback", "--prefix", "farm-", "--where", "money < 0", "--only", "money"
    assert re.fullmatch(r"not rolled back: farm-migrated: .*--across-migrations.*", run_refused(user, *command))
    assert [row.state["money"] for row in store.states("farm-")] == [-1, 500]
    result = user.json(*command, "--across-migrations")
    assert store.get("farm-migrated")["money"] == 500 and "crosses a migration" in result["notice"]
    store.put("farm-migrated", {"money": 500, "migrations_applied": 2})
    user.run("rollback", result["undo"])
    assert store.get("farm-migrated") == {"money": -1, "migrations_applied": 2}
    farm = store.space("farm-migrated")
    with pytest.raises(lastgood.Conflict, match="across_migrations"):
        farm.rollback("version:1", only="money")
    farm.rollback("version:1", only="money", across_migrations=True)
    assert farm.load()["money"] == 500


def test_spaces_are_reported_if_their_repair_was_undone_within_the_period(user: User, store: Store) -> None:
    for name in ("vault-1", "vault-2", "vault-other"):
        store.put(name, {"gold": 100})
    since = now(store)
    with lastgood.sync.connect(user.endpoints, program="game 2") as faulty_store:
        for name in ("vault-1", "vault-2"):
            faulty_store.put(name, {"gold": -100})
    store.put("vault-other", {"gold": -100})
    until = now(store)
    store.repair("vaults", lambda _: {"gold": 7}, prefix="vault-", since=since, until=until)
    store.undo_repair("vaults")
    command = "rollback", "--where", "gold < 0", "--only", "gold", "--since", since
    skipped = run_refused(user, *command, "--prefix", "vault-", "--by", "game 2", "--until", now(store))
    assert re.findall(r"vault-\w+", skipped) == ["vault-1", "vault-2"]
    assert "omit --by" in skipped and "`lastgood log` shows for version:3" in skipped
    user.run(*command, "--prefix", "vault-1")
    user.run(*command, "--prefix", "vault-2", "--by", "game 2", "--until", until)
    assert [row.state["gold"] for row in store.states("vault-")] == [7, 100, -100]


def test_space_is_reported_without_a_period_if_its_repair_was_undone(user: User, store: Store) -> None:
    with lastgood.sync.connect(user.endpoints, program="game 3") as faulty_store:
        faulty_store.put("safe-unrelated", {"gold": 100})
        store.put("safe-1", {"gold": 100})
        faulty_store.put("safe-1", {"gold": -100})
    store.put("safe-unrelated", {"gold": -100})
    store.repair("safes", lambda _: {"gold": 7}, names=["safe-1"], since="version:1")
    store.undo_repair("safes")
    command = "rollback", "--prefix", "safe-", "--where", "gold < 0", "--only", "gold"
    assert re.findall(r"safe-\w+", run_refused(user, *command, "--by", "game 3")) == ["safe-1"]
    user.run(*command, "--by", "game 4")
    user.run(*command)
    assert store.get("safe-1") == {"gold": 7}


@pytest.mark.parametrize("has_end", [False, True])
def test_repair_under_a_used_name_gives_the_moments_for_resuming(user: User, store: Store, has_end: bool) -> None:
    name = f"overpaid-{has_end}"
    store.put(name, 0)
    since = now(store)
    store.put(name, 100)
    command = "--prefix", name, "--run", f"""sed -u 's/.*/{{"space": "{name}", "now": 10}}/'"""
    user.run("repair", name, *command, "--since", since, *(["--until", now(store)] if has_end else []))
    second_since = now(store)
    store.put(name, 410)
    skipped = run_refused(user, "repair", name, *command, "--since", second_since)
    (moments,) = re.findall(r"use (--since .*)\. Use a new name only for another incident", skipped)
    assert "1 repaired by an earlier run" in user.run("repair", name, *command, *moments.split())
    assert store.get(name) == 410
    user.run("repair", f"{name}-2", *command, "--since", second_since)
    assert store.get(name) == 10


def test_withheld_value_is_named_and_fails_the_command_among_many_new_spaces(user: User, store: Store) -> None:
    store.put("hall-old", {"gold": 17, "migrations_applied": 1})
    moment = now(store)
    store.put("hall-old", {"gold": -1, "migrations_applied": 2})
    for number in range(30):
        store.put(f"hall-{number}", {"gold": 1})
    command = "rollback", "--prefix", "hall-", "--to", moment, "--only", "gold"
    for options in ([], ["--group-size", "10"]):
        assert "might be wrong: hall-old" in user.run(*command, *options, code=1)
    with pytest.raises(lastgood.Incomplete, match="not rolled back: hall-old: ") as raised:
        store.rollback(prefix="hall-", to=moment, only="gold")
    assert raised.value.result.skipped_counts == {"created_later": 30, "other_migrations": 1}
