"""`change` preserves undeclared fields, the schema and the encoding of a state."""

import copy
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Literal, TypedDict
from uuid import UUID

import attrs
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood import FixedCodec, Incompatible, JsonCodec, StructCodec, Unsavable
from lastgood.encoding.codecs.anything import pack_anything, pack_json_text, unpack_anything
from lastgood.encoding.codecs.plain import pack_plain
from lastgood.encoding.preserving.edits import Edit, pack_states, trace_origins
from lastgood.encoding.preserving.unseen import find_unseen
from lastgood.memento import Kind
from tests.unit.sdk.encoding.preserving.attempts import as_json, change, schema_of, trade


@dataclass
class Item:
    name: str
    count: int = 1


@dataclass
class Player:
    gold: int = 0
    items: list[Item] = field(default_factory=list)
    slots: dict[str, Item] = field(default_factory=dict)
    hand: Item | None = None


def by_newer_codec(codec):
    return lambda data: codec(dict, name="player", version=2).pack(data)


STORAGES = [
    (pack_anything, Player),
    (as_json, Player),
    (by_newer_codec(StructCodec), Player),
    (by_newer_codec(StructCodec), StructCodec(Player, version=1)),
    (by_newer_codec(JsonCodec), JsonCodec(Player, version=1)),
]
extras = st.dictionaries(st.sampled_from(["gems", "é"]), st.none() | st.integers(0, 9) | st.lists(st.text(max_size=2)))


def objects(**fields):
    return st.builds(dict.__or__, extras, st.fixed_dictionaries(fields))


items = objects(name=st.sampled_from(["axe", "cap"]), count=st.integers(0, 2))
players = objects(
    gold=st.just(0),
    items=st.lists(items, max_size=4),
    slots=st.dictionaries(st.sampled_from("ab"), items),
    hand=st.none() | items,
)


def fields_of(value):
    return value if isinstance(value, dict) else vars(value)


def play(steps, new_item, *states):
    """Applies the same steps to objects or to dicts."""
    for verb, side, number in steps:
        own, other = fields_of(states[side]), fields_of(states[1 - side])
        bag = own["items"]
        if verb == "add":
            bag.insert(number, new_item(name="bow", count=number))
        elif verb == "sort":
            own["items"] = sorted(bag, key=lambda item: fields_of(item)["count"])[::-1]
        elif verb == "swap":
            own["hand"], other["hand"] = other["hand"], own["hand"]
        elif bag and verb == "edit":
            fields_of(bag[number % len(bag)])["count"] += 1
        elif bag:
            item = bag.pop(number % len(bag))
            if verb == "give":
                other["items"].insert(number, item)
            elif verb == "equip":
                own["slots"]["ab"[number % 2]] = item


VERBS = st.sampled_from(["add", "sort", "swap", "edit", "give", "equip", "drop"])


@given(
    st.lists(st.tuples(players, st.sampled_from(STORAGES)), min_size=2, max_size=2),
    st.lists(st.tuples(VERBS, st.integers(0, 1), st.integers(0, 3)), max_size=6),
)
def test_typed_change_has_the_same_result_as_a_change_of_the_complete_data(sides, steps):
    mementos = [pack(data) for data, (pack, _) in sides]
    expected = list(map(unpack_anything, mementos))
    play(steps, dict, *expected)
    try:
        saved = trade(mementos, [kind for _, (_, kind) in sides], lambda *states: play(steps, Item, *states))
    except Unsavable as refusal:  # the manual requires this for a new item in the place of a removed one
        verbs = {verb for verb, _, _ in steps}
        assert "add" in verbs and verbs & {"drop", "equip"} and "/items/" in refusal.path
        return
    assert list(map(unpack_anything, saved)) == expected
    assert [(new.kind, new.version) for new in saved] == [(old.kind, old.version) for old in mementos]


@given(
    players,
    st.sampled_from([pack_anything, as_json]),
    st.lists(st.lists(st.tuples(VERBS, st.just(0), st.integers(0, 3)), max_size=1), max_size=6),
)
def test_typed_saves_have_the_same_result_as_saves_of_the_complete_data(data: Any, pack: Any, saves: Any) -> None:
    data["items"].append({"name": "axe", "count": 1, "rune": 1})
    stored = pack(data)
    expected, player = unpack_anything(stored), unpack_anything(stored, Player)
    unseen = find_unseen("p0", Player, stored, player)
    for steps in saves:
        play(steps, dict, expected, expected)
        play(steps, Item, player, player)
        stored, unseen = unseen.pack(player, None)[:2] if unseen else (pack_anything(player), None)
        assert unpack_anything(stored) == expected


