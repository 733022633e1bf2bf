"""Formats query results in the output modes of `sqlite3`. Rows are processed in batches to limit memory use."""

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, repeat
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import apsw
import apsw.unicode
import msgspec

from lastgood_server.tools.cli.output import escape_controls, escape_json_for_stdout

Row = tuple[Any, ...]

PLAIN_TYPES: Final = {str, int, float}
NUMERIC_TYPES: Final = {int, float, type(None)}
ROWS_PER_BATCH: Final = 1000  # The first batch determines the column widths.
UNDECODED_BYTE: Final = re.compile("[\udc80-\udcff]")  # how `surrogateescape` represents an invalid byte
_BARE_IDENTIFIER: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# The text that a spreadsheet evaluates. A signed number, a telephone number and a sign on its own are harmless. The
# apostrophe that escapes a formula is itself escaped before one, so that `.import` can restore every text.
_needs_apostrophe: Final = re.compile(
    r"'*\s*(?![+-](?:[\d ().,/-]*(?:\d[eE][+-]?\d+|%)?|inf)\Z)[=+@\-\uff1d\uff0b\uff20\uff0d].", re.DOTALL
).match
BLOB_CELL: Final = re.compile(r"x'((?:[0-9a-f]{2})*)'")
_MARKDOWN_SYNTAX: Final = re.compile(r"[\\|<\[`*~]|&(?=#?\w+;)|(?<![^\W_])_|_(?![^\W_])")  # _ is literal within a word
_DELETE_TABS_AND_NEWLINES: Final = dict.fromkeys(map(ord, "\t\r\n"))  # a table for `str.translate`


def literal(value: Any) -> str:
    """Formats a value as an SQL expression that survives text editors and the conversion of line endings."""
    if isinstance(value, str):
        if not value.isascii() and UNDECODED_BYTE.search(value):
            return f"CAST(X'{value.encode('utf-8', 'surrogateescape').hex()}' AS TEXT)"
        if "\r" in value:
            candidates = chain(["\\r"], (f"\\r{number}" for number in range(len(value))))
            placeholder = next(candidate for candidate in candidates if candidate not in value)
            escaped_literal = apsw.format_sql_value(value.replace("\r", placeholder))
            return f"replace({escaped_literal},'{placeholder}',char(13))"
    return apsw.format_sql_value(value)


def is_escaped_formula(cell: str) -> bool:
    """Returns whether a cell begins like one to which the modes csv and tabs have added an apostrophe."""
    return cell.startswith("'") and bool(_needs_apostrophe(cell))


def needs_quotes(cell: str, separator: str, null: str) -> bool:
    """Returns whether the modes csv and tabs quote a cell of text, which is already escaped.

    The quotes also distinguish a text from NULL and from a blob, and an escaped formula from a text that resembles one.
    """
    if separator in cell or "\n" in cell or "\r" in cell or cell == null:
        return True
    has_quote = cell.startswith('"') if separator == "\t" else '"' in cell
    return has_quote or is_escaped_formula(cell) or bool(BLOB_CELL.fullmatch(cell))


def quote_identifier(name: str) -> str:
    """Quotes the name of a table, column or collation if SQLite requires it."""
    is_bare = _BARE_IDENTIFIER.fullmatch(name) and name.upper() not in apsw.keywords
    return name if is_bare else '"' + name.replace('"', '""') + '"'


