"""Imports and exports of SQLite databases that are in use, or that a killed program left behind."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

import lastgood
from tests.unit.sdk.fake_cluster import FakeCluster

ROWS = 2000


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """Prices of 3."""
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        db.execute("create table items(id integer primary key, price, note)")
        db.executemany("insert into items values (?, 3, ?)", [(at, "x" * 100) for at in range(ROWS)])
        db.commit()
    return tmp_path / "shop.db"


async def prices(room: lastgood.Space, tmp_path: Path) -> dict[int, int]:
    """How many items have which price, in the space."""
    (tmp_path / "seen").write_bytes(await room.read())
    with closing(sqlite3.connect(tmp_path / "seen")) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        return dict(db.execute("select price, count(*) from items group by price"))


async def test_import_includes_commits_in_the_write_ahead_log(room: lastgood.Space, shop: Path, tmp_path: Path) -> None:
    with closing(sqlite3.connect(shop)) as db:
        db.execute("pragma journal_mode = wal")
        db.execute("update items set price = 4")
        db.commit()
        db.execute("update items set price = 5")  # not committed
        await room.import_file(shop)
    assert await prices(room, tmp_path) == {4: ROWS}


def killed_in_a_transaction(shop: Path, left: Path) -> None:
    """Half of a transaction is in the file `left`, and the way back in its journal."""
    with closing(sqlite3.connect(shop)) as db:
        db.execute("pragma cache_size = 5")
        db.execute("update items set price = -1")
        shutil.copy(shop, left)
        shutil.copy(f"{shop}-journal", f"{left}-journal")


async def test_import_excludes_an_interrupted_transaction(room: lastgood.Space, shop: Path, tmp_path: Path) -> None:
    killed_in_a_transaction(shop, tmp_path / "left.db")
    await room.import_file(tmp_path / "left.db")
    assert await prices(room, tmp_path) == {3: ROWS}


async def test_commit_during_import_yields_a_consistent_copy(room: lastgood.Space, shop: Path, tmp_path: Path) -> None:
    with closing(sqlite3.connect(shop)) as db:

        def write(done: int, total: int) -> None:
            db.execute("update items set price = price + 1")
            db.commit()

        await room.import_file(shop, progress=write)
    assert await prices(room, tmp_path) == {4: ROWS}


async def test_import_of_a_changing_file_fails_without_effect(room: lastgood.Space, tmp_path: Path) -> None:
    await room.write(0, b"before")
    (tmp_path / "f").write_bytes(b"1")
    with pytest.raises(lastgood.ImportFailed, match="was modified while it was being read"):
        await room.import_file(tmp_path / "f", progress=lambda *_: (tmp_path / "f").write_bytes(b"22") and None)
    assert await room.read() == b"before"


async def test_import_of_a_locked_database_fails(room: lastgood.Space, shop: Path) -> None:
    with closing(sqlite3.connect(shop, isolation_level=None)) as db:
        db.execute("pragma cache_size = 5")
        db.execute("begin exclusive")
        db.execute("update items set price = 4")
        with pytest.raises(lastgood.ImportFailed, match="database is locked"):
            await room.import_file(shop)


async def test_import_replaces_the_content_atomically(
    room: lastgood.Space, cluster: FakeCluster, tmp_path: Path
) -> None:
    """This holds during an open update too, and the hidden space is removed."""
    seen = set()

    def look(done: int, total: int) -> None:
        seen.add(cluster.spaces["room"].content)

    old = b""
    for byte in (b"a", b"b"):
        (tmp_path / "f").write_bytes(byte * (3 << 20))
        await room.import_file(tmp_path / "f", progress=look)
        assert seen == {old} and await room.read() == byte * (3 << 20)
        old = byte * (3 << 20)
        seen.clear()
        if byte == b"a":
            await room.store.updates.open(["room"], label="v2", deadline_s=60)
    assert list(cluster.spaces) == ["room"]


@pytest.mark.parametrize("left", ["wal", "journal", "wal without a database"])
async def test_old_log_or_journal_does_not_affect_an_exported_database(
    room: lastgood.Space, shop: Path, tmp_path: Path, left: str
) -> None:
    await room.import_file(shop)
    target = tmp_path / "target.db"
    if left == "journal":
        killed_in_a_transaction(shop, target)
    else:
        with closing(sqlite3.connect(shop)) as db:
            db.execute("pragma journal_mode = wal")
            db.execute("update items set price = -1")
            db.commit()
            shutil.copy(shop, target)
            shutil.copy(f"{shop}-wal", f"{target}-wal")
        if left != "wal":
            os.unlink(target)
    await room.export_file(target)
    with closing(sqlite3.connect(target)) as db:
        assert db.execute("select price, count(*) from items").fetchall() == [(3, ROWS)]


LIBRARIES = {"sqlite3": sqlite3.connect, "apsw": apsw.Connection}  # each has a copy of SQLite


def is_locked(path: Path) -> bool:
    """As another process sees it."""
    script = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('begin immediate')"
    done = subprocess.run([sys.executable, "-c", script, path], capture_output=True, text=True, check=False)
    assert not done.returncode or "is locked" in done.stderr
    return done.returncode != 0


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("mode", ["delete", "wal"])
@pytest.mark.parametrize("link", [None, os.symlink, os.link])
async def test_import_and_export_preserve_the_programs_locks(
    room: lastgood.Space, shop: Path, tmp_path: Path, library: str, mode: str, link: Any
) -> None:
    """Closing a file drops them all, whoever opened it. Others wrote into the middle of its commits."""
    name = shop if link is None else tmp_path / "linked.db"
    if link is not None:
        link(shop, name)
    with closing(LIBRARIES[library](str(shop))) as db:
        db.execute(f"pragma journal_mode = {mode}").fetchall()
        db.execute("begin immediate")
        db.execute("update items set price = 4 where id = 1")
        if link is os.link and mode == "wal":
            with pytest.raises(OSError, match="open under another name"):
                await room.import_file(name)
        else:
            await room.import_file(name)
            assert await prices(room, tmp_path) == {3: ROWS}
        with pytest.raises(OSError, match="a program has "):
            await room.export_file(name)
        assert is_locked(shop)
        db.execute("commit")
    with closing(sqlite3.connect(shop)) as db:
        assert db.execute("select sum(price) from items").fetchone() == (3 * ROWS + 1,)


async def test_import_of_an_unreadable_path_raises_os_error(room: lastgood.Space, tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match=r"none\.db"):
        await room.import_file(tmp_path / "none.db")
    with pytest.raises(IsADirectoryError):
        await room.import_file(tmp_path)
    os.symlink(tmp_path / "loop", tmp_path / "loop")
    with pytest.raises(OSError, match="Too many levels"):
        await room.import_file(tmp_path / "loop")
    (tmp_path / "empty").touch()
    assert (await room.import_file(tmp_path / "empty")).bytes == 0


@pytest.mark.parametrize("there", [False, True])
async def test_export_of_a_plain_file_keeps_files_named_like_journals(
    room: lastgood.Space, tmp_path: Path, there: bool
) -> None:
    await room.write(0, b"gold=17")
    target, journal = tmp_path / "game", tmp_path / "game-journal"
    journal.write_text("day 1")
    if there:
        target.write_text("gold=16")
    await room.export_file(target)
    assert (target.read_text(), journal.read_text()) == ("gold=17", "day 1")
