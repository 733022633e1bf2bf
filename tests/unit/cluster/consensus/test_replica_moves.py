"""Planned moves of the leadership that overlap."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from lastgood_server.cluster.consensus.replica import Replica


async def test_writes_are_paused_until_the_last_move_is_over() -> None:
    """A stop in the middle of another move: let in again, writes kept the successor from ever having all of the log."""
    replica: Any = Replica.__new__(Replica)
    now_s = [0.0]
    replica._moves, replica._dead = 0, False
    replica.now, replica.config = lambda: now_s[0], SimpleNamespace(heartbeat_s=0.05)
    replica.core = SimpleNamespace(
        role="leader",
        membership=SimpleNamespace(is_majority=lambda others: False, accepting_writes=True),
        proposals=["on its way"],
    )
    first = asyncio.create_task(replica.move_leadership(1.0))
    second = asyncio.create_task(replica.move_leadership(2.0))
    await asyncio.sleep(0)
    now_s[0] = 1.5
    assert not await first
    assert not replica.accepting_writes
    now_s[0] = 2.5
    assert not await second
    assert replica.accepting_writes
