"""`.import` in `lastgood sql`: atomically adds the rows of a CSV file to a table, preserving each value as written.

SQLite converts any text that looks like a number, unless the column is TEXT. That is accepted where the user has
declared the type. But the columns of a new table default to `ANY`, and those must not turn `007` into 7.
"""

import csv
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress, islice
from tempfile import TemporaryFile
from typing import Final, NamedTuple

import apsw
import msgspec

from lastgood_server.tools.cli.extensions.sql.sqlformat import (
    BLOB_CELL,
    is_escaped_formula,
    needs_quotes,
    quote_identifier,
)
from lastgood_server.tools.cli.output import truncate_text

Row = list[str | bytes | None]

FLOAT_DIGITS_MAX: Final = 15  # the number of decimal digits that a float always preserves
SAMPLE_LINES: Final = 20  # the number of lines that are examined to detect the separator, and a title above the header
_LENGTH_BYTES: Final = 8  # of the prefix of each row in the temporary file
_SEPARATORS: Final = {  # the common separators, each with its name and the commands that select it
    ",": ("commas", "`.import --csv`"),
    ";": ("semicolons", "`.mode csv` and `.separator ;`, without --csv"),
    "\t": ("tabs", "`.mode tabs`, without --csv"),
}
_SEPARATOR_DECLARATION: Final = re.compile(r'("?)sep=([^"\r\n])\1[\r\n]*', re.IGNORECASE)
_QUOTED: Final = re.compile('"[^"]*"')
_NUMBER: Final = re.compile(r"\s*[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?\s*", re.ASCII)
_CANONICAL_INTEGER: Final = re.compile(r"0|-?[1-9]\d{0,18}", re.ASCII)
# Numbers below 0.0001 are excluded, because they are printed with an exponent.
_CANONICAL_DECIMAL: Final = re.compile(r"-?(?!0\.0000)(?:0|[1-9]\d*)\.\d*[1-9]", re.ASCII)
# Selects the fields of `_Column`. The values 2 and 3 of `hidden` mean a generated column.
_COLUMNS_QUERY: Final = """select name,
    upper(type) = 'ANY' and not exists (select 1 from pragma_table_list(?1) where strict), not "notnull", hidden > 1
    from pragma_table_xinfo(?1) where hidden != 1"""


class _Column(NamedTuple):
    name: str
    is_any: bool = False  # whether it is an ANY column that converts text; those of STRICT tables do not
    is_nullable: bool = True
    is_generated: bool = False


class _NullCell(str):
    """An unquoted cell with the text for NULL. It remains that text in a header and in a NOT NULL column."""


class _BlobCell(str):
    """An unquoted cell such as x'00ff'."""


class BadCsv(Exception):
    """The file cannot be imported without losing data. No rows were added."""


def declared_separator(line: str) -> str | None:
    """Returns the separator from a first line such as `sep=;`, a convention of spreadsheets."""
    match = _SEPARATOR_DECLARATION.fullmatch(line)
    return None if match is None else match[2]


class SeparatorDetector:
    """Detects the separator from the first lines of a file, ignoring quoted values and empty lines."""

    def __init__(self, lines: Iterable[str]) -> None:
        text = "".join(line for line in lines if line.strip("\r\n"))
        self._lines = _QUOTED.sub("", text).splitlines() or [""]

    def separator(self, preferred: str | None) -> str:
        """Returns `preferred` if it occurs in the first line, or else that line's most frequent common separator."""
        first_line = self._lines[0]
        return preferred if preferred and preferred in first_line else max(_SEPARATORS, key=first_line.count)

    def warning(self, separator: str) -> str | None:
        """Returns advice if `separator` yields a single column although most lines contain a common separator.

        The caller puts the name of the file before the text.
        """
        first_line = self._lines[0]
        line_counts = {candidate: sum(candidate in line for line in self._lines) for candidate in _SEPARATORS}
        likely_separator = max(line_counts, key=line_counts.__getitem__)
        is_in_most_lines = 2 * line_counts[likely_separator] > len(self._lines)
        if separator in first_line or not is_in_most_lines:
            return None
        name, commands = _SEPARATORS[likely_separator]
        if likely_separator in first_line:
            return f"is read as one column, but has {name}; to use them as separators, use {commands}"
        return f"is read as one column, but later lines have {name}; use --skip N to skip title lines"


