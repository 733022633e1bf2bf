"""Locates the value in a state that cannot be saved or would be loaded differently, such as `game.players[3].lock`.

These searches are slow. They run only if encoding has failed, or if a fast check (see `comparison.py`) suggests a
problem. Throughout, `name` is the path of the root value.
"""

from __future__ import annotations

import _thread
import asyncio
import dataclasses
import io
import math
import socket
import threading
import types
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, time, timedelta
from itertools import chain, repeat
from typing import Any, Final

import msgspec

UNSAVABLE_TYPES: Final[tuple[tuple[str, tuple[type, ...]], ...]] = (
    ("a lock", (_thread.LockType, type(threading.RLock()), asyncio.Lock, threading.Condition, threading.Semaphore)),
    ("an event", (threading.Event, asyncio.Event)),
    ("a task", (asyncio.Task,)),
    ("a future", (asyncio.Future,)),
    ("a thread", (threading.Thread,)),
    ("an event loop", (asyncio.AbstractEventLoop,)),
    ("a socket", (socket.socket, asyncio.BaseTransport)),
    ("a file", (io.IOBase,)),
    ("a generator", (types.GeneratorType, types.AsyncGeneratorType)),
    ("a coroutine", (types.CoroutineType,)),
    ("a function", (types.FunctionType, types.BuiltinFunctionType, types.MethodType)),
    ("a module", (types.ModuleType,)),
)
INT_MIN, INT_MAX = -(2**63), 2**64 - 1


def describe_unsavable(value: object) -> str:
    """Describes in words a value that can't be encoded."""
    type_name = f"{type(value).__module__}.{type(value).__qualname__}"
    phrase = next(
        (phrase for phrase, classes in UNSAVABLE_TYPES if isinstance(value, classes)),
        "an object that cannot be serialized",
    )
    return f"{phrase} ({type_name})"


def children(value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the values that a value directly contains, each with its path suffix."""
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield f".{name}", getattr(value, name, None)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        for field in dataclasses.fields(value):
            yield f".{field.name}", getattr(value, field.name, None)
    elif isinstance(value, dict):
        for key, child in value.items():
            yield f"[{key!r}] (the key)", key
            yield f"[{key!r}]", child
    elif isinstance(value, list | tuple):
        for index, child in enumerate(value):
            yield f"[{index}]", child
    elif isinstance(value, set | frozenset):
        for child in value:
            yield "{}", child


def find(root: Any, name: str, predicate: Callable[[Any], bool]) -> tuple[str, Any] | None:
    """Returns the path and the value of the first match in depth-first order. Cycles are followed only once."""
    pending: list[tuple[str, Any, tuple[int, ...]]] = [(name, root, ())]
    while pending:
        path, value, ancestor_ids = pending.pop()
        if predicate(value):
            return path, value
        if id(value) not in ancestor_ids:
            pending += reversed([(path + step, child, (*ancestor_ids, id(value))) for step, child in children(value)])
    return None


def find_cycle(root: Any, name: str) -> tuple[str, str] | None:
    """Finds a value that contains itself. Returns the path where it occurs again, and the path where it begins."""
    pending: list[tuple[str, Any, tuple[tuple[int, str], ...]]] = [(name, root, ())]
    while pending:
        path, value, ancestors = pending.pop()
        for ancestor_id, ancestor_path in ancestors:
            if ancestor_id == id(value):
                return path, ancestor_path
        steps = [(path + step, child) for step, child in children(value) if not isinstance(child, str | int | float)]
        pending += reversed([(child_path, child, (*ancestors, (id(value), path))) for child_path, child in steps])
    return None


def explain_error(root: Any, name: str, error: BaseException, stuck: list[Any]) -> tuple[str, str | None]:
    """Says in words why encoding failed with `error`, and where. `stuck`: the value that the encoder could not
    encode."""
    if stuck:
        found = find(root, name, lambda value: value is stuck[0])
        return f"{found[0] if found else name}{_explain_rejection(stuck[0])}", found and found[0]
    if isinstance(error, RecursionError):
        loop = find_cycle(root, name)
        if loop is not None:
            return f"{loop[0]} refers back to {loop[1]}: a state that contains itself cannot be serialized", loop[0]
        deepest = _deepest_path(root, name)
        return f"{deepest} is nested too deeply; the limit is {DEPTH_MAX} levels", deepest
    if isinstance(error, OverflowError):
        found = find(root, name, lambda value: isinstance(value, int) and not INT_MIN <= value <= INT_MAX)
        if found is not None:
            return f"{found[0]} is {shown(found[1])}, an integer outside {INT_MIN} … {INT_MAX}", found[0]
    if isinstance(error, UnicodeEncodeError):
        found = find(root, name, lambda value: isinstance(value, str) and not _is_encodable(value))
        return (
            f"{found[0] if found else name} is a string with lone surrogates, which UTF-8 cannot encode",
            found and found[0],
        )
    return f"{name}: {error}", None


def shown(number: int) -> str:
    """Formats an integer for a message: Python refuses to write more than 4300 digits."""
    return str(number) if number.bit_length() < 1000 else f"a number of {number.bit_length()} bits"


def _explain_rejection(value: Any) -> str:
    """Says why a value can't be saved, as the end of a sentence that begins with its path."""
    try:
        loaded = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError):
        converter_name = next(
            (name for name in ("tolist", "model_dump", "to_pydatetime") if hasattr(value, name)), None
        )
        advice = "list its field in exclude=" if converter_name is None else f"save its {converter_name}()"
        return f" is {describe_unsavable(value)}: {advice}"
    return f": {_type_phrase(value)} comes back as {_type_phrase(loaded)}"


