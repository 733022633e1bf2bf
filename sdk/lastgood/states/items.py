"""Matches the items of a list, or rows without a primary key, with their counterparts in an older version of a state.

Conditions, partial rollbacks, diffs, field logs and repairs all use `match`, so they agree. It identifies items by the
following evidence, in order of preference:

1. A field in `ID_FIELDS`.
2. The field `name`, and fields that look like IDs, such as `playerId`.
3. Other string fields with distinct values.
4. For the items that remain, equality of the entire item.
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

ID_FIELDS: Final[tuple[str, ...]] = ("id", "_id", "uid", "uuid", "key")  # in order of precedence
_ID_LIKE_FIELD: Final = re.compile(r"(?:[_-](?i:u?u?id)|[a-z0-9](?:Id|ID|Uid|Uuid|UUID))$|^(?i:id|uid|uuid)$")
_ID_TYPES: Final = (str, *NUMBERS, bytes, UUID)
NAME_CHARS_MAX: Final = 64  # the longest ID that a diff uses to name an item

Places: TypeAlias = list[int | None]  # the old index of each item, if it has one
# Maps an item's new index to its old index, or to None if the item was added. Ambiguous items have no entry.
_Pairing: TypeAlias = dict[int, int | None]


class Rows(dict[Any, Any]):
    """The rows of a table without a primary key, by rowid. Rowids are not stable, because VACUUM renumbers them."""


class Row(dict[str, Any]):
    """Values of a row by column. Paths may name a column in any letter case."""


class Matched(NamedTuple):
    """Describes how the items of a list correspond to those of an older version.

    `places` has the old index of each item, or None if the item is new or ambiguous. `field` is the field that
    identifies the items best. `unclear` has the indexes of the ambiguous items. They may have existed before, but their
    ID is missing or duplicated, or their fields suggest different matches.
    """

    places: Places
    field: str
    unclear: frozenset[int]

    def keeps_positions(self, old: Sequence[Any]) -> bool:
        """Returns whether both lists have the same items in the same order."""
        return self.places == [*range(len(old))]

    @property
    def is_by_id(self) -> bool:
        return _is_id(self.field)


def match(new: Sequence[Any], old: Sequence[Any], ignored_field: str = "") -> Matched | None:
    """Finds the items of a list in an older version of it. Returns None if no field identifies any of them.

    An empty slot, or an item whose ID is missing or duplicated, does not affect the others. Such an item is matched by
    another field or by being unchanged, but never by its position. `ignored_field` is the field that the caller is
    examining, whose values may be wrong.
    """
    if ignored_field.lower() != "id" and (new_ids := _distinct_ids(new)) and (old_ids := _distinct_ids(old)):
        return Matched([*map(old_ids.get, new_ids)], "id", frozenset())  # the usual case, in a fraction of the time
    if not any(isinstance(item, dict) for item in new):
        return None
    field_names = {*chain.from_iterable(item for item in (*new, *old) if isinstance(item, dict))}
    columns = [_Column(new, old, name) for name in ID_FIELDS if name in field_names and name != ignored_field.lower()]
    ids = sorted((one for one in columns if any(one.sides)), key=lambda one: (not all(one.sides), one.has_duplicates))
    found = _match_by_ids(new, old, ids, ignored_field.lower())
    if found is None:
        return None
    return _complete_with_unchanged(new, old, *found)


def _distinct_ids(items: Sequence[Any]) -> dict[str | int, int]:
    """Maps each `id` to its item's index. The result is empty unless every item has a unique string or integer ID."""
    try:
        ids: list[Any] = [*map(dict.get, items, repeat("id"))]
    except TypeError:
        return {}
    indexes = dict(zip(ids, count())) if {str, int}.issuperset(map(type, ids)) else {}
    return indexes if len(indexes) == len(ids) else {}


def identifying_fields(new: Sequence[Any], ignored_field: str = "") -> tuple[str, ...]:
    """Returns the fields that alone decide `match`, or none if the result may depend on others.

    This holds for any older list in which each item has a unique value in each of these fields, and for those items on
    which all of the fields agree.
    """
    if ignored_field.lower() != "id" and _distinct_ids(new):
        return ("id",)
    if not all(isinstance(item, dict) for item in new):
        return ()
    field_names = {*chain.from_iterable(new)}
    fields = [name for name in ID_FIELDS if name in field_names and name != ignored_field.lower()][:1]
    if not fields:
        names = sorted(name for name in field_names if isinstance(name, str) and name.lower() != ignored_field.lower())
        fields = [name for name in names if name == "name" or _is_id(name)]
    return tuple(name for name in fields if len(_index_by_value(_field_values(new, name))) == len(new))


