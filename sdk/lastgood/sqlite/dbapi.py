"""DB-API for the database of a space, with the names, arguments, errors and behaviour of Python's `sqlite3`.

    db = dbapi.connect("http://127.0.0.1:7801", "shop.db")

The copy of SQLite in `sqlite3` can't open spaces, so apsw's copy runs the statements. Errors, rows, adapters and
converters are those of `sqlite3`, and connections and cursors are also instances of its classes, because programs check
for that. Two differences: by default connections may be used by several threads, as pools need it; and within
`with db:` a change of the schema begins a transaction, so that a migration that fails leaves nothing.
"""

from __future__ import annotations

import atexit
import re
import sqlite3
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from importlib import import_module
from itertools import islice
from operator import index
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import Any, Final, Self
from urllib.parse import parse_qsl, unquote, urlsplit

import apsw

from lastgood.process.forks import FORKED
from lastgood.space import SyncSpace
from lastgood.sqlite import connection
from lastgood.sqlite.texts import Text, undecoded
from lastgood.store import SyncStore

apilevel: Final = "2.0"
paramstyle: Final = "qmark"
threadsafety: Final = 3
sqlite_version: Final = apsw.sqlite_lib_version()
sqlite_version_info: Final = tuple(map(int, sqlite_version.split(".")))
PERMISSIONS: Final = {code: code for code in (apsw.SQLITE_OK, apsw.SQLITE_DENY, apsw.SQLITE_IGNORE)}
LEGACY_TRANSACTION_CONTROL: Final = -1  # a name of Python 3.12


def __getattr__(name: str) -> Any:
    """Returns constants, adapters and everything else that does not need SQLite from `sqlite3`."""
    return getattr(sqlite3, name)


# ------------------------------------------------------------ errors
class Warning(sqlite3.Warning): ...


class Error(sqlite3.Error):
    """Base of all errors here. Each is also an error of `sqlite3`, so programs can catch it by either name."""


class InterfaceError(Error, sqlite3.InterfaceError): ...


class DatabaseError(Error, sqlite3.DatabaseError): ...


class DataError(DatabaseError, sqlite3.DataError): ...


class OperationalError(DatabaseError, sqlite3.OperationalError): ...


class IntegrityError(DatabaseError, sqlite3.IntegrityError): ...


class InternalError(DatabaseError, sqlite3.InternalError): ...


class ProgrammingError(DatabaseError, sqlite3.ProgrammingError): ...


class NotSupportedError(DatabaseError, sqlite3.NotSupportedError): ...


OPERATIONAL: Final = (
    *(apsw.SQLITE_ERROR, apsw.SQLITE_PERM, apsw.SQLITE_ABORT, apsw.SQLITE_BUSY, apsw.SQLITE_LOCKED),
    *(apsw.SQLITE_READONLY, apsw.SQLITE_INTERRUPT, apsw.SQLITE_IOERR, apsw.SQLITE_FULL, apsw.SQLITE_CANTOPEN),
    *(apsw.SQLITE_PROTOCOL, apsw.SQLITE_EMPTY, apsw.SQLITE_SCHEMA),
)
KINDS: Final[dict[int, type[Error]]] = {
    **dict.fromkeys(OPERATIONAL, OperationalError),
    apsw.SQLITE_INTERNAL: InternalError,
    apsw.SQLITE_NOTFOUND: InternalError,
    apsw.SQLITE_TOOBIG: DataError,
    apsw.SQLITE_CONSTRAINT: IntegrityError,
    apsw.SQLITE_MISMATCH: IntegrityError,
    apsw.SQLITE_MISUSE: InterfaceError,
    apsw.SQLITE_RANGE: InterfaceError,
}
CODES: Final = {type(apsw.exception_for(code)): code for code in (*KINDS, apsw.SQLITE_AUTH, apsw.SQLITE_NOTADB)}
MISUSES: Final = {
    apsw.ConnectionClosedError: "Cannot operate on a closed database.",
    apsw.CursorClosedError: "Cannot operate on a closed cursor.",
    apsw.ThreadingViolationError: "Recursive use of cursors not allowed.",
}


def _translated(error: apsw.Error) -> Error:
    """Turns an error of apsw into one of `sqlite3`, with its code and the code's name."""
    code = getattr(error, "extendedresult", None) or CODES.get(type(error))
    if code is None:  # an error of apsw's own checks
        return ProgrammingError(MISUSES.get(type(error), str(error)))
    made = KINDS.get(code & 0xFF, DatabaseError)(str(error))
    made.sqlite_errorcode = code
    names = apsw.mapping_result_codes if code <= 0xFF else apsw.mapping_extended_result_codes
    made.sqlite_errorname = str(names.get(code, "unknown"))
    return made


