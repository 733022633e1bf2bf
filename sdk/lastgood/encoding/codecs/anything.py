"""Packs and unpacks states without an explicit codec, for `Space.save` and `Space.load`.

Dataclasses and Structs are saved as msgpack maps of their fields, plain values as described in `plain.py`, and a NumPy
array as a map of its dtype, shape and bytes. A program that changes its classes often, or must exclude fields, should
use a versioned codec instead.

A *memento* is a serialized state with its schema and checksum (see `frame.py`). Protobuf classes are recognized by
their attribute `DESCRIPTOR`.
"""

import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

import msgspec
import msgspec.inspect

from lastgood.encoding import exact
from lastgood.encoding.checks.comparison import DEPTH_MAX
from lastgood.encoding.checks.diagnostics import explain_encoding_errors
from lastgood.encoding.checks.model_bytes import reject_ambiguous_bytes
from lastgood.encoding.checks.model_validation import load_model
from lastgood.encoding.checks.proving import DeferredChecks
from lastgood.encoding.classes.declarations import explain_recursive_alias
from lastgood.encoding.classes.defaults import DefaultsFiller
from lastgood.encoding.classes.fingerprints import fingerprint
from lastgood.encoding.classes.mirrors import has_fields, is_model
from lastgood.encoding.classes.renames import FieldRenamer, field_names_within, newest_codecs
from lastgood.encoding.classes.stable_forms import find_unstable_types, has_named_zones, to_stable_form
from lastgood.encoding.codecs.json_form import decode_plain
from lastgood.encoding.codecs.plain import NO_SCHEMA, pack_plain
from lastgood.encoding.codecs.protobuf import ProtobufCodec
from lastgood.encoding.codecs.structs import Codec, StructCodec, encode_payload
from lastgood.encoding.frame import DamagedMemento, Incompatible, Kind, Memento, Unsavable

VALUE_SCHEMA: Final = "value"
ARRAY_SCHEMA: Final = "ndarray"
GENERIC_DECODERS: Final[dict[Kind, Callable[..., Any]]] = {
    Kind.STRUCT: msgspec.msgpack.decode,
    Kind.JSON: msgspec.json.decode,
    Kind.PLAIN: decode_plain,
}
"""The decoders of the kinds that can be read without their codec. Without `type=`, each returns plain data."""
type_info: Final = lru_cache(maxsize=256)(msgspec.inspect.type_info)


class _Array(msgspec.Struct):
    """A NumPy array in C order."""

    dtype: str | list[Any]
    shape: tuple[int, ...]
    data: bytes


def pack_anything(value: Any, deferred_checks: DeferredChecks | None = None) -> Memento:
    """Packs any value that `Space.save` accepts. See `pack_plain` for `deferred_checks`.

    Raises Unsavable with the path of a part that cannot be encoded.
    """
    if isinstance(value, Memento):
        return value
    cls: Any = type(value)
    if has_fields(cls) or hasattr(cls, "DESCRIPTOR"):
        codec = _codec_of(cls)
        return (
            codec.pack_soon(value, deferred_checks, is_implicit=True)
            if isinstance(codec, StructCodec)
            else codec.pack(value)
        )
    array_type: Any = getattr(sys.modules.get("numpy"), "ndarray", ())  # another thread may still be importing NumPy
    if isinstance(value, array_type):
        if value.dtype.hasobject:
            raise Unsavable(
                f"an array of {value.dtype} holds references, which cannot be serialized; use another dtype"
            )
        dtype_description = value.dtype.descr if value.dtype.names else value.dtype.str
        array = _Array(dtype_description, value.shape, value.tobytes())
        payload = encode_payload(msgspec.msgpack, array, ARRAY_SCHEMA)
        return Memento(kind=Kind.STRUCT, schema=ARRAY_SCHEMA, version=1, fingerprint=NO_SCHEMA, payload=payload)
    return pack_plain(value, VALUE_SCHEMA, deferred_checks=deferred_checks)


def unpack_anything(memento: Memento, kind: Any = None) -> Any:
    """Decodes a memento with `kind`, which is a class or a codec, or as plain data. Raises Incompatible or
    DamagedMemento.
    """
    if kind is Memento:
        return memento
    if kind is not None and (has_fields(type(kind)) or is_model(type(kind))):
        raise TypeError(f"pass the class {type(kind).__name__}, not an instance of it")
    if hasattr(kind, "unpack"):
        return kind.unpack(memento)
    if memento.kind is Kind.PROTOBUF:
        if not hasattr(kind, "DESCRIPTOR"):
            raise Incompatible(
                f"the state is a protobuf message ({memento.schema}); pass its class, as in "
                f"load({memento.schema.title()})"
            )
        return ProtobufCodec(kind, name=memento.schema, version=memento.version).unpack(memento)
    if memento.kind not in GENERIC_DECODERS:
        raise Incompatible(
            f"the state is a memento of {memento.schema!r} ({memento.kind.name.lower()}); pass the codec that created "
            "it"
        )
    try:
        if memento.schema == ARRAY_SCHEMA and memento.kind is Kind.STRUCT:
            return _to_ndarray(msgspec.msgpack.decode(memento.payload, type=_Array))
        if kind is None:
            return GENERIC_DECODERS[memento.kind](memento.payload)
        _check_renamed_fields(kind, memento)
        value = GENERIC_DECODERS[memento.kind](memento.payload, type=kind, dec_hook=load_model)
        defaults = _defaults_of(kind)
        defaults.complete_pydantic_dataclasses(value)
        defaults.fill(value)  # no codec does this when an object in a dict or list is saved again
    except msgspec.ValidationError as error:
        raise Incompatible(f"{error}: the state was saved as {memento.schema!r} version {memento.version}") from error
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        if isinstance(error, RecursionError) and (problem := explain_recursive_alias(kind)):
            raise TypeError(problem) from None
        raise DamagedMemento(f"{memento.schema}: the payload can't be read: {error}") from error
    if memento.kind is Kind.JSON:
        reject_ambiguous_bytes(value, kind, memento)
    return value


