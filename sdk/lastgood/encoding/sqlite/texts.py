"""Reads rows whose text values are not valid UTF-8. Some programs store Latin-1, which apsw rejects."""

from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any, NamedTuple

import apsw


class StatementResult(NamedTuple):
    """The result of a statement. `columns` is empty if the statement cannot return rows."""

    columns: list[str]
    rows: Iterator[tuple[Any, ...]]
    is_readonly: bool


def run_statement(
    db: apsw.Connection, sql: str, bindings: Any = None, *, errors: str = "surrogateescape"
) -> StatementResult:
    """Runs one statement. `errors` determines how invalid UTF-8 is decoded, as in `bytes.decode`."""
    columns: list[str] = []
    is_readonly = True

    def on_compiled(cursor: apsw.Cursor, statement: str, values: object) -> bool:
        nonlocal is_readonly
        columns.extend(name for name, *_ in cursor.get_description())
        is_readonly = cursor.is_readonly
        return True

    cursor = db.cursor()
    cursor.exec_trace = on_compiled
    cursor.execute(sql, bindings)
    return StatementResult(columns, iter_decoded_rows(cursor, sql, bindings, columns, errors), is_readonly)


def iter_decoded_rows(
    cursor: apsw.Cursor, sql: str, bindings: Any, columns: Sized, errors: str
) -> Iterator[tuple[Any, ...]]:
    """Yields the rows of a cursor that has run this statement. Runs it again if a text value is not valid UTF-8."""
    rows_read = 0
    try:
        for row in cursor:
            rows_read += 1
            yield row
        return
    except UnicodeDecodeError:
        cursor.exec_trace = None
        remaining_rows = undecoded(cursor, sql, bindings, columns, rows_read)
    for row in remaining_rows:
        yield tuple(value.decode("utf-8", errors) if isinstance(value, Text) else value for value in row)


class Text(bytes):
    """A text value as it is stored, without decoding."""


def undecoded(cursor: apsw.Cursor, sql: str, bindings: Any, columns: Sized, taken: int) -> Iterator[tuple[Any, ...]]:
    """Runs a SELECT again, skips the `taken` rows that were already read, and yields text values as `Text`."""
    names = [f"c{index}" for index in range(len(columns))]
    # Each column becomes two: whether the value is text, and the value with any text cast to a blob.
    select_list = ", ".join(
        f"typeof({name}) = 'text', iif(typeof({name}) = 'text', cast({name} as blob), {name})" for name in names
    )
    wrapped_sql = f"with asked({', '.join(names)}) as ({sql.rstrip().rstrip(';')}\n) select {select_list} from asked"
    try:
        cursor.execute(wrapped_sql, bindings)
    except apsw.SQLError as error:  # not a SELECT
        raise apsw.MismatchError("a text value is not UTF-8; select it as a blob") from error
    for row in islice(cursor, taken, None):
        yield tuple(Text(value) if is_text else value for is_text, value in zip(row[::2], row[1::2], strict=True))