@contextmanager
def _own_errors() -> Iterator[None]:
    """Turns errors that `sqlite3` itself raises in the block into those of the same name here."""
    try:
        yield
    except sqlite3.Error as error:
        name = type(error).__name__
        if type(error) is not getattr(sqlite3, name, None):  # of the program's own class
            raise
        made = globals()[name](*error.args)
        vars(made).update(vars(error))
        raise made from error


class _Lock:
    """Lock around each use of SQLite. Checks the thread and that the connection is open, and translates errors."""

    def __init__(self, only: int | None = None, *, opened: bool = True) -> None:
        self._lock = threading.RLock()
        self._only = only
        self._handled: list[BaseException | None] = []  # for each entry, the exception that the program was handling
        self.open = opened

    def check(self) -> None:
        if self._only is not None and threading.get_ident() != self._only:
            raise ProgrammingError(
                "SQLite objects created in a thread can only be used in that same thread. The object was created in "
                f"thread id {self._only} and this is thread id {threading.get_ident()}."
            )
        if not self.open:
            raise ProgrammingError("Cannot operate on a closed database.")

    def __enter__(self) -> None:
        self.check()
        self._lock.acquire()
        self._handled.append(sys.exception())

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        handled = self._handled.pop()
        self._lock.release()
        if isinstance(error, apsw.Error):
            reason = connection._reason(error, handled)
            raise _translated(reason) from reason
        if isinstance(error, RuntimeError) and str(error) == FORKED:  # tells a pool to open a new one
            raise ProgrammingError(f"Cannot operate on a closed database. {FORKED}") from error


CLOSED: Final = _Lock(opened=False)

# ------------------------------------------------------------ functions of the program
_tell = False


def enable_callback_tracebacks(enable: bool, /) -> None:
    """Passes errors in functions of the program to `sys.unraisablehook`, if enabled."""
    global _tell
    _tell = bool(enable)


def _failed(error: Exception, function: object, said: str) -> Exception:
    """Returns the error that a statement raises if a function that it calls has raised `error`."""
    if _tell:
        told = {"exc_type": type(error), "exc_value": error, "exc_traceback": error.__traceback__}
        sys.unraisablehook(SimpleNamespace(**told, err_msg=None, object=function))
    if isinstance(error, MemoryError):
        return error
    return apsw.TooBigError("string or blob too big") if isinstance(error, OverflowError) else apsw.SQLError(said)


def _guarded(function: Callable[..., Any], said: str) -> Callable[..., Any]:
    def call(*values: Any) -> Any:
        try:
            return _stored(function(*values))
        except Exception as error:
            raise _failed(error, function, said) from error

    return call


def _asked(function: Callable[..., Any] | None, read: Callable[[Any], Any], otherwise: Any) -> Any:
    """Wraps a callback of the program. If it raises, or `read` refuses its answer, SQLite gets `otherwise`."""
    if function is None:
        return None
    if not callable(function):
        raise TypeError("parameter must be callable")

    def call(*values: Any) -> Any:
        try:
            return read(function(*values))
        except Exception as error:
            _failed(error, function, "")
            return otherwise

    return call


