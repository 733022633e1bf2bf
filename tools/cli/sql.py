"""`lastgood sql`: runs queries, changes and a shell on the SQLite database in a space."""

from __future__ import annotations

import functools
import io
import sys
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote

import apsw
import click
import msgspec

import lastgood
import lastgood.sqlite
from lastgood.sqlite.texts import answer
from lastgood.store import SyncStore
from lastgood_server.tools.cli.client import Client, Failure, client_options, failure
from lastgood_server.tools.cli.output import Output, announced, cut
from lastgood_server.tools.cli.refs import SPACE_AT
from lastgood_server.tools.cli.sqlscript import (
    MODES,
    Runner,
    Stopped,
    Style,
    interruptible,
    literal,
    name_of,
    text_lines,
)

SHOWN_MAX: Final = 1000  # differing rows of a table
MARKS: Final = {"added": "+", "removed": "-", "changed": "~"}


@click.command(
    epilog="\b\nExample:\n  lastgood sql shop.db@good 'select count(*) from items'\n"
    "  lastgood sql shop.db < migration.sql"
)
@click.argument("space", metavar="SPACE[@MOMENT]", type=SPACE_AT)
@click.argument("queries", metavar="[QUERY]…", nargs=-1)
@click.option("--mode", type=click.Choice(list(MODES)), help="Output format, as for .mode.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV with a header row.")
@click.option("--headers/--no-headers", default=None, help="Show column names.  [default: depends on the mode]")
@click.option("--diff", is_flag=True, help="Show the rows that differ between the given moment and now.")
@client_options
def sql(
    client: Client,
    space: tuple[str, str | None],
    queries: tuple[str, ...],
    mode: str | None,
    as_csv: bool,
    headers: bool | None,
    diff: bool,
) -> None:
    """Run SQL on the current or a past state of the SQLite database in a space.

    SQL statements and dot commands such as .dump are read from QUERY or stdin. Execution stops at the first error. On a
    terminal, this starts a shell with history and completion; enter .help to list its commands.
    """
    name, at = space
    if diff and (at is None or queries):
        raise click.UsageError("--diff takes SPACE@SNAPSHOT or SPACE@TIME, and no query")
    if [mode is not None, as_csv, client.out.as_json].count(True) > 1:
        raise click.UsageError("--mode, --csv and --json are mutually exclusive")
    typed = not queries and sys.stdin.isatty()
    usual = "list" if not queries and not typed else "box" if client.out.terminal else "column"
    style = Style("csv" if as_csv else "jsonl" if client.out.as_json else mode or usual, headers)
    if as_csv and headers is None:
        style.headers = True
    try:
        with SyncStore(client.connect()) as store:
            with announced(client.waiting):
                db = lastgood.sqlite.connect(store, name, at=None if diff else at, create=False, follow=typed)
            try:
                if at is not None and diff:
                    db.execute(f"attach ? as {OTHER}", (f"file:{name}?at={quote(at)}",))
                    db.execute("begin")  # reads all tables as of one moment
                    _compare(client.out, changes(db))
                else:
                    _run(db, name if at is None else f"{name}@{at.removeprefix('@')}", style, queries, typed)
            finally:
                db.close(True)
    except Stopped as error:
        raise _stopped(error, not queries, client.local) from None
    except (lastgood.LastgoodError, apsw.Error) as error:
        raise _failure(error, client.local) from None


def _run(db: lastgood.sqlite.Connection, name: str, style: Style, queries: tuple[str, ...], typed: bool) -> None:
    runner = Runner(db, style)
    if isinstance(sys.stdout, io.TextIOWrapper) and (sys.stdout.encoding.lower() == "utf-8" or not sys.stdout.isatty()):
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")  # the bytes as stored, in any locale

    @functools.cache
    def shell() -> Any:
        from lastgood_server.tools.cli.sqlshell import Shell  # loads slowly

        return Shell(runner, name)

    if typed:
        shell().cmdloop()
        return
    before = db.total_changes()
    try:
        with interruptible(db):
            texts: Iterable[Iterable[str]] = [_decoded(query).splitlines(keepends=True) for query in queries]
            runner.script(lambda command: shell().process_command(command), *(texts or [text_lines(sys.stdin.buffer)]))
    except Stopped as error:
        if isinstance(error.__cause__, apsw.InterruptError):
            raise KeyboardInterrupt from None
        raise
    changed = db.total_changes() - before
    if changed and queries and style.mode in ("box", "column"):
        click.echo(f"rows changed: {changed}")


