"""A save of a loaded state preserves undeclared fields and the digits of long numbers."""

import asyncio
import copy
import dataclasses
import gc
import json
import tracemalloc
import weakref
from dataclasses import dataclass, field, replace
from datetime import date
from typing import Any, Literal, NamedTuple, TypedDict
from unittest.mock import patch
from uuid import UUID, uuid4

import msgspec
import pytest

pytest.importorskip("pydantic")
from pydantic import AliasChoices, AliasPath, BaseModel, Field, computed_field, field_validator, model_validator

import lastgood
from lastgood import Incompatible, JsonCodec, Memento, StructCodec, Unsavable
from lastgood.encoding.codecs.anything import pack_anything, pack_json_text
from lastgood.encoding.preserving.origins import OriginTracer
from lastgood.encoding.preserving.outlines import may_have_undeclared
from lastgood.encoding.preserving.rebuilding import Rebuilder
from tests.unit.sdk.encoding.preserving.attempts import as_json


@dataclass
class Item:
    name: str
    count: int = 1


@dataclass
class Player:
    gold: int
    items: list[Item] = field(default_factory=list)


class ItemModel(BaseModel):
    name: str
    count: int = 1


class PlayerModel(BaseModel):
    gold: int
    items: list[ItemModel] = []


@dataclass(frozen=True)
class Position:
    x: int


@dataclass(frozen=True)
class Piece:
    position: Position


AXE = {"name": "axe", "count": 1, "rune": "fire"}
BOW = {"name": "bow", "count": 1, "rune": "ice"}
STORED = {"gold": 1, "gems": 500, "items": [AXE, BOW]}
LONG_NUMBER = b"12.345678901234567891"


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("kind", [Player, PlayerModel])
async def test_undeclared_fields_stay_with_their_objects(room: lastgood.Space, kind: Any, pack: Any) -> None:
    await room.save(pack(STORED))
    player = await room.load(kind)
    for gold, items in ((2, [BOW, AXE]), (3, [AXE, BOW])):
        player.gold = gold
        player.items.reverse()
        await room.save(player)
        assert await room.store.get(room.name) == {"gold": gold, "gems": 500, "items": items}


@dataclass
class Purse:
    gold: int


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("kind", [Player, PlayerModel])
@pytest.mark.parametrize("detour", ["untyped load", "load of another class", "new handle"])
async def test_copy_keeps_fields_if_its_load_is_not_the_last_of_the_handle(
    room: lastgood.Space, kind: Any, pack: Any, detour: str
) -> None:
    await room.save(pack(STORED))
    player = await room.load(kind)
    for gold in (2, 3):
        if detour == "new handle":
            room = await room.store.space(room.name)
        else:
            await room.load(None if detour == "untyped load" else Purse)
        await room.save(successor := copy.replace(player, gold=gold), base=player)
        player = successor
        assert await room.store.get(room.name) == STORED | {"gold": gold}


async def test_modified_items_of_a_copy_keep_fields_after_an_untyped_load(room: lastgood.Space) -> None:
    await room.save(STORED)
    player = await room.load(Player)
    await room.load()
    player.items[0].name = "adze"
    await room.save(replace(player, items=player.items[::-1]), base=player)
    assert await room.store.get(room.name) == STORED | {"items": [BOW, AXE | {"name": "adze"}]}


async def test_copy_is_saved_through_a_new_handle_as_it_was_at_the_call(room: lastgood.Space) -> None:
    await room.save(STORED)
    player = await room.load(Player)
    saving = asyncio.create_task((await room.store.space(room.name)).save(replace(player), base=player))
    await asyncio.sleep(0)
    player.items.clear()
    await saving
    assert await room.store.get(room.name) == STORED


async def test_fields_stay_in_a_copy_and_through_another_handle(room: lastgood.Space) -> None:
    await room.save(STORED)
    loaded = await room.load(Player)
    await room.save(player := replace(loaded, gold=2), base=loaded)
    player.gold += 1
    await (await room.store.space(room.name)).save(player)
    assert await room.store.get(room.name) == STORED | {"gold": 3}


