"""Excluded fields: a class is saved through a mirror class that lacks them.

A class that has no excluded fields, neither itself nor in the types of its fields, is its own mirror and costs nothing.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Callable, Collection
from typing import Any, Final, Union

import msgspec

from lastgood.memento.frame import Unsavable

Change = Callable[[Any], Any]
SEQUENCES: Final = (list, tuple, set, frozenset)


@dataclasses.dataclass(frozen=True)
class Mirror:
    """A type as it is saved, with functions to and from it. They are None if the value stays as it is."""

    kind: Any
    freeze: Change | None = None
    thaw: Change | None = None


class Mirrors:
    """Makes the mirrors for one codec. `excluded`: names such as `Player.lock`."""

    def __init__(self, excluded: Collection[str]) -> None:
        self._excluded = frozenset(excluded)
        self._used: set[str] = set()
        self._made: dict[Any, Mirror] = {}

    def of(self, kind: Any) -> Mirror:
        """Returns the mirror of a type. Raises ValueError if `excluded` names an unknown field, and Unsavable."""
        if not self._excluded:
            return Mirror(kind)
        made = self._of(kind)
        unknown = sorted(self._excluded - self._used)
        if unknown:
            there = ", ".join(f"{one.__name__}.{field.name}" for one in self._made for field in fields_of(one))
            raise ValueError(f"exclude: there is no field {', '.join(unknown)}; the fields are {there or 'none'}")
        return made

    def originals(self) -> dict[type, type]:
        """Returns the class of each mirror."""
        return {made.kind: kind for kind, made in self._made.items()}

    def _of(self, kind: Any) -> Mirror:
        if has_fields(kind):
            return self._of_class(kind)
        origin, inner = typing.get_origin(kind), typing.get_args(kind)
        if origin is None or not inner:
            return Mirror(kind)
        if origin is typing.Annotated:
            made = self._of(inner[0])
            return Mirror(kind) if made.freeze is None else made
        if origin is typing.Literal:
            return Mirror(kind)
        if origin in (Union, types.UnionType):
            return self._of_union(kind, inner)
        mirrors = [one if one is Ellipsis else self._of(one) for one in inner]
        if all(one is Ellipsis or one.freeze is None for one in mirrors):
            return Mirror(kind)
        return _container(kind, origin, mirrors)

    def _of_union(self, kind: Any, inner: tuple[Any, ...]) -> Mirror:
        mirrors = [self._of(one) for one in inner]
        changed = [(one, made) for one, made in zip(inner, mirrors, strict=True) if made.freeze is not None]
        if not changed:
            return Mirror(kind)
        for one, _ in changed:
            if not has_fields(one):
                raise Unsavable(f"{kind!r}: exclusions inside a union work for its classes, not for {one!r}")
        there = {one: made.freeze for one, made in changed}
        back = {made.kind: made.thaw for _, made in changed}
        return Mirror(Union[tuple(made.kind for made in mirrors)], _by_class(there), _by_class(back))  # noqa: UP007

    def _of_class(self, kind: Any) -> Mirror:
        if kind in self._made:
            return self._made[kind]
        self._made[kind] = made = Mirror(kind)  # found by a class that contains itself; refused below if it is wrong
        hints = typing.get_type_hints(kind, include_extras=True)
        kept, changes, fields = [], {}, fields_of(kind)
        for field in fields:
            if f"{kind.__name__}.{field.name}" in self._excluded:
                self._used.add(f"{kind.__name__}.{field.name}")
                if field.init and not field.has_default:
                    raise ValueError(
                        f"exclude: {kind.__name__}.{field.name} needs a default, or nothing can be restored"
                    )
                continue
            inner = self._of(hints[field.name])
            if inner.freeze is not None:
                changes[field.name] = inner
            kept.append((field, inner.kind))
        if changes or len(kept) < len(fields):
            if _mentions(hints, kind):
                raise Unsavable(f"{kind.__name__} contains itself: exclusions in such a class are not supported")
            made = _mirror_class(kind, kept, changes)
        self._made[kind] = made
        return made


class _Field(typing.NamedTuple):
    name: str
    saved_name: str
    init: bool
    has_default: bool
    default: Any
    factory: Any


def has_fields(kind: Any) -> bool:
    """Tells whether objects of this class are saved by their fields."""
    return isinstance(kind, type) and (dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct))


def fields_of(kind: Any) -> list[_Field]:
    nothing: Any = msgspec.NODEFAULT
    if issubclass(kind, msgspec.Struct):
        return [
            _Field(one.name, one.encode_name, True, not one.required, one.default, one.default_factory)
            for one in msgspec.structs.fields(kind)
        ]
    found = []
    for one in dataclasses.fields(kind):
        default = nothing if one.default is dataclasses.MISSING else one.default
        factory = nothing if one.default_factory is dataclasses.MISSING else one.default_factory
        known = default is not nothing or factory is not nothing
        found.append(_Field(one.name, one.name, one.init, known, default, factory))
    return found


def _mentions(hints: dict[str, Any], kind: Any) -> bool:
    """Tells whether a class contains itself, by way of its fields' types."""
    todo, seen = list(hints.values()), set()
    while todo:
        one = todo.pop()
        if one is kind:
            return True
        if id(one) in seen:
            continue
        seen.add(id(one))
        todo += typing.get_args(one)
        if has_fields(one):
            todo += typing.get_type_hints(one, include_extras=True).values()
    return False