@given(players, st.sampled_from(STORAGES), st.integers(0, 4), st.integers(0, 4), st.booleans())
def test_modified_copy_inherits_the_fields_anywhere_in_its_list(data, storage, source, target, is_deep):
    def replace_by_copy(player):
        original = player.items.pop(source)
        player.items.insert(target, replace(copy.deepcopy(original) if is_deep else original, count=9))

    source = min(source, len(data["items"]))
    data["items"].insert(source, {"name": "cap", "count": 1, "rune": 7})
    saved = change(storage[0](data), storage[1], replace_by_copy)
    data["items"].insert(target, data["items"].pop(source) | {"count": 9})
    assert unpack_anything(saved) == data


@given(players, players, st.sampled_from(STORAGES))
def test_deep_copies_of_whole_states_keep_all_fields(first, second, storage):
    pack, kind = storage
    edits = [Edit("p0", kind), Edit("p1", kind)]
    states = list(map(Edit.unpack, edits, [pack(first), pack(second)], strict=False))
    origins = trace_origins(edits, states)
    saved = pack_states(edits, copy.deepcopy(states), origins)
    assert [unpack_anything(pack_anything(value)) for value in saved] == [first, second]


def runes(*names):
    return [{"name": name, "count": 1, "rune": number} for number, name in enumerate(names)]


def run_on_bag(code):
    stored = pack_anything({"items": runes("axe", "cap", "x")})
    saved = change(stored, Player, lambda player: exec(code, globals() | {"player": player, "bag": player.items}))
    return unpack_anything(saved)


@pytest.mark.parametrize(
    ("code", "expected_runes"),
    [
        ("bag[1] = Item('cap')", [0, 1, 2]),
        ("del bag[0]; bag[1] = Item('x')", [1, 2]),
        ("bag[:] = [replace(item, count=5) for item in bag[1::-1]]", [1, 0]),
        ("bag[1] = replace(bag[1], count=5); bag.insert(0, Item(bag[1].name))", [None, 0, 1, 2]),
        ("bag[:] = [*bag[1:], Item('axe')]", [1, 2, None]),  # a capped list
        ("bag[:] = [*copy.deepcopy(bag[1:]), Item('bow')]", [1, 2, None]),
        ("bag[:] = [Item('x'), *bag[:2]]", [None, 0, 1]),
        ("bag.append(copy.copy(bag[0]))", [0, 1, 2, None]),
    ],
)
def test_item_inherits_the_fields_if_it_is_equal_or_a_copy(code, expected_runes):
    assert [item.get("rune") for item in run_on_bag(code)["items"]] == expected_runes


@pytest.mark.parametrize(
    ("code", "index"),
    [
        ("bag[1] = Item('bow')", 1),
        ("bag[1] = Item('cap', 5)", 1),  # an equal string is not a shared one
        ("bag[2] = replace(bag[2], count=5)", 2),  # single characters are always shared
        ("bag[1].name = 'new'; bag[1] = Item('new', 5)", 1),
    ],
)
def test_item_that_cannot_be_matched_is_refused(code, index):
    with pytest.raises(Unsavable, match=f"p0/items/{index} has the undeclared field 'rune'"):
        run_on_bag(code)


def test_copy_inherits_the_fields_in_another_container():
    assert run_on_bag("player.hand = replace(bag.pop(0), count=5)")["hand"] == {"name": "axe", "count": 5, "rune": 0}


def test_places_follow_a_parent_that_has_moved_or_was_copied():
    def edit(team):
        team.reverse()
        team[0].hand = replace(team[0].hand, count=5)
        team[1] = replace(team[1], hand=replace(team[1].hand, count=6))  # shares only its containers
        team.insert(0, Player(hand=Item("axe")))

    team = [vars(Player()) | {"hand": hand, "rank": hand["rune"]} for hand in runes("axe", "cap")]
    saved = unpack_anything(change(pack_anything(team), list[Player], edit))
    assert [(row.get("rank"), row["hand"].get("rune")) for row in saved] == [(None, None), (1, 1), (0, 0)]


