"""A condition has the same verdict whether a dict, a dataclass, a Struct or a model saved the value."""

from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from lastgood import JsonCodec
from lastgood.encoding.codecs.anything import pack_anything
from lastgood_server.cluster.sandbox.states import decode_for_display
from lastgood_server.cluster.sandbox.undecidable import explain_undecidable
from lastgood_server.cluster.sandbox.where import ConditionError, parse


class Rank(StrEnum):
    GOLD = "gold"


NOON = datetime(2027, 1, 5, 12)
# For each type and value, the expected verdicts of some conditions.
MATRIX: list[tuple[Any, Any, dict[str, bool | None]]] = [
    (int, 17, {"a < 20": True, 'a < "5.00"': False, "a = 17": True}),
    (float, 0.1, {"a <= 0.1": True, 'a >= "0.10"': True}),
    (float, float("-inf"), {"a < 0": True, "a = 0": False}),
    (float, float("nan"), {"a < 0": None, 'a > "5"': None, "a != 0": None, "a = NaN": True}),
    (bool, True, {"a = true": True, "a > 0": None}),
    (str, "ann", {"a < bob": True, "a < 3": None, "a > 2027-01-05": None}),
    (str, "2027-01-05 14:05:00 UTC", {"a < 2027-01-06": True, "a > 2027-01-05T14:30+01:00": True}),
    (str, "2027-01-05 14:05:00 +0000 UTC", {'a < "2027-01-05 14:06 UTC"': True}),
    (str, "2027-01-05T15:00:00+01:00[Europe/Paris]", {"a < 2027-01-05T14:30Z": True}),
    (str, "1.3", {'a >= "1.2.0"': True, 'a < "1.4-beta"': True}),
    (Decimal, Decimal("900.00"), {'a < "abc"': None, "a < 5k": None, 'a < "2027-02"': None, 'a < "5 EUR"': None}),
    (Rank, Rank.GOLD, {"a = gold": True, "a < silver": True}),
    (Decimal, Decimal("-4.50"), {"a < 0": True, 'a < "-10"': False, 'a = "-4.50"': True, "a = 3": False}),
    (Decimal, Decimal("45.00"), {'a < "5.00"': False, "a >= 45": True, 'a < "5,00"': None, 'a > ""': True}),
    (Decimal, Decimal("120"), {"a < 20": False, 'a < "20.00"': False}),
    (Decimal, Decimal("1E+3"), {"a > 999.5": True, 'a > "999"': True}),
    (Decimal, Decimal("Infinity"), {"a > 1e300": True}),
    (Decimal, Decimal("NaN"), {"a < 0": None, 'a >= "0.0"': None, "a = 0": None, "a = NaN": True}),
    (Decimal, Decimal("sNaN"), {"a < 0": None, "a != 0": None, 'a = "5"': False}),
    (datetime, NOON, {'a > "2027-01-05 12:30"': False, "a >= 2027-01-05T12:00Z": True, "a < soon": None}),
    (datetime, NOON.replace(tzinfo=UTC), {"a > 2027-01-05T12:30+01:00": True, 'a < "2028"': True, "a > 5": None}),
    (datetime, NOON.replace(tzinfo=timezone(timedelta(hours=-5))), {"a < 2027-01-05T13:00": True}),
    (
        datetime,
        NOON.replace(tzinfo=ZoneInfo("Europe/Berlin")),
        {"a < 2027-01-05T11:30Z": True, "a > 2027-01-05T11:30": True},
    ),
    (date, NOON.date(), {"a < 2027-01-05T00:00": False, 'a >= "20270105"': True, "a = 2027-01-05": True}),
    (time, time(9), {'a > "09:00"': False, 'a < "24:00"': True, "a < now": None, "a < 2027-01-05": None}),
    (timedelta, timedelta(minutes=15), {"a < PT1000S": True, "a >= PT15M": True, "a < soon": None}),
    (timedelta, timedelta(days=-2), {"a < PT1S": True}),
    (UUID, UUID(int=5), {f"a = {UUID(int=5)}": True, f"a < {UUID(int=6)}": True}),
    (bytes, b"ab", {'a = "YWI="': True}),
    (tuple[int, int], (3, 4), {"a/1 = 4": True, "a/* > 4": False}),
    (set[str], {"admin", "player"}, {"a/* = admin": True, "a/* = guest": False, "a = []": False}),
    (set[str], set(), {"a/* = admin": None, "a = []": True}),
    (frozenset[int], frozenset({5, 9}), {"a/* > 8": True, "a/* > 5 and a/* < 9": False}),
    (set[Decimal], {Decimal("4.50")}, {"a/* < 10": True}),
    (set[tuple[int, int]], {(1, 2), (3, 4)}, {"a/*/1 = 4": True, "a/*/0 = 4": False, "a/*/* = 3": True}),
    (list[set[str]], [{"x"}, {"admin"}], {"a/*/* = admin": True}),
    (dict[int, Decimal], {7: Decimal("-1.5")}, {"a/7 < 0": True, "a/* < -2": False}),
    (dict[date, int], {NOON.date(): 3}, {"a/2027-01-05 = 3": True}),
]


