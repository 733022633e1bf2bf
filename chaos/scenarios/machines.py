"""One fault of a machine again and again, each time with a recovery that is waited for. Needs root for most."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from lastgood_server.chaos.drill import RECOVERY_S_MAX, ArenaDrill
from lastgood_server.chaos.faults import FAULTS, Fault
from lastgood_server.chaos.faults.base import victims_of
from lastgood_server.chaos.scenarios.base import ON_DISKS, PADDED, Scenario

CALM_S: Final = (0.8, 1.5)
# These take the majority away, or make links so bad that writes may wait for all of a fault.
NO_PROGRESS: Final = frozenset(
    {
        "kill-all",
        "power-cut-all",
        "power-storm-all",
        "disk-full-all",
        "chain",
        "ring",
        "resets",
        "lossy",
        "delay",
        "slow-link",
    }
)
# A leader that keeps its place would stop writes for as long as the fault goes on.
GAPS_S_MAX: Final = {"disk-full-leader": 6.0}
# Other names for the faults whose own names belong to proxy scenarios.
NAMES: Final = {
    "kill": "net-kill",
    "kill-all": "net-kill-all",
    "kill-storm": "net-kill-storm",
    "stop": "net-stop",
    "flap": "net-flapping",
    "isolate-leader": "net-isolate-leader",
    "isolate-minority": "net-isolate-minority",
    "one-way-in": "net-one-way-in",
    "one-way-out": "net-one-way-out",
    "resets": "net-resets",
}


def again_and_again(*faults: Fault) -> Callable[[ArenaDrill], Awaitable[None]]:
    """Starts the next fault, waits, ends it, and waits until writes are acknowledged again."""

    async def run(arena: ArenaDrill) -> None:
        waits: list[float] = []
        while arena.wants_a_fault():
            fault = faults[arena.faults % len(faults)]
            victims = await victims_of(arena, fault, besides=[], leader=await arena.leader())
            arena.say(f"{fault.name} {' '.join(victims)}: {fault.about}")
            if await arena.next_write() is None:  # the fault meets a fresh write, however slow the machine is
                arena.fail(f"no write acknowledged in {RECOVERY_S_MAX:g} s before {fault.name}")
                return
            undo = await fault.start(arena, victims)
            arena.faults += 1
            if fault.who == "leader":
                if (leader := await arena.new_leader(besides=tuple(victims))) is None:
                    arena.fail(f"no new leader after {fault.name} {victims[0]}")
                else:
                    arena.say(f"{leader} is the new leader")
                    if await arena.next_write() is None:
                        arena.fail(f"no write acknowledged in {RECOVERY_S_MAX:g} s while {leader} leads")
            await asyncio.sleep(arena.rng.uniform(*fault.hold_s))
            for node_id in arena.ended():
                arena.fail(f"{node_id} exited unexpectedly:\n{arena.cluster.log_tail(node_id)}")
            await undo()
            ended = time.monotonic()
            wait = await arena.next_write()
            if wait is None:
                arena.fail(f"no write acknowledged in {RECOVERY_S_MAX:g} s after {fault.name}")
                return
            waits.append(time.monotonic() - ended)
            arena.say(f"ended; writes resumed after {waits[-1]:.2f} s")
            arena.may_end.clear()
            if fault.name in GAPS_S_MAX:  # a node that copies a state can't stand in for the next one
                await asyncio.to_thread(arena.cluster.wait_ready, installed=True)
            await arena.pause_between(*CALM_S)
        if waits:
            arena.notes["writes after the end of a fault"] = (
                f"p50 {sorted(waits)[len(waits) // 2]:.2f} s, max {max(waits):.2f} s, {len(waits)} times"
            )

    return run


SCENARIOS = tuple(
    Scenario(
        NAMES.get(fault.name, fault.name),
        fault.about,
        again_and_again(fault),
        ON_DISKS,
        PADDED,
        gap_s_max=None if fault.name in NO_PROGRESS else GAPS_S_MAX.get(fault.name, 20.0),
        needs=fault.needs,
    )
    for fault in FAULTS.values()
)
