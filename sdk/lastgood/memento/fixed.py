"""Codecs for rows of fixed binary fields: FixedCodec takes tuples, ArrayCodec a NumPy array. Both make the same bytes.

The payload has a table of its fields, so that other versions find them by name: docs/format.md, "Fixed rows".
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

import msgspec

from lastgood.memento.frame import FINGERPRINT_BYTES, DamagedMemento, Incompatible, Kind, Memento, Unsavable
from lastgood.memento.structs import Versioned

if TYPE_CHECKING:
    import numpy

R = TypeVar("R")

FIELDS_MAX: Final = 256
TEXT_BYTES_MAX: Final = 4096
_PREFIX: Final = struct.Struct("<II")  # table_bytes rows
_CODES: Final = {
    "?": "?", "i1": "b", "i2": "h", "i4": "i", "i8": "q",
    "u1": "B", "u2": "H", "u4": "I", "u8": "Q", "f4": "f", "f8": "d",
}  # fmt: skip
_BYTES: Final = re.compile(r"S([1-9][0-9]{0,3})")
# Types that can hold every value of a type exactly, so a field may be changed to them.
_WIDER: Final = {
    "?": "i1 i2 i4 i8 u1 u2 u4 u8 f4 f8", "i1": "i2 i4 i8 f4 f8", "i2": "i4 i8 f4 f8", "i4": "i8 f8",
    "u1": "u2 u4 u8 i2 i4 i8 f4 f8", "u2": "u4 u8 i4 i8 f4 f8", "u4": "u8 i8 f8", "f4": "f8",
}  # fmt: skip


class _Layout(NamedTuple):
    """Fields of one version, in order, little-endian, without padding."""

    names: tuple[str, ...]
    types: tuple[str, ...]
    row: struct.Struct

    @classmethod
    def of(cls, fields: Iterable[Sequence[str]]) -> _Layout:
        """Raises ValueError for an invalid field."""
        pairs = [(name, kind) for name, kind in fields]
        names, types = tuple(name for name, _ in pairs), tuple(kind for _, kind in pairs)
        if not 0 < len(names) <= FIELDS_MAX or len(set(names)) < len(names):
            raise ValueError(
                f"got {len(names)} fields with {len(set(names))} names, expected 1 to {FIELDS_MAX} uniquely named "
                "fields"
            )
        return cls(names, types, struct.Struct("<" + "".join(map(_code, types))))


def _code(kind: str) -> str:
    if kind in _CODES:
        return _CODES[kind]
    text = _BYTES.fullmatch(str(kind))
    if text is None or int(text[1]) > TEXT_BYTES_MAX:
        raise ValueError(f"{kind!r} is not a valid field type; use {', '.join(_CODES)} or S1 to S{TEXT_BYTES_MAX}")
    return f"{text[1]}s"


def _holds(kind: str, value: Any) -> bool:
    if kind == "?":
        return type(value) is bool  # struct would accept any value as true or false
    try:
        struct.pack("<" + _code(kind), value)
    except (struct.error, OverflowError, TypeError):
        return False
    return True


def _fits(old: str, new: str) -> bool:
    if old[0] == "S" and new[0] == "S":
        return int(old[1:]) <= int(new[1:])
    return old == new or new in _WIDER.get(old, "").split()


class _RowsCodec(Versioned, Generic[R]):
    """Base of both codecs: fields, versions, and the frame of the payload."""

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
        readable_from: int = 1,
    ) -> None:
        """`renamed`: {new name: old name}. `defaults`: values for fields that an older memento lacks; without one it is
        Incompatible.

        `reads_from` and `readable_from`: see StructCodec. Raises ValueError.
        """
        super().__init__(name, version, reads_from, readable_from)
        if not isinstance(fields, Mapping):
            raise ValueError(f"fields must map names to types, as in {{'hp': 'u2'}}, got {fields!r:.80}")
        self._layout = _Layout.of(fields.items())
        self._renamed = dict(renamed or {})
        self._defaults = dict(defaults or {})
        for given in (*self._renamed, *self._defaults):
            if given not in self._layout.names:
                raise ValueError(f"there is no field {given}; the fields are {', '.join(self._layout.names)}")
        self._table = msgspec.msgpack.encode(list(zip(self._layout.names, self._layout.types, strict=True)))
        self._fingerprint = blake2b(self._table, digest_size=FINGERPRINT_BYTES).digest()

    @property
    def dtype(self) -> numpy.dtype[Any]:
        """NumPy type of a row, as in `numpy.zeros(1000, codec.dtype)`."""
        return _dtype(self._layout)

    def _packed(self, count: int, content: bytes) -> Memento:
        return self._memento(b"".join((_PREFIX.pack(len(self._table), count), self._table, content)))

    def _opened(self, memento: Memento) -> tuple[_Layout, int, bytes | memoryview]:
        self._check_readable(memento)
        return _opened(memento)

    def _sources(self, layout: _Layout, memento: Memento) -> list[tuple[int | None, Any]]:
        """Returns for each present field its position in the memento's rows, or the value that it gets."""
        versions = f"the memento has version {memento.version}, but this code has version {self.version}"
        found: list[tuple[int | None, Any]] = []
        for name, kind in zip(self._layout.names, self._layout.types, strict=True):
            there = name if name in layout.names else self._renamed.get(name, name)
            if there in layout.names:
                at = layout.names.index(there)
                if not _fits(layout.types[at], kind):
                    raise Incompatible(
                        f"{self.name}.{name} was {layout.types[at]}, which does not fit {kind}: {versions}"
                    )
                found.append((at, None))
            elif name in self._defaults:
                found.append((None, self._defaults[name]))
            else:
                raise Incompatible(f"{self.name}.{name} is not in the memento and has no default: {versions}")
        return found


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
        return self._packed(len(rows), b"".join(self._rows_bytes(rows)))

    def _rows_bytes(self, rows: Sequence[Sequence[Any]]) -> Iterator[bytes]:
        layout = self._layout
        texts = [(at, int(kind[1:])) for at, kind in enumerate(layout.types) if kind[0] == "S"]
        flags = [at for at, kind in enumerate(layout.types) if kind == "?"]
        for number, row in enumerate(rows):
            for at, size in texts:
                value = row[at] if at < len(row) else b""
                if isinstance(value, bytes) and (len(value) > size or value.endswith(b"\0")):
                    path = f"{self.name}[{number}].{layout.names[at]}"
                    raise Unsavable(
                        f"{path} has {len(value)} bytes; it must have at most {size} and must not end in a zero byte",
                        path=path,
                    )
            try:
                content = layout.row.pack(*row)
            except (struct.error, OverflowError, TypeError) as error:
                raise self._unsavable(number, row) from error
            for at in flags:
                if type(row[at]) is not bool:
                    raise self._unsavable(number, row)
            yield content

    def _unsavable(self, number: int, row: Sequence[Any]) -> Unsavable:
        names, types = self._layout.names, self._layout.types
        path = f"{self.name}[{number}]"
        if len(row) != len(names):
            return Unsavable(f"{path} has {len(row)} values for {len(names)} fields", path=path)
        for name, kind, value in zip(names, types, row, strict=True):
            if not _holds(kind, value):
                path = f"{path}.{name}"
                return Unsavable(f"{path} is {value!r:.60}, which does not fit {kind}", path=path)
        return Unsavable(f"{path} does not fit", path=path)

    def unpack(self, memento: Memento) -> list[tuple[Any, ...]]:
        """Returns the rows as tuples in the current field order. Raises Incompatible or DamagedMemento."""
        layout, _, content = self._opened(memento)
        texts = [at for at, kind in enumerate(layout.types) if kind[0] == "S"]
        rows: list[tuple[Any, ...]] = list(layout.row.iter_unpack(content))
        if texts:
            rows = [_stripped(row, texts) for row in rows]
        if layout.names == self._layout.names and layout.types == self._layout.types:
            return rows
        numbers: dict[str, Callable[[Any], Any]] = {"f": float, "i": int, "u": int}
        makers = [numbers.get(kind[0], lambda value: value) for kind in self._layout.types]
        sources = [(*source, make) for source, make in zip(self._sources(layout, memento), makers, strict=True)]
        return [tuple(value if at is None else make(row[at]) for at, value, make in sources) for row in rows]


