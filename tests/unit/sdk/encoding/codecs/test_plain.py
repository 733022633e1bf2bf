"""A plain value is either loaded with its original type, or rejected with its path."""

import collections
import dataclasses
import datetime as dt
import enum
import threading
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import lastgood
from lastgood.encoding.checks.comparison import DEPTH_MAX
from lastgood.encoding.codecs.anything import pack_anything, unpack_anything
from lastgood.encoding.codecs.plain import pack_plain
from lastgood.encoding.frame import Kind

GOLDEN = Path(__file__).parents[4] / "golden/sdk"
BERLIN = ZoneInfo("Europe/Berlin")
TWICE = dt.datetime(2026, 10, 25, 2, 30)


def back(value: Any, kind: Any = None) -> Any:
    return unpack_anything(lastgood.Memento.from_bytes(bytes(pack_anything(value))), kind)


def told(value: Any) -> str:
    """With types, order, zones and folds, which `==` leaves out."""
    if isinstance(value, set | frozenset):
        return f"{type(value)} {sorted(map(told, value))}"
    return f"{type(value)} {value!r}"


@pytest.mark.parametrize(
    "value",
    [
        {1, 2},
        frozenset({(1, "a"), Decimal(2), frozenset({3})}),
        Decimal("1.50"),
        10**30,
        -(2**63) - 1,
        1 << 20_000,
        TWICE,
        TWICE.replace(fold=1),
        TWICE.replace(fold=1, tzinfo=BERLIN),
        TWICE.replace(month=3, day=29, tzinfo=BERLIN),  # an hour that is left out
        TWICE.replace(tzinfo=dt.timezone(dt.timedelta(hours=-3))),
        dt.datetime.max.replace(tzinfo=dt.UTC),
        dt.date(1, 1, 1),
        dt.time(2, 30, fold=1),
        dt.timedelta(-1, 2, 3),
        UUID(int=7),
        bytearray(b"\0"),
        1 + 2j,
        {(3, 4): "water", (3, (4, 5)): None},
        {Decimal(1): 1, dt.date(2026, 1, 1): [2], frozenset({1}): 3, 2**70: 4},
        {1: "a", "1": "b", None: "c", 1.5: "d", b"1": {"e"}},
        {"deep": [{"er": {True: [Decimal("-0"), float("inf")]}}]},
    ],
    ids=lambda value: type(value).__name__,
)
def test_supported_types_round_trip(value: Any) -> None:
    for whole in (value, {"field": [value]}):
        found = back(whole)
        assert found == whole and (type(value) is int or told(found) == told(whole))


SCALARS = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text(st.characters(codec="utf-8")),
    st.binary(), st.decimals(allow_nan=False), st.datetimes(timezones=st.sampled_from([None, dt.UTC, BERLIN])),
    st.dates(), st.timedeltas(), st.uuids(),
)  # fmt: skip
KEYS = st.one_of(SCALARS, st.frozensets(SCALARS, max_size=3), st.tuples(SCALARS, SCALARS))


@settings(derandomize=True, max_examples=300)
@given(
    st.recursive(
        st.one_of(SCALARS, st.sets(KEYS, max_size=3)),
        lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(KEYS, inner, max_size=4)),
        max_leaves=12,
    )
)
def test_arbitrary_values_round_trip(value: Any) -> None:
    assert back(value) == value


def test_native_msgpack_values_use_no_extension() -> None:
    """So that earlier releases go on reading it."""
    value = {"players": [{"name": "ann", "at": (3, 4), "since": dt.datetime(2026, 1, 1, tzinfo=dt.UTC)}], (3, 4): b"x"}
    memento = pack_anything(value)
    assert (memento.kind, memento.payload) == (Kind.STRUCT, msgspec.msgpack.encode(value))
    assert back((1, (2, 3))) == [1, [2, 3]]


def test_exact_mode_preserves_tuples_and_rejects_objects() -> None:
    """Its next version goes on with the state, and does not expect lists where tuples were."""
    for value in ((1, [(2,)]), {"at": (3, 4), "seen": {(1,): (2, [3])}}):
        assert unpack_anything(pack_plain(value, "state of v1", exact=True)) == value
    with pytest.raises(lastgood.Unsavable, match=r"s\['ann'\]: a Game comes back as a dict"):
        pack_plain({"ann": Game()}, "s", exact=True)


def test_extensions_match_golden_file() -> None:
    value = {
        "tiles": {(3, 4): {"water"}},
        "price": Decimal("1.50"),
        "wei": 10**30,
        "since": TWICE.replace(tzinfo=BERLIN),
    }
    golden = (GOLDEN / "memento-plain.bin").read_bytes()
    assert golden == bytes(pack_anything(value)), "written differently now: that needs another name in the extension"
    assert unpack_anything(lastgood.Memento.from_bytes(golden)) == value


class Team(enum.Enum):
    RED = "red"


class Rank(enum.IntEnum):
    FIRST = 1


class Pair(NamedTuple):
    x: int


class Name(str):
    pass


