"""Generics and aliases work like the types that they stand for, and only needed annotations are evaluated."""

import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NewType

import msgspec
import pytest

from lastgood import JsonCodec, StructCodec, Unsavable
from lastgood.client.repair.script_checksums import UNKNOWN_SCRIPT, function_checksum
from lastgood.encoding.codecs.anything import pack_anything, unpack_anything
from lastgood.encoding.codecs.stored_shape import decode_as_saved

if TYPE_CHECKING:
    from socket import socket


class Page[T](msgspec.Struct):
    items: list[T]
    size: int = 10


@dataclass
class Box[T]:
    item: T
    cache: Any = None


@dataclass
class Player:
    hp: int = 1
    lock: object = field(default_factory=threading.Lock, compare=False)


class Team(Page[Player]):
    pass


@dataclass
class Shop:
    prices: Page[int]
    names: Page[str]


type Players = dict[str, Player]
type Seat = Player
type MaybeSeat = Seat | None
type Swapped[V, K] = dict[K, V]
type Json = int | list[Json]
Captain = NewType("Captain", Player)


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
@pytest.mark.parametrize(
    ("kind", "state", "exclude"),
    [
        (Shop, Shop(Page([1]), Page(["a"])), ()),
        (Page[int], Page([1]), ()),
        (Box[int], Box(1), "Box.cache"),
        (Page[int], Page([1]), "Page.size"),
        (Players, {"ann": Player(2)}, "Player.lock"),
        (Swapped[Player, str], {"ann": Player(2)}, "Player.lock"),
        (list[MaybeSeat | int], [Player(2), None, 3], "Player.lock"),
        (list[Box[Player] | None], [Box(Player(2)), None], "Player.lock"),
        (list[Players | None], [{"ann": Player(2)}, None], "Player.lock"),
        (Page[Box[Seat]], Page([Box(Player(2))]), "Player.lock"),
        (Team, Team([Player(2)]), "Player.lock"),
        (list[Captain], [Player(2)], "Player.lock"),
        (Box[Final[Player]], Box(Player(2)), "Player.lock"),
    ],
)
def test_state_is_loaded_as_it_was_saved(codec_class, kind, state, exclude):
    codec = codec_class(kind, version=1, exclude=exclude)
    memento = codec.pack(state)
    assert codec.unpack(memento) == state
    assert decode_as_saved(memento, codec) == state


@dataclass
class Node:
    children: Children
    cache: int = 0


type Children = list[Node]


def test_class_that_contains_itself_through_an_alias_keeps_its_stored_form():
    """Release 0.12.0 excluded the field only outside the alias."""
    codec = StructCodec(Node, version=1, exclude="Node.cache")
    assert codec.unpack(codec.pack(Node([Node([], 2)], 1))) == Node([Node([], 2)])


def test_generic_struct_needs_no_codec():
    shop = Shop(Page([1]), Page(["a"]))
    assert unpack_anything(pack_anything(shop), Shop) == shop


def test_each_type_argument_is_checked():
    with pytest.raises(Unsavable, match="Expected `str`, got `int`"):
        pack_anything(Shop(Page([1]), Page([2])))


def test_unsupported_field_is_named_behind_an_alias():
    @dataclass
    class Game:
        lock: threading.Lock | int | threading.Event

    type Games = list[Box[Game]]
    with pytest.raises(Unsavable, match=r"exclude=\['Game.lock'\]"):
        StructCodec(Games, version=1)


@dataclass
class Settings:
    values: Json
    cache: Any = None


@pytest.mark.parametrize("exclude", [(), "Settings.cache"])
def test_recursive_alias_is_named(exclude):
    with pytest.raises(Unsavable, match=r"alias Json contains itself.*Any"):
        StructCodec(Settings, version=1, exclude=exclude)


def test_recursive_alias_does_not_make_a_state_damaged():
    with pytest.raises(TypeError, match=r"alias Json contains itself.*Any"):
        unpack_anything(pack_anything({"values": [1]}), Settings)


@dataclass
class Session:
    user: str
    link: socket | None = None


class StructSession(msgspec.Struct, kw_only=True):
    link: socket | None = None
    tags: list[str] = msgspec.field(default_factory=list)
    user: str


@pytest.mark.parametrize("cls", [Session, StructSession])
def test_only_saved_fields_need_their_types_at_run_time(cls):
    codec = StructCodec(cls, version=1, exclude=f"{cls.__name__}.link")
    assert codec.unpack(codec.pack(cls(user="ann", link=object()))) == cls(user="ann")
    with pytest.raises(Unsavable, match="name 'socket' is not defined"):
        StructCodec(cls, version=1)


def test_saved_field_with_an_unknown_type_is_refused_despite_an_exclusion():
    with pytest.raises(Unsavable, match="name 'socket' is not defined"):
        StructCodec(StructSession, version=1, exclude="StructSession.tags")


def test_repair_function_may_have_annotations_that_do_not_exist_at_run_time():
    def repair(record: socket) -> socket:
        return record

    assert function_checksum(repair) != UNKNOWN_SCRIPT
