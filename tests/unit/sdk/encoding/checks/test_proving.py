"""Type proofs accept only values that survive a round trip, and they accept typical objects."""

import dataclasses
import enum
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

import msgspec
import pytest
from msgspec import inspect

import lastgood
from lastgood.encoding.checks.comparison import are_identical
from lastgood.encoding.checks.proving import build_proof, prove_round_trip


class Team(enum.Enum):
    RED = "red"


class Rank(enum.IntEnum):
    FIRST = 1


class Tally(dict):
    pass


@dataclasses.dataclass
class Player:
    name: str
    gold: int
    at: list[float]
    quests: dict[str, int]
    team: Team | None = None
    friends: list[Player] = dataclasses.field(default_factory=list)


class Item(msgspec.Struct):
    ident: UUID
    price: Decimal
    made: datetime | None
    day: date
    tags: set[str]
    marks: tuple[int, ...] | None = None


class Narrow(msgspec.Struct):
    hp: int

    def __post_init__(self) -> None:
        self.hp = min(self.hp, 100)


def proved(value: Any, kind: Any) -> bool:
    proof = build_proof(inspect.type_info(kind))
    return proof is not None and any(prove_round_trip(value, proof))


def comes_back(value: Any, kind: Any) -> bool:
    try:
        return are_identical(value, msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind))
    except msgspec.ValidationError:
        return False


VALUES = [None, True, 1, 1.5, 2**53 + 1, -7, "red", "x", b"b", Team.RED, Rank.FIRST, Decimal("1.10"), UUID(int=7)]
VALUES += [date(2026, 1, 2), datetime(2026, 1, 2), datetime(2026, 1, 2, tzinfo=UTC), datetime(2026, 1, 2, fold=1)]
VALUES += [datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=2))), [], [1], [1.5, 2], (1,), {"x"}, frozenset({"x"})]
VALUES += [{}, {"a": 1}, {"a": True}, {1: 1}, Tally(a=1), Narrow(7), Player("ann", 1, [], {})]
KINDS: list[Any] = [None, bool, int, float, str, bytes, Team, Rank, Decimal, UUID, date, datetime, list[int]]
KINDS += [list[float], tuple[int, ...], set[str], frozenset[str], dict[str, int], dict[int, int], Narrow, Player, Any]
KINDS += [int | None, int | float, list[int] | None, datetime | None, Player | None, int | str]


@pytest.mark.parametrize("kind", KINDS, ids=str)
def test_proof_implies_round_trip(kind: Any) -> None:
    """Each value where each type is declared."""
    wrong = [value for value in VALUES if proved(value, kind) and not comes_back(value, kind)]
    assert not wrong
    assert not [value for value in VALUES if proved([value], list[kind]) and not comes_back([value], list[kind])]


def test_typical_objects_are_proved() -> None:
    ann = Player("ann", 17, [1, 2.5], {"dragon": 3}, Team.RED, [Player("bob", 1, [], {})])
    assert proved(ann, Player)
    assert proved(Item(UUID(int=1), Decimal("1.10"), datetime.now(UTC), date(2026, 1, 2), {"new"}, (1, 2)), Item)


@pytest.mark.parametrize(
    ("field", "value"), [("gold", True), ("name", Team.RED), ("quests", Tally()), ("gold", Rank(1))]
)
def test_one_wrong_value_among_thousands_is_refused(field: str, value: Any) -> None:
    players = [Player(f"player {n}", n, [0.5], {"a": n}) for n in range(Random(1).randrange(9_000, 20_000))]
    codec = lastgood.StructCodec(list[Player], name="players", version=1)
    assert len(codec.pack(players)) > 300_000
    setattr(players[8_500], field, value)
    with pytest.raises(lastgood.Unsavable, match=rf"players\[8500\]\.{field}"):
        codec.pack(players)


class Link(msgspec.Struct):
    next: Link | None
    gold: int


class Branch(msgspec.Struct):
    next: Branch | int | None
    gold: int


@pytest.mark.parametrize("kind", [Link, Branch])
def test_wrong_value_in_a_recursive_union_is_refused(kind: Any) -> None:
    codec = lastgood.StructCodec(kind, name="chain", version=1)
    assert codec.pack(kind(kind(None, 2), 1))
    with pytest.raises(lastgood.Unsavable, match="gold"):
        codec.pack(kind(kind(None, "two"), 1))
