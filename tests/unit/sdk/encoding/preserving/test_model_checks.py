"""Aliases, bytes, validators and pydantic dataclasses do not change data silently."""

import dataclasses
from datetime import UTC, date, datetime, timedelta
from itertools import count
from typing import Any

import msgspec
import pytest

pytest.importorskip("pydantic")
from pydantic import (
    AliasChoices,
    AliasPath,
    Base64Bytes,
    BaseModel,
    Field,
    SecretStr,
    create_model,
    field_serializer,
    field_validator,
    model_validator,
)
from pydantic.dataclasses import dataclass as pydantic_dataclass

from lastgood import Incompatible, StructCodec, Unsavable
from lastgood.encoding.codecs.anything import pack_anything, pack_json_text, unpack_anything
from lastgood.memento import Kind
from tests.unit.sdk.encoding.preserving.attempts import as_json, change


def earn(state):
    state.gold += 1


def exported(memento):
    return pack_json_text(msgspec.json.encode(unpack_anything(memento)))


class Wallet(BaseModel):
    coins: int = Field(0, validation_alias=AliasChoices("coins", "gold"))


class Bank(BaseModel):
    wallets: dict[int, list[Wallet | None]]


@pytest.mark.parametrize(("kind", "wrap"), [(Wallet, dict), (Bank, lambda data: {"wallets": {"1": [None, data]}})])
def test_two_names_with_different_values_warn_once(kind, wrap, caplog):
    for data in ({"gold": 1}, {"coins": 1, "gold": 1}):
        unpack_anything(as_json(wrap(data)), kind)
    assert caplog.messages == []
    for _ in range(2):
        unpack_anything(as_json(wrap({"coins": 1, "gold": 2})), kind)
    (warning,) = caplog.messages
    assert "Wallet has different values in 'coins' and 'gold'" in warning


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("gold", [10, 5])
def test_field_that_is_stored_under_two_names_cannot_be_changed(pack, gold):
    with pytest.raises(Incompatible, match="two names"):
        change(pack({"coins": 10, "gold": gold}), Wallet, lambda wallet: setattr(wallet, "coins", 20))


@pytest.mark.parametrize("pack", [pack_anything, as_json])
def test_view_that_falls_back_to_an_undeclared_field_can_change_other_fields(pack):
    view = create_model("View", gold=(int, 0), label=(str, Field(validation_alias=AliasChoices("nickname", "login"))))
    names = {"nickname": "Annie", "login": "ann1"}
    stored = pack(names | {"gold": 1})
    assert unpack_anything(stored, view).label == "Annie"
    assert unpack_anything(change(stored, view, earn)) == names | {"gold": 2}


def test_field_may_fall_back_to_another_field():
    nickname = (str, Field(validation_alias=AliasChoices("nickname", "name")))
    user = create_model("User", name=(str, ...), nickname=nickname)
    assert unpack_anything(as_json({"name": "Ann", "nickname": "Annie"}), user).nickname == "Annie"


def test_renamed_attribute_shares_its_stored_name_with_the_old_model():
    class Old(BaseModel):
        gold: int = 0

    class New(BaseModel, validate_by_name=True):
        coins: int = Field(0, alias="gold")

    stored = change(
        change(pack_anything(New(coins=1)), Old, earn), New, lambda new: setattr(new, "coins", new.coins + 1)
    )
    assert unpack_anything(stored) == {"gold": 3}


@dataclasses.dataclass
class Device:
    key: bytes


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (bytes, b"\xfb\xff"),
        (list[bytes | None], [None, b"salt"]),
        (dict[bytes, int], {b"salt": 1}),
        (Device, Device(b"key")),
    ],
)
def test_exported_bytes_load_only_if_the_model_says_how_to_read_text(annotation, value, caplog):
    plain = create_model("Account", salt=(annotation, ...))
    stored = pack_anything([plain(salt=value)])
    assert unpack_anything(stored, list[plain]) == [plain(salt=value)]
    with pytest.raises(Incompatible, match=r'Account\.salt .*val_json_bytes="base64".*val_json_bytes="utf8"'):
        unpack_anything(exported(stored), list[plain])
    fixed = create_model("Fixed", salt=(annotation, ...), __config__={"val_json_bytes": "base64"})
    assert unpack_anything(exported(stored), list[fixed]) == [fixed(salt=value)]
    assert caplog.messages == []


@pytest.mark.parametrize(("text", "config"), [("salt", {"val_json_bytes": "utf8"}), ("salty", {}), ("", {})])
def test_unambiguous_text_loads_as_bytes(text, config):
    model = create_model("Account", salt=(bytes, ...), pepper=(bytes, b"salt"), __config__=config)
    assert unpack_anything(as_json({"salt": text, "name": "salt"}), model).salt == text.encode()


