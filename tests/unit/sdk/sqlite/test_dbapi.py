"""The DB-API driver follows PEP 249 and behaves like Python's `sqlite3`."""

import datetime
import decimal
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

import lastgood.sqlite
from lastgood.sqlite import dbapi
from tests.unit.sdk.conftest import PATIENT


@pytest.fixture
def store(url: str) -> Iterator[lastgood.sync.Store]:
    with lastgood.sync.connect(url, timing=PATIENT) as store:
        yield store


def test_basic_operations_follow_pep_249(store: lastgood.sync.Store) -> None:
    db, other = dbapi.connect(store, "a.db"), dbapi.connect(store, "a.db")
    db.execute("create table a(x unique)")
    db.commit()
    cursor = db.cursor().executemany("insert into a values (?)", [(1,), (2,), (3,)])
    assert (cursor.rowcount, cursor.lastrowid, cursor.description) == (3, None, None)
    assert other.execute("select count(*) from a").fetchall() == [(0,)]
    db.commit()
    other.rollback()
    cursor = other.execute("select x from a order by x")
    assert cursor.description is not None and cursor.description[0][0] == "x"
    assert (cursor.fetchone(), cursor.fetchmany(1), list(cursor), cursor.fetchone()) == ((1,), [(2,)], [(3,)], None)
    with pytest.raises(dbapi.IntegrityError):
        db.execute("insert into a values (1)")
    db.rollback()
    other.execute("delete from a")
    db.space.write(0, db.space.read(0, 24))
    with pytest.raises(dbapi.OperationalError, match="another client") as raised:
        other.commit()
    assert raised.value.__cause__ is not None and isinstance(raised.value.__cause__.__cause__, lastgood.Conflict)
    other.isolation_level = None
    other.execute("delete from a")
    assert db.execute("select count(*) from a").fetchone() == (0,)
    for each in (db, other):
        each.close()
    with pytest.raises(dbapi.ProgrammingError):
        db.execute("select 1")


@pytest.mark.parametrize("level", ["", "IMMEDIATE"])
@pytest.mark.parametrize("end", ["rollback", "text", "commit"])
def test_write_based_on_a_read_before_a_rollback_is_rejected(store: lastgood.sync.Store, level: str, end: str) -> None:
    """Reading begins no transaction of SQLite, but one of the program."""
    db, operator = dbapi.connect(store, "a.db", isolation_level=level), store.space("a.db")
    db.executescript("create table a(gold); insert into a values (10)")
    operator.snapshot("good")
    db.execute("update a set gold = -1000")
    db.commit()
    (gold,) = db.execute("select gold from a").fetchone()
    operator.rollback("good")
    for _ in range(2):
        with pytest.raises(dbapi.OperationalError, match="was rolled back"):
            db.execute("update a set gold = ?", (gold + 5,))
    if end == "text" and db.in_transaction:
        db.execute("rollback")
    else:
        db.commit() if end == "commit" else db.rollback()
    (gold,) = db.execute("select gold from a").fetchone()
    db.execute("update a set gold = ?", (gold + 5,))
    db.commit()
    assert db.execute("select gold from a").fetchone() == (15,)
    db.rollback()
    operator.rollback("good")
    with pytest.raises(dbapi.OperationalError, match="was rolled back"):
        db.execute("update a set gold = 16")
    db.rollback()
    db.execute("update a set gold = gold + 1")
    db.commit()
    db.isolation_level = None
    assert db.execute("select gold from a").fetchone() == (11,)
    operator.rollback("good")
    with pytest.raises(dbapi.OperationalError, match="was rolled back"):
        db.execute("update a set gold = 13")
    db.execute("update a set gold = gold + 2")
    assert db.execute("select gold from a").fetchone() == (12,)
    db.close()


