"""Finds maps that JSON cannot represent, because two of their keys have the same text, as 3 and "3" do."""

from collections.abc import Callable
from gc import get_referents, is_tracked
from typing import Any, Final

import msgspec

_PARENT_TYPES: Final = frozenset({dict, list, tuple})


def _as_json_text(key: Any) -> str:
    return key if isinstance(key, str) else msgspec.json.encode(key, enc_hook=repr).decode().strip('"')


def find_key_clash(value: Any, text_of: Callable[[Any], str] = _as_json_text) -> str | None:
    """Returns two such keys within decoded data, as in `3 and '3'`."""
    parents = [value] if type(value) in _PARENT_TYPES else []
    while parents:
        children = get_referents(*parents)  # omits the keys of a dict if they are all strings
        if len(children) != sum(map(len, parents)):
            for parent in parents:
                if type(parent) is dict and len({*map(type, parent)}) > 1 and (clash := clashing_keys(parent, text_of)):
                    return clash
        if not get_referents(*children):  # the last layer is usually the largest
            return None
        # The collector tracks whatever can contain a dict, and this test is much faster than that of the type.
        parents = [child for child in filter(is_tracked, children) if type(child) in _PARENT_TYPES]
    return None


def clashing_keys(keys: dict[Any, Any], text_of: Callable[[Any], str] = _as_json_text) -> str | None:
    keys_by_text: dict[str, Any] = {}
    for key in keys:
        if (other := keys_by_text.setdefault(text_of(key), key)) is not key:
            return f"{other!r:.80} and {key!r:.80}"
    return None
