"""Finds the fields that differ between two versions of a state."""

from collections.abc import Callable, Iterator
from datetime import datetime
from gc import get_referents
from itertools import count, islice
from operator import is_
from typing import Any, Final, NamedTuple

import msgspec

from lastgood.api.answers import FieldChange
from lastgood.encoding.codecs.plain import zone_name
from lastgood.encoding.fields.alignment import rekey_to_current
from lastgood.encoding.fields.fields import ABSENT, escape_segment, is_same, json_of, key_as_text, member
from lastgood.encoding.fields.items import ItemMatch, Rows, are_lists, item_namer, items_of, keys_of, match_list_items

type DifferenceMask = (
    "dict[Any, DifferenceMask] | None"  # the members that differ, or None if the value differs as a whole
)
type Pair = tuple[Any, Any, Any]  # a key or index, followed by the old and the new value at it
type _Comparison = tuple[str, str, Any, Any]  # path, path with the names of items, old value, new value
type _Namer = Callable[[Any, Any], str | None]  # names a list item, given its old and its new value

# Containers are compared as a whole down to this depth. Each level compares the changed ones again, so without a limit,
# the time would be quadratic in the depth.
SKIPPING_DEPTH_MAX: Final = 8
SKIPPED_BYTES_MAX: Final = 1 << 20  # a larger container is compared in parts, which needs less memory
_CONTAINERS: Final = (dict, list, tuple, set, frozenset)


class _Rekeyed(NamedTuple):
    """Takes the place of a member's old value if its key has kept its text but changed its type, as from 3 to "3"."""

    value: Any
    key_types: list[str]


def diff_fields(before: Any, after: Any, limit: int) -> tuple[list[FieldChange], bool]:
    """Returns the first `limit` fields that differ, and whether there are more.

    The path of a removed list item contains its old index, and that of any other item its new index. `item_path`
    identifies items by a field, and so avoids this ambiguity.
    """
    field_changes = list(islice(_iter_changes(before, after), limit + 1))
    return field_changes[:limit], len(field_changes) > limit


def find_type_changes(before: Any, after: Any, limit: int) -> list[FieldChange]:
    """Returns the first `limit` fields with a change of type that their JSON does not show."""
    return list(islice((change for change in _iter_changes(before, after) if change.types), limit))


def may_differ_in_types(before: Any, after: Any) -> bool:
    """Compares the types within two values that have the same JSON. It is much faster than `find_type_changes`."""
    layers = [[before], [after]]
    while layers[0] and (types := [*map(type, layers[0])]) == [*map(type, layers[1])]:
        if datetime in types and not all(
            is_same(old, new) for old, new in zip(*layers, strict=True) if type(old) is datetime
        ):
            return True
        layers = [get_referents(*[value for value in layer if isinstance(value, _CONTAINERS)]) for layer in layers]
    return any(layers)


def _iter_changes(before: Any, after: Any) -> Iterator[FieldChange]:
    stack: list[Iterator[_Comparison]] = [iter([("", "", before, after)])]
    while stack:  # not recursive, because a state may be nested deeper than Python's stack
        comparison = next(stack[-1], None)
        if comparison is None:
            stack.pop()
            continue
        path, item_path, old, new = comparison
        if 1 < len(stack) <= SKIPPING_DEPTH_MAX and _are_equal_containers(old, new):
            continue
        if are_lists(old, new):
            item_match = match_list_items(items_of(new), items_of(old))
            stack.append(
                _child_comparisons(
                    path, item_path, _pair_items(old, new, item_match), _pair_namer(old, new, item_match)
                )
            )
        elif isinstance(old, dict) and isinstance(new, dict):
            stack.append(_child_comparisons(path, item_path, _pair_members(old, new)))
        elif not is_same(old, new):
            yield _field_change(path, item_path, old, new)


