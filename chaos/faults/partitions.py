"""Network faults: partitions of various topologies, connection resets, and slow or lossy links."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.faults.base import Fault, Undo

FLAP_S: Final = 0.2
RESET_INTERVAL_S: Final = 0.5
NEEDS_CUTS: Final = frozenset({"namespaces", "cuts"})
NEEDS_SWITCH: Final = frozenset({"namespaces", "switch"})  # the user-space switch of machines/tapswitch.py
BYTES_PER_MEGABIT: Final = 125_000


async def isolate(drill: FaultDrill, victims: list[str]) -> Undo:
    """Partitions the victims from the other nodes, in both directions."""
    others = [node_id for node_id in drill.ids if node_id not in victims]
    pairs = [(victim, other) for victim in victims for other in others]
    await drill.cut_pairs(pairs + [(other, victim) for victim, other in pairs])
    return drill.heal


async def block_incoming(drill: FaultDrill, victims: list[str]) -> Undo:
    """The victims can send, but receive nothing."""
    pairs = [(other, victim) for victim in victims for other in drill.ids if other != victim]
    await drill.cut_pairs(pairs, "deaf")
    return drill.heal


async def block_outgoing(drill: FaultDrill, victims: list[str]) -> Undo:
    """The victims can receive, but nothing that they send arrives."""
    pairs = [(victim, other) for victim in victims for other in drill.ids if other != victim]
    await drill.cut_pairs(pairs, "mute")
    return drill.heal


async def connect_as_chain(drill: FaultDrill, victims: list[str]) -> Undo:
    """Arranges the nodes in a random line, in which each can reach only its neighbours."""
    order = drill.rng.sample(drill.ids, len(drill.ids))
    drill.timeline.begin("chain", ["-".join(order)])
    await asyncio.to_thread(drill.fabric.chain, order)
    return drill.heal


async def connect_as_ring(drill: FaultDrill, victims: list[str]) -> Undo:
    """Cuts links so that each node receives from a different majority."""
    order = drill.rng.sample(drill.ids, len(drill.ids))
    drill.timeline.begin("ring", ["-".join(order)])
    await asyncio.to_thread(drill.fabric.majority_ring, order)
    return drill.heal


async def flap_links(drill: FaultDrill, victims: list[str]) -> Undo:
    """Alternately isolates and reconnects the victims, every `FLAP_S` seconds."""
    drill.timeline.begin("flapping", victims)

    async def flap() -> None:
        while True:
            for victim in victims:
                await asyncio.to_thread(drill.fabric.isolate, victim)
            await asyncio.sleep(FLAP_S)
            await asyncio.to_thread(drill.fabric.heal)
            await asyncio.sleep(FLAP_S)

    return _run_until_undone(drill, flap())


async def reset_connections(drill: FaultDrill, victims: list[str]) -> Undo:
    """Repeatedly resets the TCP connections between two random nodes."""
    drill.timeline.begin("resets", ["-".join(victims)])

    async def reset() -> None:
        while True:
            first, second = drill.rng.sample(drill.ids, 2)
            await asyncio.to_thread(drill.fabric.reset, first, second)
            await asyncio.sleep(RESET_INTERVAL_S)

    undo = _run_until_undone(drill, reset())

    async def undo_and_record() -> None:
        await undo()
        drill.timeline.end("resets")

    return undo_and_record


def _run_until_undone(drill: FaultDrill, work: Coroutine[Any, Any, None]) -> Undo:
    task = asyncio.create_task(work)

    async def undo() -> None:
        ended_early = task.done()
        task.cancel()
        # Cancellation does not stop a command that runs in a thread. Wait, so that it cannot add a rule after the heal.
        (error,) = await asyncio.gather(task, return_exceptions=True)
        await asyncio.sleep(FLAP_S)
        await drill.heal()
        if ended_early and isinstance(error, Exception):  # a fault that could not be injected must not count as a pass
            raise error

    return undo


def _traffic_shaping(**rule: float) -> Any:
    """Returns a start function that applies this rule to every link to and from the victims."""

    async def start(drill: FaultDrill, victims: list[str]) -> Undo:
        links = [(src, dst) for src in drill.ids for dst in drill.ids if src != dst and {src, dst} & set(victims)]
        for src, dst in links:
            await drill.shape(src, dst, listener="all", **rule)

        async def undo() -> None:
            for src, dst in links:
                await drill.shape(src, dst, listener="all")  # removes the rule

        return undo

    return start


FAULTS: Final = (
    Fault("isolate-leader", "isolates the leader", kind="cut", target="leader", needs=NEEDS_CUTS, start=isolate),
    Fault("isolate-minority", "isolates a minority", kind="cut", target="minority", needs=NEEDS_CUTS, start=isolate),
    Fault(
        "one-way-in", "blocks all traffic to a node", kind="cut", target="one", needs=NEEDS_CUTS, start=block_incoming
    ),
    Fault(
        "one-way-out",
        "blocks all traffic from a node",
        kind="cut",
        target="one",
        needs=NEEDS_CUTS,
        start=block_outgoing,
    ),
    Fault(
        "chain",
        "connects only neighbours (n1-n2-n3)",
        kind="cut",
        target="all",
        needs=NEEDS_CUTS,
        start=connect_as_chain,
    ),
    Fault(
        "ring", "each node sees a different majority", kind="cut", target="all", needs=NEEDS_CUTS, start=connect_as_ring
    ),
    Fault(
        "flap",
        "disconnects and reconnects a node every 200 ms",
        kind="cut",
        target="one",
        needs=NEEDS_CUTS,
        start=flap_links,
    ),
    Fault("resets", "resets TCP connections", kind="cut", target="all", needs=NEEDS_CUTS, start=reset_connections),
    Fault(
        "delay",
        "50 ± 20 ms on every link",
        kind="link",
        target="all",
        needs=NEEDS_SWITCH,
        start=_traffic_shaping(delay_ms=50, jitter_ms=20),
    ),
    Fault(
        "lossy",
        "drops 10% of all packets",
        kind="link",
        target="all",
        needs=NEEDS_SWITCH,
        start=_traffic_shaping(loss=0.1),
    ),
    Fault(
        "duplicate-reorder",
        "duplicates and reorders packets",
        kind="link",
        target="all",
        needs=NEEDS_SWITCH,
        start=_traffic_shaping(duplicate=0.2, reorder=0.3, delay_ms=8, jitter_ms=6),
    ),
    Fault(
        "slow-link",
        "1 Mbit/s to and from a node",
        kind="link",
        target="one",
        needs=NEEDS_SWITCH,
        start=_traffic_shaping(rate=BYTES_PER_MEGABIT),
    ),
)
