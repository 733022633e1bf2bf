"""Encodes plain values as msgpack, so that each comes back with its type: docs/format.md, "Plain values".

Msgpack has no sets, Decimals or integers over 64 bits, and would turn them into something else. They are stored as an
extension: a name and the parts of the value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from gc import get_referents
from itertools import chain
from types import NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from lastgood.memento.frame import FINGERPRINT_BYTES, Kind, Memento
from lastgood.memento.mirrors import has_fields
from lastgood.memento.offenders import DEPTH_MAX, INT_MAX, INT_MIN
from lastgood.memento.proving import STEP_VALUES, columns
from lastgood.memento.structs import LARGE_BYTES, Later, named

EXTENSION: Final = 1
SAFE: Final = {NoneType, bool, float, str, bytes}
"""Types whose values msgpack always returns unchanged. Integers are only safe up to 64 bits."""
NO_SCHEMA: Final = bytes(FINGERPRINT_BYTES)
Change = Callable[[Any], Any]


def pack_plain(value: Any, name: str, *, exact: bool = False, later: Later | None = None) -> Memento:
    """Packs a plain value. Raises Unsavable with the path of a part that would not come back as it was.

    `exact`: tuples come back as tuples, not as lists, and objects, which would come back as dicts, are refused.
    `later`: for a large value, gets the check that takes long. The memento is only right if that check yields True.
    """
    with named(value, name) as refuse:
        try:
            kind, payload = Kind.STRUCT, msgspec.msgpack.encode(value)
            if later is not None and len(payload) >= LARGE_BYTES:
                later.append(_comes_back(value, exact))
                alone = True
            else:
                alone = any(_comes_back(value, exact))
        except (TypeError, OverflowError):
            alone = False
        if not alone:
            extended = _extended(value, refuse, exact)
            kind, payload = Kind.PLAIN, msgspec.msgpack.encode(extended, enc_hook=refuse)
    return Memento(kind=kind, schema=name, version=1, fingerprint=NO_SCHEMA, payload=payload)


def unpack_plain(payload: bytes | memoryview, type: Any = Any) -> Any:
    """Decodes a value, and converts it to `type`. Raises MsgspecError, ValueError."""
    found = msgspec.msgpack.decode(payload, ext_hook=_made)
    return found if type is Any else msgspec.convert(found, type=type)


def _is_object(kind: type) -> bool:
    """Tells whether objects of a class are saved by their fields. They come back as dicts unless `load` gets the
    class."""
    return has_fields(kind) or hasattr(kind, "__attrs_attrs__")


def _comes_back(value: Any, exact: bool) -> Iterator[bool | None]:
    """Checks whether msgpack alone would return the whole value unchanged: yields True if so, else nothing.

    Looks at many values of one level together, so that nearly all of it runs in C. Yields None now and then, to let the
    program run.
    """
    todo: list[tuple[int, list[Any]]] = [(1, [value])]
    containers = {dict, list} if exact else {dict, list, tuple}
    looked = 0
    while todo:
        depth, column = todo.pop()
        if depth > DEPTH_MAX:
            raise RecursionError
        looked += len(column)
        if looked > STEP_VALUES:
            looked = 0
            yield None
        if _are_numbers(column):
            continue
        kinds = set(map(type, column)) - {*SAFE, int}
        if not kinds:
            continue
        others = kinds - containers
        if any(kind is not datetime and (exact or not _is_object(kind)) for kind in others):
            return
        if others:
            if any(type(each) is datetime and each.tzinfo is not UTC for each in column):
                return
            column = [each for each in column if type(each) in containers]
        inner = get_referents(*column)  # all that they contain, except keys of dicts with only text keys
        todo += [(depth + 1, part) for part in columns(inner)]
    yield True


def _are_numbers(column: list[Any]) -> bool:
    """Tells whether all are exactly `bool`, `int` or `float`, in half the time that asking for each type takes.
    Objects of subclasses, such as members of an `IntEnum`, refer to their class."""
    try:
        return type(column[0]) in (int, float) and not get_referents(*column) and type(sum(column)) in (int, float)
    except (TypeError, ArithmeticError):
        return False


def _extended(value: Any, refuse: Change, exact: bool) -> Any:
    """Replaces values that msgpack lacks by extensions. Keys and members of sets are always exact: a list can't be
    one."""
    kind = type(value)
    if (kind is int and INT_MIN <= value <= INT_MAX) or kind in SAFE:
        return value
    if kind is list or (kind is tuple and not exact):
        return [inner if type(inner) in SAFE else _extended(inner, refuse, exact) for inner in value]
    if kind is dict and (
        SAFE.issuperset(map(type, value)) or all(_extended(key, refuse, True) is key for key in value)
    ):
        return {key: inner if type(inner) in SAFE else _extended(inner, refuse, exact) for key, inner in value.items()}
    if kind not in FORMS or (kind is time and value.tzinfo is not None):
        return value if _is_object(kind) and not exact else refuse(value)
    name, taken_apart, _ = FORMS[kind]
    inside = taken_apart(value)
    if kind is dict:
        inside = [_extended(one, refuse, exact or at % 2 == 0) for at, one in enumerate(inside)]
    elif kind in (tuple, set, frozenset):
        inside = [_extended(one, refuse, True) for one in inside]
    return msgspec.msgpack.Ext(EXTENSION, msgspec.msgpack.encode((name, inside), enc_hook=refuse))


def _made(code: int, content: memoryview) -> Any:
    name, inside = unpack_plain(content)
    if code != EXTENSION or name not in MADE:
        raise ValueError(f"extension {code} {name!r:.40} requires a newer version of this library")
    return MADE[name](inside)


def _moment(value: datetime) -> tuple[str, int, str | None]:
    """Takes a datetime apart, with its zone, which decides what a day later is. A zone that another machine could
    not look up was kept by name."""
    zone = getattr(value.tzinfo, "key", None)
    if zone is None and isinstance(value.tzinfo, timezone) and "/" in value.tzinfo.tzname(None):
        zone = value.tzinfo.tzname(None)
    return value.isoformat(), value.fold, zone


def _datetime(inside: tuple[str, int, str | None]) -> datetime:
    text, fold, key = inside
    found = datetime.fromisoformat(text).replace(fold=fold)
    if key is None:
        return found
    offset = found.utcoffset()
    try:
        there = found.replace(tzinfo=ZoneInfo(key))
    except (LookupError, OSError, ValueError):  # unknown here, or this process may open no file
        return found.replace(tzinfo=timezone(offset or timedelta(), key), fold=0)
    # If the zone's rules have changed since, the moment stays and the local time changes.
    return there if there.utcoffset() == offset else found.astimezone(there.tzinfo)


def _time(inside: tuple[str, int]) -> time:
    return time.fromisoformat(inside[0]).replace(fold=inside[1])


def _pairs(value: dict[Any, Any]) -> Iterator[Any]:
    return chain.from_iterable(value.items())


FORMS: Final[dict[type, tuple[str, Change, Change]]] = {
    int: ("int", hex, lambda text: int(text, 16)),
    bytearray: ("bytearray", bytes, bytearray),
    tuple: ("tuple", list, tuple),
    set: ("set", list, set),
    frozenset: ("frozenset", list, frozenset),
    dict: ("dict", _pairs, lambda inside: dict(zip(inside[::2], inside[1::2], strict=True))),
    Decimal: ("decimal", str, Decimal),
    UUID: ("uuid", str, UUID),
    complex: ("complex", lambda value: (value.real, value.imag), lambda inside: complex(*inside)),
    datetime: ("datetime", _moment, _datetime),
    date: ("date", date.isoformat, date.fromisoformat),
    time: ("time", lambda value: (value.isoformat(), value.fold), _time),
    timedelta: (
        "timedelta",
        lambda value: (value.days, value.seconds, value.microseconds),
        lambda inside: timedelta(*inside),
    ),
}
"""For each type: its name in the extension, a function that takes a value apart, and one that makes it again."""
MADE: Final = {name: made for name, _, made in FORMS.values()}