def match_unchanged(new: Sequence[Any], old: Sequence[Any]) -> Matched:
    """Finds only the items that have not changed, for lists that `match` can't handle."""
    return _complete_with_unchanged(new, old, "", {})


def _complete_with_unchanged(new: Sequence[Any], old: Sequence[Any], field: str, pairing: _Pairing) -> Matched:
    """Extends a pairing with the unchanged items, and reports all remaining ones as ambiguous."""
    unclear = frozenset[int]()
    if len(pairing) < len(new):
        pairing |= _pair_unchanged(new, old, pairing)
        unclear = frozenset(range(len(new)) - pairing.keys())
    return Matched([*map(pairing.get, range(len(new)))], field, unclear)


class _Column:
    """Values of one field in both lists.

    `sides`: whether each list has the field. `way`: the items whose value is repeated in neither list. `repeats`: a
    newer value is repeated. `identifies_all`: each newer item has a value of its own. `is_unambiguous`: `way` has all newer values.
    """

    def __init__(self, new: Sequence[Any], old: Sequence[Any], name: str) -> None:
        self.name, self.new, self.old = name, _field_values(new, name), _field_values(old, name)
        here, there = _index_by_value(self.new), _index_by_value(self.old)
        self.sides = bool(here), bool(there or (here and not any(isinstance(item, dict) for item in old)))
        self.has_duplicates = None in here.values()
        self.pairing: _Pairing = {
            index: old_index
            for value, index in here.items()
            if index is not None and ((old_index := there.get(value)) is not None or value not in there)
        }
        self.identifies_all = len(here) == len(new) or len(here) == sum(isinstance(item, dict) for item in new)
        self.is_unambiguous = len(self.pairing) == len(here)

    def drop_mismatches(self, pairing: _Pairing) -> _Pairing:
        """Leaves out pairs that differ in this field: a guest without an id is not the player who had one."""
        return {
            index: old_index
            for index, old_index in pairing.items()
            if old_index is None or self.new[index] == self.old[old_index]
        }


def _field_values(items: Sequence[Any], name: str) -> list[Any]:
    """Returns a field's value for each item, or None where it is missing or has a type that cannot be an ID."""
    return [value if isinstance(item, dict) and type(value := item.get(name)) in _ID_TYPES else None for item in items]


def _index_by_value(values: Sequence[Any]) -> dict[Any, int | None]:
    """Maps each value to its index, or to None if it occurs more than once."""
    indexes: dict[Any, int | None] = dict(zip(values, range(len(values)), strict=True))
    if len(indexes) < len(values):
        indexes |= {value: None for value, occurrences in Counter(values).items() if occurrences > 1}
    indexes.pop(None, None)
    return indexes


def _match_by_ids(
    new: Sequence[Any], old: Sequence[Any], ids: list[_Column], ignored_field: str
) -> tuple[str, _Pairing] | None:
    """Matches items by the first of these ids, and those that it leaves by the next fields."""
    if not ids:
        return _match_by_other_fields(new, old, ignored_field)
    first = ids[0]
    if not all(first.sides):  # all have got or lost their ids, or these are other items
        return _match_by_other_fields(new, old, ignored_field) or (first.name, {})
    if first.identifies_all and first.is_unambiguous:
        return first.name, first.pairing
    field, rest = _match_by_ids(new, old, ids[1:], ignored_field) or ("", {})
    pairing = first.drop_mismatches(rest)
    if (
        first.has_duplicates and _is_id(field) and rest.keys() > first.pairing.keys()
    ):  # the first may name only a kind of item
        return field, pairing
    return first.name, pairing | first.pairing


