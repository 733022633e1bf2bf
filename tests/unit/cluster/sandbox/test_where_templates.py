"""Template strings as conditions."""

from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from itertools import product
from string.templatelib import Interpolation, Template
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood.conventions.conditions import condition_text
from lastgood.encoding import exact
from lastgood_server.cluster.sandbox.where import parse
from tests.condition_vectors import VECTORS, meaning


def revive(value):
    match value:
        case {"time": text}:
            return datetime.fromisoformat(text)
        case {"number": text}:
            return float(text)
        case list():
            return [*map(revive, value)]
    return value


def verdict(template: Template, state: dict) -> bool | None:
    return parse(condition_text(template)).judge(state).get(())


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: ascii(vector["template"]))
def test_shared_vectors(vector):
    first, *strings = vector["template"].split("{}")
    template = Template(first)
    for value, following in zip(vector["values"], strings, strict=True):
        template += Template(Interpolation(revive(value), "value"), following)
    if "error" in vector:
        with pytest.raises({"placeholder": ValueError, "value": TypeError}[vector["error"]]):
            condition_text(template)
    else:
        assert meaning(condition_text(template)) == meaning(vector["condition"])


@given(st.text(max_size=20) | st.text("\"'\\(), =name", max_size=8))
def test_text_matches_only_itself(text):
    for template in t"name = {text}", t"name in {[text]}":
        assert verdict(template, {"name": text, text + "_": 1}) is True
        assert verdict(template, {"name": text + "_"}) is False


@pytest.mark.parametrize(
    ("value", "equal", "different"),
    [
        (Decimal("4.5"), Decimal("4.50"), Decimal("4.500000000000000000001")),
        (Decimal("4.50"), 4.5, 4),
        (Decimal("1E+400"), Decimal("10E+399"), Decimal("1E+401")),
        (
            datetime(2027, 1, 5, 14, tzinfo=UTC),
            datetime(2027, 1, 5, 15, tzinfo=timezone(timedelta(hours=1))),
            datetime(2027, 1, 5, 14, 0, 0, 1, tzinfo=UTC),
        ),
        (date(2027, 1, 5), date(2027, 1, 5), date(2027, 1, 6)),
        (time(9), time(9), time(9, 0, 1)),
        (timedelta(minutes=-15), timedelta(seconds=-900), timedelta()),
        (UUID(int=1), UUID(int=1), UUID(int=2)),
        (Enum("Region", {"EU": "eu"}).EU, "eu", "EU"),
        (IntEnum("Rank", {"GOLD": 3}).GOLD, 3, 4),
        (10**30, 10**30, 10**30 + 1),
    ],
    ids=repr,
)
def test_value_is_compared_alike_whether_it_is_stored_with_its_type_or_as_text(value, equal, different):
    for stored_form in (lambda stored: stored), msgspec.to_builtins:
        for stored, is_equal in (equal, True), (different, False), (None, False), ("oops", False), ([], False):
            state = {"a": stored_form(stored)}
            assert verdict(t"a = {value}", state) is is_equal
            assert verdict(t"a in {(value,)}", state) is is_equal
            assert verdict(t"a != {value}", state) is not is_equal


def test_value_equals_no_value_of_another_kind():
    midnight = datetime(2027, 1, 5)
    values = [midnight.replace(tzinfo=UTC), midnight, midnight.date(), Decimal(20270105), time(), time(tzinfo=UTC)]
    for stored_form in (lambda stored: stored), msgspec.to_builtins:
        for value, stored in product(values, repeat=2):
            assert verdict(t"a = {value}", {"a": stored_form(stored)}) is (stored is value)
            assert verdict(t"a != {value}", {"a": stored_form(stored)}) is (stored is not value)


def test_typed_values_can_be_ordered_and_listed():
    days = [date(2027, 1, 1) + timedelta(days) for days in range(200)]
    assert verdict(t"a in {days}", {"a": "2027-07-19"}) is True
    assert verdict(t"a > {Decimal(5)} and b < {days[1]}", {"a": "10", "b": "2027-01-01T23:00Z"}) is True
    assert verdict(t"a < {'long ago'}", {"a": "ann"}) is True


def test_listed_number_keeps_its_digits():
    assert condition_text(t"a = {exact.decode('0.10000000000000000001')}") == "a = 0.10000000000000000001"


def test_formats_and_sql_queries_are_refused():
    name = "ann"
    for template in t"name = {name!r}", t"name = {name:>9}", t"{name=}":
        with pytest.raises(ValueError, match="without quotes or a format"):
            condition_text(template)
    with pytest.raises(ValueError, match="a SQL query cannot have placeholders"):
        condition_text(t"select 1 from players where name = {name}")
    assert condition_text(t"values in {[1]}") == "values in (1)"


@pytest.mark.parametrize("value", [b"ann", Decimal("NaN"), object(), t"1"], ids=lambda value: type(value).__name__)
def test_other_values_are_refused(value):
    with pytest.raises(TypeError, match="cannot compare"):
        condition_text(t"a = {value}")