def test_literals_defaults_and_reordered_lists_do_not_make_a_copy():
    quest = make_dataclass("Quest", [("status", Literal["open"]), ("stops", list[int]), ("giver", str, "king")])
    stored = pack_anything([{"status": "open", "stops": [1, 2], "rune": 1}])
    with pytest.raises(Unsavable, match="'rune'"):
        change(stored, list[quest], lambda quests: quests.__setitem__(0, quest("open", [2, 1])))


@pytest.mark.parametrize(
    "frozen",
    [
        make_dataclass("Tool", [("name", str), ("count", int)], frozen=True),
        msgspec.defstruct("Tool", [("name", str), ("count", int)], frozen=True),
        attrs.make_class("Tool", {"name": attrs.field(type=str), "count": attrs.field(type=int)}, frozen=True),
    ],
)
def test_frozen_object_can_be_replaced_only_by_a_copy(frozen):
    stored = pack_anything(runes("axe", "cap"))
    saved = change(stored, list[frozen], lambda bag: bag.__setitem__(1, frozen(bag[1].name, 5)))
    assert unpack_anything(saved)[1] == {"name": "cap", "count": 5, "rune": 1}
    with pytest.raises(Unsavable, match="p0/1 has the undeclared field 'rune'"):
        change(stored, list[frozen], lambda bag: bag.__setitem__(1, frozen("bow", 5)))


def test_copy_in_a_set_and_copy_of_a_typed_dict_inherit_the_fields():
    def edit(shed):
        tools = [replace(tool, count=5) for tool in shed.tools]
        shed.tools = set(tools)
        shed.badge = {**shed.badge}

    tool = make_dataclass("Tool", [("name", str), ("count", int)], frozen=True)
    stored = as_json({"tools": runes("axe", "cap", "bow"), "badge": {"title": "hero", "rune": 9}})
    saved = unpack_anything(change(stored, make_dataclass("Shed", [("tools", set[tool]), ("badge", Badge)]), edit))
    assert {row["name"]: row["rune"] for row in saved["tools"]} == {"axe": 0, "cap": 1, "bow": 2}
    assert saved["badge"] == {"title": "hero", "rune": 9}


UNMARKED = {"readable_from": 1}  # as release 0.13.0 has stored renamed fields


def test_plain_class_does_not_hide_a_field_that_a_codec_renames():
    old, new = (make_dataclass("Purse", [(name, int, 0)]) for name in ("gold", "coins"))
    codec = StructCodec(new, version=2, renamed={"Purse.coins": "gold"}, **UNMARKED)
    assert codec.unpack(change(StructCodec(old, version=1).pack(old(500)), new)) == new(500)
    assert change(codec.pack(new(500)), old) == codec.pack(new(500))
    with pytest.raises(Unsavable, match=r"p0/gold.*'coins'"):
        change(codec.pack(new(500)), old, lambda purse: setattr(purse, "gold", 1))
    unversioned = change(pack_anything(old(500)), new, lambda purse: setattr(purse, "coins", 1))
    assert unpack_anything(unversioned) == {"gold": 500, "coins": 1}


@pytest.mark.parametrize("value", [{1}, Decimal("1.5"), datetime(2026, 1, 1), UUID(int=1), 2**70])
def test_untyped_change_adds_any_value_to_a_state_of_a_plain_class(value):
    saved = change(pack_anything(Player(5)), None, lambda state: state.update(new=value))
    assert saved == pack_anything(vars(Player(5)) | {"new": value})
    assert unpack_anything(change(saved, Player))["new"] == value
    hosted = Edit("room", None)
    hosted.has_lineage_note = True
    with pytest.raises(Unsavable, match="schema 'player'"):
        hosted.pack(hosted.unpack(pack_anything(Player())) | {"new": value}, None)


class Cat(msgspec.Struct, tag=True, rename="camel", frozen=True):
    lives_left: int


class Dog(msgspec.Struct, tag=True):
    name: str


class Badge(TypedDict, total=False):
    title: str


class Seat(msgspec.Struct, array_like=True):
    number: int
    pet: Cat


