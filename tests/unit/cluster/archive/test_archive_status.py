"""The status reports since when every change is retained, what to expect, and whether the archive still advances."""

import pytest

from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.archive.recorder import STALL_S
from lastgood_server.node.archive.retention_tiers import DEFAULT_DETAIL_RETENTION_MS
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.log.commands import Tx
from tests.tiers import slow_after
from tests.unit.cluster.archive.members import DAY_S, ROOMS

CAPACITY_BYTES = 8 << 20


def gauges_of(member):
    member.archivist.update_metrics(member.metrics)
    return member.metrics.gauges


async def write_minutes(members, name, minutes):
    """Overwrites 400 kB of incompressible data per minute."""
    for _ in range(minutes * 4):
        members.change(Tx(name, [(0, members.rng.randbytes(100_000))]))
        await members.wait(15)


async def test_estimate_needs_a_measurement_and_is_limited_by_the_setting(cluster_of):
    members = cluster_of(ROOMS, count=1, changes_ms=DEFAULT_DETAIL_RETENTION_MS)
    (member,) = members.all
    await members.wait(1)
    assert member.archivist.status().expected_changes_s is None
    await members.play(3, seconds=60)
    assert member.archivist.status().expected_changes_s == 7 * DAY_S


@pytest.mark.parametrize("size", slow_after(1, [100_000, 400_000]))
async def test_estimate_predicts_the_retention_of_the_full_archive(cluster_of, size):
    members = cluster_of({"room": size}, count=1, changes_ms=DEFAULT_DETAIL_RETENTION_MS)
    (member,) = members.all
    member.archivist._bytes_max = CAPACITY_BYTES
    await write_minutes(members, "room", 5)
    early = member.archivist.status()
    assert 0.2 < early.used_bytes / early.capacity_bytes < 0.9
    await write_minutes(members, "room", 40)
    _, each_second, _ = member.archivist.retention_by_resolution()
    assert each_second.reason == "archive_full"
    late = member.archivist.status()
    for status in (early, late):
        assert each_second.seconds / 4 < status.expected_changes_s < each_second.seconds * 2
    gauges = gauges_of(member)
    assert rfc3339(round(gauges["archive_changes_since_seconds"] * 1000)) == late.changes_since > early.changes_since
    assert gauges["archive_changes_expected_seconds"] == late.expected_changes_s
    assert gauges["archive_used_ratio"] > 0.9


async def test_failing_period_is_reported_until_one_succeeds(cluster_of, monkeypatch):
    members = cluster_of(ROOMS, count=1)
    (member,) = members.all
    await members.play(2)
    members.change(Tx("room", [(0, b"x")]))
    with monkeypatch.context() as patches:
        patches.setattr(ChangesDatabase, "add", lambda *_, **__: 1 // 0)
        with pytest.raises(ZeroDivisionError):
            await members.wait(60)
        await members.wait(1)
    assert member.filler.status().stalled.startswith("ZeroDivisionError")
    assert member.archivist.status().changes_since is None
    assert (gauges_of(member)["archive_stalled"], gauges_of(member)["archive_changes_seconds"]) == (1, 0)
    await members.wait(60)
    assert member.filler.status().stalled is None


async def test_archive_that_hangs_is_reported_but_an_idle_one_is_not(cluster_of):
    members = cluster_of(ROOMS, count=1)
    (member,) = members.all
    member.archivist.thread.now = lambda: member.wall_ms / 1000
    await members.play(2, seconds=60)
    for _ in range(10):
        await member.go_on(60)
    assert member.filler.status().stalled is None
    member.rig.now_ms += (STALL_S + 1) * 1000  # without a tick, as if a task never returned from the archive's thread
    assert member.filler.status().stalled == "nothing has been archived for more than 3 minutes"
