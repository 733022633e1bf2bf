"""Decodes only the selected fields of each version in the log of a state. It runs in a sandbox process."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property, lru_cache
from typing import Any, Final, TypedDict

import msgspec

from lastgood.memento import exact
from lastgood.memento.anything import decode_exact_state
from lastgood.memento.frame import Kind, Memento, MementoError
from lastgood.memento.placing import payload_as_bytes
from lastgood.states.fields import NOT_FINITE, is_same, json_of, stringify_non_finite
from lastgood.states.selection import Selection

DECODERS_CACHED_MAX: Final = 16


class FieldDecoder:
    """Decodes the fields of many versions. Raises ValueError for an invalid list of fields."""

    def __init__(self, fields: str) -> None:
        self._selection = Selection.parse(fields)
        self._pruning_decoders = _pruning_decoders(fields)

    def decode(self, memento: Memento) -> Any:
        """Returns the selected fields of a state that has a generic decoder."""
        if (decode := self._pruning_decoders.get(memento.kind)) is not None:
            # A null, a list or an integer key on the way to the fields needs the general decoder.
            with suppress(msgspec.ValidationError):
                return self._selection.apply(decode(memento.payload))
        return self._selection.apply(decode_exact_state(memento))


class SelectedState:
    """One version of a state, and the JSON of its selected fields."""

    def __init__(self, memento: Memento, decoder: FieldDecoder) -> None:
        self._memento = memento
        self._selected = _for_display(decoder.decode(memento), memento)
        self.json = json_of(self._selected)

    def differs_from(self, other: SelectedState) -> bool:
        """Compares the whole states, so that the log lists the same versions as one without a selection."""
        if self.json != other.json and self._selected != other._selected:
            return True
        if self._memento.kind is other._memento.kind and self._payload == other._payload:
            return False
        try:  # the order of keys or the spelling of numbers may be the only difference
            has_same_values = self._whole == other._whole and is_same(self._whole, other._whole)
            return not has_same_values and self._whole_json != other._whole_json
        except (MementoError, ValueError, RecursionError):
            return True

    @cached_property
    def _payload(self) -> bytes:
        return payload_as_bytes(self._memento)

    @cached_property
    def _whole(self) -> Any:
        return _for_display(decode_exact_state(self._memento), self._memento)

    @cached_property
    def _whole_json(self) -> bytes:
        return json_of(self._whole)


def _for_display(value: Any, memento: Memento) -> Any:
    return stringify_non_finite(value) if NOT_FINITE.search(memento.payload) else value


@lru_cache(maxsize=DECODERS_CACHED_MAX)
def _pruning_decoders(fields: str) -> dict[Kind, Any]:
    """Returns decoders that skip everything outside the part of each path that precedes its first `*`."""
    pruned_type = _pruned_type(Selection.parse(fields))
    return {Kind.JSON: exact.decoder(pruned_type), Kind.STRUCT: msgspec.msgpack.Decoder(pruned_type).decode}


def _pruned_type(selection: Selection) -> Any:
    if not selection.children or "*" in selection.children:
        return Any
    member_types = {name: _pruned_type(child) for name, child in selection.children.items()}
    return TypedDict("Pruned", member_types, total=False)  # type: ignore[operator]