CAT, DOG = {"type": "Cat", "livesLeft": 9, "rune": 1}, {"type": "Dog", "name": "Rex", "livesLeft": 1}


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (list[Cat | Dog | None], [DOG, None, CAT]),
        (dict[int, tuple[Cat, Dog]], {7: [CAT, DOG]}),
        (list[Annotated[Cat, msgspec.Meta(title="pet")]], [CAT]),
        (list[Seat | None], [[1, CAT]]),
        (list[Badge], [{"title": "hero", "rune": 2}]),
        (make_dataclass("Zoo", [("cats", frozenset[Cat])], slots=True), {"cats": [CAT]}),
    ],
)
def test_fields_are_preserved_within_every_kind_of_type(pack, kind, data):
    assert change(pack(data), kind) == pack(data)


def test_removed_key_of_a_typed_dict_stays_removed():
    saved = change(pack_anything({"title": "hero", "runes": {Decimal(1)}}), Badge, lambda badge: badge.pop("title"))
    assert unpack_anything(saved) == {"runes": {Decimal(1)}}


def test_fields_follow_objects_that_the_load_reorders():
    @dataclass
    class Ranking:
        items: list[Item]
        cats: set[Cat]

        def __post_init__(self):
            self.items = sorted((item for item in self.items if item.count), key=lambda item: item.count)

    bag = [{"name": "axe", "count": count, "rune": count} for count in (3, 0, 1)]
    cats = [CAT | {"livesLeft": lives, "rune": lives} for lives in range(9)]
    saved = unpack_anything(change(as_json({"items": bag, "cats": cats}), Ranking))
    assert saved["items"] == [bag[2], bag[0]]
    assert sorted(saved["cats"], key=lambda cat: cat["rune"]) == cats
    with pytest.raises(Incompatible, match="'rune' of p0/cats/0"):
        change(as_json({"items": [], "cats": [CAT, CAT | {"rune": 2}]}), Ranking)


def test_fields_that_a_newer_codec_removed_or_renamed_are_not_restored():
    old_unit = make_dataclass("Unit", [("health", int, 100), ("mana", int, 0), ("cache", Any, None)])
    new_unit = make_dataclass("Unit", [("hp", int, 100), ("gems", int, 0)])
    old = StructCodec(list[old_unit], name="units", version=1, exclude="Unit.cache")
    new = StructCodec(list[new_unit], name="units", version=2, renamed={"Unit.hp": "health"})
    upgraded = change(old.pack([old_unit(7, 3)]), new)
    assert upgraded == new.pack([new_unit(7)])


def test_older_codec_is_refused_if_it_may_read_a_renamed_field_as_its_default():
    old_unit = make_dataclass("Unit", [("health", int, 100), ("cache", Any, None)])
    new_unit = make_dataclass("Unit", [("hp", int, 100)])
    old = StructCodec(list[old_unit], name="units", version=1, exclude="Unit.cache")
    new = StructCodec(list[new_unit], name="units", version=2, renamed={"Unit.hp": "health"}, **UNMARKED)
    with pytest.raises(Unsavable, match=r"p0/0/health.*'hp'"):
        change(new.pack([new_unit(7)]), old, lambda units: setattr(units[0], "health", 100))
    healthy = new.pack([new_unit(100)])  # the default is the true value
    with pytest.raises(Unsavable, match="p0/0/health"):
        change(healthy, old, lambda units: setattr(units[0], "health", 1))
    extended = change(healthy, old, lambda units: units.append(old_unit(5, cache=object())))
    assert new.unpack(extended) == new.unpack(change(extended, new)) == [new_unit(100), new_unit(5)]


def read_and_ignore_errors(unit):
    with suppress(Unsavable):
        unit.gold += unit.health


USES_OF_HEALTH = {
    "assignment of the default": lambda units: setattr(units[0], "health", 100),
    "arithmetic": lambda units: setattr(units[0], "gold", 1 + units[0].health),
    "comparison": lambda units: units[0].health > 50 and units.clear(),
    "truth": lambda units: units[0].health and units.clear(),
    "type": lambda units: isinstance(units[0].health, int),
    "text": lambda units: f"{units[0].health}",
    "transfer": lambda units: setattr(units[0], "gold", units[0].health),
    "copy": lambda units: units.append(copy.copy(units[0])),
    "caught error": lambda units: read_and_ignore_errors(units[0]),
}


