"""A state that the archive rebuilds is the state of then, or is refused."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing

import pytest

from lastgood_server.node.archive import worker
from lastgood_server.node.log.commands import Tx
from tests.unit.cluster.storage.archiving import World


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


async def test_a_whole_state_has_the_pages_that_did_not_change(tmp_path):
    world = World(tmp_path, undo_bytes=50_000)
    then_ms, good = await pause_after_a_busy_minute(world)
    assert await world.at("room", then_ms) == good
    world.archivist.stop()


@pytest.mark.parametrize("release", ["this", "0.4.0"])
async def test_a_whole_state_that_lacks_pages_is_not_returned(tmp_path, monkeypatch, release):
    """Rows of 0.4.0 have no checksums. Its deltas are right, so they give the state."""
    whole = worker.whole
    monkeypatch.setattr(
        worker, "whole", lambda state, until_ms: whole(state._replace(leaves={}), until_ms)._replace(checksum=1)
    )
    world = World(tmp_path, undo_bytes=50_000)
    then_ms, good = await pause_after_a_busy_minute(world)
    world.archivist.stop()
    with closing(sqlite3.connect(world.path)) as sql:
        assert sql.execute("SELECT count(*) FROM step WHERE level = 4").fetchone() == (1,)
        if release == "0.4.0":
            sql.execute("ALTER TABLE step DROP COLUMN checksums")
    world.open()
    await world.go_on()
    found = await world.at("room", then_ms)
    assert found == good if release == "0.4.0" else found.code == "outside_window"
    world.archivist.stop()
