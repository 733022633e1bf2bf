"""Attributes of the product, set for a while: for planted bugs and damaged frames, never in tests of the product."""

from __future__ import annotations

from types import TracebackType
from typing import Any, Final

_MISSING: Final = object()


class Patches:
    """Context manager that undoes its patches at its end, newest first."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Sets `owner.name`, which must exist, and returns what was there."""
        before = getattr(owner, name)
        own = owner.__dict__.get(name, _MISSING)
        self._undo.append((owner, name, own))
        setattr(owner, name, value)
        return before

    def __enter__(self) -> Patches:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._undo:
            owner, name, own = self._undo.pop()
            if own is _MISSING:
                delattr(owner, name)
            else:
                setattr(owner, name, own)
