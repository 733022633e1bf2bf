"""Reads rows with texts that are not UTF-8, which apsw refuses: some programs store Latin-1."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any, NamedTuple

import apsw


class Answer(NamedTuple):
    """Result of a statement. `columns` is empty if it returns no rows. `reads`: it changes nothing."""

    columns: list[str]
    rows: Iterator[tuple[Any, ...]]
    reads: bool


def answer(db: apsw.Connection, sql: str, bindings: Any = None, *, errors: str = "surrogateescape") -> Answer:
    """Runs one statement. `errors`: how to decode bytes that are not UTF-8, as in `bytes.decode`."""
    columns: list[str] = []
    reads = True

    def begun(cursor: apsw.Cursor, statement: str, values: object) -> bool:
        nonlocal reads
        columns.extend(name for name, *_ in cursor.get_description())
        reads = cursor.is_readonly
        return True

    cursor = db.cursor()
    cursor.exec_trace = begun
    cursor.execute(sql, bindings)
    return Answer(columns, rows_of(cursor, sql, bindings, columns, errors), reads)


def rows_of(cursor: apsw.Cursor, sql: str, bindings: Any, columns: Sized, errors: str) -> Iterator[tuple[Any, ...]]:
    """Yields the rows of a cursor that has run this statement. Runs it again if a text is not UTF-8."""
    taken = 0
    try:
        for row in cursor:
            taken += 1
            yield row
        return
    except UnicodeDecodeError:
        cursor.exec_trace = None
        rest = undecoded(cursor, sql, bindings, columns, taken)
    for row in rest:
        yield tuple(value.decode("utf-8", errors) if isinstance(value, Text) else value for value in row)


class Text(bytes):
    """A text as stored, not decoded."""


def undecoded(cursor: apsw.Cursor, sql: str, bindings: Any, columns: Sized, taken: int) -> Iterator[tuple[Any, ...]]:
    """Runs a SELECT again, and yields the rows after the first `taken`, with texts as `Text`."""
    names = [f"c{at}" for at in range(len(columns))]
    chosen = ", ".join(
        f"typeof({name}) = 'text', iif(typeof({name}) = 'text', cast({name} as blob), {name})" for name in names
    )
    asked = f"with asked({', '.join(names)}) as ({sql.rstrip().rstrip(';')}\n) select {chosen} from asked"
    try:
        cursor.execute(asked, bindings)
    except apsw.SQLError as error:  # not a SELECT
        raise apsw.MismatchError("a text value is not UTF-8; select it as a blob") from error
    for row in islice(cursor, taken, None):
        yield tuple(Text(value) if text else value for text, value in zip(row[::2], row[1::2], strict=True))