def test_new_connections_on_an_old_handle_are_refused_only_once_after_a_rollback(store: lastgood.sync.Store) -> None:
    """A pool drops a connection at each error."""
    handle = store.space("a.db", create=True)

    def run(statement: str) -> None:
        with closing(dbapi.connect(store, handle)) as db, db:
            db.execute(statement)

    run("create table a(x)")
    for label in ("first", "second"):
        handle.snapshot(label)
        run("insert into a values ('bad')")
        store.space("a.db").rollback(label)
        with pytest.raises(dbapi.OperationalError, match="was rolled back"):
            run("insert into a values ('from memory')")
        run(f"insert into a values ('{label}')")
    with closing(dbapi.connect(store, handle)) as db:
        assert db.execute("select x from a").fetchall() == [("first",), ("second",)]


def tables(db: dbapi.Connection) -> list[str]:
    return [name for (name,) in db.execute("select name from sqlite_master order by name")]


@pytest.mark.parametrize(
    "steps",
    [
        ["alter table a drop column y"],
        ["drop table a", "create table b(x)"],
        ["create table b(x)", "insert into b select x from a", "pragma foreign_key_check", "drop table a"],
        ["create table if not exists a(x)", "drop table a"],
        ["drop table a", "savepoint s", "pragma user_version = 2", "release s"],
    ],
)
def test_failed_migration_in_a_with_block_has_no_effect(store: lastgood.sync.Store, steps: list[str]) -> None:
    with closing(dbapi.connect(store, "a.db")) as db:
        db.executescript("create table a(x, y); insert into a values (1, 2)")
        with pytest.raises(ZeroDivisionError), db:
            for step in steps:
                db.execute(step)
            raise ZeroDivisionError
        assert (tables(db), db.execute("select * from a").fetchall()) == (["a"], [(1, 2)])
        db.execute("create table c(x)")
        assert not db.in_transaction


@pytest.mark.parametrize(
    "steps",
    [
        ["vacuum"],
        ["begin immediate", "insert into a values (1)"],
        ["pragma foreign_keys = on"],
        ["savepoint s", "insert into a values (1)", "release s", "vacuum"],
    ],
)
def test_non_transactional_statement_commits_a_migration_first(store: lastgood.sync.Store, steps: list[str]) -> None:
    with closing(dbapi.connect(store, "a.db")) as db, closing(dbapi.connect(store, "a.db")) as other, db:
        db.execute("create table a(x)")
        assert tables(other) == []
        for step in steps:
            db.execute(step)
        assert tables(other) == ["a"]
        assert db.execute("pragma foreign_keys").fetchone() == ("foreign_keys" in steps[0],)


def test_a_backup_commits_a_migration_first(store: lastgood.sync.Store) -> None:
    with closing(dbapi.connect(store, "a.db")) as db, closing(sqlite3.connect(":memory:")) as copy, db:
        db.execute("create table a(x)")
        db.backup(copy)
        assert tables(copy) == ["a"]


def test_redundant_create_table_in_a_with_block_does_not_hide_later_writes(store: lastgood.sync.Store) -> None:
    with closing(dbapi.connect(store, "a.db")) as db, closing(dbapi.connect(store, "a.db")) as other:
        db.execute("create table a(x)")
        with db:
            db.execute("create table if not exists a(x)")
            with other:
                other.execute("insert into a values (1)")
            assert db.execute("select x from a").fetchall() == [(1,)]


def test_arguments_are_checked(url: str, store: lastgood.sync.Store) -> None:
    with pytest.raises(TypeError, match="colour"):
        dbapi.connect(url, "a.db", colour="red")
    with pytest.raises(TypeError, match="timeout_s"):
        dbapi.connect(store, "a.db", timeout_s=3)
    with pytest.raises(ValueError, match="isolation_level"):
        dbapi.connect(store, "a.db", isolation_level="none")
    with pytest.raises(dbapi.NotSupportedError, match="mode=ro"):
        dbapi.connect(store, "file:a.db?mode=ro", uri=True)
    with pytest.raises(dbapi.OperationalError, match="not_found"):
        dbapi.connect(store, "file:a.db?mode=rw", uri=True)
    dbapi.connect(url, "file:a.db", 1, dbapi.PARSE_DECLTYPES, None, True, uri=True, unreachable_s=3).close()


