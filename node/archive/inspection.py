"""Passes over the whole archive: the search for gaps and damage, and the deletion of history beyond its maximum age.

Each is a generator whose steps are short, so that reads and periods can run in between on the archive's thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import BrokenDelta
from lastgood_server.node.archive.drafts import Draft, part_of
from lastgood_server.node.archive.file import D, File
from lastgood_server.node.archive.gaps import Gap, Kind
from lastgood_server.node.archive.records import AT_MS
from lastgood_server.node.archive.run import Run, facts_of
from lastgood_server.node.archive.runs import Runs
from lastgood_server.node.archive.sampling import Samples
from lastgood_server.node.archive.store import ANCHOR, Head
from lastgood_server.node.archive.worker import Archive, Loss

KEYS_AT_ONCE: Final = 256


def _keys(file: File[D], table: str, column: str) -> Iterator[int]:
    """Yields the keys of a table in ascending order, up to the one that was the last at the beginning."""
    ((last,),) = file.do(partial(_rows, asked=f"SELECT max({column}) FROM {table}"), [(0,)])
    key, asked = 0, f"SELECT {column} FROM {table} WHERE {column} > ? AND {column} <= ? ORDER BY 1 LIMIT {KEYS_AT_ONCE}"
    while rows := file.do(partial(_rows, asked=asked, values=(key, last)), []):
        for (key,) in rows:
            yield key


def _rows(database: Database, asked: str, values: tuple[int, ...] = ()) -> list[tuple[int]]:
    return database.ask(asked, values).fetchall()


# ------------------------------------------------------------ gaps


def list_old_gaps(archive: Archive) -> Iterator[None]:
    """Lists the gaps that release 0.6.0 has left."""
    opened = archive.changes.opened
    for uid in _keys(archive.changes, "space", "uid"):
        gaps: list[Gap] = archive.changes.do(partial(_holes_of, uid=uid), [])
        archive.changes.do(partial(Runs.lengthen, ends_ms={gap.until_ms for gap in gaps}), None)
        archive.list_gaps(gaps)
        yield None
    if archive.changes.opened is opened:  # otherwise an error has rolled some of them back
        archive.changes.do(lambda runs: runs.gaps.complete(), None)
        archive.changes.do(Database.commit, None)


def _holes_of(runs: Runs, uid: int) -> list[Gap]:
    if (newest := runs.newest(uid)) is None:
        return []
    holes = (hole._replace(until_ms=hole.until_ms or newest.made_ms) for hole in runs.holes(uid, 0, newest.lvc))
    return [hole for hole in holes if not runs.gaps.overlap(Kind.LOST, hole)]


# ------------------------------------------------------------ damage


def check(archive: Archive, report: Callable[[str], None]) -> Iterator[None]:
    """Reads and verifies every row, and reports each damage. Damaged history becomes a gap."""
    passes = [(archive.changes, "block", "id", _check_block), (archive.changes, "space", "uid", _check_rows)]
    for file, table, column, verify in passes:
        yield from _checked(archive, file, _keys(file, table, column), partial(verify, archive), report)
    for table in ("step", "piece"):
        keys = _keys(archive.samples, table, "rowid")
        yield from _checked(archive, archive.samples, keys, partial(_check_deltas, table), report)


def _checked(
    archive: Archive,
    file: File[D],
    keys: Iterator[int],
    verify: Callable[[int, D], None],
    report: Callable[[str], None],
) -> Iterator[None]:
    key: int | None = 0
    while key is not None:
        losses, failures = archive.losses, file.failures
        if (key := next(keys, None)) is not None:
            file.do(partial(verify, key), None)
        if file.failures != failures or (file.opened is None and file.error):
            report(file.error)
            return
        if archive.losses != losses:
            report(f"{file.name}: {archive.last_damage}")
        yield None


def _check_block(archive: Archive, key: int, runs: Runs) -> None:
    if runs.ask("SELECT 1 FROM block WHERE id = ?", (key,)).fetchone():
        runs.checked(key, rereads=True)


def _check_rows(archive: Archive, uid: int, runs: Runs) -> None:
    if damaged := [row[:2] for row in runs.ask("SELECT * FROM run WHERE uid = ?", (uid,)) if not facts_of(row)]:
        runs.with_rows("DELETE FROM run WHERE (uid, lvc) IN (SELECT * FROM (VALUES {}))", damaged)
        runs.gaps.add(_holes_of(runs, uid))
        runs.commit()
        archive.last_damage = f"{len(damaged)} rows of the space with uid {uid} have a wrong checksum"
        archive.lose(Loss("damaged", uid))


def _check_deltas(table: str, key: int, samples: Samples) -> None:
    for row in samples.ask(f"SELECT CAST(body AS BLOB) FROM {table} WHERE rowid = ?", (key,)).fetchall():
        samples.deltas(*row)


# ------------------------------------------------------------ maximum age


def stranded_heads(samples: Samples, before_ms: int, exact_bytes_max: int) -> list[tuple[int, Head]]:
    """Returns the finished chains whose anchor is about to be erased. Their newer states need another anchor first."""
    asked = (
        "SELECT head.* FROM head JOIN space USING(uid) JOIN step ON step.uid = head.uid AND level = ? "
        "AND newer_lvc = anchor WHERE anchor < head.lvc AND step.until_ms < ? AND (head.lvc < space.lvc OR size <= ?)"
    )
    return [(uid, Head(*row)) for uid, *row in samples.ask(asked, (ANCHOR, before_ms, exact_bytes_max))]


def erase(archive: Archive, before_ms: int, exact_bytes_max: int) -> Iterator[None]:
    """Deletes all states that were replaced before that time, and the changes that replaced them."""
    asked = "SELECT DISTINCT block FROM run WHERE first_ms < ?"
    # A period may move runs to another block in the meantime.
    for _ in range(2):
        for (key,) in archive.changes.do(partial(_rows, asked=asked, values=(before_ms,)), []):
            archive.changes.do(partial(_erase_runs, key=key, before_ms=before_ms), None)
            yield None
    for uid in _keys(archive.samples, "space", "uid"):
        archive.of_samples(uid, partial(_erase_samples, uid, before_ms, exact_bytes_max), None)
        yield None
    for file in archive.files:
        file.do(Database.erase_log, None)


def _erase_runs(runs: Runs, key: int, before_ms: int) -> None:
    if not runs.ask("SELECT 1 FROM block WHERE id = ?", (key,)).fetchone():
        return
    block, old, rest = runs.checked(key), list[Run](), list[Draft]()
    for (uid, lvc), number in block.numbers.items():
        if (run := runs.run(uid, "lvc = ? AND block = ? AND first_ms < ?", lvc, key, before_ms)) is None:
            continue
        old.append(run)
        if run.has_heads and run.last_ms >= before_ms:
            draft = Draft.read(run, block, number)
            with suppress(BrokenDelta):
                rest.append(part_of(draft, lvc + int((draft.records.heads[:, AT_MS] >= before_ms).argmax()), run.last))
    runs.remove(old)
    runs.write(rest, spared=False)
    runs.commit()


def _erase_samples(uid: int, before_ms: int, exact_bytes_max: int, samples: Samples) -> None:
    head = samples.head(uid, "lvc = (SELECT lvc FROM space WHERE uid = head.uid)")
    if head is not None and head.size <= exact_bytes_max and head.made_ms < before_ms:
        samples.purge([uid])  # the file of changes has continued from that state
    else:
        samples.erase(uid, before_ms)
