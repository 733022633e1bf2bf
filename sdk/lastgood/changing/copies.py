"""Detects that a function may have replaced an object by a copy, which lacks the object's undeclared fields.

Refusing every change that removes one object and adds another would block all capped lists. A new object is therefore
suspect only if it has a *trait* of a removed one that no remaining object has: its place, or the value of a field.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Any

from lastgood.changing.origins import MISSING, Origin, Origins, Path, member, path_text
from lastgood.memento.frame import Unsavable


def check_no_copies(origins: Origins, visited: list[tuple[Path, Any]]) -> None:
    """Raises Unsavable if it is unclear whether undeclared fields were removed on purpose. `visited` has the objects
    of all changed states."""
    remaining_ids = {id(instance) for _, instance in visited}
    removed_by_class = defaultdict(list)
    for identity, origin in origins.objects.items():
        if origin.undeclared and identity not in remaining_ids:
            removed_by_class[origin.node.cls].append(origin)
    for removed in removed_by_class.values():
        if (original := _find_copied(removed, origins, visited)) is not None:
            where = path_text(original.path)
            raise Unsavable(
                f"{where} has the undeclared field {next(iter(original.undeclared))!r}, and was replaced by an object "
                "that may be a copy; nothing was saved. Modify the object in place, or declare the field",
                path=where,
            )


def _find_copied(removed: list[Origin], origins: Origins, visited: list[tuple[Path, Any]]) -> Origin | None:
    kind = type(removed[0].instance)
    names = [declared.name for declared in removed[0].node.fields]
    peers = [(path, instance) for path, instance in visited if type(instance) is kind]
    if kind is dict:  # a TypedDict has no class of its own at run time
        peers = [(path, instance) for path, instance in peers if not instance.keys().isdisjoint(names)]
    added = [(path, instance) for path, instance in peers if id(instance) not in origins.objects]
    if not added:
        return None
    if len(added) == len(peers):
        return removed[0]

    traits = {trait for _, instance in added for trait in _field_traits(instance, names)}
    for _, instance in peers:
        if id(instance) in origins.objects:
            traits.difference_update(_field_traits(instance, names))
    loaded_paths = {path: origins.objects[id(owner)].path for path, owner in visited if id(owner) in origins.objects}
    places = {_path_at_load(path, loaded_paths) for path, _ in added}
    contents = {repr([member(instance, name) for name in names]) for _, instance in added}
    for origin in removed:
        is_equal = repr([member(origin.instance, name) for name in names]) in contents
        if is_equal or origin.path in places or not traits.isdisjoint(_field_traits(origin.instance, names)):
            return origin
    return None


def _field_traits(instance: Any, names: list[str]) -> Iterator[Hashable]:
    for name in names:
        value = member(instance, name)
        if value is not MISSING and value is not None and not isinstance(value, bool):
            yield name, id(value)  # a copy shares its strings with the original, but not with an equal object
            yield name, repr(value)


def _path_at_load(path: Path, loaded_paths: dict[Path, Path]) -> Path:
    """Returns the path that a place had before the function moved the object that contains it."""
    for length in range(len(path) - 1, 0, -1):
        if path[:length] in loaded_paths:
            return loaded_paths[path[:length]] + path[length:]
    return path