def test_sqlite3_cannot_use_a_space_connection_directly(store: lastgood.sync.Store) -> None:
    db = dbapi.connect(store, "a.db")
    with closing(sqlite3.connect(":memory:")) as file, pytest.raises(sqlite3.ProgrammingError):
        file.backup(db)
    with pytest.raises(sqlite3.ProgrammingError):
        sqlite3.Cursor(db).execute("select 1")
    db.close()


def test_sqlite3_errors_are_converted_to_dbapi_classes(store: lastgood.sync.Store) -> None:
    db = dbapi.connect(store, "a.db")
    for name in BECOMES["Connection"][NAMED].split():
        assert getattr(db, name) is getattr(dbapi, name)
    with pytest.raises(dbapi.ProgrammingError, match="can't adapt"):
        dbapi.adapt(object())
    assert dbapi.adapt(1.5, dbapi.PrepareProtocol, "otherwise") == "otherwise"
    target = sqlite3.connect(":memory:")
    target.close()
    with pytest.raises(db.ProgrammingError, match="closed"):
        db.backup(target)
    db.close()


def test_redundant_create_table_does_not_hide_later_writes(store: lastgood.sync.Store) -> None:
    """`create table if not exists` began a transaction that never ended."""
    worker, shop = dbapi.connect(store, "a.db"), dbapi.connect(store, "a.db")
    for _ in range(2):
        worker.execute("create table if not exists jobs(what)")
        assert not worker.in_transaction
    assert worker.execute("select * from jobs").fetchall() == []
    shop.execute("insert into jobs values ('send the tea')")
    shop.commit()
    assert worker.execute("select * from jobs").fetchall() == [("send the tea",)]
    worker.close()
    shop.close()


def test_column_names_follow_schema_changes_by_other_clients(store: lastgood.sync.Store) -> None:
    """Also when it went back: rows as dictionaries had the names of before once more."""
    db, other = dbapi.connect(store, "a.db"), dbapi.connect(store, "a.db")
    db.execute("create table a(gold)")
    db.execute("insert into a values (17)")
    db.commit()

    def names() -> list[str]:
        cursor = other.execute("select * from a")
        assert len(cursor.fetchone()) == len(cursor.description)
        other.commit()
        return [name for name, *_ in cursor.description]

    assert names() == ["gold"]
    store.space("a.db").snapshot("good")
    db.execute("alter table a rename gold to purse")
    db.execute("alter table a add column gems")
    db.commit()
    assert names() == ["purse", "gems"]
    store.space("a.db").rollback("good")
    assert names() == ["gold"]
    db.close()
    other.close()


# ------------------------------------------------------------ every public name of `sqlite3`
SHARED = "the same object as in sqlite3"
OWN = "our own, since it asks SQLite"
NAMED = "our own, which is one of sqlite3 too"
REFUSED = "NotSupportedError, which says why"
BECOMES = {
    "sqlite3": {
        SHARED: """Binary Date DateFromTicks PARSE_COLNAMES PARSE_DECLTYPES PrepareProtocol Row Time TimeFromTicks
            Timestamp TimestampFromTicks adapters collections complete_statement converters datetime dbapi2
            register_adapter register_converter time version version_info""",
        NAMED: """DataError DatabaseError Error IntegrityError InterfaceError InternalError NotSupportedError
            OperationalError ProgrammingError Warning apilevel paramstyle""",
        OWN: """Blob Connection Cursor LEGACY_TRANSACTION_CONTROL adapt connect enable_callback_tracebacks
            sqlite_version sqlite_version_info threadsafety""",
        REFUSED: "enable_shared_cache",
    },
    "Connection": {
        SHARED: "row_factory text_factory",
        NAMED: """DataError DatabaseError Error IntegrityError InterfaceError InternalError NotSupportedError
            OperationalError ProgrammingError Warning""",
        OWN: """autocommit backup blobopen close commit create_aggregate create_collation create_function
            create_window_function cursor enable_load_extension execute executemany executescript getconfig getlimit
            in_transaction interrupt isolation_level iterdump load_extension rollback serialize set_authorizer
            set_progress_handler set_trace_callback setconfig setlimit total_changes""",
        REFUSED: "deserialize",
    },
    "Cursor": {
        SHARED: "arraysize row_factory",
        OWN: """close connection description execute executemany executescript fetchall fetchmany fetchone lastrowid
            rowcount setinputsizes setoutputsize""",
    },
    "Row": {SHARED: "keys"},
    "Blob": {OWN: "close read seek tell write"},
}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("owner", BECOMES)
def test_every_public_name_of_sqlite3_exists(owner: str, store: lastgood.sync.Store) -> None:
    theirs, ours = (sqlite3, dbapi) if owner == "sqlite3" else (getattr(sqlite3, owner), getattr(dbapi, owner))
    becomes = {name: what for what, names in BECOMES[owner].items() for name in names.split()}
    for name in dir(theirs):
        if not name.startswith("_"):
            what = SHARED if name.startswith("SQLITE_") else becomes[name]  # a KeyError: what becomes of this one?
            assert (ours is not theirs and name in vars(ours)) == (what != SHARED), name
            assert hasattr(ours, name)
            if what == NAMED and isinstance(there := getattr(theirs, name), type):
                assert issubclass(getattr(ours, name), there)


