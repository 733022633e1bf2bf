"""Both Python clients raise Incomplete exactly where the command exits with 1, and HTTP reports the same spaces."""

import asyncio
import pickle
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

import lastgood
from lastgood.sync import Store
from tests.system.contract_client import Client
from tests.system.repair_scene import NUMBERS
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    with lastgood.sync.connect(user.endpoints) as store:
        yield store


def damaged_rooms(store: Store) -> str:
    """Returns the prefix of two rooms, `a` and `b`, whose gold was 17 at the label `good` and is now -1."""
    prefix = f"r{next(NUMBERS)}-"
    for gold in (17, -1):
        for name in "ab":
            store.put(prefix + name, {"gold": gold})
        if gold > 0:
            store.snapshot_many(prefix=prefix, label="good")
    return prefix


def with_migrated_room(store: Store, prefix: str) -> dict[str, Any]:
    store.put(f"{prefix}b", {"gold": -1, "migrations_applied": 1})
    return {"to": "@good", "only": "gold"}


def with_new_room(store: Store, prefix: str) -> dict[str, Any]:
    store.put(f"{prefix}c", {"gold": 1})
    return {"to": "@good", "only": "gold"}


def with_room_deleted_before_the_undo(store: Store, prefix: str) -> dict[str, Any]:
    undo = store.rollback(prefix=prefix, to="@good", only="gold").undo
    store.delete(f"{prefix}b")
    return {"to": undo}


def with_group_that_lacks_the_field(store: Store, prefix: str) -> dict[str, Any]:
    store.put(f"{prefix}lobby", {"seats": 4})
    return {"where": "gold < 0", "group_size": 1}


class Row(NamedTuple):
    prepare: Callable[[Store, str], dict[str, Any]]
    skipped: str
    is_complete: bool


ROLLBACKS = [
    Row(with_migrated_room, "b", is_complete=False),
    Row(with_room_deleted_before_the_undo, "b", is_complete=False),
    Row(with_new_room, "c", is_complete=True),
    Row(with_group_that_lacks_the_field, "", is_complete=True),
]


async def roll_back_asynchronously(endpoints: list[str], options: dict[str, Any]) -> lastgood.SpacesRolledBack:
    async with lastgood.connect(endpoints) as store:
        return await store.rollback(**options)


@pytest.mark.parametrize("interface", ["command", "blocking", "asynchronous"])
@pytest.mark.parametrize("row", ROLLBACKS, ids=lambda row: row.prepare.__name__)
def test_rollback_fails_if_it_leaves_damage(user: User, store: Store, api: Client, row: Row, interface: str) -> None:
    prefix = damaged_rooms(store)
    options = {"prefix": prefix, **row.prepare(store, prefix)}
    skipped = [prefix + name for name in row.skipped]
    gold_before = store.get(f"{prefix}a")["gold"]
    assert [*store.rollback(**options, dry_run=True).skipped] == skipped
    if "group_size" not in options:  # only the clients have groups
        response = api.good("POST", "/v1/rollbacks", options | {"dry_run": True})
        assert [*response["skipped"]] == skipped

    def call() -> lastgood.SpacesRolledBack:
        if interface == "blocking":
            return store.rollback(**options)
        return asyncio.run(roll_back_asynchronously(user.endpoints, options))

    if interface == "command":
        words = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        assert [*user.json("rollback", *words, code=int(not row.is_complete))["skipped"]] == skipped
    elif row.is_complete:
        assert [*call().skipped] == skipped
    else:
        with pytest.raises(lastgood.Incomplete, match=f"not rolled back: {skipped[0]}: ") as raised:
            call()
        assert [*pickle.loads(pickle.dumps(raised.value)).result.skipped] == skipped
    assert store.get(f"{prefix}a")["gold"] != gold_before


def test_handle_adopts_the_epoch_of_an_incomplete_rollback(store: Store) -> None:
    room = store.space("ranking", create=True)
    room.put({"ranks": [{"user": 1, "gold": 5}, {"user": 2, "gold": 6}]})
    room.put({"ranks": [{"user": 1, "gold": -1}, {"user": 3, "gold": -1}]})
    with pytest.raises(lastgood.Incomplete) as raised:
        room.rollback("version:1", only="ranks/*/gold")
    assert room.epoch == raised.value.result.epoch
    assert [rank["gold"] for rank in room.load()["ranks"]] == [5, -1]


def restore_gold(record: dict[str, Any]) -> Any:
    return record["before"]


