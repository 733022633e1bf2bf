"""Handles the two kinds of values that msgspec does not encode faithfully, which this module calls *unstable*.

It writes a set in the order of iteration, which differs between processes. In msgpack, it converts a time that has a
zone to UTC. The *stable form* of a value is plain data with sorted lists in place of sets, and without such times.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from enum import Enum
from functools import lru_cache
from gc import get_referents
from itertools import chain, groupby, repeat
from operator import attrgetter
from types import NoneType
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec
from msgspec import inspect

from lastgood.encoding.classes.defaults import COLLECTION_TYPES, child_types

UNSTABLE_TYPES: Final = frozenset[type]({set, datetime})  # `set` also stands for `frozenset`
ONLY_SETS: Final = frozenset[type]({set})
_SCALAR_TYPES: Final = frozenset({NoneType, bool, int, float, str, bytes})
_tzinfo_of: Final = attrgetter("tzinfo")


@lru_cache(maxsize=256)
def field_names(cls: Any) -> list[tuple[str, str]] | None:
    """Returns the attribute name and the stored name of each field, or None if the class is not saved by fields."""
    if issubclass(cls, msgspec.Struct):
        return list(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", None)
    return None if fields is None else [(field.name, field.name) for field in fields]


def nodes_within(root: inspect.Type) -> Iterator[inspect.Type]:
    """Yields a declared type and all types within it, once each."""
    visited_ids = set[int]()
    pending = [root]
    while pending:
        node = pending.pop()
        if id(node) in visited_ids:
            continue
        visited_ids.add(id(node))
        yield node
        if isinstance(node, inspect.Metadata):
            pending.append(node.type)
        elif isinstance(node, inspect.NamedTupleType):
            pending += [field.type for field in node.fields]
        else:
            pending += [child for _, child in child_types(node)]


def declared_unstable_types(root: inspect.Type) -> frozenset[type]:
    """Returns those of UNSTABLE_TYPES that a declared type can hold. A set in `Any` would not be loaded as a set."""
    types = set[type]()
    for node in nodes_within(root):
        if isinstance(node, inspect.SetType | inspect.FrozenSetType):
            types.add(set)
        elif isinstance(node, inspect.DateTimeType | inspect.AnyType):
            types.add(datetime)
    return frozenset(types)


@lru_cache(maxsize=256)
def declared_fields(cls: Any) -> tuple[inspect.Field, ...] | None:
    """Returns None for a class that is only saved, because msgspec cannot decode it."""
    try:
        return tuple(inspect.type_info(cls).fields)  # type: ignore[attr-defined]
    except AttributeError, NameError, TypeError, RecursionError:
        return None


@lru_cache(maxsize=1024)
def _fields_that_can_hold(cls: Any, types: frozenset[type]) -> list[str]:
    if (fields := declared_fields(cls)) is None:
        return [name for name, _ in field_names(cls) or ()]
    return [field.name for field in fields if types & declared_unstable_types(field.type)]


def columns_that_can_hold(cls: Any, objects: list[Any], types: frozenset[type]) -> list[list[Any]]:
    """Returns the values of each field that can hold one of `types`, with None where a field was never set."""
    return [list(map(getattr, objects, repeat(name), repeat(None))) for name in _fields_that_can_hold(cls, types)]


@lru_cache(maxsize=256)
def can_be_unstable(cls: Any) -> bool:
    """Returns whether a class has fields that can hold an unstable value."""
    return bool(field_names(cls) and _fields_that_can_hold(cls, UNSTABLE_TYPES))


def may_have_timestamps(payload: bytes) -> bool:
    """Returns False if a msgpack payload lacks the three headers with which an aware time can begin."""
    return b"\xff" in payload and (b"\xd7\xff" in payload or b"\xd6\xff" in payload or b"\x0c\xff" in payload)


def are_naive_or_utc(times: Iterable[datetime]) -> bool:
    zones = list(map(_tzinfo_of, times))  # some zones are not hashable
    utc_count = zones.count(UTC)
    return utc_count == len(zones) or utc_count + zones.count(None) == len(zones)


def _has_named_zone(time: datetime) -> bool:
    """A process that cannot look up a stored zone gives its name to a fixed offset."""
    zone = time.tzinfo
    return isinstance(zone, ZoneInfo) or (type(zone) is timezone and "/" in zone.tzname(None))


def find_unstable_types(values: list[Any], types: frozenset[type] = UNSTABLE_TYPES) -> set[type]:
    """Returns those of `types` of which there are unstable instances within `values`, which must have no cycles.

    It processes whole lists of values in C, and skips the fields whose declared types rule such instances out.
    """
    unstable_types = set[type]()
    pending = [values]
    while pending and not unstable_types >= types:
        column = pending.pop()
        classes: set[Any] = {cls for cls, _ in groupby(column, type)}  # faster than a set of all types
        for cls in classes - _SCALAR_TYPES:
            items = column if len(classes) == 1 else [value for value in column if type(value) is cls]
            if cls is datetime:
                if not are_naive_or_utc(items):
                    unstable_types.add(datetime)
                    if ZoneInfo in types and any(map(_has_named_zone, items)):
                        unstable_types.add(ZoneInfo)
            elif cls is dict or cls in COLLECTION_TYPES:
                if cls in (set, frozenset) and max(map(len, items)) > 1:
                    unstable_types.add(set)
                pending.append(get_referents(*items))  # omits the keys of a dict if they are all strings
            elif issubclass(cls, dict):
                pending.append([*chain.from_iterable(items), *chain.from_iterable(map(dict.values, items))])
            elif issubclass(cls, COLLECTION_TYPES):
                pending.append(list(chain.from_iterable(items)))
            elif field_names(cls):
                pending += columns_that_can_hold(cls, items, types)
    return unstable_types & types


def has_named_zones(value: Any) -> bool:
    """Returns whether a value has a time whose zone is more than a UTC offset."""
    return ZoneInfo in find_unstable_types([value], frozenset({datetime, ZoneInfo}))


def with_offset(time: datetime) -> datetime | str:
    """Returns a time as RFC 3339 text, which every release loads with its UTC offset. Raises ValueError."""
    offset = time.utcoffset()
    if offset and offset % timedelta(minutes=1):
        raise ValueError(f"the UTC offset of {time} has seconds, which cannot be stored; convert the time to UTC")
    return time.isoformat() if offset else time


class _ObjectKey(dict[Any, Any]):
    """The fields of an object that is the key of a dict."""

    __hash__ = object.__hash__  # type: ignore[assignment]


def to_stable_form(
    value: Any,
    convert_zoned_time: Callable[[datetime], Any] = with_offset,
    convert_member: Callable[[Any], Any] | None = None,
) -> Any:
    """Returns a value that msgspec encodes like `value`, except for its unstable parts. It must have no cycles.

    `convert_member` is applied to the stable form of each member of a set.
    """

    def convert(value: Any) -> Any:
        cls: Any = type(value)
        if cls is datetime:
            return value if value.tzinfo in (None, UTC) else convert_zoned_time(value)
        if isinstance(value, dict):
            return {
                key if type(key) in _SCALAR_TYPES else as_hashable(convert(key)): (
                    item if type(item) in _SCALAR_TYPES else convert(item)
                )
                for key, item in value.items()
            }
        if isinstance(value, COLLECTION_TYPES):
            is_set = isinstance(value, set | frozenset)
            items = in_stable_order(value) if is_set else value
            forms = [item if type(item) in _SCALAR_TYPES else convert(item) for item in items]
            return list(map(convert_member, forms)) if is_set and convert_member else forms
        if (names := field_names(cls)) is None:
            return value
        config = getattr(cls, "__struct_config__", None)
        fields = {config.tag_field: config.tag} if config and config.tag is not None else {}
        for name, stored_name in names:
            if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET:
                fields[stored_name] = item if type(item) in _SCALAR_TYPES else convert(item)
        return list(fields.values()) if config and config.array_like else fields

    def as_hashable(form: Any) -> Any:
        if type(form) is list:
            return tuple(map(as_hashable, form))
        return _ObjectKey(form) if type(form) is dict else form

    return convert(value)


def in_stable_order(members: Collection[Any]) -> list[Any]:
    """Sorts the members of a set, or their plain data, in the same way in every process."""
    is_uniform = set(map(type, members)) in ({str}, {int})
    return sorted(members) if is_uniform else sorted(members, key=_sort_key)


def _sort_key(member: Any) -> tuple[int, Any]:
    if isinstance(member, Enum):
        member = member.value
    if isinstance(member, int | float) and member == member:  # NaN has no order
        return 0, member
    if isinstance(member, str | datetime):
        return 1, str(member)
    return 2, repr(to_stable_form(member, str))
