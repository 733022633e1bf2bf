"""A client that runs random SQL on a space and on a local file, and is killed at any moment."""

from contextlib import suppress
from hashlib import sha256
from multiprocessing.connection import Connection as Pipe
from random import Random
from typing import Any, Final

import apsw

import lastgood.sqlite

STEPS: Final = 25
PATIENT: Final = {"timeout_s": 60, "unreachable_s": 60}  # a client may begin while a majority of the nodes starts
Statement = tuple[str, tuple[Any, ...]]
REFUSED: Final = (apsw.ConstraintError, apsw.SQLError)  # by SQL itself, on both sides
LOST: Final = (apsw.IOError, apsw.BusyError)  # with the leader, or by an own commit that came late


def statements(rng: Random) -> list[Statement]:
    """One transaction. It does not look at what is there, so that it can be run again."""
    made: list[Statement] = []
    for _ in range(rng.randint(1, 6)):
        table, low, step = f"t{rng.randrange(3)}", rng.randrange(400), rng.randint(1, 60)
        kind = rng.randrange(12)
        if kind < 4:
            size = rng.choice((3, 40, 700, 9000))
            rows = [(low + number, rng.randrange(50), rng.randbytes(size)) for number in range(rng.randint(1, 60))]
            word = rng.choice(("insert", "insert or replace", "insert or ignore"))
            made += [(f"{word} into {table}(id, a, b) values (?, ?, ?)", row) for row in rows]
        elif kind < 7:
            made.append((f"update {table} set a = a + 1, b = substr(b, 1, ?) where id % ? = 0", (low, step)))
        elif kind < 9:
            made.append((f"delete from {table} where id between ? and ?", (low, low + step)))
        elif kind == 9:
            made += [("savepoint s", ()), (f"delete from {table}", ()), ("rollback to s", ()), ("release s", ())]
        elif kind == 10:
            made.append((rng.choice((f"create index i_{table} on {table}(a)", f"drop index i_{table}")), ()))
        else:
            shape = rng.choice(("(id integer primary key, a, b)", "(id primary key, a unique, b) without rowid"))
            made += [(f"drop table if exists {table}", ()), (f"create table {table}{shape}", ())]
    return made


def run(db: apsw.Connection, seed: int, step: int) -> list[str]:
    """Raises one of LOST."""
    rng = Random(f"{seed}/{step}")
    told = []
    if rng.randrange(8) == 0:
        db.execute("vacuum")
    db.execute(f"pragma cache_size = {rng.choice((5, 2000))}")  # with few, SQLite writes before the commit
    db.execute("begin")
    try:
        for sql, values in statements(rng):
            try:
                db.execute(sql, values)
            except REFUSED as error:
                told.append(f"{sql}: {error}")
        db.execute("create table if not exists progress(id integer primary key, step)")
        db.execute("insert or replace into progress values (0, ?)", (step,))
        db.execute("commit")
    finally:
        if db.in_transaction:
            db.execute("rollback")
    return told


def progress(db: apsw.Connection) -> int:
    known = db.execute("select 1 from sqlite_schema where name = 'progress'").get
    return db.execute("select step from progress").get if known else 0


def content(db: apsw.Connection) -> dict[str, str]:
    found = {}
    for name, sql in db.execute("select name, sql from main.sqlite_schema order by name").fetchall():
        rows = db.execute(f"select * from main.{name}").fetchall() if sql and sql.startswith("CREATE TABLE") else []
        found[name] = f"{len(rows)} {sha256(repr((sql, rows)).encode()).hexdigest()}"
    return found


def check(db: apsw.Connection, twin: apsw.Connection) -> None:
    while True:
        try:
            whole, found = db.execute("pragma integrity_check").get, content(db)
            break
        except LOST:
            continue
    assert (whole, found) == ("ok", content(twin))


def live(endpoints: list[str], name: str, path: str, seed: int, pipe: Pipe) -> None:
    """Goes on where the last life ended. Says the number of each step when both databases are equal after it."""
    twin = apsw.Connection(path)
    twin.execute("pragma synchronous = off")
    with lastgood.sync.connect(endpoints, **PATIENT) as store:
        db = lastgood.sqlite.connect(store, name)
        for step in range(progress(twin) + 1, STEPS + 1):
            told = None
            while True:
                try:
                    done = progress(db)
                    assert done in (step - 1, step), f"{done} is there, {step - 1} was acknowledged"
                    if done == step:
                        break
                    told = run(db, seed, step)
                except LOST:
                    continue
            expected = run(twin, seed, step)
            assert told in (None, expected)
            check(db, twin)
            pipe.send(step)
        check(lastgood.sqlite.connect(store, name), twin)
        db.close()


# ------------------------------------------------------------ several writers
SHARED: Final = """
    create table if not exists history(at integer primary key autoincrement, writer, step, unique(writer, step));
    create table if not exists people(id integer primary key);
    create table if not exists orders(id integer primary key, person references people)
"""


def is_done(db: apsw.Connection, writer: int, step: int) -> bool:
    return db.execute("select 1 from history where (writer, step) = (?, ?)", (writer, step)).get is not None


def take_part(db: apsw.Connection, seed: int, writer: int, step: int) -> None:
    """One transaction, whose result depends on those before it only. `history` has their order."""
    rng = Random(f"{seed}/{writer}/{step}")
    person = rng.randrange(20)
    orders = [
        ("insert or ignore into people values (?)", (person,)),
        ("insert into orders(person) values (?)", (rng.randrange(20),)),
        ("delete from people where id = ?", (rng.randrange(20),)),
    ]
    db.execute("begin immediate")
    try:
        if is_done(db, writer, step):
            return  # asked within the transaction, because a commit of unknown outcome may arrive late
        for sql, values in [*statements(rng), *orders]:
            with suppress(*REFUSED):
                db.execute(sql, values)
        db.execute("insert into history(writer, step) values (?, ?)", (writer, step))
        db.execute("commit")
    finally:
        if db.in_transaction:
            db.execute("rollback")


def write_beside_others(endpoints: list[str], name: str, seed: int, writer: int, pipe: Pipe) -> None:
    """Says the number of each step that was acknowledged, or is there since an earlier life."""
    with lastgood.sync.connect(endpoints, **PATIENT) as store:
        db = lastgood.sqlite.connect(store, name, timeout=30)
        db.execute("pragma foreign_keys = on")
        for step in range(1, STEPS + 1):
            while True:
                try:
                    if not is_done(db, writer, step):
                        take_part(db, seed, writer, step)
                    break
                except LOST:
                    continue
            pipe.send(step)
        db.close()


def check_history(endpoints: list[str], name: str, seed: int, path: str) -> None:
    """The same transactions in the same order give the same database in a file."""
    twin = apsw.Connection(path)
    twin.execute(f"pragma synchronous = off; {SHARED}; pragma foreign_keys = on")
    with lastgood.sync.connect(endpoints) as store:
        db = lastgood.sqlite.connect(store, name)
        for writer, step in db.execute("select writer, step from history order by at").fetchall():
            take_part(twin, seed, writer, step)
        check(db, twin)
        assert db.execute("pragma foreign_key_check").fetchall() == []
        db.close()


def hold(endpoints: list[str], name: str, pipe: Pipe) -> None:
    """Takes the write lease, and keeps it until it is killed."""
    db = lastgood.sqlite.connect(endpoints, name)
    db.execute("begin immediate")
    pipe.send("its turn")
    pipe.poll(None)
