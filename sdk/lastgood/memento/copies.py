"""Copies a state within a process, and preserves what a memento loses: shared references and excluded fields."""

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

SCALAR_TYPES: Final = frozenset({NoneType, bool, int, float, str, bytes})
COLLECTION_TYPES: Final = frozenset({list, tuple, set})
CONTAINERS: Final = COLLECTION_TYPES | {dict, bytearray}
SEARCHED_CONTAINERS: Final = (dict, list, tuple, set, deque)
REFERENCE_DEPTH_MAX: Final = 4  # of an excluded field that refers to saved objects


def excluded_by(codec: Codec[Any]) -> Collection[str]:
    return getattr(codec, "_excluded", ())


def shared_in(state: Any, *, is_simple: bool = False) -> set[int]:
    """Returns the ids of the objects that are in two places of a state, and can change. `is_simple`: it has only dicts,
    lists and atoms, so the garbage collector knows which dicts need no look."""
    return _walk_containers(state, is_simple)[1]


def _walk_containers(state: Any, is_simple: bool = False) -> tuple[list[Any], set[int]]:
    """Returns the containers and objects of a state, and `shared_in`. Looks at a whole level at a time, for speed."""
    found, ids, shared, layer = [], set[int](), set[int](), [state]
    while layer:
        every = set(map(type, layer))
        if not (kinds := {cls for cls in every if cls in CONTAINERS or has_fields(cls)}):
            break
        layer = layer if kinds == every else list(compress(layer, map(kinds.__contains__, map(type, layer))))
        tuples = [item for item in layer if type(item) is tuple] if tuple in kinds else []
        layer = [item for item in layer if type(item) is not tuple] if tuples else layer
        if not ids.isdisjoint(new := set(map(id, layer))) or len(new) < len(layer):
            shared |= (ids & new) | {item for item, times in Counter(map(id, layer)).items() if times > 1}
            layer = list({id(item): item for item in layer if id(item) not in ids}.values())
        ids |= new
        found += layer + tuples
        layer = get_referents(*(filter(is_tracked, layer) if is_simple else layer), *tuples)
    return found, shared


