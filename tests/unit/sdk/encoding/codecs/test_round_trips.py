"""A save stores a value so that it loads equal and behaves the same, or it raises Unsavable."""

import dataclasses
import itertools
import os
import subprocess
import sys
import threading
from collections import Counter, defaultdict, deque
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood import Incompatible, JsonCodec, StructCodec, Unsavable
from lastgood.encoding.codecs.anything import pack_anything, repack_with_schema, unpack_anything
from lastgood.encoding.codecs.copies import copy_state
from lastgood.encoding.codecs.stored_shape import decode_as_saved
from lastgood.encoding.frame import Kind, Memento
from lastgood.hotswap.migrations import from_plain, to_plain
from tests.unit.sdk.encoding.preserving.attempts import as_json, change, schema_of

BERLIN = ZoneInfo("Europe/Berlin")
REWARD_TIME = datetime(2027, 3, 27, 0, 30, tzinfo=BERLIN)  # the day before daylight saving time begins
BADGES = {"alpha", "beta", "gamma", "delta", "omega", "sigma"}

ZONES = st.sampled_from([None, UTC, BERLIN, ZoneInfo("Europe/London"), timezone(timedelta(hours=-3, minutes=-30))])
TIMES = st.datetimes(datetime(1970, 1, 2), datetime(2100, 1, 1), timezones=ZONES, allow_imaginary=False).map(
    lambda time: time.replace(fold=0) if time.utcoffset() == time.replace(fold=0).utcoffset() else time
)
INTEGERS = st.integers(-(2**63), 2**63)
# Each of these must be accepted in every form of state.
ORDINARY_VALUES: dict[Any, st.SearchStrategy[Any]] = {
    datetime: TIMES,
    datetime | None: st.none() | TIMES,
    list[datetime]: st.lists(TIMES, max_size=3),
    dict[str, list[datetime]]: st.dictionaries(st.text(max_size=2), st.lists(TIMES, max_size=2), max_size=3),
    dict[datetime, int]: st.dictionaries(TIMES, INTEGERS, max_size=1),
    set[str]: st.sets(st.text(max_size=3)),
    list[frozenset[int]]: st.lists(st.frozensets(INTEGERS), max_size=3),
    set[tuple[int, str]]: st.sets(st.tuples(INTEGERS, st.text(max_size=2))),
    set[UUID]: st.sets(st.uuids(), max_size=3),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    date: st.dates(),
}
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=2) | TIMES
# These may be refused.
UNUSUAL_VALUES: dict[Any, st.SearchStrategy[Any]] = {
    float: st.floats(),
    datetime: st.datetimes(datetime(1800, 1, 1), datetime(1900, 1, 1), timezones=st.just(BERLIN)),
    Any: st.recursive(
        SCALARS | st.sets(st.integers()) | st.decimals(allow_nan=False) | st.uuids(),
        lambda children: st.lists(children, max_size=3) | st.dictionaries(st.text(max_size=2), children, max_size=3),
        max_leaves=5,
    ),
}
FORMS = ["dict", "dataclass", "Struct", "model", "StructCodec", "JsonCodec"]
STEP_FORMS = ["migration step with StructCodec", "migration step with JsonCodec"]


def behaviour(value: Any) -> Any:
    """Returns what a program can observe, including what `==` ignores."""
    if isinstance(value, datetime):
        return value.isoformat(), getattr(value.tzinfo, "key", None)
    if isinstance(value, dict):
        return dict, behaviour([[*item] for item in value.items()])
    if isinstance(value, list | tuple | set | frozenset):
        items = [behaviour(item) for item in value]
        return type(value), sorted(items, key=repr) if isinstance(value, set | frozenset) else items
    return repr(value)


def round_trip_in(form: str, declared_type: Any):
    """Returns a function that saves a value in a state of this form, and loads it."""
    fields = [("value", declared_type)]
    if form == "dict":
        return lambda value: unpack_anything(pack_anything({"value": value}))["value"]
    if form == "model":
        cls = pydantic.create_model("State", value=(declared_type, ...))
    else:
        cls = (msgspec.defstruct if form == "Struct" else dataclasses.make_dataclass)("State", fields)
    if form == "dataclass in a list":
        return lambda value: unpack_anything(pack_anything([cls(value)]), list[cls])[0].value
    if form.startswith("migration step"):
        codec = (JsonCodec if "JsonCodec" in form else StructCodec)(cls, version=2)
        return lambda value: from_plain(to_plain(cls(value), codec), codec).value
    if form.endswith("Codec"):
        codec = (JsonCodec if form == "JsonCodec" else StructCodec)(cls, version=1)
        return lambda value: codec.unpack(Memento.from_bytes(bytes(codec.pack(cls(value))))).value
    return lambda value: unpack_anything(pack_anything(cls(value=value)), cls).value