def _decoded(argument: str) -> str:
    """Reads as UTF-8 the bytes of an argument that the locale has no letters for."""
    return argument.encode("utf-8", "surrogateescape").decode("utf-8", "surrogateescape")


def _failure(error: BaseException, local: bool) -> Failure:
    """Converts an error into the command's `Failure`. Prefers the cluster's error if that was the cause."""
    cause = error.__cause__ if isinstance(error.__cause__, lastgood.LastgoodError) else error
    return failure(cause, local=local) if isinstance(cause, lastgood.LastgoodError) else Failure(str(cause), code="sql")


def _stopped(error: Stopped, script: bool, local: bool) -> Failure:
    """Converts a failed statement into a `Failure`. For a `script` it names the line, and the last committed one."""
    told = _failure(error.__cause__ or error, local)
    went_back = error.__cause__ is not None and isinstance(error.__cause__.__cause__, lastgood.StaleEpoch)
    text = "the database was rolled back during execution" if went_back else told.message
    if script:
        text = f"line {error.line}: {text}"
    if went_back:
        error.kept = 0
    elif error.kept:
        text += f"; what was run {f'up to line {error.kept}' if script else 'before'} is committed"
    elif script:
        text += "; nothing was changed"
    document = {**told.document, "detail": text, "line": error.line, "committed_line": error.kept or None}
    return Failure(text, exit_code=told.exit_code, **document)


def _compare(out: Output, found: Iterator[RowChange]) -> None:
    if out.as_json:
        for change in found:
            out.line(change, "")
        return
    equal = True
    for table, rows in groupby(found, key=lambda change: change.table):
        equal = False
        first: list[RowChange] = []
        counts = dict.fromkeys(MARKS, 0)
        for change in rows:
            if change.change == "unknown":
                out.say(f"{table}: not compared, {change.reason}")
                continue
            if change.change == "columns":
                out.say(f"{table}: {_columns(change)}")
                continue
            counts[change.change] += 1
            if len(first) < SHOWN_MAX:
                first.append(change)
        if first:
            out.say(f"{table}: {', '.join(f'{count} {kind}' for kind, count in counts.items() if count)}")
        for change in first:
            out.say(f"  {MARKS[change.change]} {_difference(change)}")
        if sum(counts.values()) > len(first):
            out.say(f"  and more; these are the first {len(first)}, --json prints all")
    if equal:
        out.say("no row differs")


def _difference(change: RowChange) -> str:
    before, after = change.before or {}, change.after or {}
    if change.change != "changed":
        return ", ".join(f"{name}={_short(value)}" for name, value in (before or after).items())
    key = ", ".join(f"{name}={_short(value)}" for name, value in change.key.items())
    return f"{key}: {', '.join(f'{name} {_short(before[name])} → {_short(after[name])}' for name in after)}"


def _columns(change: RowChange) -> str:
    told = (("gone", list(change.before or ())), ("new", list(change.after or ())))
    return "; ".join(
        f"column {names[0]} is {how}" if len(names) == 1 else f"columns {', '.join(names)} are {how}"
        for how, names in told
        if names
    )


def _short(value: Any) -> str:
    return cut(literal(value))


# ------------------------------------------------------------------
# Compares two databases of one connection, table by table.

OTHER = "before"  # schema name of the earlier database
# A virtual table counts if it stores rows, as those for full-text search do: it has shadow tables then.
TABLES: Final = """select distinct name from pragma_table_list one where schema in (?, ?) and (type = 'table' or
    type = 'virtual' and exists (select 1 from pragma_table_list two
        where two.type = 'shadow' and instr(two.name, one.name || '_') = 1)) order by name"""
COLLATIONS: Final = """select distinct coll from pragma_index_list(?1, ?2) one join pragma_index_xinfo(one.name, ?2) two
    where one.origin = 'pk' and two.key"""


class RowChange(msgspec.Struct, omit_defaults=True):
    """A difference. `before` and `after` have the columns that differ, or the whole row if only one of them exists.

    If the columns of a table have changed, the first difference has them in `columns`: `before` and `after` name those
    that only one side has, with their types. `unknown` names a table that can't be read, and `reason` says why.
    """

    table: str
    change: Literal["columns", "added", "removed", "changed", "unknown"]
    key: dict[str, Any] = {}
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None
    reason: str | None = None


class Table(NamedTuple):
    """A table on one side. `columns` are the stored ones, with their declared types. `keys` identify a row."""

    schema: str
    name: str
    columns: dict[str, str]
    keys: list[str]

    @property
    def place(self) -> str:
        return f"{self.schema}.{name_of(self.name)}"


class Unreadable(Exception):
    """The table needs functions or extensions that only the application has."""


