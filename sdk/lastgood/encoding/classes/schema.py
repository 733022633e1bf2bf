"""Analyses the declared type of a codec: checks that it can be saved, and renames fields.

A `node` is msgspec's description of a type (`msgspec.inspect`). Schemas identify classes by their fields.
"""

import logging
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn

import msgspec
from msgspec import inspect

from lastgood.encoding.classes.declarations import class_of, field_types, resolve_alias
from lastgood.encoding.classes.defaults import OBJECT_NODES, child_types
from lastgood.encoding.classes.pydantic_dataclasses import default_of, is_field_info
from lastgood.encoding.frame import Incompatible, Unsavable
from lastgood.process.once import is_first_time

type TwoNamesHandler = Callable[[type, str, str], None]
"""Receives a class, and two names of one of its fields that have different values. The first takes precedence."""

_log: Final = logging.getLogger("lastgood.load")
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
    for path, node, field in _walk(root, name, "", ()):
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
    for path, node, _ in _walk(root, name, "", ()):
        if isinstance(node, inspect.BytesType | inspect.ByteArrayType | inspect.MemoryViewType):
            raise Unsavable(
                f"{path} has type bytes, which JSON cannot distinguish from a string; use StructCodec", path=path
            )


def _walk(
    node: inspect.Type, path: str, field: str, ancestor_ids: tuple[int, ...]
) -> Iterator[tuple[str, inspect.Type, str]]:
    """Yields `node` and all types within it, each with its path and its enclosing field (`Class.field`, or "")."""
    if id(node) in ancestor_ids:
        return
    yield path, node, field
    for step, child in child_types(node):
        enclosing_field = f"{node.cls.__name__}{step}" if isinstance(node, OBJECT_NODES) else field
        yield from _walk(child, path + step, enclosing_field, (*ancestor_ids, id(node)))


def default_of_field(field: Any) -> Any:
    """Returns the default of a field in a type's description, or `msgspec.NODEFAULT`."""
    if field.default_factory is not msgspec.NODEFAULT:
        return field.default_factory()
    if is_field_info(field.default):
        with suppress(LookupError):  # the factory needs other fields
            return default_of(field.default, {})
    return field.default


def report_two_names(cls: type, used_name: str, ignored_name: str) -> None:
    """Warns once that a loaded state has different values under two names of one field."""
    if is_first_time("two names", cls, ignored_name):
        _log.warning(
            "a stored %s has different values in %r and %r, which are two names of one field, so the value of %r is "
            "ignored. If two versions of the program write this state, they lose each other's changes: rename the "
            "attribute, and never the stored name",
            cls.__name__,
            used_name,
            ignored_name,
            ignored_name,
        )


def refuse_two_names(cls: type, name: str, other_name: str) -> NoReturn:
    raise Incompatible(
        f"a {cls.__name__} would have different values in {name!r} and {other_name!r}, which are two names of one "
        "field, so two versions of the program would lose each other's changes; nothing was saved. Merge the values in "
        f"a change without a type. If {other_name!r} is a separate field, declare it"
    )


class FieldRenamer:
    """Renames fields of older mementos: `{"Player.hp": ("health",)}` reads `health` as `hp`."""

    def __init__(self, root: inspect.Type, renamed: Mapping[str, str | tuple[str, ...]]) -> None:
        self._root = root
        self.new_names_by_class: dict[str, dict[str, str]] = {}
        """For each class name, a map from the old names of its fields to the current ones."""
        classes: list[Any] = [node for _, node, _ in _walk(root, "", "", ()) if isinstance(node, OBJECT_NODES)]
        fields_by_name = {f"{node.cls.__name__}.{field.name}": field for node in classes for field in node.fields}
        for name, old_names in renamed.items():
            if name not in fields_by_name:
                raise ValueError(
                    f"renamed: there is no field {name}; the fields are {', '.join(sorted(fields_by_name)) or 'none'}"
                )
            class_name = name.partition(".")[0]
            for old_name in (old_names,) if isinstance(old_names, str) else old_names:
                if any(
                    old_name == fields_by_name[key].encode_name
                    for key in fields_by_name
                    if key.startswith(f"{class_name}.")
                ):
                    raise ValueError(
                        f"renamed: {old_name!r} is a current field of {class_name}, "
                        f"so it can't be an old name of {name}"
                    )
                self.new_names_by_class.setdefault(class_name, {})[old_name] = fields_by_name[name].encode_name

    def __bool__(self) -> bool:
        return bool(self.new_names_by_class)

    def __call__(self, plain_data: Any, on_two_names: TwoNamesHandler | None = None) -> Any:
        """Returns untyped decoded data with the current field names."""
        return self._rename_within(self._root, plain_data, on_two_names)

    def _rename_within(self, node: Any, value: Any, on_two_names: TwoNamesHandler | None) -> Any:
        if isinstance(node, inspect.UnionType):
            for member in node.types:
                tag_field = getattr(member, "tag_field", None)
                # At most one type of the union fits this kind of value. The others leave it as it is.
                if tag_field is None or (
                    isinstance(value, dict) and value.get(tag_field) == getattr(member, "tag", None)
                ):
                    value = self._rename_within(member, value, on_two_names)
        elif isinstance(value, dict):
            if isinstance(node, OBJECT_NODES):
                return self._rename_fields(node, value, on_two_names)
            if isinstance(node, inspect.DictType):
                return {key: self._rename_within(node.value_type, child, on_two_names) for key, child in value.items()}
        elif isinstance(value, list):
            if isinstance(node, inspect.TupleType):
                if len(value) == len(node.item_types):
                    return [
                        self._rename_within(item_type, child, on_two_names)
                        for item_type, child in zip(node.item_types, value, strict=True)
                    ]
            elif hasattr(node, "item_type"):
                return [self._rename_within(node.item_type, item, on_two_names) for item in value]
        return value

    def _rename_fields(self, node: Any, value: dict[Any, Any], on_two_names: TwoNamesHandler | None) -> dict[Any, Any]:
        new_names = self.new_names_by_class.get(node.cls.__name__, {})
        types = {field.encode_name: field.type for field in node.fields}
        fields = {key: child for key, child in value.items() if key not in new_names}
        for old_name, new_name in new_names.items():
            if old_name in value:
                used = fields.setdefault(new_name, value[old_name])
                if on_two_names and used is not value[old_name] and used != value[old_name]:
                    on_two_names(node.cls, new_name, old_name)
        return {
            key: self._rename_within(types[key], child, on_two_names) if key in types else child
            for key, child in fields.items()
        }
