"""Copies of a state within a process, which keep what a memento loses: shared objects, and excluded fields."""

from __future__ import annotations

import copy
from collections import Counter, deque
from collections.abc import Collection
from gc import get_referents, is_tracked
from itertools import compress, count
from operator import length_hint
from types import NoneType
from typing import Any, Final

import msgspec

from lastgood.memento.mirrors import fields_of, has_fields
from lastgood.memento.structs import Codec

ATOMS: Final = frozenset({NoneType, bool, int, float, str, bytes})
ROWS: Final = frozenset({list, tuple, set})
CONTAINERS: Final = ROWS | {dict, bytearray}
HOLDERS: Final = (dict, list, tuple, set, deque)
INDEX_DEPTH_MAX: Final = 4  # of an excluded field that refers to saved objects


def excluded_by(codec: Codec[Any]) -> Collection[str]:
    return getattr(codec, "_excluded", ())


def shared_in(state: Any, *, is_simple: bool = False) -> set[int]:
    """Returns the ids of the objects that are in two places of a state, and can change. `is_simple`: it has only dicts,
    lists and atoms, so the garbage collector knows which dicts need no look."""
    return _containers(state, is_simple)[1]


def _containers(state: Any, is_simple: bool = False) -> tuple[list[Any], set[int]]:
    """Returns the containers and objects of a state, and `shared_in`. Looks at a whole level at a time, for speed."""
    found, ids, shared, level = [], set[int](), set[int](), [state]
    while level:
        every = set(map(type, level))
        if not (kinds := {kind for kind in every if kind in CONTAINERS or has_fields(kind)}):
            break
        level = level if kinds == every else list(compress(level, map(kinds.__contains__, map(type, level))))
        tuples = [one for one in level if type(one) is tuple] if tuple in kinds else []
        level = [one for one in level if type(one) is not tuple] if tuples else level
        if not ids.isdisjoint(new := set(map(id, level))) or len(new) < len(level):
            shared |= (ids & new) | {one for one, times in Counter(map(id, level)).items() if times > 1}
            level = list({id(one): one for one in level if id(one) not in ids}.values())
        ids |= new
        found += level + tuples
        level = get_referents(*(filter(is_tracked, level) if is_simple else level), *tuples)
    return found, shared


