"""Quickly compares a saved state with the result of loading it, including the types of all values.

Values are processed in *columns*, which are lists such as one field of all objects of a class, so that nearly all of
the work runs in C.
"""

import dataclasses
from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, repeat
from operator import attrgetter
from typing import Any, Final

import msgspec

ColumnPair = tuple[list[Any], list[Any]]
CONTAINER_TYPES: Final = (list, tuple, dict, set, frozenset)
DEPTH_MAX: Final = 500
"""The nesting limit. A deeper state could be saved, but might fail to load from within a deep call stack."""
UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def are_identical(saved: Any, loaded: Any) -> bool:
    """Returns True if both values and their types are equal. False is inconclusive: NaN causes it, for example.

    `==` is insufficient, because it equates an IntEnum with its number and a Counter with a dict, and ignores fields
    with `compare=False`.
    """
    pending: list[tuple[int, ColumnPair]] = [(0, ([saved], [loaded]))]
    while pending:
        depth, columns = pending.pop()
        if depth > DEPTH_MAX:
            raise RecursionError
        groups = _group_by_type(*columns)
        if groups is None:
            return False
        for cls, saved_values, loaded_values in groups:
            if cls in CONTAINER_TYPES and list(map(len, saved_values)) != list(map(len, loaded_values)):
                return False
            if cls is Decimal and any(map(Decimal.is_snan, saved_values)):  # comparing one raises an error
                return False
            child_pairs = list(_child_columns(cls, saved_values, loaded_values))
            if not child_pairs and saved_values != loaded_values:
                return False
            pending += [(depth + 1, pair) for pair in child_pairs]
    return True


def _group_by_type(saved_values: list[Any], loaded_values: list[Any]) -> list[tuple[type, list[Any], list[Any]]] | None:
    """Groups pairs of values by type. Returns None if the two values of a pair have different types."""
    distinct_types = set(map(type, saved_values))
    if len(distinct_types) == 1 and distinct_types == set(map(type, loaded_values)):
        return [(distinct_types.pop(), saved_values, loaded_values)]
    saved_types = list(map(type, saved_values))
    loaded_types = list(map(type, loaded_values))
    if saved_types != loaded_types:
        saved_types = _int_as_float(saved_types)
        if saved_types != _int_as_float(loaded_types):
            return None
    return [
        (cls, _select_type(cls, saved_types, saved_values), _select_type(cls, saved_types, loaded_values))
        for cls in set(saved_types)
    ]


def _select_type(cls: type, value_types: list[type], values: list[Any]) -> list[Any]:
    return [value for value, value_type in zip(values, value_types, strict=True) if value_type is cls]


def _int_as_float(value_types: list[type]) -> list[type]:
    """Replaces int by float, because an int in a float field is loaded as a float of the same value."""
    return [float if cls is int else cls for cls in value_types]


def _child_columns(cls: type, saved_values: list[Any], loaded_values: list[Any]) -> Iterator[ColumnPair]:
    """Yields the columns of the children of values of one type, or nothing if that type is compared as a whole."""
    if cls in (list, tuple, dict):
        yield list(chain.from_iterable(saved_values)), list(chain.from_iterable(loaded_values))
    if cls is dict:
        yield (
            list(chain.from_iterable(map(dict.values, saved_values))),
            list(chain.from_iterable(map(dict.values, loaded_values))),
        )
    elif cls in (set, frozenset):
        # Equal sets may have different orders.
        lookups = [{value: value for value in values} for values in loaded_values]
        loaded_members = [
            lookup.get(value) for lookup, values in zip(lookups, saved_values, strict=True) for value in values
        ]
        yield list(chain.from_iterable(saved_values)), loaded_members
    elif cls is datetime and set(map(id, map(attrgetter("tzinfo"), chain(saved_values, loaded_values)))) == {id(UTC)}:
        return  # `==` is reliable in UTC, and much faster
    elif cls in (datetime, time):
        yield list(map(instant_key, saved_values)), list(map(instant_key, loaded_values))
    elif issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls):
        names = cls.__struct_fields__ if issubclass(cls, msgspec.Struct) else _field_names(cls)
        for name in names:
            yield _field_column(saved_values, name), _field_column(loaded_values, name)


def instant_key(value: datetime | time) -> timedelta | str:
    """Returns a key that is equal only for the same instant.

    `==` is unreliable in the hour that repeats when daylight saving time ends. Within a zone it equates both
    occurrences, and across zones it equates neither with anything.
    """
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return value - UNIX_EPOCH
    return f"{value.isoformat()} {value.fold} {value.tzinfo is None}"


def _field_names(cls: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(cls))


def _field_column(values: list[Any], name: str) -> list[Any]:
    """Returns a field of each value, None where it was never set."""
    return list(map(getattr, values, repeat(name), repeat(None)))
