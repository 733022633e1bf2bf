"""Decodes a memento with the fields that it was saved with, for a migration that no longer has the original classes.

A `node` is msgspec's description of the type that the current codec declares for a value, or None if it declares none.

A *memento* is a serialized state (`frame.py`). A *mirror* is a generated class without the excluded fields
(`mirrors.py`).
"""

import dataclasses
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec import inspect

from lastgood.encoding.classes.declarations import class_of
from lastgood.encoding.classes.mirrors import fields_of, instantiate
from lastgood.encoding.codecs.anything import GENERIC_DECODERS, unpack_anything
from lastgood.encoding.codecs.fixed import rows_as_saved
from lastgood.encoding.codecs.json_form import refuse_merged_keys
from lastgood.encoding.codecs.plain import NO_SCHEMA
from lastgood.encoding.codecs.structs import Codec, JsonCodec, StructCodec
from lastgood.encoding.frame import Kind, Memento

TEXT_ENCODED_TYPES: Final[dict[type, type]] = {
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
    inspect.DateType: date,
    inspect.DateTimeType: datetime,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
}
COLLECTION_TYPES: Final[dict[type, type]] = {
    inspect.ListType: list,
    inspect.VarTupleType: tuple,
    inspect.SetType: set,
    inspect.FrozenSetType: frozenset,
}
CLASS_NODES: Final = (inspect.DataclassType, inspect.StructType)


class AttributeDict(dict[Any, Any]):
    """A map that may have been a dict or an object: `old["gold"]` and `old.gold` both work."""

    def __init__(self, *pairs: Any) -> None:
        super().__init__(*pairs)
        self.__dict__ = self


def decode_as_saved(memento: Memento, codec: Codec[Any]) -> Any:
    """Decodes a memento with its stored fields. Where possible, each value gets the type that `codec` declares for it.

    Raises Incompatible or DamagedMemento.
    """
    if memento.kind is Kind.FIXED:
        return rows_as_saved(memento, codec)
    if memento.kind not in GENERIC_DECODERS:
        return codec.unpack(memento)
    plain_data = unpack_anything(memento)
    if memento.fingerprint == NO_SCHEMA and not (isinstance(codec, StructCodec) and codec.is_plain_form(memento)):
        return plain_data
    return _StoredShapeDecoder(codec).read(plain_data, getattr(codec, "_root", None))


def to_plain_dicts(value: Any) -> Any:
    """Returns plain data with dicts in place of `AttributeDict`."""
    if isinstance(value, AttributeDict) or type(value) is dict:
        return {key: to_plain_dicts(child) for key, child in dict.items(value)}
    return type(value)(map(to_plain_dicts, value)) if type(value) in (list, tuple) else value


class _StoredShapeDecoder:
    """Converts plain data to the types of a codec, and generates stand-ins for classes whose fields have changed."""

    def __init__(self, codec: Codec[Any]) -> None:
        is_typed = isinstance(codec, StructCodec | JsonCodec)
        typed_codec: Any = codec
        self._originals_by_mirror: dict[type, type] = typed_codec._mirrors.originals() if is_typed else {}
        self._new_names_by_class: dict[str, dict[str, str]] = (
            typed_codec._renames.new_names_by_class if is_typed else {}
        )
        self._stand_in_classes: dict[tuple[str, ...], type] = {}

    def read(self, value: Any, node: Any) -> Any:
        if isinstance(node, inspect.UnionType):
            candidates = [option for option in node.types if matches_type(value, option)]
            node = candidates[0] if len(candidates) == 1 else None
        if isinstance(value, dict):
            if isinstance(node, inspect.DictType):
                loaded = {
                    self._read_key(key, node.key_type): self.read(item, node.value_type) for key, item in value.items()
                }
                refuse_merged_keys(value, loaded)
                return loaded
            return self._read_object(value, node)
        if isinstance(value, list):
            if isinstance(node, inspect.TupleType) and len(value) == len(node.item_types):
                return tuple(map(self.read, value, node.item_types, strict=False))
            items = [self.read(item, getattr(node, "item_type", None)) for item in value]
            with suppress(TypeError):
                collection = COLLECTION_TYPES.get(type(node), list)(items)
                if len(collection) == len(items):  # a set would drop duplicates
                    return collection
            return items
        if isinstance(node, inspect.EnumType) or (isinstance(value, str) and type(node) in TEXT_ENCODED_TYPES):
            with suppress(msgspec.ValidationError):
                return msgspec.convert(value, TEXT_ENCODED_TYPES.get(type(node)) or node.cls)
        return value

    def _read_key(self, key: Any, node: Any) -> Any:
        if isinstance(key, str) and isinstance(node, inspect.IntType):  # JSON keys are always strings
            with suppress(ValueError):
                return int(key)
        return self.read(key, node)

    def _read_object(self, value: dict[Any, Any], node: Any) -> Any:
        """Returns an instance of the current class if that has the stored fields, and otherwise of a stand-in."""
        fields = {field.encode_name: field for field in getattr(node, "fields", ())}
        new_names = self._new_names_by_class.get(node.cls.__name__, {}) if fields else {}
        values = {}
        for key, child in value.items():
            if key is None or key != getattr(node, "tag_field", None):
                name = fields[key].name if key in fields else key
                current_field = fields.get(new_names.get(key, key))
                values[name] = self.read(child, getattr(current_field, "type", None))
        if not isinstance(node, CLASS_NODES):
            return values if fields else AttributeDict(values)

        cls = class_of(self._originals_by_mirror.get(node.cls, node.cls))
        declared_names = {field.name for field in node.fields}
        if values.keys() == declared_names:
            non_init_names = [field.name for field in fields_of(cls) if not field.init and field.name in values]
            return instantiate(cls, values, non_init_names)
        if cls is not class_of(node.cls):
            # Add the excluded fields, because a migration may pass them on to the new class.
            for field in fields_of(cls):
                if field.name not in declared_names and field.name not in values:
                    default = field.default if field.has_default else None
                    values[field.name] = default if field.factory is msgspec.NODEFAULT else field.factory()
        return self._create_stand_in(node.cls.__name__, cls, values)

    def _create_stand_in(self, class_name: str, cls: Any, values: dict[Any, Any]) -> Any:
        """Returns an object that has exactly the fields in `values`. Like `cls`, it is a dataclass or a Struct."""
        shape = (class_name, *values)
        if shape not in self._stand_in_classes:
            define_class: Any = dataclasses.make_dataclass if dataclasses.is_dataclass(cls) else msgspec.defstruct
            try:
                self._stand_in_classes[shape] = define_class(class_name, tuple(values))
            except TypeError:  # the stored value was a dict whose keys are not identifiers
                return AttributeDict(values)
        return self._stand_in_classes[shape](**values)


def matches_type(value: Any, node: Any) -> bool:
    """Returns whether `node`, a member of a union, could describe a decoded value."""
    if isinstance(node, (*CLASS_NODES, inspect.DictType, inspect.TypedDictType)):
        tag_field = getattr(node, "tag_field", None)
        return isinstance(value, dict) and (tag_field is None or value.get(tag_field) == getattr(node, "tag", None))
    is_collection = type(node) in COLLECTION_TYPES or isinstance(node, inspect.TupleType)
    return (
        not isinstance(value, dict)
        and is_collection == isinstance(value, list)
        and not isinstance(node, inspect.NoneType)
    )
