"""Tells which item of a list, or which row without a primary key, is which in another version of a state.

`match` is the only place that decides this: for conditions, parts, differences, the log of a field, and repairs.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, count, repeat
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from lastgood.memento.exact import NUMBERS

IDS: Final[tuple[str, ...]] = ("id", "_id", "uid", "uuid", "key")  # the first of these decides alone
_LIKE_AN_ID: Final = re.compile(r"(?:[_-](?i:u?u?id)|[a-z0-9](?:Id|ID|Uid|Uuid|UUID))$|^(?i:id|uid|uuid)$")
_ID_TYPES: Final = (str, *NUMBERS, bytes, UUID)
NAME_CHARS_MAX: Final = 64  # of an id by which differences name its item

Places: TypeAlias = list[int | None]
_Way: TypeAlias = dict[int, int | None]  # newer index -> older one, or None for a new item. Omits unclear items


class Rows(dict[Any, Any]):
    """Rows of a table without a primary key, by rowid. VACUUM numbers them anew."""


class Row(dict[str, Any]):
    """Values of a row by column. Paths may name a column in any letter case."""


class Matched(NamedTuple):
    """`places`: for each item of the newer list, its index in the older one; None if it was not there, or if that is
    unclear. `field`: the best one that tells items apart. `unclear`: newer items without a place that may have been
    there, because they have no id, share it, or their fields disagree."""

    places: Places
    field: str
    unclear: frozenset[int]

    def keeps_positions(self, old: Sequence[Any]) -> bool:
        """Returns whether both lists have the same items in the same order."""
        return self.places == [*range(len(old))]

    @property
    def is_by_id(self) -> bool:
        return _is_id(self.field)


def match(new: Sequence[Any], old: Sequence[Any], but: str = "") -> Matched | None:
    """Finds the items of a list in an older version of it. Returns None if no field tells any of them apart.

    A hole, or an item whose id is missing or repeated, does not affect the others. It is found by another field, or if
    it has not changed, but never by its position. Ignores the field `but`, which is the one in question.
    """
    if but.lower() != "id" and (new_ids := _distinct_ids(new)) and (old_ids := _distinct_ids(old)):
        return Matched([*map(old_ids.get, new_ids)], "id", frozenset())  # the usual case, in a fraction of the time
    if not any(isinstance(item, dict) for item in new):
        return None
    present = {*chain.from_iterable(item for item in (*new, *old) if isinstance(item, dict))}
    columns = [_Column(new, old, name) for name in IDS if name in present and name != but.lower()]
    ids = sorted((one for one in columns if any(one.sides)), key=lambda one: (not all(one.sides), one.repeats))
    found = _by_ids(new, old, ids, but.lower())
    if found is None:
        return None
    return _with_unchanged(new, old, *found)


def _distinct_ids(items: Sequence[Any]) -> dict[str | int, int]:
    """Returns the index of each `id`, or nothing unless every item has a string or an integer of its own there."""
    try:
        ids: list[Any] = [*map(dict.get, items, repeat("id"))]
    except TypeError:
        return {}
    indexes = dict(zip(ids, count())) if {str, int}.issuperset(map(type, ids)) else {}
    return indexes if len(indexes) == len(ids) else {}


def identifying_fields(new: Sequence[Any], but: str = "") -> tuple[str, ...]:
    """Returns the fields that alone decide `match`, or none if the result may depend on others.

    This holds for any older list in which each item has a unique value in each of these fields, and for those items on
    which all of the fields agree.
    """
    if but.lower() != "id" and _distinct_ids(new):
        return ("id",)
    if not all(isinstance(item, dict) for item in new):
        return ()
    present = {*chain.from_iterable(new)}
    fields = [name for name in IDS if name in present and name != but.lower()][:1]
    if not fields:
        names = sorted(name for name in present if isinstance(name, str) and name.lower() != but.lower())
        fields = [name for name in names if name == "name" or _is_id(name)]
    return tuple(name for name in fields if len(_places(values_of(new, name))) == len(new))


def match_unchanged(new: Sequence[Any], old: Sequence[Any]) -> Matched:
    """Finds only the items that have not changed, for lists that `match` can't handle."""
    return _with_unchanged(new, old, "", {})


def _with_unchanged(new: Sequence[Any], old: Sequence[Any], field: str, way: _Way) -> Matched:
    unclear = frozenset[int]()
    if len(way) < len(new):
        way |= _unchanged(new, old, way)
        unclear = frozenset(range(len(new)) - way.keys())
    return Matched([*map(way.get, range(len(new)))], field, unclear)


class _Column:
    """Values of one field in both lists.

    `sides`: whether each list has the field. `way`: the items whose value is repeated in neither list. `repeats`: a
    newer value is repeated. `is_whole`: each newer item has a value of its own. `is_clear`: `way` has all newer values.
    """

    def __init__(self, new: Sequence[Any], old: Sequence[Any], name: str) -> None:
        self.name, self.new, self.old = name, values_of(new, name), values_of(old, name)
        here, there = _places(self.new), _places(self.old)
        self.sides = bool(here), bool(there or (here and not any(isinstance(item, dict) for item in old)))
        self.repeats = None in here.values()
        self.way: _Way = {
            at: place
            for value, at in here.items()
            if at is not None and ((place := there.get(value)) is not None or value not in there)
        }
        self.is_whole = len(here) == len(new) or len(here) == sum(isinstance(item, dict) for item in new)
        self.is_clear = len(self.way) == len(here)

    def confirmed(self, way: _Way) -> _Way:
        """Leaves out pairs that differ in this field: a guest without an id is not the player who had one."""
        return {at: place for at, place in way.items() if place is None or self.new[at] == self.old[place]}


