"""Changes that are older than a day are retained in spare space, and never at the expense of other history."""

from functools import partial

import pytest

from lastgood_server.node.archive.retention_tiers import DAY_MS, DEFAULT_DETAIL_RETENTION_MS
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from tests.tiers import slow_after
from tests.unit.cluster.archive.members import (
    COMPLETE,
    DAY_S,
    ROOMS,
    WORLD,
    assert_has_each_minute,
    assert_has_everything,
)


@pytest.fixture
def cluster_of(cluster_of):
    return partial(cluster_of, changes_ms=DEFAULT_DETAIL_RETENTION_MS)


def retention_of(member):
    """Returns for how many whole days the member has every change, and why not for longer."""
    changes = member.archivist.retention_by_resolution()[0]
    return changes.seconds // DAY_S, changes.reason


async def rewrite_room(members, saves):
    for _ in range(saves):
        members.change(Tx("room", [(0, members.rng.randbytes(100_000))]))
        await members.wait(3)
    await members.wait(60)


@pytest.mark.parametrize("days", [7, 2, 40])
async def test_every_change_is_retained_for_the_configured_period(cluster_of, days):
    members = cluster_of(ROOMS | WORLD, count=1, changes_ms=days * DAY_MS)
    (member,) = members.all
    await members.play(6)
    await members.wait(days * DAY_S - 600)
    await assert_has_everything(members, member)
    assert retention_of(member) == (days, None)
    await members.wait(1_200)
    for file in member.archive.files:
        assert file.opened.detail_bytes(members.wall_ms) == 0
    assert retention_of(member) == (days, None)


async def test_extra_detail_is_evicted_before_any_other_history(cluster_of):
    members = cluster_of({"room": 100_000} | WORLD, count=2)
    extended, basic = members.all
    basic.archive.detail_retention_ms = DAY_MS
    for member in members.all:
        member.archivist._bytes_max = 6 << 20
    await members.play(6, seconds=30)
    until_ms = members.wall_ms
    await rewrite_room(members, 35)
    await members.wait(3 * DAY_S)
    assert retention_of(extended) == (7, None)
    await rewrite_room(members, 35)
    assert retention_of(extended) == (3, "no_spare_space")
    assert retention_of(basic) == (1, None)
    assert set(await extended.walk("room", "stale")) >= set(await basic.walk("room", "stale"))
    await assert_has_each_minute(members, extended, until_ms)
    assert extended.archive.losses == 0


async def test_extra_detail_counts_as_free_space_for_an_anchor(cluster_of):
    members = cluster_of({"room": 100_000}, count=1)
    (member,) = members.all
    member.archivist._bytes_max = 8 << 20
    await rewrite_room(members, 40)
    await members.wait(2 * DAY_S)
    members.apply(CreateSpaceOp("world"), Tx("world", [(0, b"w" * 2_000_000)]))
    await members.wait(1)
    ((*_, is_anchored),) = member.archive.samples.opened.newest_samples(0, 9)
    assert is_anchored


async def test_extra_detail_is_evicted_before_the_disk_is_short(cluster_of):
    members = cluster_of(ROOMS, count=1, total_bytes=1 << 30)
    (member,) = members.all
    await members.play(4)
    await members.wait(2 * DAY_S)
    member.disk.free_bytes = 53 << 20  # slightly more than the 5% that the archive leaves free
    await members.wait(1)
    assert retention_of(member) == (2, "no_spare_space")


@pytest.mark.parametrize("connects_late", [False, True])
@pytest.mark.parametrize("thinning_member", slow_after(1, [0, 1]))
async def test_gap_is_filled_from_the_member_with_more_detail(cluster_of, thinning_member, connects_late):
    members = cluster_of(ROOMS | WORLD)
    detailed = members.all[1 - thinning_member]
    new = members.all[2]
    members.all[thinning_member].archive.detail_retention_ms = DAY_MS
    await members.play(6)
    await members.wait(3 * DAY_S)
    await new.replace()
    detailed.is_reachable = not connects_late
    await members.wait(1)
    await new.filler.tick()
    detailed.is_reachable = True
    assert await members.fill() == COMPLETE
    await assert_has_everything(members, new)
    assert retention_of(new) == (7, None)


@pytest.mark.parametrize("jump_days", [8, 400])
async def test_history_that_a_clock_jump_expired_is_not_blamed_on_the_archive_size(cluster_of, jump_days):
    members = cluster_of(ROOMS | WORLD, count=2)
    member, replaced = members.all
    await members.play(4)
    for jump_ms in (jump_days * DAY_MS, -jump_days * DAY_MS):
        member.rig.clock_ahead_ms += jump_ms
        replaced.rig.clock_ahead_ms += jump_ms
        await members.wait(60)
    assert [kept.reason for kept in member.archivist.retention_by_resolution()] == ["clock"] * 3
    await replaced.replace()
    await members.fill()
    assert retention_of(replaced) == (0, "thinned" if jump_days == 8 else "gap")


async def test_retention_grows_after_the_period_is_extended(cluster_of):
    members = cluster_of(ROOMS, count=1, changes_ms=DAY_MS)
    (member,) = members.all
    await members.play(4)
    await members.wait(2 * DAY_S)
    member.archive.detail_retention_ms = 7 * DAY_MS
    assert retention_of(member) == (2, "thinned")
    await members.wait(5 * DAY_S)
    assert retention_of(member) == (7, None)
