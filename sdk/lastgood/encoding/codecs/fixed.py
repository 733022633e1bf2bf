"""Codecs for rows of fixed binary fields. FixedCodec takes tuples and ArrayCodec a NumPy array; their bytes are equal.

The payload has a table of its fields, so that other versions find them by name: docs/internals/format.md, "Fixed rows".
"""

import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from lastgood.encoding.codecs.structs import VersionedCodec
from lastgood.encoding.frame import FINGERPRINT_BYTES, DamagedMemento, Incompatible, Kind, Memento, Unsavable

if TYPE_CHECKING:
    import numpy


FIELDS_MAX: Final = 256
TEXT_BYTES_MAX: Final = 4096
_PREFIX: Final = struct.Struct("<II")  # table_bytes rows
_STRUCT_CODES: Final = {
    "?": "?", "i1": "b", "i2": "h", "i4": "i", "i8": "q",
    "u1": "B", "u2": "H", "u4": "I", "u8": "Q", "f4": "f", "f8": "d",
}  # fmt: skip
_BYTES_TYPE_PATTERN: Final = re.compile(r"S([1-9][0-9]{0,3})")
# For each type, the types that hold all its values exactly. A later version may change a field to one of these.
_WIDER_TYPES: Final = {
    "?": "i1 i2 i4 i8 u1 u2 u4 u8 f4 f8", "i1": "i2 i4 i8 f4 f8", "i2": "i4 i8 f4 f8", "i4": "i8 f8",
    "u1": "u2 u4 u8 i2 i4 i8 f4 f8", "u2": "u4 u8 i4 i8 f4 f8", "u4": "u8 i8 f8", "f4": "f8",
}  # fmt: skip


class _Layout(NamedTuple):
    """Fields of one version, in order, little-endian, without padding."""

    names: tuple[str, ...]
    types: tuple[str, ...]
    row: struct.Struct

    @classmethod
    def from_fields(cls, fields: Iterable[Sequence[str]]) -> _Layout:
        """Raises ValueError for an invalid field."""
        pairs = [(name, field_type) for name, field_type in fields]
        names = tuple(name for name, _ in pairs)
        types = tuple(field_type for _, field_type in pairs)
        if not 0 < len(names) <= FIELDS_MAX or len(set(names)) < len(names):
            raise ValueError(
                f"got {len(names)} fields with {len(set(names))} names, expected 1 to {FIELDS_MAX} uniquely named "
                "fields"
            )
        return cls(names, types, struct.Struct("<" + "".join(map(_struct_code, types))))


def _struct_code(field_type: str) -> str:
    if field_type in _STRUCT_CODES:
        return _STRUCT_CODES[field_type]
    match = _BYTES_TYPE_PATTERN.fullmatch(str(field_type))
    if match is None or int(match[1]) > TEXT_BYTES_MAX:
        raise ValueError(
            f"{field_type!r} is not a valid field type; use {', '.join(_STRUCT_CODES)} or S1 to S{TEXT_BYTES_MAX}"
        )
    return f"{match[1]}s"


def _can_hold(field_type: str, value: Any) -> bool:
    if field_type == "?":
        return type(value) is bool  # struct would accept any value as true or false
    try:
        struct.pack("<" + _struct_code(field_type), value)
    except struct.error, OverflowError, TypeError:
        return False
    return True


def _can_widen(old_type: str, new_type: str) -> bool:
    if old_type[0] == "S" and new_type[0] == "S":
        return int(old_type[1:]) <= int(new_type[1:])
    return old_type == new_type or new_type in _WIDER_TYPES.get(old_type, "").split()


