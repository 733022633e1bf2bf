"""Finds the text that the serializers of a pydantic model produce for its bytes, such as base64url or hexadecimal.

Pydantic returns that text as bytes, which would be encoded a second time for every reader of JSON. Bytes without a
serializer remain bytes, because they have no text that all readers understand.
"""

from __future__ import annotations

import dataclasses
from base64 import urlsafe_b64encode
from collections import deque
from collections.abc import Mapping
from typing import Any, Final

from lastgood.changing.origins import Path
from lastgood.memento.models import accepted_names, leaves

KEY_SUFFIX: Final = "(the key)"  # distinguishes the path of a key from that of its value


class EncodedBytes:
    """The texts for the bytes of one state, by their paths.

    Unless the state `was_json`, its readers expect raw bytes, so only bytes that are already encoded become text.
    """

    def __init__(self, *, was_json: bool) -> None:
        self._was_json = was_json
        self._unexamined_models: list[tuple[Any, Any, Path]] = []
        self._texts: dict[Path, str] = {}
        self._encoded_values: set[bytes] = set()
        self.has_replaced = False

    def add_model(self, model: Any, form: Any, path: Path) -> None:
        """Registers a model with its `saved_form`. Most states have no bytes, so it is examined only on demand."""
        self._unexamined_models.append((model, form, path))

    def _examine(self, model: Any, form: Any, path: Path) -> None:
        """Records the texts of a model's fields, except for those of nested models."""
        cls: Any = type(model)
        is_root = cls.__pydantic_root_model__
        is_base64 = cls.model_config.get("ser_json_bytes") == "base64"
        for name, (stored_name, *_) in accepted_names(cls).items():
            if not _holds_bytes(form if is_root or not isinstance(form, dict) else form.get(stored_name)):
                continue
            value = getattr(model, name, None)
            included_names = None if is_root else {name}
            try:
                dump = model.model_dump(
                    mode="json", include=included_names, by_alias=False, round_trip=True, warnings=False
                )
            except ValueError:  # bytes without a serializer are not valid UTF-8
                continue
            if is_root:
                self._add(value, dump, path, is_base64)
            elif isinstance(dump, dict):
                self._add(value, dump.get(name), (*path, stored_name), is_base64)

    def _add(self, value: Any, dump: Any, path: Path, is_base64: bool) -> None:
        if isinstance(dump, str):
            is_raw = isinstance(value, bytes | bytearray)
            if not is_raw or dump.encode() != (urlsafe_b64encode(value) if is_base64 else value):
                self._texts[path] = dump
                self._encoded_values.add(dump.encode())
        elif isinstance(dump, list) and isinstance(value, list | tuple | set | frozenset | deque):
            for index, (item, dumped_item) in enumerate(zip(value, dump, strict=False)):
                self._add(item, dumped_item, (*path, index), is_base64)
        elif isinstance(dump, dict) and isinstance(value, Mapping):
            for (key, item), (dumped_key, dumped_item) in zip(value.items(), dump.items(), strict=False):
                self._add(key, dumped_key, (*path, key, KEY_SUFFIX), is_base64)
                self._add(item, dumped_item, (*path, key), is_base64)
        elif isinstance(dump, dict) and dataclasses.is_dataclass(value):
            for name, dumped_item in dump.items():
                self._add(getattr(value, name, None), dumped_item, (*path, name), is_base64)

    def to_stored(self, value: bytes, path: Path) -> bytes | str:
        """Returns what to store for the bytes at a path, which a serializer may already have encoded."""
        while self._unexamined_models:
            self._examine(*self._unexamined_models.pop())
        if path not in self._texts or not (self._was_json or value in self._encoded_values):
            return value
        self.has_replaced = True
        return self._texts[path] if self._was_json else value.decode()


def _holds_bytes(value: Any) -> bool:
    for item in leaves(value):
        if isinstance(item, bytes):
            return True
        if dataclasses.is_dataclass(item):
            field_values = [getattr(item, field.name, None) for field in dataclasses.fields(item)]
            if _holds_bytes(field_values):
                return True
    return False
