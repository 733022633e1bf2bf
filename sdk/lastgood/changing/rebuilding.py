"""Converts a changed state to dicts and lists, in which each loaded object has its undeclared fields again."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from enum import Enum
from functools import lru_cache
from typing import Any

import msgspec

from lastgood.changing.origins import ATOMS, Origin, Origins, Path, path_text
from lastgood.memento import exact
from lastgood.memento.defaults import ROWS
from lastgood.memento.frame import Kind, Unsavable
from lastgood.memento.plain import pack_plain


@dataclasses.dataclass
class Rebuilder:
    """Converts one state for one encoding. The state must have been packed before, which rejects cycles."""

    origins: Origins
    encoding: Kind
    excluded: Collection[str]
    has_codec: bool
    omits_defaults: bool
    """A stored default would hide the value that a codec reads from the field's other name."""
    is_versioned: bool
    """False if a plain class may have saved the state. Such a class can replace one field by another."""
    was_json: bool
    visited: list[tuple[Path, Any]] = dataclasses.field(default_factory=list)
    """All objects and dicts of the changed state."""
    differs_from_class: bool = False

    def rebuild(self, value: Any, path: Path) -> Any:
        """Raises Unsavable if stored data would be lost."""
        kind: Any = type(value)
        if kind in ATOMS:
            return value
        if isinstance(value, dict):
            return self._rebuild_object(value, value, path)
        if isinstance(value, ROWS):
            items = [self.rebuild(item, (*path, index)) for index, item in enumerate(value)]
            try:
                return kind(items) if self.encoding is Kind.PLAIN and kind in ROWS else items
            except TypeError:  # the members of a set have become dicts
                return items
        if (names := _field_names(kind)) is None:
            return self._rebuild_scalar(value, path)
        config = getattr(kind, "__struct_config__", None)
        fields = {config.tag_field: config.tag} if config and config.tag is not None else {}
        for name, stored_name in names:
            inner = getattr(value, name, msgspec.UNSET)
            if inner is not msgspec.UNSET and not (self.excluded and f"{kind.__name__}.{name}" in self.excluded):
                fields[stored_name] = inner
        rebuilt = self._rebuild_object(value, fields, path)
        return list(rebuilt.values()) if config and config.array_like else rebuilt

    def _rebuild_scalar(self, value: Any, path: Path) -> Any:
        if id(value) not in self.origins.json_values:
            return value.value if isinstance(value, Enum) else value
        _, stored = self.origins.json_values[id(value)]
        if self.encoding is Kind.JSON:
            return stored
        return _as_float(stored, path) if self.was_json and type(value) is float else value

    def _rebuild_object(self, instance: Any, fields: dict[Any, Any], path: Path) -> dict[Any, Any]:
        self.visited.append((path, instance))
        rebuilt = {
            key.value if isinstance(key, Enum) else key: inner
            if type(inner) in ATOMS
            else self.rebuild(inner, (*path, key))
            for key, inner in fields.items()
        }
        origin = self.origins.objects.get(id(instance))
        if origin is None:
            return rebuilt
        for name, default in origin.removed.items() if self.omits_defaults else ():
            if fields.get(name, default) == default:
                rebuilt.pop(name, None)
                self.differs_from_class = True
            elif self.has_codec:
                where = path_text((*path, name))
                raise Unsavable(f"cannot change {where}: a newer codec has removed or renamed this field", path=where)
            elif self.is_versioned and origin.undeclared:
                where = path_text((*path, name))
                raise Unsavable(
                    f"cannot change {where}: the state's schema lacks this field, and may store it under another name, "
                    f"such as {next(iter(origin.undeclared))!r}; pass the current codec to change()",
                    path=where,
                )
        if origin.undeclared:
            rebuilt = self._undeclared_fields(origin) | rebuilt
            self.differs_from_class = True
        # The stored order of the fields keeps the write small.
        return {name: None for name in origin.stored if name in rebuilt} | rebuilt

    def _undeclared_fields(self, origin: Origin) -> dict[Any, Any]:
        fields = origin.undeclared
        if origin.encoding is self.encoding:
            return fields
        if self.encoding is Kind.JSON:
            is_exact = exact.text_of(fields) is not None
        else:
            fields = exact.with_numbers(fields, lambda number: _as_float(number, origin.path))
            is_exact = self.encoding is Kind.PLAIN or pack_plain(fields, "fields", exact=True).kind is Kind.STRUCT
        if not is_exact:
            where = path_text(origin.path)
            raise Unsavable(f"the undeclared fields of {where} do not fit the encoding of their new state", path=where)
        return fields


def _as_float(number: float, path: Path) -> float:
    if exact.is_long(number):
        where = path_text(path)
        raise Unsavable(f"{number!r:.80} in {where} would be rounded: the state cannot be saved as JSON", path=where)
    return float(number)


@lru_cache(maxsize=256)
def _field_names(kind: Any) -> list[tuple[str, str]] | None:
    """Returns the attribute name and the stored name of each field, or None if the class is not saved by fields."""
    if issubclass(kind, msgspec.Struct):
        return list(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else getattr(kind, "__attrs_attrs__", None)
    return None if fields is None else [(field.name, field.name) for field in fields]
