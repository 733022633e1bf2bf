"""Splits SQL scripts into statements and runs them, tracking how much of a script has been committed."""

from __future__ import annotations

import codecs
import csv
import io
import re
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, islice, repeat
from types import SimpleNamespace
from typing import Any, BinaryIO, Final, TextIO

import apsw
import apsw.unicode
import msgspec

from lastgood.sqlite.texts import answer
from lastgood_server.tools.cli.output import for_stdout, readable

Row = tuple[Any, ...]

PLAIN_TYPES: Final = {str, int, float}
NUMERIC_TYPES: Final = {int, float, type(None)}
QUERY_PLAN_COLUMNS: Final = ["id", "parent", "notused", "detail"]  # columns of EXPLAIN QUERY PLAN
ROWS_PER_BATCH: Final = 1000  # columns are as wide as the widest value in the first rows
STEPS_PER_INTERRUPT_CHECK: Final = 100_000  # steps of SQLite's machine between two checks for Ctrl-C
_BLANK: Final = re.compile(r"(?:\s+|--[^\n]*(?:\n|$)|/\*.*?\*/|;)*", re.DOTALL)
_BARE_IDENTIFIER: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_DELETE_TABS_AND_NEWLINES: Final = dict.fromkeys(map(ord, "\t\r\n"))
UNDECODED_BYTE: Final = re.compile("[\udc80-\udcff]")


# ------------------------------------------------------------ statements


class ScriptFailed(Exception):
    """A statement failed, and nothing after it was run. The statement's error is the `__cause__`.

    `line` is where the statement begins. `committed_line` is the line of the last statement that committed changes, or
    0 if none did.
    """

    def __init__(self, line: int, committed_line: int) -> None:
        super().__init__(f"line {line}")
        self.line, self.committed_line = line, committed_line


def text_lines(
    file: BinaryIO, encoding: str = "utf-8", errors: str | None = None, *, newline: str | None = None
) -> Iterator[str]:
    """Yields the decoded lines of a file. The arguments are those of `open`.

    If `encoding` is UTF-8, UTF-16 is detected too, and a byte-order mark is removed.
    """
    reader = file if isinstance(file, io.BufferedReader) else io.BufferedReader(file)  # type: ignore[type-var]
    first_bytes = reader.peek(2)[:2]
    if codecs.lookup(encoding).name != "utf-8":
        errors = errors or "strict"
    elif first_bytes in (b"\xff\xfe", b"\xfe\xff"):
        encoding = "utf-16"
    elif b"\0" in first_bytes:
        encoding = "utf-16-be" if first_bytes[0] == 0 else "utf-16-le"
    else:
        encoding = "utf-8-sig"
    with io.TextIOWrapper(reader, encoding, errors or "surrogateescape", newline) as text:
        yield from text


def require_utf8(text: str) -> str:
    """Returns the text unchanged. Raises apsw.SQLError if it contains a byte that could not be decoded."""
    if match := UNDECODED_BYTE.search(text):
        remedy = "save the text as UTF-8, or set .encoding before .import or .read"
        raise apsw.SQLError(f"the byte 0x{ord(match[0]) - 56320:x} is not valid UTF-8: {remedy}")
    return text