class ArrayCodec(_RowsCodec["numpy.ndarray[Any, Any]"]):
    """The fastest codec, for NumPy arrays of rows in FixedCodec's format. Requires `lastgood[arena]`.

    >>> codec = lastgood.ArrayCodec({"hp": "u2", "x": "f8"}, name="players", version=1)
    >>> players = numpy.zeros(1000, codec.dtype)
    >>> players["hp"] = 100
    >>> int(codec.unpack(codec.pack(players))["hp"].sum())
    100000
    """

    def pack(self, rows: numpy.ndarray[Any, Any]) -> Memento:
        """Packs a one-dimensional array of `dtype`. Raises Unsavable for any other."""
        if not hasattr(rows, "dtype"):
            raise Unsavable(f"{self.name} must be a NumPy array, got {type(rows).__name__}; use FixedCodec for tuples")
        if rows.dtype != self.dtype or rows.ndim != 1:
            raise Unsavable(
                f"{self.name} is an array of {rows.dtype} in {rows.ndim} dimensions, expected a one-dimensional array "
                f"of {self.dtype}"
            )
        return self._packed(len(rows), rows.tobytes())

    def unpack(self, memento: Memento) -> numpy.ndarray[Any, Any]:
        """Returns the rows as a new, writable array of `dtype`. Raises Incompatible, DamagedMemento."""
        import numpy

        layout, count, content = self._opened(memento)
        found = numpy.frombuffer(content, _dtype(layout), count)
        if layout.names == self._layout.names and layout.types == self._layout.types:
            return found.copy()
        rows = numpy.zeros(count, self.dtype)
        for name, (at, value) in zip(self._layout.names, self._sources(layout, memento), strict=True):
            rows[name] = value if at is None else found[layout.names[at]]
        return rows


