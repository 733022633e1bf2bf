"""What a load hid stays with its object or that object's successor, or the save raises an error."""

import copy  # noqa: F401 (the code of the tests uses it)
from dataclasses import asdict, astuple, dataclass, field, make_dataclass, replace
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import lastgood
from lastgood import MissingBase, Unsavable
from lastgood.encoding.codecs.anything import pack_anything, pack_json_text, unpack_anything
from lastgood.encoding.preserving.origins import OriginTracer
from lastgood.encoding.preserving.rebuilding import Rebuilder
from lastgood.encoding.preserving.unseen import find_unseen
from tests.unit.sdk.encoding.preserving.attempts import as_json, change, trade


@dataclass(frozen=True)
class Wallet:
    gold: int


@dataclass(frozen=True)
class Guest:
    name: str
    wallet: Wallet
    status: str = "seated"


@dataclass(frozen=True)
class Unit:
    id: int
    x: int


@dataclass
class Line:
    text: str
    likes: int = 0


@dataclass
class Table:
    guest: Guest | None = None
    leader: Unit | None = None
    units: list[Unit] = field(default_factory=list)
    seats: dict[int, Wallet] = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)
    pinned: list[Line] = field(default_factory=list)


GUEST = {"name": "Ann", "wallet": {"gold": 1, "gems": 500}, "status": "seated"}
UNITS = [{"id": number, "x": 0, "y": number} for number in range(3)]
LINES = [{"text": text, "likes": 0, "by": text[0]} for text in ("one", "two", "six")]
TABLE = {
    "guest": GUEST,
    "leader": {"id": 7, "x": 0, "y": 7},
    "units": UNITS,
    "seats": {4: {"gold": 1, "gems": 4}},
    "lines": LINES,
    "pinned": [],
    "chat": "private",
}


@pytest.fixture(autouse=True)
def identify_cluster(cluster: Any) -> None:
    """The result of `get` belongs to a space only if the cluster has an ID."""
    cluster.identity = ["aa 0 aa games"]


def by_change(stored: Any, function: Any) -> Any:
    return change(stored, Table, function)


def by_save(stored: Any, function: Any, kind: Any = Table) -> Any:
    state = unpack_anything(stored, kind)
    unseen = find_unseen("p0", kind, stored, state)
    function(state)
    return pack_anything(state) if unseen is None else unseen.pack(state, None)[0]


def by_dump(stored: Any, function: Any) -> Any:
    table = unpack_anything(stored, Table)
    unseen = find_unseen("p0", Table, stored, table)
    function(table)
    return unseen.pack(asdict(table), None, table)[0]


def running(code: str) -> Any:
    return lambda table: exec(code, globals() | {"table": table})


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("way", [by_change, by_save, by_dump])
@pytest.mark.parametrize(
    ("code", "changes"),
    [
        ("table.guest = Guest('Ann', Wallet(2))", {"guest": GUEST | {"wallet": {"gold": 2, "gems": 500}}}),
        ("table.guest = replace(table.guest, name='Anne')", {"guest": GUEST | {"name": "Anne"}}),
        ("table.guest = None", {"guest": None}),
        ("table.leader = Unit(7, 1)", {"leader": {"id": 7, "x": 1, "y": 7}}),
        ("table.seats[4] = Wallet(2)", {"seats": {4: {"gold": 2, "gems": 4}}}),
        ("table.seats = {5: Wallet(1)}", {"seats": {5: {"gold": 1}}}),
        ("table.units = [Unit(2, 1), Unit(0, 1)]", {"units": [UNITS[2] | {"x": 1}, UNITS[0] | {"x": 1}]}),
        ("table.pinned.append(copy.copy(table.lines.pop()))", {"lines": LINES[:2], "pinned": LINES[2:]}),
    ],
)
def test_successor_inherits_the_fields(pack: Any, way: Any, code: str, changes: Any) -> None:
    saved = unpack_anything(way(pack(TABLE), running(code)))
    assert msgspec.to_builtins(saved, str_keys=True) == msgspec.to_builtins(TABLE | changes, str_keys=True)