def split_statements(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yields each statement, and each command that begins with a dot, with its line number."""
    pending_sql, start_line = "", 1
    for number, line in enumerate(lines, 1):
        if not pending_sql or pending_sql.isspace():
            pending_sql, start_line = "", number
        if line.startswith(".") and _blank_prefix_length(pending_sql) == len(pending_sql):
            yield number, line.strip()
            pending_sql = ""
            continue
        *ended, last = line.split(";")
        for part in ended:
            pending_sql += part + ";"
            if _is_complete(pending_sql):
                yield from _trimmed_statement(pending_sql, start_line)
                pending_sql, start_line = "", number
        pending_sql += last
    yield from _trimmed_statement(pending_sql, start_line)


def _is_complete(sql: str) -> bool:
    try:
        return apsw.complete(sql)
    except ValueError:  # characters that SQL does not allow: the statement fails when it runs
        return True


def _trimmed_statement(sql: str, start_line: int) -> Iterator[tuple[int, str]]:
    """Yields the line number and text of a statement without its blank prefix, unless nothing remains."""
    start = _blank_prefix_length(sql)
    if start < len(sql):
        yield start_line + sql.count("\n", 0, start), sql[start:]


def _blank_prefix_length(sql: str) -> int:
    """Returns the length of the leading whitespace, comments and semicolons."""
    match = _BLANK.match(sql)
    return match.end() if match else 0


class SqlRunner:
    """Runs statements on a connection, and keeps track of which changes are committed."""

    def __init__(self, db: apsw.Connection, style: Style) -> None:
        self.db, self.style = db, style
        self.stdout: TextIO = sys.stdout
        self.statement_handler: Callable[[str], None] = self.run  # called for each statement of a script
        self._has_uncommitted_changes = False  # by changes that are not committed yet
        self._commit_count = 0
        db.set_rollback_hook(self._on_rollback)

    def _on_rollback(self) -> None:
        self._has_uncommitted_changes = False

    def run(self, sql: str, bindings: Any = None) -> None:
        """Runs one statement and prints its result. Raises apsw.Error."""
        columns, rows, is_readonly = answer(self.db, require_utf8(sql), bindings)
        if columns == QUERY_PLAN_COLUMNS:
            self.stdout.writelines(format_query_plan(rows))
        elif columns:
            self.stdout.writelines(self.style.text(columns, rows))
        self.record_completion(changed=not is_readonly)

    def record_completion(self, *, changed: bool) -> None:
        """Records that a statement or command has finished. Counts a commit if its changes are now committed."""
        self._has_uncommitted_changes |= changed
        if self._has_uncommitted_changes and not self.db.in_transaction:
            self._has_uncommitted_changes = False
            self._commit_count += 1

    def run_scripts(self, run_dot_command: Callable[[str], None], *scripts: Iterable[str]) -> None:
        """Runs statements and dot commands until one fails. Raises ScriptFailed, which may leave a transaction open.

        Uncommitted changes at the end are an error, unless the caller began the transaction.
        """
        line = committed_line = 0
        has_outer_transaction = self.db.in_transaction
        try:
            for line, sql in chain.from_iterable(map(split_statements, scripts)):
                commits_before = self._commit_count
                try:
                    (run_dot_command if sql.startswith(".") else self.statement_handler)(sql)
                except SystemExit as exit_request:  # .quit
                    if exit_request.code or has_outer_transaction or not self._has_uncommitted_changes:
                        raise
                    break
                finally:
                    if self._commit_count > commits_before:
                        committed_line = line
            if self._has_uncommitted_changes and not has_outer_transaction:
                raise apsw.SQLError("the last transaction has no COMMIT")
        except BrokenPipeError:
            raise
        except Exception as error:
            raise ScriptFailed(line, committed_line) from error


@contextmanager
def interruptible(db: apsw.Connection) -> Iterator[None]:
    """Makes Ctrl-C abort the statement with an InterruptError. A second Ctrl-C also ends a wait for the cluster."""

    def interrupt(*_: Any) -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        db.interrupt()

    previous_handler = signal.signal(signal.SIGINT, interrupt)
    db.set_progress_handler(lambda: False, STEPS_PER_INTERRUPT_CHECK)  # lets Python run its signal handler
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)


# ------------------------------------------------------------ answers


def literal(value: Any) -> str:
    """Formats a value as an SQL expression that survives text editors and the conversion of line endings."""
    if isinstance(value, str):
        if not value.isascii() and UNDECODED_BYTE.search(value):
            return f"CAST(X'{value.encode('utf-8', 'surrogateescape').hex()}' AS TEXT)"
        if "\r" in value:
            mark = next(mark for mark in chain(["\\r"], map("\\r{}".format, range(len(value)))) if mark not in value)
            return f"replace({apsw.format_sql_value(value.replace(chr(13), mark))},'{mark}',char(13))"
    return apsw.format_sql_value(value)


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

    def text(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Yields the answer in parts. Fetches its rows meanwhile."""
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

    def _column_texts(self, batch: list[Row]) -> list[Sequence[str]]:
        """Converts a batch of rows to text, and returns one list for each column.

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
            list(map(str, values))
            if set(map(type, values)) <= PLAIN_TYPES
            else [formatters[type(value)](value) for value in values]
            for values in zip(*batch, strict=True)
        ]

    def _format_list(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        join = self.column_separator.join
        if self._shows_headers():
            yield join(columns) + "\n"
        for batch in _batches(rows):
            yield "\n".join(map(join, zip(*self._column_texts(batch), strict=True))) + "\n"

    def _format_csv(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        lines: list[str] = []
        writer = csv.writer(
            SimpleNamespace(write=lines.append), delimiter=self.column_separator
        )  # it quotes CR only with CRLF
        if self._shows_headers():
            writer.writerow(columns)
        for batch in chain([[]], _batches(rows)):
            writer.writerows(zip(*self._column_texts(batch), strict=True))
            yield "".join([f"{line[:-2]}\n" for line in lines])
            lines.clear()

    def _format_jsonl(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        encode, names = msgspec.json.Encoder().encode_lines, _unique_names(columns)
        for batch in _batches(rows):
            try:
                text = encode([dict(zip(names, row, strict=True)) for row in batch])
            except UnicodeEncodeError:
                text = encode([dict(zip(names, map(_replace_invalid_utf8, row), strict=True)) for row in batch])
            yield for_stdout(text.decode())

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
        width, row_separator = max(map(len, columns)), ""
        for batch in _batches(rows):
            for row in zip(*self._column_texts(batch), strict=True):
                yield row_separator + "".join(
                    f"{name:>{width}} = {value}\n" for name, value in zip(columns, row, strict=True)
                )
                row_separator = "\n"

    def _format_aligned(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Aligns columns, numbers to the right. A later value that is wider than its column moves the following
        ones."""
        left, middle, right, top, rule, bottom = FRAMES[self.mode]
        first, columns = list(islice(rows, ROWS_PER_BATCH)), _escape_controls(columns)
        texts = [_escape_controls(values) for values in self._column_texts(first)] or [[] for _ in columns]
        seen = (
            [[name, *values] for name, values in zip(columns, texts, strict=True)] if self._shows_headers() else texts
        )
        widths = [max(map(_display_width, values), default=0) for values in seen]
        numeric = [set(map(type, values)) <= NUMERIC_TYPES for values in zip(*first, strict=True)] or [False] * len(
            columns
        )

        def lines(texts: Iterable[Sequence[str]]) -> str:
            padded = map(_pad_column, texts, widths, numeric)
            return "".join([(left + middle.join(row) + right).rstrip() + "\n" for row in zip(*padded, strict=True)])

        def ruled(rule: str) -> str:
            """Draws a line from four characters: left corner, line, crossing, right corner."""
            return rule and rule[0] + rule[2].join([rule[1] * (width + 2) for width in widths]) + rule[3] + "\n"

        yield (
            ruled(top)
            + (lines([name] for name in columns) + ruled(rule) if self._shows_headers() else "")
            + lines(texts)
        )
        for batch in _batches(rows):
            yield lines(map(_escape_controls, self._column_texts(batch)))
        yield ruled(bottom)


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
    "box": ("│ ", " │ ", " │", "┌─┬┐", "├─┼┤", "└─┴┘"),
    "column": ("", "  ", "", "", "", ""),
    "markdown": ("| ", " | ", " |", "", "|-||", ""),
    "table": ("| ", " | ", " |", "+-++", "+-++", "+-++"),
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
    return [readable(value).replace("\t", "\\t") for value in values]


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
        names[
            next(one for one in chain([name], map(f"{name}:{{}}".format, range(1, len(columns)))) if one not in names)
        ] = None
    return list(names)
