"""Faults of processes and of their clocks: killed, stopped, frozen, starved, and told the wrong time."""

from __future__ import annotations

import asyncio
import signal
from typing import Final

from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.faults.base import Fault, Undo

HOUR_S: Final = 3600.0
CPU_SHARE: Final = 0.1
GRACE_S: Final = 15.0
PLAIN: Final = frozenset({"namespaces"})
SHIM: Final = frozenset({"namespaces", "shim"})


async def kill(arena: ArenaDrill, victims: list[str]) -> Undo:
    """SIGKILL; they come back with what their disks have."""
    arena.may_end.update(victims)
    await asyncio.gather(*(arena.kill(victim) for victim in victims))

    async def undo() -> None:
        await asyncio.gather(*(arena.restart(victim) for victim in victims))

    return undo


async def storm(arena: ArenaDrill, victims: list[str]) -> Undo:
    """SIGKILL again and again, at any moment of a start: while it recovers, catches up or installs."""
    for _ in range(arena.rng.randint(2, 4)):
        await kill(arena, victims)
        await asyncio.gather(*(arena.restart(victim) for victim in victims))
        await asyncio.sleep(arena.rng.uniform(0.1, 2.0))
    return await kill(arena, victims)


async def retire(arena: ArenaDrill, victims: list[str]) -> Undo:
    """SIGTERM: it hands over what it has and ends by itself."""
    arena.may_end.update(victims)
    arena.timeline.begin("killed", victims, "SIGTERM")
    await asyncio.to_thread(arena.cluster.stop, victims, grace_s=GRACE_S)

    async def undo() -> None:
        await asyncio.gather(*(arena.restart(victim) for victim in victims))

    return undo


async def stop(arena: ArenaDrill, victims: list[str]) -> Undo:
    """SIGSTOP, longer than an election."""
    for victim in victims:
        await arena.pause(victim)

    async def undo() -> None:
        for victim in victims:
            await arena.resume(victim)

    return undo


async def kill_paused(arena: ArenaDrill, victims: list[str]) -> Undo:
    """All stop at one instant, and are killed while they stand: nothing that was on its way arrives."""
    arena.may_end.update(arena.ids)
    await arena.signal_all(signal.SIGSTOP)
    return await kill(arena, list(arena.ids))


async def freeze(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Frozen by their control group."""
    arena.timeline.begin("frozen", victims)
    for victim in victims:
        pid = arena.pid(victim)
        if pid is not None:
            await asyncio.to_thread(arena.machines.freeze, victim, pid)

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(arena.machines.thaw, victim)
        arena.timeline.end("frozen", victims)

    return undo


async def starve(arena: ArenaDrill, victims: list[str]) -> Undo:
    """A tenth of a core."""
    arena.timeline.begin("cpu-quota", victims)
    for victim in victims:
        pid = arena.pid(victim)
        if pid is not None:
            await asyncio.to_thread(arena.machines.limit_cpu, victim, pid, CPU_SHARE)

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(arena.machines.free_cpu, victim)
        arena.timeline.end("cpu-quota", victims)

    return undo


async def skew(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Every wall clock lies in its own way: an hour off, twice as fast, half as fast; and back while all run."""
    lies = [(HOUR_S, 1.0), (-HOUR_S, 1.0), (0.0, 2.0), (0.0, 0.5), (HOUR_S, 2.0), (-HOUR_S, 0.5)]
    for node_id in arena.ids:
        shift_s, rate = arena.rng.choice(lies)
        arena.timeline.begin("clock", [node_id], f"{shift_s:+g} s, x{rate:g}")
        arena.machines.page(node_id).wall_clock(shift_s=shift_s, rate=rate)

    async def undo() -> None:
        for node_id in arena.ids:
            arena.machines.page(node_id).wall_clock()
        arena.timeline.end("clock")

    return undo


FAULTS: Final = (
    Fault("kill", "SIGKILL", "process", "minority", PLAIN, kill, (0.3, 3.0)),
    Fault("kill-storm", "SIGKILL at random points in startup", "process", "minority", PLAIN, storm, (0.1, 1.0)),
    Fault("retire", "SIGTERM", "process", "minority", PLAIN, retire, (0.3, 2.0)),
    Fault("kill-all", "SIGKILL to all nodes at once", "process", "all", PLAIN, kill_paused, (0.1, 1.0)),
    Fault("stop", "SIGSTOP", "process", "minority", PLAIN, stop),
    Fault("freeze", "freezes nodes through their control group", "process", "minority", PLAIN | {"freeze"}, freeze),
    Fault("cpu-quota", "limits a node to 10% of a CPU", "process", "one", PLAIN | {"cpu"}, starve),
    Fault("clock", "wall clocks x2, x0.5, an hour off", "clock", "all", SHIM, skew),
)