async def test_fields_of_a_removed_object_never_return(room: lastgood.Space) -> None:
    await room.save(STORED)
    player = await room.load(Player)
    player.items.pop()
    await room.save(player)
    player.items.append(Item("bow"))
    await room.save(player)
    assert (await room.load())["items"] == [AXE, {"name": "bow", "count": 1}]


async def test_replaced_frozen_object_keeps_its_fields(room: lastgood.Space) -> None:
    await room.save({"position": {"x": 1, "y": 2}, "color": "red"})
    piece = await room.load(Piece)
    await room.save(replace(piece, position=Position(5)), base=piece)
    assert await room.load() == {"position": {"x": 5, "y": 2}, "color": "red"}


async def test_load_accepts_merged_objects_but_the_save_does_not(room: lastgood.Space) -> None:
    board_class = dataclasses.make_dataclass("Board", [("marks", set[Position])])
    await room.save({"marks": [{"x": 1, "y": 1}, {"x": 1, "y": 2}], "size": 3})
    board = await room.load(board_class)
    with pytest.raises(Incompatible, match="'y' of room/marks/0"):
        await room.save(board)


async def test_state_that_cannot_keep_its_fields_loads_but_is_not_saved(room: lastgood.Space) -> None:
    pair_class = msgspec.defstruct("Pair", [("x", int)], array_like=True)
    await room.save([1, 2])
    pair = await room.load(pair_class)
    with pytest.raises(Incompatible, match="array_like"):
        await room.save(pair)


async def test_declared_defaults_are_written_unless_the_schema_is_newer(room: lastgood.Space) -> None:
    renamed_class = dataclasses.make_dataclass("Player", [("gold", int), ("bag", str)])
    for version, added_fields in ((1, {"items": []}), (2, {})):
        await room.put(renamed_class(1, "axe"), codec=StructCodec(renamed_class, version=version))
        player = await room.load(Player)
        assert type(player.items) is list
        await room.save(player)
        assert await room.load() == {"gold": 1, "bag": "axe"} | added_fields


OldGuest, NewGuest = (dataclasses.make_dataclass("Guest", [(name, bool, False)]) for name in ("banned", "blocked"))
RENAMING = {"name": "guest", "version": 2, "renamed": {"Guest.blocked": "banned"}}


@pytest.mark.parametrize("kind", [NewGuest, NewGuest | None])
@pytest.mark.parametrize("derive", [lambda state: state, dataclasses.replace, dataclasses.asdict])
async def test_save_without_the_codec_that_renamed_a_field_keeps_older_classes_out(room, kind, derive) -> None:
    codec = StructCodec(kind, **RENAMING)
    await room.save(OldGuest(True))
    guest = await room.load(codec)
    await room.save(derive(guest), base=guest)
    assert await room.load(codec) == NewGuest(True)
    with pytest.raises(Incompatible, match=r"lacks Guest\.banned"):
        await room.load(OldGuest)


@pytest.mark.parametrize("kind", [NewGuest, None])
@pytest.mark.parametrize("make_codec", [StructCodec, lastgood.JsonCodec])
async def test_load_and_save_without_a_codec_keep_older_classes_out(room, make_codec, kind) -> None:
    await room.save(NewGuest(True), codec=make_codec(NewGuest, **RENAMING))
    for _ in range(2):
        await room.save(await room.load(kind))
        with pytest.raises(Incompatible, match=r"lacks Guest\.banned"):
            await room.load(OldGuest)
    assert await room.load(NewGuest) == NewGuest(True)


async def test_unrelated_class_does_not_inherit_the_schema_of_its_base(room) -> None:
    codec = StructCodec(NewGuest, **RENAMING)
    await room.save(NewGuest(True), codec=codec)
    await room.save(dataclasses.make_dataclass("Poster", [("title", str)])("x"), base=await room.load(codec))
    with pytest.raises(Incompatible, match="got a memento of 'poster'"):
        await room.load(codec)


async def test_nested_default_is_not_added_to_a_newer_schema(room: lastgood.Space) -> None:
    stored = {"gold": 1, "gems": 500, "items": [{"name": "axe"}]}
    codec = JsonCodec(Player, version=1)
    await room.save(msgspec.structs.replace(codec.pack(Player(1)), version=2, payload=json.dumps(stored).encode()))
    await room.save(await room.load(codec), codec=codec)
    assert await room.load() == stored


