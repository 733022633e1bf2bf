"""A state that is rebuilt from samples is either correct or refused, and a gap loses only its own moments."""

import json
import random
import sqlite3
from contextlib import closing

import pytest

from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.node.archive import deltas, sampling
from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import NO_DIFFERENCES, Delta
from lastgood_server.node.archive.store import SampleStore
from lastgood_server.node.log.commands import Tx
from lastgood_server.node.tables.log_clock import format_wall_time
from tests.unit.cluster.archive.archiving import HOUR_MS, World

pytestmark = pytest.mark.usefixtures("small_samples")


async def pause_after_a_busy_minute(world: World) -> tuple[int, bytes]:
    """Returns a time in the pause and the state of then. The archive has it as a whole state, the undo log does not."""
    rng = random.Random(1)
    world.create("room", "other")
    await world.go_on()
    for _ in range(13):
        world.write("room", 0, good := rng.randbytes(16_384))
        await world.go_on()
    for _ in range(4):
        await world.go_on(200)
        world.write("other", 0, rng.randbytes(8))
    then_ms = world.wall_ms - 5_000
    world.write("room", 100, b"one small write")
    await world.go_on()
    world.change("room", *(Tx("room", [(0, rng.randbytes(30_000))]) for _ in range(4)))
    await world.go_on()
    return then_ms, good


async def test_complete_state_includes_unchanged_pages(tmp_path):
    world = World(tmp_path, undo_bytes=50_000)
    then_ms, good = await pause_after_a_busy_minute(world)
    assert await world.at("room", then_ms) == good
    world.archivist.stop()


@pytest.mark.parametrize("release", ["this", "0.4.0"])
async def test_complete_state_with_missing_pages_is_not_returned(tmp_path, monkeypatch, release):
    """Rows of 0.4.0 have no checksums. Its deltas are right, so they give the state."""
    add_complete_state = SampleStore.add_complete_state

    def add_without_pages(store: SampleStore, uid: int, whole: Delta, before_ms: int) -> None:
        add_complete_state(store, uid, whole._replace(differences=NO_DIFFERENCES), before_ms)

    monkeypatch.setattr(SampleStore, "add_complete_state", add_without_pages)
    world = World(tmp_path, undo_bytes=50_000)
    then_ms, good = await pause_after_a_busy_minute(world)
    world.archivist.stop()
    with closing(sqlite3.connect(world.path)) as sql:
        assert sql.execute("SELECT count(*) FROM step WHERE level = 4").fetchone() == (1,)
        if release == "0.4.0":
            sql.execute("ALTER TABLE step DROP COLUMN checksums")
    (tmp_path / "changes.sqlite").unlink()
    world.open()
    await world.go_on()
    found = await world.at("room", then_ms)
    assert found == good if release == "0.4.0" else found.code == "outside_window" and world.archive.losses
    world.archivist.stop()


async def test_emptied_large_space_keeps_its_daily_states(tmp_path, monkeypatch):
    """More pages differ than fit into memory, and the space is too large for an anchor."""
    monkeypatch.setattr(deltas, "PAGES_MAX", 64)
    monkeypatch.setattr(sampling, "ANCHOR_BYTES_MAX", 0)
    world = World(tmp_path)
    world.create("world", "other")
    for leaf in range(6):
        world.write("world", leaf << 20, bytes([leaf + 1]) * 150_000)
    days = []
    for day in range(3):
        world.write("world", 0, b"day %d" % day)
        await world.go_on()
        days.append(world.wall_ms + HOUR_MS)
        await world.go_on(86_400)
    world.archivist.stop()
    world.open()
    for _ in range(2):  # it rests, which must not make the archive forget its state
        await world.go_on(600)
        world.write("other", 0, b"goes on")
    world.change("world", Tx("world", [], size=0), Tx("world", [(0, b"empty")]))
    await world.go_on()
    assert all([await world.check("world", at_ms) for at_ms in days]) and not world.archive.losses
    world.archivist.stop()


async def test_large_delta_is_stored_in_pieces_and_survives_gap(tmp_path, monkeypatch):
    monkeypatch.setattr(deltas, "PAGES_MAX", 512)
    monkeypatch.setattr(deltas, "PIECES_PER_PAGE_LIMIT", 8)
    world, rng, times = World(tmp_path), random.Random(1), []
    world.create("world")
    for _ in range(2):
        world.change("world", *(Tx("world", [(at << 20, rng.randbytes(1 << 20))]) for at in range(3)))
        await world.go_on(10)
        times.append(world.wall_ms - 5_000)
    assert await world.check("world", times[0])
    world.kill()
    world.write("world", 0, b"missed")
    world.miss()
    world.open()
    await world.go_on(10)
    assert all([await world.check("world", at_ms) for at_ms in times])
    world.archivist.stop()
    with closing(sqlite3.connect(world.path)) as sql:
        assert 256 << 10 < sql.execute("SELECT max(length(body)) FROM piece").fetchone()[0] < 320 << 10


