"""SQLite databases in spaces on real nodes, compared with the same databases in files."""

import contextlib
import json
import multiprocessing
import random
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import apsw
import pytest

import lastgood.sqlite
from lastgood.process.blocking import Worker
from lastgood_server.tools.local import LocalCluster
from tests.system import sqlite_child
from tests.system.contract_client import Client
from tests.system.users import User
from tests.tiers import slow_after

pytestmark = pytest.mark.cluster
NODES = 3


def test_sql_over_http_reads_current_and_earlier_states(running: LocalCluster) -> None:
    api = Client({node.id: node.http for node in running.nodes})
    place = "/v1/spaces/asked/sql"
    with lastgood.sqlite.connect(running.endpoints, "asked") as db:
        db.execute("create table a(id integer primary key, x)")
        db.executemany("insert into a values (?, randomblob(500))", [(number,) for number in range(10_000)])
    good = db.space.snapshot("good")
    db.execute("delete from a where id >= 10")
    total = {"query": "select count(*), sum(length(x)) from a"}
    for node in running.ids:
        assert api.good("POST", place, total, node=node)["rows"] == [[10, 5000]]
        for at in ("@good", str(good.id), f"lvc:{good.lvc}"):
            found = api.good("POST", place, {**total, "at": at}, node=node)
            assert (found["rows"], found["lvc"]) == ([[10_000, 5_000_000]], good.lvc)
    first = api.good("POST", place, {"query": "select id from a where id > :low", "params": {"low": 2}, "limit": 2})
    assert (first["columns"], first["rows"], first["more"]) == (["id"], [[3], [4]], True)
    assert api.ask("POST", place, {"query": "delete from a"}).code == "bad_request"
    assert api.ask("POST", place, {**total, "at": "@bad"}).code == "not_found"
    assert api.ask("POST", place, {**total, "at": "lvc:x"}).code == "bad_request"
    assert api.ask("POST", place, {**total, "at": "lvc:999"}).code == "outside_window"
    db.close()


def check_kills(cluster: LocalCluster, seed: int, folder: Path) -> None:
    """After each step both databases are equal, whoever was killed: `sqlite_child` looks, and goes on behind it."""
    chance = random.Random(seed)
    forks = multiprocessing.get_context("forkserver")
    forks.set_forkserver_preload([sqlite_child.__name__])
    step = 0
    is_complete = False  # A client can be killed after its last step, but before it has reported that step.
    while not is_complete:
        ours, theirs = forks.Pipe()
        arguments = (cluster.endpoints, f"random-{seed}", str(folder / f"{seed}.db"), seed, theirs)
        life = forks.Process(target=sqlite_child.live, args=arguments)
        life.start()
        theirs.close()
        kill_at, victim = chance.randint(step, sqlite_child.STEPS * 2), chance.choice(["client", *cluster.ids])
        try:
            while True:
                step = ours.recv()
                if step == kill_at and victim == "client":
                    ours.poll(chance.uniform(0, 0.03))  # in the middle of the next one
                    life.kill()
                elif step == kill_at:
                    cluster.kill(victim)
                    cluster.start([victim])
        except EOFError:
            life.join()
        assert life.exitcode == 0 or (victim == "client" and life.exitcode == -9), f"seed {seed} after step {step}"
        is_complete = life.exitcode == 0
        cluster.wait_ready()


def test_commit_can_change_many_scattered_pages(running: LocalCluster) -> None:
    """Each page is a separate range, and there are more ranges than one log command can hold."""
    with lastgood.sqlite.connect(running.endpoints, "scattered") as db:
        db.execute("create table a(id integer primary key, x, y)")
        db.executemany("insert into a values (?, 0, zeroblob(3000))", [(number,) for number in range(4000)])
    db.execute("update a set x = 1 where id % 2")
    other = lastgood.sqlite.connect(running.endpoints, "scattered")
    assert other.execute("select sum(x), count(*) from a").get == (2000, 4000)
    assert other.execute("pragma integrity_check").get == "ok"
    for each in (db, other):
        each.close()


@pytest.mark.parametrize("seed", slow_after(1, range(503)))
def test_random_sql_matches_a_local_file_despite_kills(running: LocalCluster, seed: int, tmp_path: Path) -> None:
    check_kills(running, seed, tmp_path)