def check_round_trips(form: str, values_by_type: dict[Any, Any], *accepted_errors: type[Exception]) -> None:
    round_trips = {declared_type: round_trip_in(form, declared_type) for declared_type in values_by_type}

    @settings(max_examples=150, deadline=None)
    @given(st.one_of(st.tuples(st.just(declared_type), values) for declared_type, values in values_by_type.items()))
    def check(example: tuple[Any, Any]) -> None:
        declared_type, value = example
        with suppress(*accepted_errors):
            loaded = round_trips[declared_type](value)
            assert behaviour(loaded) == behaviour(value)

    check()


@pytest.mark.parametrize("form", [*FORMS, *STEP_FORMS, "dataclass in a list"])
def test_ordinary_value_loads_as_it_was_saved(form: str) -> None:
    check_round_trips(form, ORDINARY_VALUES)


@pytest.mark.parametrize("form", [*FORMS, "dataclass in a list"])
def test_unusual_value_loads_as_it_was_saved_or_is_refused(form: str) -> None:
    check_round_trips(form, UNUSUAL_VALUES, Unsavable)


@dataclasses.dataclass
class Player:
    gold: int
    last_reward: datetime
    badges: set[str] = dataclasses.field(default_factory=set)


def earn(player: Player) -> None:
    player.gold += 1


def pay_reward(player: Player) -> None:
    player.last_reward = REWARD_TIME


def test_state_in_utc_keeps_its_schema_and_encoding() -> None:
    player = Player(0, REWARD_TIME.astimezone(UTC))
    memento = pack_anything(player)
    assert (memento.kind, memento.payload) == (Kind.STRUCT, msgspec.msgpack.encode(player))


