"""Finds the value in a state that can't be saved, or would not come back as it was, e.g. `game.players[3].lock`.

This is slow, in Python. It only runs if saving has failed, or the quick comparison (`same`) has found a difference.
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

WHAT: Final[tuple[tuple[str, tuple[type, ...]], ...]] = (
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


def what(value: object) -> str:
    """Describes in words a value that can't be encoded."""
    kind = f"{type(value).__module__}.{type(value).__qualname__}"
    word = next((word for word, kinds in WHAT if isinstance(value, kinds)), "an object that cannot be serialized")
    return f"{word} ({kind})"


def inside(value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the values directly inside a value, with their steps of the path."""
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield f".{name}", getattr(value, name, None)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        for field in dataclasses.fields(value):
            yield f".{field.name}", getattr(value, field.name, None)
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield f"[{key!r}] (the key)", key
            yield f"[{key!r}]", inner
    elif isinstance(value, list | tuple):
        for at, inner in enumerate(value):
            yield f"[{at}]", inner
    elif isinstance(value, set | frozenset):
        for inner in value:
            yield "{}", inner


def find(root: Any, name: str, test: Callable[[Any], bool]) -> tuple[str, Any] | None:
    """Returns path and value of the first one for which `test` holds, depth first. A value inside itself is entered
    once."""
    todo: list[tuple[str, Any, tuple[int, ...]]] = [(name, root, ())]
    while todo:
        path, value, above = todo.pop()
        if test(value):
            return path, value
        if id(value) not in above:
            todo += reversed([(path + step, inner, (*above, id(value))) for step, inner in inside(value)])
    return None


def find_loop(root: Any, name: str) -> tuple[str, str] | None:
    """Finds a value that contains itself. Returns the path where it occurs again, and the path where it begins."""
    todo: list[tuple[str, Any, tuple[tuple[int, str], ...]]] = [(name, root, ())]
    while todo:
        path, value, above = todo.pop()
        for seen, where in above:
            if seen == id(value):
                return path, where
        steps = [(path + step, inner) for step, inner in inside(value) if not isinstance(inner, str | int | float)]
        todo += reversed([(where, inner, (*above, (id(value), path))) for where, inner in steps])
    return None


def reason(root: Any, name: str, error: BaseException, stuck: list[Any]) -> tuple[str, str | None]:
    """Says in words why encoding failed with `error`, and where. `stuck`: the value that the encoder could not
    encode."""
    if stuck:
        found = find(root, name, lambda value: value is stuck[0])
        return f"{found[0] if found else name}{_refusal(stuck[0])}", found and found[0]
    if isinstance(error, RecursionError):
        loop = find_loop(root, name)
        if loop is not None:
            return f"{loop[0]} refers back to {loop[1]}: a state that contains itself cannot be serialized", loop[0]
        deepest = _deepest(root, name)
        return f"{deepest} is nested too deeply; the limit is {DEPTH_MAX} levels", deepest
    if isinstance(error, OverflowError):
        found = find(root, name, lambda value: isinstance(value, int) and not INT_MIN <= value <= INT_MAX)
        if found is not None:
            return f"{found[0]} is {shown(found[1])}, an integer outside {INT_MIN} … {INT_MAX}", found[0]
    if isinstance(error, UnicodeEncodeError):
        found = find(root, name, lambda value: isinstance(value, str) and not _encodable(value))
        return (
            f"{found[0] if found else name} is a string with lone surrogates, which UTF-8 cannot encode",
            found and found[0],
        )
    return f"{name}: {error}", None


def shown(number: int) -> str:
    """Formats an integer for a message: Python refuses to write more than 4300 digits."""
    return str(number) if number.bit_length() < 1000 else f"a number of {number.bit_length()} bits"


def _refusal(value: Any) -> str:
    """Says why a value can't be saved, as the end of a sentence that begins with its path."""
    try:
        back = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError):
        plain = next((name for name in ("tolist", "model_dump", "to_pydatetime") if hasattr(value, name)), None)
        advice = "list its field in exclude=" if plain is None else f"save its {plain}()"
        return f" is {what(value)}: {advice}"
    return f": {_name(value)} comes back as {_name(back)}"


def _deepest(root: Any, name: str) -> str:
    """Returns the beginning of the deepest path."""
    path, column = name, [(name, root)]
    while column:
        path = column[0][0]
        column = [(f"{at}{step}"[:80], inner) for at, value in column for step, inner in inside(value)]
    return path


def find_not_finite(root: Any, name: str) -> str | None:
    """Returns the path of a float that JSON can't express, None if there is none."""
    found = find(root, name, lambda value: isinstance(value, float) and not math.isfinite(value))
    return None if found is None else found[0]


def _encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def difference(saved: Any, back: Any, name: str) -> tuple[str, str] | None:
    """Returns path and words for the first difference between what was saved and what came back. None if there is
    none."""
    todo = [(name, saved, back)]
    while todo:
        path, one, other = todo.pop()
        words = _differs(one, other)
        if words is not None:
            return path, words
        if isinstance(one, dict | set | frozenset):
            twins = {key: key for key in other}  # equal keys, which may still differ in type
            step = "[{!r}] (the key)" if isinstance(one, dict) else "{{}}"
            todo += [(path + step.format(key), key, twins[key]) for key in one]
        if isinstance(one, dict):
            todo += [(f"{path}[{key!r}]", inner, other[key]) for key, inner in reversed(one.items())]
        elif not isinstance(one, set | frozenset):
            pairs = list(zip(inside(one), inside(other), strict=False))
            todo += [(path + step, inner, came) for (step, inner), (_, came) in reversed(pairs)]
    return None


