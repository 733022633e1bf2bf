"""StructCodec and JsonCodec: round trips, rejected values and excluded fields."""

import asyncio
import collections
import contextlib
import datetime
import enum
import io
import socket
import threading
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import lastgood

CODECS = [lastgood.StructCodec, lastgood.JsonCodec]
both = pytest.mark.parametrize("codec", CODECS)


class Team(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Buff:
    name: str
    until: datetime.datetime | None = None


@dataclass
class Player:
    name: str
    hp: int = 100
    x: float = 0.0
    team: Team = Team.RED
    buffs: list[Buff] = field(default_factory=list)
    lock: Any = field(default=None, repr=False)


class Wizard(Player):
    pass


class Item(msgspec.Struct, rename="camel"):
    item_kind: str
    owner: Player | None = None


@dataclass
class Game:
    players: list[Player]
    items: dict[str, Item] = field(default_factory=dict)
    seen: set[int] = field(default_factory=set)
    seed: str = ""
    extra: Any = None


def game() -> Game:
    now = datetime.datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=datetime.UTC)
    ann = Player("Ann", x=1, buffs=[Buff("haste", now), Buff("slow")])
    return Game([ann, Player("Bob", hp=-3, team=Team.BLUE)], {"a": Item("sword", ann)}, {3, 1, 2}, "\0\xff", {"k": [1]})


@both
def test_state_round_trips(codec: Any) -> None:
    made = codec(Game, version=3)
    saved = made.pack(game())
    assert made.unpack(saved) == game()
    assert (saved.schema, saved.version) == ("game", 3)
    assert made.unpack(lastgood.Memento.from_bytes(bytes(saved))) == game()


@both
@settings(derandomize=True, max_examples=60)
@given(
    players=st.lists(
        st.builds(
            Player,
            name=st.text(st.characters(codec="utf-8")),
            hp=st.integers(-(2**63), 2**63),
            x=st.floats(allow_nan=False, allow_infinity=False),
        )
    ),
    seen=st.sets(st.integers(0, 2**64 - 1)),
)
def test_arbitrary_states_round_trip(codec: Any, players: list[Player], seen: set[int]) -> None:
    made = codec(Game, version=1)
    state = Game(players, seen=seen)
    assert made.unpack(made.pack(state)) == state


# ---------------------------------------------------------------- what has no bytes


def generator():
    yield


def things() -> dict[str, Any]:
    return {
        "a lock": threading.Lock(),
        "a lock (_thread.RLock)": threading.RLock(),
        "an event": threading.Event(),
        "a thread": threading.current_thread(),
        "a file": io.BytesIO(),
        "a generator": generator(),
        "a function": generator,
        "a module": io,
        "an object that cannot be serialized": object(),
    }


@both
@pytest.mark.parametrize("what", things())
def test_unsavable_value_is_rejected_with_its_path(codec: Any, what: str) -> None:
    state = game()
    state.players[1].lock = things()[what]
    with pytest.raises(lastgood.Unsavable) as refused:
        codec(Game, version=1).pack(state)
    assert refused.value.path == "game.players[1].lock"
    assert str(refused.value).startswith(f"game.players[1].lock is {what}")


@both
async def test_tasks_and_sockets_are_rejected(codec: Any) -> None:
    state = game()
    state.items["a"].owner = Player("Eve")
    task = asyncio.ensure_future(asyncio.sleep(0))
    state.items["a"].owner.lock = task
    with pytest.raises(lastgood.Unsavable, match=r"game.items\['a'\].owner.lock is a task \(_asyncio.Task\)"):
        codec(Game, version=1).pack(state)
    await task
    with contextlib.closing(socket.socket()) as opened:
        state.items["a"].owner.lock = opened
        with pytest.raises(lastgood.Unsavable, match=r"owner.lock is a socket \(socket.socket\)"):
            codec(Game, version=1).pack(state)


@both
@pytest.mark.parametrize(
    ("value", "path", "words"),
    [
        (2**64, "game.extra[0]", "an integer outside"),
        ("\ud800", "game.extra[0]", "lone surrogates"),
        (Player("Ann"), "game.extra[0]", "a Player comes back as a dict"),
        ((1, 2), "game.extra[0]", "a tuple comes back as a list"),
    ],
)
def test_lossy_values_are_rejected(codec: Any, value: Any, path: str, words: str) -> None:
    if codec is lastgood.JsonCodec and value == 2**64:
        value = 2**64 + 1  # JSON has it, and reads it back
        assert codec(Game, version=1).unpack(codec(Game, version=1).pack(Game([], extra=[value]))).extra == [value]
        return
    with pytest.raises(lastgood.Unsavable, match=words) as refused:
        codec(Game, version=1).pack(Game([], extra=[value]))
    assert refused.value.path == path


@both
def test_subclass_instance_is_rejected(codec: Any) -> None:
    with pytest.raises(lastgood.Unsavable, match=r"game.players\[0\]: a Wizard comes back as a Player"):
        codec(Game, version=1).pack(Game([Wizard("Merlin")]))
    with pytest.raises(lastgood.Unsavable, match="player must be a Player, got Wizard"):
        codec(Player, version=1).pack(Wizard("Merlin"))


