"""The simulated SQLite database persists the same data as a real file."""

import sqlite3

import pytest

from lastgood_server.chaos.sim.cluster.sqlite import SimConnection
from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.archive.database import Database

TABLES = "CREATE TABLE space(uid INTEGER PRIMARY KEY, body BLOB);"


def add(file: Database, uid: int, nbytes: int = 0) -> None:
    file.execute("INSERT INTO space VALUES(?, zeroblob(?))", (uid, nbytes))


@pytest.mark.parametrize("kind", ["real", "killed", "power cut"])
def test_only_committed_rows_survive_and_free_pages_are_released(tmp_path, kind):
    disk = SimDisk()
    for life in range(1, 4):
        connection = sqlite3.connect(tmp_path / "file") if kind == "real" else SimConnection(disk, "/file")
        file = Database(connection, TABLES, 1)
        file.execute("PRAGMA synchronous=FULL")
        assert file.uids(0, 10) == [*range(1, life)]
        add(file, 9, 100_000)
        file.commit()
        file.execute("DELETE FROM space WHERE uid = 9")
        file.release_free_pages()
        assert file.sizes()[1] < 20_000 and disk.used_bytes() < 20_000
        add(file, life)
        file.commit()
        add(file, 8)
        connection.close()
        if kind == "power cut":
            disk.restart(keep=0.0)


def test_commit_fails_on_a_full_disk():
    file = Database(SimConnection(SimDisk(capacity_bytes=50_000), "/file"), TABLES, 1)
    add(file, 1, 100_000)
    with pytest.raises(sqlite3.OperationalError, match="No space"):
        file.commit()
