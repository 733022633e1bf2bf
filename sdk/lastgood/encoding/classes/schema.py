"""Analyses the declared type of a codec: checks that it can be saved, and lists the types within it.

A `node` is msgspec's description of a type (`msgspec.inspect`). Schemas identify classes by their fields.
"""

import typing
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import inspect

from lastgood.encoding.classes.declarations import class_of, field_types, resolve_alias
from lastgood.encoding.classes.defaults import OBJECT_NODES, child_types
from lastgood.encoding.classes.pydantic_dataclasses import default_of, is_field_info
from lastgood.encoding.frame import Unsavable

_POSITIONAL_ERROR: Final = (
    "is saved by position, so a field that is added or moved would be misread: use a dataclass or Struct"
)


def describe_type(declared_type: Any, name: str) -> inspect.Type:
    """Returns msgspec's description of a type. Raises Unsavable, which names a field whose type can't be encoded."""
    try:
        root = inspect.type_info(declared_type)
    except NameError as error:
        raise Unsavable(f"{name}: {error}: the fields' types must be known where the codec is made") from error
    except TypeError as error:
        path, unsupported_type, field = _find_unsupported_type(declared_type, name)
        type_name = getattr(unsupported_type, "__qualname__", repr(unsupported_type))
        raise _unserializable_error(path, type_name, field) from error
    for path, node, field in walk_type(root, name, "", ()):
        _check_savable(path, node, field)
    return root


def _find_unsupported_type(declared_type: Any, path: str, field: str = "") -> tuple[str, Any, str]:
    """Returns (path, type, Class.field) of the innermost declared type that msgspec can't describe."""
    declared_type = resolve_alias(declared_type)
    if isinstance(class_of(declared_type), type) and (hints := field_types(declared_type)):
        children = [(f"{path}.{name}", child, f"{declared_type.__name__}.{name}") for name, child in hints.items()]
    else:
        children = [(f"{path}[]", child, field) for child in typing.get_args(declared_type)]
    for child_path, child, name in children:
        try:
            inspect.type_info(child)
        except TypeError:
            return _find_unsupported_type(child, child_path, name)
    return path, declared_type, field


def _unserializable_error(path: str, type_name: str, field: str) -> Unsavable:
    advice = f"leave it out with exclude=[{field!r}]" if field else "declare a different type"
    return Unsavable(f"{path} is of type {type_name}, which cannot be serialized: {advice}", path=path)


def _check_savable(path: str, node: inspect.Type, field: str) -> None:
    if isinstance(node, inspect.CustomType | inspect.RawType | inspect.ExtType):
        raise _unserializable_error(path, getattr(node, "cls", type(node)).__qualname__, field)
    if isinstance(node, inspect.NamedTupleType):
        raise Unsavable(f"{path}: {node.cls.__name__} {_POSITIONAL_ERROR}", path=path)
    if isinstance(node, inspect.StructType):
        if node.array_like:
            raise Unsavable(f"{path}: {node.cls.__name__} (array_like) {_POSITIONAL_ERROR}", path=path)
        if class_of(node.cls).__struct_config__.omit_defaults:
            # A value that equals the default is left out today, and would later be read as a changed default.
            raise Unsavable(
                f"{path}: {node.cls.__name__} has omit_defaults: a default that changes would change old values"
            )


def reject_bytes_fields(root: inspect.Type, name: str) -> None:
    """Raises Unsavable if a type contains bytes.

    JSON stores bytes as text, so old values would be misread after a field changed between str and bytes.
    """
    for path, node, _ in walk_type(root, name, "", ()):
        if isinstance(node, inspect.BytesType | inspect.ByteArrayType | inspect.MemoryViewType):
            raise Unsavable(
                f"{path} has type bytes, which JSON cannot distinguish from a string; use StructCodec", path=path
            )


def walk_type(
    node: inspect.Type, path: str, field: str, ancestor_ids: tuple[int, ...]
) -> Iterator[tuple[str, inspect.Type, str]]:
    """Yields `node` and all types within it, each with its path and its enclosing field (`Class.field`, or "")."""
    if id(node) in ancestor_ids:
        return
    yield path, node, field
    for step, child in child_types(node):
        enclosing_field = f"{node.cls.__name__}{step}" if isinstance(node, OBJECT_NODES) else field
        yield from walk_type(child, path + step, enclosing_field, (*ancestor_ids, id(node)))


def default_of_field(field: Any) -> Any:
    """Returns the default of a field in a type's description, or `msgspec.NODEFAULT`."""
    if field.default_factory is not msgspec.NODEFAULT:
        return field.default_factory()
    if is_field_info(field.default):
        with suppress(LookupError):  # the factory needs other fields
            return default_of(field.default, {})
    return field.default