class _Aggregate:
    """One use of a program's aggregate class. The object is made with the first row; without rows the result is
    NULL."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._made: Any = None

    def _call(self, name: str, *values: Any) -> Any:
        said = f"user-defined aggregate's '{name}' method"
        try:
            method = getattr(self._made, name)
        except AttributeError as error:
            raise _failed(error, self._kind, f"{said} not defined") from error
        return _guarded(method, f"{said} raised error")(*values)

    def step(self, *values: Any) -> None:
        if self._made is None:
            try:
                self._made = self._kind()
            except Exception as error:
                raise _failed(error, self._kind, "user-defined aggregate's '__init__' method raised error") from error
        self._call("step", *values)

    def final(self) -> Any:
        return None if self._made is None else self._call("finalize")

    def value(self) -> Any:
        return self._call("value")

    def inverse(self, *values: Any) -> None:
        self._call("inverse", *values)


# ------------------------------------------------------------ values
PLAIN: Final = frozenset({int, float, str, bytes, bytearray, type(None)})
ADAPTED: Final = frozenset((kind, sqlite3.PrepareProtocol) for kind in PLAIN)


def adapt(value: Any, protocol: Any = sqlite3.PrepareProtocol, /, *otherwise: Any) -> Any:
    """Does the same as `sqlite3.adapt`: adapts `value` by the adapter of its type, or returns `otherwise`."""
    with _own_errors():
        return sqlite3.adapt(value, protocol, *otherwise)


def _stored(value: Any) -> Any:
    """Checks that SQLite can store a value. Raises TypeError, OverflowError, BufferError."""
    if value is None or isinstance(value, float):
        return value
    if isinstance(value, int):
        if not -(2**63) <= value < 2**63:
            raise OverflowError("Python int too large to convert to SQLite INTEGER")
        return value
    if isinstance(value, str):
        value.encode()
        return value
    if not memoryview(value).c_contiguous:
        raise BufferError("underlying buffer is not C-contiguous")
    return value


def _adapted(value: Any, place: object) -> Any:
    value = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    try:
        return _stored(value)
    except TypeError:
        kind = type(value).__name__
        raise ProgrammingError(f"Error binding parameter {place}: type '{kind}' is not supported") from None


class _Named(Mapping[str, Any]):
    """Values by name. Adapts only those that the statement uses."""

    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> Any:
        try:
            value = self._values[name]
        except LookupError:
            raise ProgrammingError(f"You did not supply a value for binding parameter :{name}.") from None
        return _adapted(value, f"':{name}'")

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def _bound(values: Any) -> Any:
    if type(values) is not tuple and type(values) is not list:
        if isinstance(values, dict):
            return _Named(values)
        if not hasattr(values, "__getitem__"):
            raise ProgrammingError("parameters are of unsupported type")
        values = [values[at] for at in range(len(values))]
    if PLAIN.issuperset(map(type, values)) and ADAPTED.isdisjoint(sqlite3.adapters):
        return values
    return [_adapted(value, place) for place, value in enumerate(values, 1)]


# ------------------------------------------------------------ statements
SPACE: Final = re.compile(r"(?:\s|--[^\n]*(?:\n|$)|/\*.*?(?:\*/|$))*", re.S)
ROWS: Final = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE"})
BEGINS: Final = ROWS
"""Statements that begin a transaction, unless there is one."""
SCHEMA: Final = frozenset({"CREATE", "DROP", "ALTER"})
"""Statements that do so only within `with db:`. Here that transaction is called a migration."""
OUTSIDE: Final = frozenset({"VACUUM", "BEGIN", "PRAGMA", "DETACH"})
"""Statements that fail or have no effect within a transaction, where `sqlite3` would have none."""
LEVELS: Final = ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE")
NAMES: Final = sqlite3.connect(":memory:", check_same_thread=False)
"""Connection of `sqlite3`, for `sqlite3.Row`: a row gets its column names from a cursor of `sqlite3`. So each cursor
here is one too, and first selects an empty table with these names."""
atexit.register(NAMES.close)


@lru_cache(1000)
def _word(sql: str) -> str:
    """Returns the first word of a statement in capitals."""
    found = re.compile(r"\w*").match(sql, SPACE.match(sql).end())  # type: ignore[union-attr]
    return found[0].upper() if found else ""


class Cursor(sqlite3.Cursor):
    """Cursor with the interface of `sqlite3.Cursor`.

    It always reads one row ahead, so that the statement ends with its last row, and a transaction can be committed.
    """

    connection: Connection = None  # type: ignore[assignment]
    description: Any = None
    rowcount: int = -1
    lastrowid: int | None = None
    _guard = CLOSED  # for subclasses that do not call `__init__`

    def __init__(self, raw: Any, owner: Any = None) -> None:
        """`raw` is the connection, or a connection of apsw if `owner` is given."""
        connection = raw if owner is None else owner
        if not isinstance(connection, Connection):
            raise TypeError(f"a cursor needs a connection of {__name__}, not {type(connection).__name__}")
        super().__init__(NAMES)
        self.connection = connection
        self._guard = connection._guard
        self._open, self._converting = True, False
        self._raw: apsw.Cursor | None = None
        with self._guard:
            self._forget()

    def _forget(self) -> None:
        if self._raw is not None:
            self._raw.close(True)
            self._raw = None
        self._asked: tuple[str, Any] = ("", ())
        self._changes = False
        self._rows: Iterator[Any] = iter(())
        self._ahead: Any = None
        self._taken = 0  # number of rows read, including the one ahead
        self._converters: list[Callable[[bytes], Any] | None] | None = None
        self._named = False
        self.description, self.rowcount = None, -1

    def _check(self) -> None:
        if not self._open:
            raise ProgrammingError("Cannot operate on a closed cursor.")
        if self._converting:
            raise ProgrammingError("Recursive use of cursors not allowed.")

    # ------------------------------------------------------------ statements

    def execute(self, sql: str, values: Any = ()) -> Self:
        with self._guard:
            if isinstance(sql, str):
                if _word(sql) in OUTSIDE:  # before it is compiled: that is when some pragmas act
                    self.connection._commit_migration()
                sql = self.connection.raw.answering(sql)
            raw = self._start(sql, values, many=False)
            try:
                # apsw names the columns as of when it compiled the statement. For `*` they may have changed since.
                raw.execute(sql, _bound(values), can_cache="*" not in sql)
                if "*" in sql and self.description is not None:
                    with suppress(apsw.ExecutionCompleteError):  # there are no rows
                        # It was compiled before its first step found that the schema was rolled back, or changed by
                        # others.
                        self._describe([column[:2] for column in raw.description])
                self._rows = raw
                self._step()
                if self._ahead is not None and not raw.is_readonly and not self.connection.raw.in_transaction:
                    self._commit_ahead()
            finally:
                raw.exec_trace = None
                self.connection._end_empty_migration()
            self.lastrowid = self.connection.raw.last_insert_rowid()
        return self

    def executemany(self, sql: str, values: Iterable[Any]) -> Self:
        changed = 0

        def each() -> Iterator[Any]:
            nonlocal changed
            for row in values:
                yield _bound(row)
                changed += self.connection.raw.changes()

        with self._guard:
            raw = self._start(sql, (), many=True)
            try:
                for _ in raw.executemany(sql, each()):
                    pass
            finally:
                raw.exec_trace = None
            if self._changes:
                self.rowcount = changed
        return self

    def executescript(self, sql: str, /) -> Self:
        """Commits first, as `sqlite3` does. Then each statement is a transaction, unless the script begins one."""
        if not isinstance(sql, str):
            raise TypeError(f"executescript() argument must be str, not {type(sql).__name__}")
        if "\0" in sql:
            raise ValueError("embedded null character")
        owner = self.connection
        with self._guard:
            self._check()
            if owner.autocommit == LEGACY_TRANSACTION_CONTROL:
                owner.commit()
            for _ in owner.raw.execute(sql):
                pass
            owner._anew()
        return self

    def _start(self, sql: str, values: Any, *, many: bool) -> apsw.Cursor:
        self._check()
        if not isinstance(sql, str):
            raise TypeError(f"execute() argument 1 must be str, not {type(sql).__name__}")
        if "\0" in sql:
            raise ProgrammingError("the query contains a null character")
        self._forget()
        word, owner = _word(sql), self.connection
        self._changes = word in ROWS
        first = True

        def compiled(raw: apsw.Cursor, statement: str, values: Any) -> bool:
            """Runs before the first step of the statement; with a trace callback for each set of values."""
            nonlocal first
            if first:
                first = False
                check(raw, statement)
            trace = owner.raw.exec_trace
            if trace is None:
                raw.exec_trace = None
            return trace is None or trace(raw, statement, values)

        def check(raw: apsw.Cursor, statement: str) -> None:
            if SPACE.match(sql, len(statement)).end() < len(sql):  # type: ignore[union-attr]
                raise ProgrammingError("You can only execute one statement at a time.")
            if many and raw.is_readonly:
                raise ProgrammingError("executemany() can only execute DML statements.")
            self._asked = statement, values
            self._describe(raw.get_description())
            owner._begin(word)

        self._raw = owner.raw.cursor()
        self._raw.exec_trace = compiled
        return self._raw

    def _describe(self, columns: Sequence[tuple[str, str | None]]) -> None:
        parse = self.connection.detect_types
        if parse:
            self._converters = [_converter(name, declared or "", parse) for name, declared in columns]
        names = [re.split(r" ?\[", name)[0] if parse & sqlite3.PARSE_COLNAMES else name for name, _ in columns]
        self.description = tuple((name, *[None] * 6) for name in names) or None

    # ------------------------------------------------------------ rows

    def _step(self) -> None:
        try:
            self._ahead = next(self._rows, None)
        except UnicodeDecodeError:
            self._rows = self._undecoded()
            self._ahead = next(self._rows, None)
        if self._ahead is not None:
            self._taken += 1
        elif self._changes:
            self.rowcount = self.connection.raw.changes()

    def _commit_ahead(self) -> None:
        """Reads all rows of a change with RETURNING, which commits it. If closing the cursor did that, a refused commit
        would go unnoticed."""
        self._rows = iter([*self._rows])
        if self._changes:
            self.rowcount, self._changes = self.connection.raw.changes(), False

    def _undecoded(self) -> Iterator[Any]:
        sql, values = self._asked
        return undecoded(self.connection.raw.cursor(), sql, _bound(values), self.description, self._taken)

    def _shown(self, row: tuple[Any, ...]) -> Any:
        if self._converters is not None:
            self._converting = True
            try:
                row = tuple(map(self._converted, row, self._converters, range(len(row))))
            finally:
                self._converting = False
        elif self.connection.text_factory is not str or self._rows is not self._raw:
            row = tuple(map(self._text, row, range(len(row))))
        if self.row_factory is None:
            return row
        if not self._named:
            columns = ", ".join('0 as "{}"'.format(name.replace('"', '""')) for name, *_ in self.description)
            super().execute(f"select {columns} limit 0")
            self._named = True
        return self.row_factory(self, row)

    def _converted(self, value: Any, use: Callable[[bytes], Any] | None, column: int) -> Any:
        """Converts a value. Converters get bytes, whatever the type, and are not called for empty values."""
        if use is None:
            return self._text(value, column)
        found = value if isinstance(value, bytes) else b"" if value is None else str(value).encode()
        return use(bytes(found)) if found else None

    def _text(self, value: Any, column: int) -> Any:
        if not isinstance(value, str | Text):
            return value
        factory: Any = self.connection.text_factory
        if factory is not str:
            return factory(value.encode() if isinstance(value, str) else bytes(value))
        if isinstance(value, str):
            return value
        try:
            return value.decode()
        except UnicodeDecodeError as error:
            place = f"column '{self.description[column][0]}' with text '{value.decode('ascii', 'replace')}'"
            raise OperationalError(f"Could not decode to UTF-8 {place}") from error

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        with self._guard:
            self._check()
            if self._ahead is None:
                raise StopIteration
            row = self._shown(self._ahead)
            self._step()
        return row

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        with self._guard:
            self._check()
            as_it_is = self._rows is self._raw and self.connection.text_factory is str and self._converters is None
            if self._ahead is None or self.row_factory is not None or not as_it_is:
                return list(self)
            rows = [self._ahead]
            try:
                rows.extend(self._rows)
            except UnicodeDecodeError:  # the rows before it are in the list
                self._taken += len(rows) - 1
                self._rows = self._undecoded()
            self._step()
            rows.extend(self)
        return rows

    def close(self) -> None:
        with self._guard:
            if self._open:
                self._check()
            if self._raw is not None:
                self._raw.close(True)
        self._open = False

    def setinputsizes(self, sizes: Any, /) -> None: ...
    def setoutputsize(self, size: Any, column: Any = None, /) -> None: ...


def _converter(name: str, declared: str, parse: int) -> Callable[[bytes], Any] | None:
    """Returns the converter for a column: that of `select price as "price [decimal]"`, or of the declared type."""
    found = None
    if parse & sqlite3.PARSE_COLNAMES and (asked := re.search(r"\[([^\[\]]*)\]", name)):
        found = sqlite3.converters.get(asked[1].upper())
    if found is None and parse & sqlite3.PARSE_DECLTYPES:
        found = sqlite3.converters.get(re.split(r"[ (]", declared)[0].upper())
    return found


class Blob:
    """One value in the database, as an open file that can't grow. Has the interface of `sqlite3.Blob`."""

    __iter__ = None

    def __init__(self, raw: apsw.Blob, turn: _Lock, *, readonly: bool = False) -> None:
        self._raw, self._guard, self._open, self._readonly = raw, turn, True, readonly

    def _check(self) -> None:
        self._guard.check()
        if not self._open:
            raise ProgrammingError("Cannot operate on a closed blob.")

    def read(self, length: int = -1, /) -> bytes:
        self._check()
        with self._guard:
            return self._raw.read(length)

    def write(self, data: Any, /) -> None:
        self._check()
        with self._guard:
            if memoryview(data).nbytes > self._raw.length() - self._raw.tell():
                raise ValueError("data longer than blob length")
            self._raw.write(data)

    def tell(self) -> int:
        self._check()
        return self._raw.tell()

    def seek(self, offset: int, origin: int = 0, /) -> None:
        self._check()
        if origin not in (0, 1, 2):
            raise ValueError("'origin' should be os.SEEK_SET, os.SEEK_CUR, or os.SEEK_END")
        to = offset + (0, self._raw.tell(), self._raw.length())[origin]
        if not 0 <= to <= self._raw.length():
            raise ValueError("offset out of blob range")
        self._raw.seek(to)

    def close(self) -> None:
        with self._guard:
            self._open = False
            # Commits, unless there is a transaction. A read-only blob would only repeat the error of a refused write.
            self._raw.close(self._readonly)

    def __enter__(self) -> Self:
        self._check()
        return self

    def __exit__(self, *raised: object) -> None:
        self._check()
        self.close()

    def __len__(self) -> int:
        self._check()
        return self._raw.length()

    def _span(self, places: range, data: bytes | None = None) -> bytes:
        """Reads or writes all bytes from the lowest place to the highest. Keeps the position for the next `read`."""
        back = self.tell()
        self._raw.seek(min(places))
        try:
            if data is not None:
                self.write(data)
            return b"" if data is not None else self.read(max(places) + 1 - min(places))
        finally:
            self._raw.seek(back)

    def __getitem__(self, key: int | slice) -> Any:
        places = range(len(self))[key]
        if isinstance(places, int):
            return self._span(range(places, places + 1))[0]
        return self._span(places)[:: places.step] if places else b""

    def __setitem__(self, key: int | slice, value: Any) -> None:
        places = range(len(self))[key]
        if isinstance(places, int):
            self._span(range(places, places + 1), bytes((value,)))
        elif len(places) != memoryview(value).nbytes:
            raise IndexError("Blob slice assignment is wrong size")
        elif places:
            span = bytearray(self._span(places))
            span[:: places.step] = value
            self._span(places, bytes(span))


