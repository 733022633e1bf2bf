"""Implements excluded fields: an object is saved through a generated *mirror* class that lacks them.

A class without excluded fields, including those of nested types, is its own mirror and needs no conversion.
"""

import dataclasses
import typing
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final, Union

import msgspec

from lastgood.encoding.classes.declarations import annotations_of, class_of, field_types, resolve_alias
from lastgood.encoding.classes.pydantic_dataclasses import default_of, is_field_info
from lastgood.encoding.frame import Unsavable

Converter = Callable[[Any], Any]
SEQUENCES: Final = (list, tuple, set, frozenset)
# The class in which `__struct_defaults__` wraps a default factory.
_FACTORY: Final = type(msgspec.defstruct("S", [("f", Any, msgspec.field(default_factory=list))]).__struct_defaults__[0])


@dataclasses.dataclass(frozen=True)
class Mirror:
    """The type that is saved in place of a declared type, with converters. These are None if the types are the same."""

    saved_type: Any
    to_mirror: Converter | None = None
    from_mirror: Converter | None = None


class MirrorBuilder:
    """Builds the mirrors for one codec. `excluded` contains field names such as `Player.lock`.

    Releases before 0.13.0 did not look into aliases and generic classes. `resolves_types=False` gives the types that
    they stored.
    """

    def __init__(self, excluded: Collection[str], *, resolves_types: bool = True) -> None:
        self._excluded = frozenset(excluded)
        self._resolves_types = resolves_types
        self._unfinished_classes: set[Any] = set()
        self._recursive_classes: set[Any] = set()
        self._matched_exclusions: set[str] = set()
        self._mirrors_by_class: dict[Any, Mirror] = {}

    def mirror_of(self, declared_type: Any) -> Mirror:
        """Returns the mirror of a type. Raises ValueError for an invalid exclusion, and Unsavable for an unsupported
        one.
        """
        if not self._excluded:
            return Mirror(declared_type)
        mirror = self._mirror_type(declared_type)
        unknown_names = sorted(self._excluded - self._matched_exclusions)
        if unknown_names:
            field_names = ", ".join(
                f"{cls.__name__}.{field.name}" for cls in self._mirrors_by_class for field in fields_of(class_of(cls))
            )
            raise ValueError(
                f"exclude: there is no field {', '.join(unknown_names)}; the fields are {field_names or 'none'}"
            )
        return mirror

    def originals(self) -> dict[type, type]:
        """Maps each mirror class to its original class."""
        return {mirror.saved_type: cls for cls, mirror in self._mirrors_by_class.items()}

    def _mirror_type(self, declared_type: Any) -> Mirror:
        if self._resolves_types and (resolved_type := resolve_alias(declared_type)) is not declared_type:
            mirror = self._mirror_type(resolved_type)
            return Mirror(declared_type) if mirror.to_mirror is None else mirror
        if has_fields(class_of(declared_type) if self._resolves_types else declared_type):
            return self._mirror_class(declared_type)
        origin = typing.get_origin(declared_type)
        arguments = typing.get_args(declared_type)
        if origin is None or not arguments:
            return Mirror(declared_type)
        if origin is typing.Annotated:
            mirror = self._mirror_type(arguments[0])
            return Mirror(declared_type) if mirror.to_mirror is None else mirror
        if origin is typing.Literal:
            return Mirror(declared_type)
        if origin is Union:
            return self._mirror_union(declared_type, arguments)
        mirrors = [argument if argument is Ellipsis else self._mirror_type(argument) for argument in arguments]
        if all(item is Ellipsis or item.to_mirror is None for item in mirrors):
            return Mirror(declared_type)
        return _mirror_container(declared_type, origin, mirrors)

    def _mirror_union(self, union: Any, members: tuple[Any, ...]) -> Mirror:
        if self._resolves_types and (resolved_members := tuple(map(resolve_alias, members))) != members:
            mirror = self._mirror_type(Union[resolved_members])  # noqa: UP007 - an alias may stand for another union
            return Mirror(union) if mirror.to_mirror is None else mirror
        mirrors = [self._mirror_type(member) for member in members]
        mirrored_members = [
            (member, mirror) for member, mirror in zip(members, mirrors, strict=True) if mirror.to_mirror is not None
        ]
        if not mirrored_members:
            return Mirror(union)
        for member, _ in mirrored_members:
            if not has_fields(class_of(member)) and class_of(member) not in (*SEQUENCES, dict):
                raise Unsavable(f"{union!r}: exclusions inside a union do not work for {member!r}")
        to_mirror_by_class = {class_of(member): mirror.to_mirror for member, mirror in mirrored_members}
        from_mirror_by_class = {class_of(mirror.saved_type): mirror.from_mirror for _, mirror in mirrored_members}
        saved_type: Any = Union[tuple(mirror.saved_type for mirror in mirrors)]  # noqa: UP007
        return Mirror(saved_type, _dispatch_by_class(to_mirror_by_class), _dispatch_by_class(from_mirror_by_class))

    def _mirror_class(self, declared_type: Any) -> Mirror:
        if declared_type in self._unfinished_classes:
            self._recursive_classes.add(declared_type)
        if declared_type in self._mirrors_by_class:
            return self._mirrors_by_class[declared_type]
        # This placeholder ends the recursion for a class that contains itself. If it is wrong, the class is rejected.
        mirror = self._mirrors_by_class[declared_type] = Mirror(declared_type)
        self._unfinished_classes.add(declared_type)
        cls = class_of(declared_type)
        hints = field_types(declared_type) if self._resolves_types else annotations_of(cls)
        saved_fields = []
        field_mirrors = {}
        fields = fields_of(cls)
        for field in fields:
            if f"{cls.__name__}.{field.name}" in self._excluded:
                self._matched_exclusions.add(f"{cls.__name__}.{field.name}")
                if field.init and not field.has_default:
                    raise ValueError(
                        f"exclude: {cls.__name__}.{field.name} needs a default, or nothing can be restored"
                    )
                continue
            field_mirror = self._mirror_type(hints[field.name])
            if field_mirror.to_mirror is not None:
                field_mirrors[field.name] = field_mirror
            saved_fields.append((field, field_mirror.saved_type))
        if field_mirrors or len(saved_fields) < len(fields):
            if declared_type in self._recursive_classes:
                raise Unsavable(f"{cls.__name__} contains itself: exclusions in such a class are not supported")
            mirror = _define_mirror_class(cls, saved_fields, field_mirrors)
        self._unfinished_classes.remove(declared_type)
        self._mirrors_by_class[declared_type] = mirror
        return mirror


