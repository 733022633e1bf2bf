"""`.import` of `lastgood sql`: adds the rows of a CSV file to a table, all or none, each value as it is written.

SQLite makes a number of any text that looks like one, unless the column is TEXT. A type that the user has declared
decides that. But `ANY`, the type of a new table's columns, must not make 7 of `007`.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from tempfile import TemporaryFile
from typing import Final

import apsw
import msgspec

from lastgood_server.tools.cli.output import cut
from lastgood_server.tools.cli.sqlscript import name_of

Row = list[str | None]

DIGITS_MAX: Final = 15  # of a fraction that a float gives back
SAMPLE_LINES: Final = 20  # that tell how columns are separated
_SEPARATORS: Final = {  # each with its name, and how to choose it
    ",": ("commas", "`.import --csv`"),
    ";": ("semicolons", "`.mode csv` and `.separator ;`, without --csv"),
    "\t": ("tabs", "`.mode tabs`, without --csv"),
}
_NAMED: Final = re.compile(r'("?)sep=([^"\r\n])\1[\r\n]*', re.IGNORECASE)
_QUOTED: Final = re.compile('"[^"]*"')
_NUMBER: Final = re.compile(r"\s*[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?\s*", re.ASCII)
_INTEGER: Final = re.compile(r"0|-?[1-9]\d{0,18}", re.ASCII)
_FRACTION: Final = re.compile(r"-?(?!0\.0000)(?:0|[1-9]\d*)\.\d*[1-9]", re.ASCII)  # smaller ones get an exponent
_COLUMNS: Final = """select name, upper(type) = 'ANY' and not exists (select 1 from pragma_table_list(?1) where strict)
    from pragma_table_info(?1)"""


class BadCsv(Exception):
    """The file can't be imported without a loss. Nothing was added."""


def named_separator(line: str) -> str | None:
    """Returns the separator that a first line such as `sep=;` names for spreadsheets."""
    found = _NAMED.fullmatch(line)
    return None if found is None else found[2]


class Sample:
    """The first lines that are imported, without quoted values and empty lines."""

    def __init__(self, lines: Iterable[str]) -> None:
        filled = "".join(line for line in lines if line.strip("\r\n"))
        self._lines = _QUOTED.sub("", filled).splitlines() or [""]

    def separator(self, chosen: str | None) -> str:
        """Returns `chosen` if the first line has it, else the usual separator that it has most of."""
        first = self._lines[0]
        return chosen if chosen and chosen in first else max(_SEPARATORS, key=first.count)

    def warning(self, separator: str) -> str | None:
        """Says what to do if `separator` makes one column, while most lines have a usual separator."""
        first = self._lines[0]
        lines_with = {one: sum(one in line for line in self._lines) for one in _SEPARATORS}
        likely = max(lines_with, key=lines_with.__getitem__)
        if separator in first or 2 * lines_with[likely] <= len(self._lines):
            return None
        name, option = _SEPARATORS[likely]
        if likely in first:
            return f"is read as one column, but has {name}; to use them as separators, use {option}"
        return f"is read as one column, but later lines have {name}; use --skip N to skip title lines"


def import_csv(
    db: apsw.Connection, table: str, lines: Iterable[str], separator: str, skip: int, warn: Callable[[str], object]
) -> dict[str, str]:
    """Adds all rows after the first `skip`. A missing table is made, with the names in the first of them. Returns its
    columns that are TEXT, each with a value that needs that. Raises BadCsv."""
    csv.field_size_limit(db.limit(apsw.SQLITE_LIMIT_LENGTH))
    reader = csv.reader(lines, delimiter=separator, strict=True)
    rows = ((reader.line_num, row) for row in islice(reader, skip, None))
    texts: dict[str, str] = {}
    try:
        with db:
            if columns := dict(db.execute(_COLUMNS, (table,))):
                _insert(db, table, len(columns), _unchanged(_fitting(rows, table, len(columns)), columns))
            else:
                texts = _create(db, table, rows, warn)
    except csv.Error as error:
        raise BadCsv(f"line {reader.line_num}: {error}; check its quotes") from None
    return texts