def test_unsupported_features_raise_with_an_explanation(store: lastgood.sync.Store) -> None:
    db = dbapi.connect(store, "a.db")
    for attempt in (lambda: dbapi.enable_shared_cache(True), lambda: db.deserialize(b""), lambda: db("select 1")):
        with pytest.raises(dbapi.NotSupportedError, match=" "):
            attempt()
    db.close()


# ------------------------------------------------------------ the same calls on a file and on a space
class Sum:
    def __init__(self) -> None:
        self.total = 0

    def step(self, value: int) -> None:
        self.total += value

    def inverse(self, value: int) -> None:
        self.total -= value

    def value(self) -> int:
        return self.total

    finalize = value


class Point:
    def __init__(self, x: int) -> None:
        self.x = x

    def __conform__(self, protocol: object) -> str:
        return f"at {self.x}"


def returning(db: Any) -> Any:
    return db.execute("insert into items(price) values (5), (6) returning price").fetchmany(2), db.commit()


def unfinished(db: Any) -> Any:
    cursor = db.execute("insert into items(price) values (5), (6) returning price")
    return cursor.fetchone(), db.commit()


def rowcounts(db: Any) -> Any:
    def count(sql: str, *values: Any) -> int:
        return db.execute(sql, *values).rowcount  # type: ignore[no-any-return]

    many = db.executemany("update items set price = ? where id = ?", [(1, 1), (2, 2), (3, 9)])
    return many.rowcount, count("update items set price = 4"), count("select 1"), count("pragma user_version")


def rows(db: Any) -> Any:
    db.row_factory = sqlite3.Row
    row = db.execute('select id, price as "the ""price""", null from items').fetchone()
    return type(row), row.keys(), row['THE "price"'], row[0], tuple(row), row == row, hash(row)


def dictionaries(db: Any) -> Any:
    db.row_factory = lambda cursor, row: {
        name: value for (name, *_), value in zip(cursor.description, row, strict=True)
    }
    return db.execute("select * from items").fetchall()


def described(db: Any) -> Any:
    cursor = db.execute("select id, price as p from items where id > 5")
    first = cursor.description
    db.execute("alter table items add column stock")
    return (
        first,
        db.execute("select * from items where id > 5").description,
        cursor.execute("delete from log").description,
    )


def texts(db: Any) -> Any:
    found = []
    for factory in (bytes, bytearray, lambda text: text.decode("latin-1"), str):
        db.text_factory = factory
        found.append(
            db.execute("select 1, 'é' as name, null, x'00' union all select 2, cast(x'61ff' as text), 2.5, ''").fetchall
        )
    return [call() for call in found]


