"""Disk faults: power cuts, corruption, failing syncs, and full, frozen, read-only or slow disks.

Failing and slow syncs are injected by the *shim*, a library that is preloaded into each node (machines/shim.py).
"""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from lastgood_server.chaos.damage.kinds import flip
from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.faults.base import Fault, Undo
from lastgood_server.chaos.faults.processes import kill

NEEDS_DISKS: Final = frozenset({"namespaces", "disks"})
NEEDS_SHIM: Final = frozenset({"namespaces", "shim"})
FULL_DISK_FREE_BYTES: Final = (0, 256 << 10)  # minimum and maximum
SLOW_SYNC_DELAY_S: Final = 0.05
STALLED_SYNC_DELAY_S: Final = 5.0
STALL_BEFORE_POWER_CUT_S: Final = 0.4
EXIT_TIMEOUT_S: Final = 5.0  # the time that a node gets to exit after a failed sync, with a margin for a busy machine
SYNCS_FAILED_MAX: Final = 8  # allows for concurrent syncs of other threads, but not for retries


async def cut_power(drill: FaultDrill, victims: list[str]) -> Undo:
    """Cuts the power of the disks and then kills the processes, so that unsynced data is lost.

    Half of the time, syncs are stalled first, so that a prematurely acknowledged write is certain to be lost.
    """
    shims = [] if "shim" in drill.missing_capabilities else [drill.machines.shim(victim) for victim in victims]
    if shims and drill.rng.random() < 0.5:
        for shim in shims:
            shim.slow_syncs(STALLED_SYNC_DELAY_S)
        await asyncio.sleep(STALL_BEFORE_POWER_CUT_S)
        with suppress(TimeoutError):  # a correct cluster acknowledges nothing while a quorum waits for its disks
            await asyncio.wait_for(drill.next_write(), STALL_BEFORE_POWER_CUT_S)
    drill.allowed_exits.update(victims)
    drill.timeline.begin("power-cut", victims)
    await asyncio.gather(*(asyncio.to_thread(drill.machines.cut_power, victim) for victim in victims))
    await asyncio.gather(*(drill.kill(victim) for victim in victims))
    for shim in shims:
        shim.slow_syncs(0)

    async def undo() -> None:
        await asyncio.gather(*(drill.restart(victim) for victim in victims))

    return undo


async def cut_power_repeatedly(drill: FaultDrill, victims: list[str]) -> Undo:
    """Restores and cuts the power several times, at random points during recovery."""
    for _ in range(drill.rng.randint(1, 3)):
        restore_power = await cut_power(drill, victims)
        await restore_power()
        await asyncio.sleep(drill.rng.uniform(0.1, 2.5))
    return await cut_power(drill, victims)


async def fill_disks(drill: FaultDrill, victims: list[str]) -> Undo:
    """Fills the disks. A node may reject requests, but must neither exit nor lose data."""
    drill.timeline.begin("disk-full", victims)
    for victim in victims:
        await asyncio.to_thread(drill.machines.disk(victim).fill, drill.rng.randint(*FULL_DISK_FREE_BYTES))

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(drill.machines.disk(victim).remove_filler)
        drill.timeline.end("disk-full", victims)

    return undo


async def fail_syncs(drill: FaultDrill, victims: list[str]) -> Undo:
    """Makes every sync fail with EIO. The node must exit, because a retried sync would report lost data as durable."""
    drill.allowed_exits.update(victims)
    drill.timeline.begin("fsync-error", victims)
    shims = {victim: drill.machines.shim(victim) for victim in victims}
    errors_before = {victim: shim.sync_errors for victim, shim in shims.items()}
    original_pids = {victim: drill.pid(victim) for victim in victims}
    for shim in shims.values():
        shim.fail_syncs()

    def survives_failed_sync(victim: str) -> bool:
        """Returns whether a sync failed and the same process still runs. Another fault may have restarted it."""
        has_failed_sync = shims[victim].sync_errors > errors_before[victim]
        return has_failed_sync and original_pids[victim] is not None and drill.pid(victim) == original_pids[victim]

    async def undo() -> None:
        for victim, shim in shims.items():
            deadline = time.monotonic() + EXIT_TIMEOUT_S
            while survives_failed_sync(victim) and time.monotonic() < deadline:
                await asyncio.sleep(0.05)
            failed_syncs = shim.sync_errors - errors_before[victim]
            if survives_failed_sync(victim):
                drill.fail(f"{victim} kept running after {failed_syncs} failed syncs")
            if failed_syncs > SYNCS_FAILED_MAX:
                drill.fail(f"{victim} synced {failed_syncs} times although syncs fail")
            shim.fail_syncs(0)  # lets syncs succeed again
            drill.timeline.end("fsync-error", [victim])
            await drill.restart(victim)

    return undo


