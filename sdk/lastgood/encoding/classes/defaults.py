"""Copies default values from dataclasses into their instances, so that they are saved.

When msgspec decodes an object that lacks a field, it relies on the class attribute for the default, and later omits
that field when it encodes the object. The saved object would then silently follow every change of the default.

A `node` is msgspec's description of a type, and a `column` is a list of values that have that declared type.
A `step` is the path suffix that leads to a child, such as `.name` or `[]`.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec import inspect

from lastgood.encoding.classes.declarations import class_of
from lastgood.encoding.classes.pydantic_dataclasses import fill_field_defaults, is_pydantic_dataclass, warn_if_invalid

COLLECTION_TYPES: Final = (list, tuple, set, frozenset)
OBJECT_NODES: Final = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType)


def child_types(node: inspect.Type) -> list[tuple[str, inspect.Type]]:
    """Returns the types that a type directly contains, each with its path suffix, such as `.name` or `[]`."""
    if isinstance(node, OBJECT_NODES):
        return [(f".{field.name}", field.type) for field in node.fields]
    if isinstance(node, inspect.UnionType):
        return [("", member) for member in node.types]
    if isinstance(node, inspect.TupleType):
        return [(f"[{index}]", member) for index, member in enumerate(node.item_types)]
    if isinstance(node, inspect.DictType):
        return [("[key]", node.key_type), ("[]", node.value_type)]
    item_type = getattr(node, "item_type", None)
    return [] if item_type is None else [("[]", item_type)]


class DefaultsFiller:
    """Fills in the defaults of all dataclass instances within values of one declared type."""

    def __init__(self, root: inspect.Type) -> None:
        self._root = root
        self._relevant_type_ids: set[int] = set()
        """The types that are, or contain, a dataclass with defaults or a pydantic dataclass."""
        self._has_pydantic_dataclasses = False
        parent_ids: dict[int, list[int]] = {id(root): []}
        pending_nodes = [root]
        ids_to_mark = []
        while pending_nodes:
            node = pending_nodes.pop()
            is_pydantic = is_pydantic_dataclass(_class_of(node))
            self._has_pydantic_dataclasses |= is_pydantic
            if is_pydantic or _class_level_defaults(node):
                ids_to_mark.append(id(node))
            for _, child in child_types(node):
                if id(child) not in parent_ids:
                    pending_nodes.append(child)
                parent_ids.setdefault(id(child), []).append(id(node))
        while ids_to_mark:
            type_id = ids_to_mark.pop()
            self._relevant_type_ids.add(type_id)
            ids_to_mark += set(parent_ids[type_id]) - self._relevant_type_ids

    def fill(self, state: Any) -> bool:
        """Gives each object the defaults that it lacks, and returns whether any did. `state` must have no cycles."""
        has_filled = False
        for node, column in self._columns(state):
            for name in _class_level_defaults(node):
                for instance in [value for value in column if name not in value.__dict__]:
                    instance.__dict__[name] = getattr(instance, name)
                    has_filled = True
        return has_filled

    def complete_pydantic_dataclasses(self, loaded_state: Any) -> None:
        """Gives the pydantic dataclasses their missing defaults, and warns of invalid ones."""
        if not self._has_pydantic_dataclasses:
            return
        columns = [(_class_of(node), column) for node, column in self._columns(loaded_state)]
        for cls, column in reversed(columns):  # the validation of an object needs the defaults of its children
            if is_pydantic_dataclass(cls):
                fill_field_defaults(cls, column)
                warn_if_invalid(cls, column)

    def _columns(self, state: Any) -> Iterator[tuple[inspect.Type, list[Any]]]:
        """Yields the values of each relevant type, parents first."""
        pending = [(self._root, [state])] if self._relevant_type_ids else []
        while pending:
            node, column = pending.pop()
            if isinstance(node, inspect.DataclassType | inspect.StructType):
                cls = _class_of(node)
                column = [value for value in column if isinstance(value, cls)]
            if not column:
                continue
            yield node, column
            for step, child in child_types(node):
                if id(child) in self._relevant_type_ids:
                    pending.append((child, _child_values(node, step, column)))


def _class_of(node: inspect.Type) -> Any:
    """Returns the class of a node without its type arguments, or None."""
    return class_of(getattr(node, "cls", None))


def _class_level_defaults(node: inspect.Type) -> list[str]:
    """Returns the names of the fields whose default is a class attribute."""
    if not isinstance(node, inspect.DataclassType):
        return []
    return [
        field.name
        for field in node.fields
        if field.default is not msgspec.NODEFAULT and getattr(node.cls, field.name, node) is field.default
    ]


def _child_values(node: inspect.Type, step: str, column: list[Any]) -> list[Any]:
    """Returns the values at the path suffix `step` within the values of `column`."""
    if isinstance(node, inspect.UnionType):
        return column
    if isinstance(node, inspect.DataclassType | inspect.StructType):
        return [getattr(value, step[1:], None) for value in column]
    if isinstance(node, inspect.DictType | inspect.TypedDictType):
        maps = [value for value in column if isinstance(value, dict)]
        return list(chain.from_iterable(maps if step == "[key]" else map(dict.values, maps)))
    return list(chain.from_iterable(value for value in column if isinstance(value, COLLECTION_TYPES)))
