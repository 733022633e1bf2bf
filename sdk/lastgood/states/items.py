"""Tells which item of a list, or which row without a primary key, is which in another version of a state.

`match` is the only place that decides this: for conditions, parts, differences and the log of a field.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

IDS: Final[tuple[str, ...]] = ("id", "_id", "uid", "uuid", "key")  # the first of these decides alone
_LIKE_AN_ID: Final = re.compile(r"(?:[_-](?i:u?u?id)|[a-z0-9](?:Id|ID|Uid|Uuid|UUID))$|^(?i:id|uid|uuid)$")

Places: TypeAlias = list[int | None]


class Rows(dict[Any, Any]):
    """Rows of a table without a primary key, by rowid. VACUUM numbers them anew."""


class Row(dict[str, Any]):
    """Values of a row by column. Paths may name a column in any letter case."""


class Matched(NamedTuple):
    """`places`: for each item of the newer list, its index in the older one; None if it was not there, or fields
    disagree about it. `field`: the one that tells the items apart."""

    places: Places
    field: str

    @property
    def is_by_id(self) -> bool:
        return self.field in IDS or _LIKE_AN_ID.search(self.field) is not None


def match(new: Sequence[Any], old: Sequence[Any], but: str = "") -> Matched | None:
    """Finds the items of a list in an older version of it. Returns None if no field tells them apart. Ignores the field
    `but`, which is the one in question."""
    if not new or not all(isinstance(item, dict) for item in new):
        return None
    for names, numbers in _candidates(new[0], but.lower()):
        ways = [(name, way) for name in names if (way := _places(new, old, name)) is not None]
        if not ways:
            continue
        (field, places), others = ways[0], [way for _, way in ways[1:]]
        # A number that all items have passed on among themselves may be what tells them apart.
        others += [way for name in numbers if (way := _places(new, old, name)) is not None and None not in way]
        for other in others:
            taken = set(other)
            agreed = zip(places, other, strict=True)
            places = [one if one == its or (its is None and one not in taken) else None for one, its in agreed]
        return Matched(places, field)
    return None


def _candidates(item: dict[Any, Any], but: str) -> Iterator[tuple[list[str], list[str]]]:
    """Yields groups of fields that may tell items apart, the best group first, with numbers that may contradict it."""
    names = [name for name in item if isinstance(name, str) and name.lower() != but]
    yield from (([name], []) for name in IDS if name in names)
    yield [name for name in names if name == "name"] + [name for name in names if _LIKE_AN_ID.search(name)], []
    yield [name for name in names if type(item[name]) is str], [name for name in names if type(item[name]) is int]


def _places(new: Sequence[dict[Any, Any]], old: Sequence[Any], name: str) -> Places | None:
    """Matches items by one field. Returns None unless all newer ones have different values, and an older one has it."""
    values = [value for item in new if type(value := item.get(name)) in (str, int)]
    if len(set(values)) < len(new):
        return None
    there: dict[Any, int | None] = {}
    for place, item in enumerate(old):
        if isinstance(item, dict) and type(value := item.get(name)) in (str, int):
            there[value] = None if value in there else place
    return [there.get(value) for value in values] if there or not old else None


def are_lists(one: Any, other: Any) -> bool:
    """Tells whether both are lists, or both are `Rows`."""
    return type(one) is type(other) and isinstance(one, list | Rows)


def keys_of(holder: list[Any] | dict[Any, Any]) -> list[Any]:
    return [*holder] if isinstance(holder, dict) else [*range(len(holder))]


def items_of(holder: list[Any] | dict[Any, Any]) -> list[Any]:
    return [*holder.values()] if isinstance(holder, dict) else holder