def stored_states(field_type: Any, value: Any) -> dict[str, Any]:
    """Saves the value in the fields `a` and `b` of each kind of class, and decodes the states as a node does."""
    fields = [("a", field_type), ("b", field_type)]
    dataclass = make_dataclass("State", fields)
    model_fields: dict[str, Any] = dict.fromkeys("ab", (field_type, ...))
    model = pydantic.create_model("State", __config__={"allow_inf_nan": True}, **model_fields)
    mementos = {
        "dict": pack_anything({"a": value, "b": value}),
        "dataclass": pack_anything(dataclass(value, value)),
        "Struct": pack_anything(msgspec.defstruct("State", fields)(value, value)),
        "model": pack_anything(model(a=value, b=value)),
    }
    if field_type is not bytes and repr(value) not in ("nan", "-inf", "Decimal('sNaN')"):  # JsonCodec cannot save these
        mementos["JsonCodec"] = JsonCodec(dataclass, version=1).pack(dataclass(value, value))
    return {saved_by: decode_for_display(bytes(memento)) for saved_by, memento in mementos.items()}


@pytest.mark.parametrize(("field_type", "value", "verdicts"), MATRIX, ids=[repr(value) for _, value, _ in MATRIX])
def test_verdict_does_not_depend_on_the_class(field_type: Any, value: Any, verdicts: dict[str, bool | None]) -> None:
    for saved_by, state in stored_states(field_type, value).items():
        for text, expected in verdicts.items():
            condition = parse(text)
            assert max(condition.judge(state).values(), default=None) is expected, (saved_by, text)
            assert condition.judge_strictly(state) is expected, (saved_by, text)
            assert condition.comparisons[0].applies(state) is (expected is not None), (saved_by, text)


@pytest.mark.parametrize("text", ["0.00", "0E-8", "0.1000000000000000000000", "1E+3"])
def test_decimal_that_equals_a_number_is_never_unequal_in_silence(text: str) -> None:
    condition = parse(f"a/* = {float(text)}")
    for saved_by, state in stored_states(list[Decimal], [Decimal(text), Decimal(7)]).items():
        assert True in condition.judge(state).values() or "a/* >= " in (explain_undecidable(condition, state) or ""), (
            saved_by
        )


@pytest.mark.parametrize(
    ("stored", "text", "advice"),
    [
        ("0.00", "a = 0", "a >= 0 and a <= 0"),
        (17, 'a = "17"', "a = 17"),
        ("900", 'a < "5000"', "a < 5000"),
        ("soon", "a < 2027-01-06", 'a = "soon"'),
        (Decimal("sNaN"), "a < 0", 'a = "sNaN"'),
        ("true", "a != true", 'a = "true"'),
    ],
)
def test_advice_for_an_undecidable_comparison_selects_the_state(stored: Any, text: str, advice: str) -> None:
    assert (explain_undecidable(parse(text), {"a": stored}, is_strict=True) or "").endswith(f"`{advice}`")
    assert parse(advice).judge_strictly({"a": stored})


@pytest.mark.parametrize("state", [{}, {"a": None}, {"a": "x", "b": 1}, {"a": 1, "b": -1}])
def test_missing_field_or_decided_condition_needs_no_explanation(state: Any) -> None:
    assert explain_undecidable(parse("a < 0 and b < 0"), state) is None


@pytest.mark.parametrize("value", [NOON, Decimal("4.50"), UUID(int=5)])
def test_comparison_with_another_field_is_rejected_for_every_class(value: Any) -> None:
    for state in stored_states(type(value), value).values():
        with pytest.raises(ConditionError, match="is a field"):
            parse("a < b").judge(state)
