"""Mementos without an explicit codec, for `Space.save` and `Space.load`.

Dataclasses and Structs are saved as msgpack with fields by name, plain values as in `plain.py`, a NumPy array as a map
of its type, shape and bytes. Programs that change their classes often, or must leave out fields, use a codec with
versions instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

import msgspec
import msgspec.inspect

from lastgood.memento import exact
from lastgood.memento.defaults import Defaults
from lastgood.memento.frame import DamagedMemento, Incompatible, Kind, Memento, Unsavable
from lastgood.memento.mirrors import has_fields
from lastgood.memento.offenders import DEPTH_MAX
from lastgood.memento.plain import NO_SCHEMA, pack_plain, unpack_plain
from lastgood.memento.protobuf import ProtobufCodec
from lastgood.memento.structs import Codec, Later, StructCodec, encoded

VALUE: Final = "value"
ARRAY: Final = "ndarray"
READABLE: Final[dict[Kind, Callable[..., Any]]] = {
    Kind.STRUCT: msgspec.msgpack.decode,
    Kind.JSON: msgspec.json.decode,
    Kind.PLAIN: unpack_plain,
}
"""Functions that decode a payload without the codec that made it, as plain data or as another `type=`."""


class _Array(msgspec.Struct):
    """A NumPy array in C order."""

    dtype: str | list[Any]
    shape: tuple[int, ...]
    data: bytes


def pack_anything(value: Any, later: Later | None = None) -> Memento:
    """Packs any value that `Space.save` takes. Raises Unsavable with its path for one that can't be encoded.
    `later`: see `pack_plain`."""
    if isinstance(value, Memento):
        return value
    kind: Any = type(value)
    if has_fields(kind) or hasattr(kind, "DESCRIPTOR"):
        codec = _codec_of(kind)
        return codec.pack_soon(value, later) if isinstance(codec, StructCodec) else codec.pack(value)
    array_type: Any = getattr(sys.modules.get("numpy"), "ndarray", ())  # another thread may still be importing NumPy
    if isinstance(value, array_type):
        if value.dtype.hasobject:
            raise Unsavable(
                f"an array of {value.dtype} holds references, which cannot be serialized; use another dtype"
            )
        described = value.dtype.descr if value.dtype.names else value.dtype.str
        array = _Array(described, value.shape, value.tobytes())
        payload = encoded(msgspec.msgpack, array, ARRAY)
        return Memento(kind=Kind.STRUCT, schema=ARRAY, version=1, fingerprint=NO_SCHEMA, payload=payload)
    return pack_plain(value, VALUE, later=later)


def unpack_anything(memento: Memento, kind: Any = None) -> Any:
    """Decodes a memento as `kind`, a class or a codec; without it as plain data. Raises Incompatible,
    DamagedMemento."""
    if kind is Memento:
        return memento
    if has_fields(type(kind)):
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
    if memento.kind not in READABLE:
        raise Incompatible(
            f"the state is a memento of {memento.schema!r} ({memento.kind.name.lower()}); pass the codec that created "
            "it"
        )
    try:
        if memento.schema == ARRAY and memento.kind is Kind.STRUCT:
            return _array(msgspec.msgpack.decode(memento.payload, type=_Array))
        if kind is None:
            return READABLE[memento.kind](memento.payload)
        value = READABLE[memento.kind](memento.payload, type=kind)
        _defaults_of(kind).fill(value)  # within a dict or list it is saved again without a codec
        return value
    except msgspec.ValidationError as error:
        raise Incompatible(f"{error}: the state was saved as {memento.schema!r} version {memento.version}") from error
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise DamagedMemento(f"{memento.schema}: the payload can't be read: {error}") from error


def exact_state(memento: Memento) -> Any:
    """Decodes a memento of a READABLE kind as plain data, in which each number has its exact value."""
    return exact.decode(memento.payload) if memento.kind is Kind.JSON else READABLE[memento.kind](memento.payload)


def pack_text(json: bytes) -> Memento:
    """Packs checked JSON as it is."""
    return Memento(kind=Kind.JSON, schema=VALUE, version=1, fingerprint=NO_SCHEMA, payload=json)


def is_value(memento: Memento) -> bool:
    """Tells whether a state has neither a schema nor a host's version."""
    return memento.schema == VALUE and memento.fingerprint == NO_SCHEMA


def with_state(memento: Memento, state: Any) -> Memento:
    """Packs a new state with the old schema and version, so that the program that saved it can still read it. `state`:
    as `exact_state` gives it. Raises Unsavable."""
    depth, numbers = exact.survey(state)
    if is_value(memento) and depth <= DEPTH_MAX:
        long = next(filter(exact.is_long, numbers), None)
        if (memento.kind is Kind.JSON or long is not None) and (text := exact.text_of(state)) is not None:
            return pack_text(text)
        if memento.kind is Kind.JSON and long is not None:
            raise Unsavable(f"the state would contain a type that JSON lacks, so {long!r:.80} would be rounded")
    has_schema = memento.fingerprint != NO_SCHEMA or memento.schema == ARRAY
    form = msgspec.json if has_schema and memento.kind is not Kind.STRUCT else msgspec.msgpack
    if numbers:
        state = exact.with_numbers(state, exact.as_raw if form is msgspec.json else float)
    if not has_schema:
        return pack_plain(state, memento.schema, exact=True)
    return msgspec.structs.replace(memento, payload=encoded(form, state, memento.schema))


@lru_cache(maxsize=256)
def _codec_of(kind: Any) -> Codec[Any]:
    return ProtobufCodec(kind, version=1) if hasattr(kind, "DESCRIPTOR") else StructCodec(kind, version=1)


@lru_cache(maxsize=256)
def _defaults_of(kind: Any) -> Defaults:
    return Defaults(msgspec.inspect.type_info(kind))


def _array(found: _Array) -> Any:
    try:
        import numpy
    except ImportError as error:
        raise Incompatible("the state is a NumPy array: pip install 'lastgood[arena]'") from error
    described = found.dtype if isinstance(found.dtype, str) else [tuple(field) for field in found.dtype]
    return numpy.frombuffer(found.data, numpy.dtype(described)).reshape(found.shape).copy()
