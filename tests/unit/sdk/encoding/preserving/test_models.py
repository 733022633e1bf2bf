"""Pydantic models are saved as plain values, and `change` preserves the fields that they do not declare."""

import dataclasses
import enum
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest

pytest.importorskip("pydantic")
from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    RootModel,
    SecretStr,
    computed_field,
    field_validator,
    model_validator,
)

from lastgood import Incompatible, StructCodec, Unsavable
from lastgood.encoding.codecs.anything import pack_anything, pack_json_text, unpack_anything
from lastgood.memento import Kind
from tests.unit.sdk.encoding.preserving.attempts import as_json, change, schema_of, trade


class Rank(enum.Enum):
    LOW = 1


class Item(BaseModel):
    name: str
    count: int = 1


class Player(BaseModel):
    gold: int = 0
    items: list[Item] = []
    slots: dict[int, Item] = {}


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"]
    lives: int


class Dog(BaseModel):
    kind: Literal["dog"]
    name: str


@dataclasses.dataclass
class Kennel:
    pet: Cat | Dog
    home: PurePosixPath


class Profile(BaseModel, strict=True):
    user_id: UUID = Field(alias="userId")
    joined: datetime
    credit: Decimal
    rank: Rank
    tags: set[str]
    at: tuple[int, int]
    homes: dict[str, PurePosixPath]
    photo: bytes
    cache: Any = Field(default=None, exclude=True)
    _visits: int = PrivateAttr(0)

    @computed_field
    def tag_count(self) -> int:
        return len(self.tags)


def test_excluded_field_does_not_make_an_enum_differ_from_its_value():
    class Team(enum.StrEnum):
        RED = "red"

    class Member(BaseModel):
        model_config = ConfigDict(use_enum_values=True)
        team: Team = Team.RED
        cache: Any = Field(default=None, exclude=True)

    assert unpack_anything(pack_anything(Member(cache=object()))) == {"team": "red"}


def test_model_is_loaded_with_its_values_and_is_readable_without_its_class():
    values = {"userId": UUID(int=1), "joined": datetime(2026, 1, 1, tzinfo=UTC), "credit": Decimal("1.50")}
    values |= {"tags": {"new"}, "photo": b"\xff"}
    profile = Profile(**values, rank=Rank.LOW, at=(1, 2), homes={"a": PurePosixPath("/a")})
    used = profile.model_copy(update={"cache": object()})
    used._visits = 1
    saved = pack_anything(used)
    assert unpack_anything(saved, Profile) == profile
    assert unpack_anything(saved) == values | {"rank": 1, "at": [1, 2], "homes": {"a": "/a"}}
    assert change(saved, Profile) == saved
    assert unpack_anything(pack_anything({"ann": [profile]}), dict[str, list[Profile]]) == {"ann": [profile]}


def test_model_that_would_be_loaded_differently_is_refused():
    class Login(BaseModel):
        password: SecretStr

    class Sword(Item):
        damage: int = 3

    invalid = Player()
    invalid.gold = "many"
    for model, words in [
        (Login(password="secret"), r"Login\.password"),
        (Player(items=[Sword(name="sword")]), r"Player\.items\[0\]: a .*Sword comes back as a Item"),
        (invalid, "could not be loaded again"),
    ]:
        with pytest.raises(Unsavable, match=words):
            pack_anything(model)
    with pytest.raises(Incompatible, match="gold"):
        unpack_anything(as_json({"gold": "many"}), Player)


@pytest.mark.parametrize("pack", [pack_anything, as_json, StructCodec(dict, name="player", version=2).pack])
def test_undeclared_fields_follow_their_objects(pack):
    def edit(ann, bob):
        ann.gold += 1
        ann.items.reverse()
        bob.items.append(ann.items.pop())
        ann.items[0] = ann.items[0].model_copy(update={"count": 5})
        ann.slots[7] = ann.slots[7].model_copy(deep=True)
        ann.items.append(Item(name="new"))

    axe, cap, bow = ({"name": name, "count": 1, "rune": name} for name in ("axe", "cap", "bow"))
    empty = {"gold": 0, "items": [], "slots": {}}
    stored = [pack({"gold": 0, "items": [axe, cap], "slots": {7: bow}, "gems": 9}), pack(empty)]
    saved = trade(stored, [Player, Player], edit)
    items = [cap | {"count": 5}, {"name": "new", "count": 1}]
    assert list(map(unpack_anything, saved)) == [
        unpack_anything(pack({"gold": 1, "items": items, "slots": {7: bow}, "gems": 9})),
        empty | {"items": [axe]},
    ]
    assert list(map(schema_of, saved)) == list(map(schema_of, stored))


CAT, DOG = {"kind": "cat", "lives": 9, "name": "Tom"}, {"kind": "dog", "name": "Rex", "lives": 1}


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (RootModel[list[Annotated[Cat | Dog, Field(discriminator="kind")]]], [DOG, CAT]),
        (RootModel[dict[str, Kennel | None]], {"a": {"pet": DOG, "home": "/a", "rune": 1}, "b": None}),
        (RootModel[frozenset[Cat]], [CAT]),
        (RootModel[tuple[Cat, Dog]], [CAT, DOG]),
        (dict[str, Dog | None], {"a": DOG}),
    ],
)
def test_fields_are_preserved_within_every_kind_of_type(kind, data):
    assert change(as_json(data), kind) == as_json(data)


def test_fields_follow_objects_that_a_validator_reorders():
    class Zoo(BaseModel):
        pets: list[Cat | Dog]

        @field_validator("pets")
        @classmethod
        def sort(cls, pets):
            return sorted(pets, key=lambda pet: pet.kind)

    assert unpack_anything(change(as_json({"pets": [DOG, CAT]}), Zoo)) == {"pets": [CAT, DOG]}


def test_frozen_model_cannot_be_replaced_by_a_new_one():
    with pytest.raises(Unsavable, match="'name'"):
        change(as_json([CAT]), list[Cat], lambda cats: cats.__setitem__(0, Cat(kind="cat", lives=8)))


def test_field_keeps_its_stored_alias_and_a_removed_extra_stays_removed():
    class Purse(BaseModel):
        model_config = ConfigDict(extra="allow")
        gold: int = Field(validation_alias=AliasChoices("gold", "coins"))

    def edit(purse):
        purse.gold += 1
        del purse.debt

    assert change(as_json({"coins": 1, "debt": 2, "gems": 3}), Purse, edit) == as_json({"coins": 2, "gems": 3})


def test_change_that_a_preserved_field_would_override_is_refused():
    class Purse(BaseModel):
        gold: int

        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return {"gold": data["coins"]} if "coins" in data else data

    with pytest.raises(Unsavable, match="gold: 2 comes back as 1"):
        change(as_json({"coins": 1}), Purse, lambda purse: setattr(purse, "gold", 2))


def test_unchanged_json_keeps_its_text():
    class Shop(BaseModel):
        gold: int
        prices: list[Decimal]
        rate: float
        at: datetime

    text = b'{"prices":[19.90,5,99999999999999.99],"rate":1.50,"at":"2026-01-01T00:00:00.123456789Z","gold":%d}'
    saved = change(pack_json_text(text % 1), Shop, lambda shop: setattr(shop, "gold", 2))
    assert (saved.kind, bytes(saved.payload)) == (Kind.JSON, text % 2)


def test_untyped_change_can_add_a_model_to_a_json_state():
    saved = change(as_json({}), None, lambda state: state.update(hand=Item(name="axe")))
    assert saved == as_json({"hand": {"name": "axe", "count": 1}})