def _differs(one: Any, other: Any) -> str | None:
    if type(one) in (int, float) and type(other) in (int, float):
        same = one == other or (one != one and other != other)
        return None if same else f"{one!r} comes back as {other!r}"
    if type(one) is not type(other):
        return f"{_name(one)} comes back as {_name(other)}"
    if isinstance(one, dict):
        return None if one.keys() == other.keys() else "other keys come back"
    if isinstance(one, list | tuple):
        return None if len(one) == len(other) else f"{len(one)} items come back as {len(other)}"
    if isinstance(one, msgspec.Struct) or dataclasses.is_dataclass(one):
        return None
    if isinstance(one, datetime | time):
        one_is, other_is = moment(one), moment(other)
    else:
        one_is, other_is = one, other
    same = one_is == other_is or (one != one and other != other)
    return None if same else f"{one!r:.60} comes back as {other!r:.60}"


def _name(value: object) -> str:
    return "None" if value is None else f"a {type(value).__qualname__}"


# ------------------------------------------------------------------
# Quick comparison of a saved value with what came back, types included. Works in columns, so that nearly all of it runs
# in C.

Columns = tuple[list[Any], list[Any]]
CONTAINERS: Final = (list, tuple, dict, set, frozenset)
DEPTH_MAX: Final = 500
"""Allowed levels of nesting. A deeper state can be written, but then not be read by code that is itself called from
deep down."""
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def same(saved: Any, back: Any) -> bool:
    """Returns True if both values are equal, types included. False may also mean that only `difference` can tell, as
    for NaN.

    `==` is not enough: it takes an IntEnum for its number and a Counter for a dict, and ignores fields with
    `compare=False`.
    """
    todo: list[tuple[int, Columns]] = [(0, ([saved], [back]))]
    while todo:
        depth, columns = todo.pop()
        if depth > DEPTH_MAX:
            raise RecursionError
        groups = _by_type(*columns)
        if groups is None:
            return False
        for kind, ours, theirs in groups:
            if kind in CONTAINERS and list(map(len, ours)) != list(map(len, theirs)):
                return False
            inner = list(_inside(kind, ours, theirs))
            if not inner and ours != theirs:
                return False
            todo += [(depth + 1, each) for each in inner]
    return True


def _by_type(ours: list[Any], theirs: list[Any]) -> list[tuple[type, list[Any], list[Any]]] | None:
    """Groups pairs of values by type. Returns None if the two values of a pair have different types."""
    found = set(map(type, ours))
    if len(found) == 1 and found == set(map(type, theirs)):
        return [(found.pop(), ours, theirs)]
    kinds, others = list(map(type, ours)), list(map(type, theirs))
    if kinds != others:
        kinds = _as_numbers(kinds)
        if kinds != _as_numbers(others):
            return None
    return [(kind, _of(kind, kinds, ours), _of(kind, kinds, theirs)) for kind in set(kinds)]


def _of(kind: type, kinds: list[type], values: list[Any]) -> list[Any]:
    return [value for value, its in zip(values, kinds, strict=True) if its is kind]


def _as_numbers(kinds: list[type]) -> list[type]:
    """Treats int as float: an int where a float was declared comes back as a float, which is the same number."""
    return [float if kind is int else kind for kind in kinds]


def _inside(kind: type, ours: list[Any], theirs: list[Any]) -> Iterator[Columns]:
    """Yields columns of the values inside values of one type; none for types that are compared as a whole."""
    if kind in (list, tuple, dict):
        yield list(chain.from_iterable(ours)), list(chain.from_iterable(theirs))
    if kind is dict:
        yield list(chain.from_iterable(map(dict.values, ours))), list(chain.from_iterable(map(dict.values, theirs)))
    elif kind in (set, frozenset):
        # Equal sets may have different orders.
        twins = [{value: value for value in values} for values in theirs]
        found = [twin.get(value) for twin, values in zip(twins, ours, strict=True) for value in values]
        yield list(chain.from_iterable(ours)), found
    elif kind in (datetime, time):
        yield list(map(moment, ours)), list(map(moment, theirs))
    elif issubclass(kind, msgspec.Struct) or dataclasses.is_dataclass(kind):
        names = kind.__struct_fields__ if issubclass(kind, msgspec.Struct) else _names(kind)
        for name in names:
            yield _column(ours, name), _column(theirs, name)


def moment(value: datetime | time) -> timedelta | str:
    """Returns a value that is equal only for the same moment.

    `==` is not enough for the repeated hour after daylight saving time: it treats both occurrences as equal, or either
    as equal to nothing.
    """
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return value - EPOCH
    return f"{value.isoformat()} {value.fold} {value.tzinfo is None}"


def _names(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(kind))


def _column(values: list[Any], name: str) -> list[Any]:
    """Returns a field of each value, None where it was never set."""
    return list(map(getattr, values, repeat(name), repeat(None)))
