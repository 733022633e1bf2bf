"""Reads fields that another version of a schema has stored under another name.

A `node` is msgspec's description of a type (`msgspec.inspect`).
"""

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any, Final, NoReturn

from msgspec import inspect

from lastgood.encoding.classes.defaults import OBJECT_NODES
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import alternative_names, class_node, may_convert_fields, unsaved_paths
from lastgood.encoding.classes.schema import default_of_field, walk_type
from lastgood.encoding.classes.stable_forms import nodes_within
from lastgood.encoding.frame import Incompatible, Memento
from lastgood.process.once import is_first_time

type TwoNamesHandler = Callable[[type, str, str], None]
"""Receives a class, and two names of one of its fields that have different values. The first takes precedence."""

_log: Final = logging.getLogger("lastgood.load")

type _ObjectCheck = Callable[[Any, dict[Any, Any]], None]  # receives the node of a class, and its stored fields
type _OtherNames = dict[str, set[str]]  # by the name of a field in any class

newest_codecs: Final[dict[str, tuple[int, _OtherNames, _OtherNames]]] = {}
"""For each schema, the highest version of which this program has created a codec, that codec's old names by
new name, and its new names by old name."""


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

    def check_missing_fields(self, plain_data: Any, memento: Memento, other_names: _OtherNames | None) -> None:
        """Raises Incompatible if a class without a version would load a default, although another field may have the
        value. Without `other_names`, that may be any undeclared field."""
        self._rename_within(self._root, plain_data, partial(_refuse_missing_field, memento, other_names))

    def _check_two_names(self, on_two_names: TwoNamesHandler, node: Any, stored: dict[Any, Any]) -> None:
        used_values: dict[str, Any] = {}
        for old_name, new_name in self.new_names_by_class.get(node.cls.__name__, {}).items():
            if old_name in stored:
                used_value = used_values.setdefault(new_name, stored.get(new_name, stored[old_name]))
                if used_value is not stored[old_name] and used_value != stored[old_name]:
                    on_two_names(node.cls, new_name, old_name)

    def _rename_within(self, node: Any, value: Any, check: _ObjectCheck | None) -> Any:
        if isinstance(node, inspect.CustomType) and (expanded := class_node(node.cls)) is not None:
            return self._rename_within(expanded, value, check)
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


def record_codec(schema: str, version: int, renamer: FieldRenamer) -> None:
    """Makes the renames of a codec known to the loads of classes that have no codec."""
    by_new_name: _OtherNames = {}
    by_old_name: _OtherNames = {}
    for new_names in renamer.new_names_by_class.values():
        for old_name, new_name in new_names.items():
            by_new_name.setdefault(new_name, set()).add(old_name)
            by_old_name.setdefault(old_name, set()).add(new_name)
    newest_version = newest_codecs.get(schema, (0,))[0]
    if version > newest_version or (version == newest_version and by_new_name):
        newest_codecs[schema] = version, by_new_name, by_old_name


@lru_cache(maxsize=256)
def field_names_within(declared_type: Any) -> set[str]:
    """Returns the stored names of the fields of all classes and models within a type."""
    names, expanded_classes = set[str](), set[type]()
    pending = [inspect.type_info(declared_type)]
    while pending:
        for node in nodes_within(pending.pop()):
            names.update(field.encode_name for field in getattr(node, "fields", ()))
            if isinstance(node, inspect.CustomType) and node.cls not in expanded_classes:
                expanded_classes.add(node.cls)
                pending += filter(None, [class_node(node.cls)])
    return names


def _refuse_missing_field(memento: Memento, other_names: _OtherNames | None, node: Any, stored: dict[Any, Any]) -> None:
    if is_model(node.cls):
        if may_convert_fields(node.cls) or any(path[0] in stored for path in unsaved_paths(node.cls) if path[1:]):
            return  # the model finds its values by itself
        stored = {alternative_names(node.cls).get(key, key): value for key, value in stored.items()}
    declared_names = {getattr(node, "tag_field", None), *(field.encode_name for field in node.fields)}
    undeclared_names = stored.keys() - declared_names
    for field in node.fields if undeclared_names else ():
        if field.encode_name in stored:
            continue
        suspects = undeclared_names & (
            undeclared_names if other_names is None else other_names.get(field.encode_name, set())
        )
        if any(stored[name] != default_of_field(field) for name in suspects):
            advice = (
                "use the stored name, or read it with the codec that has renamed="
                if other_names is not None
                else "use the field's current name. If the field is new instead, read the state with its codec, or "
                f"create a codec of {memento.schema!r} version {memento.reads_from} or later in this program"
            )
            raise Incompatible(
                f"the state lacks {node.cls.__name__}.{field.name}, which {memento.schema!r} "
                f"version {memento.version} may store under another name; {advice}"
            )
