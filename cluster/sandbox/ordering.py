"""Decides `<`, `<=`, `>` and `>=` between a stored value and the constant of a condition (where.py).

A dict or a model stores a decimal, time or duration with its type, whereas a dataclass, a Struct or JSON stores its
text. A text is therefore compared as the value that it *spells*, so that the verdict does not depend on what saved it.
"""

import re
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from typing import Any, Final

import msgspec

from lastgood.encoding.exact import NUMBER_TYPES, to_decimal

type SpelledValue = Decimal | datetime | time | timedelta
type TypedValue = SpelledValue | date

TIME_CHARS_MAX: Final = 256  # a longer text is not searched for a time
_SPELLING: Final = re.compile(
    r"""(?P<number> [-+]?(?:(?:\d++(?:\.\d*+)?|\.\d++)(?:[eE][-+]?\d++)?|Infinity)\Z | -?s?NaN\Z )
      | (?P<moment> \d{4}-?\d\d-?\d\d(?:[Tt ]|\Z) )
      | (?P<time_of_day> \d\d:\d\d )
      | (?P<duration> [-+]?[Pp][Tt]?\d )""",
    re.ASCII | re.VERBOSE,
)
_NOT_FROM_DECIMAL: Final = re.compile(r"\+|[-.\d]+[eE]\d")  # a Decimal writes + only in an exponent, which is signed
_ZONE_NAME: Final = re.compile(r" ?(UTC|GMT)\Z|\[[\w/+-]+\]\Z", re.ASCII)
_VERSION: Final = re.compile(r"\d+\.\d+[.-][\w.+-]+", re.ASCII)  # unlike a mistyped amount, such as 5k or 5,00
YEAR_OR_MONTH: Final = re.compile(r"\d{4}(-\d\d)?", re.ASCII)


def judge_order(compare: Callable[[Any, Any], bool], stored: Any, constant: Any) -> bool | None:
    """Returns `compare(stored, constant)` by value, or None if the two have no certain order."""
    is_text = isinstance(stored, str)
    value = spelled_value(stored) if is_text else stored
    operands = operands_by_value(value, constant)
    if not isinstance(constant, str):
        return None if operands is None else compare(*operands)
    if operands is not None:
        verdict = compare(*operands)
        may_be_codes = is_text and isinstance(value, Decimal) and _may_be_codes(stored, constant)
        return None if may_be_codes and verdict != compare(stored, constant) else verdict
    if isinstance(value, Decimal) and value.is_nan():
        return None
    if isinstance(value, date) and YEAR_OR_MONTH.fullmatch(constant):
        return compare(value.isoformat(), constant)
    if not constant and isinstance(stored, str | Decimal | date | time | timedelta):  # `> ""` tests for any content
        return compare(str(stored), constant)
    if isinstance(value, Decimal) and _VERSION.fullmatch(constant):  # such as "1.3" and "1.2.0"
        return compare(str(stored), constant)
    if not is_text:
        return None
    if isinstance(_spelled_constant(constant), datetime | time | timedelta):
        operands = operands_by_value(compact_date(stored), constant)
        return None if operands is None else compare(*operands)
    # Any other order of a spelled value would be accidental: every time would precede "yesterday".
    return compare(stored, constant) if value is None or _may_be_codes(stored) else None


def operands_by_value(value: Any, constant: Any) -> tuple[Any, Any] | None:
    """Returns two operands that compare like a value and the one that `constant` is or spells, if they are of one kind.

    A date stands for its midnight. Unless both times have a zone, their local times are compared.
    """
    other: Any = _spelled_constant(constant) if isinstance(constant, str) else constant
    if isinstance(value, Decimal) or type(value) in NUMBER_TYPES:
        if not isinstance(other, Decimal) and type(other) not in NUMBER_TYPES:
            return None
        first = value if isinstance(value, Decimal) else to_decimal(value)
        second = other if isinstance(other, Decimal) else to_decimal(other)
        return None if first.is_nan() or second.is_nan() else (first, second)
    if isinstance(value, date):
        value = value if isinstance(value, datetime) else datetime.combine(value, time())
        if isinstance(other, Decimal):
            other = compact_date(constant)
    if type(value) is not type(other) or not isinstance(value, datetime | time | timedelta):
        return None
    if isinstance(value, timedelta):
        return value, other
    if value.utcoffset() is None or other.utcoffset() is None:  # a named zone gives a time of day no offset
        return value.replace(tzinfo=None), other.replace(tzinfo=None)
    # Between datetimes, `==` is always false in the hour that a change of clocks repeats.
    return (value - other, timedelta()) if isinstance(value, datetime) else (value, other)


def equals_typed(stored: Any, constant: TypedValue) -> bool:
    """Returns whether a value is, or spells, an equal value of the same kind, such as a time with a zone."""
    value: Any = spelled_typed_value(stored) if isinstance(stored, str) else stored
    if isinstance(constant, Decimal):
        number = to_decimal(value) if type(value) in NUMBER_TYPES else value
        return isinstance(number, Decimal) and not number.is_nan() and number == constant
    if type(value) is not type(constant):
        return False
    if not isinstance(constant, datetime | time) or not isinstance(value, datetime | time):
        return bool(value == constant)
    operands = operands_by_value(value, constant)
    is_same_kind = (value.utcoffset() is None) == (constant.utcoffset() is None)
    return is_same_kind and operands is not None and operands[0] == operands[1]


def spelled_typed_value(text: str) -> TypedValue | None:
    """Like `spelled_value`, but tells a date from its midnight."""
    value = spelled_value(text)
    return value.date() if isinstance(value, datetime) and len(text) == len("2027-01-05") and "-" in text else value


def spelled_value(text: str) -> SpelledValue | None:
    """Returns the decimal, or the time or duration in ISO 8601, that a text spells."""
    if (spelling := _SPELLING.match(text)) is None:
        return None
    if len(text) > TIME_CHARS_MAX and spelling.lastgroup != "number":
        return None
    try:
        match spelling.lastgroup:
            case "number":
                return Decimal(text)
            case "moment":
                return _spelled_moment(text.upper())
            case "time_of_day":
                time_of_day = time.fromisoformat(text.upper())
                return time.max if text.startswith("24") else time_of_day  # Python reads 24:00 as the start of the day
            case "duration":
                return msgspec.convert(text, timedelta)
    except ValueError, InvalidOperation, msgspec.ValidationError:
        pass
    return None


_spelled_constant: Final = lru_cache(maxsize=256)(spelled_value)


def _spelled_moment(text: str) -> datetime:
    """Also accepts the name of a zone at the end, as in `14:05 UTC` or `15:05+01:00[Europe/Paris]`."""
    if (zone_name := _ZONE_NAME.search(text)) is None:
        return datetime.fromisoformat(text)
    moment = datetime.fromisoformat(text[: zone_name.start()])
    return moment.replace(tzinfo=UTC) if zone_name[1] and moment.tzinfo is None else moment


def compact_date(text: str) -> SpelledValue | None:
    """Reads a text such as 20270105 as a date. It counts as a number unless it is compared with a time."""
    return spelled_value(f"{text}T00") if text.isdigit() else None


def _may_be_codes(*texts: str) -> bool:
    """Returns whether texts that spell numbers may be something else, such as 20270105, +4930123456 or 12345e78."""
    return all(map(str.isdigit, texts)) or any(map(_NOT_FROM_DECIMAL.match, texts))
