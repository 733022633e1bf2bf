"""With a full undo log and a full archive, a space of any size retains the state before its last change."""

import pytest

from lastgood_server.chaos.sim import disk
from lastgood_server.node.log.commands import Tx
from lastgood_server.node.log.limits import StateLimits
from tests.tiers import slow_except

SIZES = [1_000, 20_000, 380_000, 400_000, 1_100_000, 2_000_000, 4_000_000, 5_000_000, 16_000_000]
ROOMS = {f"room-{number}": 40_000 for number in range(16)}


def save_rooms(members):
    for name, size in ROOMS.items():
        members.change(Tx(name, [(0, members.rng.randbytes(size))]))


def overwrite_world(members, size):
    """The content is compressible, because the archive is smaller than the largest world."""
    members.change(Tx("world", [(0, members.rng.randbytes(8) * (size // 8))]))


@pytest.mark.parametrize("activity", slow_except(["idle", "restarted"], ["idle", "restarted", "busy"]))
@pytest.mark.parametrize("size", slow_except([1_100_000], SIZES))
async def test_state_before_the_last_change_is_readable_whenever_small_rooms_are(
    cluster_of, monkeypatch, size, activity
):
    monkeypatch.setattr(disk, "MAP_BYTES_MAX", 256 << 20)
    limits = StateLimits(undo_bytes_total=512 << 10)
    members = cluster_of(ROOMS | {"world": 8}, count=1, limits=limits, undo_bytes=1 << 30)
    (member,) = members.all
    member.archivist._bytes_max = 12 << 20
    while member.archivist.retention_by_resolution()[0].reason != "archive_full":
        save_rooms(members)
        await members.wait(2)

    for _ in range(2):
        overwrite_world(members, size)
        await members.wait(0)
        for turn in range(4):
            if activity == "busy":
                members.change(Tx("world", [(turn, members.rng.randbytes(100))]))
                await members.wait(0)
            members.change(Tx("room-0", [(0, members.rng.randbytes(100))]))
            await members.wait(5 if activity == "busy" else 200)
    if activity == "restarted":
        await member.stop()
        member.open()
        member.archivist._bytes_max = 12 << 20
        with monkeypatch.context() as patch:
            patch.setattr(type(member.rig.machine), "wall_ms", 0)  # no entry has been applied since the start
            await member.go_on(1)
    before_ms = members.wall_ms - 1_000

    overwrite_world(members, size)
    compared = 0
    for _ in range(8):
        save_rooms(members)
        await members.wait(10)
        if all([await member.has(name, before_ms) for name in ("room-0", "room-15")]):
            member.archivist.clear_cache()
            assert await member.has("world", before_ms)
            compared += 1
    world = member.rig.machine.space("world")
    assert compared >= 3 and (world.undo_from_lvc == world.lvc or size <= 20_000)