def values_of(items: Sequence[Any], name: str) -> list[Any]:
    """Returns that field of each item; None where it is missing, or can't be an id."""
    return [value if isinstance(item, dict) and type(value := item.get(name)) in _ID_TYPES else None for item in items]


def _places(values: Sequence[Any]) -> dict[Any, int | None]:
    """Maps each value to its index, or to None if it is repeated."""
    places: dict[Any, int | None] = dict(zip(values, range(len(values)), strict=True))
    if len(places) < len(values):
        places |= {value: None for value, times in Counter(values).items() if times > 1}
    places.pop(None, None)
    return places


def _by_ids(new: Sequence[Any], old: Sequence[Any], ids: list[_Column], but: str) -> tuple[str, _Way] | None:
    """Matches items by the first of these ids, and those that it leaves by the next fields."""
    if not ids:
        return _by_other_fields(new, old, but)
    first = ids[0]
    if not all(first.sides):  # all have got or lost their ids, or these are other items
        return _by_other_fields(new, old, but) or (first.name, {})
    if first.is_whole and first.is_clear:
        return first.name, first.way
    field, rest = _by_ids(new, old, ids[1:], but) or ("", {})
    way = first.confirmed(rest)
    if first.repeats and _is_id(field) and rest.keys() > first.way.keys():  # the first may name only a kind of item
        return field, way
    return first.name, way | first.way


def _by_other_fields(new: Sequence[Any], old: Sequence[Any], but: str) -> tuple[str, _Way] | None:
    """Matches items by `name` and fields like `playerId`, else by texts. All that have a say must agree."""
    values = (pair for item in new if isinstance(item, dict) for pair in item.items())
    kinds = {name: type(value) for name, value in values if type(value) in _ID_TYPES}
    names = [name for name in kinds if isinstance(name, str) and name.lower() != but and name not in IDS]

    def columns(some: Iterable[str]) -> list[_Column]:
        return [column for name in some if all((column := _Column(new, old, name)).sides)]

    naming = columns(sorted((name for name in names if name == "name" or _is_id(name)), key=_is_id))
    voters, numbers = [one for one in naming if one.is_whole], list[_Column]()
    if not voters:
        texts = columns(name for name in names if kinds[name] is str)
        voters = [one for one in naming if one.name == "name" or not one.repeats]
        voters += [one for one in texts if one.is_whole]
        # A text that only some have to themselves says less than the position, unless it shows that they have moved.
        voters = voters or [one for one in texts if len(one.way) > 1 and _has_moved(one.way)]
        # A number that all items have passed on among themselves may be what tells them apart.
        numbers = columns(name for name in names if voters and kinds[name] is int)
        numbers = [one for one in numbers if one.is_whole and one.is_clear and None not in one.way.values()]
    if not voters:
        return None
    way = {at: place for voter in voters[::-1] for at, place in voter.way.items()}
    for other in voters + numbers if len(voters + numbers) > 1 else ():
        way = _agreed(way, other.way)
    for partial in (voter for voter in voters if not voter.is_whole):
        way = partial.confirmed(way)
    return voters[0].name, way


def _agreed(way: _Way, other: _Way) -> _Way:
    """Leaves out the items that another field finds elsewhere, or whose place it gives to another item."""
    taken = set(other.values()) - {None}
    return {
        at: place
        for at, place in way.items()
        if other.get(at) == place or (other.get(at) is None and place not in taken)
    }


def _has_moved(way: _Way) -> bool:
    return any(place not in (at, None) for at, place in way.items())


def _is_id(name: str) -> bool:
    return name in IDS or _LIKE_AN_ID.search(name) is not None


def _unchanged(new: Sequence[Any], old: Sequence[Any], way: _Way) -> _Way:
    """Pairs the remaining items with equal older ones, first with those at the same index."""
    taken, found, left = set(way.values()), dict[int, int | None](), dict[str, list[int]]()
    with suppress(RecursionError):
        texts = {at: repr(item) for at, item in enumerate(new) if at not in way}
        for place in reversed(range(len(old))):
            if place not in taken and texts.get(place) == (text := repr(old[place])):
                found[place] = place
            elif place not in taken:
                left.setdefault(text, []).append(place)
        found |= {at: left[text].pop() for at, text in texts.items() if at not in found and left.get(text)}
    return found


def item_names(items: Sequence[Any], field: str) -> list[str | None]:
    """Returns for each item the name by which a path finds it at any index, `id=sword-9`; None if it has none."""
    return [*map(item_namer(items, field), items)]


def item_namer(items: Sequence[Any], field: str) -> Callable[[Any], str | None]:
    """Returns a function that names one of these items as `item_names` does."""
    values = (field == "id" and _distinct_ids(items)) or [
        value for value in values_of(items, field) if value is not None
    ]
    occurrences = Counter(map(str, values))

    def name_of(item: Any) -> str | None:
        (value,) = values_of([item], field)
        text = str(value)
        is_usable = value is not None and "=" not in field and len(text) <= NAME_CHARS_MAX
        return f"{field}={text}" if is_usable and occurrences[text] == 1 else None

    return name_of


def items_named(items: Sequence[Any], name: str) -> list[int]:
    """Returns the indexes of the items that a name like `id=sword-9` means."""
    field, _, text = name.partition("=")
    return [at for at, value in enumerate(values_of(items, field)) if value is not None and str(value) == text]


def are_lists(one: Any, other: Any) -> bool:
    """Tells whether both are lists, or both are `Rows`."""
    return type(one) is type(other) and isinstance(one, list | Rows)


def keys_of(holder: list[Any] | dict[Any, Any]) -> list[Any]:
    return [*holder] if isinstance(holder, dict) else [*range(len(holder))]


def items_of(holder: list[Any] | dict[Any, Any]) -> list[Any]:
    return [*holder.values()] if isinstance(holder, dict) else holder
