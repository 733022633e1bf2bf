"""Decodes a memento with the fields that it was saved with, when the classes of then are gone: for a migration."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec import inspect

from lastgood.memento.anything import READABLE, unpack_anything
from lastgood.memento.fixed import rows_as_saved
from lastgood.memento.frame import Kind, Memento
from lastgood.memento.mirrors import fields_of, made_of
from lastgood.memento.plain import NO_SCHEMA
from lastgood.memento.structs import Codec, JsonCodec, StructCodec

FROM_TEXT: Final[dict[type, type]] = {
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
    inspect.DateType: date,
    inspect.DateTimeType: datetime,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
}
ROWS: Final[dict[type, type]] = {
    inspect.ListType: list,
    inspect.VarTupleType: tuple,
    inspect.SetType: set,
    inspect.FrozenSetType: frozenset,
}
CLASSES: Final = (inspect.DataclassType, inspect.StructType)


class Fields(dict[Any, Any]):
    """A map that may have been a dict or an object: `old["gold"]` and `old.gold` both work."""

    def __init__(self, *pairs: Any) -> None:
        super().__init__(*pairs)
        self.__dict__ = self


def as_saved(memento: Memento, codec: Codec[Any]) -> Any:
    """Decodes a memento. A value gets the type that `codec` declares in its place, if it can have that. Raises
    Incompatible, DamagedMemento."""
    if memento.kind is Kind.FIXED:
        return rows_as_saved(memento, codec)
    if memento.kind not in READABLE:
        return codec.unpack(memento)
    plain = unpack_anything(memento)
    if memento.fingerprint == NO_SCHEMA:
        return plain
    return _Reader(codec).read(plain, getattr(codec, "_root", None))


def without_fields(value: Any) -> Any:
    """Returns plain data with dicts in place of `Fields`."""
    if isinstance(value, Fields) or type(value) is dict:
        return {key: without_fields(inner) for key, inner in dict.items(value)}
    return type(value)(map(without_fields, value)) if type(value) in (list, tuple) else value


class _Reader:
    def __init__(self, codec: Codec[Any]) -> None:
        is_typed = isinstance(codec, StructCodec | JsonCodec)
        typed: Any = codec
        self._mirrored: dict[type, type] = typed._mirrors.originals() if is_typed else {}
        self._renamed: dict[str, dict[str, str]] = typed._renames.of if is_typed else {}
        self._stand_ins: dict[tuple[str, ...], type] = {}

    def read(self, value: Any, node: Any) -> Any:
        if isinstance(node, inspect.UnionType):
            fitting = [option for option in node.types if fits(value, option)]
            node = fitting[0] if len(fitting) == 1 else None
        if isinstance(value, dict):
            if isinstance(node, inspect.DictType):
                return {self._key(key, node.key_type): self.read(one, node.value_type) for key, one in value.items()}
            return self._object(value, node)
        if isinstance(value, list):
            if isinstance(node, inspect.TupleType) and len(value) == len(node.item_types):
                return tuple(map(self.read, value, node.item_types))
            items = [self.read(one, getattr(node, "item_type", None)) for one in value]
            with suppress(TypeError):
                if len(row := ROWS.get(type(node), list)(items)) == len(items):
                    return row
            return items
        if isinstance(node, inspect.EnumType) or (isinstance(value, str) and type(node) in FROM_TEXT):
            with suppress(msgspec.ValidationError):
                return msgspec.convert(value, FROM_TEXT.get(type(node)) or node.cls)
        return value

    def _key(self, key: Any, node: Any) -> Any:
        if isinstance(key, str) and isinstance(node, inspect.IntType):  # JSON has only texts as keys
            with suppress(ValueError):
                return int(key)
        return self.read(key, node)

    def _object(self, value: dict[Any, Any], node: Any) -> Any:
        """Makes an object of the present class if that has the same fields, else of one with those of then."""
        fields = {field.encode_name: field for field in getattr(node, "fields", ())}
        renamed = self._renamed.get(node.cls.__name__, {}) if fields else {}
        found = {
            fields[key].name if key in fields else key: self.read(
                inner, getattr(fields.get(renamed.get(key, key)), "type", None)
            )
            for key, inner in value.items()
            if key is None or key != getattr(node, "tag_field", None)
        }
        if not isinstance(node, CLASSES):
            return found if fields else Fields(found)
        kind, saved = self._mirrored.get(node.cls, node.cls), {field.name for field in node.fields}
        if found.keys() == saved:
            return made_of(kind, found, [one.name for one in fields_of(kind) if not one.init and one.name in found])
        for one in fields_of(kind) if kind is not node.cls else ():
            if one.name not in saved and one.name not in found:  # excluded, which a migration passes on
                default = one.default if one.has_default else None
                found[one.name] = default if one.factory is msgspec.NODEFAULT else one.factory()
        shape = (node.cls.__name__, *found)
        if shape not in self._stand_ins:
            make: Any = dataclasses.make_dataclass if dataclasses.is_dataclass(kind) else msgspec.defstruct
            try:
                self._stand_ins[shape] = make(shape[0], shape[1:])
            except TypeError:  # it was a dict, whose keys are no names
                return Fields(found)
        return self._stand_ins[shape](**found)


def fits(value: Any, node: Any) -> bool:
    """Tells whether a type of a union may be that of a decoded value."""
    if isinstance(node, (*CLASSES, inspect.DictType, inspect.TypedDictType)):
        tag = getattr(node, "tag_field", None)
        return isinstance(value, dict) and (tag is None or value.get(tag) == getattr(node, "tag", None))
    is_row = type(node) in ROWS or isinstance(node, inspect.TupleType)
    return not isinstance(value, dict) and is_row == isinstance(value, list) and not isinstance(node, inspect.NoneType)
