"""Runs SQL scripts statement by statement, and formats answers as text, some rows at a time."""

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

PLAIN: Final = {str, int, float}
NUMBERS: Final = {int, float, type(None)}
PLAN: Final = ["id", "parent", "notused", "detail"]  # columns of EXPLAIN QUERY PLAN
PIECE_ROWS: Final = 1000  # columns are as wide as the widest value in the first rows
STEPS: Final = 100_000  # steps of SQLite's machine between two checks for Ctrl-C
_BLANK: Final = re.compile(r"(?:\s+|--[^\n]*(?:\n|$)|/\*.*?\*/|;)*", re.DOTALL)
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SPACES: Final = dict.fromkeys(map(ord, "\t\r\n"))
_SURROGATE: Final = re.compile("[\udc80-\udcff]")


# ------------------------------------------------------------ statements


class Stopped(Exception):
    """A statement failed; its error is the cause. Nothing after it was run.

    `line`: where the statement begins. `kept`: the last line whose changes are committed, 0 if there is none.
    """

    def __init__(self, line: int, kept: int) -> None:
        super().__init__(f"line {line}")
        self.line, self.kept = line, kept


def text_lines(
    file: BinaryIO, encoding: str = "utf-8", errors: str | None = None, *, newline: str | None = None
) -> Iterator[str]:
    """Yields lines with any line ends. UTF-8 also stands for UTF-16, and both may have a byte-order mark. The other
    arguments are those of `open`."""
    reader = file if isinstance(file, io.BufferedReader) else io.BufferedReader(file)  # type: ignore[type-var]
    first = reader.peek(2)[:2]
    if codecs.lookup(encoding).name != "utf-8":
        errors = errors or "strict"
    elif first in (b"\xff\xfe", b"\xfe\xff"):
        encoding = "utf-16"
    elif b"\0" in first:
        encoding = "utf-16-be" if first[0] == 0 else "utf-16-le"
    else:
        encoding = "utf-8-sig"
    with io.TextIOWrapper(reader, encoding, errors or "surrogateescape", newline) as text:
        yield from text


def utf8(text: str) -> str:
    """Returns the text of `text_lines`. Raises an apsw.Error if it has another encoding."""
    if odd := _SURROGATE.search(text):
        remedy = "save the text as UTF-8, or set .encoding before .import or .read"
        raise apsw.SQLError(f"the byte 0x{ord(odd[0]) - 56320:x} is not valid UTF-8: {remedy}")
    return text


