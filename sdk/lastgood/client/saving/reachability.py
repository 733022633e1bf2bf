"""Determines whether the program still uses an object that may be part of a reference cycle.

The garbage collector cannot tell, because a table holds the object too. This module applies the collector's method to
that object alone: one of its members is in use if it has more references than the other members account for.
"""

import gc
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from sys import getrefcount, maxsize
from types import ModuleType
from typing import Any

type _Members = dict[int, object]  # by the object's ID


def is_only_held_by(table: Mapping[int, object], key: int, *, references_max: int) -> bool:
    """Returns whether the object with the ID `key` is reachable only through the entries of `table`.

    `table` has the entry of each object under its ID. The search follows about `references_max` references, and any
    other one counts as a use.
    """
    members = _reachable_from([table.get(key)], _is_data, references_max)
    entries = {id(entry): entry for entry in map(table.get, members.keys() & table.keys())}
    members |= entries
    internal_counts = Counter(map(id, filter(gc.is_tracked, gc.get_referents(*members.values()))))

    def is_used(member_id: int) -> bool:
        # `members` and the argument of the call each add a reference.
        return member_id not in entries and getrefcount(members[member_id]) > internal_counts[member_id] + 2

    if key not in members or is_used(key):
        return False
    used_members = [members[member_id] for member_id in filter(is_used, members)]
    return key not in _reachable_from(used_members, lambda member: id(member) in members, maxsize)


def _reachable_from(roots: Iterable[object], includes: Callable[[object], bool], references_max: int) -> _Members:
    """Returns the containers that `roots` lead to, nearest first."""
    members: _Members = {}
    referents: list[Any] = [*roots]
    for new in filter(gc.is_tracked, referents):  # the list grows meanwhile
        length = len(new) if type(new) in (dict, list, set, tuple) else 0
        if id(new) not in members and len(referents) + length <= references_max and includes(new):
            members[id(new)] = new
            referents += gc.get_referents(new)
    return members


def _is_data(member: object) -> bool:
    """Excludes classes, modules and the global variables of functions, which would lead to the whole program."""
    return "__spec__" not in member if type(member) is dict else not issubclass(type(member), (type, ModuleType))