def test_refusal_names_the_class_whose_configuration_applies():
    @pydantic_dataclass
    class Phone:
        key: bytes

    model = create_model("User", phone=(Phone, ...), __config__={"val_json_bytes": "base64"})
    with pytest.raises(Incompatible, match=r"Phone\.key .* configuration of Phone"):
        unpack_anything(as_json({"phone": {"key": "c2VjcmV0"}}), model)


def test_change_never_stores_text_that_would_be_refused():
    model = create_model("Account", salt=(bytes, ...))
    saved = change(as_json({"salt": "salty"}), model, lambda account: setattr(account, "salt", b"salt"))
    assert unpack_anything(saved, model).salt == b"salt"


def test_encoded_bytes_that_an_export_has_encoded_again_warn(caplog):
    model = create_model("Account", salt=(Base64Bytes, ...))
    assert unpack_anything(as_json({"salt": "+/8="}), model).salt == b"\xfb\xff"
    assert caplog.messages == []
    unpack_anything(exported(pack_anything(model(salt=b"+/8="))), model)
    (warning,) = caplog.messages
    assert "Account.salt may have been encoded as base64 twice" in warning


class Account(BaseModel):
    gold: int
    key: Base64Bytes
    salts: list[bytes]
    ban: timedelta
    note: Any = None


ACCOUNT = {"gold": 0, "key": "+/8=", "salts": ["abc"], "ban": 3600, "note": None}


@pytest.mark.parametrize("pack", [pack_anything, as_json])
def test_change_leaves_untouched_fields_as_they_are_stored(pack):
    assert change(pack(ACCOUNT), Account, earn) == pack(ACCOUNT | {"gold": 1})


def test_untouched_fields_survive_a_change_of_the_encoding():
    saved = change(as_json(ACCOUNT), Account, lambda account: setattr(account, "note", {1}))
    assert (saved.kind, unpack_anything(saved)) == (Kind.PLAIN, ACCOUNT | {"note": {1}})


def test_changed_bytes_of_a_json_state_are_encoded_once(caplog):
    saved = change(as_json(ACCOUNT), Account, lambda account: setattr(account, "key", b"hi"))
    assert saved == as_json(ACCOUNT | {"key": "aGk="})
    assert caplog.messages == []


def test_added_bytes_convert_a_json_state_so_that_other_readers_get_the_same_values():
    class Player(BaseModel):
        salt: bytes
        scores: dict[int, int]

    def edit(player):
        player.salt = b"salt"
        player.scores[7] = 1

    saved = change(as_json({"salt": "", "scores": {}}), Player, edit)
    assert unpack_anything(saved) == {"salt": b"salt", "scores": {7: 1}}
    assert unpack_anything(saved, msgspec.defstruct("Player", [("salt", bytes)])).salt == b"salt"
    assert unpack_anything(pack_anything({"salt": b"salt", "scores": {7: 1}}), Player) == unpack_anything(saved, Player)


@pytest.mark.parametrize(("amount", "is_rounded"), [(2**60 + 1, True), (2**60, False), (-5, False)])
def test_number_that_a_model_with_a_validator_rounds_warns_once(amount, is_rounded, caplog):
    class Wallet(BaseModel):
        amount: float

        @field_validator("amount")
        @classmethod
        def clamp(cls, value):
            return max(0.0, value)

    wallet = Wallet(amount=0)
    wallet.amount = amount
    for _ in range(2):
        assert unpack_anything(pack_anything(wallet)) == {"amount": float(max(0, amount))}
    assert ["Wallet.amount" in message for message in caplog.messages] == [True] * is_rounded


TICKS = count()
START = datetime(2026, 1, 1, tzinfo=UTC)


class Line(BaseModel):
    price: int
    count: int = 1
    total: int = 0

    @model_validator(mode="after")
    def compute(self):
        self.total = self.price * self.count
        return self


class Stamped(BaseModel):
    updated_at: datetime | None = None

    @model_validator(mode="after")
    def stamp(self):
        self.updated_at = START + timedelta(seconds=next(TICKS))
        return self


class Cart(Stamped):
    lines: list[Line]
    total: int = 0

    @model_validator(mode="after")
    def compute(self):
        self.lines.sort(key=lambda line: line.price)
        self.total = sum(line.total for line in self.lines)
        return self


def order_more(cart):
    cart.lines[0].count = 2
    cart.lines.append(Line(price=1))


def test_save_stores_the_changes_of_validators():
    cart = Cart(lines=[Line(price=5)])
    order_more(cart)
    stored = unpack_anything(pack_anything(cart))
    assert (stored["total"], [line["total"] for line in stored["lines"]]) == (11, [1, 10])
    assert stored["updated_at"] > cart.updated_at


