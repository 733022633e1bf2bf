"""Encodes plain values as msgpack, so that each is loaded with its original type. See format.md, "Plain values".

Msgpack lacks sets, Decimals and integers of more than 64 bits, among others. Such a value is stored as a msgpack
extension that contains a type name and the parts of the value.
"""

from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from gc import get_referents
from itertools import chain
from types import NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from lastgood.encoding.checks.comparison import DEPTH_MAX
from lastgood.encoding.checks.diagnostics import INT_MAX, INT_MIN, explain_encoding_errors
from lastgood.encoding.checks.model_validation import dump_model
from lastgood.encoding.checks.nested_objects import (
    declares_object_keys,
    declares_untyped_members,
    has_only_untyped_risks,
    untyped_columns,
    untyped_fields,
)
from lastgood.encoding.checks.proving import (
    DEFERRED_CHECK_BYTES_MIN,
    VALUES_PER_STEP,
    DeferredChecks,
    split_into_columns,
)
from lastgood.encoding.classes.mirrors import has_fields, is_model
from lastgood.encoding.classes.stable_forms import (
    ONLY_SETS,
    UNSTABLE_TYPES,
    can_be_unstable,
    columns_that_can_hold,
    find_unstable_types,
    in_stable_order,
    may_have_timestamps,
    to_stable_form,
)
from lastgood.encoding.frame import FINGERPRINT_BYTES, Kind, Memento, Unsavable
from lastgood.process.listing import AwaitedListing

EXTENSION_CODE: Final = 1
LOSSLESS_TYPES: Final = {NoneType, bool, float, str, bytes}
"""Types whose values msgpack always returns unchanged. Integers are only safe up to 64 bits."""
NO_SCHEMA: Final = bytes(FINGERPRINT_BYTES)
Converter = Callable[[Any], Any]


def pack_plain(value: Any, name: str, *, exact: bool = False, deferred_checks: DeferredChecks | None = None) -> Memento:
    """Packs a plain value. Raises Unsavable with the path of a part that would be loaded differently.

    With `exact`, tuples are loaded as tuples instead of lists, and objects and string enums, which would be loaded as
    dicts and strings, are rejected. If `deferred_checks` is given, the slow check of a large value is appended to it
    instead of being run. The memento is then valid only if that check yields True.
    """
    with explain_encoding_errors(value, name) as reject:
        if not exact and is_model(type(value)):
            value = dump_model(value)
        try:
            kind = Kind.STRUCT
            payload = msgspec.msgpack.encode(value)
            if deferred_checks is not None and len(payload) >= DEFERRED_CHECK_BYTES_MIN:
                deferred_checks.append(_check_round_trip(value, payload, exact))
                is_native_msgpack = True
            else:
                is_native_msgpack = any(_check_round_trip(value, payload, exact))
        except TypeError, OverflowError:
            is_native_msgpack = False
        if not is_native_msgpack:
            try:
                kind = Kind.PLAIN
                payload = msgspec.msgpack.encode(_with_extensions(value, reject, exact), enc_hook=reject)
            except msgspec.DecodeError:
                kind = Kind.STRUCT
                payload = _encode_with_object_keys(value, name, reject)
    return Memento(kind=kind, schema=name, version=1, fingerprint=NO_SCHEMA, payload=payload)


def _encode_with_object_keys(value: Any, name: str, reject: Converter) -> bytes:
    """Only a typed decoder can read such keys. It knows no extensions, so the times keep only their UTC offsets."""
    payload = msgspec.msgpack.encode(to_stable_form(value), enc_hook=reject)
    if not any(_check_round_trip(value, payload, False, is_stable=True)):
        raise Unsavable(
            f"{name} has a dict whose keys are objects, so it cannot also have a set, a Decimal or the like without a "
            "declared type; make the state a dataclass that declares all types, or use tuples as keys"
        )
    return payload


def unpack_plain(payload: bytes | memoryview) -> Any:
    """Decodes a value. Raises MsgspecError or ValueError."""
    return msgspec.msgpack.decode(payload, ext_hook=_decode_extension)


def _is_object(cls: type) -> bool:
    """Returns whether instances are saved by their fields. They are loaded as dicts unless `load` is given
    the class.
    """
    return has_fields(cls) or hasattr(cls, "__attrs_attrs__")


@lru_cache(maxsize=256)
def _is_string_enum(cls: Any) -> bool:
    """Returns whether the members of a class are strings that equal their values, as which they are loaded."""
    return issubclass(cls, Enum) and issubclass(cls, str) and all(member == member.value for member in cls)


def _without_string_enum(value: Any) -> Any:
    cls: Any = type(value)
    return value.value if _is_string_enum(cls) else value


