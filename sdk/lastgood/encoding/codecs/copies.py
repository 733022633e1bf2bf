"""Copies a state within a process, and preserves what serialization loses: shared references and excluded fields.

A hot swap (`lastgood.hotswap`) replaces the *old code* of a running service, and gives the new code a serialized and
decoded copy of the state. *Excluded fields* are those that the codec does not save, such as sockets. They are *carried*
over from the original. An object is *shared* if one state refers to it more than once.
"""

import copy
import threading
from collections import Counter, deque
from collections.abc import Collection
from contextlib import suppress
from gc import get_referents, is_tracked
from itertools import compress, count
from operator import length_hint
from types import FunctionType, MethodType, ModuleType, NoneType
from typing import Any, Final

import msgspec

from lastgood.encoding.classes.mirrors import fields_of, has_fields, is_model
from lastgood.encoding.codecs.structs import Codec

SCALAR_TYPES: Final = frozenset({NoneType, bool, int, float, str, bytes})
REBUILDABLE_TYPES: Final = frozenset({list, tuple, set})  # `cls(items)` creates these
STATE_CONTAINER_TYPES: Final = REBUILDABLE_TYPES | {dict, bytearray}  # traversed within a state
EXCLUDED_CONTAINER_TYPES: Final = (dict, list, tuple, set, deque)  # searched within excluded fields
LOCK_TYPES: Final = (threading.Lock, type(threading.RLock()))
REFERENCE_DEPTH_MAX: Final = 4  # how deeply an excluded field is searched for references to saved objects


def excluded_fields_of(codec: Codec[Any]) -> Collection[str]:
    return getattr(codec, "_excluded", ())


def shared_object_ids(state: Any, *, is_plain_data: bool = False) -> set[int]:
    """Returns the IDs of the mutable objects that a state refers to more than once.

    `is_plain_data` promises that the state has only dicts, lists and scalars. A dict that the garbage collector does
    not track then contains only scalars, and can be skipped.
    """
    _, shared_ids = _walk_containers(state, is_plain_data)
    return shared_ids


def _walk_containers(state: Any, is_plain_data: bool = False) -> tuple[list[Any], set[int]]:
    """Returns the containers and objects of a state, and the IDs of the shared ones.

    For speed, each iteration processes a whole layer: all values with the same nesting depth.
    """
    containers = []
    visited_ids = set[int]()
    shared_ids = set[int]()
    layer = [state]
    while layer:
        layer_types = set(map(type, layer))
        container_types = {cls for cls in layer_types if cls in STATE_CONTAINER_TYPES or has_fields(cls)}
        if not container_types:
            break
        if container_types != layer_types:
            layer = list(compress(layer, map(container_types.__contains__, map(type, layer))))
        # Tuples are immutable, so only their items can be shared in a way that matters.
        tuples = [value for value in layer if type(value) is tuple] if tuple in container_types else []
        if tuples:
            layer = [value for value in layer if type(value) is not tuple]
        layer_ids = set(map(id, layer))
        if not visited_ids.isdisjoint(layer_ids) or len(layer_ids) < len(layer):
            duplicate_ids = {value_id for value_id, occurrences in Counter(map(id, layer)).items() if occurrences > 1}
            shared_ids |= (visited_ids & layer_ids) | duplicate_ids
            layer = list({id(value): value for value in layer if id(value) not in visited_ids}.values())
        visited_ids |= layer_ids
        containers += layer + tuples
        parents = filter(is_tracked, layer) if is_plain_data else layer
        layer = get_referents(*parents, *tuples)
    return containers, shared_ids