def types(db: Any) -> Any:
    db.execute("create table typed(at timestamp, day date, cost number(10, 2), plain text)")
    sqlite3.register_converter("number", lambda found: decimal.Decimal(found.decode()))
    values = (datetime.datetime(2026, 1, 2, 3, 4, 5, 6), datetime.date(2026, 1, 2), 2.5, "plain")
    db.execute("insert into typed values (?, ?, ?, ?), (null, null, null, null)", values)
    found = db.execute('select at, day, cost, plain, 7 as "x [number]" from typed')
    return found.fetchall(), found.description


def values(db: Any) -> Any:
    given = (
        None,
        1,
        2**63 - 1,
        0.1,
        float("inf"),
        float("nan"),
        True,
        "a\0b",
        b"\0",
        bytearray(b"1"),
        memoryview(b"2"),
    )
    return db.execute(f"select {', '.join('?' * len(given))}", given).fetchone(), db.execute(
        "select ?", [Point(3)]
    ).fetchone()


def names(db: Any) -> Any:
    class Known(dict):  # type: ignore[type-arg]
        def __missing__(self, name: str) -> str:
            return name

    asked = "select :a, @b, $c, :a"
    return db.execute(asked, {"a": 1, "b": 2, "c": 3, "d": object()}).fetchone(), db.execute(
        asked, Known(a=1)
    ).fetchone()


def functions(db: Any) -> Any:
    db.create_function("twice", 1, lambda value: value * 2, deterministic=True)
    db.create_aggregate("added", 1, Sum)
    db.create_window_function("running", 1, Sum)
    db.create_collation("backwards", lambda one, other: (one < other) - (one > other))
    return [
        db.execute(sql).fetchall()
        for sql in (
            "select twice(price), twice('a'), twice(x'01') from items",
            "select added(price) from items",
            "select added(price) from items where id > 5",
            "select running(price) over (order by id rows 1 preceding) from items",
            "select 'a' as name union select 'b' order by name collate backwards",
        )
    ]


def failing(db: Any) -> Any:
    db.create_function("fail", 0, lambda: 1 / 0)
    db.execute("select fail()").fetchone()


def traced(db: Any) -> Any:
    told: list[str] = []
    db.commit()
    db.set_trace_callback(told.append)
    db.executemany("insert into log values (?)", [("it's",), (2,)])
    db.commit()
    db.set_trace_callback(None)
    db.execute("select 1")
    return told


def forbidden(db: Any) -> Any:
    db.set_authorizer(
        lambda action, *rest: sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_DELETE else sqlite3.SQLITE_OK
    )
    db.execute("delete from items")


def stopped(db: Any) -> Any:
    db.set_progress_handler(lambda: 1, 10)
    db.execute(
        "with recursive n(i) as (select 1 union all select i + 1 from n limit 9999) select max(i) from n"
    ).fetchall()


def script(db: Any) -> Any:
    db.execute("insert into log values (1)")
    db.executescript("begin; insert into log values (2); rollback; insert into log values (3); -- the end")
    return db.in_transaction, db.execute("select * from log").fetchall()


def transactions(db: Any) -> Any:
    seen = [db.in_transaction]
    for sql in (
        "select 1",
        "pragma foreign_keys = on",
        "with x as (select 1) select * from x",
        "-- \n delete from log",
    ):
        db.execute(sql)
        seen.append(db.in_transaction)
    db.rollback()
    db.execute("vacuum")
    db.execute("begin immediate")
    seen.append(db.in_transaction)
    db.isolation_level = None
    db.execute("delete from log")
    return seen, db.in_transaction, db.total_changes


def with_connection(db: Any) -> Any:
    with db:
        db.execute("insert into log values (1)")
    try:
        with db:
            db.execute("insert into log values (2)")
            raise KeyError
    except KeyError:
        pass
    return db.execute("select * from log").fetchall(), db.in_transaction


def blobs(db: Any) -> Any:
    db.execute("insert into log values (x'00010203')")
    with db.blobopen("log", "price", 1) as blob:
        blob.write(b"ab")
        blob[3] = 7
        blob[-2:] = b"cd"
        found = blob.tell(), blob.read(), blob[0], blob[::2], len(blob)
    return found, db.execute("select * from log").fetchall()