@pytest.mark.parametrize("written", [1, 6, 12])
async def test_crash_while_writing_large_delta_leaves_no_pieces(tmp_path, monkeypatch, written):
    monkeypatch.setattr(deltas, "PAGES_MAX", 512)
    monkeypatch.setattr(deltas, "PIECES_PER_PAGE_LIMIT", 8)
    world, rng, times, crashed = World(tmp_path, undo_bytes=50_000), random.Random(1), [], []

    async def change() -> None:
        world.change("world", *(Tx("world", [(at << 20, rng.randbytes(1 << 20))]) for at in range(3)))
        await world.go_on(10)
        times.append(world.wall_ms - 5_000)

    def pieces(store: SampleStore) -> int:
        return store.execute("SELECT count(*) FROM piece").fetchone()[0]

    def commit(store: SampleStore) -> None:
        Database.commit(store)
        if pieces(store) == before + written and not crashed:
            crashed.append(world.files())

    world.create("world")
    await change()
    before = pieces(world.archive.samples.opened)
    monkeypatch.setattr(SampleStore, "commit", commit)
    await change()
    world.kill(*crashed)
    with closing(SampleStore(sqlite3.connect(world.path))) as store:
        assert pieces(store) == before
    world.open()
    await world.go_on(10)
    await change()
    assert all([await world.check("world", at_ms) for at_ms in times]) and not world.archive.losses
    world.archivist.stop()


@pytest.mark.parametrize("size", [10, 5_000])
async def test_long_gap_is_reported_and_limits_only_finer_resolutions(tmp_path, capfd, size):
    world, metrics = World(tmp_path), Metrics()
    world.create("room")
    start_ms = world.wall_ms
    for turn in range(40):
        if turn == 30:
            world.archivist.stop()
        world.write("room", 0, (b"turn %d" % turn).ljust(size))
        if turn == 33:
            world.miss()
            world.open()
        if 30 <= turn < 33:
            world.rig.now_ms += 600_000
        else:
            await world.go_on()
            await world.go_on(600)
    _, second, minute, hour, day = await world.archivist.retained_since("room")
    assert 0 <= minute - world.was["room"][34][0] <= 1_000 and second == minute and hour == day < start_ms + HOUR_MS
    assert await world.at("room", world.was["room"][30][0] + 500) == b"turn 29".ljust(size), "the last before the gap"
    assert [kept.seconds for kept in world.archivist.retention_by_resolution()] == [
        (world.rig.machine.wall_ms - second) // 1_000
    ] * 3
    await world.give_up_gaps()
    world.archivist.update_metrics(metrics)
    assert metrics.counters["archive_losses"]
    *_, event = [json.loads(line) for line in capfd.readouterr().err.splitlines() if "archive.history_lost" in line]
    assert (event["reason"], event["space"], event["until"]) == ("gap", "room", format_wall_time(second))
    world.archivist.stop()


async def test_ended_chain_is_retained_until_its_last_day_expires(tmp_path):
    world = World(tmp_path)
    world.create("room")
    start_ms = world.wall_ms

    async def play(turns: int) -> None:
        for _ in range(turns):
            for _ in range(2):
                world.write("room", 0, (b"%d" % world.wall_ms).ljust(5_000))
                await world.go_on()
            await world.go_on(40 * 86_400)

    await play(6)
    world.archivist.stop()
    for _ in range(3):
        world.write("room", 0, b"missed")
    world.miss()
    world.open()
    await play(6)
    assert await world.check("room", start_ms + 170 * 24 * HOUR_MS)
    await play(12)
    assert not await world.check("room", start_ms + 170 * 24 * HOUR_MS)
    world.archivist.stop()
    with closing(sqlite3.connect(world.path)) as sql:
        assert sql.execute("SELECT count(*) FROM head").fetchone() == (1,)
        counted = "SELECT bytes - (SELECT sum(length(body) + 64) FROM step) FROM space"
        assert sql.execute(counted).fetchone() == (0,)
        assert sql.execute("SELECT sum(bytes) - (SELECT bytes FROM space) FROM share").fetchone() == (0,)


async def test_archive_of_older_release_gets_anchors(tmp_path):
    world = World(tmp_path)
    world.create("room", "other")
    for turn in range(5):
        world.write("room", 0, (b"turn %d" % turn).ljust(5_000))
        await world.go_on()
    then_ms = world.wall_ms - 3_000
    world.archivist.stop()
    with closing(sqlite3.connect(world.path)) as sql:
        sql.executescript("DELETE FROM step WHERE level = 9; ALTER TABLE step DROP COLUMN checksums; DROP TABLE head")
    (tmp_path / "changes.sqlite").unlink()
    world.open()
    for _ in range(2):
        await world.go_on()
    world.kill()
    for _ in range(3):
        world.write("room", 0, b"missed")
    world.miss()
    world.open()
    await world.go_on()
    assert await world.at("room", then_ms) == b"turn 2".ljust(5_000)
    world.archivist.stop()