def _check_round_trip(value: Any, payload: bytes, exact: bool, *, is_stable: bool = False) -> Iterator[bool | None]:
    """Yields True if msgpack preserves the whole value without extensions. `is_stable` says that `payload` has the
    stable form of the value.

    It processes *columns*, which are lists of values at the same depth, so that nearly all of the work runs in C. It
    periodically yields None, so that the caller can let other tasks run.
    """
    pending: list[tuple[int, list[Any]]] = [(1, [value])]
    container_types = {dict, list} if exact else {dict, list, tuple}
    values_since_yield = 0
    unstable_types = None  # those that the objects in the payload may hold
    while pending:
        depth, column = pending.pop()
        if depth > DEPTH_MAX:
            raise RecursionError
        values_since_yield += len(column)
        if values_since_yield > VALUES_PER_STEP:
            values_since_yield = 0
            yield None
        if _are_numbers(column):
            continue
        classes = set(map(type, column))
        non_scalar_types = classes - {*LOSSLESS_TYPES, int}
        if not non_scalar_types:
            continue
        special_types = non_scalar_types - container_types
        if any(
            cls is not datetime and (exact or not (_is_object(cls) or _is_string_enum(cls))) for cls in special_types
        ):
            return
        if special_types:
            if datetime in special_types and any(type(item) is datetime and item.tzinfo is not UTC for item in column):
                return
            for cls in filter(can_be_unstable, special_types):
                objects = column if len(classes) == 1 else [item for item in column if type(item) is cls]
                if not is_stable and not has_only_untyped_risks(cls):
                    unstable_types = unstable_types or (UNSTABLE_TYPES if may_have_timestamps(payload) else ONLY_SETS)
                    for field_values in columns_that_can_hold(cls, objects, unstable_types):
                        if find_unstable_types(field_values, unstable_types):
                            return
                for untyped_values in untyped_columns(cls, objects) if untyped_fields(cls) else ():
                    pending += [(depth + 1, part) for part in split_into_columns(untyped_values)]
            if special_types == non_scalar_types:
                continue
            column = [item for item in column if type(item) in container_types]
        children = get_referents(*column)  # omits the keys of a dict if they are all strings
        pending += [(depth + 1, part) for part in split_into_columns(children)]
    yield True


def _are_numbers(column: list[Any]) -> bool:
    """Returns whether all values are exactly `bool`, `int` or `float`, twice as fast as checking each type.

    Instances of subclasses, such as `IntEnum`, are detected by their reference to their class.
    """
    try:
        return type(column[0]) in (int, float) and not get_referents(*column) and type(sum(column)) in (int, float)
    except TypeError, ArithmeticError:
        return False


def _with_extensions(value: Any, reject: Converter, exact: bool) -> Any:
    """Replaces the values that msgpack lacks with extensions.

    Dict keys and set members are always encoded exactly, because a tuple that became a list would be unhashable.
    """
    cls: Any = type(value)
    if (cls is int and INT_MIN <= value <= INT_MAX) or cls in LOSSLESS_TYPES:
        return value
    if cls is list or cls is AwaitedListing or (cls is tuple and not exact):
        return [child if type(child) in LOSSLESS_TYPES else _with_extensions(child, reject, exact) for child in value]
    has_lossless_keys = cls is dict and LOSSLESS_TYPES.issuperset(map(type, value))
    if not has_lossless_keys and not exact and cls in (dict, set, frozenset):
        keys = map(_without_string_enum, value)
        value = dict(zip(keys, value.values(), strict=True)) if cls is dict else cls(keys)
    if cls is dict and (has_lossless_keys or all(_with_extensions(key, reject, True) is key for key in value)):
        return {
            key: child if type(child) in LOSSLESS_TYPES else _with_extensions(child, reject, exact)
            for key, child in value.items()
        }
    if cls not in EXTENSION_TYPES or (cls is time and value.tzinfo is not None):
        if is_model(cls) and not exact:
            return _with_extensions(dump_model(value), reject, exact)
        if not exact and (can_be_unstable(cls) or (_is_object(cls) and declares_object_keys(cls))):
            _reject_untyped_losses(value, reject)
            payload = _encode_object(value, reject)
            unpack_plain(payload)  # raises DecodeError if the keys of a dict are objects
            return msgspec.Raw(payload)
        return value if (_is_object(cls) or _is_string_enum(cls)) and not exact else reject(value)
    name, split, _ = EXTENSION_TYPES[cls]
    parts = split(value)
    if cls is dict:
        # Keys and values alternate.
        parts = [_with_extensions(part, reject, exact or index % 2 == 0) for index, part in enumerate(parts)]
    elif cls in (tuple, set, frozenset):
        parts = [_with_extensions(part, reject, True) for part in parts]
    return msgspec.msgpack.Ext(EXTENSION_CODE, msgspec.msgpack.encode((name, parts), enc_hook=reject))


def _reject_untyped_losses(value: Any, reject: Converter) -> None:
    """Rejects a value that an object declares as `Any`, and that would be loaded with another type."""
    cls: Any = type(value)
    if cls in LOSSLESS_TYPES or cls is int or (cls is datetime and value.tzinfo is not None) or _is_string_enum(cls):
        return
    if cls in (list, tuple, AwaitedListing):
        children = value
    elif cls is dict:
        children = _flatten_items(value)
    else:
        children = chain.from_iterable(untyped_columns(cls, [value])) if _is_object(cls) else reject(value)
    for child in children:
        _reject_untyped_losses(child, reject)