# ------------------------------------------------------------ connections
class Connection(sqlite3.Connection):
    """Connection with the interface of `sqlite3.Connection`. `raw` is the apsw connection below it, `space` the
    handle of its space."""

    Warning, Error, InterfaceError, DatabaseError = Warning, Error, InterfaceError, DatabaseError
    DataError, OperationalError, IntegrityError = DataError, OperationalError, IntegrityError
    InternalError, ProgrammingError, NotSupportedError = InternalError, ProgrammingError, NotSupportedError
    _guard = CLOSED

    def __init__(
        self,
        store: SyncStore | str | Iterable[str] | connection.Connection,
        space: SyncSpace | str | None = None,
        timeout: float = 5.0,
        detect_types: int = 0,
        isolation_level: str | None = "",
        check_same_thread: bool = False,
        factory: object = None,
        cached_statements: int = 128,
        uri: bool = False,
        *,
        autocommit: int = LEGACY_TRANSACTION_CONTROL,
        **kwargs: Any,
    ) -> None:
        """`store` may also be a connection of `lastgood.sqlite`, to be used by this one."""
        # To `sqlite3` itself this is a closed connection, so it refuses `other.backup(this)`.
        super().__init__(":memory:", check_same_thread=False)
        super().close()
        self._level = _level(isolation_level)
        self.detect_types = detect_types
        self._guard = _Lock(threading.get_ident() if check_same_thread else None)
        self._autocommit = LEGACY_TRANSACTION_CONTROL
        self._blocks = 0  # `with` blocks that are open
        self._migration: int | None = None
        """Number of open savepoints, while there is a transaction only because the schema was changed in a block."""
        if uri and isinstance(space, str) and space.startswith("file:"):
            space, asked = _place(space)
            kwargs = {**asked, **kwargs}
        try:
            if isinstance(store, connection.Connection):
                self.raw = store
            else:
                kept = {"cached_statements": cached_statements, "timeout": timeout}
                self.raw = connection.connect(store, space, **kept, **kwargs)  # type: ignore[arg-type]
        except apsw.Error as error:
            raise _translated(error) from error
        self.autocommit = autocommit

    @property
    def space(self) -> SyncSpace:
        return self.raw.space

    def cursor(self, factory: Any = Cursor) -> Any:
        self._guard.check()
        made = factory(self)
        if not isinstance(made, Cursor):
            raise TypeError(f"factory must return a cursor of {__name__}, not {type(made).__name__}")
        if self.row_factory is not None:
            made.row_factory = self.row_factory
        return made

    def execute(self, sql: str, values: Any = ()) -> Any:
        return self.cursor().execute(sql, values)

    def executemany(self, sql: str, values: Iterable[Any]) -> Any:
        return self.cursor().executemany(sql, values)

    def executescript(self, sql: str, /) -> Any:
        return self.cursor().executescript(sql)

    def __call__(self, *sql: Any) -> Any:
        self._guard.check()
        raise NotSupportedError("sqlite3 statement objects are not supported; use execute")

    # ------------------------------------------------------------ transactions

    @property
    def in_transaction(self) -> bool:
        with self._guard:
            return self.raw.in_transaction

    @property
    def isolation_level(self) -> Any:
        self._guard.check()
        return self._level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        self._level = _level(level)
        if level is None:
            self.commit()
        self._anew()

    @property
    def autocommit(self) -> int:
        self._guard.check()
        return self._autocommit

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        """Sets the mode as in Python 3.12. False: there is always a transaction. True: only those that the program
        begins."""
        if value not in (True, False, LEGACY_TRANSACTION_CONTROL):
            raise ValueError("autocommit must be True, False, or sqlite3.LEGACY_TRANSACTION_CONTROL")
        with self._guard:
            if value == 1 and self.raw.in_transaction:
                self.raw.execute("COMMIT")
            if value == 0 and not self.raw.in_transaction:
                self.raw.execute("BEGIN")
        self._autocommit = value
        self._anew()

    @property
    def _begins(self) -> bool:
        """Whether a change begins a transaction, as before Python 3.12."""
        return self._autocommit == LEGACY_TRANSACTION_CONTROL and self._level is not None

    def _anew(self) -> None:
        """Starts a new transaction number: reads from now on belong to the next transaction."""
        patience, self._migration = self.raw._files.patience, None
        patience.transaction = (patience.transaction or 0) + 1 if self._begins else None

    def _begin(self, word: str) -> None:
        """Begins a transaction before a statement with this first word, if needed."""
        if not self.raw.in_transaction:
            migrates = self._begins and self._blocks > 0 and word in SCHEMA
            self._migration = 0 if migrates else None
            if migrates or (self._begins and word in BEGINS):
                self.raw.execute(f"BEGIN {self._level}")
        elif self._migration == 0 and word in BEGINS:  # from here on `sqlite3` has a transaction too
            self._migration = None
        elif self._migration is not None:
            self._migration = max(0, self._migration + (word == "SAVEPOINT") - (word == "RELEASE"))

    def _commit_migration(self) -> None:
        """Commits a transaction that `sqlite3` would not have, before something that needs to run outside of one."""
        if self._migration == 0 and self.raw.in_transaction:
            self._migration = None
            self.raw.execute("COMMIT")

    def _end_empty_migration(self) -> None:
        """Ends a migration that has changed nothing, as `create table if not exists` may: it would keep the write
        lease, and later reads would miss what others write."""
        if self._migration == 0 and self.raw.txn_state() != apsw.SQLITE_TXN_WRITE:
            self._commit_migration()

    def commit(self) -> None:
        """Commits the transaction. If that is refused, it has been rolled back."""
        self._end("COMMIT")

    def rollback(self) -> None:
        self._end("ROLLBACK")

    def _end(self, word: str) -> None:
        with self._guard:
            if self._autocommit == 1:
                return
            try:
                if self.raw.in_transaction:
                    self.raw.execute(word)
            finally:
                self._anew()
                if self._autocommit == 0 and not self.raw.in_transaction:
                    self.raw.execute("BEGIN")

    def __enter__(self) -> Self:
        with self._guard:
            self._blocks += 1
        return self

    def __exit__(self, kind: Any, error: Any, at: Any, /) -> Any:
        with self._guard:
            self._blocks = max(0, self._blocks - 1)
        if kind is not None:
            self.rollback()
            return False
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return False

    def close(self) -> None:
        """Closes the connection. Changes that were not committed are rolled back."""
        if self._guard.open:
            with self._guard:
                self.raw.close(True)
            self._guard.open = False

    # ------------------------------------------------------------ functions of the program

    def create_function(
        self, name: str, arguments: int, function: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        used = None if function is None else _guarded(function, "user-defined function raised exception")
        with self._guard:
            self.raw.create_scalar_function(name, used, arguments, deterministic=deterministic)

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Any) -> None:
        def begun() -> Any:
            made = _Aggregate(aggregate_class)
            return None, lambda _, *values: made.step(*values), lambda _: made.final()

        with self._guard:
            self.raw.create_aggregate_function(name, None if aggregate_class is None else begun, n_arg)

    def create_window_function(self, name: str, num_params: int, aggregate_class: Any, /) -> None:
        with self._guard:
            made = None if aggregate_class is None else lambda: _Aggregate(aggregate_class)
            self.raw.create_window_function(name, made, num_params)

    def create_collation(self, name: str, callback: Callable[[str, str], Any] | None, /) -> None:
        with self._guard:
            self.raw.create_collation(name, _asked(callback, lambda answer: (answer > 0) - (answer < 0), 0))

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        with self._guard:
            self.raw.authorizer = _asked(
                authorizer_callback, lambda answer: PERMISSIONS[index(answer)], apsw.SQLITE_DENY
            )

    def set_progress_handler(self, progress_handler: Callable[[], Any] | None, n: int) -> None:
        with self._guard:
            self.raw.set_progress_handler(_asked(progress_handler, bool, True), n)

    def set_trace_callback(self, trace_callback: Callable[[str], Any] | None) -> None:
        def trace(cursor: apsw.Cursor, statement: str, values: Any) -> bool:
            if cursor.has_vdbe:
                told(cursor.expanded_sql)
            return True

        told = _asked(trace_callback, bool, None)
        with self._guard:
            self.raw.exec_trace = None if told is None else trace

    # ------------------------------------------------------------ all else

    @property
    def total_changes(self) -> int:
        with self._guard:
            return self.raw.total_changes()

    def interrupt(self) -> None:
        """Interrupts the running statement. May be called from any thread."""
        if not self._guard.open:
            raise ProgrammingError("Cannot operate on a closed database.")
        self.raw.interrupt()

    def getlimit(self, category: int, /) -> int:
        return self.setlimit(category, -1)

    def setlimit(self, category: int, limit: int, /) -> int:
        with self._guard:
            before = self.raw.limit(category, limit)
        if before == -1:
            raise ProgrammingError("'category' is out of bounds")
        return before

    def getconfig(self, op: int, /) -> bool:
        with self._guard:
            return bool(self.raw.config(op, -1))

    def setconfig(self, op: int, enable: bool = True, /) -> None:
        with self._guard:
            self.raw.config(op, int(enable))

    def enable_load_extension(self, enable: bool, /) -> None:
        with self._guard:
            self.raw.enable_load_extension(enable)

    def load_extension(self, name: str, /, *, entrypoint: str | None = None) -> None:
        with self._guard:
            self.raw.load_extension(name, entrypoint)

    def blobopen(self, table: str, column: str, row: int, /, *, readonly: bool = False, name: str = "main") -> Any:
        with self._guard:
            return Blob(self.raw.blob_open(name, table, column, row, not readonly), self._guard, readonly=readonly)

    def iterdump(self, **options: Any) -> Any:
        self._guard.check()
        return import_module("sqlite3.dump")._iterdump(self, **options)

    def serialize(self, *, name: str = "main") -> bytes:
        with self._guard:
            return self.raw.serialize(name)

    def deserialize(self, data: Any, /, *, name: str = "main") -> None:
        self._guard.check()
        raise NotSupportedError("a space cannot be replaced with an in-memory database; use lastgood import")

    def backup(
        self,
        target: sqlite3.Connection,
        *,
        pages: int = -1,
        progress: Callable[[int, int, int], Any] | None = None,
        name: str = "main",
        **options: Any,
    ) -> None:
        """Copies the database to a connection of `sqlite3` or of this module."""
        if target is self:
            raise ValueError("target cannot be the same connection instance")
        if progress is not None and not callable(progress):
            raise TypeError("progress argument must be a callable")
        for side in (self, target):
            if isinstance(side, Connection):
                with side._guard:
                    side._commit_migration()
        if not isinstance(target, Connection):  # the other copy of SQLite reads it from a file
            with tempfile.TemporaryDirectory() as folder:
                path = str(Path(folder, "copy.db"))
                with (
                    self._guard,
                    closing(apsw.Connection(path)) as copy,
                    copy.backup("main", self.raw, name) as all_pages,
                ):
                    all_pages.step()
                with _own_errors(), closing(sqlite3.connect(path)) as file:
                    file.backup(target, pages=pages, progress=progress, **options)
            return
        with self._guard, target._guard, target.raw.backup("main", self.raw, name) as copied:
            while not copied.done:
                copied.step(pages)
                if progress is not None:
                    status = apsw.SQLITE_DONE if copied.done else apsw.SQLITE_OK
                    progress(status, copied.remaining, copied.page_count)