class _RowsCodec[R](VersionedCodec):
    """The base of both codecs, which handles the field table and the differences between versions."""

    _kind = Kind.FIXED

    def __init__(
        self,
        fields: Mapping[str, str],
        *,
        name: str,
        version: int,
        renamed: Mapping[str, str] | None = None,
        defaults: Mapping[str, Any] | None = None,
        reads_from: int = 1,
        readable_from: int | None = None,
    ) -> None:
        """`renamed` maps new field names to old ones. `defaults` provides the fields that an older memento lacks; a
        missing field without a default makes that memento Incompatible.

        See StructCodec for `reads_from` and `readable_from`. Raises ValueError for invalid arguments.
        """
        super().__init__(name, version, reads_from, readable_from, renamed)
        if not isinstance(fields, Mapping):
            raise ValueError(f"fields must map names to types, as in {{'hp': 'u2'}}, got {fields!r:.80}")
        self._layout = _Layout.from_fields(fields.items())
        self._renamed = dict(renamed or {})
        self._defaults = dict(defaults or {})
        for field_name in (*self._renamed, *self._defaults):
            if field_name not in self._layout.names:
                raise ValueError(f"there is no field {field_name}; the fields are {', '.join(self._layout.names)}")
        self._table = msgspec.msgpack.encode(list(zip(self._layout.names, self._layout.types, strict=True)))
        self._fingerprint = blake2b(self._table, digest_size=FINGERPRINT_BYTES).digest()

    @property
    def dtype(self) -> numpy.dtype[Any]:
        """NumPy type of a row, as in `numpy.zeros(1000, codec.dtype)`."""
        return _dtype(self._layout)

    def _pack_payload(self, row_count: int, content: bytes) -> Memento:
        return self._memento(b"".join((_PREFIX.pack(len(self._table), row_count), self._table, content)))

    def _parse_payload(self, memento: Memento) -> tuple[_Layout, int, bytes | memoryview]:
        self._check_readable(memento)
        return _parse_payload(memento)

    def _field_sources(self, layout: _Layout, memento: Memento) -> list[tuple[int | None, Any]]:
        """Returns, for each current field, either (its index in the stored rows, None) or (None, its default)."""
        versions = f"the memento has version {memento.version}, but this code has version {self.version}"
        sources: list[tuple[int | None, Any]] = []
        for name, field_type in zip(self._layout.names, self._layout.types, strict=True):
            stored_name = name if name in layout.names else self._renamed.get(name, name)
            if stored_name in layout.names:
                index = layout.names.index(stored_name)
                if not _can_widen(layout.types[index], field_type):
                    raise Incompatible(
                        f"{self.name}.{name} was {layout.types[index]}, which does not fit {field_type}: {versions}"
                    )
                sources.append((index, None))
            elif name in self._defaults:
                sources.append((None, self._defaults[name]))
            else:
                raise Incompatible(f"{self.name}.{name} is not in the memento and has no default: {versions}")
        return sources


class FixedCodec(_RowsCodec[Sequence[Sequence[Any]]]):
    """Codec for rows of fixed binary fields, little-endian without padding: the smallest format.

    `fields` maps names to types: `?`, `i1` … `i8`, `u1` … `u8`, `f4`, `f8` or `S1` … `S4096` (bytes that don't end with
    a zero). Other versions find their fields by name: a new field gets its value from `defaults`, a removed one is
    dropped, a widened one is converted. Other changes are Incompatible.

    >>> codec = lastgood.FixedCodec({"hp": "u2", "x": "f8"}, name="players", version=1)
    >>> codec.unpack(codec.pack([(100, 1.5), (80, 2.0)]))
    [(100, 1.5), (80, 2.0)]
    """

    def pack(self, rows: Sequence[Sequence[Any]]) -> Memento:
        """Packs tuples in the order of the fields. Raises Unsavable with the path of a value that does not fit."""
        return self._pack_payload(len(rows), b"".join(self._encode_rows(rows)))

    def _encode_rows(self, rows: Sequence[Sequence[Any]]) -> Iterator[bytes]:
        layout = self._layout
        bytes_fields = [
            (index, int(field_type[1:])) for index, field_type in enumerate(layout.types) if field_type[0] == "S"
        ]
        bool_fields = [index for index, field_type in enumerate(layout.types) if field_type == "?"]
        for row_number, row in enumerate(rows):
            for index, size in bytes_fields:
                value = row[index] if index < len(row) else b""
                if isinstance(value, bytes) and (len(value) > size or value.endswith(b"\0")):
                    path = f"{self.name}[{row_number}].{layout.names[index]}"
                    raise Unsavable(
                        f"{path} has {len(value)} bytes; it must have at most {size} and must not end in a zero byte",
                        path=path,
                    )
            try:
                content = layout.row.pack(*row)
            except (struct.error, OverflowError, TypeError) as error:
                raise self._row_error(row_number, row) from error
            for index in bool_fields:
                if type(row[index]) is not bool:
                    raise self._row_error(row_number, row)
            yield content

    def _row_error(self, row_number: int, row: Sequence[Any]) -> Unsavable:
        names, types = self._layout.names, self._layout.types
        path = f"{self.name}[{row_number}]"
        if len(row) != len(names):
            return Unsavable(f"{path} has {len(row)} values for {len(names)} fields", path=path)
        for name, field_type, value in zip(names, types, row, strict=True):
            if not _can_hold(field_type, value):
                path = f"{path}.{name}"
                return Unsavable(f"{path} is {value!r:.60}, which does not fit {field_type}", path=path)
        return Unsavable(f"{path} does not fit", path=path)

    def unpack(self, memento: Memento) -> list[tuple[Any, ...]]:
        """Returns the rows as tuples in the current field order. Raises Incompatible or DamagedMemento."""
        layout, _, content = self._parse_payload(memento)
        bytes_fields = [index for index, field_type in enumerate(layout.types) if field_type[0] == "S"]
        rows: list[tuple[Any, ...]] = list(layout.row.iter_unpack(content))
        if bytes_fields:
            rows = [_strip_padding(row, bytes_fields) for row in rows]
        if layout.names == self._layout.names and layout.types == self._layout.types:
            return rows
        converters_by_prefix: dict[str, Callable[[Any], Any]] = {"f": float, "i": int, "u": int}
        converters = [converters_by_prefix.get(field_type[0], lambda value: value) for field_type in self._layout.types]
        sources = [
            (*source, convert) for source, convert in zip(self._field_sources(layout, memento), converters, strict=True)
        ]
        return [
            tuple(value if index is None else convert(row[index]) for index, value, convert in sources) for row in rows
        ]