def _deepest_path(root: Any, name: str) -> str:
    """Returns the beginning of the deepest path."""
    path, column = name, [(name, root)]
    while column:
        path = column[0][0]
        column = [(f"{at}{step}"[:80], child) for at, value in column for step, child in children(value)]
    return path


def find_not_finite(root: Any, name: str) -> str | None:
    """Returns the path of a float that JSON can't express, None if there is none."""
    found = find(root, name, lambda value: isinstance(value, float) and not math.isfinite(value))
    return None if found is None else found[0]


def _is_encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def find_difference(saved_root: Any, loaded_root: Any, name: str) -> tuple[str, str] | None:
    """Returns the path and a description of the first difference between a saved and a loaded state, if any."""
    pending = [(name, saved_root, loaded_root)]
    while pending:
        path, saved, loaded = pending.pop()
        description = _describe_difference(saved, loaded)
        if description is not None:
            return path, description
        if isinstance(saved, dict | set | frozenset):
            loaded_keys = {key: key for key in loaded}  # equal keys, which may still differ in type
            step = "[{!r}] (the key)" if isinstance(saved, dict) else "{{}}"
            pending += [(path + step.format(key), key, loaded_keys[key]) for key in saved]
        if isinstance(saved, dict):
            pending += [(f"{path}[{key!r}]", child, loaded[key]) for key, child in reversed(saved.items())]
        elif not isinstance(saved, set | frozenset):
            pairs = list(zip(children(saved), children(loaded), strict=False))
            pending += [(path + step, child, loaded_child) for (step, child), (_, loaded_child) in reversed(pairs)]
    return None


def _describe_difference(saved: Any, loaded: Any) -> str | None:
    """Compares two values without their children. NaN, which differs from itself, counts as equal to NaN."""
    if type(saved) in (int, float) and type(loaded) in (int, float):
        is_equal = saved == loaded or (saved != saved and loaded != loaded)
        return None if is_equal else f"{saved!r} comes back as {loaded!r}"
    if type(saved) is not type(loaded):
        return f"{_type_phrase(saved)} comes back as {_type_phrase(loaded)}"
    if isinstance(saved, dict):
        return None if saved.keys() == loaded.keys() else "other keys come back"
    if isinstance(saved, list | tuple):
        return None if len(saved) == len(loaded) else f"{len(saved)} items come back as {len(loaded)}"
    if isinstance(saved, msgspec.Struct) or dataclasses.is_dataclass(saved):
        return None
    if isinstance(saved, datetime | time):
        one_is, other_is = instant_key(saved), instant_key(loaded)
    else:
        one_is, other_is = saved, loaded
    is_equal = one_is == other_is or (saved != saved and loaded != loaded)
    return None if is_equal else f"{saved!r:.60} comes back as {loaded!r:.60}"


def _type_phrase(value: object) -> str:
    return "None" if value is None else f"a {type(value).__qualname__}"


# ------------------------------------------------------------------
# Quick comparison of a saved value with what came back, types included. Works in columns, so that nearly all of it runs
# in C.

ColumnPair = tuple[list[Any], list[Any]]
CONTAINERS: Final = (list, tuple, dict, set, frozenset)
DEPTH_MAX: Final = 500
"""Allowed levels of nesting. A deeper state can be written, but then not be read by code that is itself called from
deep down."""
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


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
            if cls in CONTAINERS and list(map(len, saved_values)) != list(map(len, loaded_values)):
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
    saved_types, loaded_types = list(map(type, saved_values)), list(map(type, loaded_values))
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
        return value - EPOCH
    return f"{value.isoformat()} {value.fold} {value.tzinfo is None}"


def _field_names(cls: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(cls))


def _field_column(values: list[Any], name: str) -> list[Any]:
    """Returns a field of each value, None where it was never set."""
    return list(map(getattr, values, repeat(name), repeat(None)))