@pytest.mark.parametrize("way", [by_change, by_save, by_dump])
@pytest.mark.parametrize(
    ("code", "path"),
    [
        ("table.guest = Guest('Bob', Wallet(1))", "guest/wallet"),
        ("table.leader = Unit(8, 0)", "leader"),
        ("table.units[1] = Unit(8, 0)", "units/1"),
        ("table.lines = [Line('new')]", "lines/0"),
        ("table.leader = None; table.units.append(Unit(7, 1))", "leader"),
    ],
)
def test_stranger_in_the_place_of_an_object_with_fields_is_refused(way: Any, code: str, path: str) -> None:
    with pytest.raises(Unsavable) as refusal:
        way(pack_anything(TABLE), running(code))
    assert refusal.value.path == f"p0/{path}"


def test_id_does_not_identify_a_part_of_a_removed_object() -> None:
    def change_owner(tables: dict[str, Table]) -> None:
        del tables["ann"]
        tables["bob"] = Table(leader=Unit(7, 0))

    saved = change(pack_anything({"ann": TABLE}), dict[str, Table], change_owner)
    assert unpack_anything(saved)["bob"]["leader"] == {"id": 7, "x": 0}


@pytest.mark.parametrize("item_id", [1, "1"])
@pytest.mark.parametrize("name", ["potion", "sword"])
def test_equal_id_in_another_space_passes_nothing_on(item_id: Any, name: str) -> None:
    item = make_dataclass("Item", [("id", type(item_id)), ("name", str)])

    def remove_and_add(ann: list[Any], bob: list[Any]) -> None:
        ann.pop()
        bob.append(item(item_id, name))

    stored = [pack_anything([{"id": item_id, "name": "sword", "bound_to": "ann"}]), pack_anything([])]
    if name == "sword":
        with pytest.raises(Unsavable, match=r"'bound_to'.*Move the loaded object"):
            trade(stored, [list[item]] * 2, remove_and_add)
    else:
        assert unpack_anything(trade(stored, [list[item]] * 2, remove_and_add)[1]) == [{"id": item_id, "name": name}]


def test_object_can_be_moved_and_then_replaced() -> None:
    moved = by_save(pack_anything(TABLE), running("table.leader = table.units.pop()"))
    saved = by_save(moved, running("table.leader = replace(table.leader, x=1)"))
    assert unpack_anything(saved)["leader"] == UNITS[2] | {"x": 1}


def test_value_that_several_objects_share_identifies_none() -> None:
    def like_and_reverse(table: Table) -> None:
        table.lines = [replace(line, likes=1) for line in reversed(table.lines)]

    line = make_dataclass("Line", [("topic", str), ("text", str), ("likes", int)])
    kind = make_dataclass("Table", [("lines", list[line])])
    stored = pack_anything({"lines": [{"topic": "news"} | row for row in LINES]})
    table = unpack_anything(stored, kind)
    for item in table.lines:
        item.topic = table.lines[0].topic
    unseen = find_unseen("p0", kind, stored, table)
    like_and_reverse(table)
    assert [row["by"] for row in unpack_anything(unseen.pack(table, None)[0])["lines"]] == ["s", "t", "o"]


async def test_new_state_inherits_nothing_without_a_base(room: lastgood.Space) -> None:
    await room.save(dict(TABLE))
    await room.load(Table)
    with pytest.raises(MissingBase):
        await room.save(Table())
    await room.put(Table())
    assert await room.load() == asdict(Table())


async def test_autosave_of_a_dump_follows_a_capped_list(room: lastgood.Space) -> None:
    await room.save({"lines": LINES})
    table = await room.load(Table)
    expected = LINES
    for number in range(5):
        table.lines = [*table.lines[1:], Line(f"line {number}")]
        expected = [*expected[1:], asdict(table.lines[-1])]
        await room.save(asdict(table), base=table)
        assert (await room.store.get(room.name))["lines"] == expected