def _field_change(path: str, item_path: str, old: Any, new: Any) -> FieldChange:
    types = ABSENT
    if type(old) is _Rekeyed:
        old, types = old
    old_json = ABSENT if old is ABSENT else msgspec.Raw(json_of(old))
    new_json = ABSENT if new is ABSENT else msgspec.Raw(json_of(new))
    if not types and (old_json == new_json or _have_same_members(old, new)) and _type_name(old) != _type_name(new):
        types = [_type_name(old), _type_name(new)]
    return FieldChange(path, old_json, new_json, ABSENT if item_path == path else item_path, types)


def _have_same_members(old: Any, new: Any) -> bool:
    """Returns whether two collections have the same JSON, apart from the arbitrary order of a set."""
    if isinstance(new, set | frozenset):
        old, new = new, old
    if not isinstance(old, set | frozenset) or not isinstance(new, set | frozenset | list | tuple):
        return False
    return len(old) == len(new) and sorted(map(json_of, old)) == sorted(map(json_of, new))


def _type_name(value: Any) -> str:
    """Returns a name such as `Decimal`. It includes the members of sets and tuples, which are compared as a whole."""
    name = "float" if isinstance(value, float) else type(value).__name__
    if isinstance(value, set | frozenset | tuple) and value:
        return f"{name}[{' | '.join(sorted(set(map(_type_name, value))))}]"
    return f"{name}[{zone}]" if (zone := zone_name(value)) else name


def _child_comparisons(
    path: str, item_path: str, pairs: Iterator[Pair], name_of: _Namer | None = None
) -> Iterator[_Comparison]:
    for key, old, new in pairs:
        if old is new or _is_shallow_copy(old, new):  # an edited copy shares most of its values with the original
            continue
        segment = escape_segment(key)
        item_name = name_of and name_of(old, new)
        item_segment = escape_segment(item_name) if item_name else segment
        yield f"{path}/{segment}", f"{item_path}/{item_segment}", old, new


def _are_equal_containers(old: Any, new: Any) -> bool:
    """Compares two dicts or lists without a loop in Python. False can also mean that it is unknown."""
    try:
        if type(old) not in (dict, list) or old != new:
            return False
        # Unlike `==`, the encoding distinguishes 1, 1.0 and True. It does not distinguish all other types.
        encoded = msgspec.msgpack.encode(old, enc_hook=str)
        if len(encoded) > SKIPPED_BYTES_MAX or encoded != msgspec.msgpack.encode(new, enc_hook=str):
            return False
        return not may_differ_in_types(old, new)
    except MemoryError, OverflowError, RecursionError, TypeError, ValueError:
        return False


def _is_shallow_copy(old: Any, new: Any) -> bool:
    has_same_values = type(old) is type(new) is dict and all(map(is_, old.values(), new.values(), strict=False))
    return has_same_values and [*old] == [*new] and {*map(type, old)} <= {str}


def _pair_namer(old: Any, new: Any, item_match: ItemMatch | None) -> _Namer | None:
    """Returns a function that names a pair of items, as in `id=sword-9`, if the name is unique in both lists."""
    item_match = item_match or match_list_items(items_of(old), ())
    if item_match is None or not isinstance(new, list):
        return None
    namers = [item_namer(items, item_match.field) for items in (old, new)]
    is_id = item_match.is_by_id or item_match.field == "name"

    def name_of(old_item: Any, new_item: Any) -> str | None:
        pair = (old_item, new_item)
        names = {namer(item) for namer, item in zip(namers, pair, strict=True) if item not in (ABSENT, None)}
        is_reliable = len(names) == 1 and (is_id or old_item is not ABSENT)
        return names.pop() if is_reliable else None

    return name_of


