"""Finds the parts of objects that their declared types do not restore, without decoding the objects.

No codec checks an object within a dict or list. Values are processed in *columns*, which are lists of values with the
same declared type.
"""

from collections.abc import Iterator
from functools import lru_cache
from gc import get_referents
from itertools import chain, groupby, repeat
from operator import attrgetter
from typing import Any, Final

from msgspec import UNSET, inspect

from lastgood.encoding.classes.defaults import COLLECTION_TYPES
from lastgood.encoding.classes.stable_forms import declared_fields, field_names, in_stable_order, nodes_within

_NODES_WITH_TYPED_RISKS: Final = (
    inspect.SetType | inspect.FrozenSetType | inspect.DateTimeType | inspect.DataclassType | inspect.StructType
)


@lru_cache(maxsize=256)
def untyped_fields(cls: Any) -> list[inspect.Field]:
    """Returns the fields whose types contain `Any`. A type parameter looks the same, but a load can supply its type."""
    if not field_names(cls) or getattr(cls, "__parameters__", None):
        return []
    fields = declared_fields(cls) or ()
    return [field for field in fields if inspect.AnyType in map(type, nodes_within(field.type))]


@lru_cache(maxsize=256)
def has_only_untyped_risks(cls: Any) -> bool:
    """Returns whether every set or time within an object would be among its `untyped_columns`."""
    nodes = chain.from_iterable(nodes_within(field.type) for field in declared_fields(cls) or ())
    return bool(untyped_fields(cls)) and not any(isinstance(node, _NODES_WITH_TYPED_RISKS) for node in nodes)


def untyped_columns(cls: Any, objects: list[Any]) -> Iterator[list[Any]]:
    """Yields the values within objects of one class that are declared as `Any`."""
    for field in untyped_fields(cls):
        try:
            column = list(map(attrgetter(field.name), objects))
        except AttributeError:  # the field was never set
            column = list(map(getattr, objects, repeat(field.name), repeat(None)))
        yield from _untyped_parts(field.type, column)


def _untyped_parts(node: Any, column: list[Any]) -> Iterator[list[Any]]:
    if not column:
        return
    match node:
        case inspect.AnyType():
            yield column
        case inspect.Metadata():
            yield from _untyped_parts(node.type, column)
        case inspect.UnionType():
            for member in node.types:
                yield from _untyped_parts(member, column)
        case inspect.DataclassType() | inspect.StructType():
            for cls in filter(untyped_fields, _classes_of(column)):
                yield from untyped_columns(cls, _instances(column, cls))
        case inspect.DictType():
            if type(node.key_type) is inspect.StrType and _classes_of(column) == {dict}:
                yield from _untyped_parts(node.value_type, get_referents(*column))  # omits keys that are all strings
                return
            dicts = _instances(column, dict)
            yield from _untyped_parts(node.key_type, list(chain.from_iterable(dicts)))
            yield from _untyped_parts(node.value_type, list(chain.from_iterable(map(dict.values, dicts))))
        case inspect.TypedDictType():
            dicts = _instances(column, dict)
            for field in node.fields:
                yield from _untyped_parts(field.type, [item[field.name] for item in dicts if field.name in item])
        case inspect.TupleType() | inspect.NamedTupleType():
            item_types = getattr(node, "item_types", None) or [field.type for field in getattr(node, "fields", ())]
            for item_type, *items in zip(item_types, *_instances(column, (tuple, list)), strict=False):
                yield from _untyped_parts(item_type, items)
        case inspect.CollectionType():
            yield from _untyped_parts(node.item_type, list(chain.from_iterable(_instances(column, COLLECTION_TYPES))))


def _classes_of(column: list[Any]) -> set[Any]:
    return {cls for cls, _ in groupby(column, type)}  # faster than a set of all types


def _instances(column: list[Any], classes: Any) -> list[Any]:
    if all(issubclass(cls, classes) for cls in _classes_of(column)):
        return column
    return [value for value in column if isinstance(value, classes)]


@lru_cache(maxsize=256)
def declares_object_keys(cls: Any) -> bool:
    """Returns whether a class can hold a dict whose keys are objects, which only a typed decoder can read."""
    nodes = chain.from_iterable(nodes_within(field.type) for field in declared_fields(cls) or ())
    key_nodes = chain.from_iterable(nodes_within(node.key_type) for node in nodes if isinstance(node, inspect.DictType))
    return any(isinstance(node, inspect.DataclassType | inspect.StructType) for node in key_nodes)


@lru_cache(maxsize=256)
def declares_untyped_members(cls: Any) -> bool:
    """Returns whether a class can hold a set whose members are, or contain, `Any`."""
    nodes = chain.from_iterable(nodes_within(field.type) for field in declared_fields(cls) or ())
    set_nodes = (node for node in nodes if isinstance(node, inspect.SetType | inspect.FrozenSetType))
    return inspect.AnyType in map(type, chain.from_iterable(map(nodes_within, set_nodes)))


def find_unstored_field(value: Any, data: Any) -> str | None:
    """Returns a field of a loaded value, as `Class.field`, that has its default because the plain `data` lacks it."""
    cls: Any = type(value)
    if names := field_names(cls):
        if isinstance(data, list):  # an array-like Struct, whose tag comes first
            items = data[cls.__struct_config__.tag is not None :]
            data = dict(zip((stored_name for _, stored_name in names), items, strict=False))
        for name, stored_name in names:
            if stored_name not in data and getattr(value, name, UNSET) is not UNSET:
                return f"{cls.__name__}.{name}"
        pairs = [(getattr(value, name, None), data.get(stored_name)) for name, stored_name in names]
    elif isinstance(value, dict) and isinstance(data, dict):
        pairs = list(zip(value.values(), data.values(), strict=False))
    elif isinstance(value, COLLECTION_TYPES) and isinstance(data, list):
        pairs = list(zip(in_stable_order(value) if isinstance(value, set | frozenset) else value, data, strict=False))
    else:
        return None
    for child, stored in pairs:
        if type(stored) in (dict, list) and (field := find_unstored_field(child, stored)):
            return field
    return None