class ArrayCodec(_RowsCodec["numpy.ndarray[Any, Any]"]):
    """The fastest codec, for NumPy arrays of rows in FixedCodec's format. Requires `lastgood[arena]`.

    >>> codec = lastgood.ArrayCodec({"hp": "u2", "x": "f8"}, name="players", version=1)
    >>> players = numpy.zeros(1000, codec.dtype)
    >>> players["hp"] = 100
    >>> int(codec.unpack(codec.pack(players))["hp"].sum())
    100000
    """

    def pack(self, rows: "numpy.ndarray[Any, Any]") -> Memento:
        """Packs a one-dimensional array of `dtype`. Raises Unsavable for any other."""
        if not hasattr(rows, "dtype"):
            raise Unsavable(f"{self.name} must be a NumPy array, got {type(rows).__name__}; use FixedCodec for tuples")
        if rows.dtype != self.dtype or rows.ndim != 1:
            raise Unsavable(
                f"{self.name} is an array of {rows.dtype} in {rows.ndim} dimensions, expected a one-dimensional array "
                f"of {self.dtype}"
            )
        return self._pack_payload(len(rows), rows.tobytes())

    def unpack(self, memento: Memento) -> "numpy.ndarray[Any, Any]":
        """Returns the rows as a new, writable array of `dtype`. Raises Incompatible or DamagedMemento."""
        import numpy

        layout, row_count, content = self._parse_payload(memento)
        stored_rows = numpy.frombuffer(content, _dtype(layout), row_count)
        if layout.names == self._layout.names and layout.types == self._layout.types:
            return stored_rows.copy()
        rows = numpy.zeros(row_count, self.dtype)
        for name, (index, default) in zip(self._layout.names, self._field_sources(layout, memento), strict=True):
            rows[name] = default if index is None else stored_rows[layout.names[index]]
        return rows


def stored_field_names(memento: Memento) -> set[str]:
    layout, _, _ = _parse_payload(memento)
    return set(layout.names)


def rows_as_saved(memento: Memento, codec: object) -> Any:
    """Returns the rows with their stored fields: as an array if `codec` is an ArrayCodec, otherwise as tuples."""
    layout, _, _ = _parse_payload(memento)
    codec_class = ArrayCodec if isinstance(codec, ArrayCodec) else FixedCodec
    fields = dict(zip(layout.names, layout.types, strict=True))
    return codec_class(fields, name=memento.schema, version=memento.version).unpack(memento)


def _parse_payload(memento: Memento) -> tuple[_Layout, int, bytes | memoryview]:
    """Returns the layout, the number of rows and their bytes. Raises DamagedMemento."""
    name = memento.schema
    payload = memento.payload
    try:
        table_bytes, row_count = _PREFIX.unpack_from(payload)
        start = _PREFIX.size + table_bytes
        layout = _Layout.from_fields(msgspec.msgpack.decode(payload[_PREFIX.size : start], type=list[tuple[str, str]]))
    except (struct.error, ValueError, msgspec.MsgspecError) as error:
        raise DamagedMemento(f"{name}: the table of fields can't be read: {error}") from error
    if len(payload) - start != row_count * layout.row.size:
        raise DamagedMemento(f"{name}: {len(payload) - start} bytes for {row_count} rows of {layout.row.size}")
    return layout, row_count, payload[start:]


def _strip_padding(row: tuple[Any, ...], bytes_fields: list[int]) -> tuple[Any, ...]:
    values = list(row)
    for index in bytes_fields:
        values[index] = values[index].rstrip(b"\0")
    return tuple(values)


def _dtype(layout: _Layout) -> numpy.dtype[Any]:
    import numpy

    # Byte strings and Booleans have no byte order.
    numpy_types = [code if code[0] == "S" or code == "?" else "<" + code for code in layout.types]
    return numpy.dtype(list(zip(layout.names, numpy_types, strict=True)))