class ReferenceRestorer:
    """Restores shared references and excluded fields in one copy of a state.

    The copy was packed by `source_codec` and unpacked by `codec`. In all methods, `old` is a part of the original
    state, and `new` is the corresponding part of the copy.
    """

    def __init__(self, source_codec: Codec[Any], codec: Codec[Any]) -> None:
        self._excluded = set(excluded_fields_of(source_codec)).intersection(excluded_fields_of(codec))
        self._new_names_by_class: dict[str, dict[str, str]] = getattr(
            getattr(codec, "_renames", None), "new_names_by_class", {}
        )
        self._copies_by_id: dict[int, Any] = {}
        self._shared_ids: set[int] | None = None
        self._fields: dict[type, dict[str, Any]] = {}
        self._excluded_fields: list[tuple[str, Any, Any]] = []  # "Class.field", original value, parent in the copy
        self._carried_values: list[tuple[str, Any]] = []
        self.names_of_reset_fields: set[str] = set()
        """Excluded fields that are not carried, because their objects belong to the old code and the old state."""

    def _fields_by_name(self, cls: type) -> dict[str, Any]:
        """Returns the fields of a class by name."""
        if cls not in self._fields:
            self._fields[cls] = {field.name: field for field in fields_of(cls)} if has_fields(cls) else {}
        return self._fields[cls]

    def restore(self, old: Any, new: Any, replaced_module: str | None, *, is_plain_data: bool = False) -> Any:
        """Returns `new` with the shared references and excluded fields of `old`.

        `replaced_module` names the module of the old code. If it is None, excluded fields are not carried over.
        """
        carries_fields = replaced_module is not None and bool(self._excluded)
        shared_ids = set() if carries_fields else shared_object_ids(old, is_plain_data=is_plain_data)
        self._shared_ids = shared_ids if is_plain_data else None
        if carries_fields or shared_ids:
            new = self.restore_sharing(old, new)
        if replaced_module is not None:
            self._carry_excluded_fields(replaced_module)
        return new

    def restore_sharing(self, old: Any, new: Any) -> Any:
        """Returns `new`, changed so that all references to one original object lead to the same copy.

        It also collects the excluded fields for `_carry_excluded_fields`.
        """
        if id(old) in self._copies_by_id:
            first_copy = self._copies_by_id[id(old)]
            return first_copy if type(first_copy) is type(new) else new
        self._copies_by_id[id(old)] = new
        cls = type(old)
        if cls is dict and type(new) is dict:
            # Keys such as enum members are equal only within one version of the code.
            matches_by_position = len(old) == len(new) and old.keys() != new.keys()
            keys = list(new if matches_by_position else old)
            for key, child in compress(zip(keys, old.values(), strict=True), self._may_be_shared(old.values())):
                if key in new:
                    new[key] = self.restore_sharing(child, new[key])
        elif cls in (list, tuple) and type(new) in (list, tuple) and len(old) == len(new):
            # A list is updated in place, because objects that `__post_init__` created may refer to it.
            items = new if type(new) is list else list(new)
            for index in compress(count(), self._may_be_shared(old)):
                items[index] = self.restore_sharing(old[index], new[index])
            if items is not new:
                new = tuple(items)
            self._copies_by_id[id(old)] = new
        elif self._fields_by_name(cls) and self._fields_by_name(type(new)):
            new_names = self._new_names_by_class.get(type(new).__name__, {})
            for name in self._fields_by_name(cls):
                child = getattr(old, name, None)
                if self._excluded and (qualified_name := f"{cls.__name__}.{name}") in self._excluded:
                    self._excluded_fields.append((qualified_name, child, new))
                elif type(child) not in SCALAR_TYPES:
                    new_name = new_names.get(name, name)
                    if hasattr(new, new_name):
                        set_field(new, new_name, self.restore_sharing(child, getattr(new, new_name)))
        return new

    def _may_be_shared(self, values: Collection[Any]) -> list[bool]:
        """Returns, for each value, whether it may be or contain a shared object."""
        if (shared_ids := self._shared_ids) is None:
            return [type(value) not in SCALAR_TYPES for value in values]
        return [is_tracked(value) or id(value) in shared_ids for value in values]

    def _carry_excluded_fields(self, replaced_module: str) -> None:
        """Assigns the original values of the excluded fields to the copy.

        There are three exceptions, in which the copy keeps its own value:

        - Its own value is not None, and the original was defined by `replaced_module`, so it would run old code.
        - Its own value is neither empty nor the default, so its class has just computed it.
        - The original was defined by `replaced_module` and refers to the old state. The field is reported as reset.
        """
        new_ids_by_old = {
            old_id: id(new)
            for old_id, new in self._copies_by_id.items()
            if type(new) in (dict, list) or self._fields_by_name(type(new))
        }
        old_ids = set(new_ids_by_old)
        new_ids = set(new_ids_by_old.values())
        for qualified_name, value, parent in self._excluded_fields:
            _, _, name = qualified_name.partition(".")
            own_value = getattr(parent, name, None)
            is_from_old_code = f"{getattr(value, '__module__', '')}.".startswith(f"{replaced_module}.")
            if own_value is not None:
                if type(own_value) in SCALAR_TYPES:
                    has_content = bool(own_value)
                else:
                    has_content = length_hint(own_value) > 0 or _refers_to_any(own_value, new_ids)
                if is_from_old_code:
                    continue
                if has_content and own_value is not self._fields_by_name(type(parent))[name].default:
                    continue
            if is_from_old_code and id(value) not in old_ids and _refers_to_any(value, old_ids):
                self.names_of_reset_fields.add(qualified_name)
                continue
            value = self._redirect_to_copies(value, REFERENCE_DEPTH_MAX)
            set_field(parent, name, value)
            if type(value) not in SCALAR_TYPES:
                self._carried_values.append((qualified_name, value))

    def _redirect_to_copies(self, value: Any, remaining_depth: int) -> Any:
        """Returns the value itself, or, if it refers to objects of the state, one that refers to their copies."""
        cls = type(value)
        is_container = cls in REBUILDABLE_TYPES or cls is deque or isinstance(value, dict)
        if id(value) in self._copies_by_id or not remaining_depth or not is_container:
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

    def lost_field_names(self, state: Any) -> list[str]:
        """Returns the names of the carried fields whose values are no longer reachable from `state`."""
        if not self._carried_values:
            return []
        containers, _ = _walk_containers(state)
        reachable_ids = set(map(id, get_referents(*containers)))
        return sorted({name for name, value in self._carried_values if id(value) not in reachable_ids})


