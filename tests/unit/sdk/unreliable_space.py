"""A space whose requests can end with an unknown outcome."""

from collections.abc import Awaitable, Callable
from typing import Any

import lastgood


class Doubtful:
    """A space whose next calls of `tx` or `snapshot` leave their outcome open: applied, lost, or applied later."""

    def __init__(self, space: lastgood.Space, **fates: list[str]) -> None:
        self.space = space
        self.fates = fates
        self.late: list[Callable[[], Awaitable[Any]]] = []

    def __getattr__(self, name: str) -> Any:
        real = getattr(self.space, name)
        if name not in self.fates:
            return real

        async def call(*args: Any, **named: Any) -> Any:
            fate = self.fates[name].pop(0) if self.fates[name] else "answered"
            if fate == "answered":
                return await real(*args, **named)
            if fate == "applied":
                await real(*args, **named)
            if fate == "late":
                self.late.append(lambda: real(*args, **named))
            if fate == "refused":
                raise lastgood.NoLeader("no leader")
            raise lastgood.UnknownOutcome(fate)

        return call