@pytest.mark.parametrize("define", [make_dataclass, partial(make_dataclass, slots=True), msgspec.defstruct])
def test_older_codec_is_refused_only_if_the_function_uses_a_renamed_field(define):
    old_unit = define("Unit", [("gold", int), ("health", int, 100)])
    new_unit = define("Unit", [("gold", int), ("hp", int, 100)])
    old = StructCodec(list[old_unit], name="units", version=1)
    new = StructCodec(list[new_unit], name="units", version=2, renamed={"Unit.hp": "health"}, **UNMARKED)
    stored = new.pack([new_unit(1, 7)])
    for use in USES_OF_HEALTH.values():
        with pytest.raises(Unsavable):
            change(stored, old, use)

    def pay_and_recruit(units):
        units[0].gold += 1
        units.append(old_unit(0, 5))

    assert change(stored, old) == stored
    assert new.unpack(change(stored, old, pay_and_recruit)) == [new_unit(2, 7), new_unit(0, 5)]


def test_older_class_without_a_codec_cannot_use_a_renamed_field():
    old_unit = make_dataclass("Unit", [("gold", int), ("health", int, 100)])
    new_unit = make_dataclass("Unit", [("gold", int), ("hp", int, 100)])
    new = StructCodec(new_unit, version=2, renamed={"Unit.hp": "health"}, **UNMARKED)
    stored = new.pack(new_unit(1, 7))
    with pytest.raises(Unsavable, match=r"p0/health.*'hp'"):
        change(stored, old_unit, lambda unit: setattr(unit, "health", 100))
    assert new.unpack(change(stored, old_unit, lambda unit: setattr(unit, "gold", 2))) == new_unit(2, 7)


def test_older_codec_keeps_renamed_fields_of_frozen_objects_in_a_set():
    old_unit = make_dataclass("Unit", [("name", str), ("health", int, 100)], frozen=True)
    new_unit = make_dataclass("Unit", [("name", str), ("hp", int, 100)], frozen=True)
    old = StructCodec(set[old_unit], name="units", version=1)
    new = StructCodec(set[new_unit], name="units", version=2, renamed={"Unit.hp": "health"}, **UNMARKED)
    saved = change(new.pack({new_unit("ann", 7)}), old, lambda units: units.add(old_unit("bob", 5)))
    assert new.unpack(saved) == {new_unit("ann", 7), new_unit("bob", 5)}


@pytest.mark.parametrize("has_codec", [True, False])
@pytest.mark.parametrize(("kind", "default", "other"), [(bool, False, True), (str | None, None, "ann")])
def test_removed_field_whose_use_is_invisible_cannot_be_changed(kind, default, other, has_codec):
    old_unit = make_dataclass("Unit", [("gold", int), ("mark", kind, default)])
    new_unit = make_dataclass("Unit", [("gold", int), ("level", int, 1)])
    old = StructCodec(old_unit, version=1) if has_codec else old_unit
    new = StructCodec(new_unit, version=2)
    stored = new.pack(new_unit(0, 7))
    for _ in range(3):
        stored = change(stored, old, lambda unit: setattr(unit, "gold", unit.gold + 1))
    assert stored == new.pack(new_unit(3, 7))
    with pytest.raises(Unsavable, match="p0/mark"):
        change(stored, old, lambda unit: setattr(unit, "mark", other))


def test_older_codec_changes_a_state_in_which_one_flag_has_replaced_another():
    old_unit, new_unit = (make_dataclass("Unit", [(name, bool, False)]) for name in ("is_new", "has_pet"))
    stored = StructCodec(new_unit, version=2).pack(new_unit(True))
    assert change(stored, StructCodec(old_unit, version=1)) == stored


@pytest.mark.parametrize(
    ("has_codec", "kind", "default", "other"), [(False, bool, False, True), (True, str | None, None, "ann")]
)
def test_change_warns_of_another_default_that_may_have_been_renamed(has_codec, kind, default, other, caplog):
    reader, writer = (make_dataclass("Unit", [(name, kind, default)]) for name in ("mark", "title"))
    stored = StructCodec(writer, version=2).pack(writer(other))
    assert change(stored, StructCodec(reader, version=1) if has_codec else reader) == stored
    (warning,) = caplog.messages
    assert "p0/mark" in warning and "'title'" in warning


