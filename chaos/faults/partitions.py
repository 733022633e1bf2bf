"""Faults of the network: cuts of every shape on the bridge, and bad links through the switch."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.faults.base import Fault, Undo

FLAP_S: Final = 0.2
RESET_EVERY_S: Final = 0.5
CUTS: Final = frozenset({"namespaces", "cuts"})
SWITCH: Final = frozenset({"namespaces", "switch"})
MBIT: Final = 125_000  # bytes/s


async def isolate(arena: ArenaDrill, victims: list[str]) -> Undo:
    """The victims on one side, the others on theirs."""
    rest = [node_id for node_id in arena.ids if node_id not in victims]
    pairs = [(one, other) for one in victims for other in rest]
    await arena.cut_pairs(pairs + [(other, one) for one, other in pairs])
    return arena.heal


async def deaf(arena: ArenaDrill, victims: list[str]) -> Undo:
    """The victims can send, but receive nothing."""
    pairs = [(other, one) for one in victims for other in arena.ids if other != one]
    await arena.cut_pairs(pairs, "deaf")
    return arena.heal


async def mute(arena: ArenaDrill, victims: list[str]) -> Undo:
    """The victims can receive, but nothing that they send arrives."""
    pairs = [(one, other) for one in victims for other in arena.ids if other != one]
    await arena.cut_pairs(pairs, "mute")
    return arena.heal


async def chain(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Everybody hears neighbours only; the leader is at an end or in the middle, as chance has it."""
    order = arena.rng.sample(arena.ids, len(arena.ids))
    arena.timeline.begin("chain", ["-".join(order)])
    await asyncio.to_thread(arena.fabric.chain, order)
    return arena.heal


async def ring(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Everybody hears a majority, and no two the same one."""
    order = arena.rng.sample(arena.ids, len(arena.ids))
    arena.timeline.begin("ring", ["-".join(order)])
    await asyncio.to_thread(arena.fabric.majority_ring, order)
    return arena.heal


async def flapping(arena: ArenaDrill, victims: list[str]) -> Undo:
    """Cut off and back every 200 ms."""
    arena.timeline.begin("flapping", victims)

    async def flap() -> None:
        while True:
            for victim in victims:
                await asyncio.to_thread(arena.fabric.isolate, victim)
            await asyncio.sleep(FLAP_S)
            await asyncio.to_thread(arena.fabric.heal)
            await asyncio.sleep(FLAP_S)

    return _until_undone(arena, flap())


async def resets(arena: ArenaDrill, victims: list[str]) -> Undo:
    """RST on the connections between two nodes, again and again."""
    arena.timeline.begin("resets", ["-".join(victims)])

    async def reset() -> None:
        while True:
            one, other = arena.rng.sample(arena.ids, 2)
            await asyncio.to_thread(arena.fabric.reset, one, other)
            await asyncio.sleep(RESET_EVERY_S)

    undo = _until_undone(arena, reset())

    async def end() -> None:
        await undo()
        arena.timeline.end("resets")

    return end


def _until_undone(arena: ArenaDrill, work: Coroutine[Any, Any, None]) -> Undo:
    task = asyncio.create_task(work)

    async def undo() -> None:
        ended = task.done()
        task.cancel()
        # A command that runs in a thread ends after the cancel; its rule must not outlive the heal.
        (error,) = await asyncio.gather(task, return_exceptions=True)
        await asyncio.sleep(FLAP_S)
        await arena.heal()
        if ended and isinstance(error, Exception):  # a fault that could not be made must not look survived
            raise error

    return undo


def _shaped(**rule: float) -> Any:
    """Every link from and to the victims gets this rule."""

    async def start(arena: ArenaDrill, victims: list[str]) -> Undo:
        touched = [(src, dst) for src in arena.ids for dst in arena.ids if src != dst and {src, dst} & set(victims)]
        for src, dst in touched:
            await arena.shape(src, dst, listener="all", **rule)

        async def undo() -> None:
            for src, dst in touched:
                await arena.shape(src, dst, listener="all")

        return undo

    return start


FAULTS: Final = (
    Fault("isolate-leader", "isolates the leader", "cut", "leader", CUTS, isolate),
    Fault("isolate-minority", "isolates a minority", "cut", "minority", CUTS, isolate),
    Fault("one-way-in", "blocks all traffic to a node", "cut", "one", CUTS, deaf),
    Fault("one-way-out", "blocks all traffic from a node", "cut", "one", CUTS, mute),
    Fault("chain", "connects only neighbours (n1-n2-n3)", "cut", "all", CUTS, chain),
    Fault("ring", "each node sees a different majority", "cut", "all", CUTS, ring),
    Fault("flap", "disconnects and reconnects a node every 200 ms", "cut", "one", CUTS, flapping),
    Fault("resets", "resets TCP connections", "cut", "all", CUTS, resets),
    Fault("delay", "50 ± 20 ms on every link", "link", "all", SWITCH, _shaped(delay_ms=50, jitter_ms=20)),
    Fault("lossy", "drops 10% of all packets", "link", "all", SWITCH, _shaped(loss=0.1)),
    Fault(
        "duplicate-reorder",
        "duplicates and reorders packets",
        "link",
        "all",
        SWITCH,
        _shaped(duplicate=0.2, reorder=0.3, delay_ms=8, jitter_ms=6),
    ),
    Fault("slow-link", "1 Mbit/s to and from a node", "link", "one", SWITCH, _shaped(rate=MBIT)),
)