class Model:  # resembles a pydantic model
    def model_dump(self) -> dict[str, Any]:
        return {}


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (Team.RED, "a Team comes back as a str"),
        (Rank.FIRST, "a Rank comes back as a int"),
        (Pair(1), "a Pair comes back as a list"),
        (collections.defaultdict(int), "a defaultdict comes back as a dict"),
        (collections.Counter("a"), "a Counter comes back as a dict"),
        (memoryview(b"a"), "a memoryview comes back as a bytes"),
        (Name("ann"), r"an object that cannot be serialized \(.*Name\)"),
        (numpy.float64(1.5), r"numpy.float64\): save its tolist\(\)"),
        (numpy.zeros(2), r"numpy.ndarray\): save its tolist\(\)"),
        (Model(), r"save its model_dump\(\)"),
        (collections.deque([1]), r"collections.deque\)"),
        (threading.Lock(), "is a lock"),
        (dt.time(1, tzinfo=BERLIN), "a time comes back as a str"),
        ("\ud800", "lone surrogates"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_lossy_value_is_rejected_with_its_path(value: Any, words: str) -> None:
    for whole in ({"players": [{"ann": value}]}, {"players": [{"ann": value}], "more": {1}}):
        with pytest.raises(lastgood.Unsavable, match=words) as refused:
            pack_anything(whole)
        assert refused.value.path == "value['players'][0]['ann']"
        assert str(refused.value).startswith(refused.value.path)


@pytest.mark.parametrize("first", [1, 1.5])
def test_other_type_among_many_numbers_is_detected(first: float) -> None:
    numbers = [first, *range(20_000)]
    for other in (Decimal(2), Decimal("sNaN"), set(), dt.timedelta(1), bytearray(), True):
        assert told(back([*numbers, other])[-1]) == told(other)
    with pytest.raises(lastgood.Unsavable, match=r"value\[20001\]: a Rank"):
        pack_anything([*numbers, Rank.FIRST])


@pytest.mark.parametrize(
    "phase", [enum.StrEnum("Phase", ["OPEN"]).OPEN, enum.Enum("Phase", {"OPEN": "open"}, type=str).OPEN]
)
def test_string_enum_is_saved_as_its_value(phase: Any) -> None:
    for build in (lambda text: text, lambda text: {text: [text]}, lambda text: {text: [text, {text}], 1: Decimal(1)}):
        assert pack_anything(build(phase)) == pack_anything(build("open"))
        with pytest.raises(lastgood.Unsavable, match="a Phase comes back as a str"):
            pack_plain(build(phase), "state of a host", exact=True)
    assert back({"phase": phase}, dict[str, type(phase)])["phase"] is phase


def test_error_path_identifies_unsavable_key() -> None:
    with pytest.raises(lastgood.Unsavable, match=r"value\['teams'\]\[<Team.RED: 'red'>\] \(the key\): a Team"):
        pack_anything({"teams": {Team.RED: 1}})


def nested(levels: int, inner: Any) -> Any:
    for _ in range(levels):
        inner = [inner]
    return inner


def test_excessive_nesting_is_rejected() -> None:
    for value in ({"a": 1, "b": nested(DEPTH_MAX + 10, 1)}, {"b": nested(2000, {1})}):
        with pytest.raises(lastgood.Unsavable, match=r"value\['b'\]\[0\].* is nested too deep"):
            pack_anything(value)
    with pytest.raises(lastgood.Unsavable, match=r"game\.extra\[0\].* is nested too deep"):
        lastgood.StructCodec(Game, version=1).pack(Game(extra=nested(DEPTH_MAX + 10, 1)))
    assert back(nested(DEPTH_MAX - 10, 1)) == nested(DEPTH_MAX - 10, 1)


@dataclasses.dataclass
class Game:
    price: Decimal = Decimal(0)
    visited: set[int] = dataclasses.field(default_factory=set)
    since: dt.datetime | None = None
    extra: Any = None


def test_plain_value_is_converted_to_requested_type() -> None:
    """Of a plain value, also of one with objects in it; what an object holds without a class is plain data."""
    game = Game(Decimal("1.50"), {1}, TWICE, [1.5])
    assert back(dataclasses.asdict(game), Game) == back(game, Game) == game
    assert back({"ann": game, "seen": {3}}, dict[str, Game | set[int]]) == {"ann": game, "seen": {3}}
    assert back({"visited": {1}}, dict[str, list[int]]) == {"visited": [1]}
    with pytest.raises(lastgood.Incompatible, match="Expected `decimal`"):
        back({"price": {1}}, Game)


@pytest.mark.parametrize("codec", [lastgood.StructCodec, lastgood.JsonCodec])
def test_codecs_preserve_instants_in_repeated_hour(codec: Any) -> None:
    """Python finds the same moment different in two zones, and two hours the same, where a clock has an hour twice."""
    made = codec(Game, version=1)
    for fold, utc in ((0, 0), (1, 1)):
        found = made.unpack(made.pack(Game(since=TWICE.replace(fold=fold, tzinfo=BERLIN)))).since
        assert found.astimezone(dt.UTC) == dt.datetime(2026, 10, 25, utc, 30, tzinfo=dt.UTC)
    assert made.unpack(made.pack(Game(since=TWICE))).since == TWICE
    with pytest.raises(lastgood.Unsavable, match=r"game.since: datetime.datetime\(.*, fold=1\) comes back as"):
        made.pack(Game(since=TWICE.replace(fold=1)))


def test_error_reports_unknown_extension() -> None:
    content = msgspec.msgpack.encode(msgspec.msgpack.Ext(1, msgspec.msgpack.encode(("quaternion", [1]))))
    memento = lastgood.Memento(kind=Kind.PLAIN, schema="value", version=1, fingerprint=bytes(16), payload=content)
    with pytest.raises(lastgood.DamagedMemento, match="'quaternion' requires a newer version"):
        unpack_anything(memento)


def test_a_field_that_came_from_its_default_is_saved() -> None:
    kind: Any = dataclasses.make_dataclass("Player", [("gold", int), ("lives", int, 3)])
    players = unpack_anything(pack_anything({"ann": {"gold": 17}}), dict[str, kind])
    assert unpack_anything(pack_anything(players)) == {"ann": {"gold": 17, "lives": 3}}
    late = dataclasses.make_dataclass(
        "Player", [("gold", int), ("lives", int, dataclasses.field(default=3, init=False))]
    )
    assert unpack_anything(pack_anything(late(17))) == {"gold": 17, "lives": 3}
