"""Replicated tables: rows by name. A checkpoint writes only those that have changed since the previous one.

`REPLICATED` in node/state/image.py declares each table once. Checkpoints, recovery, copies to other nodes, `lastgood
verify` and the scrub use that list. `Rows` is a table in memory, which apply changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from struct import Struct as Layout
from typing import Any, Final, Generic, NamedTuple, TypeVar

Name = TypeVar("Name")
Row = TypeVar("Row")

_U64: Final = Layout(">Q")


class Names(NamedTuple):
    """Encoding of a table's row names."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


TEXT: Final = Names(str.encode, bytes.decode)
NUMBER: Final = Names(_U64.pack, int.from_bytes)
BYTES: Final = Names(bytes, bytes)


class Table(NamedTuple):
    """Declaration of one table. Rows are stored as msgpack of the type `kind`. `level`: the feature level that
    introduced it."""

    name: str
    names: Names
    kind: Any
    level: int = 1


class RowsImage(NamedTuple):
    """Rows of a table at one moment: all, or only those changed since the previous freeze, with the names of deleted
    ones."""

    rows: dict[Any, Any]
    gone: frozenset[Any] = frozenset()


class Rows(Generic[Name, Row]):
    """One table. A book with a form of its own gives `find`, which returns a row as it is stored, and `names`, which
    lists all rows, and adds changed names to `changed`."""

    def __init__(
        self,
        find: Callable[[Name], Row | None] | None = None,
        names: Callable[[], Iterable[Name]] | None = None,
        newest: Callable[[], int] | None = None,
    ) -> None:
        """`newest`: returns the highest name so far, if names are numbers that only rise."""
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
        changed, self.changed = self.changed, set()
        return changed