class Copier:
    """Completes one copy that `codec` has decoded, by the state from which `source` made the memento."""

    def __init__(self, source: Codec[Any], codec: Codec[Any]) -> None:
        self._excluded = set(excluded_by(source)).intersection(excluded_by(codec))
        self._renamed: dict[str, dict[str, str]] = getattr(getattr(codec, "_renames", None), "of", {})
        self._made: dict[int, Any] = {}
        self._shared: set[int] | None = None
        self._fields: dict[type, dict[str, Any]] = {}
        self._left_out: list[tuple[str, Any, Any]] = []
        self._carried: list[tuple[str, Any]] = []
        self.reset: set[str] = set()
        """Excluded fields that are not carried, because their objects belong to the old code and the old state."""

    def _of(self, kind: type) -> dict[str, Any]:
        """Returns the fields of a class by name."""
        if kind not in self._fields:
            self._fields[kind] = {field.name: field for field in fields_of(kind)} if has_fields(kind) else {}
        return self._fields[kind]

    def complete(self, old: Any, new: Any, replaced: str | None, *, is_simple: bool = False) -> Any:
        """Returns the copy `new` of `old`, linked. `replaced`: see `_carry`; None leaves out the excluded fields."""
        carries = replaced is not None and bool(self._excluded)
        shared = set() if carries else shared_in(old, is_simple=is_simple)
        self._shared = shared if is_simple else None
        new = self.link(old, new) if carries or shared else new
        if replaced is not None:
            self._carry(replaced)
        return new

    def link(self, old: Any, new: Any) -> Any:
        """Returns the copy `new` of `old`, in which one object is one object again."""
        if id(old) in self._made:
            return self._made[id(old)] if type(self._made[id(old)]) is type(new) else new
        self._made[id(old)], kind = new, type(old)
        if kind is dict and type(new) is dict:
            # Keys such as the members of an enum are equal only within one version.
            keys = list(new if len(old) == len(new) and old.keys() != new.keys() else old)
            for key, inner in compress(zip(keys, old.values(), strict=True), self._matter(old.values())):
                if key in new:
                    new[key] = self.link(inner, new[key])
        elif kind in (list, tuple) and type(new) in (list, tuple) and len(old) == len(new):
            items = new if type(new) is list else list(new)  # what `__post_init__` has made may refer to the list
            for at in compress(count(), self._matter(old)):
                items[at] = self.link(old[at], new[at])
            self._made[id(old)] = new = items if items is new else tuple(items)
        elif self._of(kind) and self._of(type(new)):
            renamed = self._renamed.get(type(new).__name__, {})
            for name in self._of(kind):
                inner = getattr(old, name, None)
                if self._excluded and (label := f"{kind.__name__}.{name}") in self._excluded:
                    self._left_out.append((label, inner, new))
                elif type(inner) not in ATOMS and hasattr(new, name := renamed.get(name, name)):
                    set_field(new, name, self.link(inner, getattr(new, name)))
        return new

    def _matter(self, values: Collection[Any]) -> list[bool]:
        """Tells of each value whether it may be, or hold, an object that is in two places."""
        if (shared := self._shared) is None:
            return [type(one) not in ATOMS for one in values]
        return [is_tracked(one) or id(one) in shared for one in values]

    def _carry(self, replaced: str) -> None:
        """Gives the linked copy the very values of the excluded fields. It keeps data that its class has just computed,
        and its own objects for those of the module `replaced`."""
        linked = {old: id(new) for old, new in self._made.items() if type(new) in (dict, list) or self._of(type(new))}
        olds, news = set(linked), set(linked.values())
        for label, value, owner in self._left_out:
            name = label.partition(".")[2]
            fresh = getattr(owner, name, None)
            is_replaced = f"{getattr(value, '__module__', '')}.".startswith(f"{replaced}.")
            if fresh is not None:
                is_computed = fresh if type(fresh) in ATOMS else length_hint(fresh) or _leads_to(fresh, news)
                if is_replaced or (is_computed and fresh is not self._of(type(owner))[name].default):
                    continue
            if is_replaced and id(value) not in olds and _leads_to(value, olds):
                self.reset.add(label)
                continue
            set_field(owner, name, value := self._moved(value, INDEX_DEPTH_MAX))
            if type(value) not in ATOMS:
                self._carried.append((label, value))

    def _moved(self, value: Any, depth: int) -> Any:
        """Returns the value itself, or, if it refers to objects of the state, one that refers to their copies."""
        kind = type(value)
        if id(value) in self._made or not depth or not (kind in ROWS or kind is deque or isinstance(value, dict)):
            return self._made.get(id(value), value)
        old = list(value.values() if isinstance(value, dict) else value)
        new = [self._moved(one, depth - 1) for one in old]
        if all(one is other for one, other in zip(old, new, strict=True)):
            return value
        if isinstance(value, dict):
            moved: Any = copy.copy(value)
            for key, inner in zip(value, new, strict=True):
                moved[key] = inner
        else:
            moved = deque(new, value.maxlen) if kind is deque else kind(new)
        self._made[id(value)] = moved
        return moved

    def missing_in(self, state: Any) -> list[str]:
        """Returns the carried fields whose values a state lacks."""
        there = set(map(id, get_referents(*_containers(state)[0]))) if self._carried else set()
        return sorted({label for label, value in self._carried if id(value) not in there})


def _leads_to(value: Any, ids: set[int]) -> bool:
    """Tells whether an object has one of these objects in its attributes, or in containers there."""
    level = [value]
    for _ in range(INDEX_DEPTH_MAX + 1):
        if not ids.isdisjoint(map(id, level := get_referents(*level))):
            return True
        level = [one for one in level if isinstance(one, HOLDERS)]
    return False


def cloned(state: Any, codec: Codec[Any]) -> Any:
    """Copies a state that can't be packed. Excluded fields, and values that can't be copied, are shared."""
    excluded, made = excluded_by(codec), dict[int, Any]()
    for one in _containers(state)[0]:
        for owner, _, name in (label.partition(".") for label in excluded):
            if owner == type(one).__name__ and not has_fields(type(value := getattr(one, name, None))):
                made[id(value)] = value
        for inner in get_referents(one):
            if type(inner) not in ATOMS and type(inner) not in CONTAINERS and not has_fields(type(inner)):
                try:
                    copy.deepcopy(inner, made)
                except (TypeError, copy.Error):
                    made[id(inner)] = inner
    return copy.deepcopy(state, made)


def set_field(owner: Any, name: str, value: Any) -> None:
    """Sets a field, also of a frozen class."""
    (msgspec.structs.force_setattr if isinstance(owner, msgspec.Struct) else object.__setattr__)(owner, name, value)
