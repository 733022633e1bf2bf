"""`.import` in `lastgood sql`: atomically adds the rows of a CSV file to a table, preserving each value as written.

SQLite converts any text that looks like a number, unless the column is TEXT. That is accepted where the user has
declared the type. But the columns of a new table default to `ANY`, and those must not turn `007` into 7.
"""

import csv
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from tempfile import TemporaryFile
from typing import Final

import apsw
import msgspec

from lastgood_server.tools.cli.extensions.sql.sqlformat import quote_identifier, unescape_formula
from lastgood_server.tools.cli.output import truncate_text

Row = list[str | None]

FLOAT_DIGITS_MAX: Final = 15  # the number of decimal digits that a float always preserves
SAMPLE_LINES: Final = 20  # the number of lines that are examined to detect the separator, and a title above the header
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
# Selects each column's name, and whether it is an ANY column that converts text. Those of STRICT tables do not.
_COLUMNS_QUERY: Final = """select name,
    upper(type) = 'ANY' and not exists (select 1 from pragma_table_list(?1) where strict)
    from pragma_table_info(?1)"""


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
) -> dict[str, str]:
    """Imports all rows after the first `skip`. Raises BadCsv.

    If the table does not exist, it is created with the first of these rows as its header. Returns the new columns that
    had to be TEXT, each with an example of a value that required it. With `is_raw`, escaped formulas keep their
    apostrophe.
    """
    csv.field_size_limit(db.limit(apsw.SQLITE_LIMIT_LENGTH))
    reader = csv.reader(lines, delimiter=separator, strict=True)
    rows = ((reader.line_num, row if is_raw else [*map(unescape_formula, row)]) for row in islice(reader, skip, None))
    text_columns: dict[str, str] = {}
    try:
        with db:
            if is_any_by_column := dict(db.execute(_COLUMNS_QUERY, (table,))):
                _import_into_existing_table(db, table, rows, is_any_by_column)
            else:
                text_columns = _import_into_new_table(db, table, rows, warn)
    except csv.Error as error:
        raise BadCsv(f"line {reader.line_num}: {error}; check its quotes") from None
    return text_columns


def _import_into_existing_table(
    db: apsw.Connection, table: str, rows: Iterator[tuple[int, list[str]]], is_any_by_column: dict[str, bool]
) -> None:
    first_line, first_row = next(((line, row) for line, row in rows if row), (0, []))
    if named_columns := _columns_in_header(first_row, [*is_any_by_column]):
        is_any_by_column = {name: is_any_by_column[name] for name in named_columns}
    else:
        rows = chain([(first_line, first_row)], rows)
    fitted_rows = _fit_to_width(rows, "the header" if named_columns else table, len(is_any_by_column))
    _insert(db, table, [*is_any_by_column], _reject_lossy_values(fitted_rows, is_any_by_column))


def _columns_in_header(row: list[str], columns: list[str]) -> list[str]:
    """Returns the columns that a row names, in its order. Returns none if the row is data.

    A single word may be a column's name by chance, so it is a header only if the table has no other column.
    """
    column_by_name = {column.strip().lower(): column for column in columns}
    names = [cell.strip().lower() for cell in row]
    while names and not names[-1] and "" not in column_by_name:  # after a trailing separator
        names.pop()
    is_header = len({*names}) == len(names) >= min(2, len(columns)) and column_by_name.keys() >= {*names}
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
    with TemporaryFile() as spool:  # Even the last row can determine a type, and a pipe cannot be read twice.
        for _, row in _fit_to_width(chain(first_rows, rows), table, len(column_names)):
            for column_name, value in zip(column_names, row, strict=True):
                if column_name not in text_columns and value and _is_lossy_as_number(value):
                    text_columns[column_name] = value
            spool.write(msgspec.json.encode(row) + b"\n")
        columns = [f"{quote_identifier(name)} {'TEXT' if name in text_columns else 'ANY'}" for name in column_names]
        db.execute(f"create table {quote_identifier(table)}({', '.join(columns)})")
        spool.seek(0)
        _insert(db, table, column_names, map(msgspec.json.decode, spool))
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


def _fit_to_width(rows: Iterable[tuple[int, list[str]]], source_of_width: str, width: int) -> Iterator[tuple[int, Row]]:
    """Yields the non-empty rows with their line numbers, padded with NULL. Raises BadCsv for excess values."""
    for line, row in rows:
        if any(row[width:]):
            raise BadCsv(f"line {line} has {len(row)} columns, but {source_of_width} has {width}")
        if row:
            yield line, [*row[:width], *[None] * (width - len(row))]


def _reject_lossy_values(rows: Iterable[tuple[int, Row]], is_any_by_column: dict[str, bool]) -> Iterator[Row]:
    """Yields the rows, but raises BadCsv for a value that an ANY column would alter."""
    any_columns = [(index, name) for index, (name, is_any) in enumerate(is_any_by_column.items()) if is_any]
    for line, row in rows:
        for index, name in any_columns:
            if (value := row[index]) and _is_lossy_as_number(value):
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