def decline_b(record: dict[str, Any]) -> Any:
    if record["space"].endswith("b"):
        raise lastgood.Leave("under review")
    return record["before"]


async def decline_b_asynchronously(record: dict[str, Any]) -> Any:
    return decline_b(record)


@pytest.mark.parametrize("state_type", [None, dict])
@pytest.mark.parametrize("function", [decline_b, decline_b_asynchronously])
def test_functions_own_leave_raises_nothing(store: Store, function: Any, state_type: Any) -> None:
    prefix = damaged_rooms(store)
    report = store.repair(prefix[:-1], function, type=state_type, prefix=prefix, since="good")
    assert (report.left, report.declined) == ({f"{prefix}b": "under review"}, [f"{prefix}b"])


def test_repair_and_its_undo_fail_if_they_skip_a_space(user: User, store: Store) -> None:
    prefix = damaged_rooms(store)
    name, first, second = prefix[:-1], f"{prefix}a", f"{prefix}b"
    store.put(second, {"gold": "plenty"})
    options = {"type": dict[str, int], "prefix": prefix, "since": "good"}
    assert [*store.repair(name, restore_gold, **options, dry_run=True).left] == [second]
    with pytest.raises(lastgood.Incomplete, match=f"skipped: {second}: ") as raised:
        store.repair(name, restore_gold, **options)
    assert (raised.value.result.changed, raised.value.result.declined) == ([first], [])

    store.put(first, {"gold": 18})
    assert [*store.undo_repair(name, dry_run=True).left] == [first]
    with pytest.raises(lastgood.Incomplete, match=f"skipped: {first}: "):
        store.undo_repair(name)
    assert [*user.json("repair", name, "--undo", code=1)["left"]] == [first]


def test_typed_listing_fails_after_its_last_item(store: Store) -> None:
    prefix = damaged_rooms(store)
    store.space(f"{prefix}empty", create=True)
    store.put(f"{prefix}lobby", {"seats": 4})
    assert len(list(store.states(prefix, where="gold < 0", type=dict[str, int]))) == 2
    store.put(f"{prefix}a", {"gold": "plenty"})
    listing = store.states(prefix, type=dict[str, int])
    assert [next(listing).space, next(listing).space] == [f"{prefix}b", f"{prefix}lobby"]
    with pytest.raises(lastgood.Incomplete, match=f"{prefix}a: ") as raised:
        next(listing)
    assert [*raised.value.result] == [f"{prefix}a"]


def test_typed_listing_fails_for_a_corrupt_state_but_not_for_other_content(store: Store) -> None:
    prefix = damaged_rooms(store)
    store.space(f"{prefix}bytes", create=True).write(0, b"not a state")
    store.snapshot_many(prefix=prefix, label="later")
    for at in (None, "later"):
        assert len(list(store.states(prefix, type=dict, at=at))) == 2
    room = store.space(f"{prefix}a")
    room.write(room.read().index(b"gold"), b"\xc1" * 5)
    with pytest.raises(lastgood.Incomplete, match=f"{prefix}a: "):
        list(store.states(prefix, type=dict))


def test_listing_fails_if_its_prefix_may_miss_a_shortened_name(user: User, store: Store, api: Client) -> None:
    prefix = "e" * 100
    store.put(f"{prefix}a", 1)
    store.snapshot_many(prefix=prefix, label="good")
    commands = [("list", prefix), ("space", "list", "--prefix", prefix), ("snapshot", "list", "--prefix", prefix)]
    listings = store.states, store.spaces, store.snapshots
    for command, listing in zip(commands, listings, strict=True):
        user.run(*command)
        assert len(list(listing(prefix))) == 1

    shortened = lastgood.space_name(prefix + "b" * 40)
    store.put(shortened, 2)
    for command, listing in zip(commands, listings, strict=True):
        output = user.run(*command, code=1)
        assert f"{prefix}a" in output and shortened in output
        items = listing(prefix)
        next(items)
        with pytest.raises(lastgood.Incomplete) as raised:
            next(items)
        assert [*raised.value.result] == [shortened]
    assert "shortened" in api.ask("GET", f"/v1/states?prefix={prefix}").headers["x-lastgood-warning"]
    with pytest.raises(lastgood.Conflict, match=shortened):
        store.repair("long", restore_gold, prefix=prefix, since="good")
    with pytest.raises(lastgood.Conflict, match=shortened):
        store.rollback(prefix=prefix, to="0s ago", group_size=1)
    assert len(list(store.states(prefix[:94]))) == 2
