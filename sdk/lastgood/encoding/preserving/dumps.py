"""Refuses a dump whose keys the class of its base would not read.

A *dump* is a dict that a program has made from a model or a Struct. By default, its keys are the names of the
attributes, which may differ from the stored names. A `node` is msgspec's description of a type.
"""

from functools import lru_cache
from typing import Any

from msgspec import Struct, inspect

from lastgood.encoding.classes.defaults import OBJECT_NODES, child_types
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import accepted_names
from lastgood.encoding.frame import Unsavable
from lastgood.encoding.preserving.origins import Path, path_text, resolve_type


def check_dump_keys(space_name: str, value: Any, base: Any) -> None:
    """Raises Unsavable if `value` has a field of `base` only under a name that a load would ignore."""
    if type(value) not in (dict, list, tuple):
        return
    is_container = type(base) in (dict, list, tuple)
    example = next(iter(base.values() if type(base) is dict else base), None) if is_container else base
    cls: Any = type(example)
    if (node := _node_with_aliases(cls)) is not None:
        if is_container:
            node = inspect.DictType(inspect.AnyType(), node) if type(base) is dict else inspect.ListType(node)
        _check(node, value, (space_name,))


@lru_cache(maxsize=256)
def _node_with_aliases(cls: Any) -> Any:
    """Describes a model or a Struct. Returns None if all fields within it are stored under their own names."""
    if not (is_model(cls) or issubclass(cls, Struct)):
        return None
    visited: dict[int, Any] = {}
    try:
        pending = [root := inspect.type_info(cls)]
        while pending:
            node = pending.pop()
            node = node if isinstance(node, inspect.UnionType) else resolve_type(node, None)
            if isinstance(node, OBJECT_NODES) and any(field.name != field.encode_name for field in node.fields):
                return root
            if id(node) not in visited:
                visited[id(node)] = node
                pending += [child for _, child in child_types(node)]
    except TypeError, NameError:  # only a codec can describe the class
        pass
    return None


def _check(node: Any, value: Any, path: Path) -> None:
    if type(value) not in (dict, list, tuple):
        return
    node = resolve_type(node, value)
    if type(value) is not dict:
        item_nodes = getattr(node, "item_types", None) or [getattr(node, "item_type", None)] * len(value)
        for index, (item_node, item) in enumerate(zip(item_nodes, value, strict=False)):
            _check(item_node, item, (*path, index))
    elif isinstance(node, inspect.DictType):
        for key, item in value.items():
            _check(node.value_type, item, (*path, key))
    elif isinstance(node, OBJECT_NODES):
        for field in node.fields:
            names = accepted_names(node.cls)[field.name] if is_model(node.cls) else [field.encode_name]
            if (name := next((name for name in names if name in value), None)) is not None:
                _check(field.type, value[name], (*path, name))
            elif field.name in value:
                location = path_text((*path, field.name))
                raise Unsavable(
                    f"{location} would not be loaded, because {node.cls.__name__} reads this field from {names[0]!r}; "
                    "nothing was saved. Save the object itself, or a dump with the stored names, such as "
                    "model_dump(by_alias=True)",
                    path=location,
                )