def _refers_to_any(value: Any, ids: set[int]) -> bool:
    """Returns whether an object refers to one of `ids`, directly or through containers in its attributes."""
    layer = [value]
    for _ in range(REFERENCE_DEPTH_MAX + 1):
        layer = get_referents(*layer)
        if not ids.isdisjoint(map(id, layer)):
            return True
        layer = [item for item in layer if isinstance(item, EXCLUDED_CONTAINER_TYPES)]
    return False


def clone_state(state: Any, codec: Codec[Any]) -> Any:
    """Copies a state that cannot be packed. The copy refers to the original excluded and uncopyable values."""
    excluded_names = excluded_fields_of(codec)
    memo = dict[int, Any]()  # `deepcopy` shares an object that is mapped to itself
    containers, _ = _walk_containers(state)
    for container in containers:
        for qualified_name in excluded_names:
            class_name, _, name = qualified_name.partition(".")
            if class_name == type(container).__name__:
                value = getattr(container, name, None)
                if not has_fields(type(value)):
                    memo[id(value)] = value
        for child in get_referents(container):
            if (
                type(child) not in SCALAR_TYPES
                and type(child) not in STATE_CONTAINER_TYPES
                and not has_fields(type(child))
            ):
                try:
                    copy.deepcopy(child, memo)
                except TypeError, copy.Error:
                    memo[id(child)] = child
    return copy.deepcopy(state, memo)


def copy_state(state: Any) -> Any:
    """Returns a deep copy of a default, which shares its sentinels, locks and callbacks.

    A field of a class may be excluded from saves, so a value there that cannot be copied, such as a connection, is
    shared too. Anywhere else, such a value raises TypeError.
    """
    if _is_sentinel(state):
        return state
    with suppress(Exception):  # arrays compare by element, so that comparing their containers fails too
        if (duplicate := copy.deepcopy(state)) == state and type(state) is not tuple:
            return duplicate
    memo = dict[int, Any]()  # `deepcopy` shares an object that is mapped to itself
    visited_ids = set[int]()
    methods = []
    pending = [(state, False)]
    while pending:
        value, is_in_field = pending.pop()
        cls: Any = type(value)
        if id(value) in visited_ids or cls in SCALAR_TYPES:
            continue
        visited_ids.add(id(value))
        if _is_sentinel(value):
            memo[id(value)] = value
        elif cls is MethodType:
            methods.append(value)
        elif (is_object := has_fields(cls) or is_model(cls)) or isinstance(value, EXCLUDED_CONTAINER_TYPES):
            pending += [(child, is_in_field or is_object) for child in get_referents(value)]
        elif not _can_copy(value, {}):
            if _can_copy(value, locks := _locks_within(value)):
                memo |= locks
            elif is_in_field:
                memo[id(value)] = value
            else:
                raise TypeError(
                    f"the default contains a {cls.__qualname__}, which cannot be copied, so all callers would share "
                    "it; remove it from the default, and add it to the state after the load"
                )
    memo |= {id(method): method for method in methods if id(method.__self__) not in visited_ids}
    duplicate = copy.deepcopy(state, memo)
    return (*duplicate,) if type(duplicate) is tuple else duplicate  # `deepcopy` returns a tuple of constants itself


def _is_sentinel(value: Any) -> bool:
    """Returns whether an object has an identity, but no data."""
    cls: Any = type(value)
    if isinstance(value, (*LOCK_TYPES, ModuleType)) or cls.__name__.lower() == "sentinel":  # as in PEP 661
        return True
    has_no_attributes = not getattr(value, "__dict__", None) and not getattr(value, "__slots__", None)
    if not has_no_attributes or cls.__eq__ is not object.__eq__ or has_fields(cls):
        return False
    return cls.__new__ is object.__new__ and _can_copy(value, {})  # a built-in type has data outside of attributes


def _locks_within(root: Any) -> dict[int, Any]:
    values_by_id = dict[int, Any]()
    pending = [root]
    while pending:
        value = pending.pop()
        if id(value) not in values_by_id and not isinstance(value, type | ModuleType | FunctionType):
            values_by_id[id(value)] = value
            pending += get_referents(value)
    return {key: value for key, value in values_by_id.items() if isinstance(value, LOCK_TYPES)}


def _can_copy(value: Any, shared: dict[int, Any]) -> bool:
    try:
        copy.deepcopy(value, dict(shared))
    except Exception:
        return False
    return True


def set_field(parent: Any, name: str, value: Any) -> None:
    """Sets a field, even if the class is frozen."""
    if isinstance(parent, msgspec.Struct):
        msgspec.structs.force_setattr(parent, name, value)
    else:
        object.__setattr__(parent, name, value)
