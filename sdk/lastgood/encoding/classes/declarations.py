"""Reads the types that a program has declared, and sees through aliases and generic classes."""

import types
import typing
from annotationlib import Format, get_annotations
from collections.abc import Mapping
from typing import Any


def class_of(declared_type: Any) -> Any:
    """Returns a class without its type arguments: `Page` for both `Page` and `Page[int]`."""
    return typing.get_origin(declared_type) or declared_type


def resolve_alias(declared_type: Any) -> Any:
    """Returns the type for which a `type` alias, a `NewType` or `Final[…]` stands. Any other type is unchanged."""
    origin = class_of(declared_type)
    arguments = typing.get_args(declared_type)
    if isinstance(origin, typing.TypeAliasType):
        return resolve_alias(_substitute(origin.__value__, dict(zip(origin.__type_params__, arguments, strict=False))))
    if isinstance(origin, typing.NewType):
        return resolve_alias(origin.__supertype__)
    return resolve_alias(arguments[0]) if origin is typing.Final and arguments else declared_type


def annotations_of(cls: type) -> dict[str, Any]:
    """Returns the annotations of a class. A name that does not exist at run time becomes a `ForwardRef`."""
    return typing.get_type_hints(cls, include_extras=True, format=Format.FORWARDREF)


def field_types(declared_type: Any) -> dict[str, Any]:
    """Like `annotations_of`, but with the type arguments of the class and its bases filled in."""
    cls = class_of(declared_type)
    hints = annotations_of(cls)
    own_names = get_annotations(cls, format=Format.FORWARDREF)
    for base in reversed(types.get_original_bases(cls)):
        if isinstance(class_of(base), type) and issubclass(class_of(base), typing.Generic):
            hints |= {name: hint for name, hint in field_types(base).items() if name not in own_names}
    parameters = getattr(cls, "__parameters__", ()) if hints else ()
    arguments = dict(zip(parameters, typing.get_args(declared_type), strict=False))
    return {name: _substitute(hint, arguments) for name, hint in hints.items()}


def _substitute(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    if isinstance(hint, typing.TypeVar):
        return arguments.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ()) if arguments and typing.get_args(hint) else ()
    return hint[tuple(arguments.get(parameter, parameter) for parameter in parameters)] if parameters else hint


def explain_recursive_alias(declared_type: Any) -> str | None:
    """Returns an error message if a type contains an alias that contains itself, which msgspec cannot analyse."""
    pending: list[tuple[Any, tuple[Any, ...]]] = [(declared_type, ())]
    visited_classes = set()
    while pending:
        hint, enclosing_aliases = pending.pop()
        origin = class_of(hint)
        pending += [(argument, enclosing_aliases) for argument in typing.get_args(hint)]
        if isinstance(origin, typing.TypeAliasType):
            if origin in enclosing_aliases:
                return (
                    f"the type alias {origin.__name__} contains itself, which is not supported: "
                    "declare Any in its place"
                )
            pending.append((origin.__value__, (*enclosing_aliases, origin)))
        elif isinstance(origin, type) and origin not in visited_classes:
            visited_classes.add(origin)
            # A class ends the recursion for msgspec. It never looks into a pydantic model.
            if not hasattr(origin, "__pydantic_fields_set__"):
                pending += [(field_type, ()) for field_type in annotations_of(origin).values()]
    return None