async def test_equal_fingerprint_does_not_hide_undeclared_fields(room: lastgood.Space) -> None:
    memento = pack_anything(Player(1))
    await room.save(msgspec.structs.replace(memento, payload=msgspec.msgpack.encode(STORED)))
    await room.save(await room.load(StructCodec(Player, version=1)), codec=StructCodec(Player, version=1))
    assert await room.load() == STORED


async def test_fields_stay_if_only_the_save_has_a_codec(room: lastgood.Space) -> None:
    await room.save(STORED)
    await room.save(await room.load(Player), codec=JsonCodec(Player, version=1))
    assert json.loads(bytes((await room.load(Memento)).payload)) == STORED


@pytest.mark.parametrize("way", ["put", "newer codec", "untyped change"])
async def test_fields_can_be_removed_on_purpose(room: lastgood.Space, way: str) -> None:
    await room.save({"gold": 1, "gems": 500, "items": []})
    player = await room.load(Player)
    if way == "put":
        await room.store.put(room.name, player)
    elif way == "untyped change":
        await room.change(lambda state: state.__delitem__("gems"))
    else:
        await room.save(player, codec=StructCodec(Player, version=2))
    assert await room.store.get(room.name) == {"gold": 1, "items": []}


@pytest.mark.parametrize("padding", ["", "x" * 5000])
async def test_untouched_long_number_keeps_its_digits(room: lastgood.Space, padding: str) -> None:
    await room.save(pack_json_text(b'{"name": "%b", "balance": %b}' % (padding.encode(), LONG_NUMBER)))
    account = await room.load()
    for name in ("Ann", "Bob"):
        account["name"] = name
        await room.save(account)
    with pytest.raises(Unsavable, match="would be rounded"):
        await room.save(account | {"tags": {"new"}}, base=account)
    assert (await room.load(Memento)).payload == b'{"name":"Bob","balance":%b}' % LONG_NUMBER


@pytest.mark.parametrize("value", [b"salt", {1}])
@pytest.mark.parametrize("text", [b"0.10000000000000001", b"0.333333333333333315", b"0.10000000000000000555"])
async def test_float_printed_with_many_digits_may_leave_json(room: lastgood.Space, text: bytes, value: Any) -> None:
    await room.save(pack_json_text(b'{"rate":%b}' % text))
    state = await room.load()
    await room.save(state | {"new": value}, base=state)
    assert await room.load() == {"rate": float(text), "new": value}


@pytest.mark.parametrize("pack", [pack_anything, as_json])
async def test_top_level_field_is_preserved_without_a_walk_of_the_others(room: lastgood.Space, pack: Any) -> None:
    items = [{"name": "axe", "count": count} for count in range(100)]
    await room.save(pack({"gold": 1, "gems": 500, "items": items}))
    with (
        patch.object(OriginTracer, "trace", autospec=True, side_effect=OriginTracer.trace) as trace,
        patch.object(Rebuilder, "rebuild", autospec=True, side_effect=Rebuilder.rebuild) as rebuild,
    ):
        player = await room.load(Player)
        for _ in range(2):
            player.items.pop()
            await room.save(player)
    assert trace.call_count + rebuild.call_count < 20
    assert await room.load() == {"gold": 1, "gems": 500, "items": items[:-2]}


async def test_object_from_a_field_without_undeclared_ones_inherits_none(room: lastgood.Space) -> None:
    hero_class = dataclasses.make_dataclass("Hero", [("hand", Item), ("bag", list[Item])])
    await room.save({"hand": AXE, "bag": [{"name": "axe", "count": 1}]})
    hero = await room.load(hero_class)
    hero.hand = hero.bag.pop()
    await room.save(hero)
    assert await room.load() == {"hand": {"name": "axe", "count": 1}, "bag": []}


async def test_amount_that_looks_like_a_printed_float_keeps_its_digits(room: lastgood.Space) -> None:
    text = b'{"balance":987654321.12345672}'  # the float's shortest text ends in 67
    await room.save(pack_json_text(text))
    await room.save(await room.load())
    assert (await room.load(Memento)).payload == text


