"""Looks up, compares and converts the fields of plain data.

A field is addressed by a JSON pointer (RFC 6901). Instead of an index, a segment may select a list item by one of its
fields, as in `/inv/id=sword-9`.

A *member* is an entry of a dict or an item of a list. A `Number` is a float that retains its exact JSON text
(`encoding/exact.py`).
"""

import re
from collections.abc import Iterable
from datetime import datetime
from decimal import Decimal
from functools import partial
from math import isfinite, isnan
from typing import Any, Final
from unicodedata import normalize

import msgspec

from lastgood.encoding.codecs.plain import zone_name
from lastgood.encoding.exact import Number, as_raw, convert_numbers, exceeds_float_precision, to_decimal
from lastgood.encoding.fields.items import Row, indexes_of_named_item, items_of, keys_of

ABSENT: Final[Any] = msgspec.UNSET
# Matches NaN or an infinity in msgpack. Other data may match by coincidence.
NOT_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
_DECIMAL: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?(E[+-][0-9]+)?")
_TEXT_ONLY: Final = frozenset({str})

type PathSegments = tuple[str | None, ...]  # the segments of a path, where None matches any member


class NoSuchField(LookupError):
    """Raised if a pointer refers to a missing field. The message contains the path up to the missing segment."""


def field(state: Any, pointer: str) -> Any:
    """Returns the value at a pointer. Raises NoSuchField, or ValueError if the pointer is invalid."""
    if pointer and not pointer.startswith("/"):
        raise ValueError(f"path: {pointer!r:.80} is not a JSON pointer; it must be empty or begin with /")
    resolved_path = ""
    for segment in pointer.split("/")[1:]:
        name = segment.replace("~1", "/").replace("~0", "~")
        try:
            state = state[int(name)] if isinstance(state, list) and name.isdigit() else _member_by_name(state, name)
        except KeyError, IndexError, TypeError:
            is_dotted_path = "." in name and isinstance(state, dict) and name.partition(".")[0] in state
            advice = "; separate the parts of a path with /" if is_dotted_path else ""
            raise NoSuchField(f"there is no {resolved_path}/{segment}"[:200] + advice) from None
        resolved_path += f"/{segment}"
    return state


def _member_by_name(state: Any, name: str) -> Any:
    """Finds a member by the text of its key, because JSON writes all keys as text."""
    if isinstance(state, list):
        return state[key_for_segment(state, name)]
    if not isinstance(state, dict):
        raise TypeError(name)
    return state[_key_by_name(state, name)]


def _key_by_name(state: dict[Any, Any], name: str) -> Any:
    """Returns the key whose text is `name`, or raises KeyError.

    Unicode normalization is ignored if the match is unique, because macOS produces names in decomposed form.
    """
    if name in state:
        return name
    if type(state) is Row:
        return {column.lower(): column for column in state}[name.lower()]
    keys = _keys_by_text(state)
    if name not in keys and not name.isascii():
        equivalent_names = [text for text in keys if normalize("NFC", text) == normalize("NFC", name)]
        name = equivalent_names[0] if len(equivalent_names) == 1 else name
    return keys[name]


def json_of(value: Any) -> bytes:
    """Encodes a value as JSON. Keys such as tuples become strings with their own JSON: `{"[3,4]": "water"}`."""
    return msgspec.json.encode(value, enc_hook=_encode_unsupported)


def _encode_unsupported(value: Any) -> str | msgspec.Raw:
    """Returns a substitute for a value or key that msgspec cannot encode."""
    if type(value) is Number:
        return as_raw(value)
    is_unsupported_key = value is None or isinstance(value, bool | tuple | frozenset)
    return json_of(value).decode() if is_unsupported_key else str(value)


def stringify_non_finite(state: Any) -> Any:
    """Replaces NaN and infinities with strings, in place. JSON would make them null, and NaN never equals itself."""
    wrapper = [state]  # allows the state itself to be replaced
    stack: list[Any] = [wrapper]
    while stack:
        container = stack.pop()
        members = container.items() if isinstance(container, dict) else enumerate(container)
        for key, value in members:
            if isinstance(value, dict | list):
                stack.append(value)
            elif isinstance(value, float) and not isfinite(value):
                if isnan(value):
                    container[key] = "NaN"
                else:
                    container[key] = "Infinity" if value > 0 else "-Infinity"
    return wrapper[0]


def key_as_text(key: Any) -> str:
    """Returns the text that represents a key in paths."""
    return key if isinstance(key, str) else json_of(key).decode().strip('"')


def _keys_by_text(state: dict[Any, Any]) -> dict[str, Any]:
    """Maps the text of each key to the key. Raises ValueError if two keys have the same text."""
    keys = {key_as_text(key): key for key in state}
    if len(keys) < len(state):
        clash = next(key for key in state if keys[key_as_text(key)] is not key)
        raise ValueError(
            f"{clash!r:.80} and {keys[key_as_text(clash)]!r:.80} are both keys of a map, but have the same "
            "representation in JSON"
        )
    return keys


