"""Matches the items of a list, or rows without a primary key, with their counterparts in an older version of a state.

Conditions, partial rollbacks, diffs, field logs and repairs all use `match_list_items`, so they agree. It identifies
items by the following evidence, in order of preference:

1. A field in `ID_FIELDS`.
2. The field `name`, and fields that look like IDs, such as `playerId`.
3. Other string fields with distinct values.
4. For the items that remain, equality of the entire item.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, count, repeat
from typing import Any, Final, NamedTuple
from uuid import UUID

from lastgood.encoding.exact import NUMBER_TYPES

ID_FIELDS: Final[tuple[str, ...]] = ("id", "_id", "uid", "uuid", "key")  # in order of precedence
_ID_LIKE_FIELD: Final = re.compile(r"(?:[_-](?i:u?u?id)|[a-z0-9](?:Id|ID|Uid|Uuid|UUID))$|^(?i:id|uid|uuid)$")
_ID_TYPES: Final = (str, *NUMBER_TYPES, bytes, UUID)
NAME_CHARS_MAX: Final = 64  # the longest ID that a diff uses to name an item

type OldIndexes = list[int | None]  # the old index of each item, if it has one
# Maps an item's new index to its old index, or to None if the item was added. Ambiguous items have no entry.
type _Pairing = dict[int, int | None]


class Rows(dict[Any, Any]):
    """The rows of a table without a primary key, by rowid. Rowids are not stable, because VACUUM renumbers them."""


class Row(dict[str, Any]):
    """Values of a row by column. Paths may name a column in any letter case."""


class ItemMatch(NamedTuple):
    """Describes how the items of a list correspond to those of an older version.

    `old_indexes` has the old index of each item, or None if the item is new or ambiguous. `field` is the field that
    identifies the items best. `unclear` has the indexes of the ambiguous items. They may have existed before, but their
    ID is missing or duplicated, or their fields suggest different matches.
    """

    old_indexes: OldIndexes
    field: str
    unclear: frozenset[int]

    def keeps_positions(self, old: Sequence[Any]) -> bool:
        """Returns whether both lists have the same items in the same order."""
        return self.old_indexes == [*range(len(old))]

    @property
    def is_by_id(self) -> bool:
        return is_id(self.field)


def match_list_items(new: Sequence[Any], old: Sequence[Any], ignored_field: str = "") -> ItemMatch | None:
    """Finds the items of a list in an older version of it. Returns None if no field identifies any of them.

    A null item, or an item whose ID is missing or duplicated, does not affect the others. Such an item is matched by
    another field or by being unchanged, but never by its position. `ignored_field` is the field that the caller is
    examining, whose values may be wrong.
    """
    if ignored_field.lower() != "id" and (new_ids := distinct_ids(new)) and (old_ids := distinct_ids(old)):
        return ItemMatch([*map(old_ids.get, new_ids)], "id", frozenset())  # the usual case, in a fraction of the time
    if not any(isinstance(item, dict) for item in new):
        return None
    field_names = {*chain.from_iterable(item for item in (*new, *old) if isinstance(item, dict))}
    columns = [_Column(new, old, name) for name in ID_FIELDS if name in field_names and name != ignored_field.lower()]
    id_columns = [column for column in columns if column.is_in_either]
    id_columns.sort(key=lambda column: (not column.is_in_both, column.has_duplicates))  # the most reliable first
    field_match = _match_by_ids(new, old, id_columns, ignored_field.lower())
    if field_match is None:
        return None
    field, pairing = field_match
    return _complete_with_unchanged(new, old, field, pairing)


def distinct_ids(items: Sequence[Any]) -> dict[str | int, int]:
    """Maps each `id` to its item's index. The result is empty unless every item has a unique string or integer ID."""
    try:
        ids: list[Any] = [*map(dict.get, items, repeat("id"))]
    except TypeError:
        return {}
    indexes = dict(zip(ids, count())) if {str, int}.issuperset(map(type, ids)) else {}
    return indexes if len(indexes) == len(ids) else {}


