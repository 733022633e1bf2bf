"""Recognizes a migration step by the values that it has captured, because the steps of one factory share a name.

A captured value, such as a setting, may differ between processes. Only equal digests are therefore evidence.
"""

import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import islice
from operator import attrgetter, itemgetter, methodcaller
from types import BuiltinFunctionType, FunctionType, MethodType, MethodWrapperType
from typing import Any, Final

from lastgood.encoding.classes.models import PLAIN_TYPES
from lastgood.hotswap.lineage import digest

DEPTH_MAX: Final = 6
ITEMS_MAX: Final = 32  # per container, because a step may capture a large table or a client


def digest_steps(steps: Iterable[Callable[[Any], Any]]) -> list[bytes]:
    """Returns a digest of each step, which differs even between equal steps. A lambda that captures nothing has b""."""
    occurrences = Counter[str]()
    digests = []
    for step in steps:
        description = _describe(step, 0)
        occurrences[description] += 1
        is_anonymous = _is_lambda(step) and not _captured_values(step)
        digests.append(b"" if is_anonymous else digest(f"{occurrences[description]} {description}"))
    return digests


def _describe(value: Any, depth: int) -> str:
    if type(value) in PLAIN_TYPES or isinstance(value, Enum):
        return repr(value)
    own_name = getattr(value, "__qualname__", None) if callable(value) else None
    name = own_name if isinstance(own_name, str) else type(value).__qualname__
    if isinstance(value, BuiltinFunctionType):
        name = f"{value.__module__}.{name}"
    if depth == DEPTH_MAX or isinstance(value, type) or inspect.ismodule(value):
        return name
    if depth and _is_lambda(value):  # only the code distinguishes the lambdas that are passed to a factory
        name += _describe([value.__code__.co_code, value.__code__.co_names, value.__code__.co_consts], depth + 1)
    if isinstance(value, set | frozenset):
        return name + repr(sorted(_describe(member, depth + 1) for member in value))
    return f"{name}({', '.join(_describe(part, depth + 1) for part in islice(_parts_of(value), ITEMS_MAX))})"


def _parts_of(value: Any) -> Iterable[Any]:
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return [part for item in list(value.items())[:ITEMS_MAX] for part in item]
    if isinstance(value, FunctionType):
        return _captured_values(value)
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, BuiltinFunctionType | MethodWrapperType):
        return [value.__self__]
    if isinstance(value, attrgetter | itemgetter | methodcaller):
        return value.__reduce__()
    with suppress(TypeError):  # the object is implemented in C
        return [object.__getstate__(value)]
    return ()


def _captured_values(function: Any) -> list[Any]:
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has not been assigned yet
            values.append(cell.cell_contents)
    return values


def _is_lambda(value: Any) -> bool:
    return isinstance(value, FunctionType) and value.__name__ == "<lambda>"
