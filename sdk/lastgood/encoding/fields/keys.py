"""Describes maps that JSON cannot represent, because two of their keys have the same text in paths."""

from typing import Any

from lastgood.encoding.codecs.key_clashes import find_key_clash
from lastgood.encoding.fields.fields import key_as_text


def describe_key_clash(value: Any) -> str | None:
    """Describes two such keys within decoded data, of which a JSON parser would keep only one."""
    clash = find_key_clash(value, key_as_text)
    return clash and f"a map has the keys {clash}, which JSON cannot distinguish; in Python, pass type=dict"
