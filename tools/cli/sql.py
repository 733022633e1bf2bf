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
    ScriptFailed,
    SqlRunner,
    Style,
    interruptible,
    literal,
    quote_identifier,
    text_lines,
)

ROWS_SHOWN_MAX: Final = 1000  # differing rows of a table
CHANGE_SYMBOLS: Final = {"added": "+", "removed": "-", "changed": "~"}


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
    name, moment = space
    if diff and (moment is None or queries):
        raise click.UsageError("--diff takes SPACE@SNAPSHOT or SPACE@TIME, and no query")
    if [mode is not None, as_csv, client.out.as_json].count(True) > 1:
        raise click.UsageError("--mode, --csv and --json are mutually exclusive")
    is_interactive = not queries and sys.stdin.isatty()
    usual = "list" if not queries and not is_interactive else "box" if client.out.terminal else "column"
    style = Style("csv" if as_csv else "jsonl" if client.out.as_json else mode or usual, headers)
    if as_csv and headers is None:
        style.headers = True
    try:
        with SyncStore(client.connect()) as store:
            with announced(client.waiting):
                db = lastgood.sqlite.connect(
                    store, name, at=None if diff else moment, create=False, follow=is_interactive
                )
            try:
                if moment is not None and diff:
                    db.execute(f"attach ? as {BEFORE_SCHEMA}", (f"file:{name}?at={quote(moment)}",))
                    db.execute("begin")  # reads all tables as of one moment
                    _print_diff(client.out, diff_databases(db))
                else:
                    _run_sql(
                        db,
                        name if moment is None else f"{name}@{moment.removeprefix('@')}",
                        style,
                        queries,
                        is_interactive,
                    )
            finally:
                db.close(True)
    except ScriptFailed as error:
        raise _statement_failure(error, not queries, client.local) from None
    except (lastgood.LastgoodError, apsw.Error) as error:
        raise _to_failure(error, client.local) from None


def _run_sql(
    db: lastgood.sqlite.Connection, prompt_name: str, style: Style, queries: tuple[str, ...], is_interactive: bool
) -> None:
    runner = SqlRunner(db, style)
    if isinstance(sys.stdout, io.TextIOWrapper) and (sys.stdout.encoding.lower() == "utf-8" or not sys.stdout.isatty()):
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")  # the bytes as stored, in any locale

    @functools.cache
    def shell() -> Any:
        from lastgood_server.tools.cli.sqlshell import Shell  # loads slowly

        return Shell(runner, prompt_name)

    if is_interactive:
        shell().cmdloop()
        return
    changes_before = db.total_changes()
    try:
        with interruptible(db):
            scripts: Iterable[Iterable[str]] = [_as_utf8(query).splitlines(keepends=True) for query in queries]
            runner.run_scripts(
                lambda command: shell().process_command(command), *(scripts or [text_lines(sys.stdin.buffer)])
            )
    except ScriptFailed as error:
        if isinstance(error.__cause__, apsw.InterruptError):
            raise KeyboardInterrupt from None
        raise
    changed_rows = db.total_changes() - changes_before
    if changed_rows and queries and style.mode in ("box", "column"):
        click.echo(f"rows changed: {changed_rows}")


def _as_utf8(argument: str) -> str:
    """Decodes as UTF-8 those bytes of an argument that the locale could not decode."""
    return argument.encode("utf-8", "surrogateescape").decode("utf-8", "surrogateescape")


def _to_failure(error: BaseException, local: bool) -> Failure:
    """Converts an error into the command's `Failure`. Prefers the cluster's error if that was the cause."""
    cause = error.__cause__ if isinstance(error.__cause__, lastgood.LastgoodError) else error
    return failure(cause, local=local) if isinstance(cause, lastgood.LastgoodError) else Failure(str(cause), code="sql")


def _statement_failure(error: ScriptFailed, is_script: bool, local: bool) -> Failure:
    """Converts a failed statement into a `Failure` that says where execution stopped and what is committed."""
    cause = _to_failure(error.__cause__ or error, local)
    was_rolled_back = error.__cause__ is not None and isinstance(error.__cause__.__cause__, lastgood.StaleEpoch)
    text = "the database was rolled back during execution" if was_rolled_back else cause.message
    if is_script:
        text = f"line {error.line}: {text}"
    if was_rolled_back:
        error.committed_line = 0
    elif error.committed_line:
        text += f"; what was run {f'up to line {error.committed_line}' if is_script else 'before'} is committed"
    elif is_script:
        text += "; nothing was changed"
    document = {**cause.document, "detail": text, "line": error.line, "committed_line": error.committed_line or None}
    return Failure(text, exit_code=cause.exit_code, **document)