def test_codec_reads_but_does_not_delete_a_value_that_another_writer_stored_under_an_old_name(caplog):
    purse = make_dataclass("Purse", [("coins", int, 0)])
    codec = StructCodec(purse, version=2, renamed={"Purse.coins": "gold"})
    both = change(codec.pack(purse(5)), None, lambda state: state.update(gold=6))
    assert codec.unpack(both) == purse(5)
    assert "'coins' and 'gold'" in caplog.text
    with pytest.raises(Incompatible, match="two names"):
        change(both, codec)


def test_older_codec_that_knows_a_rename_changes_the_field_under_its_new_name():
    old, new = (make_dataclass("Purse", [(name, int, 0)]) for name in ("gold", "coins"))
    old_codec = StructCodec(old, version=1, renamed={"Purse.gold": "coins"})
    new_codec = StructCodec(new, version=2, renamed={"Purse.coins": "gold"}, readable_from=1)
    saved = change(new_codec.pack(new(5)), old_codec, lambda purse: setattr(purse, "gold", purse.gold + 1))
    assert saved == new_codec.pack(new(6))


def test_older_codec_changes_a_state_from_which_a_field_was_only_removed():
    old_unit = make_dataclass("Unit", [("gold", int), ("mana", int, 0)])
    new_unit = make_dataclass("Unit", [("gold", int)])
    new = StructCodec(new_unit, version=2)
    saved = change(new.pack(new_unit(1)), StructCodec(old_unit, version=1), lambda unit: setattr(unit, "gold", 2))
    assert saved == new.pack(new_unit(2))


def test_older_fixed_codec_is_refused():
    stored = FixedCodec({"hp": "u2", "gems": "u2"}, name="rows", version=2).pack([(1, 500)])
    with pytest.raises(Incompatible, match="version 2"):
        change(stored, FixedCodec({"hp": "u2"}, name="rows", version=1))


@pytest.mark.parametrize("kind", [None, dict, Player])
@pytest.mark.parametrize(
    "stored",
    [
        StructCodec(Player, name="game", version=3, readable_from=2).pack(Player()),
        JsonCodec(Player, version=1).pack(Player()),
        pack_anything(Player()),
        pack_plain(vars(Player()) | {"at": (1, 2)}, "state of v2", exact=True),
    ],
)
def test_change_without_a_codec_keeps_the_schema(stored, kind):
    saved = change(stored, kind, lambda state: fields_of(state).update(gold=5))
    assert schema_of(saved) == schema_of(stored)
    assert unpack_anything(saved) == unpack_anything(stored) | {"gold": 5}


@pytest.mark.parametrize("value", [{1}, {1: 2}, b"x", float("inf"), Decimal("1.5"), datetime(2026, 1, 1, tzinfo=UTC)])
def test_json_state_changes_its_encoding_for_a_value_that_json_would_alter(value):
    def assign(state):
        state["new"] = value

    assert repr(unpack_anything(change(pack_json_text(b'{"price":19.90}'), None, assign))) == repr(
        {"price": 19.9, "new": value}
    )
    with pytest.raises(Unsavable, match="would be rounded"):
        change(pack_json_text(b'{"price":99999999999999.99}'), None, assign)
    assert change(JsonCodec(dict, name="game", version=2).pack({}), None, assign) == pack_anything({"new": value})


@pytest.mark.parametrize(
    "kind", [None, make_dataclass("Shop", [("gold", int), ("prices", list[float]), ("at", datetime)])]
)
def test_unchanged_json_keeps_its_text(kind):
    text = (
        rb'{"prices":[19.90,5,99999999999999.99,1e-07],"at":"2026-01-01T00:00:00.123456789Z",'
        rb'"id":123456789012345678901234567890,"name":"\u00e9\ud83d\ude00\u003c\\u0041\/","gold":%d}'
    )
    saved = change(pack_json_text(text % 1), kind, lambda state: fields_of(state).update(gold=2))
    assert (saved.kind, bytes(saved.payload)) == (Kind.JSON, text % 2)


def test_trade_refuses_to_alter_an_undeclared_value_for_another_encoding():
    seller = pack_anything({"items": [{"name": "axe", "runes": {1}}]})
    with pytest.raises(Unsavable, match="p0/items/0"):
        trade([seller, as_json({})], [Player, Player], lambda ann, bob: bob.items.append(ann.items.pop()))