class Copier:
    """Restores shared references and excluded fields in one copy of a state.

    The copy was packed by `source_codec` and unpacked by `codec`. In all methods, `old` is a part of the original
    state, and `new` is the corresponding part of the copy.
    """

    def __init__(self, source_codec: Codec[Any], codec: Codec[Any]) -> None:
        self._excluded = set(excluded_by(source_codec)).intersection(excluded_by(codec))
        self._renamed: dict[str, dict[str, str]] = getattr(getattr(codec, "_renames", None), "new_names_by_class", {})
        self._copies_by_id: dict[int, Any] = {}
        self._shared_ids: set[int] | None = None
        self._fields: dict[type, dict[str, Any]] = {}
        self._excluded_fields: list[tuple[str, Any, Any]] = []
        self._carried_values: list[tuple[str, Any]] = []
        self.reset: set[str] = set()
        """Excluded fields that are not carried, because their objects belong to the old code and the old state."""

    def _fields_by_name(self, cls: type) -> dict[str, Any]:
        """Returns the fields of a class by name."""
        if cls not in self._fields:
            self._fields[cls] = {field.name: field for field in fields_of(cls)} if has_fields(cls) else {}
        return self._fields[cls]

    def complete(self, old: Any, new: Any, replaced_module: str | None, *, is_simple: bool = False) -> Any:
        """Returns the copy `new` of `old`, linked. `replaced`: see `_carry_excluded_fields`; None leaves out the excluded fields."""
        carries = replaced_module is not None and bool(self._excluded)
        shared = set() if carries else shared_in(old, is_simple=is_simple)
        self._shared_ids = shared if is_simple else None
        new = self.restore_sharing(old, new) if carries or shared else new
        if replaced_module is not None:
            self._carry_excluded_fields(replaced_module)
        return new

    def restore_sharing(self, old: Any, new: Any) -> Any:
        """Returns the copy `new` of `old`, in which one object is one object again."""
        if id(old) in self._copies_by_id:
            return self._copies_by_id[id(old)] if type(self._copies_by_id[id(old)]) is type(new) else new
        self._copies_by_id[id(old)], cls = new, type(old)
        if cls is dict and type(new) is dict:
            # Keys such as the members of an enum are equal only within one version.
            keys = list(new if len(old) == len(new) and old.keys() != new.keys() else old)
            for key, child in compress(zip(keys, old.values(), strict=True), self._may_be_shared(old.values())):
                if key in new:
                    new[key] = self.restore_sharing(child, new[key])
        elif cls in (list, tuple) and type(new) in (list, tuple) and len(old) == len(new):
            items = new if type(new) is list else list(new)  # what `__post_init__` has made may refer to the list
            for index in compress(count(), self._may_be_shared(old)):
                items[index] = self.restore_sharing(old[index], new[index])
            self._copies_by_id[id(old)] = new = items if items is new else tuple(items)
        elif self._fields_by_name(cls) and self._fields_by_name(type(new)):
            new_names = self._renamed.get(type(new).__name__, {})
            for name in self._fields_by_name(cls):
                child = getattr(old, name, None)
                if self._excluded and (qualified_name := f"{cls.__name__}.{name}") in self._excluded:
                    self._excluded_fields.append((qualified_name, child, new))
                elif type(child) not in SCALAR_TYPES and hasattr(new, name := new_names.get(name, name)):
                    set_field(new, name, self.restore_sharing(child, getattr(new, name)))
        return new

    def _may_be_shared(self, values: Collection[Any]) -> list[bool]:
        """Returns, for each value, whether it may be or contain a shared object."""
        if (shared_ids := self._shared_ids) is None:
            return [type(value) not in SCALAR_TYPES for value in values]
        return [is_tracked(value) or id(value) in shared_ids for value in values]

    def _carry_excluded_fields(self, replaced_module: str) -> None:
        """Gives the linked copy the very values of the excluded fields. It keeps data that its class has just computed,
        and its own objects for those of the module `replaced`."""
        linked = {
            old: id(new)
            for old, new in self._copies_by_id.items()
            if type(new) in (dict, list) or self._fields_by_name(type(new))
        }
        olds, news = set(linked), set(linked.values())
        for qualified_name, value, owner in self._excluded_fields:
            name = qualified_name.partition(".")[2]
            fresh = getattr(owner, name, None)
            is_replaced = f"{getattr(value, '__module__', '')}.".startswith(f"{replaced_module}.")
            if fresh is not None:
                is_computed = (
                    fresh if type(fresh) in SCALAR_TYPES else length_hint(fresh) or _refers_to_any(fresh, news)
                )
                if is_replaced or (is_computed and fresh is not self._fields_by_name(type(owner))[name].default):
                    continue
            if is_replaced and id(value) not in olds and _refers_to_any(value, olds):
                self.reset.add(qualified_name)
                continue
            set_field(owner, name, value := self._redirect_to_copies(value, REFERENCE_DEPTH_MAX))
            if type(value) not in SCALAR_TYPES:
                self._carried_values.append((qualified_name, value))

    def _redirect_to_copies(self, value: Any, remaining_depth: int) -> Any:
        """Returns the value itself, or, if it refers to objects of the state, one that refers to their copies."""
        cls = type(value)
        if (
            id(value) in self._copies_by_id
            or not remaining_depth
            or not (cls in COLLECTION_TYPES or cls is deque or isinstance(value, dict))
        ):
            return self._copies_by_id.get(id(value), value)
        old_items = list(value.values() if isinstance(value, dict) else value)
        new_items = [self._redirect_to_copies(item, remaining_depth - 1) for item in old_items]
        if all(item is new_item for item, new_item in zip(old_items, new_items, strict=True)):
            return value
        if isinstance(value, dict):
            new_container: Any = copy.copy(value)
            for key, child in zip(value, new_items, strict=True):
                new_container[key] = child
        else:
            new_container = deque(new_items, value.maxlen) if cls is deque else cls(new_items)
        self._copies_by_id[id(value)] = new_container
        return new_container

    def missing_in(self, state: Any) -> list[str]:
        """Returns the carried fields whose values a state lacks."""
        there = set(map(id, get_referents(*_walk_containers(state)[0]))) if self._carried_values else set()
        return sorted({qualified_name for qualified_name, value in self._carried_values if id(value) not in there})


def _refers_to_any(value: Any, ids: set[int]) -> bool:
    """Returns whether an object refers to one of `ids`, directly or through containers in its attributes."""
    layer = [value]
    for _ in range(REFERENCE_DEPTH_MAX + 1):
        if not ids.isdisjoint(map(id, layer := get_referents(*layer))):
            return True
        layer = [item for item in layer if isinstance(item, SEARCHED_CONTAINERS)]
    return False


def cloned(state: Any, codec: Codec[Any]) -> Any:
    """Copies a state that can't be packed. Excluded fields, and values that can't be copied, are shared."""
    excluded, memo = excluded_by(codec), dict[int, Any]()
    for container in _walk_containers(state)[0]:
        for owner, _, name in (qualified_name.partition(".") for qualified_name in excluded):
            if owner == type(container).__name__ and not has_fields(type(value := getattr(container, name, None))):
                memo[id(value)] = value
        for child in get_referents(container):
            if type(child) not in SCALAR_TYPES and type(child) not in CONTAINERS and not has_fields(type(child)):
                try:
                    copy.deepcopy(child, memo)
                except (TypeError, copy.Error):
                    memo[id(child)] = child
    return copy.deepcopy(state, memo)


def set_field(owner: Any, name: str, value: Any) -> None:
    """Sets a field, also of a frozen class."""
    (msgspec.structs.force_setattr if isinstance(owner, msgspec.Struct) else object.__setattr__)(owner, name, value)
