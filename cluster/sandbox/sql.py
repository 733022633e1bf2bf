"""SQL in a sandboxed process. It requests the pages that it needs, and can't write, attach or load anything."""

from __future__ import annotations

import re
import sys
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, Final

import apsw
import msgspec

from lastgood.answers import Rows
from lastgood.sqlite.pages import FORMATS, NO_LOG, PagesFile
from lastgood.sqlite.texts import answer as read_rows
from lastgood.sqlite.texts import rows_of
from lastgood.states.fields import ABSENT, in_texts
from lastgood_server.cluster.sandbox.process import StateRefusal, ask_parent, main

ANSWER_BYTES_MAX: Final = 8 << 20
CACHE_KIB: Final = 32 << 10
READ_ACTIONS: Final = {apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_FUNCTION, apsw.SQLITE_RECURSIVE}
INFO_PRAGMAS: Final = ("table_info", "table_xinfo", "table_list", "index_list", "index_info", "index_xinfo",
                       "foreign_key_list", "integrity_check", "quick_check", "page_count", "user_version")  # fmt: skip
# Pragmas of full-text tables. They are allowed without a value; with one they would be changes.
VALUE_PRAGMAS: Final = ("data_version", "encoding", "page_size")
WRITE_ACTIONS: Final = {apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE}
RTREE_TABLES: Final = ("_node", "_rowid", "_parent")  # ends of their names; an R-tree prepares writes even for reads


class Query(msgspec.Struct, tag=True):
    """Task: run a query. Answers JSON of the rows. The process requests the `size` bytes of the database as it needs
    them."""

    size: int
    lvc: int
    query: str
    params: Any
    limit: int


class Pages(apsw.VFS):
    """File system for SQLite that has one file, the database, and can't write."""

    def __init__(self, file: PagesFile) -> None:
        self._file = file
        super().__init__("pages", "")

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        if not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            raise apsw.CantOpenError("a query cannot open other files")
        flags[1] = apsw.SQLITE_OPEN_READONLY
        return self._file

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        return name

    def xAccess(self, path: str, flags: int) -> bool:  # noqa: N802
        return False


def answer(task: Query, fetch: Callable[[int, int], bytes]) -> bytes:
    """Runs a query. Raises StateRefusal, and MemoryError."""
    began = perf_counter()
    pages = Pages(PagesFile(fetch, task.size))
    db = apsw.Connection("database", flags=apsw.SQLITE_OPEN_READONLY, vfs="pages")
    try:
        restrict(db)
        columns, rows, more = _read(db, task)
    except apsw.NoMemError as error:
        raise MemoryError from error
    except apsw.AuthError as error:
        raise StateRefusal("bad_request", f"a query can only read this database: {error}") from error
    except (apsw.NotADBError, apsw.CorruptError) as error:
        raise StateRefusal(
            "unsupported_media_type", f"the space does not contain a valid SQLite database: {error}"
        ) from error
    except (apsw.Error, TypeError) as error:
        raise StateRefusal("bad_request", str(error)) from error
    finally:
        db.close(True)
        pages.unregister()
    took_ms = round((perf_counter() - began) * 1000, 3)
    return msgspec.json.encode(Rows(columns=columns, rows=rows, more=more, lvc=task.lvc, took_ms=took_ms))


def restrict(db: apsw.Connection) -> None:
    """Lets a connection only read its database."""
    db.execute(f"pragma temp_store = memory; pragma cache_size = -{CACHE_KIB}")
    db.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    db.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    db.authorizer = _authorize


def _read(db: apsw.Connection, task: Query) -> tuple[list[str], list[Any], bool]:
    """Returns columns, rows as JSON, and whether there are more rows than the limits allow."""
    columns: list[str] = []
    statements = 0

    def begun(cursor: apsw.Cursor, sql: str, params: object) -> bool:
        nonlocal statements
        statements += 1
        if statements > 1:
            raise StateRefusal("bad_request", "the query has more than one statement")
        columns.extend(name for name, *_ in cursor.get_description())
        return True

    cursor = db.cursor()
    cursor.exec_trace = begun
    rows: list[Any] = []
    size = 0
    cursor.execute(task.query, task.params)
    for row in rows_of(cursor, task.query, task.params, columns, "replace"):
        if len(rows) == task.limit:
            return columns, rows, True
        encoded = msgspec.Raw(msgspec.json.encode(row))
        size += len(encoded)
        if size > ANSWER_BYTES_MAX and rows:
            return columns, rows, True
        if size > ANSWER_BYTES_MAX:
            raise StateRefusal("too_large", f"the first row has {size} bytes (the limit is {ANSWER_BYTES_MAX})")
        rows.append(encoded)
    return columns, rows, False


def _authorize(action: int, first: str | None, second: str | None, schema: str | None, trigger: str | None) -> int:
    if action in READ_ACTIONS:
        return apsw.SQLITE_OK
    if action == apsw.SQLITE_PRAGMA and (first in INFO_PRAGMAS or (first in VALUE_PRAGMAS and second is None)):
        return apsw.SQLITE_OK
    if action in WRITE_ACTIONS and (first or "").endswith(RTREE_TABLES):  # the database itself is opened read-only
        return apsw.SQLITE_OK
    return apsw.SQLITE_DENY