def _check_renamed_fields(kind: Any, memento: Memento) -> None:
    """Raises Incompatible if a class, which has no version, would load the default of a renamed field.

    A memento does not record the renames. Only a codec of this program that can read it shows which they are.
    """
    version, by_new_name, by_old_name = newest_codecs.get(memento.schema, (0, {}, {}))
    is_any_name_suspect = memento.reads_from > 1 and (
        fingerprint_of(kind) != memento.fingerprint
        if getattr(kind, "__name__", "").lower() == memento.schema.lower()
        else version < memento.reads_from
    )
    may_be_from_newer_code = memento.version > version or (memento.reads_from > 1 and memento.version != version)
    other_names = by_new_name if may_be_from_newer_code else {}
    if by_old_name and memento.reads_from > 1 and not field_names_within(kind).isdisjoint(by_old_name):
        other_names = by_old_name | other_names
    if is_any_name_suspect or other_names:
        plain_data = GENERIC_DECODERS[memento.kind](memento.payload)
        renamer = FieldRenamer(type_info(kind), {})
        renamer.check_missing_fields(plain_data, memento, None if is_any_name_suspect else other_names)


def decode_exact_state(memento: Memento) -> Any:
    """Decodes a memento of a GENERIC_DECODERS kind as plain data, in which each number has its exact value."""
    return (
        exact.decode(memento.payload) if memento.kind is Kind.JSON else GENERIC_DECODERS[memento.kind](memento.payload)
    )


def pack_json_text(json: bytes) -> Memento:
    """Wraps JSON text, which the caller has validated, in a memento without re-encoding it."""
    return Memento(kind=Kind.JSON, schema=VALUE_SCHEMA, version=1, fingerprint=NO_SCHEMA, payload=json)


def is_plain_value(memento: Memento) -> bool:
    """Returns whether a state is a plain value that was saved neither with a schema nor by a hot-update host."""
    return memento.schema == VALUE_SCHEMA and memento.fingerprint == NO_SCHEMA


def repack_with_schema(memento: Memento, state: Any) -> Memento:
    """Packs a new state with the schema and version of `memento`, so that the program that saved it can still read it.

    `state` has the form that `decode_exact_state` returns. Raises Unsavable.
    """
    depth, numbers = exact.depth_and_numbers(state)
    if is_plain_value(memento) and depth <= DEPTH_MAX:
        long_number = next(filter(exact.exceeds_float_precision, numbers), None)
        prefers_json = memento.kind is Kind.JSON or long_number is not None
        if prefers_json and (text := exact.encode_if_lossless(state)) is not None:
            return pack_json_text(text)
        if memento.kind is Kind.JSON and long_number is not None:
            raise Unsavable(f"the state would contain a type that JSON lacks, so {long_number!r:.80} would be rounded")
    has_schema = memento.fingerprint != NO_SCHEMA or memento.schema == ARRAY_SCHEMA
    needs_json = memento.kind is Kind.JSON and any(map(exact.exceeds_float_precision, numbers))
    may_have_zones = has_schema and not needs_json and depth <= DEPTH_MAX
    is_plain = not has_schema or memento.kind is Kind.PLAIN or (may_have_zones and has_named_zones(state))
    format_module = msgspec.msgpack if is_plain or memento.kind is Kind.STRUCT else msgspec.json
    if numbers:
        state = exact.convert_numbers(state, exact.as_raw if format_module is msgspec.json else float)
    if is_plain:
        plain = pack_plain(state, memento.schema, exact=True)
        return memento._as_plain(plain.payload, is_from_json=memento._has_json_form) if has_schema else plain
    with explain_encoding_errors(state, memento.schema):
        if find_unstable_types([state]):
            state = to_stable_form(state)
    return msgspec.structs.replace(memento, payload=encode_payload(format_module, state, memento.schema))


def pack_with_offsets(state: Any) -> Memento:
    """Packs a dataclass or Struct as a codec of version 1 does, which stores a time with a fixed offset as text."""
    cls: Any = type(state)
    return _codec_of(cls).pack(state)


@lru_cache(maxsize=256)
def _codec_of(cls: Any) -> Codec[Any]:
    return ProtobufCodec(cls, version=1) if hasattr(cls, "DESCRIPTOR") else StructCodec(cls, version=1)


@lru_cache(maxsize=256)
def fingerprint_of(declared_type: Any) -> bytes:
    return fingerprint(type_info(declared_type))


@lru_cache(maxsize=256)
def _defaults_of(declared_type: Any) -> DefaultsFiller:
    return DefaultsFiller(type_info(declared_type))


def _to_ndarray(array: _Array) -> Any:
    try:
        import numpy
    except ImportError as error:
        raise Incompatible("the state is a NumPy array: pip install 'lastgood[arena]'") from error
    dtype_description = array.dtype if isinstance(array.dtype, str) else [tuple(field) for field in array.dtype]
    return numpy.frombuffer(array.data, numpy.dtype(dtype_description)).reshape(array.shape).copy()
