"""Fields of plain data: finds one by its JSON pointer (RFC 6901), and those that differ between two states."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from math import isfinite
from typing import Any, Final
from unicodedata import normalize

import msgspec

from lastgood.answers import FieldChange

ABSENT: Final[Any] = msgspec.UNSET


class NoSuchField(LookupError):
    """Raised if a pointer leads nowhere. The text names the missing part."""


def field(state: Any, pointer: str) -> Any:
    """Finds the field that the pointer names. Raises NoSuchField, and ValueError for an invalid pointer."""
    if pointer and not pointer.startswith("/"):
        raise ValueError(f"path: {pointer!r:.80} is no JSON pointer, which is empty or begins with /")
    at = ""
    for part in pointer.split("/")[1:]:
        name = part.replace("~1", "/").replace("~0", "~")
        try:
            state = state[int(name)] if isinstance(state, list) and name.isdigit() else _member(state, name)
        except (KeyError, IndexError, TypeError):
            raise NoSuchField(f"there is no {at}/{part}"[:200]) from None
        at += f"/{part}"
    return state


def _member(state: Any, name: str) -> Any:
    """Finds a member by the text of its key, because JSON writes all keys as text."""
    if not isinstance(state, dict):
        raise TypeError(name)
    return state[key_of(state, name)]


def key_of(state: dict[Any, Any], name: str) -> Any:
    """Finds a key by its text, also if that is composed of other characters, as names from macOS are. Raises
    KeyError."""
    if name in state:
        return name
    keys = _keys(state)
    if name not in keys and not name.isascii():
        alike = [text for text in keys if normalize("NFC", text) == normalize("NFC", name)]
        name = alike[0] if len(alike) == 1 else name
    return keys[name]


def json_of(value: Any) -> bytes:
    """Encodes a value. Keys that JSON does not have, such as positions, become text with the JSON of the key:
    `{"[3,4]": "water"}`."""
    return msgspec.json.encode(value, enc_hook=_unknown)


def _unknown(value: Any) -> str:
    """Text for a value or key that JSON does not have."""
    as_key = value is None or isinstance(value, bool | tuple | frozenset)
    return json_of(value).decode() if as_key else str(value)


def in_texts(state: Any) -> Any:
    """Replaces NaN and the infinities by text, in place, because JSON would write null. Then NaN also equals NaN."""
    top = [state]
    todo: list[Any] = [top]
    while todo:
        holder = todo.pop()
        for key, value in holder.items() if isinstance(holder, dict) else enumerate(holder):
            if isinstance(value, dict | list):
                todo.append(value)
            elif isinstance(value, float) and not isfinite(value):
                holder[key] = "NaN" if value != value else "Infinity" if value > 0 else "-Infinity"
    return top[0]


def _text(key: Any) -> str:
    return key if isinstance(key, str) else json_of(key).decode().strip('"')


def _keys(state: dict[Any, Any]) -> dict[str, Any]:
    """Maps the text of each key to the key. Raises ValueError if two keys have the same text."""
    keys = {_text(key): key for key in state}
    if len(keys) < len(state):
        both = next(key for key in state if keys[_text(key)] is not key)
        raise ValueError(
            f"{both!r:.80} and {keys[_text(both)]!r:.80} are both keys of a map, and JSON has one text for them"
        )
    return keys


def fitted(new: Any, old: Any) -> Any:
    """Converts the JSON value `new` to the types of `old`, because JSON has no times, bytes and sets, and only text as
    keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        keys, kinds = _keys(old), set(map(type, old))
        return {
            keys[name] if name in keys else _key(name, kinds): fitted(inner, old[keys[name]]) if name in keys else inner
            for name, inner in new.items()
        }
    if isinstance(old, list) and isinstance(new, list):
        return [fitted(inner, old[min(at, len(old) - 1)]) for at, inner in enumerate(new)] if old else new
    if isinstance(old, float) and new in ("NaN", "Infinity", "-Infinity"):
        return float(new)
    if old is None or isinstance(old, str | int | float | dict | list):
        return new
    return old if msgspec.json.decode(json_of(old)) == new else _made(new, type(old), new)


def _key(name: str, kinds: set[type]) -> Any:
    """Gives a new key the type of all others, if possible: where players have numbers, a new player gets a number
    too."""
    if len(kinds) != 1 or str in kinds:
        return name
    (kind,) = kinds
    try:
        return _made(msgspec.json.decode(name), kind, name)
    except msgspec.DecodeError:
        return _made(name, kind, name)


def _made(new: Any, kind: type, otherwise: Any) -> Any:
    try:
        return msgspec.convert(new, kind)
    except (msgspec.ValidationError, TypeError):
        return otherwise


def changes(before: Any, after: Any, limit: int) -> tuple[list[FieldChange], bool]:
    """Returns at most `limit` fields that differ, in their order, and whether there are more."""
    found = list(islice(_changes(before, after, ""), limit + 1))
    return found[:limit], len(found) > limit


def _changes(before: Any, after: Any, path: str) -> Iterator[FieldChange]:
    todo: list[Iterator[tuple[str, Any, Any]]] = [iter([(path, before, after)])]
    while todo:  # not recursive, because a state may be nested deeper than Python's stack
        entry = next(todo[-1], None)
        if entry is None:
            todo.pop()
            continue
        at, old, new = entry
        if isinstance(old, dict) and isinstance(new, dict):
            todo.append(_members(at, old, new))
        elif isinstance(old, list) and isinstance(new, list):
            todo.append(_items(at, old, new))
        elif type(old) is not type(new) or old != new:
            yield FieldChange(at, *(each if each is ABSENT else msgspec.Raw(json_of(each)) for each in (old, new)))


def _members(at: str, old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[tuple[str, Any, Any]]:
    for key in [*old, *(key for key in new if key not in old)]:
        name = _text(key).replace("~", "~0").replace("/", "~1")
        yield f"{at}/{name}", old.get(key, ABSENT), new.get(key, ABSENT)


def _items(at: str, old: list[Any], new: list[Any]) -> Iterator[tuple[str, Any, Any]]:
    """Compares two lists. If items were inserted or removed, only these differ, not all that follow."""
    first, last = 0, 0
    if len(old) != len(new):
        shorter = min(len(old), len(new))
        while first < shorter and old[first] == new[first]:
            first += 1
        while last < shorter - first and old[-1 - last] == new[-1 - last]:
            last += 1
    for number in range(first, max(len(old), len(new)) - last):
        yield (
            f"{at}/{number}",
            old[number] if number < len(old) - last else ABSENT,
            new[number] if number < len(new) - last else ABSENT,
        )