@pytest.mark.parametrize("undeclared", [{}, {"pet": "cat"}], ids=["declared", "undeclared"])
def test_change_keeps_the_zones_of_new_and_untouched_times(undeclared: dict[str, str]) -> None:
    stored = pack_anything(Player(0, datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/London"))))
    stored = change(stored, None, lambda data: data.update(undeclared))
    stored = change(change(stored, Player, pay_reward), Player, earn)
    assert unpack_anything(stored, Player).last_reward.tzinfo is BERLIN
    assert undeclared.items() <= unpack_anything(stored).items()


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
@pytest.mark.parametrize("uses_codec", [False, True])
def test_state_of_a_codec_keeps_its_schema_and_the_zones(codec_class: Any, uses_codec: bool) -> None:
    codec = codec_class(Player, version=2)
    stored = change(codec.pack(Player(0, datetime(2027, 1, 1))), None, lambda data: data.update(pet="cat"))
    kind = codec if uses_codec else Player
    stored = change(change(stored, kind, pay_reward), kind, earn)
    assert (stored.version, stored.fingerprint) == (2, codec._fingerprint)
    assert codec.unpack(stored).last_reward.tzinfo is BERLIN and unpack_anything(stored)["pet"] == "cat"


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
def test_codec_changes_its_encoding_only_while_the_state_has_a_named_zone(codec_class: Any) -> None:
    codec = codec_class(Player, version=2, readable_from=2)
    with_offset = codec.pack(Player(0, datetime.fromisoformat(REWARD_TIME.isoformat())))
    with_zone = change(with_offset, codec, pay_reward)
    assert with_offset.kind is codec._kind and schema_of(with_zone) == (Kind.PLAIN, *schema_of(with_offset)[1:])
    in_utc = change(with_zone, codec, lambda player: setattr(player, "last_reward", REWARD_TIME.astimezone(UTC)))
    assert schema_of(in_utc) == schema_of(with_offset)
    with pytest.raises(Incompatible, match="to be read by version 2"):
        codec_class(Player, version=1).unpack(with_zone)
    with pytest.raises(Incompatible, match="their fields differ"):
        codec_class(dataclasses.make_dataclass("Player", [("gold", int)]), version=2).unpack(with_zone)


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
def test_older_codec_keeps_the_zone_of_an_undeclared_time(codec_class: Any) -> None:
    older = codec_class(dataclasses.make_dataclass("Player", [("gold", int)]), version=1)
    newer = codec_class(Player, version=2)
    for kind in older, older.kind:
        stored = change(newer.pack(Player(0, REWARD_TIME, BADGES)), kind, earn)
        assert stored.version == 2 and newer.unpack(stored) == Player(1, REWARD_TIME, BADGES)
        assert newer.unpack(stored).last_reward.tzinfo is BERLIN


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
def test_first_zone_leaves_the_other_values_of_a_codec_readable(codec_class: Any) -> None:
    board = dataclasses.make_dataclass("Board", [("prices", dict[int, Decimal]), ("at", datetime | None)])
    codec = codec_class(board, version=2)
    stored = codec.pack(board({7: Decimal("1.10")}, None))
    for changed in (
        change(stored, None, lambda data: data.update(at=REWARD_TIME)),
        repack_with_schema(stored, unpack_anything(stored) | {"at": REWARD_TIME}),
    ):
        for loaded in codec.unpack(changed), unpack_anything(changed, board), decode_as_saved(changed, codec):
            assert behaviour(vars(loaded)) == behaviour({"prices": {7: Decimal("1.10")}, "at": REWARD_TIME})


@dataclasses.dataclass
class Stall:
    at: datetime | None
    stock: dict[int, Player]
    prices: dict[Decimal, tuple[Decimal, datetime]]
    tags: set[int]


@pytest.mark.parametrize("undeclared", [{}, {"pet": "cat"}], ids=["declared", "undeclared"])
@pytest.mark.parametrize("writer", ["codec", "class", "untyped", "node"])
def test_zone_changes_nothing_else_for_untyped_readers_of_a_json_codec(writer: str, undeclared: dict[str, str]) -> None:
    codec, time = JsonCodec(Stall, version=2), datetime(2027, 1, 1, tzinfo=UTC)
    stall = Stall(None, {7: Player(1, time)}, {Decimal("1.10"): (Decimal(2), time)}, {3, 1})
    stored = change(codec.pack(stall), None, lambda data: data["stock"]["7"].update(undeclared))
    expected = unpack_anything(stored)
    if writer == "node":
        stored = repack_with_schema(stored, expected | {"at": REWARD_TIME})
    elif writer == "untyped":
        stored = change(stored, None, lambda data: data.update(at=REWARD_TIME))
    else:
        stored = change(stored, codec if writer == "codec" else Stall, lambda stall: setattr(stall, "at", REWARD_TIME))
    for kind in Stall, codec, Stall:
        assert unpack_anything(stored) == expected | {"at": REWARD_TIME}
        stored = change(Memento.from_bytes(bytes(stored)), kind, lambda stall: earn(stall.stock[7]))
        expected["stock"]["7"]["gold"] += 1
    assert unpack_anything(stored) == expected | {"at": REWARD_TIME} and codec.unpack(stored).at.tzinfo is BERLIN


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
def test_keys_with_the_same_text_are_never_merged(codec_class: Any) -> None:
    bag = dataclasses.make_dataclass("Bag", [("at", datetime), ("items", dict[int, int])])
    codec, data = codec_class(bag, version=2), {"at": REWARD_TIME, "items": {1: 7, "1": 1}}
    stored = repack_with_schema(codec.pack(bag(REWARD_TIME, {})), data)
    for load in (
        codec.unpack,
        lambda stored: unpack_anything(stored, bag),
        lambda stored: decode_as_saved(stored, codec),
    ):
        with pytest.raises(Incompatible, match="1 and '1'"):
            load(stored)
    with pytest.raises((Incompatible, Unsavable), match="1 and '1'"):
        from_plain(data, codec)
    assert unpack_anything(stored, dict[str, Any]) == data
    if codec_class is JsonCodec:
        with pytest.raises(Unsavable, match="1 and '1'"):
            change(codec.pack(bag(REWARD_TIME, {1: 7})), None, lambda state: state.update(data))


def test_codec_of_a_list_keeps_zones_and_the_tuples_in_sets() -> None:
    codec = StructCodec(list[tuple[set, datetime]], name="moves", version=1)
    moves = [({(1, 2), (3, 4)}, REWARD_TIME)]
    assert behaviour(codec.unpack(codec.pack(moves))) == behaviour(moves)


@pytest.mark.parametrize("first_time", [REWARD_TIME, datetime(2027, 1, 1, tzinfo=UTC)], ids=["zoned", "utc"])
@pytest.mark.parametrize("kind, function", [(Player, earn), (None, lambda data: data.update(last_reward=REWARD_TIME))])
def test_change_without_the_codec_keeps_the_schema_of_version_1(first_time: datetime, kind: Any, function: Any) -> None:
    codec = StructCodec(Player, version=1)
    stored = codec.pack(Player(0, first_time))
    changed = change(stored, kind, function)
    assert schema_of(changed)[1:] == schema_of(stored)[1:]
    assert behaviour(codec.unpack(changed).last_reward) == behaviour(first_time if function is earn else REWARD_TIME)


@pytest.mark.parametrize("undeclared", [{}, {"pet": "cat"}])
def test_change_with_a_class_keeps_the_first_zone_of_a_state(undeclared: dict[str, str]) -> None:
    stored = pack_anything(Player(0, datetime(2027, 1, 1, tzinfo=UTC)))
    stored = change(change(stored, None, lambda data: data.update(undeclared)), Player, pay_reward)
    assert unpack_anything(stored, Player).last_reward.tzinfo is BERLIN
    assert StructCodec(Player, version=1).unpack(stored).last_reward == REWARD_TIME
    assert undeclared.items() <= unpack_anything(stored).items()


@dataclasses.dataclass
class Event:
    details: dict[str, Any]


def test_change_never_turns_a_time_within_any_into_text() -> None:
    def add_time(event: Event) -> None:
        event.details["at"] = REWARD_TIME

    assert unpack_anything(change(pack_anything(Event({})), Event, add_time), Event).details["at"].tzinfo is BERLIN
    codec = StructCodec(Event, version=2)
    assert codec.unpack(change(codec.pack(Event({})), Event, add_time)).details["at"].tzinfo is BERLIN
    with_offset = datetime.fromisoformat(REWARD_TIME.isoformat())
    with pytest.raises(Unsavable, match="UTC"):
        change(codec.pack(Event({})), Event, lambda event: event.details.update(at=with_offset))


class PlayerModel(pydantic.BaseModel):
    gold: int
    last_reward: datetime


@pytest.mark.parametrize("cls", [Player, PlayerModel])
def test_json_state_changes_its_encoding_only_for_a_named_zone(cls: Any) -> None:
    stored = change(as_json({"gold": 0, "last_reward": "2027-01-01T00:00:00+01:00", "pet": "cat"}), cls, earn)
    assert stored.kind is Kind.JSON
    stored = change(stored, cls, pay_reward)
    assert unpack_anything(stored, cls).last_reward.tzinfo is BERLIN and unpack_anything(stored)["pet"] == "cat"


def test_codec_of_version_1_does_not_load_defaults_from_a_state_with_zones() -> None:
    def team_of(*fields: Any) -> Any:
        member = dataclasses.make_dataclass("Player", [("last_reward", datetime), *fields])
        return dataclasses.make_dataclass("Team", [("members", dict[str, list[member]])])

    team = dataclasses.make_dataclass("Team", [("members", dict[str, list[Player]])])
    stored = pack_anything(team({"red": [Player(7, REWARD_TIME)]}))
    with pytest.raises(Incompatible, match=r"their fields differ.*Player\.coins"):
        StructCodec(team_of(("coins", int, 0)), version=1).unpack(stored)
    assert StructCodec(team_of(("coins", int, 0)), version=2).unpack(stored).members["red"][0].coins == 0
    assert StructCodec(team_of(("gold", int, 0)), version=1).unpack(stored).members["red"][0].gold == 7


@pytest.mark.parametrize("value", [{1}, Decimal("1.5"), datetime(2027, 1, 1), [Event({"id": UUID(int=1)})]])
@pytest.mark.parametrize("sibling", [1, Decimal(1)], ids=["msgpack", "plain"])
def test_object_in_a_dict_refuses_what_any_would_change(value: Any, sibling: Any) -> None:
    log = dataclasses.make_dataclass("Log", [("events", list[Event | None])])
    with pytest.raises(Unsavable, match=r"events\[1\]\.details\['a'\].* comes back as"):
        pack_anything({"log": log([None, Event({"a": value})]), "sibling": sibling})


def test_object_in_a_dict_may_have_tuples_and_type_parameters() -> None:
    @dataclasses.dataclass
    class Box[T]:
        item: T

    assert unpack_anything(pack_anything([Box(Decimal(1))]), list[Box[Decimal]]) == [Box(Decimal(1))]
    assert unpack_anything(pack_anything([Event({"a": (1, 2)})]), list[Event]) == [Event({"a": [1, 2]})]


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
def test_signaling_nan_is_saved(codec_class: Any) -> None:
    wallet = dataclasses.make_dataclass("Wallet", [("gold", Decimal), ("note", Any)])
    codec = codec_class(wallet, version=1)
    assert codec.unpack(codec.pack(wallet(Decimal("sNaN"), None))).gold.is_snan()


def test_time_that_a_node_writes_into_a_typed_state_keeps_its_zone() -> None:
    stored = repack_with_schema(pack_anything(Player(0, datetime(2027, 1, 1))), {"gold": 1, "last_reward": REWARD_TIME})
    assert behaviour(unpack_anything(stored, Player).last_reward) == behaviour(REWARD_TIME)


@pytest.mark.parametrize("version", [1, 2])
def test_codec_reads_a_class_that_was_saved_with_zones(version: int) -> None:
    player = Player(5, REWARD_TIME, BADGES)
    codec = StructCodec(Player, version=version)
    for loaded in codec.unpack(pack_anything(player)), decode_as_saved(pack_anything(player), codec):
        assert loaded == player and loaded.last_reward.tzinfo is BERLIN


def test_objects_as_keys_limit_a_zone_to_its_offset() -> None:
    position = dataclasses.make_dataclass("Position", [("x", int)], frozen=True)
    world = dataclasses.make_dataclass("World", [("planted", dict[position, datetime])])
    loaded = unpack_anything(pack_anything(world({position(1): REWARD_TIME})), world)
    assert loaded.planted[position(1)].isoformat() == REWARD_TIME.isoformat()
    (loaded,) = unpack_anything(pack_anything([world({position(1): REWARD_TIME})]), list[world])
    assert loaded.planted[position(1)].isoformat() == REWARD_TIME.isoformat()


@pytest.mark.parametrize("value_type, value", [(int, 1), (datetime, REWARD_TIME)])
def test_objects_as_keys_are_refused_among_plain_values_that_msgpack_lacks(value_type: Any, value: Any) -> None:
    world = dataclasses.make_dataclass("World", [("scores", dict[Team, value_type])])
    with pytest.raises(Unsavable, match="keys are objects"):
        pack_anything({"world": world({Team(1): value}), "price": Decimal(1)})


@dataclasses.dataclass(frozen=True)
class Team:
    number: int


@dataclasses.dataclass(frozen=True)
class Outfit:
    badges: frozenset[str]


@dataclasses.dataclass
class Shop:
    prices: dict[Outfit, int]


class Guild(pydantic.BaseModel):
    badges: set[str]
    teams: set[frozenset[str]]


def states_with_sets() -> list[bytes]:
    player = Player(0, datetime(2027, 1, 1), set(BADGES))
    guild = Guild(badges=BADGES, teams={frozenset({badge, "a"}) for badge in BADGES})
    stored_player = {"gold": 0, "last_reward": "2027-01-01T00:00:00", "badges": sorted(BADGES)}
    mementos = [
        *map(pack_anything, [player, [player], Player(0, REWARD_TIME, set(BADGES)), guild, guild.model_dump()]),
        *map(pack_anything, [shop := Shop({Outfit(frozenset(BADGES)): 1}), [shop]]),
        *(codec_class(Player, version=1).pack(player) for codec_class in (StructCodec, JsonCodec)),
        change(as_json({"badges": sorted(BADGES), "teams": []}), Guild, lambda state: state.badges.add("a")),
    ]
    for pack in as_json, pack_anything:
        for data in stored_player, stored_player | {"pet": "cat"}:
            mementos += [
                change(pack(data), Player, earn),
                change(pack([data]), list[Player], lambda players: earn(players[0])),
            ]
    return list(map(bytes, mementos))


def test_equal_sets_have_equal_bytes_in_every_process() -> None:
    program = f"from {__name__} import states_with_sets; print(states_with_sets())"
    printed = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": "7"}, text=True
    )
    assert printed.strip() == str(states_with_sets())


class Chat(pydantic.BaseModel):
    lines: deque[str] = pydantic.Field(default_factory=lambda: deque(maxlen=3))


class CappedChat(pydantic.BaseModel):
    lines: Annotated[deque[str], pydantic.AfterValidator(lambda items: deque(items, maxlen=3))] = deque(maxlen=3)


def test_deque_that_would_lose_its_limit_is_refused() -> None:
    with pytest.raises(Unsavable, match=r"Chat\.lines: .* maxlen=3"):
        pack_anything({"room": Chat()})
    with pytest.raises(Unsavable, match="maxlen=3"):
        change(as_json({}), Chat, lambda chat: chat.lines.append("hello"))
    assert unpack_anything(pack_anything(Chat(lines=deque("abcd"))), Chat).lines == deque("abcd")


@pytest.mark.parametrize("stored", [pack_anything(CappedChat()), as_json({})], ids=["msgpack", "json"])
def test_deque_whose_validator_sets_its_limit_stays_capped(stored: Any) -> None:
    for line in "abcde":
        stored = change(stored, CappedChat, lambda chat, line=line: chat.lines.append(line))
    assert unpack_anything(stored) == {"lines": ["c", "d", "e"]}


def test_copy_of_a_model_shares_only_its_lock() -> None:
    class Room(pydantic.BaseModel):
        bag: list[str] = []
        _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)

    room = Room()
    duplicate = copy_state(room)
    assert duplicate.bag is not room.bag and duplicate._lock is room._lock


