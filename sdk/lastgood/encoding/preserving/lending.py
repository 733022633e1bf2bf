"""Lends the origins of a loaded state to a value that shares no objects with it, such as the result of `asdict`.

Members correspond by field name or key. Items of lists and sets correspond only if they are equal, because a position
does not show whether an item was modified or replaced.
"""

from collections import defaultdict, deque
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec

from lastgood.encoding.classes.defaults import COLLECTION_TYPES
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.frame import Unsavable
from lastgood.encoding.preserving.origins import SCALAR_TYPES, Origins, Path, path_text
from lastgood.encoding.preserving.rebuilding import field_names


def lend_origins(origins: Origins, old: Any, new: Any, path: Path) -> None:
    """Moves the origins of `old` and its members to `new`. Raises Unsavable if undeclared fields would be lost."""
    if old is new or type(old) in SCALAR_TYPES or id(new) in origins.objects:
        return
    old_members, new_members = _members(old), _members(new)
    if old_members is not None and new_members is not None:
        if (origin := origins.objects.pop(id(old), None)) is not None:
            stored_forms = origin.stored_forms if type(new) is type(old) else {}
            origins.objects[id(new)] = replace(origin, instance=new, stored_forms=stored_forms)
        if len(origins.objects) > (origin is not None) or origins.json_values:
            for name in old_members.keys() & new_members.keys():
                lend_origins(origins, old_members[name], new_members[name], (*path, name))
    elif isinstance(old, COLLECTION_TYPES) and isinstance(new, COLLECTION_TYPES):
        _lend_to_items(origins, old, new, path)
    elif id(old) in origins.json_values and old == new:
        origins.json_values[id(new)] = new, origins.json_values[id(old)][1]
    elif (new is not None or len(path) == 1) and _has_undeclared(origins, old):
        _refuse(path, f"a {type(new).__name__} cannot hold them")


def _lend_to_items(origins: Origins, old: Any, new: Any, path: Path) -> None:
    unmatched = defaultdict[Hashable, deque[Any]](deque)
    for item in old:
        unmatched[_content(item)].append(item)
    has_other_items = False
    for index, item in enumerate(new):
        if equal_items := unmatched[_content(item)]:
            lend_origins(origins, equal_items.popleft(), item, (*path, index))
        else:
            has_other_items = True
    if has_other_items and any(_has_undeclared(origins, item) for items in unmatched.values() for item in items):
        _refuse(path, "it is unclear which item they belong to")


def _refuse(path: Path, reason: str) -> None:
    raise Unsavable(
        f"{path_text(path)} has stored fields that the loaded class does not declare, and {reason}; nothing was saved. "
        "Modify the object that load() returns, or drop the fields with put()",
        path=path_text(path),
    )


def _members(value: Any) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        return value
    cls: Any = type(value)
    if (names := field_names(cls)) is not None:
        return {name: getattr(value, name) for name, _ in names if hasattr(value, name)}
    return vars(value) if is_model(cls) else None


def _has_undeclared(origins: Origins, value: Any) -> bool:
    if id(value) in origins.objects and origins.objects[id(value)].undeclared:
        return True
    members = value if isinstance(value, COLLECTION_TYPES) else (_members(value) or {}).values()
    return any(_has_undeclared(origins, member) for member in members)


def _content(value: Any) -> Any:
    """Returns a key that is the same for an object and for its conversion to plain values."""
    if type(value) in SCALAR_TYPES:
        return value
    if (members := _members(value)) is not None:
        return frozenset((name, _content(member)) for name, member in members.items())
    if isinstance(value, COLLECTION_TYPES):
        return (frozenset if isinstance(value, set | frozenset) else tuple)(map(_content, value))
    with suppress(TypeError):
        return _content(plain) if isinstance(plain := msgspec.to_builtins(value), dict | list) else plain
    return repr(value)
