"""Reads tables of SQLite databases as states, `{table: {key: {column: value}}}`, and puts tables and rows back.

A key is the primary key, with a level for each of its columns, or the rowid: as `lastgood log` names rows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple, TypeAlias

import apsw

from lastgood.states.items import Row, Rows
from lastgood_server.cluster.sandbox.process import StateRefusal
from lastgood_server.cluster.sandbox.sql import DATABASE, ChangingFile, Pages, quoted, restrict

State: TypeAlias = dict[str, Any]
Flat: TypeAlias = dict[tuple[Any, ...], dict[str, Any]]  # rows of a table by their whole key
Keys: TypeAlias = Mapping[str, Collection[Any]]  # table -> values of the first column of its primary key
NO_LOG: Final = b"\x01\x01"  # a database in memory can't have a write-ahead log
FORMATS: Final = slice(18, 20)  # of the header, which says whether there is one


class Reader:
    """Reads databases given one after another, which may be versions of one."""

    def __init__(self) -> None:
        self._file = ChangingFile()
        self._vfs = Pages(self._file)
        self._db: apsw.Connection | None = None

    def open(self, content: bytes) -> apsw.Connection:
        """Returns a connection that reads this database until the next one is opened."""
        self._file.replace_content(bytearray(content), len(content))
        if self._db is None:
            self._db = apsw.Connection("database", flags=apsw.SQLITE_OPEN_READONLY, vfs="pages")
            restrict(self._db)
        return self._db

    def state(self, content: bytes, names: Collection[str] | None, keys: Keys | None = None) -> State:
        """Returns the named tables, as far as they exist; with None all ordinary ones. A table in `keys` may lack the
        rows with other keys. Raises apsw.Error."""
        db, keys = self.open(content), keys or {}
        if names is None:
            listed = db.execute("select name from pragma_table_list where type = 'table' and schema = 'main'")
            names = sorted(name for (name,) in listed if not name.startswith("sqlite_"))
        return {name: table.rows(db, keys.get(name)) for name in names if (table := _table(db, name)) is not None}

    def table(self, content: bytes, name: str) -> Table | None:
        """Returns the columns of a table; None if the content has no such table. Raises apsw.Error."""
        return _table(self.open(content), name) if content.startswith(DATABASE) else None

    def close(self) -> None:
        if self._db is not None:
            self._db.close(True)
        self._vfs.unregister()


class Table(NamedTuple):
    """Columns of a table."""

    name: str
    key: list[str]
    columns: list[str]
    computed: frozenset[str]

    def _select(self, db: apsw.Connection, keys: Collection[Any] | None) -> Iterable[Any]:
        query = f"select {_names([*self.key, *self.columns])} from {quoted(self.name)}"
        # Without a primary key, all rows are needed to tell which are the same in two versions.
        if keys is not None and self.key != ["rowid"]:
            with suppress(apsw.SQLError):  # the key has a collation that only the application knows
                return [*db.executemany(f"{query} where {quoted(self.key[0])} is ?", [(key,) for key in keys])]
        return db.execute(query)

    def rows(self, db: apsw.Connection, keys: Collection[Any] | None = None) -> dict[Any, Any]:
        rows: dict[Any, Any] = Rows() if self.key == ["rowid"] else {}
        for row in self._select(db, keys):
            *above, last = row[: len(self.key)]
            level = rows
            for key in above:
                level = level.setdefault(key, {})
            level[last] = Row(zip(self.columns, row[len(self.key) :], strict=True))
        return rows

    def stored(self, row: dict[str, Any]) -> dict[str, Any]:
        """Returns the values of a row that can be written to this table."""
        return {name: value for name, value in row.items() if name in self.columns and name not in self.computed}

    def flat(self, state: State) -> Flat:
        """Returns the rows that a state has of this table."""
        return dict(_flat(state[self.name], len(self.key)))


def _table(db: apsw.Connection, name: str) -> Table | None:
    columns = list(db.execute("select name, pk, hidden from pragma_table_xinfo(?) where hidden <> 1", (name,)))
    key = [column for column, place, _ in sorted(columns, key=lambda column: column[1]) if place] or ["rowid"]
    computed = frozenset(column for column, _, hidden in columns if hidden)
    return Table(name, key, [column for column, _, _ in columns], computed) if columns else None


def _names(columns: list[str]) -> str:
    return ", ".join(map(quoted, columns))


def _changed(content: bytes, name: str, change: Callable[[apsw.Connection], None]) -> bytes:
    """Returns the database after a change of a table, without effects of its triggers and foreign keys. Raises
    StateRefusal if that would leave rows that refer to missing ones."""
    with closing(apsw.Connection(":memory:")) as db:
        db.deserialize("main", content[:18] + NO_LOG + content[20:])
        db.execute("pragma temp_store = memory; pragma foreign_keys = off")
        db.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        db.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
        orphans = _orphans(db)
        change(db)
        _index_again(db, name)
        for table, _, parent, _ in _orphans(db) - orphans:
            raise StateRefusal(
                "unsupported_media_type", f"rows of {table} would refer to rows of {parent} that do not exist"
            )
        new = db.serialize("main")
    return new[:18] + content[FORMATS] + new[20:]


def _index_again(db: apsw.Connection, table: str) -> None:
    """Rebuilds the full-text indexes of a table, which its triggers would have kept up to date."""
    of_table = re.compile(
        rf"""using\s+fts[45]\b.*\bcontent\s*=\s*['"`\[]?{re.escape(table)}['"`\]]?\s*[,)]""", re.I | re.S
    )
    for name, sql in list(db.execute("select name, sql from sqlite_schema where type = 'table' and rootpage = 0")):
        if of_table.search(sql) and _table(db, table) is not None:
            db.execute(f"insert into {quoted(name)} ({quoted(name)}) values ('rebuild')")