def _level(level: str | None) -> str | None:
    if level is not None and not isinstance(level, str):
        raise TypeError("isolation_level must be str or None")
    if level is not None and str.upper(level) not in LEVELS:
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return level


def _place(uri: str) -> tuple[str, dict[str, Any]]:
    """Parses `file:shop.db?at=@good` and `?mode=`, as `sqlite3` does. Read-only mode exists only for snapshots."""
    parts = urlsplit(uri)
    asked: dict[str, Any] = dict(parse_qsl(parts.query))
    mode = asked.pop("mode", "rwc")
    if mode not in ("rw", "rwc") or asked.keys() - {"at"}:
        raise NotSupportedError(f"{uri}: the supported options are mode=rw, mode=rwc, and at= for a snapshot")
    return unquote(parts.path), {"create": mode == "rwc", **asked}


def connect(
    store: SyncStore | str | Iterable[str],
    space: SyncSpace | str,
    timeout: float = 5.0,
    detect_types: int = 0,
    isolation_level: str | None = "",
    check_same_thread: bool = False,
    factory: Callable[..., Any] = Connection,
    cached_statements: int = 128,
    uri: bool = False,
    **kwargs: Any,
) -> Any:
    """Opens a database as `sqlite3.connect` does, with the address and options of `lastgood.sqlite.connect`."""
    common = (timeout, detect_types, isolation_level, check_same_thread, factory, cached_statements, uri)
    return factory(store, space, *common, **kwargs)


def enable_shared_cache(do_enable: int) -> None:
    raise NotSupportedError("shared cache mode is not supported for connections to a space")
