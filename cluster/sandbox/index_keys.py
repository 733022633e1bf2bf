"""Turns the values of fields into sortable keys, and comparisons (where.py) into ranges of keys.

Whenever `Comparison.judge` is true for a value, the key of that value lies in one of the comparison's ranges. The
converse need not hold, because every candidate is judged. A change to where.py or ordering.py must preserve this rule,
which tests/unit/cluster/sandbox/test_index_keys.py verifies.

Keys are never stored, but cursors contain them, so all nodes must compute the same key for a value.
"""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

from lastgood.encoding.exact import to_decimal
from lastgood.encoding.fields.fields import ABSENT
from lastgood_server.cluster.sandbox.ordering import YEAR_OR_MONTH, compact_date, spelled_value
from lastgood_server.cluster.sandbox.where import Comparison, as_displayed, is_number

# The first byte of a key is its kind. Ordered listings omit the first two kinds.
NULL, CONTAINER, BOOLEAN, NUMBER, ZONED, LOCAL, TIME_OF_DAY, ZONED_TIME_OF_DAY, DURATION, TEXT, END = (
    bytes([kind]) for kind in range(1, 12)
)
DIGITS_MAX: Final = 20
EXPONENT_MAX: Final = 1_000  # larger numbers share one key, because finding an integer's digits takes quadratic time
TEXT_BYTES_MAX: Final = 128

_NEGATIVE, _ZERO, _POSITIVE = (NUMBER + bytes([sign]) for sign in range(3))
_SHORT_EXPONENT_MAX: Final = 120  # an exponent up to this magnitude takes one byte
_INVERTED: Final = bytes(range(255, -1, -1))
_EXACT_FLOAT_MAX: Final = 2**53
_INT_MAX: Final = 10**DIGITS_MAX
_MAGNITUDE_MAX: Final[int] = 10**EXPONENT_MAX
_UTC_OFFSET_MAX: Final = timedelta(days=1)
_NO_OFFSET: Final = timedelta()

type Key = bytes | None  # None if the state has no such field
type Range = tuple[bytes, bytes]  # includes its start, but not its stop


def key_of(value: Any) -> Key:
    return None if value is ABSENT else _key(value)


def _key(value: Any) -> bytes:
    if type(value) is str:
        spelled = spelled_value(value)
        return _text_key(value) if spelled is None else _key(spelled)
    if type(value) is int and -_INT_MAX < value < _INT_MAX:
        return _integer_key(value)
    if value is None:
        return NULL
    if isinstance(value, bool):
        return BOOLEAN + bytes([value])
    if isinstance(value, dict | list | tuple | set | frozenset):
        return CONTAINER
    if isinstance(value, int):
        return _number_key(Decimal(max(-_MAGNITUDE_MAX, min(value, _MAGNITUDE_MAX))))
    if isinstance(value, float | Decimal):
        return _number_key(value if isinstance(value, Decimal) else to_decimal(value))
    if isinstance(value, date | time | timedelta):
        return _time_key(value)
    return _key(str(value) if isinstance(value, str) else as_displayed(value))


def _text_key(text: str) -> bytes:
    return TEXT + text[:TEXT_BYTES_MAX].encode("utf-8", "surrogatepass")[:TEXT_BYTES_MAX]


@lru_cache(maxsize=4_096)  # many states have the same level or rating
def _integer_key(number: int) -> bytes:
    digits = str(abs(number))
    return _digits_key(digits, len(digits) - 1, is_negative=number < 0) if number else _ZERO


def _number_key(number: Decimal) -> bytes:
    if number.is_nan():
        return _text_key(str(number))
    if number.is_infinite():
        return _NEGATIVE + b"\0" if number.is_signed() else _POSITIVE + b"\xff"
    if not number:
        return _ZERO
    if number.adjusted() >= EXPONENT_MAX:
        return _digits_key("1", EXPONENT_MAX, is_negative=number.is_signed())
    digits = str(number).partition("E")[0].replace(".", "").lstrip("-0")  # `as_tuple` is slow for millions of digits
    return _digits_key(digits, number.adjusted(), is_negative=number.is_signed())


def _digits_key(digits: str, exponent: int, *, is_negative: bool) -> bytes:
    """Encodes the exponent of the first digit, followed by two digits per byte."""
    digits = digits.rstrip("0")
    if len(digits) > DIGITS_MAX:
        digits = digits[:DIGITS_MAX] + "1"  # sorts strictly between the two nearest numbers that have exact keys
    if -_SHORT_EXPONENT_MAX <= exponent <= _SHORT_EXPONENT_MAX:
        head = (exponent + 128).to_bytes()
    else:
        head = (b"\x01" if exponent < 0 else b"\xfe") + (exponent + (1 << 63)).to_bytes(8)
    if is_negative:  # inverting the bytes reverses the order only among keys of equal length
        return _NEGATIVE + (head + bytes.fromhex(digits.ljust(DIGITS_MAX + 2, "0"))).translate(_INVERTED)
    return _POSITIVE + head + bytes.fromhex(digits + "0" if len(digits) % 2 else digits)