def _orphans(db: apsw.Connection) -> set[tuple[Any, ...]]:
    with suppress(apsw.SQLError):  # a foreign key that leads to no table or column
        return set(db.execute("pragma foreign_key_check"))
    return set()


def with_rows(content: bytes, table: Table, now: Flat, new: Flat) -> bytes:
    """Returns the database with `new` rows in a table that has the rows `now`. Raises StateRefusal, apsw.Error."""

    def change(db: apsw.Connection) -> None:
        db.execute("begin")
        for key in now.keys() - new.keys():
            db.execute(f"delete from {quoted(table.name)} where {_is_row(table)}", key)
        added = {key: table.stored(row) for key, row in new.items() if key not in now}
        taken_out = {}
        for key, row in new.items():
            if key in now and _differs(row, now[key]):
                try:
                    _update(db, table, key, now[key], table.stored(row))
                except apsw.ConstraintError:  # a row that changes later may still have one of its unique values
                    taken_out[key] = _take_out(db, table, key) | table.stored(now[key] | row)
        for key, row in (taken_out | added).items():  # in this order, or a new row could get the rowid of another
            _insert(db, table, key, row)
        db.execute("commit")

    return _changed(content, table.name, change)


def _differs(row: dict[str, Any], other: dict[str, Any]) -> bool:
    """Compares rows, in which 1.0 is not 1."""
    return row != other or [*map(type, row.values())] != [*map(type, other.values())]


def _is_row(table: Table) -> str:
    return " and ".join(f"{quoted(name)} is ?" for name in table.key)


def _flat(rows: dict[Any, Any], depth: int) -> Iterator[tuple[tuple[Any, ...], dict[str, Any]]]:
    for key, below in rows.items():
        if depth == 1:
            yield (key,), below
        else:
            yield from (((key, *rest), row) for rest, row in _flat(below, depth - 1))


def _insert(db: apsw.Connection, table: Table, key: tuple[Any, ...], row: dict[str, Any]) -> None:
    """Adds a row. With `or abort`, because a column's `on conflict replace` would delete another one."""
    values = dict(zip(table.key, key, strict=True)) | row
    into, marks = f"{quoted(table.name)} ({_names([*values])})", ", ".join("?" * len(values))
    db.execute(f"insert or abort into {into} values ({marks})", [*values.values()])


def _update(
    db: apsw.Connection, table: Table, key: tuple[Any, ...], before: dict[str, Any], row: dict[str, Any]
) -> None:
    """Changes the values of a row that differ. With `or abort`, as in `_insert`."""
    values = {
        name: value for name, value in row.items() if value != before[name] or type(value) is not type(before[name])
    }
    if values:
        changes = ", ".join(f"{quoted(name)} = ?" for name in values)
        db.execute(
            f"update or abort {quoted(table.name)} set {changes} where {_is_row(table)}", [*values.values(), *key]
        )


def _take_out(db: apsw.Connection, table: Table, key: tuple[Any, ...]) -> dict[str, Any]:
    """Deletes a row, and returns its rowid as a column if it has one. Raises StateRefusal."""
    rows = f"from {quoted(table.name)} where {_is_row(table)}"
    rowid = {"rowid": db.execute(f"select rowid {rows}", key).get} if _has_rowid(db, table.name) else {}
    db.execute(f"delete {rows}", key)
    if db.changes() > 1:
        raise StateRefusal("unsupported_media_type", f"several rows of {table.name} have NULL as their key")
    return rowid


def _has_rowid(db: apsw.Connection, name: str) -> bool:
    return not db.execute("select wr from pragma_table_list(?) where schema = 'main'", (name,)).get


def with_table(now: bytes, then: bytes, table: Table) -> bytes:
    """Returns the present database with all rows that one of its tables had. A table that was dropped since is made
    again, with its indexes and triggers. Raises StateRefusal, apsw.Error."""
    name = table.name

    def change(db: apsw.Connection) -> None:
        is_dropped = _table(db, name) is None
        db.execute("attach ':memory:' as old")
        db.deserialize("old", then[:18] + NO_LOG + then[20:])
        db.execute("begin")
        if is_dropped:
            _create(db, name)
        names = [column for column in table.columns if column not in table.computed]
        columns = _names(["rowid", *names] if _has_rowid(db, name) and "rowid" not in names else names)
        db.execute(f"delete from main.{quoted(name)}")
        db.execute(f"insert or abort into main.{quoted(name)} ({columns}) select {columns} from old.{quoted(name)}")
        db.execute("commit")

    return _changed(now, name, change)


def _create(db: apsw.Connection, name: str) -> None:
    """Makes a table as the database `old` has it, without rows."""
    made = (
        "select sql from old.sqlite_schema where tbl_name = ? collate nocase and sql not null order by type <> 'table'"
    )
    for (sql,) in list(db.execute(made, (name,))):
        db.execute(sql)
    with suppress(apsw.SQLError):  # no table has AUTOINCREMENT
        db.execute("insert into main.sqlite_sequence select * from old.sqlite_sequence where name = ?", (name,))


def without_table(now: bytes, name: str) -> bytes:
    """Returns the database without that table. Raises StateRefusal, apsw.Error."""

    def change(db: apsw.Connection) -> None:
        db.execute(f"drop table {quoted(name)}")

    return _changed(now, name, change)
