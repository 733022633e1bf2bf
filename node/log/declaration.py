"""Declares the properties of log operations, beside their fields in commands.py.

The leader and the state machine look these properties up with `declaration_of`, so no other module lists operations.
docs/internals/architecture.md explains how to add one.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, TypedDict, Unpack


class Touches(Enum):
    """The spaces whose version or state an operation may change."""

    OWN_SPACES = auto()  # Its field `space`, or its parts. If it has neither, it may change any space.
    LISTED_SPACES = auto()  # Those in its field `spaces`. If that is None, it may change any space.
    SPACES_OF_UPDATE = auto()  # Those that the update in its field `update` covers.
    NOTHING = auto()


@dataclass(frozen=True)
class Declaration:
    """The properties of one type of operation."""

    level: int  # The lowest feature level at which it may enter the log. Older releases cannot decode it.
    feature: str  # What the error message calls it if the cluster is below that level.
    result: type | None = None  # What apply returns on success. An operation with an `ident` must declare this.
    touches: Touches = Touches.OWN_SPACES
    begins_batch: bool = False  # The leader puts no other operation before it in its entry.
    ends_batch: bool = False  # The leader puts no other operation after it in its entry.
    is_internal: bool = False  # It does not count as a request of a client.
    is_skippable: bool = True  # `lastgood skip` may skip its entry.
    header_flag: int = 0  # If set, it is the only operation of its command, whose header has this flag.


class InheritedProperties(TypedDict, total=False):
    """The fields of `Declaration` that a subclass inherits unless it overrides them."""

    result: type
    touches: Touches
    begins_batch: bool
    ends_batch: bool
    is_internal: bool
    is_skippable: bool
    header_flag: int


DECLARATIONS: Final[dict[type, Declaration]] = {}


def log_operation[T](
    *, level: int, feature: str = "this request", **properties: Unpack[InheritedProperties]
) -> Callable[[type[T]], type[T]]:
    """Declares a log operation. A subclass inherits everything except `level` and `feature`."""

    def declare(operation_type: type[T]) -> type[T]:
        inherited = DECLARATIONS.get(operation_type.__bases__[0], Declaration(level, feature))
        declaration = replace(inherited, level=level, feature=feature, **properties)
        if declaration.result is None and hasattr(operation_type, "ident"):
            raise TypeError(f"{operation_type.__name__} has an `ident`, so it must declare the result of a retry")
        DECLARATIONS[operation_type] = declaration
        return operation_type

    return declare


def require_declarations(operation_types: Iterable[type]) -> None:
    """Raises TypeError unless each of these operations has a declaration of its own."""
    for operation_type in operation_types:
        if operation_type not in DECLARATIONS:
            raise TypeError(f"{operation_type.__name__} has no feature level: declare it with @log_operation(level=…)")