def build_mirror(declared_type: Any, excluded: Collection[str]) -> tuple[MirrorBuilder, Mirror]:
    """Returns the mirror of a type, and its builder. Raises like `mirror_of`."""
    builder = MirrorBuilder(excluded)
    try:
        return builder, builder.mirror_of(declared_type)
    except Unsavable:
        # States of this type may be stored, if the obstacle is within an alias or a generic class.
        with suppress(ValueError, Unsavable):
            builder = MirrorBuilder(excluded, resolves_types=False)
            return builder, builder.mirror_of(declared_type)
        raise


class _Field(typing.NamedTuple):
    name: str
    saved_name: str
    init: bool
    has_default: bool
    default: Any
    factory: Any


def has_fields(cls: Any) -> bool:
    """Returns whether objects of this class are saved by their fields."""
    return isinstance(cls, type) and (dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct))


def is_model(cls: Any) -> bool:
    """Returns whether a class is a pydantic 2 model (`models.py`)."""
    # Models have a metaclass. Testing that first avoids the slow lookup of a missing attribute.
    return type(cls) is not type and hasattr(cls, "__pydantic_fields_set__")


def fields_of(cls: Any) -> list[_Field]:
    """Describes the fields of a dataclass or a Struct in a common form."""
    no_default: Any = msgspec.NODEFAULT
    if issubclass(cls, msgspec.Struct):
        # `msgspec.structs.fields` would evaluate all annotations, even those of excluded fields.
        defaults = (no_default,) * (len(cls.__struct_fields__) - len(cls.__struct_defaults__)) + cls.__struct_defaults__
        return [
            _Field(name, saved_name, True, True, no_default, default.factory)
            if isinstance(default, _FACTORY)
            else _Field(name, saved_name, True, default is not no_default, default, no_default)
            for name, saved_name, default in zip(
                cls.__struct_fields__, cls.__struct_encode_fields__, defaults, strict=True
            )
        ]
    fields = []
    for field in dataclasses.fields(cls):
        default = no_default if field.default is dataclasses.MISSING else field.default
        factory = no_default if field.default_factory is dataclasses.MISSING else field.default_factory
        is_optional_field_info = is_field_info(default) and not default.is_required()
        if is_optional_field_info and not getattr(default, "default_factory_takes_validated_data", False):
            default, factory = no_default, partial(default_of, default, {})
        has_default = default is not no_default or factory is not no_default
        fields.append(_Field(field.name, field.name, field.init, has_default, default, factory))
    return fields