@pytest.mark.parametrize("pack", [pack_anything, as_json])
@pytest.mark.parametrize("undeclared", [{}, {"gift": True}])
def test_change_stores_and_returns_the_changes_of_validators(pack, undeclared):
    line = {"price": 5, "count": 1, "total": 5} | undeclared
    carts = []
    stored = pack({"updated_at": None, "lines": [line], "total": 5})
    saved = unpack_anything(change(stored, Cart, lambda cart: (order_more(cart), carts.append(cart))))
    assert saved["total"] == carts[0].total == 11
    assert line | {"count": 2, "total": 10} in saved["lines"]
    assert saved["updated_at"] is not None


def test_change_saves_a_value_that_a_validator_set_during_the_load():
    class Visit(BaseModel):
        day: date

        @field_validator("day")
        @classmethod
        def today(cls, day):
            return date(2027, 1, 2)

    assert change(as_json({"day": "2026-01-01"}), Visit) == as_json({"day": "2027-01-02"})


@pytest.mark.parametrize("start", [START, START.date()])
def test_validator_that_shifts_a_time_on_every_load_is_refused(start):
    class Licence(BaseModel):
        expires: type(start)

        @field_validator("expires")
        @classmethod
        def extend(cls, expires):
            return expires + timedelta(days=30)

    with pytest.raises(Unsavable, match="expires"):
        pack_anything(Licence(expires=start))


class SpecialLine(Line):
    discount: int = 1


class Doubling(Stamped):
    value: int

    @field_validator("value")
    @classmethod
    def double(cls, value):
        return 2 * value


class Rounding(Stamped):
    value: float

    @field_serializer("value")
    def rounded(self, value):
        return round(value)


def stamped(annotation, value):
    return create_model("Model", __base__=Stamped, value=(annotation, ...))(value=value)


@pytest.mark.parametrize(
    "model",
    [
        Doubling(value=1),
        Rounding(value=1.25),
        stamped(SecretStr, "secret"),
        stamped(dict[str, list[SecretStr]], {"ann": ["secret"]}),
        stamped(list[Rounding], [Rounding(value=1.25)]),
        stamped(list[Line], [Line(price=1), SpecialLine(price=1)]),
        stamped(Any, Line(price=1)),
        create_model("Model", __base__=Stamped, value=(int, Field(0, validation_alias=AliasPath("a", 0))))(a=[7]),
    ],
    ids=["unstable", "serializer", "secret", "secrets", "nested", "subclass", "any", "unread"],
)
def test_validator_does_not_excuse_other_differences(model):
    with pytest.raises(Unsavable, match=r"\.value"):
        pack_anything(model)


def test_validator_of_times_does_not_hide_that_a_preserved_field_overrides_a_change():
    class Ban(Stamped):
        until: date

        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return data | {"until": data["end"]} if "end" in data else data

    with pytest.raises(Unsavable, match="until"):
        change(as_json({"end": "2026-01-01"}), Ban, lambda ban: setattr(ban, "until", date(2027, 1, 1)))


@dataclasses.dataclass
class OldHero:
    gold: int


def define_hero(**options):
    @pydantic_dataclass(**options)
    class Hero:
        gold: int = Field(ge=0)
        items: list[str] = Field(default_factory=list)
        level: int = Field(1, gt=0)
        cache: int = 0

    return Hero


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True}])
def test_pydantic_dataclass_gets_its_missing_defaults(options, caplog):
    hero = define_hero(**options)
    stored = StructCodec(list[OldHero], name="heroes", version=1).pack([OldHero(1), OldHero(2)])
    codecs = [StructCodec(list[hero], name="heroes", version=2, exclude=names) for names in ([], ["Hero.cache"])]
    for kind in (list[hero], *codecs):
        first, second = unpack_anything(stored, kind)
        assert (first, second) == (hero(1), hero(2))
        assert first.items is not second.items
    assert unpack_anything(pack_anything(unpack_anything(stored, list[hero])))[0]["level"] == 1
    saved = change(as_json({"gold": 1, "rune": 2}), hero, lambda loaded: loaded.items.append("axe"))
    assert unpack_anything(saved) == {"gold": 1, "rune": 2, "items": ["axe"], "level": 1, "cache": 0}
    assert caplog.messages == []


def test_invalid_pydantic_dataclass_loads_with_one_warning(caplog):
    hero = define_hero()
    for gold in (-1, -2):
        assert unpack_anything(as_json({"gold": gold}), hero).gold == gold
    (warning,) = caplog.messages
    assert "Hero.gold" in warning and "greater than or equal to 0" in warning