class Meter(BaseModel):
    wh: int = 0

    @model_validator(mode="before")
    @classmethod
    def convert(cls, fields: Any) -> Any:
        if isinstance(fields, dict) and "kwh" in fields:
            return {"wh": fields["kwh"] * 1000 + fields["rest"]}
        if isinstance(fields, dict) and "bonus" in fields:
            return {"wh": fields["wh"] + fields["bonus"]}
        return fields


class Site(BaseModel):
    meters: list[Meter]


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("added_wh", [0, 1])
async def test_save_removes_the_fields_that_a_validator_converts(
    room: lastgood.Space, pack: Any, added_wh: int
) -> None:
    meter = {"wh": 2005 + 2 * added_wh}
    for cls, stored, saved in (
        (Meter, {"kwh": 2, "rest": 5}, meter),
        (Meter, {"wh": 2000, "bonus": 5}, meter),
        (Meter, {"wh": 2005, "owner": "ann"}, meter | {"owner": "ann"}),
        (Meter, {"kwh": 2, "rest": 5, "owner": "ann"}, meter | {"owner": "ann"}),
        (Meter, {"wh": 2005, "bonus": 0, "owner": "ann"}, meter | {"bonus": 0, "owner": "ann"}),
        (Site, {"meters": [{"kwh": 2, "rest": 5}], "kwh": 7}, {"meters": [meter], "kwh": 7}),
    ):
        await room.put(pack(stored))
        state = await room.load(cls)
        for _ in range(2):
            (state.meters[0] if cls is Site else state).wh += added_wh
            await room.save(state)
        assert await room.load() == saved


class Account(BaseModel):
    name: str
    gold: int
    nickname: str | None = None
    token: UUID = Field(default_factory=uuid4)

    @model_validator(mode="before")
    @classmethod
    def convert(cls, fields: Any) -> Any:
        fields = {"nickname": fields.get("login")} | fields | {"name": fields["name"].strip()}
        return fields | {"gold": fields["coins"]} if "coins" in fields else fields


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("gold", [{"gold": 17}, {"coins": 17}, {"gold": 17, "coins": 17}])
@pytest.mark.parametrize("is_dumped", [False, True])
async def test_save_keeps_the_fields_that_a_validator_passes_on(
    room: lastgood.Space, pack: Any, gold: Any, is_dumped: bool
) -> None:
    await room.save(pack({"name": "Ann", "login": "ann", "gems": 500} | gold))
    account = await room.load(Account)
    changes = {"gold": account.gold + 1}
    await room.save(account.model_dump() | changes if is_dumped else account.model_copy(update=changes), base=account)
    stored = await room.load()
    del stored["token"]
    assert stored == {"name": "Ann", "login": "ann", "gems": 500, "gold": 18, "nickname": "ann"}


class Wallet(BaseModel):
    coins: int = Field(0, validation_alias=AliasChoices("coins", "gold"))


async def test_save_keeps_the_stored_name_of_a_field_and_refuses_two(room: lastgood.Space) -> None:
    await room.save({"gold": 10})
    wallet = await room.load(Wallet)
    wallet.coins += 10
    await room.save(wallet)
    assert await room.load() == {"gold": 20}
    await room.put({"gold": 10, "coins": 10})
    wallet = await room.load(Wallet)
    wallet.coins += 10
    with pytest.raises(Incompatible, match="two names"):
        await room.save(wallet)
    with pytest.raises(Incompatible, match="two names"):
        await room.save(wallet.model_dump(), base=wallet)


class PurseModel(BaseModel):
    coins: int = Field(0, alias="gold")


class Vault(BaseModel):
    purses: dict[str, list[PurseModel | None]]


class PurseStruct(msgspec.Struct):
    coins: int = msgspec.field(default=0, name="gold")


@pytest.mark.parametrize("extra", [{}, {"gems": 3}])
@pytest.mark.parametrize(
    ("kind", "wrap"),
    [
        (PurseModel, dict),
        (PurseStruct, dict),
        (list[PurseModel], lambda purse: [purse]),
        (Vault, lambda purse: {"purses": {"ann": [None, purse]}}),
    ],
)
async def test_dump_needs_the_stored_names(room: lastgood.Space, kind: Any, wrap: Any, extra: Any) -> None:
    await room.save(wrap({"gold": 5} | extra))
    state = await room.load(kind)
    with pytest.raises(Unsavable, match=r"coins would not be loaded.*'gold'"):
        await room.save(wrap({"coins": 5}), base=state)
    await room.save(wrap({"gold": 5}), base=state)
    assert await room.load() == wrap({"gold": 5} | extra)


