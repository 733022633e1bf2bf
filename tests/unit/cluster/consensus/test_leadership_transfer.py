"""Leadership transfers wait for the leader's disk, and pause writes until the last of them ends."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from lastgood_server.cluster.consensus.replica import Replica


def leader(now_s: list[float]) -> Any:
    """A leader with a proposal on its way, which its own disk has."""
    replica: Any = Replica.__new__(Replica)
    replica._active_hand_overs, replica._failed = 0, False
    replica.now, replica.config = (
        lambda: now_s[0],
        SimpleNamespace(heartbeat_s=0.05, quorum_timeout_s=1.4, election_max_s=0.8),
    )
    replica.core = SimpleNamespace(
        role="leader",
        membership=SimpleNamespace(is_majority=lambda others: False, accepting_writes=True),
        applier=SimpleNamespace(halted_at=0),
        proposals=["on its way"],
        journal=SimpleNamespace(durable_index=7, last_index=7),
    )
    return replica


async def test_transfer_timeout_is_extended_for_a_bounded_time_while_the_disk_syncs() -> None:
    now_s = [0.0]
    replica = leader(now_s)
    replica.core.journal.last_index = 9
    move = asyncio.create_task(replica.move_leadership(1.0))
    for now_s[0] in (0.0, 0.9, 1.8, 2.7):
        await asyncio.sleep(0.02)
        assert not move.done()
    now_s[0] = 3.8
    assert not await move, "a disk that hangs pauses no writes for ever"


async def test_writes_stay_paused_until_the_last_overlapping_transfer_ends() -> None:
    """A stop in the middle of another move: let in again, writes kept the successor from ever having all of the log."""
    now_s = [0.0]
    replica = leader(now_s)
    first = asyncio.create_task(replica.move_leadership(1.0))
    second = asyncio.create_task(replica.move_leadership(2.0))
    await asyncio.sleep(0)
    now_s[0] = 1.5
    assert not await first
    assert not replica.accepting_writes
    now_s[0] = 2.5
    assert not await second
    assert replica.accepting_writes


@pytest.mark.parametrize(("election_max_s", "timeout_s"), [(0.8, 1.0), (4.0, 4.0)])
async def test_default_transfer_timeout_follows_the_election_timeout(election_max_s, timeout_s):
    now_s = [0.0]
    replica = leader(now_s)
    replica.config.election_max_s = election_max_s
    move = asyncio.create_task(replica.move_leadership())
    for now_s[0] in (0.0, timeout_s - 0.1):
        await asyncio.sleep(0.02)
        assert not move.done()
    now_s[0] = timeout_s + 0.1
    assert not await move