@pytest.mark.parametrize("factory", [lambda: defaultdict(int), Counter], ids=["defaultdict", "Counter"])
def test_dict_that_would_lose_its_default_value_is_refused(factory: Any) -> None:
    scores = pydantic.create_model("Scores", points=(dict[str, int], pydantic.Field(default_factory=factory)))
    with pytest.raises(Unsavable, match=r"Scores\.points: .* comes back as a dict"):
        pack_anything(scores())
    with pytest.raises(Unsavable, match="comes back as a dict"):
        change(as_json({}), scores, lambda state: state.points.update(ann=1))
    declared_type = Counter[str] if factory is Counter else defaultdict[str, int]
    scores = pydantic.create_model("Scores", points=(declared_type, pydantic.Field(default_factory=factory)))
    for stored in pack_anything(scores()), change(as_json({}), scores, lambda state: state.points.update(ann=1)):
        assert unpack_anything(stored, scores).points["bob"] == 0


class Profile:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)


def test_copy_of_a_default_shares_no_mutable_object() -> None:
    default = {"guest": Profile(name="guest"), "bag": Profile(lock=threading.Lock(), items=[]), "log": bytearray()}
    duplicate = copy_state(default)
    assert duplicate["guest"] is not default["guest"] and duplicate["guest"].name == "guest"
    assert duplicate["bag"].items is not default["bag"].items and duplicate["bag"].lock is default["bag"].lock


