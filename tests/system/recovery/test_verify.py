"""`lastgood verify` on data directories that are intact, in use or damaged."""

import json
import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import lastgood
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.system.users import metric
from tests.waiting import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def stopped(started) -> LocalCluster:
    """One node that ran, took 40 pages of random bytes and a snapshot, and was stopped."""
    made = started(settings={"checkpoint_interval_ms": 100})
    assert verify(made.node("n1").data).exit_code == 1  # in use
    with lastgood.sync.connect(made.endpoints) as store:
        room = store.space("room", create=True)
        room.write(0, os.urandom(40 * 4096))
        index = room.snapshot().index
    until(lambda: metric(made.endpoints[0], "checkpoint_index") >= index)
    made.stop()
    return made


def verify(folder: object, *args: str) -> Result:
    return CliRunner().invoke(cli, ["verify", str(folder), *args])


def flip(path: Path, offset: int) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def test_verify_detects_a_corrupt_page_and_a_corrupt_journal(stopped: LocalCluster, tmp_path: Path) -> None:
    whole = verify(stopped.folder, "--json")
    assert whole.exit_code == 0
    (report,) = json.loads(whole.stdout)["nodes"]
    assert (report["whole"], report["spaces"], report["snapshots"], report["pages"]) == (True, 1, 1, 40)
    assert "no corruption" in verify(stopped.node("n1").data).stdout

    data = Path(stopped.node("n1").data)
    flip(data / "heap" / "pages-4096", 10 * 4096 + 7)  # slot 10
    rotten = verify(data, "--json")
    assert rotten.exit_code == 1
    (damage,) = json.loads(rotten.stdout)["nodes"][0]["damages"]
    assert damage["path"].endswith("heap/pages-4096") and damage["offset"] == 10 * 4096
    assert "DAMAGED" in verify(data).stdout
    flip(data / "heap" / "pages-4096", 10 * 4096 + 7)
    assert verify(data).exit_code == 0

    (segment,) = (path for path in (data / "journal").iterdir() if path.suffix == ".seg")
    flip(segment, 200)
    damaged = verify(data, "--json")
    assert damaged.exit_code == 1
    assert str(segment) in damaged.stdout


def test_directory_without_node_data_is_a_usage_error(tmp_path: Path) -> None:
    done = verify(tmp_path)
    assert done.exit_code == 2
    assert "neither" in done.stderr


@pytest.mark.slow
def test_archive_is_verified_without_being_modified(started) -> None:
    cluster = started()
    with lastgood.sync.connect(cluster.endpoints) as store:
        world = store.space("world", create=True)
        for _ in range(4):
            world.write(0, os.urandom(500_000))
            time.sleep(1.1)  # large states are sampled once per second
    cluster.stop()
    data = Path(cluster.node("n1").data)

    def damaged_files() -> set[str]:
        before = {path: path.read_bytes() for path in data.glob("*.sqlite*")}
        result = verify(data, "--json")
        assert {path: path.read_bytes() for path in data.glob("*.sqlite*")} == before
        names = {Path(damage["path"]).name for damage in json.loads(result.stdout)["nodes"][0]["damages"]}
        assert result.exit_code == bool(names)
        return names

    assert not damaged_files()
    for name, statement in (
        ("changes.sqlite", "UPDATE block SET images = substr(images, 1, length(images) - 1)"),
        ("changes.sqlite", "UPDATE run SET first_ms = first_ms + 1"),
        ("changes.sqlite", "DELETE FROM block"),
        ("archive.sqlite", "UPDATE step SET body = x'00'"),
        ("archive.sqlite", "PRAGMA user_version = 99"),
    ):
        path, log = data / name, data / f"{name}-wal"
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            intact = path.read_bytes()
            assert connection.execute(statement).rowcount
            logged = log.read_bytes()
        assert damaged_files() == {name}
        path.write_bytes(intact)
        log.write_bytes(logged)  # as after a crash
        assert damaged_files() == {name}
        log.unlink()
        assert not damaged_files()
    flip(data / "changes.sqlite", 0)
    os.truncate(data / "archive.sqlite", 8192)
    assert damaged_files() == {"changes.sqlite", "archive.sqlite"}
