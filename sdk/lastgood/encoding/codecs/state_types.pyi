# The types in the signatures of `load`, `get` and `change`. This module exists only for type checkers.
from collections.abc import Awaitable, Callable
from types import UnionType
from typing import TypeAliasType, TypeVar, _SpecialForm

from lastgood.encoding.codecs.structs import Codec

State = TypeVar("State")
Default = TypeVar("Default")

type StateType[State] = type[State] | Codec[State]
# Type checkers cannot derive a result type from these, such as `A | B`. A class is deliberately not among them, so that
# a function for the wrong class matches no overload.
type TypeExpression = UnionType | _SpecialForm | TypeAliasType

# The function of `change` returns None or its argument.
type BlockingEdit[State] = Callable[[State], State | None]
type AsyncEdit[State] = Callable[[State], State | Awaitable[State | None] | None]