def check_writers(cluster: LocalCluster, seed: int, folder: Path) -> None:
    """Two write while they and leaders are killed, and two read. Nothing that was acknowledged is missing."""
    chance, name = random.Random(seed), f"together-{seed}"
    with lastgood.sqlite.connect(cluster.endpoints, name) as made:
        made.execute(sqlite_child.SHARED)
    made.close()
    over, seen = threading.Event(), [0, 0]

    def read(reader: int) -> None:
        db = lastgood.sqlite.connect(cluster.endpoints, name, max_age_s=0.05 * reader, **sqlite_child.PATIENT)
        while not over.wait(0.01):
            with suppress(*sqlite_child.LOST):
                count, last = db.execute("select count(*), ifnull(max(at), 0) from history").get
                assert count == last >= seen[reader]
                seen[reader] = count
        db.close()

    forks = multiprocessing.get_context("forkserver")
    forks.set_forkserver_preload([sqlite_child.__name__])
    lives: dict[int, Any] = {}
    steps = dict.fromkeys((1, 2), 0)
    killed_at = None  # the steps at the last kill: a busy machine starts processes slower than it kills them
    with ThreadPoolExecutor(2) as readers:
        reads = [readers.submit(read, reader) for reader in (0, 1)]
        try:
            while min(steps.values()) < sqlite_child.STEPS:
                for writer in steps:
                    if writer not in lives:
                        ours, theirs = forks.Pipe()
                        arguments = (cluster.endpoints, name, seed, writer, theirs)
                        life = forks.Process(target=sqlite_child.write_beside_others, args=arguments)
                        life.start()
                        theirs.close()
                        lives[writer] = life, ours
                    life, ours = lives[writer]
                    try:
                        while ours.poll(0.05):
                            steps[writer] = max(steps[writer], ours.recv())
                    except EOFError:
                        life.join()
                        assert life.exitcode in (0, -9), f"seed {seed}, writer {writer} after step {steps[writer]}"
                        if steps[writer] < sqlite_child.STEPS:
                            del lives[writer]
                if steps == killed_at or chance.random() > 0.25:
                    continue
                killed_at = dict(steps)
                if chance.random() < 0.5 and lives:
                    lives.get(chance.choice((1, 2)), next(iter(lives.values())))[0].kill()
                else:
                    victim = chance.choice(cluster.ids)
                    cluster.kill(victim)
                    cluster.start([victim])
        finally:
            over.set()
            for life, _ in lives.values():
                life.kill()
                life.join()
        for done in reads:
            done.result()
    cluster.wait_ready()
    sqlite_child.check_history(cluster.endpoints, name, seed, str(folder / f"together-{seed}.db"))


@pytest.mark.parametrize("seed", slow_after(1, range(6)))
def test_concurrent_writers_stay_consistent_despite_kills(running: LocalCluster, seed: int, tmp_path: Path) -> None:
    check_writers(running, seed, tmp_path)


# A node whose write leases outlast the time for which a busy machine stops a client.
LONG_LEASES = """
import sys
from lastgood_server.cluster.node_main import main
from lastgood_server.cluster.service.writing import write_leases
write_leases.CLIENT_TIMEOUT_S *= 4
sys.exit(main())
"""


@pytest.mark.slow
def test_long_and_short_transactions_all_succeed(started) -> None:
    """Writers wait for their turn, and the turn of a killed writer ends."""
    cluster = started(nodes=3, command=(sys.executable, "-P", "-c", LONG_LEASES))
    with lastgood.sync.connect(cluster.endpoints) as store:
        db, other = (lastgood.sqlite.connect(store, "busy", timeout=60) for _ in range(2))
        db.execute("create table a(x)")
        over = threading.Event()

        def insert() -> int:
            count = 0
            while not over.wait(0.1):
                other.execute("insert into a values (1)")
                count += 1
            return count

        with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as ending:
            ending.callback(over.set)  # or a failure would wait for the thread for ever
            inserted = thread.submit(insert)
            for _ in range(4):
                with db:
                    db.execute("update a set x = 1")
                    time.sleep(0.5)
                    db.execute("insert into a values (1)")
            over.set()
            count = inserted.result() + 4
            assert db.execute("select count(*) from a").get == count
        forks = multiprocessing.get_context("forkserver")
        ours, theirs = forks.Pipe()
        life = forks.Process(target=sqlite_child.hold, args=(cluster.endpoints, "busy", theirs))
        life.start()
        assert ours.recv() == "its turn"
        life.kill()
        life.join()
        db.execute("insert into a values (2)")
        for each in (db, other):
            each.close()