def _print_diff(out: Output, found: Iterator[RowChange]) -> None:
    if out.as_json:
        for change in found:
            out.line(change, "")
        return
    equal = True
    for table, rows in groupby(found, key=lambda change: change.table):
        equal = False
        first: list[RowChange] = []
        counts = dict.fromkeys(CHANGE_SYMBOLS, 0)
        for change in rows:
            if change.change == "unknown":
                out.say(f"{table}: not compared, {change.reason}")
                continue
            if change.change == "columns":
                out.say(f"{table}: {_column_change_text(change)}")
                continue
            counts[change.change] += 1
            if len(first) < ROWS_SHOWN_MAX:
                first.append(change)
        if first:
            out.say(f"{table}: {', '.join(f'{count} {kind}' for kind, count in counts.items() if count)}")
        for change in first:
            out.say(f"  {CHANGE_SYMBOLS[change.change]} {_row_change_text(change)}")
        if sum(counts.values()) > len(first):
            out.say(f"  and more; these are the first {len(first)}, --json prints all")
    if equal:
        out.say("no row differs")


def _row_change_text(change: RowChange) -> str:
    before, after = change.before or {}, change.after or {}
    if change.change != "changed":
        return ", ".join(f"{name}={_short_literal(value)}" for name, value in (before or after).items())
    key = ", ".join(f"{name}={_short_literal(value)}" for name, value in change.key.items())
    return f"{key}: {', '.join(f'{name} {_short_literal(before[name])} → {_short_literal(after[name])}' for name in after)}"


def _column_change_text(change: RowChange) -> str:
    told = (("gone", list(change.before or ())), ("new", list(change.after or ())))
    return "; ".join(
        f"column {names[0]} is {how}" if len(names) == 1 else f"columns {', '.join(names)} are {how}"
        for how, names in told
        if names
    )


def _short_literal(value: Any) -> str:
    return cut(literal(value))


# ------------------------------------------------------------------
# Compares two databases of one connection, table by table.

BEFORE_SCHEMA = "before"  # schema name of the earlier database
# A virtual table counts if it stores rows, as those for full-text search do: it has shadow tables then.
TABLES_QUERY: Final = """select distinct name from pragma_table_list one where schema in (?, ?) and (type = 'table' or
    type = 'virtual' and exists (select 1 from pragma_table_list two
        where two.type = 'shadow' and instr(two.name, one.name || '_') = 1)) order by name"""
KEY_COLLATIONS_QUERY: Final = """select distinct coll from pragma_index_list(?1, ?2) one join pragma_index_xinfo(one.name, ?2) two
    where one.origin = 'pk' and two.key"""


class RowChange(msgspec.Struct, omit_defaults=True):
    """One difference between the databases. The meaning of the fields depends on `change`:

    - "added", "removed": `after` or `before` holds the whole row.
    - "changed": `before` and `after` hold the values that differ.
    - "columns": `before` and `after` hold the dropped and added columns with their types. This precedes the rows.
    - "unknown": the table cannot be read, and `reason` says why.
    """

    table: str
    change: Literal["columns", "added", "removed", "changed", "unknown"]
    key: dict[str, Any] = {}
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None
    reason: str | None = None


class Table(NamedTuple):
    """A table in one of the databases. `columns` maps stored columns to their types, and `keys` identify a row."""

    schema: str
    name: str
    columns: dict[str, str]
    keys: list[str]

    @property
    def qualified_name(self) -> str:
        return f"{self.schema}.{quote_identifier(self.name)}"


class UnreadableTable(Exception):
    """The table needs functions or extensions that only the application has."""


def diff_databases(db: apsw.Connection) -> Iterator[RowChange]:
    """Yields the differences, table by table. Matches rows by primary key, or by rowid if the table has no
    usable key.

    If the columns of a table have changed, only the common ones are compared.
    """
    for (name,) in list(db.execute(TABLES_QUERY, ("main", BEFORE_SCHEMA))):
        if name.startswith("sqlite_"):
            continue
        try:
            yield from _diff_table(db, _inspect_table(db, BEFORE_SCHEMA, name), _inspect_table(db, "main", name))
        except (UnreadableTable, apsw.SQLError) as error:
            yield RowChange(name, "unknown", reason=str(error))


