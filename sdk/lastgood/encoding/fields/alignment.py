"""Aligns an older state with the current one, so that a path selects the same list items even if they have moved.

A path is a tuple of segments (`PathSegments`), in which None is a wildcard. `Rows` is a SQLite table without a primary
key, which is treated like a list.
"""

from functools import lru_cache
from itertools import chain
from numbers import Number
from typing import Any

from lastgood.encoding.fields.fields import ABSENT, AlignedItems, PathSegments, is_equal, key_for_segment, member
from lastgood.encoding.fields.items import (
    ItemMatch,
    Rows,
    are_lists,
    items_of,
    keys_of,
    match_list_items,
    match_unchanged,
)


@lru_cache(maxsize=256)
def may_index_lists(names: PathSegments) -> bool:
    """Returns whether a path has a wildcard or a number, either of which may select a list item by its position."""
    return any(name is None or name.isdecimal() for name in names)


def align_to_current(
    older: Any, current: Any, names: PathSegments, ignored_field: str, *, checks_positions: bool = False
) -> Any:
    """Rearranges an older state so that the path `names` selects the same items in it as in the current state.

    Modifies `older` in place and returns the result. `ignored_field` is passed to `match`. With `checks_positions`, a
    wildcard matches an object by its position only if the fields outside the path confirm that.
    """
    if not may_index_lists(names) or not isinstance(older, dict | list):
        return older
    name = names[0]
    remaining_names = names[1:]
    if are_lists(older, current):
        item_path = remaining_names if checks_positions and name is None else None
        older = rekey_to_current(
            older, current, ignored_field, has_explicit_index=name is not None, item_path=item_path
        )
    if may_index_lists(remaining_names):
        keys = keys_of(older) if name is None else [key_for_segment(older, name)]
        for key in keys:
            if key is not ABSENT:
                current_child = member(current, key if name is None else key_for_segment(current, name))
                older[key] = align_to_current(
                    older[key], current_child, remaining_names, ignored_field, checks_positions=checks_positions
                )
    return older


def rekey_to_current(
    older: Any, current: Any, ignored_field: str, *, has_explicit_index: bool, item_path: PathSegments | None = None
) -> Any:
    """Returns the items of an older list or table under the indexes or rowids that they have in the current one.

    If no field identifies the items, positions are trusted for rowids, for an index that the user has specified, and
    for lists of equal length. In any other list, only unchanged items are matched. If `item_path` leads to the part
    of each item that will be restored, the rest of an object must confirm its position.
    """
    item_match = match_list_items(items_of(current), items_of(older), ignored_field)
    is_by_position = False
    if item_match is None:
        if has_explicit_index or isinstance(current, Rows):
            return older
        if len(current) != len(older):
            item_match = match_unchanged(current, older)
        elif (
            item_path is None
            or len(current) == 1
            or not (item_match := _match_positions(current, older, item_path)).unclear
        ):
            return older
        else:
            is_by_position = True
    elif isinstance(older, list) and item_match.keeps_positions(older):
        return AlignedItems(enumerate(older))

    current_keys = keys_of(current)
    current_key_by_old_index = dict(zip(item_match.old_indexes, current_keys, strict=True))
    items = AlignedItems()
    for old_index, old_key in enumerate(keys_of(older)):
        unused_key = old_key if member(current, old_key) is ABSENT else ("older", old_key)
        items[current_key_by_old_index.get(old_index, unused_key)] = older[old_key]
    items.unclear = frozenset(current_keys[index] for index in item_match.unclear)
    items.is_by_position = is_by_position
    return items


def _match_positions(current: list[Any], older: list[Any], item_path: PathSegments) -> ItemMatch:
    def is_same_item(item: Any, old_item: Any) -> bool:
        if not isinstance(item, dict) or is_equal(item, old_item):
            return True
        other_fields = _without(item, item_path)
        return other_fields is not ABSENT and is_equal(other_fields, _without(old_item, item_path))

    unclear = frozenset(index for index, item in enumerate(current) if not is_same_item(item, older[index]))
    if unclear and _numbers_confirm_positions(current, older, item_path):
        unclear = frozenset()
    return ItemMatch([None if index in unclear else index for index in range(len(current))], "", unclear)


def _numbers_confirm_positions(current: list[Any], older: list[Any], item_path: PathSegments) -> bool:
    """Returns whether a field of unique integers, such as a seat's number, is unchanged, and no other may show a move.

    The number may belong to the place rather than to its occupant. Any field in which the older items differ may
    identify the occupant, so only a number or flag that they all shared, such as a bet of 0, may have changed.
    """
    pairs = [pair for pair in zip(current, older, strict=True) if pair != (None, None)]  # an empty seat may be null
    rests = [_without(item, item_path) for pair in pairs for item in pair]
    if len(pairs) < 2 or not all(isinstance(item, dict) for item in chain(rests, *pairs)):
        return False
    is_confirmed = False
    for name in set(chain(*rests)):
        column = [rest.get(name, ABSENT) for rest in rests]
        values, old_values = column[::2], column[1::2]
        if all(map(is_equal, values, old_values, strict=True)):
            is_confirmed |= {*map(type, values)} == {int} and len({*values}) == len(pairs)
            continue
        were_all_equal = all(is_equal(value, old_values[0]) for value in old_values)
        if not were_all_equal or not all(isinstance(value, Number) for value in column):
            return False
    return is_confirmed


def _without(value: Any, names: PathSegments) -> Any:
    """Returns what a value has outside a path, with lists as dicts, or ABSENT if that is nothing."""
    if not names:
        return ABSENT
    if not isinstance(value, dict | list):
        return value
    selected_key = ABSENT if names[0] is None else key_for_segment(value, names[0])
    members = {
        key: _without(value[key], names[1:]) if names[0] is None or key == selected_key else value[key]
        for key in keys_of(value)
    }
    return {key: item for key, item in members.items() if item is not ABSENT} or ABSENT
