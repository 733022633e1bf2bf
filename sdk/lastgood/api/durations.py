"""The grammar of durations, which settings, options, relative times and HTTP parameters share."""

import re
from decimal import Decimal
from typing import Final

_MS_PER_UNIT: Final = {
    unit: Decimal(length_ms)
    for length_ms, units in (
        ("0.000001", ("ns",)),
        ("0.001", ("us", "µs")),
        (1, ("ms",)),
        (1_000, ("s", "sec", "second", "seconds")),
        (60_000, ("m", "min", "minute", "minutes")),
        (3_600_000, ("h", "hour", "hours")),
        (86_400_000, ("d", "day", "days")),
        (604_800_000, ("w", "week", "weeks")),
    )
    for unit in units
}
_PART: Final = re.compile(rf"([0-9]{{1,15}}(?:\.[0-9]{{0,9}})?) ?({'|'.join(_MS_PER_UNIT)})(?![a-z])")
_DURATION: Final = re.compile(rf"{_PART.pattern}(?: ?{_PART.pattern})*")


def parse_duration_ms(text: str) -> Decimal | None:
    """Parses one or more numbers with units as milliseconds. Returns None for any other text.

    That includes a bare number, whose meaning depends on the caller, and units in upper case, as `6M` may mean months.

    >>> [int(parse_duration_ms(text)) for text in ("1m30s", "1.5s", "2 days")], parse_duration_ms("90")
    ([90000, 1500, 172800000], None)
    """
    if not _DURATION.fullmatch(text):
        return None
    return sum((Decimal(number) * _MS_PER_UNIT[unit] for number, unit in _PART.findall(text)), Decimal())
