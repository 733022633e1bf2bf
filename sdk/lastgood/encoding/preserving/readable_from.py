"""Keeps older code from reading a state with renamed fields, even if that state is saved without its codec."""

from typing import Any, get_args

from msgspec.structs import replace

from lastgood.encoding.classes.declarations import class_of, resolve_alias
from lastgood.encoding.classes.mirrors import has_fields
from lastgood.encoding.codecs.anything import ARRAY_SCHEMA, GENERIC_DECODERS, fingerprint_of
from lastgood.encoding.codecs.structs import JsonCodec, StructCodec
from lastgood.encoding.frame import Memento
from lastgood.encoding.layout.placing import decode_layout


def keep_readable_from(packed: Memento | bytes, cls: Any, stored: Memento, loaded_type: Any) -> Memento | bytes:
    """Returns a state that was packed without a codec, with the versions of its base if these exclude older code.

    The base is `stored`, as the codec `loaded_type` has converted it. `packed` may be the content of a small state.
    An unrelated class `cls` gets none of this, because the codec would load its own defaults from it.
    """
    if isinstance(loaded_type, (StructCodec, JsonCodec)) and loaded_type.readable_from > stored.reads_from:
        stored = loaded_type._memento(b"")
    if stored.reads_from == 1 or (has_fields(cls) and not _is_class_of_schema(cls, stored, loaded_type)):
        return packed
    memento = decode_layout(packed).memento if isinstance(packed, bytes) else packed
    if memento.schema == ARRAY_SCHEMA or not {memento.kind, stored.kind} <= GENERIC_DECODERS.keys():
        return packed
    # A fingerprint is valid only with its own encoding.
    fingerprint = stored.fingerprint if memento.kind is stored.kind else memento.fingerprint
    return replace(stored, kind=memento.kind, fingerprint=fingerprint, payload=memento.payload, is_from_json=False)


def _is_class_of_schema(cls: Any, stored: Memento, loaded_type: Any) -> bool:
    kind = resolve_alias(loaded_type.kind if isinstance(loaded_type, (StructCodec, JsonCodec)) else loaded_type)
    return (
        any(class_of(member) in cls.__mro__ for member in (kind, *get_args(kind)))
        or cls.__name__.lower() == stored.schema.lower()
        or fingerprint_of(cls) == stored.fingerprint
    )
