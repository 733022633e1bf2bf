"""Detects that a function may have replaced an object by a copy, which lacks the object's undeclared fields.

Refusing every change that removes one object and adds another would block all lists of bounded length. A new object is
therefore suspect only if it has a *trait* of a removed one: its path, its key, the value of a field, or an item of that
value.
Decoding creates a separate Python object for most strings and numbers. A copy shares these with its original, and an
equal new object does not.

An *undeclared* field is stored, but missing from the caller's class. An `Origin` links a loaded object to its stored
fields (`origins.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Any, Final

from lastgood.changing.origins import MISSING, Origin, Origins, Path, get_field, path_text
from lastgood.memento.frame import Unsavable
from lastgood.memento.mirrors import has_fields

_SHARED_BY_COPIES: Final = (str, bytes, int, float)  # even by deepcopy
_CACHED_INTEGERS: Final = range(-5, 257)


def check_no_copies(origins: Origins, saved_objects: list[tuple[Path, Any]]) -> None:
    """Raises Unsavable if it is unclear whether undeclared fields were removed on purpose.

    `saved_objects` lists the objects and dicts of all changed states, with their paths.
    """
    remaining_ids = {id(instance) for _, instance in saved_objects}
    removed_by_class = defaultdict(list)
    for identity, origin in origins.objects.items():
        if origin.undeclared and identity not in remaining_ids:
            removed_by_class[origin.node.cls].append(origin)
    for removed_origins in removed_by_class.values():
        if (original := _find_copied(removed_origins, origins, saved_objects)) is not None:
            location = path_text(original.path)
            raise Unsavable(
                f"{location} has the undeclared field {next(iter(original.undeclared))!r}, and was replaced by "
                "an object that may be a copy; nothing was saved. Modify the object in place, declare the field, "
                "or use an untyped change",
                path=location,
            )


def _find_copied(
    removed_origins: list[Origin], origins: Origins, saved_objects: list[tuple[Path, Any]]
) -> Origin | None:
    """Returns a removed object of which a new object may be a copy. All of `removed_origins` have the same class."""
    cls = type(removed_origins[0].instance)
    field_names = [declared_field.name for declared_field in removed_origins[0].node.fields]
    peers = [(path, instance) for path, instance in saved_objects if type(instance) is cls]
    if cls is dict:  # a TypedDict has no class of its own at run time
        peers = [(path, instance) for path, instance in peers if not instance.keys().isdisjoint(field_names)]
    added_objects = [(path, instance) for path, instance in peers if id(instance) not in origins.objects]
    if not added_objects:
        return None
    if len(added_objects) == len(peers):  # every object of the class was replaced
        return removed_origins[0]

    # A path without its last step is that of the container, and the last step is the key or index within it.
    loaded_paths = {
        path: origins.objects[id(parent)].path for path, parent in saved_objects if id(parent) in origins.objects
    }
    mapping_paths = {path for path, _ in saved_objects}
    added_paths = {_path_at_load(path, loaded_paths) for path, _ in added_objects}
    added_keys = {path[-1] for path, _ in added_objects if path[:-1] in mapping_paths and path[:-1] not in loaded_paths}
    grown_lists = {
        _path_at_load(path, loaded_paths)[:-1] for path, _ in added_objects if path[:-1] not in mapping_paths
    }
    evicted_paths = _evicted_paths(origins, saved_objects, loaded_paths)
    added_contents = {repr([get_field(instance, name) for name in field_names]) for _, instance in added_objects}
    added_traits = {trait for _, instance in added_objects for trait in _field_traits(instance, field_names)}
    survivor_traits = {
        trait for _, peer in peers if id(peer) in origins.objects for trait in _field_traits(peer, field_names)
    }
    for origin in removed_origins:
        path = origin.path
        is_evicted = any(path[: length + 1] in evicted_paths for length in range(len(path)))
        is_equal = repr([get_field(origin.instance, name) for name in field_names]) in added_contents
        if not is_evicted and (is_equal or path in added_paths or path[-1] in added_keys):
            return origin
        shared_traits = added_traits.intersection(_field_traits(origin.instance, field_names, by_identity=is_evicted))
        # Traits that surviving objects also have are ignored if a distinctive value would reveal a copy anyway.
        if (is_evicted or path[:-1] in grown_lists) and _has_distinctive_value(origin, survivor_traits):
            shared_traits -= survivor_traits
        if shared_traits:
            return origin
    return None


def _field_traits(instance: Any, field_names: list[str], *, by_identity: bool = False) -> Iterator[Hashable]:
    """Yields the traits of an object's fields. With `by_identity`, merely equal strings and numbers do not match."""
    for name in field_names:
        value = get_field(instance, name)
        if value is not MISSING and value is not None:
            yield name, id(value)
            if not (by_identity and type(value) in _SHARED_BY_COPIES):
                yield name, repr(value)
        if isinstance(value, dict | list | tuple | set | frozenset):  # a rebuilt collection still shares its items
            items = value.values() if isinstance(value, dict) else value
            yield from ((name, id(item)) for item in items if _has_identity(item))


def _has_identity(value: Any) -> bool:
    """Returns whether decoding creates a separate Python object for a value."""
    if type(value) is int:
        return value not in _CACHED_INTEGERS
    if type(value) in (str, bytes):
        return len(value) > 1
    return type(value) in (float, list, dict, set) or has_fields(type(value))


def _has_distinctive_value(origin: Origin, survivor_traits: set[Hashable]) -> bool:
    """Returns whether an object has a string or number whose identity would reveal a copy."""
    for declared_field in origin.node.fields:
        value = get_field(origin.instance, declared_field.name)
        if (
            type(value) in _SHARED_BY_COPIES
            and _has_identity(value)
            and (declared_field.name, id(value)) not in survivor_traits
        ):
            return True
    return False


def _evicted_paths(
    origins: Origins, saved_objects: list[tuple[Path, Any]], loaded_paths: dict[Path, Path]
) -> set[Path]:
    """Returns the loaded paths of the items that were dropped from one end of a list that has grown at the other."""
    mapping_paths = {path for path, _ in saved_objects}
    indexes_by_list = defaultdict(list)  # the index of each item at the load, or None if it is new in the list
    for path, _ in saved_objects:
        if isinstance(path[-1], int) and path[:-1] not in mapping_paths:
            list_path = _path_at_load(path, loaded_paths)[:-1]
            loaded_path = loaded_paths.get(path, ())
            was_in_list = loaded_path[:-1] == list_path and isinstance(loaded_path[-1], int)
            indexes_by_list[list_path].append(loaded_path[-1] if was_in_list else None)
    evicted_paths = set()
    for origin in origins.objects.values():
        index = origin.path[-1]
        if isinstance(index, int) and (indexes := indexes_by_list.get(origin.path[:-1])):
            first = indexes[0]
            last = indexes[-1]
            evicted_at_front = last is None and first is not None and index < first
            evicted_at_back = first is None and last is not None and index > last
            if evicted_at_front or evicted_at_back:
                evicted_paths.add(origin.path)
    return evicted_paths


def _path_at_load(path: Path, loaded_paths: dict[Path, Path]) -> Path:
    """Returns the path that a place had before the function moved the object that contains it."""
    for length in range(len(path) - 1, 0, -1):
        if path[:length] in loaded_paths:
            return loaded_paths[path[:length]] + path[length:]
    return path