class _ZonedTime:
    """Makes the encoder pass a time to its hook. Unlike an extension, it can be the key of a dict."""

    def __init__(self, time: datetime) -> None:
        self.time = time


class _TupleMember:
    """Makes the encoder pass a tuple within a set to its hook. As an array, it would load as an unhashable list."""

    def __init__(self, items: list[Any]) -> None:
        self.items = list(map(_mark_tuples, items))


def _mark_tuples(member: Any) -> Any:
    return _TupleMember(member) if type(member) is list else member


def encode_with_zones(value: Any, name: str, enc_hook: Converter | None = None) -> bytes:
    """Encodes an object as its class would be encoded, but with extensions for the times that have zones."""
    with explain_encoding_errors(value, name) as reject:
        return _encode_object(value, enc_hook or reject)


def _encode_object(value: Any, reject: Converter) -> bytes:
    def to_extension(item: Any) -> Any:
        if type(item) is _TupleMember:
            content = msgspec.msgpack.encode((EXTENSION_TYPES[tuple][0], item.items), enc_hook=to_extension)
            return msgspec.msgpack.Ext(EXTENSION_CODE, content)
        return _with_extensions(item.time, reject, True) if type(item) is _ZonedTime else reject(item)

    cls: Any = type(value)
    convert_member = _mark_tuples if not _is_object(cls) or declares_untyped_members(cls) else None
    return msgspec.msgpack.encode(to_stable_form(value, _ZonedTime, convert_member), enc_hook=to_extension)


def _decode_extension(code: int, content: memoryview) -> Any:
    name, parts = unpack_plain(content)
    if code != EXTENSION_CODE or name not in BUILDERS_BY_NAME:
        raise ValueError(f"extension {code} {name!r:.40} requires a newer version of this library")
    return BUILDERS_BY_NAME[name](parts)


class _ZoneKey(str):
    """The name of a fixed offset that stands in for a zone that `_build_datetime` could not look up."""

    __slots__ = ()


def zone_name(value: Any) -> str | None:
    """Returns the name of a time's zone, such as `Europe/Berlin`, which its text does not include."""
    zone = getattr(value, "tzinfo", None)
    if isinstance(zone, timezone):
        name = zone.tzname(None)
        return str(name) if isinstance(name, _ZoneKey) or "/" in name else None
    return getattr(zone, "key", None)


def _split_datetime(value: datetime) -> tuple[str, int, str | None]:
    """Returns the ISO text, the fold and the zone name of a datetime. Date arithmetic depends on the zone."""
    return value.isoformat(), value.fold, zone_name(value)


def _build_datetime(parts: tuple[str, int, str | None]) -> datetime:
    text, fold, zone_key = parts
    fixed_offset_time = datetime.fromisoformat(text).replace(fold=fold)
    if zone_key is None:
        return fixed_offset_time
    offset = fixed_offset_time.utcoffset()
    try:
        zoned_time = fixed_offset_time.replace(tzinfo=ZoneInfo(zone_key))
    except LookupError, OSError, ValueError:  # the zone is unknown, or this process may not open files
        return fixed_offset_time.replace(tzinfo=timezone(offset or timedelta(), _ZoneKey(zone_key)), fold=0)
    # If the zone's rules have changed since the save, the instant is preserved and the local time changes.
    return zoned_time if zoned_time.utcoffset() == offset else fixed_offset_time.astimezone(zoned_time.tzinfo)


def _build_time(parts: tuple[str, int]) -> time:
    text = parts[0]
    fold = parts[1]
    return time.fromisoformat(text).replace(fold=fold)


def _flatten_items(value: dict[Any, Any]) -> Iterator[Any]:
    return chain.from_iterable(value.items())


EXTENSION_TYPES: Final[dict[type, tuple[str, Converter, Converter]]] = {
    int: ("int", hex, lambda text: int(text, 16)),
    bytearray: ("bytearray", bytes, bytearray),
    tuple: ("tuple", list, tuple),
    set: ("set", in_stable_order, set),
    frozenset: ("frozenset", in_stable_order, frozenset),
    dict: ("dict", _flatten_items, lambda parts: dict(zip(parts[::2], parts[1::2], strict=True))),
    Decimal: ("decimal", str, Decimal),
    UUID: ("uuid", str, UUID),
    complex: ("complex", lambda value: (value.real, value.imag), lambda parts: complex(*parts)),
    datetime: ("datetime", _split_datetime, _build_datetime),
    date: ("date", date.isoformat, date.fromisoformat),
    time: ("time", lambda value: (value.isoformat(), value.fold), _build_time),
    timedelta: (
        "timedelta",
        lambda value: (value.days, value.seconds, value.microseconds),
        lambda parts: timedelta(*parts),
    ),
}
"""For each type: its stored name, a function that splits a value into parts, and one that rebuilds the value."""
BUILDERS_BY_NAME: Final = {name: build for name, _, build in EXTENSION_TYPES.values()}