def _mirror_class(kind: Any, kept: list[tuple[_Field, Any]], changes: dict[str, Mirror]) -> Mirror:
    config = getattr(kind, "__struct_config__", None)
    fields = []
    for field, saved_as in kept:
        given: dict[str, Any] = {"name": field.saved_name} if field.saved_name != field.name else {}
        if field.factory is not msgspec.NODEFAULT:
            given["default_factory"] = field.factory
        elif field.has_default:
            given["default"] = field.default
        fields.append((field.name, saved_as, msgspec.field(**given)) if given else (field.name, saved_as))
    mirror: Any = msgspec.defstruct(
        kind.__name__,
        fields,
        kw_only=True,
        tag_field=config.tag_field if config else None,
        tag=config.tag if config else None,
        forbid_unknown_fields=config.forbid_unknown_fields if config else False,
        omit_defaults=config.omit_defaults if config else False,
    )
    names = [field.name for field, _ in kept]
    late = [field.name for field, _ in kept if not field.init]

    def freeze(value: Any) -> Any:
        _must_be(kind, value)
        found = {name: getattr(value, name) for name in names}
        for name, change in changes.items():
            found[name] = change.freeze(found[name])  # type: ignore[misc]
        return mirror(**found)

    def thaw(value: Any) -> Any:
        found = {name: getattr(value, name) for name in names}
        for name, change in changes.items():
            found[name] = change.thaw(found[name])  # type: ignore[misc]
        return made_of(kind, found, late)

    return Mirror(mirror, freeze, thaw)


def made_of(kind: Any, values: dict[str, Any], late: list[str]) -> Any:
    """Makes an object from the values of its fields. `late`: those that `__init__` does not take."""
    set_later = [(name, values.pop(name)) for name in late]
    made = kind(**values)
    for name, value in set_later:
        object.__setattr__(made, name, value)
    return made


def _by_class(changes: dict[Any, Change | None]) -> Change:
    def change(value: Any) -> Any:
        one = changes.get(type(value))
        return value if one is None else one(value)

    return change


def _container(kind: Any, origin: Any, mirrors: list[Any]) -> Mirror:
    saved = origin[tuple(one if one is Ellipsis else one.kind for one in mirrors)]
    last = mirrors[-1] if mirrors[-1] is not Ellipsis else mirrors[0]
    if isinstance(origin, type) and issubclass(origin, dict):
        return Mirror(saved, _each_value(last.freeze), _each_value(last.thaw))
    if origin in SEQUENCES and (len(mirrors) == 1 or mirrors[-1] is Ellipsis):
        return Mirror(saved, _each(origin, last.freeze), _each(origin, last.thaw))
    raise Unsavable(f"{kind!r}: exclusions are supported inside list, tuple[..., ...], set and dict")


def _each(origin: Any, change: Change) -> Change:
    def each(value: Any) -> Any:
        _must_be(origin, value)
        return origin([change(one) for one in value])

    return each


def _each_value(change: Change) -> Change:
    def each(value: Any) -> Any:
        _must_be(dict, value)
        return {key: change(one) for key, one in value.items()}

    return each


def _must_be(kind: type, value: Any) -> None:
    """Raises TypeError for another type: the value would come back as `kind`."""
    if type(value) is not kind:
        raise TypeError(f"{type(value).__name__} where {kind.__name__} was declared")