async def test_dump_may_have_any_name_that_the_model_reads(room: lastgood.Space) -> None:
    await room.save({"gold": 5})
    wallet = await room.load(Wallet)
    wallet.coins = 6
    await room.save(wallet.model_dump(), base=wallet)
    assert await room.load(Wallet) == wallet


class Board(BaseModel):
    moves: list[Any]


@pytest.mark.parametrize("pack", [pack_anything, as_json])
async def test_tuple_in_a_model_is_saved_beside_an_undeclared_field(room: lastgood.Space, pack: Any) -> None:
    await room.save(pack({"moves": [], "gems": 500}))
    board = await room.load(Board)
    board.moves.append((1, 2))
    await room.save(board)
    await room.change(lambda board: board.moves.append((3, 4)), Board)
    assert await room.load() == {"moves": [[1, 2], [3, 4]], "gems": 500}


class Tagged(BaseModel):
    tags: list[str]
    parts: list[Tagged] = []

    @field_validator("tags")
    @classmethod
    def sort_tags(cls, tags: list[str]) -> list[str]:
        return sorted(tags)


@pytest.mark.parametrize("pack", [pack_anything, as_json])
async def test_save_stores_the_changes_of_validators_without_modifying_the_model(
    room: lastgood.Space, pack: Any
) -> None:
    await room.save(pack({"tags": ["m"], "new": 1, "parts": [{"tags": ["m"], "new": 2}]}))
    state = await room.load(Tagged)
    held_lists = state.tags, state.parts[0].tags
    for tag in "abc":
        for tags in held_lists:
            tags.append(tag)
        await room.save(state)
    assert state.tags is held_lists[0] and state.tags == [*"mabc"]
    assert await room.load() == {"tags": [*"abcm"], "new": 1, "parts": [{"tags": [*"abcm"], "new": 2, "parts": []}]}


class Order(BaseModel):
    count: int
    token: str = Field("", exclude=True, alias="secret")

    @computed_field(alias="sum")
    def total(self) -> int:
        return self.count * 10


@pytest.mark.parametrize("undeclared", [{}, {"new": 1}])
async def test_save_drops_computed_and_excluded_fields(room: lastgood.Space, undeclared: dict[str, int]) -> None:
    await room.save([{"count": 1, "total": 10, "sum": 10, "secret": "old"} | undeclared])
    orders = await room.load(list[Order])
    orders[0].count, orders[0].token = 5, ""
    await room.save(orders)
    assert await room.load() == [{"count": 5} | undeclared]


class Customer(BaseModel, populate_by_name=True):
    city: str = Field(validation_alias=AliasPath("address", "city"))


@pytest.mark.parametrize(("others", "kept"), [({}, {}), ({"zip": 1}, {"address": {"zip": 1}})])
async def test_field_with_an_alias_path_is_saved_and_its_neighbours_stay(
    room: lastgood.Space, others: Any, kept: Any
) -> None:
    await room.save({"address": {"city": "Rome"} | others})
    customer = await room.load(Customer)
    for city in ("Oslo", "Bern"):
        customer.city = city
        await room.save(customer)
    assert await room.load() == {"city": "Bern"} | kept


async def test_state_whose_members_refer_back_to_it_is_freed(room: lastgood.Space) -> None:
    @dataclass
    class Owner:
        items: list[Item]

        def __post_init__(self) -> None:
            vars(self.items[0])["owner"] = self

    await room.save({"items": [AXE], "notes": "x" * 20_000})
    for _ in range(300):
        await room.load(Owner)
    gc.collect()
    assert sum(type(value) is Owner for value in gc.get_objects()) < 50


