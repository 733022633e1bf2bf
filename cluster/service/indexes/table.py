"""Stores the rows of one index in an SQLite database in memory.

SQLite releases the GIL for every row that a statement returns and for every execution, after which the event loop may
have to wait for another thread. Each method therefore runs one statement, which returns at most one row.
"""

import weakref
from collections.abc import Sequence
from itertools import chain
from threading import Thread
from typing import Any, Final

import apsw
import msgspec

from lastgood_server.cluster.sandbox.index_keys import Key
from lastgood_server.cluster.service.saved.contents import StoredState
from lastgood_server.cluster.telemetry.memory_usage import find_malloc_trim

PAGE_BYTES: Final = 4_096
PAGE_OVERHEAD_BYTES: Final = 272  # the headers of SQLite's page cache and of the allocator
ON_LOOP_PAGES_MAX: Final = 1_024  # a larger table is freed by another thread
_NAMES: Final = "(select value from json_each(?))"

type Row = tuple[str, str, *tuple[Key, ...]]  # the name, the result of `version_of`, and the key of each field


def version_of(state: StoredState) -> str:
    """Identifies the content of a space. A rollback also creates a new LVC, and a reused name has a new uid."""
    return f"{state.uid}.{state.lvc}"


class RewrittenRows:
    """Collects the names of the rows that are written, for as long as a listing refers to it."""

    def __init__(self) -> None:
        self.names: set[str] = set()


class IndexTable:
    """The table `spaces` has the columns `name`, `version`, `k0`, `k1`, etc. Each key has an index, such as `by_k0`.

    Its memory is freed when neither its index nor a listing refers to it.
    """

    def __init__(self, field_count: int) -> None:
        self.row_count = 0
        self.observers: weakref.WeakSet[RewrittenRows] = weakref.WeakSet()
        self._db = apsw.Connection(":memory:")
        # Otherwise, SQLite compiles a statement again whenever one of its parameters could change the plan.
        self._db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        columns = [f"k{number}" for number in range(field_count)]
        self._placeholders = f"(?, ?{', ?' * field_count})"
        self._db.execute(
            f"pragma page_size = {PAGE_BYTES}; pragma temp_store = memory; pragma journal_mode = off;"
            f"create table spaces(name primary key, version, {', '.join(columns)}) without rowid;"
            + "".join(f"create index by_{column} on spaces({column}, name);" for column in columns)
        ).fetchall()
        weakref.finalize(self, _free, self._db).atexit = False

    @property
    def memory_bytes(self) -> int:
        page_count: int = self._db.pragma("page_count")
        return page_count * (PAGE_BYTES + PAGE_OVERHEAD_BYTES)

    def select(self, query: str, parameters: Sequence[Any]) -> Any:
        """Returns the only value that the query selects, or None."""
        return self._db.execute(query, parameters).get

    def select_versions(self, query: str, parameters: Sequence[Any]) -> dict[str, str]:
        """Returns the rows of a query with the columns `label` and `version`. A label must not contain spaces."""
        text = self.select(f"select group_concat(label || ' ' || version, ' ') from ({query})", parameters)
        words = text.split(" ") if text else []
        return dict(zip(words[::2], words[1::2], strict=True))

    def versions(self, names: Sequence[str]) -> dict[str, str]:
        """Returns the version of each of these spaces that has a row."""
        query = f"select name as label, version from spaces where name in {_NAMES}"
        return self.select_versions(query, [msgspec.json.encode(names).decode()])

    def lacks_field(self, column: str) -> bool:
        """Returns whether there are rows, but none with a key in this column."""
        return self.row_count > 0 and self.select(f"select max({column}) from spaces", []) is None

    def put(self, rows: Sequence[Row], new_row_count: int) -> None:
        if rows:
            values = ", ".join([self._placeholders] * len(rows))
            self._db.execute(f"insert or replace into spaces values {values}", [*chain.from_iterable(rows)])
            self.row_count += new_row_count
            for observer in self.observers:
                observer.names.update(row[0] for row in rows)

    def delete(self, names: Sequence[str]) -> None:
        if names:
            self._db.execute(f"delete from spaces where name in {_NAMES}", [msgspec.json.encode(names).decode()])
            self.row_count -= self._db.changes()


def _free(db: apsw.Connection) -> None:
    def close_and_trim() -> None:
        db.close()
        if (trim := find_malloc_trim()) is not None:  # glibc would retain the pages, which count toward the limit
            trim(0)

    if db.pragma("page_count") <= ON_LOOP_PAGES_MAX:
        db.close()
    else:
        Thread(target=close_and_trim, name="free-index", daemon=True).start()
