"""SQLite on a space beside the same database in a local file, and a bad migration of 256 MiB that is taken back."""

import asyncio
import sqlite3
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import lastgood.sqlite
from benchmarks.harness import MIB, Report, local_cluster, processor_s
from lastgood_server.tools.local import LocalCluster

ROWS: Final = 196_000  # three a page: 256 MiB
CLIENTS: Final = 1_000
IDLE_CORES: Final = 0.25  # for all nodes together
IDLE_SAMPLE_S: Final = 3
IDLE_WAIT_S_MAX: Final = 120
UPDATE: Final = "update items set price = price + 1 where id = ?"


class Migration(Exception):
    """It went wrong."""


def _fill(path: Path) -> None:
    db = sqlite3.connect(path)
    db.execute("create table items(id integer primary key, price, note)")
    db.executemany("insert into items(price, note) values (?, randomblob(1050))", ((n,) for n in range(ROWS)))
    db.commit()
    db.close()


def _timed(report: Report, name: str, work: Callable[[int], object]) -> None:
    """`work` again and again."""
    measured = []
    for _ in range(report.runs):
        times: list[float] = []
        begun = time.perf_counter()
        while (now := time.perf_counter()) < begun + report.seconds:
            work(len(times))
            times.append(time.perf_counter() - now)
        measured.append((len(times) / (time.perf_counter() - begun), times))
    report.rate(name, measured)


def _four_writers(report: Report, where: str, connect: Callable[[], Any]) -> None:
    """Each transaction reads, waits for nothing but its turn, and none may be lost."""
    db = connect()
    db.execute("update items set price = 0 where id = 1")
    rates = []
    for _ in range(report.runs):
        until = time.perf_counter() + report.seconds

        def write(until: float = until) -> int:
            own, count = connect(), 0
            while time.perf_counter() < until:
                own.execute("begin immediate")
                own.execute(UPDATE, (1,))
                own.execute("commit")
                count += 1
            own.close()
            return count

        with ThreadPoolExecutor(4) as writers:
            rates.append(sum(done.result() for done in [writers.submit(write) for _ in range(4)]) / report.seconds)
    written = db.execute("select price from items where id = 1").fetchall()[0][0]
    assert written == round(sum(rates) * report.seconds), "a transaction was lost"
    report.add(f"{where}_commits_of_four_writers", rates, "/s")
    db.close()


def _measure(report: Report, where: str, connect: Callable[[], Any]) -> None:
    scans, firsts, large = [], [], []
    for _ in range(report.runs):
        db = connect()
        begun = time.perf_counter()
        db.execute("select price from items where id = ?", (ROWS // 2,)).fetchall()
        firsts.append(1000 * (time.perf_counter() - begun))
        begun = time.perf_counter()
        assert db.execute("select count(*), sum(length(note)) from items").fetchall() == [(ROWS, ROWS * 1050)]
        scans.append(time.perf_counter() - begun)
        begun = time.perf_counter()
        db.execute("begin")
        db.execute("create table more(id integer primary key, price, note)")
        db.executemany("insert into more values (?, ?, 'a note')", ((row, row) for row in range(10_000)))
        db.execute("commit")
        large.append(1000 * (time.perf_counter() - begun))
        db.execute("drop table more")
        db.close()
    report.add(f"{where}_scan_of_256_mib", scans, "s")
    report.add(f"{where}_first_point_query", firsts, "ms")
    report.add(f"{where}_commit_of_10000_new_rows", large, "ms")
    _four_writers(report, where, connect)
    db = connect()

    def commit(rows: int, number: int) -> None:
        db.execute("begin")
        for row in range(rows):
            db.execute(UPDATE, (1 + (number * 7919 + row) % ROWS,))
        db.execute("commit")

    def query(number: int) -> None:
        db.execute("select price from items where id = ?", (1 + number % 1000,)).fetchall()

    _timed(report, f"{where}_statement_by_itself", lambda number: db.execute(UPDATE, (1 + number * 7919 % ROWS,)))
    _timed(report, f"{where}_commit_of_1_row", lambda number: commit(1, number))
    _timed(report, f"{where}_commit_of_100_rows", lambda number: commit(100, number))
    _timed(report, f"{where}_point_query", query)
    db.execute("begin")
    _timed(report, f"{where}_point_query_within_a_transaction", query)
    db.execute("commit")
    db.close()


async def _take_back(report: Report, endpoints: list[str], db: lastgood.sqlite.Connection) -> None:
    """While clients are connected."""
    clients = [await lastgood.connect(endpoints).open() for _ in range(CLIENTS)]
    for client in clients:
        await client.space_info("shop.db")
    times = []

    def migrate() -> float:
        failed = 0.0
        try:
            with db.space.guard("migration-42", deadline_s=600):
                db.execute("alter table items add column stock default 0")
                for start in range(0, ROWS, ROWS // 8):
                    db.execute("update items set price = -1 where id between ? and ?", (start, start + ROWS // 8))
                failed = time.perf_counter()
                raise Migration
        except Migration:
            return time.perf_counter() - failed

    for _ in range(report.runs):
        times.append(await asyncio.to_thread(migrate))
        assert await asyncio.to_thread(lambda: db.execute("select min(price) from items where id < 99").get) >= 0
    report.add(f"migration_taken_back_with_{CLIENTS}_clients", [1000 * each for each in times], "ms")
    for client in clients:
        await client.close()


def _wait_until_idle(report: Report, cluster: LocalCluster) -> None:
    """Lets the nodes archive the migrations, which have rewritten the whole database several times."""
    for waited_s in range(0, IDLE_WAIT_S_MAX, IDLE_SAMPLE_S):
        before_s = sum(map(processor_s, cluster.nodes))
        time.sleep(IDLE_SAMPLE_S)
        if sum(map(processor_s, cluster.nodes)) - before_s < IDLE_CORES * IDLE_SAMPLE_S:
            report.note(f"the nodes were idle after {waited_s} s")
            return
    report.note(f"the nodes are still busy after {IDLE_WAIT_S_MAX} s")


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with tempfile.TemporaryDirectory(dir=folder) as scratch, local_cluster(folder) as cluster:
        path = Path(scratch) / "shop.db"
        _fill(path)
        report.note(f"a database of {path.stat().st_size / MIB:.0f} MiB")
        with lastgood.sync.connect(cluster.endpoints) as store:
            store.space("shop.db", create=True).import_file(path)
            db = lastgood.sqlite.connect(store, "shop.db")
            asyncio.run(_take_back(report, cluster.endpoints, db))
            db.close()
            _wait_until_idle(report, cluster)
            _measure(report, "space", lambda: lastgood.sqlite.connect(store, "shop.db", timeout=60))
            db = lastgood.sqlite.connect(store, "shop.db", max_age_s=0.05)

            def query(number: int) -> None:
                db.execute("select price from items where id = ?", (1 + number % 1000,)).fetchall()

            _timed(report, "space_point_query_within_max_age", query)
            db.close()

        def local() -> sqlite3.Connection:
            made = sqlite3.connect(path, isolation_level=None, timeout=60)
            made.execute("pragma synchronous = full")
            made.execute("pragma cache_size = -65536")
            return made

        _measure(report, "file", local)