def _define_mirror_class(cls: Any, saved_fields: list[tuple[_Field, Any]], field_mirrors: dict[str, Mirror]) -> Mirror:
    config = getattr(cls, "__struct_config__", None)
    fields = []
    for field, saved_type in saved_fields:
        options: dict[str, Any] = {"name": field.saved_name} if field.saved_name != field.name else {}
        if field.factory is not msgspec.NODEFAULT:
            options["default_factory"] = field.factory
        elif field.has_default:
            options["default"] = field.default
        fields.append((field.name, saved_type, msgspec.field(**options)) if options else (field.name, saved_type))
    mirror_class: Any = msgspec.defstruct(
        cls.__name__,
        fields,
        kw_only=True,
        tag_field=config.tag_field if config else None,
        tag=config.tag if config else None,
        forbid_unknown_fields=config.forbid_unknown_fields if config else False,
        omit_defaults=config.omit_defaults if config else False,
    )
    names = [field.name for field, _ in saved_fields]
    non_init_names = [field.name for field, _ in saved_fields if not field.init]

    def to_mirror(value: Any) -> Any:
        _require_type(cls, value)
        values = {name: getattr(value, name) for name in names}
        for name, field_mirror in field_mirrors.items():
            values[name] = field_mirror.to_mirror(values[name])  # type: ignore[misc]
        return mirror_class(**values)

    def from_mirror(value: Any) -> Any:
        values = {name: getattr(value, name) for name in names}
        for name, field_mirror in field_mirrors.items():
            values[name] = field_mirror.from_mirror(values[name])  # type: ignore[misc]
        return instantiate(cls, values, non_init_names)

    return Mirror(mirror_class, to_mirror, from_mirror)


def instantiate(cls: Any, values: dict[str, Any], non_init_names: list[str]) -> Any:
    """Creates an object from its field values. `non_init_names` are the fields that `__init__` does not accept."""
    non_init_values = [(name, values.pop(name)) for name in non_init_names]
    instance = cls(**values)
    for name, value in non_init_values:
        object.__setattr__(instance, name, value)
    return instance


def _dispatch_by_class(converters: dict[Any, Converter | None]) -> Converter:
    def convert(value: Any) -> Any:
        converter = converters.get(type(value))
        return value if converter is None else converter(value)

    return convert


def _mirror_container(declared_type: Any, origin: Any, mirrors: list[Any]) -> Mirror:
    saved_type = origin[tuple(mirror if mirror is Ellipsis else mirror.saved_type for mirror in mirrors)]
    item_mirror = mirrors[-1] if mirrors[-1] is not Ellipsis else mirrors[0]
    if isinstance(origin, type) and issubclass(origin, dict):
        return Mirror(saved_type, _dict_converter(item_mirror.to_mirror), _dict_converter(item_mirror.from_mirror))
    if origin in SEQUENCES and (len(mirrors) == 1 or mirrors[-1] is Ellipsis):
        return Mirror(
            saved_type, _item_converter(origin, item_mirror.to_mirror), _item_converter(origin, item_mirror.from_mirror)
        )
    raise Unsavable(f"{declared_type!r}: exclusions are supported inside list, tuple[..., ...], set and dict")


def _item_converter(origin: Any, convert: Converter) -> Converter:
    def convert_items(value: Any) -> Any:
        _require_type(origin, value)
        return origin([convert(item) for item in value])

    return convert_items


def _dict_converter(convert: Converter) -> Converter:
    def convert_values(value: Any) -> Any:
        _require_type(dict, value)
        return {key: convert(item) for key, item in value.items()}

    return convert_values


def _require_type(cls: type, value: Any) -> None:
    """Raises TypeError unless `value` has exactly the type `cls`, because it would be loaded as that type."""
    if type(value) is not cls:
        raise TypeError(f"{type(value).__name__} where {cls.__name__} was declared")
