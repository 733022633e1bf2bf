"""Describes pydantic models, and converts them to plain values. Only a program that has models imports pydantic.

A model is stored as a map of the names that its validation reads. A *node* is msgspec's description of a type, which
`change` needs to pair each loaded object with its stored fields.
"""

import dataclasses
import sys
import types
import typing
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import takewhile
from typing import Any, Final
from uuid import UUID

from msgspec import NODEFAULT, inspect

from lastgood.encoding.classes.mirrors import fields_of, is_model
from lastgood.encoding.classes.stable_forms import in_stable_order

PLAIN_TYPES: Final = frozenset(
    {types.NoneType, bool, int, float, complex, str, bytes, bytearray, Decimal, UUID, datetime, date, time, timedelta}
)
_COLLECTION_TYPES: Final = (list, tuple, set, frozenset, deque)
_ALIAS_DEPTH_MAX: Final = 4  # a type alias may contain itself


def to_plain(value: Any, mapping_types: set[type] | None = None) -> Any:
    """Returns a copy of a value within a model. Types that plain values lack, such as URLs, get their JSON form.

    The types of all mappings other than `dict` are added to `mapping_types`.
    """
    cls = type(value)
    if cls in PLAIN_TYPES:
        return value
    if cls is dict and PLAIN_TYPES.issuperset(map(type, value)):  # the usual case, which saves most of the calls
        return {
            key: item if type(item) in PLAIN_TYPES else to_plain(item, mapping_types) for key, item in value.items()
        }
    if isinstance(value, Enum):
        return to_plain(value.value)
    if is_model(cls):
        return to_plain(saved_form(value), mapping_types)
    if dataclasses.is_dataclass(cls):
        return {field.name: to_plain(getattr(value, field.name), mapping_types) for field in dataclasses.fields(cls)}
    if isinstance(value, Mapping):
        if mapping_types is not None:
            mapping_types.add(cls)
        return {to_plain(key): to_plain(item, mapping_types) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        if _holds_objects(value):
            return in_stable_order(list(map(to_plain, value)))
        return (set if isinstance(value, set) else frozenset)(map(to_plain, value))
    if isinstance(value, _COLLECTION_TYPES):
        items = [to_plain(item, mapping_types) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    return sys.modules["pydantic_core"].to_jsonable_python(value, fallback=str)


def saved_form(model: Any) -> Any:
    """Returns the fields of a model by their stored names, or the value of a RootModel.

    Nested objects are not converted, because `change` recognizes them by their identity.
    """
    cls: Any = type(model)
    if cls.__pydantic_root_model__ and _holds_objects(model.root):
        return model.root
    nested_fields = {
        name: value
        for name, field in cls.model_fields.items()
        if not field.exclude and _holds_objects(value := getattr(model, name, None))
    }
    fields = model.model_dump(by_alias=False, exclude=set(nested_fields) or None, round_trip=True, warnings=False)
    if cls.__pydantic_root_model__ or not isinstance(fields, dict):
        return fields
    fields |= nested_fields
    names = accepted_names(cls)
    return {names[name][0]: fields.pop(name) for name in names if name in fields} | fields


def leaves(value: Any) -> Iterator[Any]:
    """Yields the keys and values within nested containers, without looking into objects."""
    if isinstance(value, Mapping):
        value = [*value, *value.values()]
    if isinstance(value, _COLLECTION_TYPES):
        for item in value:
            yield from leaves(item)
    else:
        yield value


def _holds_objects(value: Any) -> bool:
    if type(value) in PLAIN_TYPES:
        return False
    if isinstance(value, _COLLECTION_TYPES):
        return any(map(_holds_objects, value))
    return isinstance(value, dict) or is_model(type(value)) or dataclasses.is_dataclass(value)


@lru_cache(maxsize=256)
def accepted_names(cls: Any) -> dict[str, list[str]]:
    """Returns the names from which validation reads each field. A new state gets the first one."""
    config = cls.model_config
    accepts_field_names = config.get("populate_by_name") or config.get("validate_by_name")
    names = {}
    for name, field in cls.model_fields.items():
        alias = field.validation_alias if config.get("validate_by_alias", True) else None
        aliases = [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]
        names[name] = [*aliases, name] if accepts_field_names or not aliases else aliases
    return names


@lru_cache(maxsize=256)
def alternative_names(cls: Any) -> dict[str, str]:
    """Maps the other names under which the fields of a model may be stored to those in its node."""
    names = accepted_names(cls).values()
    own_names = {first for first, *_ in names}  # a field may fall back to the value of another
    return {other: first for first, *others in names for other in others if other not in own_names}


@lru_cache(maxsize=256)
def unsaved_paths(cls: Any) -> list[list[Any]]:
    """Returns the places in stored data that a pydantic class declares, but does not write.

    These are its computed and excluded fields, and each `AliasPath` that validation prefers to the written name.
    """
    if not is_model(cls):
        return [[name] for name in getattr(getattr(cls, "__pydantic_decorators__", None), "computed_fields", ())]
    paths = [[key] for name, field in cls.model_computed_fields.items() for key in (name, field.alias) if key]
    for name, field in cls.model_fields.items():
        alias = field.validation_alias if cls.model_config.get("validate_by_alias", True) else None
        choices = getattr(alias, "choices", [alias])
        if field.exclude:
            paths += [getattr(choice, "path", [choice]) for choice in (*choices, name) if choice]
        else:
            paths += [choice.path for choice in takewhile(lambda choice: hasattr(choice, "path"), choices)]
    return paths


@lru_cache(maxsize=256)
def models_within(declared_type: Any) -> list[Any]:
    """Returns the model classes that a type is or contains, at any depth."""
    return [hint for hint in types_within(declared_type) if isinstance(hint, type) and is_model(hint)]


def types_within(declared_type: Any) -> list[Any]:
    visited: dict[int, Any] = {}
    pending = [declared_type]
    while pending:
        hint = pending.pop()
        if id(hint) in visited:
            continue
        visited[id(hint)] = hint
        pending += typing.get_args(hint)
        if not isinstance(hint, type):
            pending += [getattr(hint, "__value__", None), getattr(hint, "__supertype__", None)]  # an alias or NewType
        elif is_model(hint):
            pending += [field.annotation for field in typing.cast(Any, hint).model_fields.values()]
        elif dataclasses.is_dataclass(hint) or hasattr(hint, "__required_keys__"):
            with suppress(NameError):
                pending += typing.get_type_hints(hint).values()
    return list(visited.values())


@lru_cache(maxsize=256)
def has_alternative_names(cls: Any) -> bool:
    """Returns whether a model, or one within it, reads a field from several names."""
    return any(map(alternative_names, models_within(cls)))


@lru_cache(maxsize=256)
def has_validators(cls: Any) -> bool:
    """Returns whether a model runs user code when it is loaded, which may reorder or filter its lists."""
    decorators = cls.__pydantic_decorators__
    return bool(
        decorators.field_validators
        or decorators.model_validators
        or decorators.validators
        or decorators.root_validators
        or cls.__pydantic_post_init__
        or any(hasattr(item, "func") for field in cls.model_fields.values() for item in field.metadata)
    )


def may_convert_fields(cls: Any) -> bool:
    """Returns whether a validator of a model receives the stored fields, including undeclared ones."""
    decorators = cls.__pydantic_decorators__
    validators = (*decorators.model_validators.values(), *decorators.root_validators.values())
    return any(validator.info.mode != "after" for validator in validators)


@lru_cache(maxsize=256)
def class_node(cls: Any) -> inspect.Type | None:
    """Describes a model, or a dataclass or TypedDict within one. Returns None for any other class."""
    if is_model(cls):
        if cls.__pydantic_root_model__:
            return _describe(cls.model_fields["root"].annotation)
        names = accepted_names(cls)
        fields = [
            _model_field(name, names[name][0], field) for name, field in cls.model_fields.items() if not field.exclude
        ]
    elif dataclasses.is_dataclass(cls):
        hints = typing.get_type_hints(cls)
        fields = [
            inspect.Field(field.name, field.name, _describe(hints[field.name]), False, field.default, field.factory)
            for field in fields_of(cls)
        ]
    elif hasattr(cls, "__required_keys__"):
        fields = [inspect.Field(name, name, _describe(hint)) for name, hint in typing.get_type_hints(cls).items()]
    else:
        return None
    return inspect.DataclassType(cls, tuple(fields))


def _model_field(name: str, stored_name: str, field: Any) -> inspect.Field:
    has_default = not field.is_required() and field.default_factory is None
    has_factory = field.default_factory and not getattr(field, "default_factory_takes_validated_data", False)
    default = field.default if has_default else NODEFAULT
    factory = field.default_factory if has_factory else NODEFAULT
    return inspect.Field(name, stored_name, _describe(field.annotation), False, default, factory)


def _describe(annotation: Any, alias_depth: int = 0) -> inspect.Type:
    """Describes a type that msgspec may not support. A class becomes a CustomType, which `class_node` expands."""
    if hasattr(annotation, "__value__") and alias_depth < _ALIAS_DEPTH_MAX:
        return _describe(annotation.__value__, alias_depth + 1)
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        return _describe(typing.get_args(annotation)[0], alias_depth)
    if origin is typing.Literal:
        return inspect.LiteralType(typing.get_args(annotation))
    nodes = tuple(_describe(argument, alias_depth) for argument in typing.get_args(annotation))
    if origin in (typing.Union, types.UnionType):
        return inspect.UnionType(nodes)
    cls = origin or annotation
    if not isinstance(cls, type):
        return inspect.AnyType()
    if issubclass(cls, Mapping) and len(nodes) == 2:
        return inspect.DictType(*nodes)
    if cls is tuple and nodes and ... not in typing.get_args(annotation):
        return inspect.TupleType(nodes)
    if nodes and issubclass(cls, Collection):
        return inspect.ListType(nodes[0])
    is_known = cls in PLAIN_TYPES or cls in (Any, dict, *_COLLECTION_TYPES)
    if issubclass(cls, Enum):
        return inspect.EnumType(cls)
    return inspect.type_info(cls) if is_known else inspect.CustomType(cls)