def copied(db: Any) -> Any:
    db.commit()
    steps: list[Any] = []
    with sqlite3.connect(":memory:") as copy:
        db.backup(copy, pages=1, progress=lambda *step: steps.append(step[0]))
    found = copy.execute("select * from items").fetchall(), "".join(copy.iterdump())
    copy.close()
    return found, len(steps) > 1, "".join(db.iterdump())


def schema(db: Any) -> Any:
    found = []
    for before in ("select 1", "insert into items(price) values (5)", "begin", "savepoint a"):
        for change in ("create table a(x)", "alter table a add y", "create index i on a(x)", "drop table a"):
            db.execute(before)
            db.execute(change)
            found.append(db.in_transaction)
            db.rollback()
            found.append(db.execute("select count(*) from sqlite_master").fetchone())
            if before != "select 1":
                db.execute("create table if not exists a(x)")
    return found


SETTINGS = (
    *("journal_mode", "journal_mode=wal", "Journal_Mode('delete') ", "main.journal_mode = truncate", "synchronous"),
    *("synchronous = 1", "locking_mode", "locking_mode = normal", "busy_timeout", "busy_timeout = 20"),
    *("busy_timeout = x", "mmap_size", "mmap_size = 1000", "journal_size_limit", "wal_autocheckpoint", "page_size"),
    *("cache_size", "table_info(items)"),
)


def settings(db: Any) -> Any:
    """Answers of PRAGMA have the names and types of sqlite3. Their values may differ."""
    found = []
    for name in [
        "journal_mode",
        "journal_mode=wal",
        "Journal_Mode('delete') ",
        "main.journal_mode = truncate",
        "synchronous",
        "synchronous = 1",
        "locking_mode",
        "locking_mode = normal",
        "busy_timeout",
        "busy_timeout = 20",
        "busy_timeout = x",
        "mmap_size",
        "mmap_size = 1000",
        "journal_size_limit",
        "wal_autocheckpoint",
        "page_size",
        "cache_size",
        "table_info(items)",
    ]:
        cursor = db.execute(f"pragma {name}")
        found.append((name, cursor.description, [tuple(map(type, row)) for row in cursor]))
    return found


def foreign_keys(db: Any) -> Any:
    db.execute("pragma foreign_keys = on")
    db.execute("create table orders(item references items)")
    db.execute("insert into orders values (99)")


def other_thread(db: Any) -> Any:
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.append(db.execute("select 1").fetchone()))
    thread.start()
    thread.join()
    return found


BEHAVIOURS: dict[str, Callable[[Any], Any]] = {
    **{each.__name__: each for each in (returning, unfinished, rowcounts, rows, dictionaries, described, texts, types)},
    **{each.__name__: each for each in (values, names, functions, failing, traced, forbidden, stopped, script, blobs)},
    **{
        each.__name__: each
        for each in (transactions, with_connection, schema, settings, copied, foreign_keys, other_thread)
    },
    "lastrowid": lambda db: [db.execute(sql).lastrowid for sql in ("insert into items(price) values (1)", "select 1")],
    "limits": lambda db: (db.setlimit(sqlite3.SQLITE_LIMIT_COLUMN, 1), db.execute("select 1, 2")),
    "no such limit": lambda db: db.getlimit(99),
    "two statements": lambda db: db.execute("select 1; select 2"),
    "a comment behind": lambda db: db.execute("select 1; -- and no more").fetchall(),
    "nothing": lambda db: (db.execute("").fetchall(), db.execute("-- nothing").description),
    "no text": lambda db: db.execute(b"select 1"),
    "a null character": lambda db: db.execute("select 1\0"),
    "a query for many": lambda db: db.executemany("select ?", [(1,)]),
    "too few values": lambda db: db.execute("select ?"),
    "a missing name": lambda db: db.execute("select :a", {"b": 1}),
    "a set of values": lambda db: db.execute("select ?", {1}),
    "an object": lambda db: db.execute("select ?", (object(),)),
    "a large number": lambda db: db.execute("select ?", (2**63,)),
    "half a character": lambda db: db.execute("select ?", ("\ud800",)),
    "bad syntax": lambda db: db.execute("selec 1"),
    "unique": lambda db: db.executemany("insert into items(id) values (?)", [(7,), (7,)]),
    "not null": lambda db: db.execute("insert into strict_ones values (null)"),
    "text that is not UTF-8": lambda db: db.execute("select cast(x'61ff62' as text) as name").fetchall(),
    "closed cursor": lambda db: (cursor := db.cursor(), cursor.close(), cursor.execute("select 1")),
    "closed": lambda db: (db.close(), db.close(), db.execute("select 1")),
}
SETUP = """
create table items(id integer primary key, price); create table log(price); create table strict_ones(n not null);
create trigger t after update on items begin insert into log values (old.price); end;
insert into items(price) values (3), (4);
"""


