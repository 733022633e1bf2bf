"""Makes dataclasses hold the values of fields that came from their defaults.

msgspec leaves such a field to the attribute of the class when it decodes, and then does not encode it. The saved object
would follow each later change of the default.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

import msgspec
from msgspec import inspect

ROWS: Final = (list, tuple, set, frozenset)
OBJECTS: Final = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType)


def parts(node: inspect.Type) -> list[tuple[str, inspect.Type]]:
    """Returns the types directly inside a type, with their steps of the path."""
    if isinstance(node, OBJECTS):
        return [(f".{field.name}", field.type) for field in node.fields]
    if isinstance(node, inspect.UnionType):
        return [("", one) for one in node.types]
    if isinstance(node, inspect.TupleType):
        return [(f"[{at}]", one) for at, one in enumerate(node.item_types)]
    if isinstance(node, inspect.DictType):
        return [("[key]", node.key_type), ("[]", node.value_type)]
    item = getattr(node, "item_type", None)
    return [] if item is None else [("[]", item)]


class Defaults:
    """The places in a type where dataclasses have fields with defaults."""

    def __init__(self, root: inspect.Type) -> None:
        self._root = root
        self._leading: set[int] = set()
        """Types that are or contain such a class."""
        around: dict[int, list[int]] = {id(root): []}
        todo, found = [root], []
        while todo:
            node = todo.pop()
            found += [id(node)] if _left_to_the_class(node) else []
            for _, inner in parts(node):
                todo += [] if id(inner) in around else [inner]
                around.setdefault(id(inner), []).append(id(node))
        while found:
            self._leading.add(one := found.pop())
            found += set(around[one]) - self._leading

    def fill(self, value: Any) -> bool:
        """Gives each object the defaults that it lacks. Returns whether there were any. The value must not contain
        itself."""
        filled, todo = False, [(self._root, [value])] if self._leading else []
        while todo:
            node, column = todo.pop()
            if isinstance(node, inspect.DataclassType | inspect.StructType):
                kind = getattr(node.cls, "__origin__", node.cls)
                column = [one for one in column if isinstance(one, kind)]
            for name in _left_to_the_class(node):
                for one in [one for one in column if name not in one.__dict__]:
                    one.__dict__[name], filled = getattr(one, name), True
            for step, inner in parts(node) if column else ():
                if id(inner) in self._leading:
                    todo.append((inner, _inside(node, step, column)))
        return filled


def _left_to_the_class(node: inspect.Type) -> list[str]:
    if not isinstance(node, inspect.DataclassType):
        return []
    return [
        field.name
        for field in node.fields
        if field.default is not msgspec.NODEFAULT and getattr(node.cls, field.name, node) is field.default
    ]


def _inside(node: inspect.Type, step: str, column: list[Any]) -> list[Any]:
    if isinstance(node, inspect.UnionType):
        return column
    if isinstance(node, inspect.DataclassType | inspect.StructType):
        return [getattr(one, step[1:], None) for one in column]
    if isinstance(node, inspect.DictType | inspect.TypedDictType):
        maps = [one for one in column if isinstance(one, dict)]
        return list(chain.from_iterable(maps if step == "[key]" else map(dict.values, maps)))
    return list(chain.from_iterable(one for one in column if isinstance(one, ROWS)))
