"""Everything that can be done to a cluster, two faults at a time, at random from a seed, for as long as one likes.

A window of about ten seconds: the faults start one after the other on different nodes, go on together, end; the cluster
recovers; the clients fall silent for a moment, every node is read, and the window's piece of the history is judged.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from lastgood_server.chaos.clients.workload import Shape
from lastgood_server.chaos.drill import RECOVERY_S_MAX, ArenaDrill
from lastgood_server.chaos.faults import FAULTS, Fault, Undo
from lastgood_server.chaos.faults.base import victims_of
from lastgood_server.chaos.scenarios.base import ON_DISKS, Scenario
from lastgood_server.chaos.scenarios.machines import GAPS_S_MAX
from lastgood_server.chaos.verdict.titles import title_of

WINDOW_S: Final = 10.0
SINGLE: Final = 0.15  # share of windows with one fault only
SHAPE: Final = Shape(pad_bytes=6_144, big_bytes=1_500_000, think_s=0.06)


def draw(arena: ArenaDrill, possible: Sequence[Fault]) -> list[Fault]:
    """One or two faults of different kinds."""
    first = arena.rng.choice(possible)
    others = [
        fault
        for fault in possible
        if fault.kind != first.kind
        and not (fault.who == first.who == "all" and {fault.kind, first.kind} <= {"process", "disk"})
    ]
    if not others or arena.rng.random() < SINGLE:
        return [first]
    return [first, arena.rng.choice(others)]


async def start(arena: ArenaDrill, faults: list[Fault], leader: str | None) -> tuple[list[Undo], str]:
    """Starts them a little apart. Returns what ends them and a text for people."""
    undo: list[Undo] = []
    told: list[str] = []
    hurt: list[str] = []
    for fault in faults:
        if undo:
            await asyncio.sleep(arena.rng.uniform(0.0, 1.5))
        victims = await victims_of(arena, fault, besides=hurt, leader=leader)
        if not victims:
            continue
        whole = fault.who == "all"
        undo.append(await fault.start(arena, victims))
        arena.faults += 1
        if fault.kind in ("process", "disk"):
            hurt += victims
        told.append(fault.name if whole else f"{fault.name} {' '.join(victims)}")
    return undo, " + ".join(told)


async def _recover(arena: ArenaDrill) -> str | None:
    """Waits for a leader and for a write. Returns how long it took, None when it took too long."""
    started = time.monotonic()
    leader = await arena.new_leader(besides=())
    led = time.monotonic() - started
    if leader is None:
        arena.fail(f"no leader {led:.1f} s after all faults have ended")
        return None
    if await arena.next_write() is None:
        arena.fail(f"no write acknowledged {RECOVERY_S_MAX:g} s after all faults have ended")
        return None
    return f"{leader} elected after {led:.2f} s, writes after {time.monotonic() - started:.2f} s"


async def nemesis(arena: ArenaDrill) -> None:
    """Windows until the time is over, or until one does not hold."""
    number, drawn = 0, Counter[str]()
    while arena.wants_a_fault() and not arena.failures:
        number += 1
        began = time.monotonic()
        faults = draw(arena, [fault for fault in FAULTS.values() if not fault.needs & arena.missing])
        drawn.update(fault.name for fault in faults)
        leader = await arena.new_leader(besides=())
        arena.timeline.add("window", phase="start", number=number, faults=[fault.name for fault in faults])
        undo, told = await start(arena, faults, leader)
        hold = max(arena.rng.uniform(*fault.hold_s) for fault in faults)
        await asyncio.sleep(hold)
        silent_s = time.monotonic() - arena.workload.acknowledged_at
        if [fault.name for fault in faults] == ["disk-full-leader"] and silent_s > GAPS_S_MAX["disk-full-leader"]:
            arena.fail(f"window {number}: no write for {silent_s:.1f} s, though only the leader's disk was full")
        for node_id in arena.ended():
            arena.fail(f"window {number} ({told}): {node_id} exited unexpectedly:\n{arena.cluster.log_tail(node_id)}")
        arena.rng.shuffle(undo)
        for act in undo:
            await act()
        await arena.make_whole()
        recovered = await _recover(arena)
        if recovered is None:
            arena.failures.append(f"window {number}: {told}")
            break
        await asyncio.sleep(max(0.5, WINDOW_S * 0.8 - (time.monotonic() - began)))
        await _judge(arena, number, told, recovered)
    arena.notes["windows"] = str(number)
    arena.notes["leadership moved on request"] = f"{arena.moves} times"
    arena.notes["faults"] = ", ".join(f"{name} {count}" for name, count in drawn.most_common())


async def _judge(arena: ArenaDrill, number: int, told: str, recovered: str) -> None:
    """Cuts the history and says what the window was."""
    if arena.cut_history is None:
        raise RuntimeError("the nemesis scenario must be checked after each window")
    piece = await arena.cut_history()
    verdict = "; ".join(f"{title_of(row.name)}: {row.detail}" for row in piece.broken) or "holds"
    arena.say(
        f"window {number}: {told} | {recovered} | {piece.ops} operations, checked in {piece.seconds:.1f} s: {verdict}"
    )
    arena.timeline.add(
        "window",
        phase="stop",
        number=number,
        told=told,
        recovered=recovered,
        operations=piece.ops,
        judged_s=round(piece.seconds, 3),
        carried=piece.carried,
        holds=not piece.broken,
        findings=[{"name": row.name, "detail": row.detail} for row in piece.broken],
    )
    arena.failures += [f"window {number} ({told}): {title_of(row.name)}" for row in piece.broken]


SCENARIOS = (
    Scenario(
        "nemesis",
        "all faults at random, two at a time",
        nemesis,
        {**ON_DISKS, "journal_bytes_max": 2 << 20},
        SHAPE,
        gap_s_max=None,
        needs=frozenset({"namespaces"}),
        rolling=True,
    ),
)