def import_csv(
    db: apsw.Connection,
    table: str,
    lines: Iterable[str],
    separator: str,
    skip: int,
    warn: Callable[[str], object],
    *,
    is_raw: bool = False,
    null: str = "",
) -> dict[str, str]:
    """Imports all rows after the first `skip`. Raises BadCsv.

    If the table does not exist, it is created with the first of these rows as its header. Returns the new columns that
    had to be TEXT, each with an example of a value that required it. With `is_raw`, every cell is text as written.
    Otherwise an unquoted `null` is NULL.
    """
    csv.field_size_limit(db.limit(apsw.SQLITE_LIMIT_LENGTH))
    record_lines: list[str] = []
    unescaped_lines: list[int] = []

    def recorded_lines() -> Iterator[str]:
        for line in lines:
            record_lines.append(line)
            yield line

    def read_rows() -> Iterator[tuple[int, list[str]]]:
        for index, row in enumerate(reader):
            record = "".join(record_lines)
            record_lines.clear()
            if index >= skip:
                cells = row if is_raw else _decode_cells(row, record, separator, null)
                if cells != row:
                    unescaped_lines.append(reader.line_num)
                yield reader.line_num, cells

    reader = csv.reader(recorded_lines(), delimiter=separator, strict=True)
    rows = read_rows()
    text_columns: dict[str, str] = {}
    try:
        with db:
            if columns := [*map(_Column._make, db.execute(_COLUMNS_QUERY, (table,)))]:
                _import_into_existing_table(db, table, rows, columns)
            else:
                text_columns = _import_into_new_table(db, table, rows, warn)
    except csv.Error as error:
        raise BadCsv(f"line {reader.line_num}: {error}; check its quotes") from None
    if unescaped_lines:
        warn(f"has escaped formulas, first in line {unescaped_lines[0]}; to keep their apostrophes, use --raw")
    return text_columns


def _decode_cells(row: list[str], record: str, separator: str, null: str) -> list[str]:
    """Reverses the escaping of the modes csv and tabs. `record` is the text of the row, which shows its quotes."""
    quotings = []
    position = 0
    for cell in row:
        quotings.append(is_quoted := record.startswith('"', position))
        position += len(cell) + len(separator) + (2 + cell.count('"') if is_quoted else 0)

    def decode(cell: str, is_quoted: bool) -> str:
        if not is_quoted:
            return _NullCell(cell) if cell == null else _BlobCell(cell) if BLOB_CELL.fullmatch(cell) else cell
        if not is_escaped_formula(cell):
            return cell
        # If a row has quotes that an export would not have written, its apostrophes are part of the text.
        is_exported = all(needs_quotes(other, separator, null) for other in compress(row, quotings))
        return cell[1:] if is_exported else cell

    return [*map(decode, row, quotings, strict=True)]


def _import_into_existing_table(
    db: apsw.Connection, table: str, rows: Iterator[tuple[int, list[str]]], columns: list[_Column]
) -> None:
    first_line, first_row = next(((line, row) for line, row in rows if row), (0, []))
    column_by_name = {column.name: column for column in columns}
    if named_columns := _columns_in_header(first_row, column_by_name):
        columns = [column_by_name[name] for name in named_columns]
    else:
        rows = chain([(first_line, first_row)], rows)
        stored_columns = [column for column in columns if not column.is_generated]
        if len(first_row) < len(columns):  # only an export of all columns has the generated ones
            columns = stored_columns
        elif not any(first_row[len(stored_columns) :]) and any(
            cell and column is not stored_column
            for cell, column, stored_column in zip(first_row, columns, stored_columns, strict=False)
        ):  # the last cell may be a NULL, or follow a trailing separator
            raise BadCsv(f"line {first_line} may or may not have the generated columns of {table}; add a header line")
    fitted_rows = _reject_lossy_values(
        _fit_to_columns(rows, "the header" if named_columns else table, columns), columns
    )
    is_stored = [not column.is_generated for column in columns]
    stored_names = [column.name for column in compress(columns, is_stored)]
    _insert(db, table, stored_names, ([*compress(row, is_stored)] for row in fitted_rows))


def _columns_in_header(row: list[str], columns: dict[str, _Column]) -> list[str]:
    """Returns the columns that a row names, in its order. Returns none if the row is data.

    A single word may be a column's name by chance, so it is a header only if the table has no other column.
    """
    column_by_name = {column.strip().lower(): column for column in columns}
    names = [cell.strip().lower() for cell in row]
    while names and not names[-1] and "" not in column_by_name:  # after a trailing separator
        names.pop()
    stored_count = sum(not column.is_generated for column in columns.values())
    is_header = len({*names}) == len(names) >= min(2, stored_count) and column_by_name.keys() >= {*names}
    return [column_by_name[name] for name in names] if is_header else []


