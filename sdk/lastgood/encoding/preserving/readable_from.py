"""Keeps older code from reading a state with renamed fields, even if that state is saved without its codec."""

from typing import Any

from msgspec.structs import replace

from lastgood.encoding.codecs.anything import ARRAY_SCHEMA, GENERIC_DECODERS
from lastgood.encoding.codecs.structs import JsonCodec, StructCodec
from lastgood.encoding.frame import Memento
from lastgood.encoding.layout.placing import decode_layout


def keep_readable_from(packed: Memento | bytes, stored: Memento, loaded_type: Any) -> Memento | bytes:
    """Returns a state that was packed without a codec, with the versions of its base if these exclude older code.

    The base is `stored`, as the codec `loaded_type` has converted it. `packed` may be the content of a small state.
    """
    if isinstance(loaded_type, (StructCodec, JsonCodec)) and loaded_type.readable_from > stored.reads_from:
        stored = loaded_type._memento(b"")
    if stored.reads_from == 1:
        return packed
    memento = decode_layout(packed).memento if isinstance(packed, bytes) else packed
    if memento.schema == ARRAY_SCHEMA or not {memento.kind, stored.kind} <= GENERIC_DECODERS.keys():
        return packed
    # A fingerprint is valid only with its own encoding.
    fingerprint = stored.fingerprint if memento.kind is stored.kind else memento.fingerprint
    return replace(stored, kind=memento.kind, fingerprint=fingerprint, payload=memento.payload)