def _pair_members(old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[Pair]:
    added_keys = dict.fromkeys(key for key in new if key not in old)
    added_keys_by_text = {key_as_text(key): key for key in added_keys} if len(new) - len(added_keys) < len(old) else {}
    new_keys = {key: key for key in new if type(key) is not str}  # 1, True and Decimal(1) are equal
    for key, old_value in old.items():
        new_key = new_keys.get(key, key) if key in new else added_keys_by_text.pop(key_as_text(key), ABSENT)
        added_keys.pop(new_key, None)
        if new_key is ABSENT or new_key is key or is_same(key, new_key):
            yield key, old_value, new.get(key, ABSENT)
        else:
            yield key, _Rekeyed(old_value, [f"{_type_name(key)} key", f"{_type_name(new_key)} key"]), new[new_key]
    for key in added_keys:
        yield key, ABSENT, new[key]


def _pair_items(old: Any, new: Any, item_match: ItemMatch | None) -> Iterator[Pair]:
    """Pairs the items of two lists or `Rows`.

    Items that have only been reordered are compared by position, so that different states never appear equal.
    """
    if item_match is None:
        yield from _pair_members(old, new) if isinstance(new, Rows) else _pair_by_position(old, new)
        return
    if isinstance(new, list) and item_match.keeps_positions(old):
        yield from zip(count(), old, new)
        return
    old_keys = keys_of(old)
    new_keys = keys_of(new)
    old_key_by_new = {
        key: old_keys[old_index]
        for key, old_index in zip(new_keys, item_match.old_indexes, strict=True)
        if old_index is not None
    }
    paired_old_keys = set(old_key_by_new.values())
    are_all_paired = isinstance(new, list) and len(paired_old_keys) == len(old) == len(new)
    is_reordered = are_all_paired and [*old_key_by_new.values()] != old_keys
    if is_reordered and all(is_same(old[old_key_by_new[key]], new[key]) for key in old_key_by_new):
        yield from _pair_by_position(old, new)
        return

    # Unmatched items at the same position are paired too, unless their IDs prove that they are different items.
    # The name or other string that identified the item may have been edited, or an empty slot filled.
    for index, key in enumerate(new_keys):
        if key in old_key_by_new or key in paired_old_keys:
            continue
        old_item = member(old, key)
        if old_item is ABSENT:
            continue
        is_different_item = item_match.is_by_id and index not in item_match.unclear and isinstance(old_item, dict)
        if not is_different_item:
            old_key_by_new[key] = key
            paired_old_keys.add(key)

    for key in old_keys:
        if key not in paired_old_keys:
            yield key, old[key], ABSENT
    for key in new_keys:
        old_item = old[old_key_by_new[key]] if key in old_key_by_new else ABSENT
        yield key, old_item, new[key]


def _pair_by_position(old: list[Any], new: list[Any]) -> Iterator[Pair]:
    """Pairs items by index. If the lengths differ, the common prefix and suffix are skipped.

    An insertion or removal is then reported alone, rather than as a change to every item after it.
    """
    prefix_length = 0
    suffix_length = 0
    if len(old) != len(new):
        min_length = min(len(old), len(new))
        while prefix_length < min_length and is_same(old[prefix_length], new[prefix_length]):
            prefix_length += 1
        while suffix_length < min_length - prefix_length and is_same(old[-1 - suffix_length], new[-1 - suffix_length]):
            suffix_length += 1
    for index in range(prefix_length, max(len(old), len(new)) - suffix_length):
        old_item = old[index] if index < len(old) - suffix_length else ABSENT
        new_item = new[index] if index < len(new) - suffix_length else ABSENT
        yield index, old_item, new_item


def difference_mask(state: Any, other: Any) -> DifferenceMask:
    """Returns a mask of the fields of `state` that differ in another version. It is empty if the two are equal."""
    if are_lists(state, other) and len(state) == len(other):
        other = rekey_to_current(other, state, ignored_field="", has_explicit_index=False)
        keys = keys_of(state)
        if any(member(other, key) is ABSENT for key in keys):
            return None
    elif isinstance(state, dict) and isinstance(other, dict):
        keys = [*state | other]
    else:
        return {} if is_same(state, other) else None
    return {key: mask for key in keys if (mask := difference_mask(member(state, key), member(other, key))) != {}}


def select_masked_values(version: Any, state: Any, mask: DifferenceMask) -> Iterator[Any]:
    """Yields the values that `version` has in the fields that `mask` selects from `state`."""
    if mask is None:
        yield version
        return
    if are_lists(version, state):
        version = rekey_to_current(version, state, ignored_field="", has_explicit_index=False)
    for key, child_mask in mask.items():
        yield from select_masked_values(member(version, key), member(state, key), child_mask)
