"""Shell of `lastgood sql`, with its commands that begin with a dot.

The other commands, line editing, history and completion are those of apsw.
"""

from __future__ import annotations

import argparse
import io
import os
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any

import apsw
import apsw.ext
import apsw.shell

from lastgood.sqlite.texts import answer
from lastgood_server.tools.cli.output import cut, readable
from lastgood_server.tools.cli.sqlimport import SAMPLE_LINES, BadCsv, Sample, import_csv, named_separator
from lastgood_server.tools.cli.sqlscript import (
    MODES,
    Runner,
    Stopped,
    Style,
    interruptible,
    literal,
    name_of,
    statements,
    text_lines,
    utf8,
)


class Shell(apsw.shell.Shell):
    """Passes what is typed to the runner. The commands change the runner's style."""

    _shows = ("echo", "changes", "output", "encoding")  # type: ignore[assignment]

    def __init__(self, runner: Runner, name: str) -> None:
        super().__init__(db=runner.db, stdout=runner.stdout)
        self.runner, self.prompt = runner, f"{name}> "
        runner.each = self._told

    def _calculate_output_modes(self) -> None:
        self._output_modes, self._output_modes_detail = list(MODES), list[str]()

    def process_complete_line(self, command: str) -> None:
        with interruptible(self.runner.db):
            super().process_complete_line(command)  # type: ignore[no-untyped-call]

    def process_sql(self, sql: str, bindings: Any = None, internal: bool = False, summary: Any = None) -> None:
        if internal:  # from a command of apsw
            super().process_sql(sql, bindings, internal, summary)
            return
        for _, statement in statements(sql.splitlines(keepends=True)):
            self._told(statement)

    def _told(self, sql: str) -> None:
        """Runs a statement, with the settings of .parameter, .echo, .timer and .changes."""
        db = self.runner.db
        if self.echo:
            self.stderr.write(f"{sql}\n")
        before = db.total_changes()
        with apsw.ext.ShowResourceUsage(self.stderr if self.timer else None, db=db, scope="thread", indent="* "):
            self.runner.run(sql, self.bindings or None)
        if self.changes and db.total_changes() > before:
            self.runner.stdout.write(f"changes: {db.total_changes() - before}\n")

    def process_command(self, command: str) -> None:
        """Runs a command. The beginning of its name is enough, as in `sqlite3`."""
        word, *rest = command.split(maxsplit=1)
        names = [name[8:] for name in dir(self) if name.startswith(f"command_{word[1:]}")]
        if names and word[1:] not in names:
            word = f".{names[0]}"
        super().process_command(" ".join([word, *rest]))  # type: ignore[no-untyped-call]

    # ------------------------------------------------------------ how answers look

    def command_mode(self, cmd: list[str]) -> None:
        """mode MODE ?TABLE?: How answers look; TABLE is for insert:"""
        if not cmd or cmd[0] not in MODES:
            raise self.Error(f"expected a mode: {', '.join(MODES)}")
        self.runner.style.mode = cmd[0]
        if cmd[0] == "csv":
            self.runner.style.separator = None
        self.runner.style.table = cmd[1] if len(cmd) > 1 else "table"

    def command_header(self, cmd: list[str]) -> None:
        """header(s) ON|OFF: Show the names of columns"""
        self.runner.style.headers = self._boolean_command("headers", cmd)  # type: ignore[no-untyped-call]

    command_headers = command_header

    def command_nullvalue(self, cmd: list[str]) -> None:
        """nullvalue STRING: Show STRING for NULL"""
        self.runner.style.null = self._one(cmd)

    def command_separator(self, cmd: list[str]) -> None:
        """separator STRING: What stands between columns in list and csv mode, and in files for .import"""
        self.runner.style.separator = self._one(cmd)

    def _one(self, cmd: list[str]) -> str:
        if len(cmd) != 1:
            raise self.Error("expected one value")
        return str(self.fixup_backslashes(cmd[0]))  # type: ignore[no-untyped-call]

    def command_output(self, cmd: list[str]) -> None:
        """output ?FILE?: Write answers to FILE, or to the terminal again"""
        super().command_output(cmd or ["stdout"])  # type: ignore[no-untyped-call]
        if self.stdout is not self._original_stdout and isinstance(self.stdout, io.TextIOWrapper):
            errors = self.encoding[1] or "surrogateescape"
            self.stdout.reconfigure(line_buffering=True, errors=errors)  # nothing closes the last file
        self.runner.stdout = self.stdout

    # ------------------------------------------------------------ tables and files

    def command_indexes(self, cmd: list[str]) -> None:
        """indexes ?TABLE?: List the names of indexes"""
        self._names("select name from sqlite_schema where type = 'index' and tbl_name like ? order by 1", cmd)

    command_indices = command_indexes

    def _names(self, query: str, cmd: list[str]) -> None:
        for (name,) in self.runner.db.execute(query, (cmd[0] if cmd else "%",)):
            self.runner.stdout.write(f"{name}\n")

    def command_dump(self, cmd: list[str]) -> None:
        """dump ?TABLE …?: Write the database, or these tables, as SQL that makes it anew"""
        self.runner.stdout.writelines(dump(self.runner.db, cmd))

    def command_read(self, cmd: list[str]) -> None:
        """read FILE: Run the SQL in FILE, up to the first error"""
        path = self._one(cmd)
        with open(path, "rb") as file:
            try:
                self.runner.script(self.process_command, text_lines(file, *self.encoding))
            except Stopped as error:
                raise self.Error(f"line {error.line} of {path}: {error.__cause__}") from error

    def command_open(self, cmd: list[str]) -> None:
        """open: Not here: all SQL runs on the space; use ATTACH"""
        raise self.Error("all SQL here runs on the space: use ATTACH for another database")

    def command_restore(self, cmd: list[str]) -> None:
        """restore ?DB? FILE: Replace the database by the one in FILE"""
        if cmd and not os.path.getsize(cmd[-1]):  # SQLite takes a missing or empty file for a database without tables
            raise self.Error(f"{cmd[-1]} is empty")
        super().command_restore(cmd)  # type: ignore[no-untyped-call]
        self.runner.note(changed=True)

    def command_import(self, cmd: list[str]) -> None:
        """import ?OPTIONS? FILE TABLE: Add the rows of a file to TABLE

        A TABLE that is not there is made, with the names in the first row. A column of it is TEXT if a number would
        not read as written, such as 007 or 3.50. Columns are separated as in answers (.mode, .separator), and by
        commas with --csv. Else, in a file that is named so (.csv), by what its first line has most of: commas,
        semicolons or tabs. A first line such as sep=; decides instead. --skip N leaves out the first N rows.
        """
        asked = argparse.ArgumentParser(prog=".import", exit_on_error=False)
        asked.add_argument("--csv", action="store_true")
        asked.add_argument("--skip", type=int, default=0)
        asked.add_argument("file")
        asked.add_argument("table")
        try:
            given = asked.parse_args(cmd)
        except (argparse.ArgumentError, SystemExit):
            raise self.Error("expected .import FILE TABLE") from None

        def warn(text: str) -> None:
            self.stderr.write(readable(f"{given.file} {text}") + "\n")

        style = self.runner.style
        separator = "," if given.csv else style.between
        with open(given.file, "rb") as file:
            lines = text_lines(file, *self.encoding, newline="")  # a line end in a quoted value stays as it is
            head = list(islice(lines, given.skip + SAMPLE_LINES))
            named = named_separator(head[0]) if head else None
            skip = max(given.skip, 1) if named else given.skip
            sample, lines = Sample(head[skip:]), chain(head, lines)
            if named:
                separator = named
            elif separator != "," and given.file.lower().endswith(".csv"):
                separator = sample.separator(separator if separator == style.separator else None)
            if warning := sample.warning(separator):
                warn(warning)
            try:
                texts = import_csv(self.runner.db, given.table, map(utf8, lines), separator, skip, warn)
            except BadCsv as error:
                raise self.Error(f"{given.file}: {error}") from None
        for column, value in texts.items():
            self.stderr.write(readable(f"column {column} is TEXT, so that {cut(value)!r} stays as written") + "\n")
        self.runner.note(changed=True)