@pytest.mark.parametrize(
    ("top_fields", "item_fields", "growth_max"), [({"gems": 1}, {}, 1.2), ({}, {"rune": "fire"}, 2.0)]
)
async def test_undeclared_fields_add_little_to_the_memory_of_live_states(
    room: lastgood.Space, top_fields: Any, item_fields: Any, growth_max: float
) -> None:
    async def retained_bytes(top_fields: Any, item_fields: Any) -> int:
        items = [{"name": f"{number:030}", "count": 1} | item_fields for number in range(400)]
        await room.store.put(room.name, {"gold": 1, "items": items} | top_fields)
        handles = [await room.store.space(room.name) for _ in range(10)]
        await room.load(Player)  # fills the caches
        tracemalloc.start()
        try:
            states = [await handle.load(Player) for handle in handles]
            gc.collect()
            return tracemalloc.get_traced_memory()[0] // len(states)
        finally:
            tracemalloc.stop()

    assert await retained_bytes(top_fields, item_fields) < growth_max * await retained_bytes({}, {})


async def test_client_does_not_keep_the_members_of_a_state_for_a_top_level_field(room: lastgood.Space) -> None:
    await room.save({"gold": 1, "gems": 500, "notes": "x" * 20_000, "items": [{"name": "axe", "count": 1}]})
    item = weakref.ref((await room.load(Player)).items[0])
    await (await room.store.space(room.name)).load()  # releases the discarded state
    assert item() is None


async def test_fields_stay_with_the_objects_of_a_codec_that_renames(room: lastgood.Space) -> None:
    codec = StructCodec(Player, version=1, renamed={"Player.gold": "coins"})
    payload = msgspec.msgpack.encode({"coins": 1, "items": [AXE, BOW]})
    await room.save(msgspec.structs.replace(codec.pack(Player(1)), payload=payload))
    player = await room.load(codec)
    player.items.reverse()
    await room.save(player, codec=codec)
    assert await room.load() == {"gold": 1, "items": [BOW, AXE]}


class Named(TypedDict):
    name: str


async def test_key_deleted_from_an_untyped_copy_stays_deleted_after_a_typed_load(room: lastgood.Space) -> None:
    await room.save(AXE)
    untyped = await room.load()
    await room.load(Named)
    await room.save({key: value for key, value in untyped.items() if key != "rune"}, base=untyped)
    assert await room.load() == {"name": "axe", "count": 1}


@pytest.mark.parametrize("is_copied", [False, True])
async def test_typed_dict_keeps_its_fields_after_an_untyped_load(room: lastgood.Space, is_copied: bool) -> None:
    await room.save(AXE)
    await room.load()
    typed = await room.load(Named)
    await room.save(dict(typed) if is_copied else typed, base=typed)
    await room.save({"name": "bow"}, base=await room.load(Named))
    assert await room.load() == AXE | {"name": "bow"}


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    born: date


class Dog(BaseModel, extra="allow"):
    kind: Literal["dog"] = "dog"


class Tree(msgspec.Struct, rename="upper"):
    children: dict[int, Tree | None] = {}


class Slot(NamedTuple):
    number: int
    item: Item


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize(
    ("kind", "declared", "undeclared"),
    [
        (Player, {"items": [{"name": "axe"}], "gold": 1}, {"gold": 1, "items": [AXE]}),
        (Tree, {"CHILDREN": {1: None, 2: {}}}, {"CHILDREN": {1: {"CHILDREN": {2: {"x": 1}}}}}),
        (list[Slot], [[1, {"name": "axe"}]], [[1, AXE]]),
        (list[Cat], [{"born": "2027-01-05"}], [{"born": "2027-01-05", "x": 1}]),
        (
            type("Home", (BaseModel,), {"__annotations__": {"pets": list[Cat | Dog]}}),
            {"pets": [{"kind": "cat", "born": "2027-01-05"}, {"kind": "dog", "x": 1}]},
            {"pets": [{"kind": "cat", "born": "2027-01-05", "x": 1}]},
        ),
    ],
)
def test_only_undeclared_fields_make_a_load_trace(kind: Any, declared: Any, undeclared: Any, pack: Any) -> None:
    assert not may_have_undeclared(kind, pack(declared))
    assert may_have_undeclared(kind, pack(undeclared))


def test_dates_do_not_make_a_load_trace() -> None:
    assert not may_have_undeclared(Cat, pack_anything(Cat(born=date(2027, 1, 5))))
    assert may_have_undeclared(Cat, pack_anything({"born": date(2027, 1, 5), "x": 1}))