def _match_by_other_fields(new: Sequence[Any], old: Sequence[Any], ignored_field: str) -> tuple[str, _Pairing] | None:
    """Matches items by `name` and fields like `playerId`, else by texts. All that have a say must agree."""
    values = (pair for item in new if isinstance(item, dict) for pair in item.items())
    kinds = {name: type(value) for name, value in values if type(value) in _ID_TYPES}
    names = [
        name for name in kinds if isinstance(name, str) and name.lower() != ignored_field and name not in ID_FIELDS
    ]

    def columns(some: Iterable[str]) -> list[_Column]:
        return [column for name in some if all((column := _Column(new, old, name)).sides)]

    naming = columns(sorted((name for name in names if name == "name" or _is_id(name)), key=_is_id))
    voters, numbers = [one for one in naming if one.identifies_all], list[_Column]()
    if not voters:
        texts = columns(name for name in names if kinds[name] is str)
        voters = [one for one in naming if one.name == "name" or not one.has_duplicates]
        voters += [one for one in texts if one.identifies_all]
        # A text that only some have to themselves says less than the position, unless it shows that they have moved.
        voters = voters or [one for one in texts if len(one.pairing) > 1 and _has_moved(one.pairing)]
        # A number that all items have passed on among themselves may be what tells them apart.
        numbers = columns(name for name in names if voters and kinds[name] is int)
        numbers = [
            one for one in numbers if one.identifies_all and one.is_unambiguous and None not in one.pairing.values()
        ]
    if not voters:
        return None
    pairing = {index: old_index for voter in voters[::-1] for index, old_index in voter.pairing.items()}
    for other in voters + numbers if len(voters + numbers) > 1 else ():
        pairing = _drop_disputed(pairing, other.pairing)
    for partial in (voter for voter in voters if not voter.identifies_all):
        pairing = partial.drop_mismatches(pairing)
    return voters[0].name, pairing


def _drop_disputed(pairing: _Pairing, other: _Pairing) -> _Pairing:
    """Omits the items that `other` matches with a different old item, or whose old item it assigns to another one."""
    paired_old_indexes = set(other.values()) - {None}
    return {
        index: old_index
        for index, old_index in pairing.items()
        if other.get(index) == old_index or (other.get(index) is None and old_index not in paired_old_indexes)
    }


def _has_moved(pairing: _Pairing) -> bool:
    return any(old_index not in (index, None) for index, old_index in pairing.items())


def _is_id(name: str) -> bool:
    return name in ID_FIELDS or _ID_LIKE_FIELD.search(name) is not None


def _pair_unchanged(new: Sequence[Any], old: Sequence[Any], pairing: _Pairing) -> _Pairing:
    """Pairs the remaining items with equal older ones, first with those at the same index."""
    paired_old_indexes, found, left = set(pairing.values()), dict[int, int | None](), dict[str, list[int]]()
    with suppress(RecursionError):
        texts = {index: repr(item) for index, item in enumerate(new) if index not in pairing}
        for old_index in reversed(range(len(old))):
            if old_index not in paired_old_indexes and texts.get(old_index) == (text := repr(old[old_index])):
                found[old_index] = old_index
            elif old_index not in paired_old_indexes:
                left.setdefault(text, []).append(old_index)
        found |= {index: left[text].pop() for index, text in texts.items() if index not in found and left.get(text)}
    return found


def item_names(items: Sequence[Any], field: str) -> list[str | None]:
    """Returns for each item the path segment that selects it at any index, such as `id=sword-9`, or None."""
    return [*map(item_namer(items, field), items)]


def item_namer(items: Sequence[Any], field: str) -> Callable[[Any], str | None]:
    """Returns a function that names one of these items as `item_names` does."""
    values = (field == "id" and _distinct_ids(items)) or [
        value for value in _field_values(items, field) if value is not None
    ]
    occurrences = Counter(map(str, values))

    def name_of(item: Any) -> str | None:
        (value,) = _field_values([item], field)
        text = str(value)
        is_usable = value is not None and "=" not in field and len(text) <= NAME_CHARS_MAX
        return f"{field}={text}" if is_usable and occurrences[text] == 1 else None

    return name_of


def items_named(items: Sequence[Any], name: str) -> list[int]:
    """Returns the indexes of the items that a path segment such as `id=sword-9` selects."""
    field, _, text = name.partition("=")
    return [
        index for index, value in enumerate(_field_values(items, field)) if value is not None and str(value) == text
    ]


def are_lists(first: Any, second: Any) -> bool:
    """Returns whether both values are lists, or both are `Rows`."""
    return type(first) is type(second) and isinstance(first, list | Rows)


def keys_of(container: list[Any] | dict[Any, Any]) -> list[Any]:
    return [*container] if isinstance(container, dict) else [*range(len(container))]


def items_of(container: list[Any] | dict[Any, Any]) -> list[Any]:
    return [*container.values()] if isinstance(container, dict) else container