@pytest.mark.parametrize("is_exact", [False, True])
@pytest.mark.parametrize("is_copied", [False, True])
async def test_saved_dump_is_the_next_base(room: lastgood.Space, is_exact: bool, is_copied: bool) -> None:
    await room.save(dict(TABLE))
    table = await room.load(Table)
    dump = asdict(table) | ({} if is_exact else {"seats": {}})
    await room.save(dump, base=table)
    table.lines.clear()  # the dump no longer depends on the state
    guest = {"name": "Bob", "wallet": {"gold": 1}, "status": "seated"}
    for changes in ({"guest": None, "seats": {}}, {"guest": guest, "seats": {4: {"gold": 1}}}):
        base, dump = dump, dict(dump) if is_copied else dump
        dump |= changes
        await room.save(dump, base=base)
        assert await room.store.get(room.name) == TABLE | changes


async def test_key_that_a_dump_has_added_can_be_deleted(room: lastgood.Space) -> None:
    await room.save(dict(TABLE))
    table = await room.load(Table)
    await room.save(dump := asdict(table) | {"note": 1}, base=table)
    del dump["note"]
    await room.save(dump)
    assert await room.load() == TABLE


async def test_saved_dump_that_no_longer_fits_the_class_must_be_loaded_again(room: lastgood.Space) -> None:
    await room.save(dict(TABLE))
    table = await room.load(Table)
    await room.save(dump := asdict(table) | {"pinned": 0}, base=table)
    with pytest.raises(lastgood.Incompatible, match="load the state again"):
        await room.save(dump)
    await room.save(await room.load())
    assert await room.load() == TABLE | {"pinned": 0}


async def test_saved_object_of_another_class_is_the_next_base(room: lastgood.Space) -> None:
    await room.save(dict(TABLE))
    table = await room.load(Table)
    converted = make_dataclass("NewTable", [], bases=(Table,))(**vars(table))
    await room.save(converted, base=table)
    for seats in ({}, {4: Wallet(1)}):
        converted.seats = seats
        await room.save(converted)
    assert await room.load() == TABLE | {"seats": {4: {"gold": 1}}}


async def test_dumps_of_the_items_of_a_loaded_list_keep_their_fields(room: lastgood.Space) -> None:
    await room.save(list(LINES))
    lines = await room.load(list[Line])
    lines[0].likes = 1
    await room.save([asdict(line) for line in reversed(lines)], base=lines)
    assert await room.load() == [LINES[2], LINES[1], LINES[0] | {"likes": 1}]


async def test_dump_must_have_the_stored_names(room: lastgood.Space) -> None:
    item = msgspec.defstruct("Item", [("use_count", int)], rename="camel")
    await room.save({"allItems": [{"useCount": 1, "rune": number} for number in range(2)]})
    bag = await room.load(msgspec.defstruct("Bag", [("all_items", list[item])], rename="camel"))
    with pytest.raises(Unsavable, match="allItems"):
        await room.save({"all_items": [*map(msgspec.structs.asdict, bag.all_items)]}, base=bag)
    await room.save(msgspec.to_builtins(bag), base=bag)
    (items,) = (await room.load()).values()
    assert [row["rune"] for row in items] == [0, 1]


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        ("table.seats[4] = Wallet(2)", {"seats": {4: {"gold": 2, "gems": 4}}}),
        ("table.lines.reverse(); table.lines.pop()", {"lines": LINES[:0:-1]}),
        ("table.pinned.append(table.lines.pop())", {"lines": LINES[:2], "pinned": LINES[2:]}),
        ("table.lines[0].likes = 1", None),
        ("table.lines[0].likes = 1; table.lines.reverse()", None),
        ("table.lines[0].likes = 1; table.pinned.append(table.lines.pop(0))", None),
        ("table.guest = Guest('Bob', Wallet(1))", None),
    ],
)
async def test_result_of_get_is_matched_by_field_key_or_equal_item(
    room: lastgood.Space, code: str, changes: Any
) -> None:
    await room.save(dict(TABLE))
    table = await room.store.get(room.name, Table)
    running(code)(table)
    if changes is None:
        with pytest.raises(Unsavable, match=r"Modify the object that load\(\) returns"):
            await room.save(table)
    else:
        await room.save(table)
    assert await room.load() == TABLE | (changes or {})


