"""Compares a loaded object with a new value, which may have the same class, have another class, or be a dict."""

from collections.abc import Hashable
from functools import lru_cache
from typing import Any

from msgspec import inspect

from lastgood.encoding.classes.defaults import COLLECTION_TYPES
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import accepted_names
from lastgood.encoding.classes.schema import default_of_field
from lastgood.encoding.classes.stable_forms import field_names
from lastgood.encoding.fields.items import ID_FIELDS, is_id
from lastgood.encoding.preserving.origins import MISSING, Origin, content_key, get_field, resolve_type


def _without_root_model(value: Any) -> Any:
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    return value


def is_sequence(value: Any) -> bool:
    """Returns whether a value is stored as an array."""
    value = _without_root_model(value)
    return isinstance(value, COLLECTION_TYPES) or getattr(
        getattr(value, "__struct_config__", None), "array_like", False
    )


def is_object(value: Any) -> bool:
    """Returns whether a value is stored as a map, and can therefore hold undeclared fields."""
    if getattr(value, "__pydantic_root_model__", False) or is_sequence(value):
        return False
    return isinstance(value, dict) or _stored_names(type(value)) is not None  # type: ignore[arg-type]


def members_of(value: Any) -> dict[Any, Any] | None:
    """Returns the members of an object or container by their stored names, keys or indexes, and None for a scalar."""
    value = _without_root_model(value)
    if isinstance(value, dict):
        return value
    if isinstance(value, COLLECTION_TYPES):
        return dict(enumerate(value))
    if (names := _stored_names(type(value))) is None:  # type: ignore[arg-type]
        return None
    members = {stored_name: getattr(value, name, None) for name, stored_name in names}
    return dict(enumerate(members.values())) if is_sequence(value) else members


@lru_cache(maxsize=256)
def _stored_names(cls: Any) -> list[tuple[str, str]] | None:
    return [(name, names[0]) for name, names in accepted_names(cls).items()] if is_model(cls) else field_names(cls)


def _field_of(value: Any, field: Any) -> Any:
    member = get_field(value, field.name)
    return value.get(field.encode_name, MISSING) if member is MISSING and isinstance(value, dict) else member


def has_other_tag(origin: Origin, value: Any) -> bool:
    """Returns whether a value is marked as another member of a union."""
    node = origin.node
    if getattr(node, "tag_field", None) is not None:
        config = getattr(value, "__struct_config__", None)
        tag = value.get(node.tag_field) if isinstance(value, dict) else getattr(config, "tag", None)
        return tag not in (None, node.tag)
    return any(
        _field_of(value, field) not in (MISSING, *field.type.values)
        for field in node.fields
        if isinstance(field.type, inspect.LiteralType) and len(field.type.values) == 1
    )


def has_same_kind(origin: Origin, value: Any) -> bool:
    """Returns whether a value in the place of a loaded object has its class, or may be a conversion of it."""
    if type(value) is type(origin.instance) is not dict:
        return True
    if not is_object(value) or has_other_tag(origin, value):
        return False
    if isinstance(value, dict):
        return True
    loaded_names = {field.name for field in origin.node.fields}
    names = {name for name, _ in _stored_names(type(value)) or ()}  # type: ignore[arg-type]
    return names <= loaded_names or names >= loaded_names


def has_same_fields(origin: Origin, value: Any) -> bool:
    """Like `has_same_kind`, for a value in any place. A dict there may be of an unrelated type."""
    if type(value) is type(origin.instance) is not dict:
        return True
    fields = [field for field in origin.node.fields if get_field(origin.instance, field.name) is not MISSING]
    return has_same_kind(origin, value) and all(_field_of(value, field) is not MISSING for field in fields)


def may_be_same(origin: Origin, value: Any) -> bool:
    """Returns False if a value has another ID, or none of the strings that could identify the loaded object."""
    if (loaded_ids := ids(origin, origin.instance)) and (new_ids := ids(origin, value)):
        return loaded_ids == new_ids
    for field in origin.node.fields:
        old, new = get_field(origin.instance, field.name), _field_of(value, field)
        if is_id(field.name) and old is not None and _content_of(field, old) != _content_of(field, new):
            return False
    return not has_other_strings(origin, value)


def has_other_strings(origin: Origin, value: Any) -> bool:
    """Returns whether the loaded object has strings besides its ID that could identify it, and all of them differ."""
    equal_strings = []
    for field in origin.node.fields:
        old = None if _is_own_id(field) else get_field(origin.instance, field.name)
        if type(old) is str and old and not _is_literal(field, old) and old != default_of_field(field):
            equal_strings.append(old == _field_of(value, field))
    return bool(equal_strings) and not any(equal_strings)


def _is_own_id(field: Any) -> bool:
    """Several objects may have the same `key` or `owner_id`."""
    return field.name in ID_FIELDS and field.name != "key"


def ids(origin: Origin, value: Any) -> list[Hashable]:
    """Returns the object's own ID, if it has one."""
    for field in origin.node.fields:
        if _is_own_id(field):
            identifier = _field_of(value, field)
            return [] if identifier is None or identifier is MISSING else [_content_of(field, identifier)]
    return []


def _content_of(field: Any, member: Any) -> Hashable:
    return content_key(field.type, member, is_stored=type(member) is str)  # a dump may have a UUID as text


def contents(origin: Origin, value: Any) -> list[Hashable]:
    """Returns the declared fields. A dict may have them as the attributes do, or as they are stored."""
    forms = (False, True) if isinstance(value, dict) and value is not origin.instance else (False,)
    return [*{content_key(origin.node, value, is_stored=is_stored, keeps_order=True): None for is_stored in forms}]


def strings(origin: Origin, value: Any) -> list[Hashable]:
    """Returns the declared fields that hold text."""
    fields = [field for field in origin.node.fields if isinstance(resolve_type(field.type, ""), inspect.StrType)]
    return [tuple(_content_of(field, _field_of(value, field)) for field in fields)]


def shared_values(origin: Origin, value: Any) -> list[Hashable]:
    """Returns the identities of the members that a copy shares with the loaded object."""
    identities: list[Hashable] = []
    for field in origin.node.fields:
        member = get_field(value, field.name)
        if value is not origin.instance or _is_decoded(field, member, origin.stored.get(field.encode_name, MISSING)):
            identities.append((field.name, id(member)))
    return identities


def identities(origin: Origin, value: Any) -> list[Hashable]:
    """Returns what identifies the loaded object itself, or a copy of it."""
    return [id(value), *shared_values(origin, value)]


def _is_decoded(field: Any, member: Any, stored: Any) -> bool:
    """Returns whether a value was created by the load. Defaults, literals and single characters are shared."""
    if type(member) is str:
        return len(member) > 1 and member == stored and not _is_literal(field, member)
    if not isinstance(stored, (dict, *COLLECTION_TYPES)):
        return False
    if isinstance(member, tuple | frozenset):
        return bool(member)
    cls: Any = type(member)
    return cls in (dict, list, set) or _stored_names(cls) is not None


def _is_literal(field: Any, text: str) -> bool:
    return isinstance(resolve_type(field.type, text), inspect.LiteralType)
