"""Faults of disks: power cuts, full, frozen, read-only, slow, and syncs that fail."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from lastgood_server.chaos.damage.kinds import flip
from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.faults.base import Fault, Undo
from lastgood_server.chaos.faults.processes import kill

DISKS: Final = frozenset({"namespaces", "disks"})
SHIM: Final = frozenset({"namespaces", "shim"})
LEFT_BYTES: Final = (0, 256 << 10)  # free on a full disk
SLOW_S: Final = 0.05
HELD_S: Final = 5.0
HELD_BEFORE_S: Final = 0.4
STOPS_WITHIN_S: Final = 5.0  # after the first sync that fails; generous, for a machine that is busy
SYNCS_FAILED_MAX: Final = 8  # syncs in flight in other threads; retries would exceed this


async def cut_power(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Cuts the power of the disks and kills the processes right after, so that unsynced data is lost. Half of the time
    it holds syncs up first, so that a write that is acknowledged too early is lost for sure."""
    pages = [] if "shim" in arena.missing else [arena.machines.page(victim) for victim in victims]
    if pages and arena.rng.random() < 0.5:
        for page in pages:
            page.slow_syncs(HELD_S)
        await asyncio.sleep(HELD_BEFORE_S)
        with suppress(TimeoutError):  # none comes if a majority waits for its disks, as it has to
            await asyncio.wait_for(arena.next_write(), HELD_BEFORE_S)
    arena.may_end.update(victims)
    arena.timeline.begin("power-cut", victims)
    await asyncio.gather(*(asyncio.to_thread(arena.machines.cut_power, victim) for victim in victims))
    await asyncio.gather(*(arena.kill(victim) for victim in victims))
    for page in pages:
        page.slow_syncs(0)

    async def undo() -> None:
        await asyncio.gather(*(arena.restart(victim) for victim in victims))

    return undo


async def power_storm(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Power comes back and goes again, at any moment of a recovery."""
    for _ in range(arena.rng.randint(1, 3)):
        await (await cut_power(arena, victims))()
        await asyncio.sleep(arena.rng.uniform(0.1, 2.5))
    return await cut_power(arena, victims)


async def fill(arena: ArenaDrill, victims: list[str]) -> Undo:
    """No room on the disk; the node may refuse, but neither end nor lose anything."""
    arena.timeline.begin("disk-full", victims)
    for victim in victims:
        await asyncio.to_thread(arena.machines.disk(victim).fill, arena.rng.randint(*LEFT_BYTES))

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(arena.machines.disk(victim).empty)
        arena.timeline.end("disk-full", victims)

    return undo


async def fail_syncs(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Every sync gives EIO: the node has to end, because a second sync would say that lost bytes are durable."""
    arena.may_end.update(victims)
    arena.timeline.begin("fsync-error", victims)
    pages = {victim: arena.machines.page(victim) for victim in victims}
    before = {victim: page.sync_errors for victim, page in pages.items()}
    processes = {victim: arena.pid(victim) for victim in victims}
    for page in pages.values():
        page.fail_syncs()

    def goes_on(victim: str) -> bool:
        """Still the process that a sync failed for; another fault may have put a new one in its place."""
        failed = pages[victim].sync_errors > before[victim]
        return failed and processes[victim] is not None and arena.pid(victim) == processes[victim]

    async def undo() -> None:
        for victim, page in pages.items():
            deadline = time.monotonic() + STOPS_WITHIN_S
            while goes_on(victim) and time.monotonic() < deadline:
                await asyncio.sleep(0.05)
            failed = page.sync_errors - before[victim]
            if goes_on(victim):
                arena.fail(f"{victim} kept running after {failed} failed syncs")
            if failed > SYNCS_FAILED_MAX:
                arena.fail(f"{victim} synced {failed} times although syncs fail")
            page.fail_syncs(0)
            arena.timeline.end("fsync-error", [victim])
            await arena.restart(victim)

    return undo


async def freeze(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Writes and syncs wait, nothing fails."""
    arena.timeline.begin("disk-frozen", victims)
    for victim in victims:
        await asyncio.to_thread(arena.machines.disk(victim).freeze)

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(arena.machines.disk(victim).thaw)
        arena.timeline.end("disk-frozen", victims)

    return undo


async def read_only(arena: ArenaDrill, victims: list[str]) -> Undo:
    """The kernel gives the disk up and lets nothing be written. The node may end; it may not say that it wrote."""
    arena.may_end.update(victims)
    arena.timeline.begin("read-only", victims)
    for victim in victims:
        await asyncio.to_thread(arena.machines.fail_read_only, victim)

    async def undo() -> None:
        for victim in victims:
            await arena.restart(victim)

    return undo


async def rot(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Bits of the page heap turn while the node is down. It has to notice, and to fetch the pages from others."""
    undo = await kill(arena, victims)
    for victim in victims:
        heaps = sorted((Path(arena.cluster.node(victim).data) / "heap").glob("pages-*"))
        if heaps:
            heap = arena.rng.choice(heaps)
            arena.say(f"corrupting {victim}: {heap.name}, {flip(arena.rng, heap, heap, heap)}")
            arena.timeline.begin("rot", [victim])
            arena.timeline.end("rot", [victim])
    return undo


async def slow(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Every sync takes 50 ms longer."""
    arena.timeline.begin("slow-disk", victims)
    for victim in victims:
        arena.machines.page(victim).slow_syncs(SLOW_S)

    async def undo() -> None:
        for victim in victims:
            arena.machines.page(victim).slow_syncs(0)
        arena.timeline.end("slow-disk", victims)

    return undo


FAULTS: Final = (
    Fault("power-cut-one", "power cut of a minority", "disk", "minority", DISKS, cut_power, (0.1, 2.0)),
    Fault("power-cut-all", "power cut of all nodes", "disk", "all", DISKS, cut_power, (0.0, 0.5)),
    Fault("power-storm", "power cuts during recovery", "disk", "minority", DISKS, power_storm, (0.0, 0.5)),
    Fault("power-storm-all", "power cuts of all nodes during recovery", "disk", "all", DISKS, power_storm, (0.0, 0.5)),
    Fault("disk-full", "fills the disks of a minority", "disk", "minority", DISKS, fill, (3.0, 5.0)),
    Fault("disk-full-leader", "fills the leader's disk", "disk", "leader", DISKS, fill, (8.0, 10.0)),
    Fault("disk-full-all", "fills all disks", "disk", "all", DISKS, fill, (3.0, 5.0)),
    Fault("fsync-error", "every sync fails with EIO", "disk", "one", SHIM, fail_syncs, (0.5, 2.0)),
    Fault("disk-freeze", "disk writes and syncs hang", "disk", "minority", DISKS, freeze),
    Fault("disk-readonly", "a disk turns read-only", "disk", "one", DISKS, read_only),
    Fault("rot", "flips bits in the pages of a stopped node", "disk", "one", DISKS, rot, (0.0, 0.5)),
    Fault("slow-disk", "every sync takes 50 ms longer", "disk", "minority", SHIM, slow),
)
