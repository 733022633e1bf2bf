"""The keys of indexes agree with the evaluator of conditions, and sort like their values."""

import json
import tracemalloc
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood_server.cluster.sandbox import where
from lastgood_server.cluster.sandbox.index_keys import key_of, ranges_of
from tests.unit.cluster.sandbox.values import CONSTANTS, SYMBOLS, VALUES


def comparison_of(symbol: str, constant: str) -> where.Comparison:
    return where.parse(f"x {symbol} {constant}").comparisons[0]


def is_candidate(value: object, ranges: list[tuple[bytes, bytes]]) -> bool:
    key = key_of(value)
    return any(start <= key < stop for start, stop in ranges)


def count_matches_within_ranges(values: list[object], symbol: str, constant: str) -> int:
    comparison = comparison_of(symbol, constant)
    ranges = ranges_of(comparison)
    matches = [value for value in values if comparison.judge({"x": value}, ())]
    assert [value for value in matches if not is_candidate(value, ranges)] == [], f"x {symbol} {constant}"
    return len(matches)


@pytest.mark.parametrize("symbol", SYMBOLS)
def test_key_of_every_matching_value_is_within_the_ranges(symbol):
    assert sum(count_matches_within_ranges(VALUES, symbol, constant) for constant in CONSTANTS) > len(CONSTANTS)


ZONES = st.none() | st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
NUMBERS = st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.integers(2**53, 2**70).map(float)
TIMES = (
    st.datetimes(datetime(2026, 12, 30), datetime(2027, 1, 2), timezones=ZONES)
    | st.dates(date(2026, 12, 30), date(2027, 1, 2))
    | st.times(timezones=ZONES)
    | st.timedeltas()
)
TYPED = NUMBERS | st.decimals(allow_nan=False) | TIMES
SPELLINGS = st.text("0127-+.:eETZPD a", max_size=12) | st.text(max_size=4) | TYPED.map(where.as_displayed).map(str)


@pytest.mark.slow
@settings(max_examples=400)
@given(st.lists(TYPED | SPELLINGS, min_size=1, max_size=8))
def test_key_of_random_matching_values_is_within_the_ranges(values):
    values += [int(value) for value in values if type(value) is float]
    constants = [json.dumps(where.as_displayed(value)) for value in values]
    for symbol in SYMBOLS:
        for constant in constants:
            count_matches_within_ranges(values + VALUES[::7], symbol, constant)


@pytest.mark.parametrize(
    ("symbol", "constant", "excluded"),
    [
        ("<", "0", 0),
        (">", "1", 1.0),
        ("=", "5", 6),
        (">", '"5.00"', 4),
        ("=", '"ann"', "anna"),
        (">=", '"2027-01"', "2026-12-01T00:00Z"),
        ("<", '"2027-01-05T12:00Z"', "2027-01-05T12:01Z"),
    ],
)
def test_ranges_exclude_nearby_values(symbol, constant, excluded):
    assert not is_candidate(excluded, ranges_of(comparison_of(symbol, constant)))


def test_kinds_and_values_sort_in_the_documented_order():
    ascending = [
        False, True, "-Infinity", Decimal("-1e999"), -1200.01, -1200, -1e-300, 0, 1e-300, "0.1", 9, "10", 1200, 1200.01,
        2**64 - 2, 2**64 - 1, 1e300, "Infinity", "2027-01-05T13:00+02:00", datetime(2027, 1, 5, 12, tzinfo=UTC),
        date(2020, 1, 5), "2020-01-05 00:01", time(12), "PT1H", timedelta(days=1), "", "Zoe", "ann", "émile",
    ]  # fmt: skip
    assert [pair for pair in pairwise(ascending) if key_of(pair[0]) >= key_of(pair[1])] == []


@given(st.lists(st.tuples(st.integers(1 - 10**20, 10**20 - 1), st.integers(-150, 150)), min_size=2, max_size=10))
def test_numbers_of_twenty_digits_sort_exactly(parts):
    numbers = [Decimal(f"{digits}e{exponent}") for digits, exponent in parts] + [digits for digits, _ in parts]
    for lower, higher in pairwise(sorted(numbers)):
        assert key_of(lower) < key_of(higher) if lower < higher else key_of(lower) == key_of(higher)


def test_key_of_a_long_number_needs_little_memory():
    text = "7" * 1_000_000
    tracemalloc.start()
    try:
        assert key_of(f"0.{text}") == key_of(f"0.{text[:30]}")
        assert tracemalloc.get_traced_memory()[1] < 6 * len(text)
    finally:
        tracemalloc.stop()


def test_huge_numbers_share_a_key_and_long_texts_are_not_times():
    assert key_of(10**999) < key_of(1 << 8_000) == key_of("7" * 5_000) < key_of("Infinity")
    assert key_of(-(1 << 8_000)) == key_of(Decimal("-1e1000"))
    assert key_of("2027-01-05T12:00:00." + "0" * 5_000) > key_of("")
