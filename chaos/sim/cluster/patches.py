"""Temporarily replaces attributes of the product, to plant bugs, inject faults and scale down sizes."""

from types import TracebackType
from typing import Any, Final

_MISSING: Final = object()


class Patches:
    """A context manager that undoes its patches on exit, newest first."""

    def __init__(self) -> None:
        self._originals: list[tuple[Any, str, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Replaces `owner.name`, which must exist, and returns its previous value."""
        previous_value = getattr(owner, name)
        own_value = owner.__dict__.get(name, _MISSING)  # missing if the attribute is inherited
        self._originals.append((owner, name, own_value))
        setattr(owner, name, value)
        return previous_value

    def __enter__(self) -> Patches:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._originals:
            owner, name, own_value = self._originals.pop()
            if own_value is _MISSING:
                delattr(owner, name)
            else:
                setattr(owner, name, own_value)