def identifying_fields(new: Sequence[Any], ignored_field: str = "") -> tuple[str, ...]:
    """Returns the fields that alone decide `match_list_items`, or none if the result may depend on others.

    This holds for any older list in which each item has a unique value in each of these fields, and for those items on
    which all of the fields agree.
    """
    if ignored_field.lower() != "id" and distinct_ids(new):
        return ("id",)
    if not all(isinstance(item, dict) for item in new):
        return ()
    field_names = {*chain.from_iterable(new)}
    fields = [name for name in ID_FIELDS if name in field_names and name != ignored_field.lower()][:1]
    if not fields:
        names = sorted(name for name in field_names if isinstance(name, str) and name.lower() != ignored_field.lower())
        fields = [name for name in names if may_identify(name)]
    return tuple(name for name in fields if len(_index_by_value(_field_values(new, name))) == len(new))


def match_unchanged(new: Sequence[Any], old: Sequence[Any]) -> ItemMatch:
    """Finds only the items that have not changed, for lists that `match_list_items` can't handle."""
    return _complete_with_unchanged(new, old, "", {})


def _complete_with_unchanged(new: Sequence[Any], old: Sequence[Any], field: str, pairing: _Pairing) -> ItemMatch:
    """Extends a pairing with the unchanged items, and reports all remaining ones as ambiguous."""
    unclear = frozenset[int]()
    if len(pairing) < len(new):
        pairing |= _pair_unchanged(new, old, pairing)
        unclear = frozenset(range(len(new)) - pairing.keys())
    return ItemMatch([*map(pairing.get, range(len(new)))], field, unclear)


class _Column:
    """Evaluates how well one field identifies the items of two lists."""

    def __init__(self, new: Sequence[Any], old: Sequence[Any], name: str) -> None:
        self.name = name
        self.new_values = _field_values(new, name)
        self.old_values = _field_values(old, name)
        new_indexes = _index_by_value(self.new_values)
        old_indexes = _index_by_value(self.old_values)

        self.is_in_either = bool(new_indexes or old_indexes)
        self.is_in_both = bool(new_indexes and (old_indexes or not any(isinstance(item, dict) for item in old)))
        """Whether both lists have the field. An old list that contains no objects does not need to have it."""
        self.has_duplicates = None in new_indexes.values()
        """Whether a value occurs more than once in the new list."""

        self.pairing: _Pairing = {}
        """Covers the items whose value is duplicated in neither list."""
        for value, index in new_indexes.items():
            old_index = old_indexes.get(value)
            is_old_duplicate = old_index is None and value in old_indexes
            if index is not None and not is_old_duplicate:
                self.pairing[index] = old_index

        value_count = len(new_indexes)
        self.identifies_all = value_count == len(new) or value_count == sum(isinstance(item, dict) for item in new)
        """Whether every object in the new list has a unique value."""
        self.is_unambiguous = len(self.pairing) == value_count
        """Whether `pairing` covers every value in the new list."""

    def drop_mismatches(self, pairing: _Pairing) -> _Pairing:
        """Omits pairs that differ in this field. For example, a guest without an ID is not a player who had one."""
        return {
            index: old_index
            for index, old_index in pairing.items()
            if old_index is None or self.new_values[index] == self.old_values[old_index]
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
    new: Sequence[Any], old: Sequence[Any], id_columns: list[_Column], ignored_field: str
) -> tuple[str, _Pairing] | None:
    """Matches items by the first ID field, and the rest by further fields. Returns the best field and the pairing."""
    if not id_columns:
        return _match_by_other_fields(new, old, ignored_field)
    primary = id_columns[0]
    if not primary.is_in_both:  # all items have gained or lost their IDs, or they are different items
        return _match_by_other_fields(new, old, ignored_field) or (primary.name, {})
    if primary.identifies_all and primary.is_unambiguous:
        return primary.name, primary.pairing

    fallback_field, fallback_pairing = _match_by_ids(new, old, id_columns[1:], ignored_field) or ("", {})
    pairing = primary.drop_mismatches(fallback_pairing)
    # An ID with duplicates may denote only a kind of item, such as "potion", while another ID denotes the instance.
    is_fallback_better = (
        primary.has_duplicates and is_id(fallback_field) and fallback_pairing.keys() > primary.pairing.keys()
    )
    if is_fallback_better:
        return fallback_field, pairing
    return primary.name, pairing | primary.pairing


