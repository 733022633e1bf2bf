"""Scenarios that repeat a single fault on emulated machines, and wait for recovery each time. Most need root."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from lastgood_server.chaos.drill import RECOVERY_S_MAX, FaultDrill
from lastgood_server.chaos.faults import FAULTS, Fault
from lastgood_server.chaos.faults.base import choose_victims
from lastgood_server.chaos.scenarios.base import DISK_FAULT_SETTINGS, PADDED_WORKLOAD, Scenario

PAUSE_RANGE_S: Final = (0.8, 1.5)
# These faults cause a loss of quorum, or degrade the links so much that writes may wait until the fault ends.
FAULTS_THAT_BLOCK_WRITES: Final = frozenset(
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
# The longest allowed time without an acknowledged write, for faults that have their own limit.
# A leader with a full disk must step down. Otherwise, it would block writes until the fault ends.
GAPS_S_MAX: Final = {"disk-full-leader": 6.0}
# Other names for the faults whose own names belong to proxy scenarios.
SCENARIO_NAMES: Final = {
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


async def _check_failover(drill: FaultDrill, fault: Fault, victims: list[str]) -> None:
    """Checks that another node becomes the leader and acknowledges writes while the fault lasts."""
    leader = await drill.new_leader(excluding=tuple(victims))
    if leader is None:
        drill.fail(f"no new leader after {fault.name} {victims[0]}")
        return
    drill.say(f"{leader} is the new leader")
    if await drill.next_write() is None:
        drill.fail(f"no write acknowledged in {RECOVERY_S_MAX:g} s while {leader} leads")


def repeat_faults(*faults: Fault) -> Callable[[FaultDrill], Awaitable[None]]:
    """Returns a scenario that injects these faults in rotation, and waits for writes to resume after each."""

    async def run(drill: FaultDrill) -> None:
        recovery_times_s: list[float] = []
        while drill.should_inject_fault():
            fault = faults[drill.fault_count % len(faults)]
            victims = await choose_victims(drill, fault, excluding=[], leader=await drill.leader())
            drill.say(f"{fault.name} {' '.join(victims)}: {fault.description}")
            # This guarantees a recent write for the fault to endanger, however slow the machine is.
            if await drill.next_write() is None:
                drill.fail(f"no write acknowledged in {RECOVERY_S_MAX:g} s before {fault.name}")
                return
            undo = await fault.start(drill, victims)
            drill.fault_count += 1
            if fault.target == "leader":
                await _check_failover(drill, fault, victims)
            await asyncio.sleep(drill.rng.uniform(*fault.duration_s))
            for node_id in drill.unexpected_exits():
                drill.fail(f"{node_id} exited unexpectedly:\n{drill.cluster.log_tail(node_id)}")
            await undo()
            ended_at = time.monotonic()
            wait_s = await drill.next_write()
            if wait_s is None:
                drill.fail(f"no write acknowledged in {RECOVERY_S_MAX:g} s after {fault.name}")
                return
            recovery_times_s.append(time.monotonic() - ended_at)
            drill.say(f"ended; writes resumed after {recovery_times_s[-1]:.2f} s")
            drill.allowed_exits.clear()
            if fault.name in GAPS_S_MAX:  # during a snapshot transfer, a node cannot replace the next victim
                await asyncio.to_thread(drill.cluster.wait_ready, installed=True)
            await drill.pause_between(*PAUSE_RANGE_S)
        if recovery_times_s:
            median_s = sorted(recovery_times_s)[len(recovery_times_s) // 2]
            drill.notes["writes after the end of a fault"] = (
                f"p50 {median_s:.2f} s, max {max(recovery_times_s):.2f} s, {len(recovery_times_s)} times"
            )

    return run


SCENARIOS = tuple(
    Scenario(
        SCENARIO_NAMES.get(fault.name, fault.name),
        fault.description,
        repeat_faults(fault),
        DISK_FAULT_SETTINGS,
        PADDED_WORKLOAD,
        gap_s_max=None if fault.name in FAULTS_THAT_BLOCK_WRITES else GAPS_S_MAX.get(fault.name, 20.0),
        needs=fault.needs,
    )
    for fault in FAULTS.values()
)