def rows_as_saved(memento: Memento, like: object) -> Any:
    """Returns the rows with the fields that they were saved with: as an array if `like` is an ArrayCodec."""
    layout, kind = _opened(memento)[0], ArrayCodec if isinstance(like, ArrayCodec) else FixedCodec
    fields = dict(zip(layout.names, layout.types, strict=True))
    return kind(fields, name=memento.schema, version=memento.version).unpack(memento)


def _opened(memento: Memento) -> tuple[_Layout, int, bytes | memoryview]:
    name, payload = memento.schema, memento.payload
    try:
        table_bytes, count = _PREFIX.unpack_from(payload)
        start = _PREFIX.size + table_bytes
        layout = _Layout.of(msgspec.msgpack.decode(payload[_PREFIX.size : start], type=list[tuple[str, str]]))
    except (struct.error, ValueError, msgspec.MsgspecError) as error:
        raise DamagedMemento(f"{name}: the table of fields can't be read: {error}") from error
    if len(payload) - start != count * layout.row.size:
        raise DamagedMemento(f"{name}: {len(payload) - start} bytes for {count} rows of {layout.row.size}")
    return layout, count, payload[start:]


def _stripped(row: tuple[Any, ...], texts: list[int]) -> tuple[Any, ...]:
    values = list(row)
    for at in texts:
        values[at] = values[at].rstrip(b"\0")
    return tuple(values)


def _dtype(layout: _Layout) -> numpy.dtype[Any]:
    import numpy

    kinds = [kind if kind[0] == "S" else "<" + kind if kind != "?" else kind for kind in layout.types]
    return numpy.dtype(list(zip(layout.names, kinds, strict=True)))
