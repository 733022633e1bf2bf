"""Defines replicated tables, which map names to rows. A checkpoint writes only the rows that have changed.

`REPLICATED_TABLES` in node/state/image.py declares each table once. Checkpoints, recovery, snapshot transfers, the
scrub and `lastgood verify` all use that list. `Rows` is the in-memory form of a table, which apply modifies.
"""

from collections.abc import Callable, Iterable
from struct import Struct as Layout
from typing import Any, Final, NamedTuple

NAME_BYTES_MAX: Final = 511  # LMDB's longest key
_U64: Final = Layout(">Q")
_COMPACT_MARKER: Final = b"\xff"  # never occurs in UTF-8


class NameCodec(NamedTuple):
    """Encoding of a table's row names."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def _encode_short_text(text: str) -> bytes:
    """Uses UTF-8 if that fits into a key, and otherwise 3 bytes for each code point."""
    encoded = text.encode()
    if len(encoded) <= NAME_BYTES_MAX:
        return encoded
    return _COMPACT_MARKER + b"".join(ord(character).to_bytes(3) for character in text)


def _decode_short_text(encoded: bytes) -> str:
    if not encoded.startswith(_COMPACT_MARKER):
        return encoded.decode()
    return "".join(chr(int.from_bytes(encoded[start : start + 3])) for start in range(1, len(encoded), 3))


TEXT: Final = NameCodec(str.encode, bytes.decode)
SHORT_TEXT: Final = NameCodec(_encode_short_text, _decode_short_text)  # up to 128 arbitrary characters
NUMBER: Final = NameCodec(_U64.pack, int.from_bytes)
BYTES: Final = NameCodec(bytes, bytes)


class Table(NamedTuple):
    """Declares a table whose rows are stored as msgpack of type `kind`. `level` is the feature level that added it."""

    name: str
    names: NameCodec  # converts row names to and from stored keys
    kind: Any
    level: int = 1


class RowsImage(NamedTuple):
    """A frozen copy of either all rows of a table, or those that have changed since the previous freeze."""

    rows: dict[Any, Any]
    deleted_names: frozenset[Any] = frozenset()


class Rows[Name, Row]:
    """Holds one table in memory, and tracks which rows have changed.

    A caller that keeps the data in its own structures passes `find`, which returns a row in its stored form, and
    `names`, which lists all rows. It must then add the name of each modified row to `changed` itself.
    """

    def __init__(
        self,
        find: Callable[[Name], Row | None] | None = None,
        names: Callable[[], Iterable[Name]] | None = None,
        newest: Callable[[], int] | None = None,
    ) -> None:
        """If the names are increasing numbers, `newest` returns the highest one so far."""
        self.rows: dict[Name, Row] = {}
        self.find = find or (lambda name: self.rows.get(name))
        self.names = names or (lambda: self.rows)
        self.newest = newest
        self.changed: set[Name] = set()

    def put(self, name: Name, row: Row) -> None:
        self.rows[name] = row
        self.changed.add(name)

    def drop(self, name: Name) -> None:
        del self.rows[name]
        self.changed.add(name)

    def take_changed(self) -> set[Name]:
        """Returns the names of rows added, changed or deleted since the last call."""
        changed_names = self.changed
        self.changed = set()
        return changed_names