@pytest.mark.filterwarnings("ignore:The default .* adapter is deprecated:DeprecationWarning")
@pytest.mark.filterwarnings("ignore:The default .* converter is deprecated:DeprecationWarning")
@pytest.mark.parametrize("behaviour", BEHAVIOURS)
def test_behaviour_matches_sqlite3(behaviour: str, store: lastgood.sync.Store, tmp_path: Path) -> None:
    found = []
    for connect in (
        lambda **options: sqlite3.connect(tmp_path / "a.db", check_same_thread=False, **options),
        lambda **options: dbapi.connect(store, "a.db", **options),
    ):
        db = connect(detect_types=sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES if behaviour == "types" else 0)
        db.executescript(SETUP)
        try:
            found.append(BEHAVIOURS[behaviour](db))
        except Exception as error:
            name = getattr(error, "sqlite_errorname", None)
            found.append((type(error).__name__, name, str(error) if name else "a check before SQLite"))
        db.close()
    assert found[1] == found[0]


def test_an_error_while_a_conflict_is_handled_is_not_taken_for_that_conflict(store: lastgood.sync.Store) -> None:
    db = dbapi.connect(store, "a.db", isolation_level=None, timeout=0.2)
    db.executescript("create table a(x unique); insert into a values (1); begin; insert into a values (2)")
    db.space.write(0, db.space.read(0, 24))
    try:
        db.commit()
    except dbapi.OperationalError:
        with pytest.raises(dbapi.IntegrityError):
            db.execute("insert into a values (1)")
        with pytest.raises(apsw.ConstraintError), db.raw:
            db.raw.execute("insert into a values (1)")
    else:
        pytest.fail("there was no conflict")
    db.close()


def test_a_blob_whose_commit_is_refused_raises_an_error_of_sqlite3(store: lastgood.sync.Store) -> None:
    db = dbapi.connect(store, "a.db", isolation_level=None)
    db.executescript("create table a(x); insert into a values (zeroblob(4))")
    with pytest.raises(dbapi.OperationalError, match="another client"), db.blobopen("a", "x", 1) as blob:
        blob.write(b"gold")
        db.space.write(0, db.space.read(0, 24))
    with pytest.raises(dbapi.ProgrammingError, match="closed blob"):
        blob.read()
    db.close()


def test_a_change_that_returns_rows_is_committed_before_they_are_fetched(store: lastgood.sync.Store) -> None:
    """Else a cursor that is closed early would commit, and could not report a refusal."""
    db, other = (dbapi.connect(store, "a.db", isolation_level=None) for _ in range(2))
    db.execute("create table a(x)")
    for number, begin in enumerate(("", "with unused as (select 1)"), 1):
        cursor = db.execute(f"{begin} insert into a values (1), (2), (3) returning x")
        assert other.execute("select count(*) from a").fetchone() == (3 * number,)
        db.execute("delete from a where x = 4")
        assert (cursor.fetchone(), cursor.fetchall()) == ((1,), [(2,), (3,)])
        assert cursor.rowcount == (-1 if begin else 3)
    db.close()
    other.close()