@dataclass
class Player:
    name: str
    team: str
    wallet: Wallet


def player_row(name: str, gold: int) -> dict[str, Any]:
    return {"name": name, "team": "red", "wallet": {"gold": gold, "gems": name}}


@pytest.mark.parametrize(
    "code",
    [
        "table[1] = table.pop(2)",
        "table[1] = table.pop(2); table[1].wallet = Wallet(7)",
        "table[1], table[2] = table[2], table[1]",
        "table[1].wallet, table[2].wallet = table[2].wallet, table[1].wallet",
    ],
)
async def test_object_that_may_have_come_from_another_key_is_refused_after_get(room: lastgood.Space, code: str) -> None:
    await room.save({1: player_row("Ann", 1), 2: player_row("Bob", 2)})
    ranks = await room.store.get(room.name, dict[int, Player])
    running(code)(ranks)
    with pytest.raises(Unsavable, match=r"Modify the object that load\(\) returns"):
        await room.save(ranks)


@pytest.mark.parametrize(("gems", "golds"), [((10, 20), (2, 2)), ((10, 20), (3, 4)), ((10, 10), (2, 1))])
async def test_key_decides_after_get_if_no_other_object_can_be_meant(
    room: lastgood.Space, gems: Any, golds: Any
) -> None:
    await room.save({key: {"gold": key + 1, "gems": gems[key]} for key in range(2)})
    wallets = await room.store.get(room.name, dict[int, Wallet])
    wallets.update(enumerate(map(Wallet, golds)))
    await room.save(wallets)
    assert await room.load() == {key: {"gold": golds[key], "gems": gems[key]} for key in range(2)}


async def test_removal_of_one_of_two_equal_items_is_refused_after_get(room: lastgood.Space) -> None:
    await room.save({"lines": [LINES[0], LINES[0] | {"by": "x"}]})
    table = await room.store.get(room.name, Table)
    del table.lines[0]
    with pytest.raises(Unsavable, match="'by'"):
        await room.save(table)


@pytest.mark.parametrize(
    "convert",
    [
        astuple,
        lambda table: asdict(table) | {"leader": astuple(table.leader)},
        lambda table: asdict(table) | {"lines": [line.text for line in table.lines]},
        lambda table: asdict(table) | {"lines": "one two six"},
        lambda table: make_dataclass("NewTable", [("chat", str, "")])(),
    ],
)
async def test_conversion_that_would_lose_a_field_is_refused(room: lastgood.Space, convert: Any) -> None:
    await room.save(dict(TABLE))
    table = await room.load(Table)
    with pytest.raises(Unsavable, match="has the undeclared field"):
        await room.save(convert(table), base=table)


async def test_long_number_keeps_its_digits_after_get(room: lastgood.Space) -> None:
    await room.save(pack_json_text(b'{"rates":[0.1,0.10000000000000000001],"turn":1}'))
    state = await room.store.get(room.name)
    state["turn"] = 2
    await room.save(state)
    assert (await room.load(lastgood.Memento)).payload == b'{"rates":[0.1,0.10000000000000000001],"turn":2}'


@pytest.mark.parametrize("pack", [pack_anything, as_json])
async def test_nested_fields_are_preserved_without_a_walk_of_each_object(room: lastgood.Space, pack: Any) -> None:
    await room.save(pack(TABLE))
    with patch.object(OriginTracer, "trace") as trace, patch.object(Rebuilder, "rebuild") as rebuild:
        table = await room.load(Table)
        for x in (1, 2):
            table.units = [replace(table.units[0], x=x), *table.units[1:-1]]
            await room.save(table)
        await room.save(msgspec.to_builtins(table), base=table)
    assert (trace.call_count, rebuild.call_count) == (0, 0)
    assert (await room.load())["units"] == [UNITS[0] | {"x": 2}]
