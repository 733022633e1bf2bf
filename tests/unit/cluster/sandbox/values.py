"""Stored values and constants of conditions that lie on the boundaries between the kinds of comparison."""

import json
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from lastgood.encoding import exact

NUMBER_TEXTS: Final = [
    "0", "-0", "0.0", "1", "-1", "5", "5.00", "9", "10", "-10", "0.1", "-0.5", "19.90", "1e2", "1e30", "-1e300",
    "1e-300", "0.10000000000000000001", "0.100000000000000000001", "-0.100000000000000000001",
    "5.0000000000000000000000001", "4.9999999999999999999999999", "1200", "1200.01", "-1200", "-1200.01",
    "9007199254740991", "9007199254740992", "9007199254740993", "9007199254740993.0", "9223372036854775807",
    "9223372036854775808", "9.223372036854776e18", "-9223372036854775808", "-9.223372036854776e18",
    "18446744073709551615", "100000000000000000000000", "1e23", "99999999999999991611392", "20270105", "2027",
]  # fmt: skip
TEXTS: Final = [
    *NUMBER_TEXTS, "", " ", "ann", "ann\0", "anna", "Zoe", "true", "null", "émile", "\uffee", "\U0001f600", "x" * 128,
    "x" * 128 + "a", "x" * 128 + "b", "x" * 127 + "é", "007", "+5", "+4930123456", "12345e78", "1.3", "1.2.0", "5k",
    "NaN", "-sNaN", "Infinity", "-Infinity", "1e99999999999999999999", "0000", "2027-01", "2027-13", "2026-12", "2028",
    "20271399", "20270106", "2027-01-05", "2027-01-06", "2027-01-05 12:00", "2027-01-05T12:00:00",
    "2027-01-05t12:00:00z", "2027-01-05T14:00+02:00", "2027-01-05T12:00-13:00", "2027-01-05T00:00+14:00",
    "2026-12-31T23:00-08:00", "2027-01-01T00:30+14:00", "2027-01-05 12:00 UTC", "2027-01-05T13:00+01:00[Europe/Paris]",
    "0001-01-01T00:00+23:00", "9999-12-31T23:59-23:00", "2027-01-05 noon", "12:00", "12:00:00Z", "14:00+02:00",
    "24:00", "00:30+14:00", "PT1H", "PT3600S", "+PT2H", "-P1D", "P0D", "YW5u", "1e1001", str(UUID(int=5)),
]  # fmt: skip
TYPED_VALUES: Final[list[Any]] = [
    None, True, False, [], [1], {}, {"x": 1}, b"ann", UUID(int=5), {1}, (1,), float(2**63), float("inf"), float("-inf"),
    float("nan"), *map(Decimal, [*NUMBER_TEXTS, "NaN", "-sNaN", "Infinity", "-Infinity", "1.3"]), date(2027, 1, 5),
    date(2027, 1, 1), date.min, datetime(2027, 1, 5), datetime(2027, 1, 5, 12), datetime.max,
    *map(datetime.fromisoformat, ["2027-01-05T12:00Z", "2027-01-05T00:00-23:00", "2027-01-01T00:00+14:00"]),
    datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris")), time(12), time.max,
    time.fromisoformat("12:00+02:00"), time(12, tzinfo=ZoneInfo("Europe/Paris")), timedelta(hours=1), timedelta(-1),
    timedelta(), timedelta.max, timedelta.min, 10**1000, -(10**1001), Decimal("1e1001"),
]  # fmt: skip
VALUES: Final[list[Any]] = [*map(exact.decode, NUMBER_TEXTS), *map(float, NUMBER_TEXTS), *TEXTS, *TYPED_VALUES]
TIME_TEXTS: Final = [
    "2027-01-05", "2027-01-05T00:00", "2027-01-05T12:00", "2027-01-05T12:00Z", "2027-10-31T01:30Z", "12:00", "10:00Z",
    "PT1H",
]  # fmt: skip
CONSTANTS: Final = [
    *NUMBER_TEXTS, *map(json.dumps, TEXTS), "true", "false", "null", "[]", "[1]", "{}", "ann",
    *(f'decimal("{text}")' for text in [*NUMBER_TEXTS, "1e1001"]), *(f'time("{text}")' for text in TIME_TEXTS),
]  # fmt: skip
SYMBOLS: Final = ("=", "<", "<=", ">", ">=")
