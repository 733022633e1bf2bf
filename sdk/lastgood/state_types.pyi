# The types in the signatures of `load`, `get` and `change`. This module exists only for type checkers.
from collections.abc import Awaitable, Callable
from types import UnionType
from typing import TypeAlias, TypeVar, _SpecialForm

from typing_extensions import TypeAliasType

from lastgood.memento.structs import Codec

State = TypeVar("State")
Default = TypeVar("Default")

StateType: TypeAlias = type[State] | Codec[State]
# Type checkers cannot derive a result type from these, such as `A | B`. A class is deliberately not among them, so that
# a function for the wrong class matches no overload.
TypeExpression: TypeAlias = UnionType | _SpecialForm | TypeAliasType

# The function of `change` returns None or its argument.
BlockingEdit: TypeAlias = Callable[[State], State | None]
AsyncEdit: TypeAlias = Callable[[State], State | Awaitable[State | None] | None]