COUNTS = """
import apsw, sys, lastgood.sqlite
db, row, count = lastgood.sqlite.connect(sys.argv[1], "counts"), int(sys.argv[2]), None
while True:
    try:
        if count is None:
            count = db.execute("select x from a where id = ?", (row,)).get
        else:
            db.execute("update a set x = x + 1 where id = ?", (row,))
            count += 1
        print(count, flush=True)
    except (apsw.BusyError, apsw.IOError):  # perhaps it happened
        count = None
"""


@pytest.mark.slow
def test_autocommit_statements_apply_exactly_once(running: LocalCluster, tmp_path: Path) -> None:
    """The writers and the leader are paused or killed during the run."""
    chance = random.Random(1)
    endpoints = ",".join(running.endpoints)
    with contextlib.closing(lastgood.sqlite.connect(endpoints, "counts", timeout=30)) as db:  # leases and elections
        db.execute("create table a(id integer primary key, x); insert into a values (0, 0), (1, 0), (2, 0)")
        command = [sys.executable, "-c", COUNTS, endpoints]
        told = [tmp_path / "1", tmp_path / "2"]
        writers = []
        for one in told:
            with one.open("w") as file:
                writers.append(subprocess.Popen([*command, one.name], stdout=file))
        try:
            while not all(one.read_text().count("\n") > 9 for one in told):
                time.sleep(0.05)
            for turn in range(1, 40):
                one = chance.choice(writers)
                one.send_signal(signal.SIGSTOP)
                time.sleep(chance.choice((0.01, 0.3, 1.0)))
                with suppress(apsw.IOError):  # the leader was lost
                    db.execute("update a set x = ? where id = 0", (turn,))
                one.send_signal(signal.SIGCONT)
                if turn % 3 == 0:
                    running.wait_ready()  # the last victim too
                    victim = chance.choice(running.ids)
                    running.kill(victim)
                    running.start([victim])
                time.sleep(0.3)
        finally:
            lived = [one.poll() for one in writers]
            for one in writers:
                one.kill()
                one.wait()
        assert lived == [None, None]
        running.wait_ready()
        found = [count for (count,) in db.execute("select x from a where id > 0 order by id")]
        last = [int(one.read_text().split()[-1]) for one in told]
        assert [count - known in (0, 1) for count, known in zip(found, last, strict=True)] == [True, True], (
            found,
            last,
        )