def _import_into_new_table(
    db: apsw.Connection, table: str, rows: Iterator[tuple[int, list[str]]], warn: Callable[[str], object]
) -> dict[str, str]:
    header_line, column_names = next(rows, (0, []))
    first_rows = list(islice(rows, SAMPLE_LINES))
    if not column_names and not any(row for _, row in first_rows):
        raise BadCsv("the file is empty")
    _check_header(header_line, column_names, [row for _, row in first_rows], warn)
    text_columns: dict[str, str] = {}
    row_count = 0
    with TemporaryFile() as spool:  # Even the last row can determine a type, and a pipe cannot be read twice.
        for _, row in _fit_to_columns(chain(first_rows, rows), table, [*map(_Column, column_names)]):
            for column_name, value in zip(column_names, row, strict=True):
                if column_name not in text_columns and isinstance(value, str) and _is_lossy_as_number(value):
                    text_columns[column_name] = value
            record = msgspec.msgpack.encode(row)
            spool.write(len(record).to_bytes(_LENGTH_BYTES) + record)
            row_count += 1
        columns = [f"{quote_identifier(name)} {'TEXT' if name in text_columns else 'ANY'}" for name in column_names]
        db.execute(f"create table {quote_identifier(table)}({', '.join(columns)})")
        spool.seek(0)
        records = (spool.read(int.from_bytes(spool.read(_LENGTH_BYTES))) for _ in range(row_count))
        _insert(db, table, column_names, map(msgspec.msgpack.decode, records))
    return text_columns


def _check_header(
    line: int, column_names: list[str], first_rows: list[list[str]], warn: Callable[[str], object]
) -> None:
    """Raises BadCsv for a title row, which spreadsheets pad with empty cells, and warns of a row that may be one.

    A header can have one unnamed column: an index at the start, or an empty column after a trailing separator.
    """
    remedy = "use --skip N to skip the N rows above the header"
    unnamed_indexes = [index for index, column_name in enumerate(column_names) if not column_name.strip()]
    if len(unnamed_indexes) == len(column_names):
        raise BadCsv(f"line {line} has no column names; {remedy}")
    has_unnamed_values = any(0 < index < len(row) and row[index] for row in first_rows for index in unnamed_indexes)
    named_count = len(column_names) - len(unnamed_indexes)
    problem = f"line {line} names only {named_count} of {len(column_names)} columns; if it is a title row, {remedy}"
    if len(unnamed_indexes) > 1 or (has_unnamed_values and named_count == 1):
        raise BadCsv(problem)
    if has_unnamed_values:
        warn(problem)


def _fit_to_columns(
    rows: Iterable[tuple[int, list[str]]], source_of_width: str, columns: list[_Column]
) -> Iterator[tuple[int, Row]]:
    """Yields the non-empty rows with their line numbers, padded with NULL. Raises BadCsv for excess values."""
    width = len(columns)
    for line, row in rows:
        if any(row[width:]):
            raise BadCsv(f"line {line} has {len(row)} columns, but {source_of_width} has {width}")
        if row:
            yield line, [*map(_value_of, row, columns, strict=False), *[None] * (width - len(row))]


def _value_of(cell: str, column: _Column) -> str | bytes | None:
    if isinstance(cell, _BlobCell):
        return bytes.fromhex(cell[2:-1])
    return None if isinstance(cell, _NullCell) and column.is_nullable else str(cell)


def _reject_lossy_values(rows: Iterable[tuple[int, Row]], columns: list[_Column]) -> Iterator[Row]:
    """Yields the rows, but raises BadCsv for a value that an ANY column would alter."""
    any_columns = [
        (index, column.name) for index, column in enumerate(columns) if column.is_any and not column.is_generated
    ]
    for line, row in rows:
        for index, name in any_columns:
            if isinstance(value := row[index], str) and _is_lossy_as_number(value):
                raise BadCsv(
                    f"line {line}: "
                    f"column {name} is ANY and would convert {truncate_text(value)!r} to a number; use a TEXT "
                    "column, or NUMERIC if you want the conversion"
                )
        yield row


def _insert(db: apsw.Connection, table: str, columns: list[str], rows: Iterable[Row]) -> None:
    target = f"{quote_identifier(table)}({', '.join(map(quote_identifier, columns))})"
    db.executemany(f"insert into {target} values ({', '.join('?' * len(columns))})", rows)


def _is_lossy_as_number(text: str) -> bool:
    """Returns whether SQLite would convert the text to a number that may be printed differently."""
    if not _NUMBER.fullmatch(text):
        return False
    if _CANONICAL_INTEGER.fullmatch(text):
        return not -(2**63) <= int(text) < 2**63
    fits_in_float = len(text.lstrip("-")) <= FLOAT_DIGITS_MAX + len(".")
    return not (_CANONICAL_DECIMAL.fullmatch(text) and fits_in_float)
