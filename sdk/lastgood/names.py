"""Rules for names that users choose, and parsing of moments as users write them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote, unquote
from zlib import crc32

from lastgood.errors import BadRequest

SPACE_NAME: Final = re.compile(r"[A-Za-z0-9~][A-Za-z0-9._:~-]{0,127}\Z")
SPACE_NAME_CHARS_MAX: Final = 128
_SIMPLE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}\Z")
LABEL_CHARS_MAX: Final = 128


def several(values: Any) -> list[Any]:
    """Returns `values` as a list. Users may pass a single name, number or handle where a list is expected."""
    return [values] if isinstance(values, str) or not isinstance(values, Iterable) else list(values)


def snapshot_text(target: int | str) -> str:
    """Formats a snapshot as its ID or as "@label". Any string that is not all digits is a label."""
    if isinstance(target, int):
        return str(target)
    if not isinstance(target, str):
        raise TypeError(f"{target!r:.80} is not a snapshot; pass an ID, a label or the result of snapshot()")
    return target if target.isdigit() or target.startswith("@") else f"@{target}"


def in_ascii(name: str, chars_max: int) -> str:
    """Converts a program's name to the form that is stored with its changes.

    Characters other than printable ASCII are percent-encoded. A name that is too long is truncated and ends in a
    checksum, so that different names remain different.
    """
    encoded = re.sub(r"[^ -~]+", lambda match: quote(match[0], errors="surrogateescape"), name)
    return encoded if len(encoded) <= chars_max else f"{encoded[: chars_max - 9]}~{crc32(encoded.encode()):08x}"


def pointer(path: str) -> str:
    """Returns the JSON pointer (RFC 6901) of a field that the user wrote as `players/ann/gold`."""
    return path if path in ("", "/") or path.startswith("/") else f"/{path}"


def check_seconds(**arguments: float) -> None:
    """Raises TypeError, with the argument's name, for any value that is not a number, such as a string or timedelta."""
    for name, value in arguments.items():
        if not isinstance(value, int | float):
            raise TypeError(f"{name} must be a number of seconds, got {value!r:.80}")


def is_space_name(name: str) -> bool:
    return SPACE_NAME.match(name) is not None


def is_simple_name(name: str) -> bool:
    """Checks the name of a route, version or repair, which cannot contain `:` or `~`."""
    return _SIMPLE_NAME.match(name) is not None


def space_name(key: str | bytes) -> str:
    """Returns a valid space name for any non-empty key. Different keys get different names.

    `~` and the UTF-8 bytes that a name cannot contain become `~XX`. A result of more than 128 characters is shortened
    and ends in a digest of the key. The Go and JavaScript clients compute the same names.

    >>> lastgood.space_name("user:42"), lastgood.space_name("ann@example.org")
    ('user:42', 'ann~40example.org')
    """
    if not isinstance(key, str | bytes):
        raise TypeError(f"a key must be a string or bytes, got {key!r:.80}")
    if not key:
        raise ValueError("a key must not be empty")
    key_bytes = key.encode() if isinstance(key, str) else key
    name = re.sub(rb"\A[._:-]|[^A-Za-z0-9._:-]", lambda match: b"~%02X" % ord(match[0]), key_bytes).decode()
    if len(name) <= SPACE_NAME_CHARS_MAX:
        return name
    suffix = f"~~{sha256(key_bytes).hexdigest()[:32]}"  # escaping never produces two tildes in a row
    return name[: SPACE_NAME_CHARS_MAX - len(suffix)] + suffix


def space_key(name: str) -> str | None:
    """Reverses `space_name`. Returns None if the name was shortened, or is not the name of any text key.

    >>> lastgood.space_key("ann~40example.org")
    'ann@example.org'
    """
    key = unquote(name.replace("~", "%"))
    return key if is_space_name(name) and space_name(key) == name else None


def is_label(label: str) -> bool:
    """Checks a label: 1 to 128 printable characters, no leading `@`, not all digits."""
    return 0 < len(label) <= LABEL_CHARS_MAX and label[0] != "@" and not label.isdigit() and label.isprintable()


# ------------------------------------------------------------------
# Moments as people and programs name them: `14:05`, `yesterday 18:00`, `5m ago`, datetime and timedelta.
#
# Nodes need times with a zone. A text that could be a time or a label is sent with the time that it means; the node
# takes it for a label if the space has, or ever had, a snapshot with that label.

_DURATION: Final = r"([0-9]{1,9}) ?(s|m|h|d|w|seconds?|min|minutes?|hours?|days?|weeks?)"
_RELATIVE_TIME: Final = re.compile(rf"(?:{_DURATION} ?)*{_DURATION} ago")
_TIME_OF_DAY: Final = re.compile(
    r"(?:(today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2})[ T])?([0-9]{1,2}):([0-9]{2})(?::([0-9]{2})(?:\.([0-9]{1,6}))?)?"
)
_WHOLE_SECONDS: Final = re.compile(r":[0-9]{2}:[0-9]{2}(?![0-9.,])")
_UNITS_BY_INITIAL: Final = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


