"""Keeps a warning about a recurring situation from being logged on every request."""

from collections.abc import Hashable
from typing import Final

KEYS_MAX: Final = 4_096  # at this limit all keys are forgotten, so their warnings are logged again
seen_keys: Final = set[tuple[Hashable, ...]]()


def is_first_time(topic: str, cls: type = object, field: Hashable = None) -> bool:
    """Returns True once per process for each combination of arguments."""
    key = topic, cls.__module__, cls.__qualname__, field  # a hot update must be able to free the class itself
    if key in seen_keys:
        return False
    if len(seen_keys) >= KEYS_MAX:
        seen_keys.clear()
    seen_keys.add(key)
    return True