async def freeze(drill: FaultDrill, victims: list[str]) -> Undo:
    """Makes writes and syncs block, without failing."""
    drill.timeline.begin("disk-frozen", victims)
    for victim in victims:
        await asyncio.to_thread(drill.machines.disk(victim).freeze)

    async def undo() -> None:
        for victim in victims:
            await asyncio.to_thread(drill.machines.disk(victim).thaw)
        drill.timeline.end("disk-frozen", victims)

    return undo


async def make_read_only(drill: FaultDrill, victims: list[str]) -> Undo:
    """Makes the file systems read-only. A node may exit, but must not acknowledge data that it could not write."""
    drill.allowed_exits.update(victims)
    drill.timeline.begin("read-only", victims)
    for victim in victims:
        await asyncio.to_thread(drill.machines.fail_read_only, victim)

    async def undo() -> None:
        for victim in victims:
            await drill.restart(victim)

    return undo


async def corrupt_heap(drill: FaultDrill, victims: list[str]) -> Undo:
    """Flips bits in the heap while the node is down. The node must detect this and fetch intact pages from others."""
    undo = await kill(drill, victims)
    for victim in victims:
        heaps = sorted((Path(drill.cluster.node(victim).data) / "heap").glob("pages-*"))
        if heaps:
            heap = drill.rng.choice(heaps)
            description = flip(drill.rng, heap, heap, heap)  # `flip` ignores its last two arguments
            drill.corrupted_nodes.add(victim)
            drill.say(f"corrupting {victim}: {heap.name}, {description}")
            drill.timeline.begin("rot", [victim])
            drill.timeline.end("rot", [victim])
    return undo


async def slow_down_syncs(drill: FaultDrill, victims: list[str]) -> Undo:
    drill.timeline.begin("slow-disk", victims)
    for victim in victims:
        drill.machines.shim(victim).slow_syncs(SLOW_SYNC_DELAY_S)

    async def undo() -> None:
        for victim in victims:
            drill.machines.shim(victim).slow_syncs(0)
        drill.timeline.end("slow-disk", victims)

    return undo


FAULTS: Final = (
    Fault(
        "power-cut-one",
        "power cut of a minority",
        kind="disk",
        target="minority",
        needs=NEEDS_DISKS,
        start=cut_power,
        duration_s=(0.1, 2.0),
    ),
    Fault(
        "power-cut-all",
        "power cut of all nodes",
        kind="disk",
        target="all",
        needs=NEEDS_DISKS,
        start=cut_power,
        duration_s=(0.0, 0.5),
    ),
    Fault(
        "power-storm",
        "power cuts during recovery",
        kind="disk",
        target="minority",
        needs=NEEDS_DISKS,
        start=cut_power_repeatedly,
        duration_s=(0.0, 0.5),
    ),
    Fault(
        "power-storm-all",
        "power cuts of all nodes during recovery",
        kind="disk",
        target="all",
        needs=NEEDS_DISKS,
        start=cut_power_repeatedly,
        duration_s=(0.0, 0.5),
    ),
    Fault(
        "disk-full",
        "fills the disks of a minority",
        kind="disk",
        target="minority",
        needs=NEEDS_DISKS,
        start=fill_disks,
        duration_s=(3.0, 5.0),
    ),
    Fault(
        "disk-full-leader",
        "fills the leader's disk",
        kind="disk",
        target="leader",
        needs=NEEDS_DISKS,
        start=fill_disks,
        duration_s=(8.0, 10.0),
    ),
    Fault(
        "disk-full-all",
        "fills all disks",
        kind="disk",
        target="all",
        needs=NEEDS_DISKS,
        start=fill_disks,
        duration_s=(3.0, 5.0),
    ),
    Fault(
        "fsync-error",
        "every sync fails with EIO",
        kind="disk",
        target="one",
        needs=NEEDS_SHIM,
        start=fail_syncs,
        duration_s=(0.5, 2.0),
    ),
    Fault("disk-freeze", "disk writes and syncs hang", kind="disk", target="minority", needs=NEEDS_DISKS, start=freeze),
    Fault(
        "disk-readonly", "a disk turns read-only", kind="disk", target="one", needs=NEEDS_DISKS, start=make_read_only
    ),
    Fault(
        "rot",
        "flips bits in the pages of a stopped node",
        kind="disk",
        target="one",
        needs=NEEDS_DISKS,
        start=corrupt_heap,
        duration_s=(0.0, 0.5),
    ),
    Fault(
        "slow-disk",
        "every sync takes 50 ms longer",
        kind="disk",
        target="minority",
        needs=NEEDS_SHIM,
        start=slow_down_syncs,
    ),
)
