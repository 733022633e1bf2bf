"""The nemesis scenario, which injects random combinations of all available faults, up to two at a time.

It runs in *windows* of about ten seconds. In each window, the faults start one after the other, overlap and end. When
the cluster has recovered, the clients pause, every node is read, and the history of that window is checked.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from lastgood_server.chaos.clients.workload import WorkloadShape
from lastgood_server.chaos.drill import RECOVERY_S_MAX, FaultDrill
from lastgood_server.chaos.faults import FAULTS, Fault, Undo
from lastgood_server.chaos.faults.base import choose_victims
from lastgood_server.chaos.scenarios.base import DISK_FAULT_SETTINGS, Scenario
from lastgood_server.chaos.scenarios.machines import GAPS_S_MAX
from lastgood_server.chaos.verdict.titles import title_of

WINDOW_S: Final = 10.0
SINGLE_FAULT_PROBABILITY: Final = 0.15
WORKLOAD_SHAPE: Final = WorkloadShape(pad_bytes=6_144, big_bytes=1_500_000, think_s=0.06)


def _can_overlap(first: Fault, second: Fault) -> bool:
    both_disable_all_nodes = first.target == second.target == "all" and {first.kind, second.kind} <= {"process", "disk"}
    return first.kind != second.kind and not both_disable_all_nodes


def choose_faults(drill: FaultDrill, available: Sequence[Fault]) -> list[Fault]:
    """Chooses one random fault, or two of different kinds."""
    first = drill.rng.choice(available)
    compatible = [fault for fault in available if _can_overlap(first, fault)]
    if not compatible or drill.rng.random() < SINGLE_FAULT_PROBABILITY:
        return [first]
    return [first, drill.rng.choice(compatible)]


async def start_faults(drill: FaultDrill, faults: list[Fault], leader: str | None) -> tuple[list[Undo], str]:
    """Starts the faults a short time apart. Returns the functions that end them, and a description."""
    undo_functions: list[Undo] = []
    descriptions: list[str] = []
    impaired_nodes: list[str] = []
    for fault in faults:
        if undo_functions:
            await asyncio.sleep(drill.rng.uniform(0.0, 1.5))
        victims = await choose_victims(drill, fault, excluding=impaired_nodes, leader=leader)
        if not victims:
            continue
        affects_all = fault.target == "all"
        undo_functions.append(await fault.start(drill, victims))
        drill.fault_count += 1
        if fault.kind in ("process", "disk"):
            impaired_nodes += victims
        descriptions.append(fault.name if affects_all else f"{fault.name} {' '.join(victims)}")
    return undo_functions, " + ".join(descriptions)


async def _wait_for_recovery(drill: FaultDrill) -> str | None:
    """Waits for a leader and a write. Returns a description of the recovery, or fails the run and returns None."""
    started = time.monotonic()
    leader = await drill.new_leader(excluding=())
    election_s = time.monotonic() - started
    if leader is None:
        drill.fail(f"no leader {election_s:.1f} s after all faults have ended")
        return None
    if await drill.next_write() is None:
        drill.fail(f"no write acknowledged {RECOVERY_S_MAX:g} s after all faults have ended")
        return None
    return f"{leader} elected after {election_s:.2f} s, writes after {time.monotonic() - started:.2f} s"


async def nemesis(drill: FaultDrill) -> None:
    """Runs windows until the time is over or one of them fails."""
    number = 0
    fault_counts = Counter[str]()
    while drill.should_inject_fault() and not drill.failures:
        number += 1
        began_at = time.monotonic()
        faults = choose_faults(
            drill, [fault for fault in FAULTS.values() if not fault.needs & drill.missing_capabilities]
        )
        fault_counts.update(fault.name for fault in faults)
        leader = await drill.new_leader(excluding=())
        drill.timeline.add("window", phase="start", number=number, faults=[fault.name for fault in faults])
        undo_functions, description = await start_faults(drill, faults, leader)
        duration_s = max(drill.rng.uniform(*fault.duration_s) for fault in faults)
        await asyncio.sleep(duration_s)
        write_gap_s = time.monotonic() - drill.workload.acknowledged_at
        only_leader_disk_is_full = [fault.name for fault in faults] == ["disk-full-leader"]
        if only_leader_disk_is_full and write_gap_s > GAPS_S_MAX["disk-full-leader"]:
            drill.fail(f"window {number}: no write for {write_gap_s:.1f} s, though only the leader's disk was full")
        for node_id in drill.unexpected_exits():
            drill.fail(
                f"window {number} ({description}): {node_id} exited unexpectedly:\n{drill.cluster.log_tail(node_id)}"
            )
        drill.rng.shuffle(undo_functions)
        for undo in undo_functions:
            await undo()
        await drill.end_all_faults()
        recovery = await _wait_for_recovery(drill)
        if recovery is None:
            drill.failures.append(f"window {number}: {description}")
            break
        await asyncio.sleep(max(0.5, WINDOW_S * 0.8 - (time.monotonic() - began_at)))
        await _check_window(drill, number, description, recovery)
    drill.notes["windows"] = str(number)
    drill.notes["leadership moved on request"] = f"{drill.leadership_transfers} times"
    drill.notes["faults"] = ", ".join(f"{name} {count}" for name, count in fault_counts.most_common())


async def _check_window(drill: FaultDrill, number: int, description: str, recovery: str) -> None:
    """Checks the history of the window, and reports the result in the output and the timeline."""
    if drill.check_history is None:
        raise RuntimeError("the nemesis scenario must be checked after each window")
    piece = await drill.check_history()
    verdict = "; ".join(f"{title_of(finding.name)}: {finding.detail}" for finding in piece.failures) or "holds"
    drill.say(
        f"window {number}: {description} | {recovery} | "
        f"{piece.ops} operations, checked in {piece.seconds:.1f} s: {verdict}"
    )
    drill.timeline.add(
        "window",
        phase="stop",
        number=number,
        told=description,
        recovered=recovery,
        operations=piece.ops,
        judged_s=round(piece.seconds, 3),
        carried=piece.carried,
        holds=not piece.failures,
        findings=[{"name": finding.name, "detail": finding.detail} for finding in piece.failures],
    )
    drill.failures += [f"window {number} ({description}): {title_of(finding.name)}" for finding in piece.failures]


SCENARIOS = (
    Scenario(
        "nemesis",
        "all faults at random, two at a time",
        nemesis,
        {**DISK_FAULT_SETTINGS, "journal_bytes_max": 2 << 20},
        WORKLOAD_SHAPE,
        gap_s_max=None,
        needs=frozenset({"namespaces"}),
        rolling=True,
    ),
)
