"""Connections of apsw to the database in a space: `lastgood.sqlite.connect`."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from threading import Thread
from time import monotonic
from typing import Any, Final, Self, TypeVar
from urllib.parse import quote

import apsw

from lastgood.errors import Conflict, LastgoodError
from lastgood.protocols import MomentLike
from lastgood.space import SyncSpace
from lastgood.sqlite.vfs import SpaceVFS, not_opened, opened
from lastgood.store import SyncStore
from lastgood.sync import connect as connect_store

T = TypeVar("T")
CACHE_BYTES: Final = 64 << 20
WRITES: Final = re.compile(
    r"\s*(insert|update|delete|replace|create|drop|alter|vacuum|reindex|analyze|begin\s+(immediate|exclusive))\b", re.I
)
CHANGES: Final = re.compile(
    r"(?:^|;)(?:[\s\ufeff]|--[^\n]*\n|/\*.*?\*/)*"
    r"(?:insert|update|delete|replace|create|drop|alter|pragma\s[^;]*\b(?:user_version|application_id)\s*[=(]\s*|"
    r"with\b.*\b(?:(?:insert|replace|or\s+\w+)\s+into|update\b.*\bset|delete\s+from))\b",
    re.I | re.S,
)
ALONE: Final = re.compile(r"\s*(insert|update|delete|replace)\b(?!.*\breturning\b)[^;]*;?\s*", re.I | re.S)
READS: Final = re.compile(r"\bfrom\b", re.I)
SETTING: Final = re.compile(r"\s*pragma\s+(?:main\s*\.\s*)?(busy_timeout|journal_mode|locking_mode)\b[^;]*;?\s*", re.I)
_FILES: Final = frozenset(f"lastgood.sqlite.{name}" for name in ("live", "pages", "vfs"))


def _reason(error: apsw.Error, handled: BaseException | None) -> apsw.Error:
    """Returns the original error. SQLite makes a new one from an error number; the first has the text and the
    cluster's error as cause.

    `handled`: the exception that the program was handling when it called. That is the context of any error, but not its
    reason.
    """
    found: BaseException | None = error
    while found is not None and found is not handled and not isinstance(found.__cause__, LastgoodError):
        found = found.__context__
    return found if found is not handled and isinstance(found, apsw.Error) else error


def _amid_a_statement() -> bool:
    """Tells whether SQLite has called this thread for file access in the middle of a statement."""
    frame = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") not in _FILES:
        frame = frame.f_back  # type: ignore[assignment]
    return frame is not None


class Cursor(apsw.Cursor):
    """An `apsw.Cursor` whose statements are repeated after a conflict."""

    connection: Connection

    def __del__(self) -> None:
        """Closes the cursor, or leaves that to the connection's next statement.

        SQLite can't end a statement in the middle of another one. And apsw would damage its objects if a cursor were
        freed while another thread uses the connection.
        """
        with suppress(apsw.CursorClosedError):
            connection = self.connection
            try:
                if not _amid_a_statement():
                    self.close(True)
                    return
            except apsw.ThreadingViolationError:
                pass
            connection._late.append(self)

    def execute(self, statements: str, *args: Any, **options: Any) -> Any:
        statements = self.connection.answering(statements)
        alone = ALONE.fullmatch(statements) is not None
        return self.connection._run(
            statements, lambda: super(Cursor, self).execute(statements, *args, **options), alone
        )

    def executemany(self, statements: str, sequenceofbindings: Iterable[Any], *args: Any, **options: Any) -> Any:
        coming = iter(sequenceofbindings)
        last: list[Any] = []

        def each() -> Iterator[Any]:
            yield from last  # again, if it was refused
            for last[:] in ([one] for one in coming):
                yield from last

        return self.connection._run(
            statements, lambda: super(Cursor, self).executemany(statements, each(), *args, **options)
        )


class Connection(apsw.Connection):
    """An `apsw.Connection` to the database in a space. See the documentation of SQLite and apsw."""

    space: SyncSpace
    """Handle of the space: for guards, snapshots, and `resync()` after rollbacks by others."""

    _files: SpaceVFS
    _own: SyncStore | None = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._late: list[Cursor] = []  # cursors that are no longer used, but not closed yet

    def follow(self) -> None:
        """Makes SQLite read the schema again after a rollback of the space.

        SQLite does that itself when it next uses the database. But it may find a table of the same name in an attached
        one first: tests/unit/sdk/sqlite/test_sqlite.py.
        """
        if self._files.several and not self.in_transaction and self._files.went_back():
            super().execute("pragma writable_schema = reset")

    def answering(self, statements: str) -> str:
        """Replaces a statement that asks for a setting which the file answers, to return SQLite's name and type for
        it."""
        found = SETTING.fullmatch(statements)
        if found is None:
            return statements
        ((value,),) = apsw.Cursor(self).execute(statements)
        name = found[1].lower()
        return f"select {value} as timeout" if name == "busy_timeout" else f"select '{value}' as {name}"

    def _run(self, statements: str, run: Callable[[], T], at_once: bool = False) -> T:
        """Runs statements. If one is a transaction of its own, and another client was quicker, it is repeated until
        the timeout.

        `at_once`: this is a single change that returns no rows. So it may begin from the version that the connection
        knows: either its commit proves that this is the newest one, or the statement is repeated.
        """
        self._close_late()
        alone, patience = not self.in_transaction, self._files.patience
        until_s, handled = monotonic() + patience.timeout_s, sys.exception()
        around = patience.reads, patience.changes, patience.writes  # of an outer call that this one interrupts
        changes = CHANGES.search(statements) is not None
        reads = not changes and READS.search(statements) is not None
        traced = self.exec_trace is not None  # the program would hear of a repeated statement
        patience.at_once = at_once and alone and patience.timeout_s > 0 and not (self._files.several or traced)
        while True:
            self._files.unproven()  # an interrupt may have left that
            self.follow()
            patience.writes = not self._files.several and WRITES.match(statements) is not None
            try:
                patience.reads, patience.changes = reads, changes or around[1]
                for file in self._files.live:
                    file.begin() if alone else file.use()
                done = run()
                if not self._files.unproven():
                    return done
            except apsw.Error as error:
                if self._files.unproven():
                    continue
                reason = (isinstance(error, apsw.BusyError) and patience.refused) or _reason(error, handled)
                patience.refused = None
                refused = isinstance(reason.__cause__, Conflict) and alone and not self.in_transaction
                try:
                    if not refused or ";" in statements.rstrip("; \n") or monotonic() > until_s:
                        raise reason from reason.__cause__
                finally:
                    del reason  # its traceback refers to this frame
            finally:
                patience.reads, patience.changes, patience.writes = around
                patience.at_once = False
                if patience.transaction and not alone and not self.in_transaction:
                    patience.transaction += 1

    def blob_open(self, database: str, table: str, column: str, rowid: int, writeable: bool) -> apsw.Blob:
        """See apsw. Opening a blob for writing counts as a change, for the checks after a rollback."""
        opening = "update" if writeable else "select from"
        return self._run(opening, lambda: super(Connection, self).blob_open(database, table, column, rowid, writeable))

    def set_busy_timeout(self, milliseconds: int) -> None:
        """Sets how long a transaction that writes waits for those of others; the same as `timeout` of `connect`."""
        self._files.patience.timeout_s = milliseconds / 1000

    def __enter__(self) -> Self:
        if not self.in_transaction:
            for file in self._files.live:
                file.begin()
        super().__enter__()
        return self

    def __exit__(self, *raised: Any) -> Any:
        handled = sys.exception() if raised[0] is None else None  # an error of the block may be the reason
        try:
            return super().__exit__(*raised)
        except apsw.Error as error:
            raise _reason(error, handled) from _reason(error, handled).__cause__

    def _close_late(self) -> None:
        while self._late:
            cursor = self._late.pop()
            try:
                cursor.close(True)
            except apsw.ThreadingViolationError:
                self._late.append(cursor)
                raise

    def close(self, force: bool = False) -> None:
        """Closes the connection, and the client if `connect` has made it."""
        self._close_late()
        super().close(force)
        own, self._own = self._own, None
        if own is not None:
            own.close()

    def __del__(self) -> None:
        """Closes the client in a thread of its own, because this may run in the client's thread. apsw closes the
        database."""
        if self._own is not None and not sys.is_finalizing():
            Thread(target=self._own.close, name="lastgood-end").start()


def connect(
    store: SyncStore | str | Iterable[str],
    space: SyncSpace | str,
    *,
    at: MomentLike | None = None,
    create: bool = True,
    cache_bytes: int = CACHE_BYTES,
    cached_statements: int = 100,
    timeout: float = 5.0,
    max_age_s: float = 0.0,
    follow: bool = True,
    **options: Any,
) -> Connection:
    """Opens a SQLite database in a space. A commit is one transaction, on disk on a majority when it returns.

    `store`: a client of `lastgood.sync.connect`, or the address for a new one, with its options in `options`. `space`:
    name, or a handle, which then follows rollbacks of guards together with the connection. `create`: create the space
    if needed. `at`: read the database as of a moment (see `Space.moment`). `cache_bytes`: limit for cached pages,
    SQLite's `cache_size`. `cached_statements`: number of statements kept compiled. `timeout`: how many seconds a
    transaction that writes waits for others. `max_age_s`: how old the data that a transaction reads may be; then it
    needs no node. By default it reads the latest, and always its own commits. `follow`: False for a migration of
    several transactions: after a rollback of the space it can't write any more.

    Errors are those of apsw, with the cluster's error as cause. BusyError: another connection has written meanwhile;
    repeat the transaction. ReadOnlyError: the space was rolled back during the transaction. FullError: the transaction
    changes more than 1 GiB. IOError: there is no leader, or it is unknown whether the transaction was committed.
    """
    if isinstance(store, SyncStore) and options:
        raise TypeError(f"connect() got an unexpected keyword argument {next(iter(options))!r}: the store has its own")
    own = None
    with ExitStack() as failed:
        if not isinstance(store, SyncStore):
            own = store = failed.enter_context(connect_store(store, **options))
        flags = apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE | (apsw.SQLITE_OPEN_CREATE if create else 0)
        try:
            handle = opened(store, space, create=create and at is None) if isinstance(space, str) else space
        except LastgoodError as error:
            raise not_opened(error) from error
        name = f"file:{handle.name}"
        if at is not None:
            ref = at if isinstance(at, str) else handle._worker.run(lambda: handle._twin._moment(at))
            name, flags = f"{name}?at={quote(ref)}", apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READONLY
        vfs = SpaceVFS(store, handle)
        vfs.patience.timeout_s, vfs.patience.max_age_s, vfs.patience.follow = timeout, max_age_s, follow
        made = Connection(name, flags=flags, vfs=vfs.name, statementcachesize=cached_statements)
        made.cursor_factory, made.space, made._files = Cursor, handle, vfs
        made.set_busy_handler(vfs.patience.ask_again)
        made.execute(f"pragma cache_size = {-(cache_bytes >> 10)}")
        made._own = own
        failed.pop_all()
    return made
