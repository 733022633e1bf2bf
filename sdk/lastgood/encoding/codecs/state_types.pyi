# The types in the signatures of `load`, `get` and `change`. This module exists only for type checkers.
from collections.abc import Awaitable, Callable
from typing import TypeVar

from lastgood.encoding.codecs.structs import Codec

State = TypeVar("State")
Default = TypeVar("Default")

type StateType[State] = type[State] | Codec[State]

# The function of `change` returns None or its argument.
type BlockingEdit[State] = Callable[[State], State | None]
type AsyncEdit[State] = Callable[[State], State | Awaitable[State | None] | None]