def coerce_to_old_types(new: Any, old: Any, *, from_class: bool = False) -> Any:
    """Converts the JSON value `new` to the types of `old`, since JSON lacks times, bytes, sets and non-string keys.

    `from_class` means that `old` was saved from a class, whose Decimal fields are stored as strings. A new number in
    such a field also becomes a string if a float would round it.
    """
    convert = partial(coerce_to_old_types, from_class=True) if from_class else coerce_to_old_types
    if isinstance(old, dict) and isinstance(new, dict):
        old_keys = _keys_by_text(old)
        key_types = set(map(type, old))
        converted = {}
        for name, value in new.items():
            if name in old_keys:
                key = old_keys[name]
                converted[key] = convert(value, old[key])
            else:
                converted[_convert_new_key(name, key_types)] = value
        return converted
    if isinstance(old, list) and isinstance(new, list):
        if not old:
            return new
        last_index = len(old) - 1  # appended items take their types from the last old item
        return [convert(item, old[min(index, last_index)]) for index, item in enumerate(new)]
    if isinstance(old, float) and new in ("NaN", "Infinity", "-Infinity"):
        return float(new)
    if from_class and isinstance(old, str) and exceeds_float_precision(new) and _DECIMAL.fullmatch(old):
        return new.text
    if old is None or isinstance(old, str | int | float | dict | list):
        return new
    is_unchanged = msgspec.json.decode(json_of(old)) == new
    return old if is_unchanged else _convert_or_default(new, type(old), default=new)


def _convert_new_key(name: str, key_types: set[type]) -> Any:
    """Converts a new key to the type that all other keys share, if possible, such as an integer for player IDs."""
    if len(key_types) != 1 or str in key_types:
        return name
    (key_type,) = key_types
    try:
        return _convert_or_default(msgspec.json.decode(name), key_type, name)
    except msgspec.DecodeError:
        return _convert_or_default(name, key_type, name)


def _convert_or_default(value: Any, target_type: type, default: Any) -> Any:
    if target_type is Decimal and type(value) is Number:
        return to_decimal(value)
    try:
        return msgspec.convert(convert_numbers(value, float), target_type)
    except msgspec.ValidationError, TypeError:
        return default


def is_same(first: Any, second: Any, *, is_strict: bool = True) -> bool:
    """Compares two values recursively. Unlike with `==`, NaN equals NaN, and True differs from 1, even as a key.

    Decimals must also have the same digits, and times the same zone. Use it to show or restore a difference.
    """
    if type(first) in (int, str):
        return type(first) is type(second) and bool(first == second)
    stack = [(first, second)]
    while stack:
        first, second = stack.pop()
        if first is second:
            continue
        if isinstance(first, dict) and isinstance(second, dict) and first.keys() == second.keys():
            stack += zip(first.values(), map(second.get, first), strict=True)
            if is_strict and not _TEXT_ONLY.issuperset(map(type, first)):
                stack += _pair_equal_keys(first, second)
        elif isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
            stack += zip(first, second, strict=True)
        elif not have_same_type(first, second):
            return False
        elif is_strict and type(first) in (Decimal, datetime):
            if (str(first), zone_name(first)) != (str(second), zone_name(second)):
                return False
        elif is_strict and type(first) is tuple and len(first) == len(second):
            stack += zip(first, second, strict=True)
        elif first != second:
            are_both_nan = not (first == first or second == second)
            if not are_both_nan:
                return False
        elif is_strict and type(first) in (set, frozenset):
            stack += _pair_equal_keys(first, second)
    return True


def is_equal(first: Any, second: Any) -> bool:
    """Like `is_same`, but ignores digits, zones and the types of equal keys, which programs change in passing.

    Use it to recognize an item, or to decide whether someone has changed a value.
    """
    return is_same(first, second, is_strict=False)


def _pair_equal_keys(first: Iterable[Any], second: Iterable[Any]) -> list[tuple[Any, Any]]:
    second_keys = {key: key for key in second}
    return [(key, second_keys[key]) for key in first]


def have_same_type(first: Any, second: Any) -> bool:
    """Returns whether the values have the same type. A `Number` counts as a float."""
    return type(first) is type(second) or (isinstance(first, float) and isinstance(second, float))


class AlignedItems(dict[Any, Any]):
    """Holds the items of an older list or table under the index or rowid that each has in the current state.

    Items without a current counterpart have keys that the current state does not use. `unclear` contains the keys of
    the current items that might correspond to one of those.
    """

    unclear: frozenset[Any] = frozenset()
    is_by_position = False  # whether the items have no field that identifies them


def escape_segment(key: Any) -> str:
    """Escapes a key for use as a segment of a JSON pointer."""
    return key_as_text(key).replace("~", "~0").replace("/", "~1")


def split_pointer(pointer: str) -> tuple[str, ...]:
    """Splits a JSON pointer into unescaped segments."""
    return tuple(part.replace("~1", "/").replace("~0", "~") for part in pointer.split("/")[1:])


def is_item_name(container: Any, name: str) -> bool:
    """Returns whether a path segment selects a list item by one of its fields, as in `id=sword-9`."""
    return "=" in name and isinstance(container, list | AlignedItems)


def key_for_segment(container: Any, name: str) -> Any:
    """Returns the key or index that a path segment selects, or ABSENT if there is no such member."""
    if is_item_name(container, name):
        indexes = indexes_of_named_item(items_of(container), name)
        return keys_of(container)[indexes[0]] if len(indexes) == 1 else ABSENT
    if isinstance(container, dict):
        try:
            return _key_by_name(container, name)
        except KeyError, ValueError:
            return ABSENT
    is_valid_index = isinstance(container, list) and name.isdecimal() and int(name) < len(container)
    return int(name) if is_valid_index else ABSENT


def member(container: Any, key: Any) -> Any:
    """Returns the member with that key or index, or ABSENT."""
    if isinstance(container, dict):
        return container.get(key, ABSENT)
    is_valid_index = isinstance(container, list) and type(key) is int and 0 <= key < len(container)
    return container[key] if is_valid_index else ABSENT