def _inspect_table(db: apsw.Connection, schema: str, name: str) -> Table | None:
    found: list[Any] = list(db.execute("select name, pk, type from pragma_table_info(?, ?)", (name, schema)))
    if not found:
        return None
    columns = {column: kind for column, _, kind in found}
    keys = [column for column, qualified_name, _ in sorted(found, key=lambda one: one[1]) if qualified_name]
    foreign = [one for (one,) in list(db.execute(KEY_COLLATIONS_QUERY, (name, schema))) if not _has_collation(db, one)]
    if foreign and db.execute("select wr from pragma_table_list(?) where schema = ?", (name, schema)).get:
        raise UnreadableTable(f"its primary key uses the application-defined collation {foreign[0]}")
    if foreign or not keys:
        lower = {column.lower() for column in columns}
        keys = [next(alias for alias in ("rowid", "_rowid_", "oid") if alias not in lower)]
    return Table(schema, name, columns, keys)


def _has_collation(db: apsw.Connection, collation: str) -> bool:
    try:
        db.execute(f"select 'a' < 'b' collate {quote_identifier(collation)}")
    except apsw.SQLError:
        return False
    return True


def _diff_table(db: apsw.Connection, old: Table | None, new: Table | None) -> Iterator[RowChange]:
    if old is not None and new is not None and old.columns.keys() != new.columns.keys():
        gone, made = (
            {column: kind for column, kind in one.columns.items() if column not in other.columns}
            for one, other in ((old, new), (new, old))
        )
        yield RowChange(old.name, "columns", before=gone, after=made)
    has_same_keys = old is not None and new is not None and old.keys == new.keys
    if old is not None:
        yield from _unmatched_rows(db, old, "removed", new if has_same_keys else None)
    if new is not None:
        yield from _unmatched_rows(db, new, "added", old if has_same_keys else None)
    if old is not None and new is not None and has_same_keys:
        yield from _changed_rows(db, old, new)


def _unmatched_rows(
    db: apsw.Connection, table: Table, change: Literal["added", "removed"], other: Table | None
) -> Iterator[RowChange]:
    """Yields the rows of one side whose keys the other side lacks."""
    query = f"select {', '.join(f'one.{quote_identifier(column)}' for column in [*table.keys, *table.columns])} from {table.qualified_name} one"
    if other is not None:
        query += (
            f" where not exists (select 1 from {other.qualified_name} two where {_key_match_condition(table.keys)})"
        )
    for row in answer(db, query, errors="backslashreplace").rows:
        key, values = _split_row(table, table.columns, row)
        before, after = (None, values) if change == "added" else (values, None)
        yield RowChange(table.name, change, key, before, after)


def _changed_rows(db: apsw.Connection, old: Table, new: Table) -> Iterator[RowChange]:
    columns = [column for column in new.columns if column in old.columns]
    if not columns:
        return
    key_terms = [f"one.{quote_identifier(key)}" for key in old.keys]
    value_terms = [f"{side}.{quote_identifier(column)}" for side in ("one", "two") for column in columns]
    # The column's own collation may treat different texts as equal, or be unknown here.
    any_value_differs = " or ".join(
        f"one.{quote_identifier(column)} is not two.{quote_identifier(column)} collate binary" for column in columns
    )
    join_clause = f"{old.qualified_name} one join {new.qualified_name} two on {_key_match_condition(old.keys)}"
    query = f"select {', '.join(key_terms + value_terms)} from {join_clause} where {any_value_differs}"
    for row in answer(db, query, errors="backslashreplace").rows:
        key, before = _split_row(old, columns, row)
        after = dict(zip(columns, row[len(key_terms) + len(columns) :], strict=True))
        changed_columns = [
            name for name in columns if (type(before[name]), before[name]) != (type(after[name]), after[name])
        ]
        yield RowChange(
            old.name,
            "changed",
            key,
            {name: before[name] for name in changed_columns},
            {name: after[name] for name in changed_columns},
        )


def _split_row(table: Table, columns: Iterable[str], row: tuple[Any, ...]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Splits a row into its key and the other columns."""
    width = len(table.keys)
    return dict(zip(table.keys, row[:width], strict=True)), dict(zip(columns, row[width:], strict=False))


def _key_match_condition(keys: list[str]) -> str:
    if keys == ["rowid"]:  # virtual tables use their index only for =
        return "one.rowid = two.rowid"
    return " and ".join(f"one.{quote_identifier(key)} is two.{quote_identifier(key)}" for key in keys)
