"""Disruptions by clients and operators: write floods that force a snapshot transfer, and leadership transfers."""

import asyncio
from contextlib import suppress
from typing import Final

from lastgood_server.chaos.drill import FaultDrill, NobodyLeads
from lastgood_server.chaos.faults.base import Fault, Undo
from lastgood_server.chaos.faults.partitions import NEEDS_CUTS, isolate

FLOOD_BYTES: Final = 6 << 20  # several times the `journal_bytes_max` of the nemesis scenario
FLOOD_S_MAX: Final = 8.0
LEADERSHIP_TRANSFERS: Final = 4


async def force_snapshot_transfer(drill: FaultDrill, victims: list[str]) -> Undo:
    """Isolates a node until the log entries that it needs have been compacted.

    The next fault then hits the sender or the receiver of a snapshot transfer.
    """
    heal = await isolate(drill, victims)
    with suppress(NobodyLeads, TimeoutError):  # a concurrent fault may have caused a loss of quorum
        await asyncio.wait_for(drill.fill(FLOOD_BYTES), FLOOD_S_MAX)
    await heal()
    return _undo_nothing


async def transfer_leadership(drill: FaultDrill, victims: list[str]) -> Undo:
    """Requests several leadership transfers to random nodes."""
    successes = 0
    for _ in range(LEADERSHIP_TRANSFERS):
        successes += await drill.move_leader(drill.rng.choice(drill.ids))
        await asyncio.sleep(drill.rng.uniform(0.1, 0.8))
    drill.leadership_transfers += successes
    return _undo_nothing


async def _undo_nothing() -> None:
    """Ends a fault that needs no undo."""


FAULTS: Final = (
    Fault(
        "lag",
        "isolates a node until it needs a snapshot transfer",
        kind="cut",
        target="one",
        needs=NEEDS_CUTS,
        start=force_snapshot_transfer,
        duration_s=(1.0, 3.0),
    ),
    Fault(
        "move-leader",
        "transfers leadership",
        kind="load",
        target="all",
        needs=frozenset({"namespaces"}),
        start=transfer_leadership,
        duration_s=(0.0, 1.0),
    ),
)