class Rank(enum.IntEnum):
    FIRST = 1


class Pair(NamedTuple):
    x: int
    y: int


@dataclass
class Mixed:
    counts: dict[int, int] = field(default_factory=dict)
    rank: int = 0
    pair: tuple[int, int] = (0, 0)
    seen: set[int] = field(default_factory=set)
    unseen: Any = field(default=None, compare=False)


@both
@pytest.mark.parametrize(
    ("state", "words"),
    [
        (Mixed(counts=collections.defaultdict(int, {1: 1})), "mixed.counts: a defaultdict comes back as a dict"),
        (Mixed(counts=collections.Counter([1])), "mixed.counts: a Counter comes back as a dict"),
        (Mixed(counts={Rank.FIRST: 1}), r"mixed.counts\[.*\] \(the key\): a Rank comes back as a int"),
        (Mixed(rank=Rank.FIRST), "mixed.rank: a Rank comes back as a int"),
        (Mixed(pair=Pair(1, 2)), "mixed.pair: a Pair comes back as a tuple"),
        (Mixed(seen={5, Rank.FIRST}), "mixed.seen{}: a Rank comes back as a int"),
        (Mixed(unseen=(1, 2)), "mixed.unseen: a tuple comes back as a list"),
    ],
)
def test_loss_that_equality_ignores_is_rejected(codec: Any, state: Mixed, words: str) -> None:
    """`==` sees no difference in any of them."""
    with pytest.raises(lastgood.Unsavable, match=words):
        codec(Mixed, version=1).pack(state)


@dataclass
class Fresh:
    """Whoever makes one gets a new player."""

    hp: int = 100
    lock: Any = None

    def __post_init__(self) -> None:
        if self.hp <= 0:
            raise ValueError("a new player needs hp")
        self.hp = 100


@both
@pytest.mark.parametrize(("hp", "words"), [(7, "fresh.hp: 7 comes back as 100"), (0, "fresh .* a new player needs hp")])
@pytest.mark.parametrize("exclude", [[], ["Fresh.lock"]])
def test_state_altered_by_reconstruction_is_rejected(codec: Any, exclude: list[str], hp: int, words: str) -> None:
    state = Fresh()
    state.hp = hp
    with pytest.raises(lastgood.Unsavable, match=words):
        codec(Fresh, version=1, exclude=exclude).pack(state)


@both
def test_wrong_field_type_is_rejected_on_pack(codec: Any) -> None:
    """Not when it is to be restored."""
    with pytest.raises(lastgood.Unsavable, match=r"Expected `int`, got `str` - at `game.players\[0\].hp`"):
        codec(Game, version=1).pack(Game([Player("Ann", hp="many")]))


@both
def test_cyclic_state_is_rejected(codec: Any) -> None:
    loop: list[Any] = [1]
    loop.append({"again": loop})
    with pytest.raises(lastgood.Unsavable, match=r"game.extra\[1\]\['again'\] refers back to game.extra"):
        codec(Game, version=1).pack(Game([], extra=loop))


@pytest.mark.parametrize("number", [float("nan"), float("inf"), float("-inf")])
def test_json_rejects_non_finite_numbers(number: float) -> None:
    state = Game([Player("Ann", x=number)])
    with pytest.raises(lastgood.Unsavable, match=r"game.players\[0\].x is not a finite number"):
        lastgood.JsonCodec(Game, version=1).pack(state)
    made = lastgood.StructCodec(Game, version=1)
    assert str(made.unpack(made.pack(state)).players[0].x) == str(number)


def test_json_rejects_bytes_fields() -> None:
    """A str of an older version would be read as bytes: "anna" as b"jy\\xda"."""
    with pytest.raises(
        lastgood.Unsavable, match=r"seeds\[\] has type bytes, which JSON cannot distinguish from a string"
    ):
        lastgood.JsonCodec(dict[str, bytes | None], name="seeds", version=1)
    made = lastgood.StructCodec(dict[str, bytes], name="seeds", version=2)
    assert made.unpack(made.pack({"a": b"\0\xff"})) == {"a": b"\0\xff"}
    with pytest.raises(lastgood.Incompatible, match="Expected `bytes`, got `str`"):
        made.unpack(lastgood.StructCodec(dict[str, str], name="seeds", version=1).pack({"a": "anna"}))


def test_unchecked_codec_detects_wrong_type_only_on_unpack() -> None:
    made = lastgood.StructCodec(Game, version=1, checked=False)
    wrong = made.pack(Game([Player("Ann", hp="many")]))
    with pytest.raises(lastgood.Incompatible, match=r"game.players"):
        made.unpack(wrong)
    with pytest.raises(lastgood.Unsavable, match="is a lock"):
        made.pack(Game([Player("Ann", lock=threading.Lock())]))


class Point(NamedTuple):
    x: int
    y: int


class Row(msgspec.Struct, array_like=True):
    x: int


