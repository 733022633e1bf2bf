"""Reads fields that another version of a schema has stored under another name.

A memento has no room for a codec's `renamed=`. Such a codec only raises the memento's `reads_from` to 2, which
excludes version 1 of any release, and tells other older code that a field which it misses may have been renamed.

A `node` is msgspec's description of a type (`msgspec.inspect`).
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NoReturn

from msgspec import inspect

from lastgood.encoding.classes.defaults import OBJECT_NODES
from lastgood.encoding.classes.schema import default_of_field, walk_type
from lastgood.encoding.frame import Incompatible, Memento
from lastgood.process.once import is_first_time

type TwoNamesHandler = Callable[[type, str, str], None]
"""Receives a class, and two names of one of its fields that have different values. The first takes precedence."""

_log: Final = logging.getLogger("lastgood.load")
FIRST_RENAME_VERSION: Final = 2  # no field can have got a new name earlier
_ABSENT: Final = object()
_STORED_TYPES_BY_NODE: Final[dict[type, tuple[type, ...]]] = {
    inspect.BoolType: (bool,),
    inspect.IntType: (int, float),
    inspect.FloatType: (int, float),
    inspect.StrType: (str,),
    inspect.ListType: (list,),
    inspect.DictType: (dict,),
}

type _ObjectCheck = Callable[[Any, dict[Any, Any]], None]  # receives the node of a class, and its stored fields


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
        self._never_renamed = {name for name, old_names in renamed.items() if not old_names}
        classes: list[Any] = [node for _, node, _ in walk_type(root, "", "", ()) if isinstance(node, OBJECT_NODES)]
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
        check = None if on_two_names is None else partial(self._check_two_names, on_two_names)
        return self._rename_within(self._root, plain_data, check)

    def check_newer(self, plain_data: Any, memento: Memento) -> None:
        """Raises Incompatible if a field would be loaded as its default, although `memento` may have its value."""
        self._rename_within(self._root, plain_data, partial(self._check_missing_fields, memento))

    def _check_two_names(self, on_two_names: TwoNamesHandler, node: Any, stored: dict[Any, Any]) -> None:
        used_values: dict[str, Any] = {}
        for old_name, new_name in self.new_names_by_class.get(node.cls.__name__, {}).items():
            if old_name in stored:
                used_value = used_values.setdefault(new_name, stored.get(new_name, stored[old_name]))
                if used_value is not stored[old_name] and used_value != stored[old_name]:
                    on_two_names(node.cls, new_name, old_name)

    def _check_missing_fields(self, memento: Memento, node: Any, stored: dict[Any, Any]) -> None:
        new_names = self.new_names_by_class.get(node.cls.__name__, {})
        unread = {new_names.get(key, key): value for key, value in stored.items()}
        unread.pop(getattr(node, "tag_field", None), None)
        missing_fields = [field for field in node.fields if unread.pop(field.encode_name, _ABSENT) is _ABSENT]
        for field in missing_fields:
            name = f"{node.cls.__name__}.{field.name}"
            other_names = [key for key, value in unread.items() if _may_be_value_of(field, value)]
            if other_names and name not in self._never_renamed:
                raise Incompatible(
                    f"{memento.schema}: the memento lacks {name}, which version {memento.version} may have renamed to "
                    f"{' or '.join(map(repr, other_names))}, so its default could be wrong. Read it with a codec that "
                    f"has renamed={{{name!r}: {other_names[0]!r}}}, or renamed={{{name!r}: ()}} if it was not renamed"
                )

    def _rename_within(self, node: Any, value: Any, check: _ObjectCheck | None) -> Any:
        if isinstance(node, inspect.UnionType):
            for member in node.types:
                tag_field = getattr(member, "tag_field", None)
                # At most one type of the union fits this kind of value. The others leave it as it is.
                if tag_field is None or (
                    isinstance(value, dict) and value.get(tag_field) == getattr(member, "tag", None)
                ):
                    value = self._rename_within(member, value, check)
        elif isinstance(value, dict):
            if isinstance(node, OBJECT_NODES):
                return self._rename_fields(node, value, check)
            if isinstance(node, inspect.DictType):
                return {key: self._rename_within(node.value_type, child, check) for key, child in value.items()}
        elif isinstance(value, list):
            if isinstance(node, inspect.TupleType):
                if len(value) == len(node.item_types):
                    return [
                        self._rename_within(item_type, child, check)
                        for item_type, child in zip(node.item_types, value, strict=True)
                    ]
            elif hasattr(node, "item_type"):
                return [self._rename_within(node.item_type, item, check) for item in value]
        return value

    def _rename_fields(self, node: Any, value: dict[Any, Any], check: _ObjectCheck | None) -> dict[Any, Any]:
        if check is not None:
            check(node, value)
        new_names = self.new_names_by_class.get(node.cls.__name__, {})
        types = {field.encode_name: field.type for field in node.fields}
        fields = {key: child for key, child in value.items() if key not in new_names}
        for old_name, new_name in new_names.items():
            if old_name in value:
                fields.setdefault(new_name, value[old_name])
        return {
            key: self._rename_within(types[key], child, check) if key in types else child
            for key, child in fields.items()
        }


def _may_be_value_of(field: Any, stored_value: Any) -> bool:
    """Returns False if the value has another type than the field, or loading the default would be right anyway."""
    stored_types = _STORED_TYPES_BY_NODE.get(type(field.type))
    if stored_types is not None and type(stored_value) not in stored_types:
        return False
    return bool(stored_value != default_of_field(field))
