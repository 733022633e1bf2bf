"""Load from clients and operators during other faults: floods that force an install, and handovers of the
leadership."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from lastgood_server.chaos.drill import ArenaDrill, NobodyLeads
from lastgood_server.chaos.faults.base import Fault, Undo
from lastgood_server.chaos.faults.partitions import CUTS, isolate

FLOOD_BYTES: Final = 6 << 20  # several journals of the nemesis
FLOOD_S_MAX: Final = 8.0
MOVES: Final = 4


async def lag(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Isolates a node until the log that it needs is compacted. The next fault then hits an install's receiver or
    sender."""
    heal = await isolate(arena, victims)
    with suppress(NobodyLeads, TimeoutError):  # the other fault may have taken the majority
        await asyncio.wait_for(arena.fill(FLOOD_BYTES), FLOOD_S_MAX)
    await heal()
    return _nothing


async def move(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Leadership is asked to move, again and again."""
    told = 0
    for _ in range(MOVES):
        told += await arena.move_leader(arena.rng.choice(arena.ids))
        await asyncio.sleep(arena.rng.uniform(0.1, 0.8))
    arena.moves += told
    return _nothing


async def _nothing() -> None:
    """Ends a fault that needs no undo."""


FAULTS: Final = (
    Fault("lag", "isolates a node until it needs a snapshot transfer", "cut", "one", CUTS, lag, (1.0, 3.0)),
    Fault("move-leader", "transfers leadership", "load", "all", frozenset({"namespaces"}), move, (0.0, 1.0)),
)