def test_default_that_cannot_be_copied_is_refused_unless_a_class_may_exclude_it() -> None:
    ids = (number for number in itertools.count())
    for default in ids, {"ids": ids}, [Profile(ids=ids)]:
        with pytest.raises(TypeError, match="cannot be copied"):
            copy_state(default)
    game = dataclasses.make_dataclass("Game", [("bag", list[str]), ("ids", Any)])([], ids)
    assert copy_state(game).ids is ids and copy_state(game).bag is not game.bag


@pytest.mark.parametrize("form", ["dataclass", "Struct", "StructCodec", "dataclass in a list"])
@pytest.mark.parametrize("set_type", [set, set[Any], set[tuple], frozenset], ids=str)
@pytest.mark.parametrize("time", [datetime(2027, 1, 1), REWARD_TIME], ids=["naive", "zoned"])
def test_tuples_in_a_set_without_a_member_type_load_as_tuples(form: str, set_type: Any, time: datetime) -> None:
    value = (set_type({(1, 2), (3, (4, "a"))}), time)
    loaded = round_trip_in(form, tuple[set_type, datetime])(value)
    assert behaviour(loaded) == behaviour(value)


@pytest.mark.parametrize("undeclared", [{}, {"pet": "cat"}], ids=["declared", "undeclared"])
def test_change_keeps_the_tuples_in_a_set_without_a_member_type(undeclared: dict[str, str]) -> None:
    board = dataclasses.make_dataclass("Board", [("cells", set)])
    stored = change(pack_anything([board({(1, 2)})]), None, lambda data: data[0].update(undeclared))
    for cell in (3, 4), (5, 6):
        stored = change(stored, list[board], lambda boards, cell=cell: boards[0].cells.add(cell))
    assert unpack_anything(stored, list[board]) == [board({(1, 2), (3, 4), (5, 6)})]