def statements(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yields each statement, and each command that begins with a dot, with its line number."""
    held, begun = "", 1
    for number, line in enumerate(lines, 1):
        if not held or held.isspace():
            held, begun = "", number
        if line.startswith(".") and _blank(held) == len(held):
            yield number, line.strip()
            held = ""
            continue
        *ended, last = line.split(";")
        for part in ended:
            held += part + ";"
            if _complete(held):
                yield from _statement(held, begun)
                held, begun = "", number
        held += last
    yield from _statement(held, begun)


def _complete(sql: str) -> bool:
    try:
        return apsw.complete(sql)
    except ValueError:  # characters that SQL does not allow: the statement fails when it runs
        return True


def _statement(sql: str, begun: int) -> Iterator[tuple[int, str]]:
    start = _blank(sql)
    if start < len(sql):
        yield begun + sql.count("\n", 0, start), sql[start:]


def _blank(sql: str) -> int:
    """Returns where the leading blanks and comments end."""
    found = _BLANK.match(sql)
    return found.end() if found else 0


class Runner:
    """Runs statements on a connection, and keeps track of which changes are committed."""

    def __init__(self, db: apsw.Connection, style: Style) -> None:
        self.db, self.style = db, style
        self.stdout: TextIO = sys.stdout
        self.each: Callable[[str], None] = self.run  # called for each statement of a script
        self._changed = False  # by changes that are not committed yet
        self._commits = 0
        db.set_rollback_hook(self._rolled_back)

    def _rolled_back(self) -> None:
        self._changed = False

    def run(self, sql: str, bindings: Any = None) -> None:
        """Runs one statement, and prints its answer. Raises an apsw.Error."""
        columns, rows, reads = answer(self.db, utf8(sql), bindings)
        if columns == PLAN:
            self.stdout.writelines(_plan(rows))
        elif columns:
            self.stdout.writelines(self.style.text(columns, rows))
        self.note(changed=not reads)

    def note(self, *, changed: bool) -> None:
        """Notes that a statement or a command has ended, and whether it has changed the database."""
        self._changed |= changed
        if self._changed and not self.db.in_transaction:
            self._changed = False
            self._commits += 1

    def script(self, command: Callable[[str], None], *texts: Iterable[str]) -> None:
        """Runs the statements and commands in these texts up to the first that fails. Raises Stopped; a transaction may
        still be open then.

        Changes that are left without COMMIT are an error, unless the caller has begun the transaction.
        """
        line = kept = 0
        outer = self.db.in_transaction
        try:
            for line, sql in chain.from_iterable(map(statements, texts)):
                commits = self._commits
                try:
                    (command if sql.startswith(".") else self.each)(sql)
                except SystemExit as leaving:  # .quit
                    if leaving.code or outer or not self._changed:
                        raise
                    break
                finally:
                    if self._commits > commits:
                        kept = line
            if self._changed and not outer:
                raise apsw.SQLError("the last transaction has no COMMIT")
        except BrokenPipeError:
            raise
        except Exception as error:
            raise Stopped(line, kept) from error


@contextmanager
def interruptible(db: apsw.Connection) -> Iterator[None]:
    """Makes Ctrl-C end the statement with an InterruptError. A second one also ends waiting for the cluster."""

    def interrupt(*_: Any) -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        db.interrupt()

    before = signal.signal(signal.SIGINT, interrupt)
    db.set_progress_handler(lambda: False, STEPS)  # lets Python run its signal handler
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


# ------------------------------------------------------------ answers


def literal(value: Any) -> str:
    """Formats a value as SQL that survives any editor and any change of line ends."""
    if isinstance(value, str):
        if not value.isascii() and _SURROGATE.search(value):
            return f"CAST(X'{value.encode('utf-8', 'surrogateescape').hex()}' AS TEXT)"
        if "\r" in value:
            mark = next(mark for mark in chain(["\\r"], map("\\r{}".format, range(len(value)))) if mark not in value)
            return f"replace({apsw.format_sql_value(value.replace(chr(13), mark))},'{mark}',char(13))"
    return apsw.format_sql_value(value)


def name_of(table: str) -> str:
    """Quotes a table's name if SQLite needs it."""
    plain = _NAME.fullmatch(table) and table.upper() not in apsw.keywords
    return table if plain else '"' + table.replace('"', '""') + '"'


@dataclass
class Style:
    """Format of answers. `headers`, `separator`: None uses the default of the mode in `sqlite3`."""

    mode: str = "column"
    headers: bool | None = None
    null: str = ""
    separator: str | None = None
    table: str = "table"

    def text(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Yields the answer in parts. Fetches its rows meanwhile."""
        return MODES[self.mode](self, columns, rows)

    @property
    def between(self) -> str:
        """The text between two columns, in the modes that don't align them."""
        if self.mode == "tabs":
            return "\t"
        if self.separator is not None:
            return self.separator
        return "," if self.mode == "csv" else "|"

    def _named(self) -> bool:
        return self.mode in FRAMES if self.headers is None else self.headers

    def _texts(self, piece: list[Row]) -> list[Sequence[str]]:
        """Formats the columns of some rows. For programs all blobs look the same; for people the text in them is
        shown, as in `sqlite3`."""
        blob = _hex if self.mode == "csv" else _text
        special: dict[type, Callable[[Any], str]] = {
            str: str,
            int: str,
            float: str,
            bytes: blob,
            type(None): lambda _: self.null,
        }
        return [
            list(map(str, values)) if set(map(type, values)) <= PLAIN else [special[type(one)](one) for one in values]
            for values in zip(*piece, strict=True)
        ]

    def _list(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        join = self.between.join
        if self._named():
            yield join(columns) + "\n"
        for piece in _pieces(rows):
            yield "\n".join(map(join, zip(*self._texts(piece), strict=True))) + "\n"

    def _csv(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        lines: list[str] = []
        writer = csv.writer(SimpleNamespace(write=lines.append), delimiter=self.between)  # it quotes CR only with CRLF
        if self._named():
            writer.writerow(columns)
        for piece in chain([[]], _pieces(rows)):
            writer.writerows(zip(*self._texts(piece), strict=True))
            yield "".join([f"{line[:-2]}\n" for line in lines])
            lines.clear()

    def _jsonl(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        encode, names = msgspec.json.Encoder().encode_lines, _unique(columns)
        for piece in _pieces(rows):
            try:
                text = encode([dict(zip(names, row, strict=True)) for row in piece])
            except UnicodeEncodeError:
                text = encode([dict(zip(names, map(_utf8, row), strict=True)) for row in piece])
            yield for_stdout(text.decode())

    def _json(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        before = "["
        for piece in self._jsonl(columns, rows):
            yield before + piece[:-1].replace("\n", ",\n")
            before = ",\n"
        yield "[]\n" if before == "[" else "]\n"

    def _insert(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        begin = f"INSERT INTO {name_of(self.table)} VALUES("
        for piece in _pieces(rows):
            yield "".join([f"{begin}{','.join(map(literal, row))});\n" for row in piece])

    def _quote(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        if self._named():
            yield ",".join(map(literal, columns)) + "\n"
        for piece in _pieces(rows):
            yield "".join([",".join(map(literal, row)) + "\n" for row in piece])

    def _line(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        width, between = max(map(len, columns)), ""
        for piece in _pieces(rows):
            for row in zip(*self._texts(piece), strict=True):
                yield between + "".join(f"{name:>{width}} = {one}\n" for name, one in zip(columns, row, strict=True))
                between = "\n"

    def _aligned(self, columns: Sequence[str], rows: Iterator[Row]) -> Iterator[str]:
        """Aligns columns, numbers to the right. A later value that is wider than its column moves the following
        ones."""
        left, middle, right, top, rule, bottom = FRAMES[self.mode]
        first, columns = list(islice(rows, PIECE_ROWS)), _on_one_line(columns)
        texts = [_on_one_line(values) for values in self._texts(first)] or [[] for _ in columns]
        seen = [[name, *values] for name, values in zip(columns, texts, strict=True)] if self._named() else texts
        widths = [max(map(_width, values), default=0) for values in seen]
        numeric = [set(map(type, values)) <= NUMBERS for values in zip(*first, strict=True)] or [False] * len(columns)

        def lines(texts: Iterable[Sequence[str]]) -> str:
            padded = map(_padded, texts, widths, numeric)
            return "".join([(left + middle.join(row) + right).rstrip() + "\n" for row in zip(*padded, strict=True)])

        def ruled(rule: str) -> str:
            """Draws a line from four characters: left corner, line, crossing, right corner."""
            return rule and rule[0] + rule[2].join([rule[1] * (width + 2) for width in widths]) + rule[3] + "\n"

        yield ruled(top) + (lines([name] for name in columns) + ruled(rule) if self._named() else "") + lines(texts)
        for piece in _pieces(rows):
            yield lines(map(_on_one_line, self._texts(piece)))
        yield ruled(bottom)


MODES: Final[dict[str, Callable[[Style, Sequence[str], Iterator[Row]], Iterator[str]]]] = {
    "box": Style._aligned,
    "column": Style._aligned,
    "csv": Style._csv,
    "insert": Style._insert,
    "json": Style._json,
    "jsonl": Style._jsonl,
    "line": Style._line,
    "list": Style._list,
    "markdown": Style._aligned,
    "quote": Style._quote,
    "table": Style._aligned,
    "tabs": Style._list,
}
FRAMES: Final = {
    "box": ("│ ", " │ ", " │", "┌─┬┐", "├─┼┤", "└─┴┘"),
    "column": ("", "  ", "", "", "", ""),
    "markdown": ("| ", " | ", " |", "", "|-||", ""),
    "table": ("| ", " | ", " |", "+-++", "+-++", "+-++"),
}


def _plan(rows: Iterator[Row]) -> Iterator[str]:
    """Formats a query plan as `sqlite3` does: parts of a step are indented below it."""
    depths = {0: 0}
    yield "QUERY PLAN\n"
    for number, parent, _, detail in rows:
        depths[number] = depths[parent] + 1
        yield f"{'   ' * depths[parent]}`--{detail}\n"


def _pieces(rows: Iterator[Row]) -> Iterator[list[Row]]:
    while piece := list(islice(rows, PIECE_ROWS)):
        yield piece


def _width(text: str) -> int:
    return len(text) if text.isascii() else apsw.unicode.text_width(text)


def _padded(values: Sequence[str], width: int, number: bool) -> Iterable[str]:
    pad = str.rjust if number else str.ljust
    if "".join(values).isascii():
        return map(pad, values, repeat(width))
    return [pad(value, width - _width(value) + len(value)) for value in values]


def _on_one_line(values: Sequence[str]) -> Sequence[str]:
    """Escapes line ends and control characters, which a terminal would obey."""
    if "".join(values).isprintable():
        return values
    return [readable(value).replace("\t", "\\t") for value in values]


def _hex(value: bytes) -> str:
    return f"x'{value.hex()}'"


def _text(value: bytes) -> str:
    """Returns the text in a blob if people can read it, else its bytes in hex."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return _hex(value)
    return text if text.translate(_SPACES).isprintable() else _hex(value)


def _utf8(value: Any) -> Any:
    """Replaces texts that are not UTF-8, which JSON can't contain."""
    return value.encode("utf-8", "surrogateescape").decode("utf-8", "replace") if isinstance(value, str) else value


def _unique(columns: Sequence[str]) -> list[str]:
    """Makes column names unique as SQLite does in a view: the second `id` becomes `id:1`."""
    names: dict[str, None] = {}
    for name in columns:
        names[
            next(one for one in chain([name], map(f"{name}:{{}}".format, range(1, len(columns)))) if one not in names)
        ] = None
    return list(names)