def _match_by_other_fields(new: Sequence[Any], old: Sequence[Any], ignored_field: str) -> tuple[str, _Pairing] | None:
    """Matches items by fields that are not in `ID_FIELDS`. A pair is accepted only if no chosen field disputes it."""
    key_columns, veto_columns = _choose_columns(new, old, ignored_field)
    if not key_columns:
        return None
    pairing: _Pairing = {}
    for column in reversed(key_columns):  # earlier columns take precedence
        pairing |= column.pairing
    all_columns = key_columns + veto_columns
    if len(all_columns) > 1:
        for column in all_columns:
            pairing = _drop_disputed(pairing, column.pairing)
    for column in key_columns:
        if not column.identifies_all:
            pairing = column.drop_mismatches(pairing)
    return key_columns[0].name, pairing


def _choose_columns(new: Sequence[Any], old: Sequence[Any], ignored_field: str) -> tuple[list[_Column], list[_Column]]:
    """Returns the columns that propose pairs, and those that can only veto them."""
    members = (pair for item in new if isinstance(item, dict) for pair in item.items())
    field_types = {name: type(value) for name, value in members if type(value) in _ID_TYPES}
    names = [
        name
        for name in field_types
        if isinstance(name, str) and name.lower() != ignored_field and name not in ID_FIELDS
    ]

    def shared_columns(field_names: Iterable[str]) -> list[_Column]:
        columns = (_Column(new, old, name) for name in field_names)
        return [column for column in columns if column.is_in_both]

    id_like_names = sorted((name for name in names if name == "name" or is_id(name)), key=is_id)  # `name` is first
    id_like_columns = shared_columns(id_like_names)
    key_columns = [column for column in id_like_columns if column.identifies_all]
    if key_columns:
        return key_columns, []

    string_columns = shared_columns(name for name in names if field_types[name] is str)
    key_columns = [column for column in id_like_columns if column.name == "name" or not column.has_duplicates]
    key_columns += [column for column in string_columns if column.identifies_all]
    if not key_columns:
        # A string that is unique for only some items is weaker evidence than their positions, unless they have moved.
        key_columns = [column for column in string_columns if len(column.pairing) > 1 and _has_moved(column.pairing)]
    if not key_columns:
        return [], []

    # An integer field may be the real ID if its values are unique and all of them occur in the old list too.
    veto_columns = [
        column
        for column in shared_columns(name for name in names if field_types[name] is int)
        if column.identifies_all and column.is_unambiguous and None not in column.pairing.values()
    ]
    return key_columns, veto_columns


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


def may_identify(name: str) -> bool:
    """Returns whether `identifying_fields` can return a field with this name."""
    return name == "name" or is_id(name)


def is_id(name: str) -> bool:
    return name in ID_FIELDS or _ID_LIKE_FIELD.search(name) is not None


def _pair_unchanged(new: Sequence[Any], old: Sequence[Any], pairing: _Pairing) -> _Pairing:
    """Pairs the remaining items with equal older ones, first with those at the same index."""
    paired_old_indexes = set(pairing.values())
    additional_pairs: _Pairing = {}
    unpaired_old_indexes: dict[str, list[int]] = {}  # by the item's repr, in descending order
    with suppress(RecursionError):
        new_reprs = {index: repr(item) for index, item in enumerate(new) if index not in pairing}
        for old_index in reversed(range(len(old))):
            if old_index in paired_old_indexes:
                continue
            old_repr = repr(old[old_index])
            if new_reprs.get(old_index) == old_repr:
                additional_pairs[old_index] = old_index
            else:
                unpaired_old_indexes.setdefault(old_repr, []).append(old_index)
        for index, new_repr in new_reprs.items():
            if index not in additional_pairs and unpaired_old_indexes.get(new_repr):
                additional_pairs[index] = unpaired_old_indexes[new_repr].pop()
    return additional_pairs


def item_names(items: Sequence[Any], field: str) -> list[str | None]:
    """Returns for each item the path segment that selects it at any index, such as `id=sword-9`, or None."""
    return [*map(item_namer(items, field), items)]


def item_namer(items: Sequence[Any], field: str) -> Callable[[Any], str | None]:
    """Returns a function that names one of these items as `item_names` does."""
    ids = distinct_ids(items) if field == "id" else None  # a faster path for the usual case
    values = ids or [value for value in _field_values(items, field) if value is not None]
    occurrences = Counter(map(str, values))

    def name_of(item: Any) -> str | None:
        (value,) = _field_values([item], field)
        text = str(value)
        is_usable = value is not None and "=" not in field and len(text) <= NAME_CHARS_MAX
        return f"{field}={text}" if is_usable and occurrences[text] == 1 else None

    return name_of


def indexes_of_named_item(items: Sequence[Any], name: str) -> list[int]:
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
