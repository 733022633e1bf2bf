"""Refuses to load JSON text into a model's bytes if that text can mean two different values.

An export writes bytes as base64, but pydantic reads text as UTF-8 unless `val_json_bytes` is set.
"""

import dataclasses
import logging
from base64 import b64decode, b64encode
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

import msgspec

from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import PLAIN_TYPES, leaves, models_within, types_within
from lastgood.encoding.frame import Incompatible, Memento
from lastgood.process.once import is_first_time

_log: Final = logging.getLogger("lastgood.load")


def reject_ambiguous_bytes(state: Any, declared_type: Any, stored: Memento) -> None:
    """Raises Incompatible if a model within `state` has taken base64 text of the JSON in `stored` for UTF-8."""
    suspects = list(_find_base64(state, None, "")) if _has_models_and_bytes(declared_type) else []
    stored_values = set(leaves(msgspec.json.decode(stored.payload))) if suspects else ()
    for value, cls, name in suspects:
        advice = (
            f'set val_json_bytes="base64" in the configuration of {cls.__name__} if the state was exported and '
            'imported, or val_json_bytes="utf8" if the text is to be read as it is'
        )
        if b64encode(value).decode() in stored_values:
            # A type such as Base64Bytes has decoded the text, which is correct unless an export has encoded it again.
            if is_first_time("base64 twice", cls, name):
                _log.warning("%s.%s may have been encoded as base64 twice; %s", cls.__name__, name, advice)
        elif value.decode() in stored_values:
            raise Incompatible(f"{cls.__name__}.{name} is stored as text that may or may not be base64; {advice}")


@lru_cache(maxsize=256)
def _has_models_and_bytes(declared_type: Any) -> bool:
    return bool(models_within(declared_type)) and bytes in types_within(declared_type)


def _find_base64(value: Any, owner: Any, name: str) -> Iterator[tuple[bytes, Any, str]]:
    """Yields the bytes that are valid base64, each with the class whose configuration has read it, and its field."""
    for item in leaves(value):
        cls: Any = type(item)
        if cls is bytes:
            config = getattr(owner, "model_config", None) or getattr(owner, "__pydantic_config__", {})
            if owner is not None and "val_json_bytes" not in config and _is_base64(item):
                yield item, owner, name
        elif cls in PLAIN_TYPES:
            continue
        elif is_model(cls):
            for field_name in item.model_fields_set:
                yield from _find_base64(getattr(item, field_name, None), cls, field_name)
        elif owner is not None and dataclasses.is_dataclass(cls):
            has_config = hasattr(cls, "__pydantic_config__")
            for field in dataclasses.fields(cls):
                field_value = getattr(item, field.name, None)
                yield from _find_base64(field_value, *((cls, field.name) if has_config else (owner, name)))


def _is_base64(value: bytes) -> bool:
    try:
        return bool(value) and b64encode(b64decode(value)) == value
    except ValueError:
        return False