def _create(
    db: apsw.Connection, table: str, rows: Iterator[tuple[int, list[str]]], warn: Callable[[str], object]
) -> dict[str, str]:
    line, heads = next(rows, (0, []))
    first_rows = list(islice(rows, SAMPLE_LINES))
    if not heads and not any(row for _, row in first_rows):
        raise BadCsv("the file is empty")
    _check_header(line, heads, [row for _, row in first_rows], warn)
    texts: dict[str, str] = {}
    with TemporaryFile() as kept:  # the last row may decide a type, and a pipe can't be read twice
        for _, row in _fitting(chain(first_rows, rows), table, len(heads)):
            for head, value in zip(heads, row, strict=True):
                if head not in texts and value and _would_change(value):
                    texts[head] = value
            kept.write(msgspec.json.encode(row) + b"\n")
        columns = [f"{name_of(head)} {'TEXT' if head in texts else 'ANY'}" for head in heads]
        db.execute(f"create table {name_of(table)}({', '.join(columns)})")
        kept.seek(0)
        _insert(db, table, len(heads), map(msgspec.json.decode, kept))
    return texts


def _check_header(line: int, heads: list[str], first_rows: list[list[str]], warn: Callable[[str], object]) -> None:
    """Raises BadCsv for a title row, which spreadsheets pad with empty cells, and warns of a row that may be one.

    A header can have one unnamed column: an index at the start, or an empty column after a trailing separator.
    """
    remedy = "use --skip N to skip the N rows above the header"
    unnamed = [number for number, head in enumerate(heads) if not head.strip()]
    if len(unnamed) == len(heads):
        raise BadCsv(f"line {line} has no column names; {remedy}")
    has_unnamed_values = any(0 < number < len(row) and row[number] for row in first_rows for number in unnamed)
    named_count = len(heads) - len(unnamed)
    problem = f"line {line} names only {named_count} of {len(heads)} columns; if it is a title row, {remedy}"
    if len(unnamed) > 1 or (has_unnamed_values and named_count == 1):
        raise BadCsv(problem)
    if has_unnamed_values:
        warn(problem)


def _fitting(rows: Iterable[tuple[int, list[str]]], table: str, width: int) -> Iterator[tuple[int, Row]]:
    """Yields the rows that are not empty, with their lines. Missing values are NULL."""
    for line, row in rows:
        if any(row[width:]):
            raise BadCsv(f"line {line} has {len(row)} columns, but {table} has {width}")
        if row:
            yield line, [*row[:width], *[None] * (width - len(row))]


def _unchanged(rows: Iterable[tuple[int, Row]], columns: dict[str, bool]) -> Iterator[Row]:
    """Yields the rows, and raises BadCsv for a value that would change. `columns`: whether each is checked."""
    checked = [(at, name) for at, (name, is_any) in enumerate(columns.items()) if is_any]
    for line, row in rows:
        for at, name in checked:
            if (value := row[at]) and _would_change(value):
                raise BadCsv(
                    f"line {line}: column {name} is ANY and would convert {cut(value)!r} to a number; use a TEXT "
                    "column, or NUMERIC if you want the conversion"
                )
        yield row


def _insert(db: apsw.Connection, table: str, width: int, rows: Iterable[Row]) -> None:
    db.executemany(f"insert into {name_of(table)} values ({', '.join('?' * width)})", rows)


def _would_change(text: str) -> bool:
    """Tells whether SQLite takes the text for a number that reads otherwise."""
    if not _NUMBER.fullmatch(text):
        return False
    if _INTEGER.fullmatch(text):
        return not -(2**63) <= int(text) < 2**63
    return not (_FRACTION.fullmatch(text) and len(text.lstrip("-")) <= DIGITS_MAX + 1)