def ago_of(text: str) -> timedelta | None:
    """Parses a relative time such as `1h30m ago`. Returns None for any other string.

    >>> ago_of("1h30m ago"), ago_of("14:05")
    (datetime.timedelta(seconds=5400), None)
    """
    if not _RELATIVE_TIME.fullmatch(text):
        return None
    try:
        parts = re.findall(_DURATION, text)
        return sum((timedelta(**{_UNITS_BY_INITIAL[unit[0]]: int(amount)}) for amount, unit in parts), timedelta())
    except OverflowError:
        return None


def time_of(text: str, now: datetime) -> datetime | None:
    """Parses a time, or returns None for any other string. The time zone of `now` is the default.

    If a time occurred twice because the clocks were put back, the latest past occurrence is used. Raises BadRequest
    for a time that was skipped because the clocks were put forward.

    >>> noon = datetime(2026, 12, 21, 12, tzinfo=UTC)
    >>> [f"{time_of(text, noon):%d %H:%M}" for text in ("9:30", "14:05", "yesterday", "yesterday 18:00", "1h30m ago")]
    ['21 09:30', '20 14:05', '20 12:00', '20 18:00', '21 10:30']
    """
    try:
        if (ago := ago_of(text)) is not None:
            return now - ago
        if text == "yesterday":  # at this time of day, as in Git
            return _localize(now - timedelta(days=1), now)
        if clock := _TIME_OF_DAY.fullmatch(text):
            day, hour, minute, second, fraction = clock.groups()
            microsecond = int((fraction or "").ljust(6, "0"))
            found = now.replace(hour=int(hour), minute=int(minute), second=int(second or 0), microsecond=microsecond)
            if day == "yesterday":
                found -= timedelta(days=1)
            elif day not in (None, "today"):
                year, month, of_month = map(int, day.split("-"))
                found = found.replace(year=year, month=month, day=of_month)
            there = _localize(found, now)
            if day is None and there > now:  # the latest day on which it was that time
                there = _localize(found - timedelta(days=1), now)
            return _extend_to_end_of_second(text, there, now)
        if re.match(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", text):
            found = datetime.fromisoformat(text)
            return _extend_to_end_of_second(text, found if found.tzinfo else _localize(found, now), now)
    except (ValueError, OverflowError):
        pass
    return None


def _extend_to_end_of_second(text: str, time: datetime, now: datetime) -> datetime:
    """Extends a time given to the second to the end of that second.

    A time copied from a log that omits milliseconds then includes the change that its line reports.
    """
    return min(time.replace(microsecond=999_999), max(time, now)) if _WHOLE_SECONDS.search(text) else time


def _localize(wall_time: datetime, now: datetime) -> datetime:
    """Interprets a wall-clock time in this machine's time zone, or in UTC if `now` is in UTC."""
    if now.tzinfo is UTC:
        return wall_time.replace(tzinfo=UTC)
    wall_time = wall_time.replace(tzinfo=None)
    later, earlier = (wall_time.replace(fold=fold).astimezone() for fold in (1, 0))
    if datetime.fromtimestamp(later.timestamp()) != wall_time:
        raise BadRequest(
            f"{wall_time:%Y-%m-%d %H:%M} does not exist in the local time zone, because the clocks were put forward"
        )
    return later if later <= now else earlier


def moment_text(moment: int | str | datetime | timedelta, now: datetime | None = None) -> str:
    """Formats a moment for a request: a snapshot ID, `@label`, `lvc:N`, `update:LABEL`, or a time.

    `now` is the current time on the cluster's clock; see `Store.moment_text`. It defaults to the local time, which is
    sufficient to distinguish times from labels. Raises BadRequest as `time_of` does.
    """
    now = now or datetime.now().astimezone()
    if isinstance(moment, timedelta):
        return time_text(now - moment)
    if isinstance(moment, datetime):
        return time_text(moment)
    if not isinstance(moment, str):
        return snapshot_text(moment)
    if moment.startswith("update:") or re.fullmatch(r"lvc:[0-9]{1,19}", moment):
        return moment
    label, _, time = moment.rpartition("=")
    if time_of(label, now) is not None and time_of(time, now) is not None:  # it has already been formatted
        return moment
    parsed_time = time_of(moment, now)
    return snapshot_text(moment) if parsed_time is None else f"{moment}={time_text(parsed_time)}"


def is_snapshot_text(text: str) -> bool:
    """Returns whether a result of `moment_text` is a snapshot's ID or label."""
    return text.isdigit() or text.startswith("@")


def time_text(moment: datetime) -> str:
    """Formats a time for a request, in UTC and with milliseconds."""
    return f"{moment.astimezone(UTC):%Y-%m-%dT%H:%M:%S}.{moment.microsecond // 1000:03d}Z"
