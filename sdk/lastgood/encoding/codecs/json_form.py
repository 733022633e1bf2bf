"""Converts between typed values and their *JSON form*: what JSON would return, except that named zones remain.

A `JsonCodec` stores a state with such a zone in this form, so that readers without a type see no other difference.
Its keys are strings, which a typed load converts.
"""

from collections.abc import Callable
from datetime import datetime
from typing import Any

import msgspec

from lastgood.encoding.checks.diagnostics import explain_encoding_errors
from lastgood.encoding.classes.stable_forms import field_names, has_named_zones, to_stable_form
from lastgood.encoding.codecs.key_clashes import clashing_keys, find_key_clash
from lastgood.encoding.codecs.plain import LOSSLESS_TYPES, pack_plain, unpack_plain
from lastgood.encoding.frame import Incompatible, Unsavable


def encode_json_form(value: Any, name: str, enc_hook: Callable[[Any], Any] | None = None) -> bytes | memoryview:
    """Encodes the JSON form of a value as plain values. Raises Unsavable."""

    def is_final(form: Any) -> bool:
        return type(form) is str or (type(form) is datetime and has_named_zones(form))

    def through_json(form: Any) -> Any:
        return msgspec.json.decode(msgspec.json.encode(form, enc_hook=enc_hook or reject))

    def convert(form: Any) -> Any:
        if type(form) is list:
            return list(map(convert, form))
        if type(form) is dict:
            keys = (key if is_final(key) else next(iter(through_json({key: None}))) for key in form)
            converted = dict(zip(keys, map(convert, form.values()), strict=True))
            if len(converted) < len(form):
                refuse_key_clash(form, name)
            return converted
        return form if type(form) in LOSSLESS_TYPES or type(form) is int or is_final(form) else through_json(form)

    with explain_encoding_errors(value, name) as reject:
        json_form = convert(to_stable_form(value, lambda time: time))
    return pack_plain(json_form, name).payload


def refuse_key_clash(data: Any, name: str) -> None:
    """Raises Unsavable if JSON would merge two keys within plain data."""
    if clash := find_key_clash(data):
        raise Unsavable(f"a map in {name} has the keys {clash}, which JSON cannot distinguish; use only the string")


def decode_plain(payload: bytes | memoryview, type: Any = Any, dec_hook: Any = None) -> Any:
    """Decodes plain values, and converts them to `type`. Raises Incompatible, MsgspecError or ValueError."""
    data = unpack_plain(payload)
    return data if type is Any else convert_plain(data, type, dec_hook)


def convert_plain(data: Any, declared_type: Any, dec_hook: Any = None) -> Any:
    """Converts plain data, whose keys may be strings in place of their declared types."""
    value = msgspec.convert(data, declared_type, dec_hook=dec_hook, str_keys=True)
    if find_key_clash(data):  # this is harmless if the type keeps both keys, or omits the map
        _refuse_merged_keys_within(data, value)
    return value


def refuse_merged_keys(stored: dict[Any, Any], loaded: dict[Any, Any]) -> None:
    """Raises Incompatible if the conversion of a map has made one key out of two."""
    if len(loaded) < len(stored) and (clash := clashing_keys(stored)):
        raise Incompatible(
            f"a stored map has the keys {clash}, which its type would merge; remove one in a change without a type"
        )


def _refuse_merged_keys_within(data: Any, value: Any) -> None:
    pairs: Any = ()
    cls: Any = type(value)
    if isinstance(data, dict) and isinstance(value, dict):
        refuse_merged_keys(data, value)
        has_fields = all(type(key) is str and key in data for key in value)  # a TypedDict may omit or reorder them
        pairs = zip(map(data.get, value) if has_fields else data.values(), value.values(), strict=False)
    elif isinstance(data, dict):
        names = field_names(cls) or [(key, key) for key in data if type(key) is str]
        pairs = [(data.get(stored_name), getattr(value, name, None)) for name, stored_name in names]
    elif isinstance(data, list | tuple) and isinstance(value, list | tuple):
        pairs = zip(data, value, strict=False)
    for pair in pairs:
        _refuse_merged_keys_within(*pair)