def _time_key(value: date | time | timedelta) -> bytes:
    if isinstance(value, timedelta):
        return _span_key(DURATION, value)
    if not isinstance(value, datetime | time):
        return _span_key(LOCAL, value - date.min)
    local_kind, zoned_kind = (LOCAL, ZONED) if isinstance(value, datetime) else (TIME_OF_DAY, ZONED_TIME_OF_DAY)
    if value.tzinfo is None:
        return _span_key(local_kind, _local_span(value))
    return _span_key(zoned_kind, _local_span(value) - (value.utcoffset() or _NO_OFFSET))


def _local_span(value: datetime | time) -> timedelta:
    """Returns the time since the earliest date, ignoring the zone. Unlike a conversion to UTC, it cannot overflow."""
    moment = value if isinstance(value, datetime) else datetime.combine(date.min, value)
    return moment.replace(tzinfo=None) - datetime.min


def _span_key(kind: bytes, span: timedelta) -> bytes:
    return kind + (span // timedelta.resolution + (1 << 71)).to_bytes(9)


def successor(key: bytes) -> bytes:
    """Returns the lowest key that is greater than this one."""
    return key + b"\0"


def ranges_of(comparison: Comparison) -> list[Range] | None:
    """Returns ranges that contain the keys of all matching values, or None if any value may match. They may overlap."""
    symbol = "=" if comparison.symbol == "==" else comparison.symbol
    constant = comparison.value
    if symbol in ("!=", "<>"):
        return None
    if comparison.typed_value is not None and not isinstance(comparison.typed_value, time):
        return [_range(symbol, _key(comparison.typed_value))]
    if is_number(constant):
        return [_number_range(symbol, to_decimal(constant))]
    if not isinstance(constant, str):
        return [_range(symbol, _key(constant))] if symbol == "=" else []
    if symbol == "=":
        return _ranges_by_value(symbol, constant) or [_range(symbol, _key(constant))]
    return _ranges_by_value(symbol, constant) + _ranges_by_spelling(symbol, constant)


def _ranges_by_value(symbol: str, constant: str) -> list[Range]:
    """Covers the values that are compared with the number or time that the constant spells."""
    value = spelled_value(constant)
    if isinstance(value, Decimal) and not value.is_nan():
        day = compact_date(constant)
        return [_range(symbol, _key(value)), *(_moment_ranges(symbol, day) if isinstance(day, datetime) else ())]
    if isinstance(value, datetime):
        return _moment_ranges(symbol, value)
    if isinstance(value, time):
        return [_range(symbol, _span_key(TIME_OF_DAY, _local_span(value))), _whole(ZONED_TIME_OF_DAY)]
    return [_range(symbol, _key(value))] if isinstance(value, timedelta) else []


def _ranges_by_spelling(symbol: str, constant: str) -> list[Range]:
    """Covers the other cases of `judge_order`."""
    value = spelled_value(constant)
    if not constant:
        return [(NUMBER, END) if symbol[0] == ">" else (TEXT, successor(TEXT))]
    if isinstance(value, datetime):
        return [(_ZERO, _key(10**8))]  # a stored text such as 20270105 is read as a date
    if isinstance(value, time | timedelta):
        return []
    # A stored text such as 007 or +P1D may be a code, which is compared as text.
    ranges = [_range(symbol, _text_key(constant)), _whole(DURATION)]
    if value is None or value.is_nan():
        ranges.append(_whole(NUMBER))
    if YEAR_OR_MONTH.fullmatch(constant):
        first_day = spelled_value(f"{constant}-01-01"[: len("2027-01-01")])
        ranges += _moment_ranges(symbol, first_day) if isinstance(first_day, datetime) else [(ZONED, TIME_OF_DAY)]
    return ranges


def _moment_ranges(symbol: str, moment: datetime) -> list[Range]:
    """Unless both times have a zone, their local times are compared."""
    span = _local_span(moment)
    local_range = _range(symbol, _span_key(LOCAL, span))
    if moment.tzinfo is not None:
        return [_range(symbol, _key(moment)), local_range]
    earliest, latest = (_span_key(ZONED, span + offset) for offset in (-_UTC_OFFSET_MAX, _UTC_OFFSET_MAX))
    return [_range(symbol, earliest, latest), local_range]


def _number_range(symbol: str, number: Decimal) -> Range:
    if number.copy_abs() >= _EXACT_FLOAT_MAX:
        # Python compares a float with an integer by its binary value, but its key has the digits of its `repr`.
        margin = abs(number) / (_EXACT_FLOAT_MAX // 4)
        return _range(symbol, _number_key(number - margin), _number_key(number + margin))
    key = _number_key(number)
    if symbol in ("<", ">") and len(number.as_tuple().digits) <= DIGITS_MAX:
        # The bound must be excluded: most states have exactly the value that `gold < 0` or `level > 1` names.
        return (NUMBER, key) if symbol == "<" else (successor(key), ZONED)
    return _range(symbol, key)


def _range(symbol: str, lowest: bytes, highest: bytes | None = None) -> Range:
    """Returns the keys of the same kind that may satisfy the operator, for a constant between two inclusive bounds."""
    start, stop = _whole(lowest[:1])
    return start if symbol[0] == "<" else lowest, stop if symbol[0] == ">" else successor(highest or lowest)


def _whole(kind: bytes) -> Range:
    return kind, (kind[0] + 1).to_bytes()
