"""Locates the value in a state that cannot be saved or would be loaded differently, such as `game.players[3].lock`.

These searches are slow. They run only if encoding has failed, or if a fast check (see `comparison.py`) suggests a
problem. Throughout, `name` is the path of the root value.
"""

import _thread
import asyncio
import dataclasses
import io
import math
import socket
import threading
import types
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, time
from decimal import Decimal, InvalidOperation
from typing import Any, Final, NamedTuple

import msgspec

from lastgood.encoding.checks.comparison import DEPTH_MAX, instant_key
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.frame import Unsavable
from lastgood.process.listing import AwaitedListing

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
# The range of msgpack's integers.
INT_MIN: Final = -(2**63)
INT_MAX: Final = 2**64 - 1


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
    elif is_model(type(value)):
        names = [name for name, field in type(value).model_fields.items() if not field.exclude]
        for name in (*names, *(value.model_extra or ())):
            yield f".{name}", getattr(value, name, None)
    elif isinstance(value, dict):
        for key, child in value.items():
            yield f"[{key!r}] (the key)", key
            yield f"[{key!r}]", child
    elif isinstance(value, list | tuple | deque):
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


@contextmanager
def explain_encoding_errors(value: Any, name: str) -> Iterator[Callable[[Any], Any]]:
    """Converts encoding errors in the block to Unsavable, with the path of the cause. Yields the `enc_hook` to use."""
    rejected_values: list[Any] = []

    def reject(child: Any) -> Any:
        rejected_values.append(child)
        raise TypeError(type(child).__qualname__)

    try:
        yield reject
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        message, path = explain_error(value, name, error, rejected_values)
        raise Unsavable(message, path=path) from error


def explain_error(root: Any, name: str, error: BaseException, rejected_values: list[Any]) -> tuple[str, str | None]:
    """Returns a message that explains why encoding failed with `error`, and the path of the cause if it is known.

    `rejected_values` are those that the encoder passed to its hook because it does not support their type.
    """
    if rejected_values:
        path = _find_path(root, name, lambda value: value is rejected_values[0])
        return f"{path or name}{_explain_rejection(rejected_values[0])}", path
    if isinstance(error, RecursionError):
        cycle = find_cycle(root, name)
        if cycle is not None:
            path, ancestor_path = cycle
            return f"{path} refers back to {ancestor_path}: a state that contains itself cannot be serialized", path
        path = _deepest_path(root, name)
        return f"{path} is nested too deeply; the limit is {DEPTH_MAX} levels", path
    if isinstance(error, OverflowError):
        match = find(root, name, lambda value: isinstance(value, int) and not INT_MIN <= value <= INT_MAX)
        if match is not None:
            path, number = match
            return f"{path} is {format_integer(number)}, an integer outside {INT_MIN} … {INT_MAX}", path
    if isinstance(error, UnicodeEncodeError):
        path = _find_path(root, name, lambda value: isinstance(value, str) and not _is_encodable(value))
        return f"{path or name} is a string with lone surrogates, which UTF-8 cannot encode", path
    return f"{name}: {error}", None


def _find_path(root: Any, name: str, predicate: Callable[[Any], bool]) -> str | None:
    match = find(root, name, predicate)
    if match is None:
        return None
    path, _ = match
    return path


def format_integer(number: int) -> str:
    """Formats an integer for a message: Python refuses to write more than 4300 digits."""
    return str(number) if number.bit_length() < 1000 else f"a number of {number.bit_length()} bits"


def _explain_rejection(value: Any) -> str:
    """Says why a value can't be saved, as the end of a sentence that begins with its path."""
    try:
        loaded = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
    except TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError:
        converter_name = next(
            (name for name in ("tolist", "model_dump", "to_pydatetime") if hasattr(value, name)), None
        )
        advice = "list its field in exclude=" if converter_name is None else f"save its {converter_name}()"
        return f" is {describe_unsavable(value)}: {advice}"
    return f": {_type_phrase(value)} comes back as {_type_phrase(loaded)}"


def _deepest_path(root: Any, name: str) -> str:
    """Returns the first 80 characters of the path of the most deeply nested value."""
    path = name
    layer = [(name, root)]
    while layer:
        path, _ = layer[0]
        layer = [(f"{parent}{step}"[:80], child) for parent, value in layer for step, child in children(value)]
    return path


def find_non_finite(root: Any, name: str) -> str | None:
    """Returns the path of a float that JSON cannot represent, or None if there is none."""
    return _find_path(root, name, lambda value: isinstance(value, float) and not math.isfinite(value))


def _is_encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


class Difference(NamedTuple):
    path: str
    description: str
    saved: Any
    loaded: Any


def find_difference(saved_root: Any, loaded_root: Any, name: str) -> tuple[str, str] | None:
    """Returns the path and a description of the first difference between a saved and a loaded state, if any."""
    difference = next(find_differences(saved_root, loaded_root, name, is_exact=True), None)
    return None if difference is None else (difference.path, difference.description)


def find_differences(saved_root: Any, loaded_root: Any, name: str, *, is_exact: bool) -> Iterator[Difference]:
    """Yields all differences. The private attributes and excluded fields of a model do not count.

    Unless `is_exact` is set, equal values may differ in type, as an enum and its string do.
    """
    pending = [(name, saved_root, loaded_root)]
    while pending:
        path, saved, loaded = pending.pop()
        try:
            if not is_exact and saved == loaded:
                continue
        except InvalidOperation:  # it contains a signaling NaN
            pass
        description = _describe_difference(saved, loaded)
        if description is not None:
            yield Difference(path, description, saved, loaded)
            continue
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
    expected_type: Any = list if type(saved) is AwaitedListing else type(saved)
    if type(loaded) is not expected_type:
        return f"{_type_phrase(saved)} comes back as {_type_phrase(loaded)}"
    if isinstance(saved, dict):
        return None if saved.keys() == loaded.keys() else "other keys come back"
    if isinstance(saved, list | tuple):
        return None if len(saved) == len(loaded) else f"{len(saved)} items come back as {len(loaded)}"
    if isinstance(saved, msgspec.Struct) or dataclasses.is_dataclass(saved) or is_model(type(saved)):
        return None
    if isinstance(saved, Decimal) and saved.is_nan() and loaded.is_nan():
        return None
    is_time = isinstance(saved, datetime | time)
    saved_key = instant_key(saved) if is_time else saved
    loaded_key = instant_key(loaded) if is_time else loaded
    is_equal = saved_key == loaded_key or (saved != saved and loaded != loaded)
    return None if is_equal else f"{saved!r:.60} comes back as {loaded!r:.60}"


def _type_phrase(value: object) -> str:
    return "None" if value is None else f"a {type(value).__qualname__}"