def dump(db: apsw.Connection, tables: Sequence[str] = ()) -> Iterator[str]:
    """Yields SQL that recreates the database as of one moment, in the format of `sqlite3`. `tables`: patterns for
    LIKE."""
    outer = db.in_transaction
    if not outer:
        db.execute("begin")
    try:
        yield from _dump(db, tables or ["%"])
    finally:
        if not outer:
            db.execute("end")


def _dump(db: apsw.Connection, patterns: Sequence[str]) -> Iterator[str]:
    yield "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n"
    chosen = f"sql not null and ({' or '.join(['tbl_name like ?'] * len(patterns))})"
    virtual = False
    # The counters of AUTOINCREMENT come last, because inserted rows change them.
    order = "order by name = 'sqlite_sequence', rowid"
    made = f"select name, sql from sqlite_schema where type = 'table' and {chosen} {order}"
    for name, sql in list(db.execute(made, patterns)):
        if name in ("sqlite_stat3", "sqlite_stat4"):  # many builds of SQLite lack them
            continue
        if sql.upper().startswith("CREATE VIRTUAL TABLE"):
            if not virtual:
                yield "PRAGMA writable_schema=ON;\n"
            virtual = True
            row = f"'table',{literal(name)},{literal(name)},0,{literal(sql)}"
            yield f"INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql) VALUES({row});\n"
            continue
        if name == "sqlite_sequence":
            yield "DELETE FROM sqlite_sequence;\n"
        elif name.startswith("sqlite_stat"):
            yield "ANALYZE sqlite_schema;\n"
        else:
            yield _ended(sql)
        columns = [one for (one,) in db.execute("select name from pragma_table_xinfo(?) where hidden = 0", (name,))]
        answered = answer(db, f"select {', '.join(map(name_of, columns))} from {name_of(name)}")
        yield from Style("insert", table=name).text(*answered[:2])
    later = f"select sql from sqlite_schema where type <> 'table' and {chosen} order by type desc, rowid"
    yield from [_ended(sql) for (sql,) in db.execute(later, patterns)]
    yield "COMMIT;\n"
    if virtual:
        yield "PRAGMA writable_schema=RESET;\n"  # reads the new schema


def _ended(sql: str) -> str:
    """Adds a semicolon that is not part of a comment."""
    return f"{sql};\n" if apsw.complete(f"{sql};") else f"{sql}\n;\n"
