"""Process faults: kills, pauses, freezes, CPU limits and skewed wall clocks."""

import asyncio
import signal
from typing import Final

from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.faults.base import Fault, Undo

HOUR_S: Final = 3600.0
CPU_SHARE: Final = 0.1
SHUTDOWN_TIMEOUT_S: Final = 15.0
NEEDS_NAMESPACES: Final = frozenset({"namespaces"})
NEEDS_SHIM: Final = frozenset({"namespaces", "shim"})  # the preloaded library of machines/shim.py


async def kill(drill: FaultDrill, victims: list[str]) -> Undo:
    """Sends SIGKILL. The undo function restarts the nodes from the data on their disks."""
    drill.allowed_exits.update(victims)
    await asyncio.gather(*(drill.kill(victim) for victim in victims))

    async def undo() -> None:
        await asyncio.gather(*(drill.restart(victim) for victim in victims))

    return undo


async def kill_repeatedly(drill: FaultDrill, victims: list[str]) -> Undo:
    """Kills the nodes at random points after a restart: during recovery, catch-up or a snapshot transfer."""
    for _ in range(drill.rng.randint(2, 4)):
        await kill(drill, victims)
        await asyncio.gather(*(drill.restart(victim) for victim in victims))
        await asyncio.sleep(drill.rng.uniform(0.1, 2.0))
    return await kill(drill, victims)


async def shut_down(drill: FaultDrill, victims: list[str]) -> Undo:
    """Sends SIGTERM, so that the nodes shut down gracefully."""
    drill.allowed_exits.update(victims)
    drill.timeline.begin("killed", victims, "SIGTERM")
    await asyncio.to_thread(drill.cluster.stop, victims, grace_s=SHUTDOWN_TIMEOUT_S)

    async def undo() -> None:
        await asyncio.gather(*(drill.restart(victim) for victim in victims))

    return undo


async def pause(drill: FaultDrill, victims: list[str]) -> Undo:
    """Pauses the nodes with SIGSTOP."""
    for victim in victims:
        await drill.pause(victim)

    async def undo() -> None:
        for victim in victims:
            await drill.resume(victim)

    return undo


async def kill_all(drill: FaultDrill, victims: list[str]) -> Undo:
    """Pauses all nodes before killing them, so that none can process a message that is still in flight."""
    drill.allowed_exits.update(drill.ids)
    await drill.signal_all(signal.SIGSTOP)
    return await kill(drill, list(drill.ids))


async def freeze(drill: FaultDrill, victims: list[str]) -> Undo:
    """Freezes the nodes through their control groups."""
    drill.timeline.begin("frozen", victims)
    for victim in victims:
        pid = drill.pid(victim)
        if pid is not None:
            await asyncio.to_thread(drill.machines.freeze, victim, pid)

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(drill.machines.thaw, victim)
        drill.timeline.end("frozen", victims)

    return undo


async def limit_cpu(drill: FaultDrill, victims: list[str]) -> Undo:
    """Limits each victim to `CPU_SHARE` of one core."""
    drill.timeline.begin("cpu-quota", victims)
    for victim in victims:
        pid = drill.pid(victim)
        if pid is not None:
            await asyncio.to_thread(drill.machines.limit_cpu, victim, pid, CPU_SHARE)

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(drill.machines.free_cpu, victim)  # removes the limit
        drill.timeline.end("cpu-quota", victims)

    return undo


async def skew_clocks(drill: FaultDrill, victims: list[str]) -> Undo:
    """Gives the wall clock of each node a random offset and speed. The undo function corrects the running clocks."""
    skews = [(HOUR_S, 1.0), (-HOUR_S, 1.0), (0.0, 2.0), (0.0, 0.5), (HOUR_S, 2.0), (-HOUR_S, 0.5)]
    for node_id in drill.ids:
        shift_s, rate = drill.rng.choice(skews)
        drill.timeline.begin("clock", [node_id], f"{shift_s:+g} s, x{rate:g}")
        drill.machines.shim(node_id).wall_clock(shift_s=shift_s, rate=rate)

    async def undo() -> None:
        for node_id in drill.ids:
            drill.machines.shim(node_id).wall_clock()  # resets the offset and the rate
        drill.timeline.end("clock")

    return undo


FAULTS: Final = (
    Fault(
        "kill", "SIGKILL", kind="process", target="minority", needs=NEEDS_NAMESPACES, start=kill, duration_s=(0.3, 3.0)
    ),
    Fault(
        "kill-storm",
        "SIGKILL at random points in startup",
        kind="process",
        target="minority",
        needs=NEEDS_NAMESPACES,
        start=kill_repeatedly,
        duration_s=(0.1, 1.0),
    ),
    Fault(
        "retire",
        "SIGTERM",
        kind="process",
        target="minority",
        needs=NEEDS_NAMESPACES,
        start=shut_down,
        duration_s=(0.3, 2.0),
    ),
    Fault(
        "kill-all",
        "SIGKILL to all nodes at once",
        kind="process",
        target="all",
        needs=NEEDS_NAMESPACES,
        start=kill_all,
        duration_s=(0.1, 1.0),
    ),
    Fault("stop", "SIGSTOP", kind="process", target="minority", needs=NEEDS_NAMESPACES, start=pause),
    Fault(
        "freeze",
        "freezes nodes through their control group",
        kind="process",
        target="minority",
        needs=NEEDS_NAMESPACES | {"freeze"},
        start=freeze,
    ),
    Fault(
        "cpu-quota",
        "limits a node to 10% of a CPU",
        kind="process",
        target="one",
        needs=NEEDS_NAMESPACES | {"cpu"},
        start=limit_cpu,
    ),
    Fault(
        "clock", "wall clocks x2, x0.5, an hour off", kind="clock", target="all", needs=NEEDS_SHIM, start=skew_clocks
    ),
)