# ------------------------------------------------------------------
# Values of a database row in one version after another: TABLE/KEY, or TABLE/KEY/COLUMN for one of its values.

DATABASE: Final = b"SQLite format 3\0"
HEADER_BYTES: Final = 100
CHANGES: Final = slice(24, 28)  # in the header: SQLite compares this to notice writes of others
SCHEMA: Final = slice(40, 44)  # … and this to notice changed tables
CHANGES_AGAIN: Final = slice(92, 96)  # the size in the header is valid if this equals CHANGES
TABLES_NAMED: Final = 10  # in an error message


class ChangingFile(PagesFile):
    """Database file whose content is replaced between two statements. Changes the header each time, so that SQLite
    drops what it has cached."""

    xDeviceCharacteristics = staticmethod(partial(int, 0))  # noqa: N815

    def __init__(self) -> None:
        super().__init__(lambda offset, length: b"", 0)
        self._pages, self._header, self._version = bytearray(), b"", 0

    def replace_content(self, pages: bytearray, size: int) -> None:
        self._pages, self._size, self._version = pages, size, self._version + 1
        header, version = pages[:HEADER_BYTES], self._version.to_bytes(4, "big")
        if header[CHANGES] == header[CHANGES_AGAIN]:
            header[CHANGES_AGAIN] = version
        header[FORMATS], header[CHANGES], header[SCHEMA] = NO_LOG, version, version
        self._header = bytes(header)

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        stop = min(offset + amount, self._size)
        return self._header[offset:stop] + bytes(self._pages[max(offset, HEADER_BYTES) : stop])


class Records:
    """Reads the row that a JSON pointer names, from different versions of a database."""

    def __init__(self, path: str) -> None:
        self._names = [part.replace("~1", "/").replace("~0", "~") for part in path.split("/")[1:]]
        self._file = ChangingFile()
        self._vfs: Pages | None = None

    def close(self) -> None:
        if self._vfs is not None:
            self._db.close(True)
            self._vfs.unregister()

    def value(self, pages: bytearray, size: int) -> Any:
        """Returns the row or value in this version of the database; ABSENT if there is none. Raises StateRefusal."""
        self._file.replace_content(pages, size)
        try:
            if self._vfs is None:
                self._vfs = Pages(self._file)
                self._db = apsw.Connection("database", flags=apsw.SQLITE_OPEN_READONLY, vfs="pages")
                restrict(self._db)
            return self._found()
        except apsw.NoMemError as error:
            raise MemoryError from error
        except apsw.Error as error:
            raise StateRefusal("unsupported_media_type", f"cannot read that path from the database: {error}") from error

    def _found(self) -> Any:
        table, *rest = self._names or [""]
        columns = self._rows("select name, pk from pragma_table_xinfo(?) where hidden <> 1", [table])
        if not columns:
            raise StateRefusal("not_found", self._no_table(table))
        key = [name for name, place in sorted(columns, key=lambda column: column[1]) if place] or ["rowid"]
        if not len(key) <= len(rest) <= len(key) + 1:
            form = "/".join([table, *(name.upper() for name in key)])
            raise StateRefusal(
                "bad_request", f"specify a row of table {table!r} as {form}, or a value as {form}/COLUMN"
            )
        spelled = {name.lower(): name for name, _ in columns}
        wanted = [spelled.get(name.lower(), name) for name in rest[len(key) :]]
        if wanted and wanted[0] not in (names := [name for name, _ in columns]):
            raise StateRefusal("not_found", f"table {table!r} has no column {wanted[0]!r}: it has {', '.join(names)}")
        where = " and ".join(f"{quoted(name)} = ?" for name in key)
        asked = f"select * from {quoted(table)} where {where}"
        texts = rest[: len(key)]
        numbers = [int(text) if re.fullmatch("-?[0-9]{1,18}", text) else text for text in texts]
        # A column with a type converts the text; one without distinguishes 17 from '17'.
        rows = self._rows(asked, texts) or (numbers != texts and self._rows(asked, numbers))
        if not rows:
            return ABSENT
        row = in_texts({name: _plain_value(value) for (name, _), value in zip(columns, rows[0], strict=True)})
        return row[wanted[0]] if wanted else row

    def _rows(self, sql: str, bindings: list[Any]) -> list[tuple[Any, ...]]:
        return list(read_rows(self._db, sql, bindings, errors="replace").rows)

    def _no_table(self, name: str) -> str:
        tables = [table for (table,) in self._rows("select name from pragma_table_list where type = 'table'", [])]
        known = [table for table in tables if not table.startswith("sqlite_")]
        named = ", ".join(known[:TABLES_NAMED]) + (" …" if len(known) > TABLES_NAMED else "")
        missing = f"there is no table {name!r}" if name else "specify a row as TABLE/KEY"
        return f"{missing}: the database has {named or 'none'}. For a dropped table, add a moment (SPACE@MOMENT)"


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _plain_value(value: Any) -> Any:
    """Marks bytes, which JSON does not have, so that they are not taken for text."""
    return {"base64": b64encode(value).decode()} if isinstance(value, bytes) else value


if __name__ == "__main__":
    main(int(sys.argv[1]), Query, partial(answer, fetch=ask_parent))