@dataclass
class Style:
    """The output format of results. If `headers` or `separator` is None, the mode's default in `sqlite3` applies."""

    mode: str = "column"
    headers: bool | None = None
    null: str = ""
    separator: str | None = None
    table: str = "table"
    is_raw: bool = False  # disables all escaping

    def format(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Yields the formatted result in chunks, fetching rows as they are needed."""
        if self.mode in ("csv", "tabs") and not self.is_raw:
            return self._format_for_import(columns, rows)
        return MODES[self.mode](self, columns, rows)

    @property
    def column_separator(self) -> str:
        """The text between two columns, in the modes that don't align them."""
        if self.mode == "tabs":
            return "\t"
        if self.separator is not None:
            return self.separator
        return "," if self.mode == "csv" else "|"

    def _shows_headers(self) -> bool:
        return self.mode in FRAMES if self.headers is None else self.headers

    def _escape(self, cells: Sequence[str]) -> Sequence[str]:
        """Escapes the text that a renderer of Markdown would interpret."""
        return [*map(_escape_markdown, cells)] if self.mode == "markdown" and not self.is_raw else cells

    def _column_texts(self, batch: list[Row]) -> list[Sequence[str]]:
        """Converts a batch of rows to escaped text, and returns one list for each column.

        CSV is read by programs, so its blobs are always hexadecimal. The other modes show a printable blob as text, as
        `sqlite3` does.
        """
        format_blob = _blob_as_hex if self.mode == "csv" else _blob_as_text
        formatters: dict[type, Callable[[Any], str]] = {
            str: str,
            int: str,
            float: str,
            bytes: format_blob,
            type(None): lambda _: self.null,
        }
        return [
            self._escape(
                list(map(str, values))
                if set(map(type, values)) <= PLAIN_TYPES
                else [formatters[type(value)](value) for value in values]
            )
            for values in zip(*batch, strict=True)
        ]

    def _format_for_import(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Formats csv or tabs so that a spreadsheet evaluates no value, and `.import` restores each one."""
        separator = self.column_separator
        empty_line = '""' if self.mode == "csv" else ""  # readers of CSV skip a blank line

        def format_cell(value: Any) -> str:
            if value is None:
                return self.null
            if isinstance(value, bytes):
                return _blob_as_hex(value)
            cell = f"'{value}" if isinstance(value, str) and _needs_apostrophe(value) else str(value)
            return '"' + cell.replace('"', '""') + '"' if needs_quotes(cell, separator, self.null) else cell

        for batch in chain([[tuple(columns)]] if self._shows_headers() else [], _batches(rows)):
            yield "".join([(separator.join(map(format_cell, row)) or empty_line) + "\n" for row in batch])

    def _format_list(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        join = self.column_separator.join
        if self._shows_headers():
            yield join(columns) + "\n"
        for batch in _batches(rows):
            yield "\n".join(map(join, zip(*self._column_texts(batch), strict=True))) + "\n"

    def _format_csv(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        lines: list[str] = []
        # The writer quotes a CR only if its line terminator is CRLF, so the terminator is replaced afterwards.
        writer = csv.writer(SimpleNamespace(write=lines.append), delimiter=self.column_separator)
        if self._shows_headers():
            writer.writerow(columns)
        for batch in chain([[]], _batches(rows)):  # The empty batch emits the header even if there are no rows.
            writer.writerows(zip(*self._column_texts(batch), strict=True))
            yield "".join([f"{line[:-2]}\n" for line in lines])
            lines.clear()

    def _format_jsonl(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        encode = msgspec.json.Encoder().encode_lines
        names = _unique_names(columns)
        for batch in _batches(rows):
            try:
                text = encode([dict(zip(names, row, strict=True)) for row in batch])
            except UnicodeEncodeError:
                text = encode([dict(zip(names, map(_replace_invalid_utf8, row), strict=True)) for row in batch])
            yield escape_json_for_stdout(text.decode())

    def _format_json(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        prefix = "["
        for lines in self._format_jsonl(columns, rows):
            yield prefix + lines[:-1].replace("\n", ",\n")
            prefix = ",\n"
        yield "[]\n" if prefix == "[" else "]\n"

    def _format_insert(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        prefix = f"INSERT INTO {quote_identifier(self.table)} VALUES("
        for batch in _batches(rows):
            yield "".join([f"{prefix}{','.join(map(literal, row))});\n" for row in batch])

    def _format_quote(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        if self._shows_headers():
            yield ",".join(map(literal, columns)) + "\n"
        for batch in _batches(rows):
            yield "".join([",".join(map(literal, row)) + "\n" for row in batch])

    def _format_line(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        width = max(map(len, columns))
        row_separator = ""
        for batch in _batches(rows):
            for row in zip(*self._column_texts(batch), strict=True):
                yield row_separator + "".join(
                    f"{name:>{width}} = {value}\n" for name, value in zip(columns, row, strict=True)
                )
                row_separator = "\n"

    def _format_aligned(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Formats a table with right-aligned numbers. A wider value in a later batch shifts the rest of its row."""
        frame = FRAMES[self.mode]
        first_rows = list(islice(rows, ROWS_PER_BATCH))
        headings = _escape_controls(self._escape(columns))
        first_texts = [_escape_controls(values) for values in self._column_texts(first_rows)] or [[] for _ in headings]
        widths = [max(map(_display_width, values), default=0) for values in first_texts]
        if self._shows_headers():
            widths = [max(width, _display_width(heading)) for width, heading in zip(widths, headings, strict=True)]
        is_numeric = [False] * len(headings)
        if first_rows:
            is_numeric = [set(map(type, values)) <= NUMERIC_TYPES for values in zip(*first_rows, strict=True)]

        def draw_rows(column_texts: Iterable[Sequence[str]]) -> str:
            padded_rows = zip(*map(_pad_column, column_texts, widths, is_numeric, strict=False), strict=True)
            return "".join([(frame.left + frame.middle.join(row) + frame.right).rstrip() + "\n" for row in padded_rows])

        def draw_rule(characters: str) -> str:
            if not characters:
                return ""
            left_end, dash, crossing, right_end = tuple(characters)
            return left_end + crossing.join([dash * (width + 2) for width in widths]) + right_end + "\n"

        header = ""
        if self._shows_headers():
            header = draw_rows([heading] for heading in headings) + draw_rule(frame.header_rule)
        yield draw_rule(frame.top_rule) + header + draw_rows(first_texts)
        for batch in _batches(rows):
            yield draw_rows(map(_escape_controls, self._column_texts(batch)))
        yield draw_rule(frame.bottom_rule)


class Frame(NamedTuple):
    """The borders of a table. A rule is empty or has four characters: left end, dash, crossing and right end."""

    left: str
    middle: str
    right: str
    top_rule: str
    header_rule: str
    bottom_rule: str


def _escape_markdown(cell: str) -> str:
    return _MARKDOWN_SYNTAX.sub(r"\\\g<0>", cell)


MODES: Final[dict[str, Callable[[Style, Sequence[str], Iterator[Row]], Iterator[str]]]] = {
    "box": Style._format_aligned,
    "column": Style._format_aligned,
    "csv": Style._format_csv,
    "insert": Style._format_insert,
    "json": Style._format_json,
    "jsonl": Style._format_jsonl,
    "line": Style._format_line,
    "list": Style._format_list,
    "markdown": Style._format_aligned,
    "quote": Style._format_quote,
    "table": Style._format_aligned,
    "tabs": Style._format_list,
}
FRAMES: Final = {
    "box": Frame("│ ", " │ ", " │", "┌─┬┐", "├─┼┤", "└─┴┘"),
    "column": Frame("", "  ", "", "", "", ""),
    "markdown": Frame("| ", " | ", " |", "", "|-||", ""),
    "table": Frame("| ", " | ", " |", "+-++", "+-++", "+-++"),
}


def format_query_plan(rows: Iterator[Row]) -> Iterator[str]:
    """Formats a query plan as `sqlite3` does: parts of a step are indented below it."""
    depths = {0: 0}
    yield "QUERY PLAN\n"
    for step_id, parent_id, _, detail in rows:
        depths[step_id] = depths[parent_id] + 1
        yield f"{'   ' * depths[parent_id]}`--{detail}\n"


def _batches(rows: Iterator[Row]) -> Iterator[list[Row]]:
    while batch := list(islice(rows, ROWS_PER_BATCH)):
        yield batch


def _display_width(text: str) -> int:
    return len(text) if text.isascii() else apsw.unicode.text_width(text)


def _pad_column(values: Sequence[str], width: int, is_numeric: bool) -> Iterable[str]:
    pad = str.rjust if is_numeric else str.ljust
    if "".join(values).isascii():
        return map(pad, values, repeat(width))
    return [pad(value, width - _display_width(value) + len(value)) for value in values]


def _escape_controls(values: Sequence[str]) -> Sequence[str]:
    """Escapes line breaks and control characters, which a terminal would interpret."""
    if "".join(values).isprintable():
        return values
    return [escape_controls(value).replace("\t", "\\t") for value in values]


def _blob_as_hex(value: bytes) -> str:
    return f"x'{value.hex()}'"


def _blob_as_text(value: bytes) -> str:
    """Returns a blob as text if it is printable, or else in hexadecimal."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return _blob_as_hex(value)
    return text if text.translate(_DELETE_TABS_AND_NEWLINES).isprintable() else _blob_as_hex(value)


def _replace_invalid_utf8(value: Any) -> Any:
    """Replaces the bytes of a string that are not valid UTF-8, because JSON cannot represent them."""
    return value.encode("utf-8", "surrogateescape").decode("utf-8", "replace") if isinstance(value, str) else value


def _unique_names(columns: Sequence[str]) -> list[str]:
    """Makes column names unique as SQLite does in a view: the second `id` becomes `id:1`."""
    names: dict[str, None] = {}
    for name in columns:
        candidates = chain([name], (f"{name}:{number}" for number in range(1, len(columns))))
        unique_name = next(candidate for candidate in candidates if candidate not in names)
        names[unique_name] = None
    return list(names)