class Sparse(msgspec.Struct, omit_defaults=True):
    x: int = 0


@dataclass
class Held:
    task: asyncio.Task[None] | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)


class Events(msgspec.Struct):
    one: asyncio.Event


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (list[Point], r"s\[\]: Point is saved by position"),
        (dict[str, Row], r"s\[\]: Row \(array_like\) is saved by position"),
        (Sparse, "Sparse has omit_defaults"),
        (dict[str, asyncio.Event], r"s\[\] is of type Event, which cannot be serialized"),
        (
            dict[str, Held],
            r"s\[\]\.(lock|task) is of type \w+, which cannot be serialized: .*exclude=\['Held\.\1'\]",
        ),
        (list[Events], r"s\[\]\.one is of type Event, .*exclude=\['Events\.one'\]"),
    ],
)
def test_unsupported_types_are_rejected_by_constructor(kind: Any, words: str) -> None:
    with pytest.raises(lastgood.Unsavable, match=words):
        lastgood.StructCodec(kind, name="s", version=1)


def test_invalid_arguments_are_rejected() -> None:
    for wrong in ({"version": 0}, {"version": 1, "reads_from": 2}, {"version": 1, "name": "x" * 129}):
        with pytest.raises(ValueError):
            lastgood.StructCodec(Game, **wrong)
    with pytest.raises(ValueError, match=r"no field Game.nothing"):
        lastgood.StructCodec(Game, version=1, exclude=["Game.nothing"])
    with pytest.raises(ValueError, match=r"there is no field Game.nothing"):
        lastgood.StructCodec(Game, version=1, renamed={"Game.nothing": "old"})
    with pytest.raises(ValueError, match="'seed' is a current field of Game"):
        lastgood.StructCodec(Game, version=1, renamed={"Game.extra": "seed"})


# ---------------------------------------------------------------- exclusions


@dataclass
class Room:
    seats: dict[str, Held]
    rows: list[list[Held] | None] = field(default_factory=list)
    best: Held | int | None = None
    plain: list[int] = field(default_factory=list)
    tasks: set[Any] = field(default_factory=set)
    made: int = field(init=False, default=0)
    guard: threading.Lock = field(default_factory=threading.Lock)


@both
def test_excluded_fields_get_their_defaults(codec: Any) -> None:
    made = codec(Held, version=1, exclude=["Held.task", "Held.lock"])
    state = Held()
    back = made.unpack(made.pack(state))
    assert back.lock is not state.lock and not back.lock.locked() and back.task is None


@dataclass
class Named:
    name: str
    lock: threading.Lock = field(default_factory=threading.Lock, compare=False)


@dataclass
class Hall:
    seats: dict[str, Named]
    rows: list[list[Named]] = field(default_factory=list)
    best: Named | int | None = None
    pairs: tuple[Named, ...] = ()
    plain: list[int] = field(default_factory=list)
    made: int = field(init=False, default=0)
    task: Any = field(default=None, compare=False)


@both
def test_exclusions_apply_in_nested_containers(codec: Any) -> None:
    made = codec(Hall, version=1, exclude=["Hall.task", "Named.lock"])
    state = Hall({"a": Named("Ann")}, [[Named("Bob")], []], Named("Cid"), (Named("Dan"), Named("Eve")), [1, 2])
    state.task, state.made = threading.Lock(), 7
    back = made.unpack(made.pack(state))
    assert back == state and back.task is None and back.made == 7
    assert back.seats["a"].lock is not state.seats["a"].lock and back.pairs[1].lock.acquire(blocking=False)
    state.best = 3
    assert made.unpack(made.pack(state)).best == 3
    state.seats["a"].name = threading.Lock()  # type: ignore[assignment]
    with pytest.raises(lastgood.Unsavable, match=r"hall.seats\['a'\].name is a lock"):
        made.pack(state)
    state.seats = [1]  # type: ignore[assignment]
    with pytest.raises(lastgood.Unsavable, match="hall is not of the declared types: list where dict was declared"):
        made.pack(state)


class Sword(msgspec.Struct, tag=True, frozen=True):
    power: int
    cache: Any = None


class Shield(msgspec.Struct, tag=True, frozen=True):
    power: int


@both
def test_exclusions_apply_in_tagged_structs(codec: Any) -> None:
    made = codec(list[Sword | Shield], name="items", version=1, exclude=["Sword.cache"])
    assert made.unpack(made.pack([Sword(3, object()), Shield(4)])) == [Sword(3), Shield(4)]


@dataclass
class Must:
    lock: Any


@dataclass
class Node:
    inner: list[Node]
    lock: Any = None


def test_exclusion_without_default_or_in_recursive_class_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"Must.lock needs a default"):
        lastgood.StructCodec(Must, version=1, exclude=["Must.lock"])
    with pytest.raises(lastgood.Unsavable, match="Node contains itself"):
        lastgood.StructCodec(Node, version=1, exclude=["Node.lock"])
    made = lastgood.StructCodec(Node, version=1)
    assert made.unpack(made.pack(Node([Node([])]))) == Node([Node([])])
