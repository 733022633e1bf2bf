"""Finds maps that JSON cannot represent, because two of their keys have the same text, as 3 and "3" do."""

from gc import get_referents, is_tracked
from typing import Any, Final

from lastgood.encoding.fields.fields import key_as_text

_PARENT_TYPES: Final = frozenset({dict, list, tuple})


def describe_key_clash(value: Any) -> str | None:
    """Describes two such keys within decoded data, of which a JSON parser would keep only one."""
    parents = [value] if type(value) in _PARENT_TYPES else []
    while parents:
        children = get_referents(*parents)  # omits the keys of a dict if they are all strings
        if len(children) != sum(map(len, parents)):
            for parent in parents:
                if type(parent) is dict and len({*map(type, parent)}) > 1 and (clash := _describe_clash(parent)):
                    return clash
        if not get_referents(*children):  # the last layer is usually the largest
            return None
        # The collector tracks whatever can contain a dict, and this test is much faster than that of the type.
        parents = [child for child in filter(is_tracked, children) if type(child) in _PARENT_TYPES]
    return None


def _describe_clash(keys: dict[Any, Any]) -> str | None:
    keys_by_text: dict[str, Any] = {}
    for key in keys:
        if (other := keys_by_text.setdefault(key_as_text(key), key)) is not key:
            keys_text = f"{other!r:.80} and {key!r:.80}"
            return f"a map has the keys {keys_text}, which JSON cannot distinguish; in Python, pass type=dict"
    return None