def changes(db: apsw.Connection) -> Iterator[RowChange]:
    """Yields the differences, table by table. Matches rows by primary key, or by rowid if the table has no
    usable key.

    If the columns of a table have changed, only the common ones are compared.
    """
    for (name,) in list(db.execute(TABLES, ("main", OTHER))):
        if name.startswith("sqlite_"):
            continue
        try:
            yield from _compared(db, _table(db, OTHER, name), _table(db, "main", name))
        except (Unreadable, apsw.SQLError) as error:
            yield RowChange(name, "unknown", reason=str(error))


def _table(db: apsw.Connection, schema: str, name: str) -> Table | None:
    found: list[Any] = list(db.execute("select name, pk, type from pragma_table_info(?, ?)", (name, schema)))
    if not found:
        return None
    columns = {column: kind for column, _, kind in found}
    keys = [column for column, place, _ in sorted(found, key=lambda one: one[1]) if place]
    foreign = [one for (one,) in list(db.execute(COLLATIONS, (name, schema))) if not _is_known(db, one)]
    if foreign and db.execute("select wr from pragma_table_list(?) where schema = ?", (name, schema)).get:
        raise Unreadable(f"its primary key uses the application-defined collation {foreign[0]}")
    if foreign or not keys:
        lower = {column.lower() for column in columns}
        keys = [next(alias for alias in ("rowid", "_rowid_", "oid") if alias not in lower)]
    return Table(schema, name, columns, keys)


def _is_known(db: apsw.Connection, collation: str) -> bool:
    try:
        db.execute(f"select 'a' < 'b' collate {name_of(collation)}")
    except apsw.SQLError:
        return False
    return True


def _compared(db: apsw.Connection, old: Table | None, new: Table | None) -> Iterator[RowChange]:
    if old is not None and new is not None and old.columns.keys() != new.columns.keys():
        gone, made = (
            {column: kind for column, kind in one.columns.items() if column not in other.columns}
            for one, other in ((old, new), (new, old))
        )
        yield RowChange(old.name, "columns", before=gone, after=made)
    both = old is not None and new is not None and old.keys == new.keys
    if old is not None:
        yield from _only(db, old, "removed", new if both else None)
    if new is not None:
        yield from _only(db, new, "added", old if both else None)
    if old is not None and new is not None and both:
        yield from _changed(db, old, new)


def _only(
    db: apsw.Connection, one: Table, change: Literal["added", "removed"], other: Table | None
) -> Iterator[RowChange]:
    """Yields the rows of one side whose keys the other side lacks."""
    query = f"select {', '.join(f'one.{name_of(column)}' for column in [*one.keys, *one.columns])} from {one.place} one"
    if other is not None:
        query += f" where not exists (select 1 from {other.place} two where {_same(one.keys)})"
    for row in answer(db, query, errors="backslashreplace").rows:
        key, values = _split(one, one.columns, row)
        before, after = (None, values) if change == "added" else (values, None)
        yield RowChange(one.name, change, key, before, after)


def _changed(db: apsw.Connection, old: Table, new: Table) -> Iterator[RowChange]:
    columns = [column for column in new.columns if column in old.columns]
    if not columns:
        return
    keys = [f"one.{name_of(key)}" for key in old.keys]
    chosen = [f"{side}.{name_of(column)}" for side in ("one", "two") for column in columns]
    # The column's own collation may treat different texts as equal, or be unknown here.
    differs = " or ".join(f"one.{name_of(column)} is not two.{name_of(column)} collate binary" for column in columns)
    joined = f"{old.place} one join {new.place} two on {_same(old.keys)}"
    query = f"select {', '.join(keys + chosen)} from {joined} where {differs}"
    for row in answer(db, query, errors="backslashreplace").rows:
        key, before = _split(old, columns, row)
        after = dict(zip(columns, row[len(keys) + len(columns) :], strict=True))
        apart = [name for name in columns if (type(before[name]), before[name]) != (type(after[name]), after[name])]
        yield RowChange(
            old.name, "changed", key, {one: before[one] for one in apart}, {one: after[one] for one in apart}
        )


def _split(table: Table, columns: Iterable[str], row: tuple[Any, ...]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Splits a row into its key and the other columns."""
    width = len(table.keys)
    return dict(zip(table.keys, row[:width], strict=True)), dict(zip(columns, row[width:], strict=False))


def _same(keys: list[str]) -> str:
    if keys == ["rowid"]:  # virtual tables use their index only for =
        return "one.rowid = two.rowid"
    return " and ".join(f"one.{name_of(key)} is two.{name_of(key)}" for key in keys)