@pytest.mark.slow
def test_interrupted_commit_does_not_fail_the_next_one(running: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """After Ctrl-C or an alarm signal, the commit may still be in flight. It must not be mistaken
    for another client's."""
    pauses_s = (turn % 10 / 2000 for turn in range(150))

    def interrupted(worker: Worker, start: Callable[[], Awaitable[object]]) -> None:
        future = worker.start(start)
        time.sleep(pause_s)
        future.cancel()
        raise KeyboardInterrupt

    with contextlib.closing(lastgood.sqlite.connect(running.endpoints, "interrupted")) as db:
        db.execute("create table a(x); insert into a values (1)")
        for pause_s in pauses_s:  # noqa: B007
            db.execute("begin immediate; update a set x = 5")
            with monkeypatch.context() as patched, suppress(KeyboardInterrupt):
                patched.setattr(Worker, "run", interrupted)
                db.execute("commit")
            if db.in_transaction:
                db.execute("rollback")
            db.execute("begin; update a set x = x + 1; commit")


def test_import_is_visible_to_open_connections(running: LocalCluster, tmp_path: Path) -> None:
    """The imported file is also in use."""
    user = User(running, tmp_path)
    file = sqlite3.connect(tmp_path / "live.db")
    file.executescript("pragma journal_mode = wal; create table b(x); insert into b values (1)")
    with lastgood.sqlite.connect(running.endpoints, "live.db") as db:
        db.execute("create table a(x); insert into a values (1)")
    assert "imported" in user.run("import", "live.db", "live.db")
    assert db.execute("select name from sqlite_schema").fetchall() == [("b",)]
    db.execute("insert into b values (2)")
    assert user.run("export", "live.db", "live.db", code=1).count("a program has") == 1
    file.close()
    user.run("export", "live.db", "live.db")
    user.run("read", "live.db", "-o", "read.db")
    for name in ("live.db", "read.db"):
        with contextlib.closing(sqlite3.connect(tmp_path / name)) as copy:
            assert copy.execute("select x from b").fetchall() == [(1,), (2,)]
    db.close()


def test_dump_is_utf8_in_any_locale(running: LocalCluster, tmp_path: Path) -> None:
    user = User(running, tmp_path, LC_ALL="C", PYTHONUTF8="0", PYTHONCOERCECLOCALE="0")
    user.run("space", "create", "towns.db")
    dumped, said = user.start(
        "sql", "towns.db", "create table a(x); insert into a values ('杭州 é')", ".dump"
    ).communicate()
    assert "INSERT INTO a VALUES('杭州 é');" in dumped.decode().splitlines(), said


def test_sql_command_runs_queries_and_scripts(running: LocalCluster, tmp_path: Path) -> None:
    user = User(running, tmp_path)
    with lastgood.sqlite.connect(running.endpoints, "told.db") as db:
        db.execute("create table a(id integer primary key, x); insert into a values (1, 0.5), (2, 'b'), (3, x'00ff')")
        db.execute("create table c(x); create table gone(x); insert into gone values (1)")
    db.space.snapshot("good one")
    assert user.run("sql", "told.db", "select * from a").split() == ["id", "x", "1", "0.5", "2", "b", "3", "x'00ff'"]
    assert user.run("sql", "--csv", "told.db", "select id, x from a where id < 3") == "id,x\n1,0.5\n2,b\n"
    assert user.run("sql", "--json", "told.db", "select id, x from a where id < 2") == '{"id":1,"x":0.5}\n'
    assert user.run("sql", "--diff", "told.db@good one") == "no row differs\n"
    user.run(
        "sql", "told.db", "alter table a add column y default 7; update a set x = null where id = 1; drop table gone"
    )
    user.run(
        "sql", "told.db", "delete from a where id = 2; insert into a values (4, 'd', 0); insert into c values ('c')"
    )
    assert user.run("sql", "--diff", "told.db@good one").splitlines() == [
        "a: column y is new",
        "a: 1 added, 1 removed, 1 changed",
        "  - id=2, x='b'",
        "  + id=4, x='d', y=0",
        "  ~ id=1: x 0.5 → NULL",
        "c: 1 added",
        "  + x='c'",
        "gone: 1 removed",
        "  - x=1",
    ]
    changes = [json.loads(line) for line in user.run("sql", "--diff", "--json", "told.db@good one").splitlines()]
    assert changes[0] == {"table": "a", "change": "columns", "before": {}, "after": {"y": ""}}
    assert changes[3] == {
        "table": "a",
        "change": "changed",
        "key": {"id": 1},
        "before": {"x": 0.5},
        "after": {"x": None},
    }
    user.run(
        "sql", "told.db", "alter table c rename x to z; alter table c add column w int; alter table a drop column x"
    )
    shown = user.run("sql", "--diff", "told.db@good one").splitlines()
    assert shown[0] == "a: column x is gone; column y is new"
    assert shown[4:6] == ["c: column x is gone; columns z, w are new", "c: 1 added"]
    assert "readonly" in user.run("sql", "told.db@good one", "delete from a", code=1)
    assert "no space 'none'" in user.run("sql", "none", "select 1", code=1)
    assert "syntax error" in user.run("sql", "told.db", "selec 1", code=1)
    user.run("sql", "--diff", "told.db", code=2)
    shell = user.start("sql", "told.db@good one", stdin=subprocess.PIPE)
    assert shell.communicate(b"select count(*) from a;\n.tables\n")[0].split() == [b"3", b"a", b"c", b"gone"]
    assert "INSERT INTO a VALUES(3,X'00FF');" in user.run("sql", "told.db@good one", ".dump a").splitlines()
    migration = user.start("sql", "told.db", "--json", stdin=subprocess.PIPE)
    told = migration.communicate(
        b"insert into c(z) values (1);\nbegin;\ninsert into c(z) values (2);\ninsert into d values (3)"
    )
    assert migration.returncode == 1
    assert json.loads(told[0])["error"]["detail"] == (
        "line 4: no such table: d; what was run up to line 1 is committed"
    )
    assert user.run("sql", "--csv", "told.db", "select z from c") == "z\nc\n1\n"
    db.close()
